"""Record which jobs have finished, below the output root and independently of file times and ``.snakemake``.

A job's *key* is the digest of its parameters, its code identity and the contents of its inputs. For each artifact,
``.jobs/{artifact}/state.json`` maps every key that has finished to the digests of its result. These outlive the result,
so the jobs that read a deleted shard stay finished.

Snakemake deletes a job's outputs before it starts the job. It is therefore never given a result as an output, only an
empty *token* beside the state: an existing ``done-…`` if there is nothing to do, otherwise a name that is new.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.digest import digest, file_digest
from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.artifacts.sealing import CorruptFileError, read_sealed_json, write_sealed_json

SHAPES_NO_ARTIFACT = True

CONTENT = "content"
"""The digest of what an artifact holds. A manifest also has one for each shard and each subset."""
EVERYTHING = "everything"
"""A digest that also changes with the key, for readers that show or copy an artifact's provenance."""


class Input(NamedTuple):
    """One part of an artifact that a job reads; with ``num_shards``, ``name`` has a ``*`` for the shard."""

    name: str
    part: str = CONTENT
    num_shards: int = 0

    @property
    def names(self) -> list[str]:
        """The artifacts, as paths below the output root."""
        shards = shard_names(self.num_shards)
        return [self.name.replace("*", shard) for shard in shards] if shards else [self.name]


@dataclass(frozen=True)
class Job:
    """Everything that determines one artifact.

    Attributes:
        name: the artifact's path below the output root.
        stage: its name in ``stages.lock``.
        modules: entry modules of the code that the job runs.
        parameters: the settings that affect the result.
        inputs: other jobs' artifacts.
        files: label → path of the files that are read and that no such job writes.
        plugins: the plug-ins to load first. Only those in ``modules`` affect the result.
    """

    name: str
    stage: str
    modules: tuple[str, ...]
    parameters: Mapping[str, Any]
    inputs: tuple[Input, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)
    plugins: tuple[str, ...] = ()

    @property
    def is_intermediate(self) -> bool:
        """Whether it makes frames or flow, which are needed only while a job that reads them has to run."""
        return self.name.startswith(("frames/", "motion/"))


@dataclass
class State:
    """What has been computed for one artifact.

    Attributes:
        token: the ``done-…`` file of the current result.
        description: the parameters, code and input digests of the current result; its digest is the key.
        results: key → provenance ``digest``, ``parts`` (name → content digest) and the ``files`` and video
            ``counts`` of that result.
    """

    token: str = ""
    description: dict[str, Any] = field(default_factory=dict)
    results: dict[str, dict[str, Any]] = field(default_factory=dict)

    @property
    def parts(self) -> dict[str, str]:
        """Content digests of the current result."""
        return dict(self.results.get(digest(self.description), {}).get("parts", {}))


def read_state(layout: Layout, name: str) -> State:
    """Read an artifact's state. A corrupt one counts as empty: the job then starts and finds its result finished."""
    path = layout.token(name, "state.json")
    try:
        return State(**read_sealed_json(path)) if path.is_file() else State()
    except CorruptFileError:
        return State()


def write_state(layout: Layout, name: str, state: State, description: dict[str, Any]) -> None:
    """Make the result of ``description`` the current one, under a new token."""
    token = layout.token(name, f"done-{time.time_ns()}")
    write_sealed_json(token.with_name("state.json"), asdict(State(token.name, description, state.results)))
    for previous in token.parent.glob("done-*"):
        previous.unlink(missing_ok=True)
    token.touch()


@lru_cache(maxsize=1024)
def _file_digest(path: Path, _change_time: int) -> str:
    return file_digest(path)


def describe(job: Job, code: Mapping[str, Any], state: State, parts: Callable[[str], Mapping[str, str]]) -> dict:
    """Collect what a job's key is the digest of.

    Args:
        job: the job.
        code: its ``code_identity``.
        state: its state. A file that is gone counts as unchanged, so deleting pretrained weights reruns nothing.
        parts: gives the content digests of an input artifact by its name.
    """
    inputs = {
        f"{source.name} ({source.part})": digest([parts(name).get(source.part) for name in source.names])
        for source in job.inputs
    }
    for label, name in job.files.items():
        path, recorded = Path(name), state.description.get("inputs", {}).get(label)
        inputs[label] = _file_digest(path, path.stat().st_ctime_ns) if path.is_file() else recorded
    return {"parameters": dict(job.parameters), "code": dict(code), "inputs": inputs}
