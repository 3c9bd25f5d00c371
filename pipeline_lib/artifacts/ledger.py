"""Record which jobs have finished, and keep the superseded versions of their artifacts.

The current version of an artifact is a regular file at the path that ``Layout`` gives. Earlier versions are stored next
to it in ``.versions/{name}/{digest}/``, where the digest covers the stage, code, parameters and inputs that produced
them. Hold the artifact's lock while calling the functions that move versions.

A job's *key* is the digest of its parameters, its code and the contents of its inputs. The *ledger* has one file per
artifact, ``.jobs/{artifact}/state.json``, which maps each finished key to the digests of its result. An entry remains
when the result is deleted, so deleting a shard does not rerun the jobs that have already read it. Shards, weights and
checkpoints also describe their job in their own provenance, from which a lost entry is recovered.

Snakemake deletes a job's outputs before it starts the job, so a rule never declares a real result as its output.
It declares an empty *token* file in the ledger instead. The workflow requests the existing ``done-…`` token if the job
is up to date, and a token that does not exist yet if the job has to run.
"""

import logging
import shutil
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import asdict, dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checkpoint_files import FOLDER, read_provenance
from pipeline_lib.artifacts.checksums import (
    CorruptFileError,
    digest,
    file_digest,
    read_checked_json,
    write_checked_json,
)
from pipeline_lib.artifacts.layout import COMPANIONS, Layout, provenance_beside, shard_names
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.provenance import Record, artifact_digest, read_record, require_record
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import change_time_ns
from pipeline_lib.utils.storage import as_path

EXCLUDE_FROM_FINGERPRINT = True

logger = logging.getLogger(__name__)

CONTENT = "content"
"""The digest of what an artifact holds. A manifest also has one for each shard and each subset."""
EVERYTHING = "everything"
"""A digest that also changes with the key, for readers that show or copy an artifact's provenance."""
LINEAGE = "lineage"
"""A digest of how a shard is computed, which stays the same when videos are added to it or removed from it.

A training depends on the lineage of its shards and on the manifest's entries for its own videos, and not on the content
of the shards. That content also changes with the validation videos, and with the rounding of another GPU or ffmpeg.
"""
NEW_COPIES = "new_copies"
"""The entry in a frame shard's provenance with the digests of the videos that differed from those in its manifest."""


class Input(NamedTuple):
    """One part of an artifact that a job reads; with ``num_shards``, ``name`` has a ``*`` for the shard."""

    name: str
    part: str = CONTENT
    num_shards: int = 0

    @property
    def label(self) -> str:
        """The name of this input in a job's description."""
        return f"{self.name} ({self.part})"

    @property
    def names(self) -> list[str]:
        """The artifacts, as paths below the output root."""
        shards = shard_names(self.num_shards)
        return [self.name.replace("*", shard) for shard in shards] if shards else [self.name]


@dataclass(frozen=True)
class Job:
    """Everything that determines one artifact.

    Attributes:
        name: The artifact's path below the output root.
        stage: The stage's name in ``stages.lock``.
        modules: The entry modules of the code that the job runs.
        parameters: The settings that affect the result.
        inputs: The artifacts of other jobs that this job reads.
        files: The paths of external input files, such as annotations, by label.
        plugins: The plug-ins to load first. Only those in ``modules`` affect the result.
        other_outputs: The further files that the rule declares, as glob patterns below the output root.
        use_released: The value of that setting. It is not part of the key, but a training records it, so that the user
            can be told when it is the reason for replacing a model.
    """

    name: str
    stage: str
    modules: Sequence[str]
    parameters: Mapping[str, Any]
    inputs: tuple[Input, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)
    plugins: tuple[str, ...] = ()
    other_outputs: Sequence[str] = ()
    use_released: bool | Sequence[str] = False

    @property
    def is_intermediate(self) -> bool:
        """Whether the job writes frames or flow, which can be deleted once all jobs that read them have finished."""
        return self.name.startswith(("frames/", "motion/"))

    @property
    def is_shard(self) -> bool:
        """Whether the job processes the videos of one shard, each independently of the others."""
        return self.is_intermediate or self.name.startswith("proposals/")


@dataclass
class State:
    """The ledger's entry for one artifact.

    Attributes:
        token: The ``done-…`` file of the current result.
        description: The parameters, code and input digests of the current result. Its digest is the job's key.
        results: For each finished key, the result's provenance ``digest``, the content digests of its ``parts``, its
            ``files`` and its video ``counts``. A shard also has the digest of its ``settings``.
    """

    token: str = ""
    description: dict[str, Any] = field(default_factory=dict)
    results: dict[str, dict[str, Any]] = field(default_factory=dict)

    @property
    def parts(self) -> dict[str, str]:
        """Content digests of the current result."""
        return dict(self.results.get(digest(self.description), {}).get("parts", {}))

    def lineage(self, settings: str) -> str | None:
        """Return the lineage of the shard that was computed with these settings, or None if there has been none."""
        current = self.results.get(digest(self.description), {})
        results = (result for result in (current, *self.results.values()) if result.get("settings") == settings)
        return next((result["parts"][LINEAGE] for result in results), None)

    def as_successor(self, key: str, result: dict[str, Any]) -> dict[str, Any]:
        """Return the entry for a new shard, with the digests that it takes over from the earlier ones."""
        previous = self.results.get(key)
        if previous is None:
            lineage = self.lineage(result["settings"]) or result["settings"]
        elif previous["counts"] != result["counts"]:
            return result
        elif previous.get(NEW_COPIES) != result.get(NEW_COPIES):
            # Finished trainings remain valid, but the flow and the evaluations have to follow the new frames.
            lineage = previous["parts"][LINEAGE]
        else:
            # A recomputed shard can differ by rounding on a different GPU or ffmpeg, which must not rerun its readers.
            return result | {"parts": previous["parts"]}
        return result | {"parts": result["parts"] | {LINEAGE: lineage}}


def read_state(layout: Layout, name: str) -> State:
    """Read an artifact's entry in the ledger.

    If it is missing or corrupt, it is recovered. Failing that, the job runs again, finds its result and records it.
    """
    path = layout.token(name, "state.json")
    with suppress(CorruptFileError):
        if path.is_file():
            return State(**read_checked_json(path))
    return recover_state(layout.root / name)


def recover_state(artifact: Path) -> State:
    """Build an entry of the ledger from the provenance of an artifact and of its stored versions."""
    state = State()
    for path in reversed(_versions(artifact)):
        record = read_record(path) or {}
        if "job" not in record:
            continue
        job = record["job"]
        key = digest(job["description"])
        result = _result(key, artifact_digest(path), record, record.get("files", ()))
        state.results[key] = State().as_successor(key, result | {"settings": job["settings"]})
        if path == artifact:
            state.description = job["description"]
    return state


def _result(key: str, content: str, record: Record, files: Iterable[str]) -> dict[str, Any]:
    parts = {CONTENT: content, EVERYTHING: digest([key, content])}
    result = {"digest": record["digest"], "parts": parts, "files": list(files), "counts": record.get("counts")}
    return result | {NEW_COPIES: record[NEW_COPIES]} if NEW_COPIES in record else result


def _versions(artifact: Path) -> list[Path]:
    """List the path of an artifact, followed by its stored versions from the newest to the oldest."""
    stored = (artifact.parent / VERSIONS / artifact.name).glob(f"*/{artifact.name}")
    return [artifact, *sorted(stored, key=lambda path: path.lstat().st_mtime, reverse=True)]


def _checkpoint_records(weights: Path) -> list[Record]:
    """Read the provenance of a training's current and stored checkpoints, if they were made by the workflow."""
    paths = [*weights.parent.glob(f"{FOLDER}/step_*.pt"), *weights.parent.glob(f"{VERSIONS}/{FOLDER}/*/step_*.pt")]
    return [record for record in map(read_provenance, paths) if "job" in record]


def checkpoint_job(checkpoint: Path) -> dict[str, Any]:
    """Return the description of the job that wrote a checkpoint. It is empty if no job of the workflow did."""
    return dict(read_provenance(checkpoint).get("job", {}).get("description", {}))


def earlier_jobs(layout: Layout, name: str, include_deleted: bool = True) -> list[dict[str, Any]]:
    """List the descriptions of a training's finished and unfinished jobs, starting with the current ones."""
    current, *stored = (read_record(path) or {} for path in _versions(layout.root / name))
    records = [current, *_checkpoint_records(layout.root / name), *stored]
    descriptions = [record["job"]["description"] for record in records if "job" in record]
    latest = read_state(layout, name).description if include_deleted else {}
    return [*descriptions, latest] if latest else descriptions


def has_same_parts(layout: Layout, name: str, record: Record) -> bool:
    """Return whether the parts of the artifact ``name`` that the job of a provenance record has read are unchanged."""
    inputs = record.get("job", {}).get("description", {}).get("inputs", {})
    recorded = {label: value for label, value in inputs.items() if label.startswith(name)}
    current = {Input(name, part).label: digest([value]) for part, value in read_state(layout, name).parts.items()}
    return (layout.root / name).exists() and bool(recorded) and recorded.items() <= current.items()


def write_state(layout: Layout, name: str, state: State, description: dict[str, Any]) -> None:
    """Write an artifact's state, and replace its ``done-…`` token with a new one.

    Args:
        layout: The output root.
        name: The artifact's path below it.
        state: Holds the ``results`` to store.
        description: The output of ``describe`` for the result that becomes the current one.
    """
    token = layout.token(name, f"done-{time.time_ns()}")
    write_checked_json(token.with_name("state.json"), asdict(State(token.name, description, state.results)))
    for previous in token.parent.glob("done-*"):
        previous.unlink(missing_ok=True)
    token.touch()


@lru_cache(maxsize=1024)
def _file_digest(path: Path, _change_time: int) -> str:
    return file_digest(path)


def describe(job: Job, code: Mapping[str, Any], state: State, parts: Callable[[str], Mapping[str, str]]) -> dict:
    """Collect a job's parameters, code identity and input digests. The digest of the result is the job's key.

    Args:
        job: The job.
        code: Its ``code_identity``.
        state: Its state. A file that is gone counts as unchanged, so deleting pretrained weights reruns nothing.
        parts: Returns the content digests of an input artifact, given its name.
    """
    inputs = {}
    for source in job.inputs:
        digests = [parts(name).get(source.part) for name in source.names]
        inputs[source.label] = digest(digests)
    for label, name in job.files.items():
        path = as_path(name)
        recorded = state.description.get("inputs", {}).get(label)
        inputs[label] = _file_digest(path, change_time_ns(path, path.stat())) if path.is_file() else recorded
    return {"parameters": job.parameters, "code": code, "inputs": inputs}


def describe_settings(job: Job, code: Mapping[str, Any], state: State) -> dict[str, Any]:
    """Collect the part of a job's key that no other job affects: its parameters, code and external files."""
    return describe(replace(job, inputs=()), code, state, lambda _: {})


VERSIONS = ".versions"
UNVERSIONED = ("generate", "manifest", "report")
"""Stages that overwrite their results, because these are cheap to make again."""

FORCED = "forced"
"""The version name that hides a result during a forced rerun, so that the stage does not reuse it."""


def sidecar_path(artifact: Path) -> Path:
    """Return the path of the file that records where and when an artifact was made."""
    return artifact.with_name(artifact.name + ".run.json")


def files_of(artifact: Path) -> list[Path]:
    """Return the artifact, then the files that belong to the same version."""
    companions = map(artifact.with_name, COMPANIONS.get(artifact.name, ()))
    return [artifact, provenance_beside(artifact), sidecar_path(artifact), *companions]


def version_folder(artifact: Path, digest: str) -> Path:
    """Return the folder of one superseded version."""
    return artifact.parent / VERSIONS / artifact.name / digest[:16]


def stored_folders(artifact: Path) -> list[Path]:
    """List the folders of all superseded versions."""
    return sorted((artifact.parent / VERSIONS / artifact.name).glob("*"))


def current_digest(artifact: Path) -> str | None:
    """Return the provenance digest of the current version, or None if it is missing or corrupt."""
    return (read_record(artifact) or {}).get("digest")


def _move(source: Path, target: Path) -> None:
    if source.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.rmtree(target, ignore_errors=True)
        source.replace(target)


def _store(artifact: Path, folder: Path) -> None:
    # The artifact is moved out last and moved back first. After a kill, its digest therefore identifies the version
    # that the remaining companion files belong to.
    for path in reversed(files_of(artifact)):
        _move(path, folder / path.name)


def remove_if_empty(folder: Path) -> None:
    """Remove a folder, unless there are still files in it, such as the user's notes."""
    with suppress(OSError):
        folder.rmdir()


def _backup_name() -> str:
    return f"old-{time.time_ns() // 10**7}"


def is_stored(artifact: Path, digest: str) -> bool:
    """Return whether a version can be restored."""
    stored = version_folder(artifact, digest) / artifact.name
    forced = version_folder(artifact, FORCED) / artifact.name
    if stored.exists() or current_digest(forced) == digest:
        return True
    # A job may have been killed after it had moved only some of the version's files.
    return any(path.exists() for path in files_of(stored)) and current_digest(artifact) == digest


def release(artifact: Path) -> None:
    """End a forced run. The result that it has hidden can be restored again, or is a backup if it was replaced."""
    hidden = version_folder(artifact, FORCED) / artifact.name
    digest = current_digest(hidden) or _backup_name()
    if digest == current_digest(artifact) or (version_folder(artifact, digest) / artifact.name).exists():
        digest = _backup_name()
    _store(hidden, version_folder(artifact, digest))
    remove_if_empty(hidden.parent)


def check_replaceable(artifact: Path) -> None:
    """Raise ``UserError`` if an existing result is in a linked folder outside its output root, such as a labmate's."""
    layout = Layout.above(artifact)
    if artifact.exists() and layout is not None and not layout.contains(artifact.parent):
        raise UserError(
            f"{artifact} would be replaced, but it is in {artifact.parent.resolve()}, outside the output folder. If it "
            "is somebody else's, remove the link and set `shared_store` to their output folder (docs/reruns.md). If it "
            "is yours, delete it yourself and run again."
        )


def set_aside(artifact: Path, digest: str | None = None) -> None:
    """Move the current result into the store. Without a digest it is only a backup, which is never restored."""
    check_replaceable(artifact)
    if artifact.is_symlink() and artifact.name not in COMPANIONS:
        # A shard from a shared store can be linked again. The link itself would not keep that version.
        artifact.unlink()
    elif artifact.exists():
        folder = version_folder(artifact, digest or _backup_name())
        _store(artifact, folder)
        logger.info(f"The previous {artifact.name} is kept in {folder}")


def activate(artifact: Path, digest: str) -> None:
    """Make the version ``digest`` current if it is stored. A different current version is set aside in any case."""
    current = current_digest(artifact)
    if current != digest:
        set_aside(artifact, current)
    folder = version_folder(artifact, digest)
    if folder.is_dir():
        for path in files_of(artifact):
            _move(folder / path.name, path)
        remove_if_empty(folder)


class SharedResult(NamedTuple):
    """A file in a read-only store, and its entry in that store's ledger."""

    path: Path
    result: dict[str, Any]


def find_shared(store: Layout, name: str, description: dict[str, Any]) -> SharedResult | None:
    """Look up the result of a job's ``description`` in a read-only store."""
    result = read_state(store, name).results.get(digest(description))
    if result is None:
        return None
    artifact = store.root / name
    for path in (artifact, version_folder(artifact, result["digest"]) / artifact.name):
        if current_digest(path) == result["digest"]:
            return SharedResult(path, result)
    return None


class RunningJob(NamedTuple):
    """The job of the workflow that this process runs.

    Attributes:
        layout: The output root.
        job: The job.
        description: The output of ``describe``, whose digest is the job's key.
        version: The provenance digest that the artifact must get, if the key already determines it.
    """

    layout: Layout
    job: Job
    description: dict[str, Any]
    version: str | None

    @property
    def provenance(self) -> dict[str, Any]:
        """The entries from which ``recover_state`` recognizes an expensive result."""
        if not self.job.is_shard and self.job.stage != "train":
            return {}
        settings = describe_settings(self.job, self.description["code"], State(description=self.description))
        job = {"description": self.description, "settings": digest(settings)}
        if self.job.stage == "train" and self.job.use_released:
            return {"job": job, "use_released": self.job.use_released}
        return {"job": job}


RUNNING: ContextVar[RunningJob | None] = ContextVar("running", default=None)


def version_of_key(layout: Layout, job: Job, description: dict[str, Any]) -> str | None:
    """Return the provenance digest of the result or the checkpoints that an earlier job with this key has left."""
    if job.stage in UNVERSIONED:
        return None
    artifact = layout.root / job.name
    key = digest(description)
    version: str | None = read_state(layout, job.name).results.get(key, {}).get("digest")
    if version and (current_digest(artifact) == version or is_stored(artifact, version)):
        return version

    records = (record for record in _checkpoint_records(artifact) if digest(record["job"]["description"]) == key)
    return next((record["digest"] for record in records), None)


def claim(folder: Path, digest: str) -> None:
    """Prepare a folder of unfinished work, such as checkpoints or a journal, for the job with this digest.

    Work from a different digest is moved to ``.versions``, and earlier work from this digest is moved back.
    """
    marker = folder / "digest"
    # A purge or a power cut can destroy the marker. The work is still usable: it carries its own digests.
    current = marker.read_text(errors="replace") if marker.is_file() else ""
    for checkpoint in folder.glob("*.pt"):
        current = read_provenance(checkpoint).get("digest", current)
    if current == digest:
        return
    if current.isalnum():
        running = RUNNING.get()
        _move(folder, version_folder(folder, current))
        kept = f"The unfinished work is kept in {version_folder(folder, current)}"
        if running is not None and "resume" in running.job.parameters:
            # The training says itself from which step it continues.
            logger.info(kept)
        else:
            logger.warning(
                f"warning: not resuming, because the code, the configuration or an input has changed. {kept}"
            )
    _move(version_folder(folder, digest), folder)
    write_bytes(marker, digest.encode())


# Jobs update the ledger through the following functions, which take the artifact's lock themselves.


def begin_forced(layout: Layout, job: Job, description: dict[str, Any]) -> bool:
    """Hide a job's finished result, so that its stage computes it again.

    Args:
        layout: The output root.
        job: The job to force.
        description: The output of ``describe``, whose digest is the job's key.

    Returns:
        Whether the ledger has a result for this key.
    """
    artifact = layout.root / job.name
    with artifact_lock(artifact):
        result = read_state(layout, job.name).results.get(digest(description))
        if result is None:
            return False
        if job.stage not in UNVERSIONED:
            # An earlier forced run may have been interrupted, and its hidden result must not be overwritten.
            release(artifact)
            activate(artifact, result["digest"])
            set_aside(artifact, FORCED)
        elif job.stage != "manifest":
            # A manifest is never reused, and must survive a job that fails because its videos are gone.
            check_replaceable(artifact)
            artifact.unlink(missing_ok=True)
    return True


def record_result(
    layout: Layout,
    job: Job,
    description: dict[str, Any],
    files: Iterable[str],
    extra_parts: Mapping[str, str],
    is_forced: bool,
) -> None:
    """Record the artifact on disk as the result of ``description``.

    Args:
        layout: The output root.
        job: The job that has just finished.
        description: The output of ``describe``, whose digest is the job's key.
        files: The files that the job wrote, relative to the artifact's folder.
        extra_parts: The digests of parts of the content, such as a manifest's shards.
        is_forced: Whether ``begin_forced`` has hidden an earlier result.
    """
    artifact = layout.root / job.name
    key = digest(description)
    with artifact_lock(artifact):
        state = read_state(layout, job.name)
        content = artifact_digest(artifact)
        files = [name for name in files if (artifact.parent / name).exists()]
        result = _result(key, content, require_record(artifact), files)
        result["parts"] |= extra_parts
        version = result["digest"]
        if job.is_shard:
            result["settings"] = digest(describe_settings(job, description["code"], state))
            # A shard starts a new lineage if the same key gives a different result, on purpose or with other videos.
            result["parts"][LINEAGE] = digest([result["settings"], content])
            if not is_forced or state.results[key]["parts"][CONTENT] == content:
                result = state.as_successor(key, result)
        if is_forced:
            release(artifact)

        # Other keys may have led to the result that this one has just replaced.
        for other_key, other in list(state.results.items()):
            is_replaced = other["digest"] == version and other["parts"][CONTENT] != result["parts"][CONTENT]
            if is_replaced or job.stage in UNVERSIONED:
                del state.results[other_key]
        state.results[key] = result
        write_state(layout, job.name, state, description)


def restore_result(layout: Layout, name: str, description: dict[str, Any]) -> None:
    """Make a superseded result the current version of its artifact again.

    Args:
        layout: The output root.
        name: The artifact's path below it.
        description: The output of ``describe`` for the result to restore.

    Raises:
        UserError: If the stored version is gone or corrupt.
    """
    artifact = layout.root / name
    with artifact_lock(artifact):
        state = read_state(layout, name)
        version = state.results[digest(description)]["digest"]
        release(artifact)
        activate(artifact, version)
        if current_digest(artifact) != version:
            raise UserError(f"The stored version of {artifact} is gone or corrupt. Run again to recompute it.")
        write_state(layout, name, state, description)


def link_shared(layout: Layout, store: Layout, name: str, description: dict[str, Any]) -> bool:
    """Make a link to a shard of a shared store the current version of an artifact.

    Args:
        layout: The output root.
        store: The other output root.
        name: The artifact's path below both.
        description: The output of ``describe``, whose digest is the job's key.

    Returns:
        Whether the store has a result for this key. If not, nothing is changed.
    """
    shared = find_shared(store, name, description)
    if shared is None:
        return False

    artifact = layout.root / name
    key = digest(description)
    with artifact_lock(artifact):
        current = current_digest(artifact)
        if current != shared.result["digest"]:
            set_aside(artifact, current)
            artifact.symlink_to(shared.path.resolve())
            if sidecar_path(shared.path).is_file():
                write_bytes(sidecar_path(artifact), sidecar_path(shared.path).read_bytes())

        state = read_state(layout, name)
        state.results[key] = state.as_successor(key, shared.result)
        write_state(layout, name, state, description)
    logger.info(f"{artifact} is linked to {shared.path}")
    return True


def find_content(artifact: Path, content: str) -> Path | None:
    """Return the current or superseded version of an artifact that has this content digest, or None if it is gone."""
    for path in _versions(artifact):
        if read_record(path) and artifact_digest(path) == content:
            return path
    return None
