"""Verify the checksums of artifacts, and trace an artifact's provenance back to the annotation files.

Each stage writes the SHA-256 of its files to a sidecar, which covers every byte. If the sidecar is missing, the
artifact's embedded checksums still cover everything that later stages read.

Each artifact records the paths and content digests of its inputs. Comparing these with the current files shows which
inputs have changed since. The traversal does not depend on any particular stage.
"""

import json
import os
import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Literal, TypeAlias

from pipeline_lib.artifacts.checksums import CorruptFileError, file_digest, read_checked_json
from pipeline_lib.artifacts.code_choices import read_choices
from pipeline_lib.artifacts.layout import (
    METRICS,
    RETRIEVAL,
    SCORES,
    SPECIFICATION,
    SUMMARY,
    SYNTHETIC,
    TOP_FOLDERS,
    TRAINING_LOG,
    WEIGHTS,
    Layout,
)
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import (
    Record,
    artifact_digest,
    artifacts_digest,
    check_companion,
    check_weights_file,
    code_label,
    read_metadata,
    read_record,
)
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.artifacts.tables import check_table
from pipeline_lib.tasks.files import check_predictions
from pipeline_lib.utils.cpu import worker_context
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.safe_load import parse_json
from pipeline_lib.video.shards import Shard

# The files that can be the root of a folder's provenance tree, in order of preference.
HEADS = (METRICS, RETRIEVAL, SCORES, WEIGHTS, SUMMARY, SYNTHETIC)


@dataclass
class Link:
    """A node of the provenance tree: one artifact, or the files of a folder that were read together.

    Attributes:
        name: Path below the output root. For several files, a glob pattern and their number.
        facts: Lines of text that describe the artifact.
        state: ``""``, or the problem (``changed since``, ``missing``).
        inputs: The nodes of the artifact's inputs.
        record: The provenance of the artifact, or of the first file. Only ``provenance --json`` shows it.
    """

    name: str
    facts: list[str] = field(default_factory=list)
    state: str = ""
    inputs: list["Link"] = field(default_factory=list)
    record: Record = field(default_factory=dict)

    def lines(self, depth: int = 0, visited: set[tuple[str, ...]] | None = None) -> list[str]:
        """Format the tree as indented text, showing repeated branches once."""
        visited = visited or set()
        indent = "  " * depth + ("└ " if depth else "")
        head = f"{indent}{self.name}" + (f"   !! {self.state}" if self.state else "")
        if (self.name, *self.facts) in visited:
            return [f"{head} (as above)"]
        visited.add((self.name, *self.facts))
        body = [" " * len(indent) + "  " + fact for fact in self.facts]
        return [head, *body, *(line for link in self.inputs for line in link.lines(depth + 1, visited))]

    def problems(self) -> list[str]:
        """Describe every missing or changed input."""
        problems = [f"{self.name}: {self.state}"] if self.state else []
        return problems + [problem for link in self.inputs for problem in link.problems()]


def _versions(record: Record) -> str:
    versions = dict(record.get("versions", {}))
    if record.get("python"):
        versions["python"] = record["python"]
    return ", ".join(f"{name} {value}" for name, value in sorted(versions.items()))


def _describe_origin(artifact: Path, record: Record) -> list[str]:
    """Describe how an artifact was made (from its provenance), and where and when (from its sidecar)."""
    facts = []
    if "digest" in record:
        facts.append(f"stage {record.get('stage')}, origin {record['digest'][:16]}, code {code_label(record)}")
    selection = record.get("parameters", {}).get("filter")
    if isinstance(selection, dict):
        criteria = {name: value for name, value in selection.items() if value}
        if criteria.keys() - {"seed"}:
            facts.append(f"filter {json.dumps(criteria, sort_keys=True)}")
    if _versions(record):
        facts.append(f"made with {_versions(record)}")
    sidecar = read_sidecar(artifact)
    if sidecar:
        gpu = f" ({sidecar['gpu']})" if sidecar.get("gpu") else ""
        finished = str(sidecar.get("finished", "unknown")).replace("T", " ")[:19]
        seconds = float(sidecar.get("seconds", 0))
        facts.append(f"made on {sidecar.get('host', 'unknown')}{gpu}, {finished} UTC, in {seconds:.1f} s")
    return facts


def _counts(records: Sequence[Record]) -> list[str]:
    """Sum the video counts of several artifacts, and format them as ``N videos, M rejected``."""
    total: Counter[str] = Counter()
    for record in records:
        total.update(record.get("counts", {}))
    return [", ".join(f"{count} {name}" for name, count in total.items())] if total else []


def _describe_content(path: Path, record: Record) -> list[str]:
    """Describe an evaluation's metrics or the source of imported weights."""
    if path.suffix == ".json":
        metrics = parse_json(path.read_text(encoding="utf-8")).get("metrics")
        return [", ".join(f"{name} {value}" for name, value in metrics.items())] if isinstance(metrics, dict) else []
    if path.suffix == ".safetensors" and not record:
        return [f"{name} {value}" for name, value in sorted(read_metadata(path).items()) if isinstance(value, str)]
    return []


def _matching(file: Path) -> list[Path]:
    """List the files that match a path, whose last component may contain ``*``."""
    return sorted(file.parent.glob(file.name)) if "*" in file.name else [file] if file.is_file() else []


class Chain:
    """A builder of provenance trees for the artifacts below one output root."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self._record = cache(lambda path: read_record(path) or {})
        self._content = cache(artifact_digest)
        self._links: dict[tuple[str, Path, int], Link] = {}

    def link(self, name: str, paths: Sequence[Path], state: str = "") -> Link:
        """Build the provenance tree of an artifact. An unreadable artifact gives a node that says so.

        Args:
            name: The node's label, with ``*`` for a group of files.
            paths: The artifact, or the files of one folder that were read together.
            state: A problem to show beside it, such as "changed since".
        """
        key = (name, paths[0], len(paths))
        if key not in self._links:
            try:
                self._links[key] = self._build(name, paths)
            except (UserError, OSError, ValueError) as error:
                what = error.what if isinstance(error, CorruptFileError) else error
                self._links[key] = Link(name, state=f"damaged ({what})")
        cached_link = self._links[key]
        return replace(cached_link, state=state or cached_link.state)

    def _build(self, name: str, paths: Sequence[Path]) -> Link:
        records = [self._record(path) for path in paths]
        first = paths[0]
        record = records[0]
        provenance_file = self.layout.provenance_file(first)
        facts = _describe_content(first, record) + _counts(records)
        if "*" in name:
            name = f"{name} ({len(paths)} files)"
        else:
            digest = self._content(first)
            facts.insert(0, f"content {digest}" if "content" in record else f"sha256 {digest}")

        if provenance_file is not None:
            inputs = [self._input({self._name(provenance_file): ""}, {})]
            source_digest = self._record(provenance_file).get("digest")
            is_foreign = "digest" in record and source_digest is not None and record["digest"] != source_digest
            return Link(
                name, facts, f"does not belong to this {provenance_file.name}" if is_foreign else "", inputs, record
            )

        facts += _describe_origin(first, record)
        choices = [choice for path in paths for choice in read_choices(self.layout, self._name(path))]
        facts += dict.fromkeys(choice.describe() for choice in choices)
        kinds = Counter((code_label(entry), _versions(entry)) for entry in records)
        for (code, versions), count in list(kinds.items())[1:]:
            facts.append(f"but {count} of the files were made by code {code} with {versions or 'unknown versions'}")

        input_digests = [{**entry.get("inputs", {}), **entry.get("beside", {})} for entry in records]
        outside = {key: file for path in paths for key, file in read_sidecar(path).get("outside", {}).items()}
        return Link(name, facts, "", self._follow(name, input_digests, outside), record)

    def _name(self, path: Path) -> str:
        return self.layout.key(path) or str(path)

    def _follow(self, name: str, input_digests: Sequence[Mapping[str, str]], outside: Mapping[str, str]) -> list[Link]:
        """Build the nodes for recorded inputs, grouping the inputs of several files by folder."""
        if "*" not in name:
            return [self._input({key: value}, outside) for key, value in input_digests[0].items()]
        folders: dict[Path, dict[str, str]] = defaultdict(dict)
        for inputs in input_digests:
            for key, value in inputs.items():
                folders[Path(outside.get(key, key)).parent][key] = value
        return [self._input(expected, outside) for expected in folders.values()]

    def _input(self, expected: Mapping[str, str], outside: Mapping[str, str]) -> Link:
        """Build the node for the current state of an input, or of a folder's inputs.

        Args:
            expected: The recorded digest of each input by key, or an empty string if it is unknown.
            outside: The path of each input outside the output root, by key. These files may be on another machine.
        """
        files = {key: _matching(self.layout.root / outside.get(key, key)) for key in expected}
        existing = sorted(path for matches in files.values() for path in matches)
        key, value = next(iter(expected.items()))
        name = outside.get(key, key)
        is_group = len(expected) > 1
        if is_group:
            name = Path(name).with_name(f"*{Path(name).suffix}").as_posix()
        if not existing and not self.layout.owns(key):
            return Link(name, [f"sha256 {value}", "not on this machine"])

        changed = []
        missing = []
        for key, matches in files.items():
            if not matches:
                missing.append(Path(key).name)
            elif expected[key] not in ("", self._digest(key, matches)):
                changed.append(Path(key).name)

        states = []
        if changed:
            states.append(
                f"changed since: {first_few(changed)}" if is_group else f"changed since (it was {value[:16]})"
            )
        if missing:
            states.append(f"missing: {first_few(missing)}")
        return self.link(name, existing, "; ".join(states)) if existing else Link(name, state="missing")

    def _digest(self, key: str, paths: Sequence[Path]) -> str:
        """Return the content digest, or "unknown" for a corrupt file. ``link`` reports the corruption."""
        try:
            return artifacts_digest(paths) if "*" in key else self._content(paths[0])
        except UserError:
            return "unknown"


def chain_of(path: Path) -> Link:
    """Return the provenance tree of an artifact (metrics, scores, weights, shard, report, manifest) or its folder."""
    if not path.exists():
        raise UserError(f"{path}: there is no such file or folder.")
    paths = [path.absolute()]
    if path.is_dir():
        heads = [path.absolute() / name for name in HEADS if (path / name).is_file()]
        paths = heads[:1] or sorted(path.absolute().glob("*.h5"))
    layout = Layout.above(paths[0]) if paths else None
    if layout is None:
        raise UserError(
            f"{path} is not an artifact in an output root. Pass a metrics.json, a scores.h5, a weights.safetensors, a "
            "shard, a report or a manifest."
        )
    chain = Chain(layout)
    name = chain._name(paths[0] if len(paths) == 1 else paths[0].with_name("*.h5"))
    return chain.link(name, paths)


_SIDECAR = ".run.json"
Status: TypeAlias = Literal["intact", "corrupt", "missing", "unreadable", "unchecked"]
"""A file is ``missing`` if another artifact lists it but it does not exist, and ``unchecked`` if it has no checksum."""


@dataclass
class Verification:
    """The result of ``verify``: each file's status and what is wrong with it."""

    files: dict[Path, tuple[Status, str]]

    def paths(self, *statuses: Status) -> list[Path]:
        """List the files that have one of these statuses, sorted."""
        return sorted(path for path, (status, _) in self.files.items() if status in statuses)

    @property
    def is_sound(self) -> bool:
        """Whether no file is corrupt, missing or unreadable."""
        return not self.paths("corrupt", "missing", "unreadable")

    def lines(self) -> list[str]:
        """Format the findings as text."""
        corrupt = self.paths("corrupt")
        missing = self.paths("missing")
        unreadable = self.paths("unreadable")

        lines = []
        for title, paths in (("corrupt", corrupt), ("missing", missing)):
            if paths:
                lines += [f"{title}:", *(f"  {path}: {self.files[path][1]}" for path in paths)]
        if unreadable:
            lines += ["not read because of I/O errors:", *(f"  {self.files[path][1]}" for path in unreadable)]
        if corrupt:
            lines += [
                "delete the corrupt files, then run your target again:",
                f"  rm -- {shlex.join(map(str, corrupt))}",
            ]

        checked = self.paths("intact", "corrupt")
        gigabytes = sum(path.stat().st_size for path in checked if path.exists()) / 1e9
        summary = f"{len(checked)} files ({gigabytes:.2f} GB) checked: {len(corrupt)} corrupt, {len(missing)} missing"
        lines.append(summary + (f", {len(unreadable)} not read" if unreadable else ""))
        unchecked = self.paths("unchecked")
        if unchecked:
            lines.append(f"{len(unchecked)} files have no checksum, and are not checked: {first_few(unchecked)}")
        return lines


def root_of(folder: Path) -> Path:
    """Return the output root that is or contains ``folder``."""
    parts = folder.absolute().parts
    inside = [position for position, name in enumerate(parts) if name in TOP_FOLDERS and position]
    is_root = not inside or any((folder / top_folder).is_dir() for top_folder in TOP_FOLDERS)
    return folder if is_root else Path(*parts[: inside[-1]])


def _checker(root: Path, path: Path) -> Callable[[Path], object] | None:
    """Return the function that verifies a file's embedded checksums, or None if it has none."""
    parts = path.absolute().relative_to(root.absolute()).parts
    top_folder = parts[0]
    name = path.name
    if name.endswith((_SIDECAR, ".provenance.json")):
        return read_checked_json
    if path.suffix == ".pt" and "checkpoints" in parts[-2]:
        return _check_checkpoint
    if path.suffix == ".h5":
        return check_predictions if top_folder == "evaluations" else lambda file: Shard(file).verify()
    if name in (TRAINING_LOG, SPECIFICATION) and top_folder in ("experiments", "trials"):
        weights = path.with_name(WEIGHTS)
        return (lambda file: check_companion(weights, file, file.read_bytes())) if weights.is_file() else None
    if path.suffix == ".json":
        return read_checked_json if top_folder in ("media", "manifests", "evaluations", "downloads") else None
    return {".parquet": check_table, ".safetensors": check_weights_file}.get(path.suffix)


def _check_checkpoint(path: Path) -> None:
    from pipeline_lib.training.checkpoints import Checkpoints

    if Checkpoints(path.parent, "", 1).read(path) is None:
        raise CorruptFileError(path, "it does not match its checksum; training resumes from the previous checkpoint")


def check_file(root: Path, path: Path, expected: str | None) -> tuple[Status, str]:
    """Verify one file against its sidecar's digest and its embedded checksums.

    Args:
        root: The output root.
        path: The file.
        expected: The expected SHA-256 in hexadecimal, or None if no sidecar lists the file.

    Returns:
        The status, and the reason if the file is corrupt or unreadable.
    """
    checker = _checker(root, path)
    try:
        if expected is not None and file_digest(path) == expected:
            return "intact", ""
        # After a mismatch, the embedded checksums say where the corruption is.
        if checker is not None:
            checker(path)
    except CorruptFileError as error:
        return "corrupt", error.what
    except (UserError, OSError) as error:
        return "unreadable", str(error)
    if expected is not None:
        return "corrupt", "it does not match the SHA-256 in its sidecar"
    return "unchecked" if checker is None else "intact", ""


def _files(folder: Path) -> Iterator[Path]:
    """Yield a folder's files in sorted order, skipping logs, events and hidden files."""
    for parent, folders, names in os.walk(folder):
        folders[:] = sorted(name for name in folders if name[0] != "." and name not in ("logs", "tensorboard"))
        yield from (Path(parent) / name for name in sorted(names) if name[0] != ".")


def _recorded_digests(paths: Sequence[Path]) -> dict[Path, str]:
    """Return the SHA-256 of every file that one of the sidecars among ``paths`` lists."""
    digests: dict[Path, str] = {}
    for path in paths:
        # A synthetic dataset lists its videos itself.
        if path.name.endswith(_SIDECAR) or path.name == SYNTHETIC:
            with suppress(UserError):
                for name, digest in read_checked_json(path).get("files", {}).items():
                    digests.setdefault(path.parent / name, digest)
    return digests


def verify(folder: Path, num_workers: int) -> Verification:
    """Verify all artifacts in an output root or one of its subfolders, in parallel and in bounded memory."""
    if not folder.is_dir():
        raise UserError(f"{folder}: there is no such folder; give the output root, or a folder below it.")
    root = root_of(folder)
    # A link whose target is gone counts as a missing file.
    paths = [path for path in _files(folder) if _is_artifact(root, path) and path.exists()]
    if not paths:
        # Reporting "0 corrupt, 0 missing" for the wrong folder would be misleading.
        raise UserError(f"{folder}: it contains no artifacts; give the output root, or a folder below it.")
    digests = _recorded_digests(paths)
    files: dict[Path, tuple[Status, str]] = {}
    with Progress("verify", len(paths), "files") as progress:
        # Start with the largest files, so that the workers finish at about the same time.
        for path, result in _results(root, sorted(paths, key=os.path.getsize, reverse=True), digests, num_workers):
            files[path] = result
            progress.advance()
    for path in digests:
        if not path.exists():
            files[path] = ("missing", "a stage wrote this file, but it no longer exists")
    return Verification(files)


def _is_artifact(root: Path, path: Path) -> bool:
    """Return whether a stage could have written this file, based on its folder and suffix."""
    parts = path.absolute().relative_to(root.absolute()).parts
    if parts[0] not in (*TOP_FOLDERS, "exports") or parts[:2] == ("imported", "downloads"):
        return False
    # The log in the checkpoint folder is skipped, because it is rebuilt from the latest checkpoint.
    return not (path.parent.name == "checkpoints" and path.suffix != ".pt")


def _results(
    root: Path, paths: Sequence[Path], digests: Mapping[Path, str], num_workers: int
) -> Iterator[tuple[Path, tuple[Status, str]]]:
    """Check files in worker processes, because a library may crash on corrupt data."""
    waiting = set(paths)
    try:
        with ProcessPoolExecutor(max(1, min(num_workers, len(paths))), worker_context()) as pool:
            futures = {pool.submit(check_file, root, path, digests.get(path)): path for path in paths}
            for future in as_completed(futures):
                yield futures[future], future.result()
                waiting.remove(futures[future])
    except BrokenProcessPool:
        if len(paths) == 1:
            yield paths[0], ("corrupt", "the process that read it crashed")
            return
        # Check each remaining file in a separate process to find the one that caused the crash.
        for path in sorted(waiting):
            yield from _results(root, [path], digests, 1)
