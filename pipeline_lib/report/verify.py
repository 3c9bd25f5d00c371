"""Verify the integrity of all artifacts below an output root.

Each stage writes the SHA-256 of its files to a sidecar, which covers every byte. If the sidecar is missing, the
artifact's embedded checksums still cover everything that later stages read.
"""

import os
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass, field
from multiprocessing import get_context
from pathlib import Path

from pipeline_lib.artifacts.digest import file_digest
from pipeline_lib.artifacts.layout import (
    MANIFEST,
    METRICS,
    SCORES,
    SPECIFICATION,
    SUMMARY,
    SYNTHETIC,
    TRAINING_LOG,
    WEIGHTS,
    Layout,
)
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import check_beside, check_page, check_weights_file
from pipeline_lib.artifacts.sealing import CorruptFileError, read_sealed_json
from pipeline_lib.artifacts.tables import check_table
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.tasks.files import check_predictions
from pipeline_lib.utils.errors import UserError

_SIDECAR = ".run.json"
_MADE_TOGETHER = {SUMMARY: [MANIFEST], SCORES: [METRICS], WEIGHTS: [TRAINING_LOG, SPECIFICATION]}
"""Expected companion files by artifact name, used when the sidecar is missing."""


@dataclass(frozen=True)
class Finding:
    """A corrupt or missing file, and what is wrong with it."""

    path: Path
    what: str


@dataclass
class Verification:
    """The result of ``verify``.

    Attributes:
        num_files: Number of files checked.
        num_bytes: Their total size.
        damaged: Corrupt files.
        missing: Files that other artifacts refer to but that do not exist.
        unreadable: Files with I/O errors.
        unknown: Files without any checksum.
    """

    num_files: int = 0
    num_bytes: int = 0
    damaged: list[Finding] = field(default_factory=list)
    missing: list[Finding] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)
    unknown: list[Path] = field(default_factory=list)

    @property
    def is_sound(self) -> bool:
        """Whether no file is corrupt, missing or unreadable."""
        return not (self.damaged or self.missing or self.unreadable)

    def lines(self) -> list[str]:
        """Format the findings as text."""
        lines = []
        for title, findings in (("corrupt", self.damaged), ("missing", self.missing)):
            if findings:
                lines.append(f"{title}:")
                lines += [f"  {one.path}: {one.what}" for one in findings]
        if self.unreadable:
            lines += ["not read because of I/O errors:", *(f"  {text}" for text in self.unreadable)]
        if self.damaged:
            lines.append("delete the corrupt files, then run your target again:")
            lines.append(f"  rm -- {shlex.join(str(finding.path) for finding in self.damaged)}")
        lines.append(
            f"{self.num_files} files ({self.num_bytes / 1000000000.0:.2f} GB) checked: {len(self.damaged)} corrupt, "
            f"{len(self.missing)} missing" + (f", {len(self.unreadable)} not read" if self.unreadable else "")
        )
        if self.unknown:
            names = ", ".join(str(path) for path in self.unknown[:3]) + (" …" if len(self.unknown) > 3 else "")
            lines.append(f"{len(self.unknown)} files have no checksum, and are not checked: {names}")
        return lines


def root_of(folder: Path) -> Path:
    """Return the output root that is or contains ``folder``."""
    parts = folder.absolute().parts
    inside = [position for position, name in enumerate(parts) if name in Layout.rooms() and position]
    return (
        Path(*parts[: inside[-1]])
        if inside and not any((folder / room).is_dir() for room in Layout.rooms())
        else folder
    )


def _checker(root: Path, path: Path) -> Callable[[Path], object] | None:
    """Return the function that verifies a file's embedded checksums, or None if it has none."""
    parts = path.absolute().relative_to(root.absolute()).parts
    room, name = parts[0], path.name
    if name.endswith(_SIDECAR):
        return read_sealed_json
    if path.suffix == ".pt" and "checkpoints" in parts[-2]:
        return _check_checkpoint
    if path.suffix == ".h5":
        return check_predictions if room == "evaluations" else lambda place: Shard(place).verify()
    if name in (TRAINING_LOG, SPECIFICATION) and room in ("experiments", "trials"):
        weights = path.with_name(WEIGHTS)
        return (lambda place: check_beside(weights, place, place.read_bytes())) if weights.is_file() else None
    if path.suffix == ".json":
        return read_sealed_json if room in ("media", "manifests", "evaluations", "downloads") else None
    return {".parquet": check_table, ".safetensors": check_weights_file, ".html": check_page}.get(path.suffix)


def _check_checkpoint(path: Path) -> None:
    from pipeline_lib.training.checkpoints import Checkpoints

    if Checkpoints(path.parent, "", 1).read(path) is None:
        raise CorruptFileError(path, "it does not match its checksum; training resumes from the previous checkpoint")


def check_file(root: Path, path: Path, expected: str | None) -> tuple[str, str] | None:
    """Verify one file, against the SHA-256 ``expected`` if that is known.

    Returns:
        None if the file is intact. Otherwise ``corrupt``, ``unreadable`` or ``unknown``, and the reason.
    """
    checker = _checker(root, path)
    try:
        if expected is not None and file_digest(path) == expected:
            return None
        if checker is None and expected is None:
            return "unknown", ""
        if checker is not None:
            checker(path)
    except CorruptFileError as error:
        return "corrupt", error.what
    except (UserError, OSError) as error:
        return "unreadable", str(error)
    if expected is None:
        return None
    return "corrupt", "it does not match the SHA-256 in its sidecar"


def _files(folder: Path) -> Iterator[Path]:
    """Yield a folder's files in sorted order, skipping logs, events and hidden files."""
    for place, folders, names in os.walk(folder):
        folders[:] = sorted(name for name in folders if name[0] != "." and name not in ("logs", "tensorboard"))
        yield from (Path(place) / name for name in sorted(names) if name[0] != ".")


def _expected(paths: Sequence[Path]) -> tuple[dict[Path, str], dict[Path, str]]:
    """Return the recorded SHA-256 by path, and the other files that should exist with the reason for each."""
    digests: dict[Path, str] = {}
    companions: dict[Path, str] = {}
    for path in paths:
        is_sidecar = path.name.endswith(_SIDECAR)
        if is_sidecar or path.name == SYNTHETIC:
            try:
                named = read_sealed_json(path).get("files", {})
            except UserError:
                continue
            # What a dataset says of its videos is kept where its sidecar is left out.
            for name, value in named.items():
                digests.setdefault(path.parent / name, str(value))
        elif path.name in _MADE_TOGETHER and "downloads" not in path.parts[-3:-1]:
            weights_only = "imported" in path.parts
            for name in [] if weights_only else _MADE_TOGETHER[path.name]:
                companions[path.with_name(name)] = f"it belongs to {path.name}"
    for path in digests:
        companions.setdefault(path, "a stage has written it")
    return digests, companions


def verify(folder: Path, num_workers: int) -> Verification:
    """Verify all artifacts in an output root or one of its subfolders, in parallel and in bounded memory."""
    if not folder.is_dir():
        raise UserError(f"{folder}: there is no such folder; give the output root, or a folder below it.")
    root = root_of(folder)
    paths = [path for path in _files(folder) if _is_artifact(root, path)]
    if not paths:
        # Of a wrong folder "0 corrupt, 0 missing" would mislead.
        raise UserError(f"{folder}: it contains no artifacts; give the output root, or a folder below it.")
    digests, companions = _expected(paths)
    verification = Verification()
    with Progress("verify", len(paths), "files") as progress:
        for path, result in _results(root, paths, digests, num_workers):
            progress.advance()
            if result is None or result[0] == "corrupt":
                verification.num_files += 1
                verification.num_bytes += path.stat().st_size if path.exists() else 0
            if result is None:
                continue
            kind, what = result
            if kind == "corrupt":
                verification.damaged.append(Finding(path, what))
            elif kind == "unreadable":
                verification.unreadable.append(what)
            else:
                verification.unknown.append(path)
    for path, what in companions.items():
        if not path.exists():
            verification.missing.append(Finding(path, what))
    for findings in (verification.damaged, verification.missing):
        findings.sort(key=lambda one: one.path)
    verification.unknown.sort()
    return verification


def _is_artifact(root: Path, path: Path) -> bool:
    """Return whether a file is of a type that stages write, unlike, say, a downloaded checkpoint."""
    parts = path.absolute().relative_to(root.absolute()).parts
    if parts[0] not in (*Layout.rooms(), "exports") or parts[:2] == ("imported", "downloads"):
        return False
    # The log in the folder of checkpoints is written again from the last of them.
    return not (path.parent.name == "checkpoints" and path.suffix != ".pt")


def _results(
    root: Path, paths: Sequence[Path], digests: Mapping[Path, str], num_workers: int
) -> Iterator[tuple[Path, tuple[str, str] | None]]:
    """Check files in worker processes, because a library may crash on corrupt data."""
    # The largest first, so that the last process does not begin with a file of gigabytes.
    waiting = sorted(paths, key=lambda path: (-path.stat().st_size, path))
    context = get_context("forkserver")
    done: set[Path] = set()
    try:
        with ProcessPoolExecutor(max(1, min(num_workers, len(waiting))), mp_context=context) as pool:
            futures = {pool.submit(check_file, root, path, digests.get(path)): path for path in waiting}
            for future in as_completed(futures):
                result = future.result()
                done.add(futures[future])
                yield futures[future], result
    except BrokenProcessPool:
        for path in waiting:
            if path in done:
                continue
            try:
                with ProcessPoolExecutor(1, mp_context=context) as pool:
                    result = pool.submit(check_file, root, path, digests.get(path)).result()
            except BrokenProcessPool:
                result = "corrupt", "the process that read it crashed"
            yield path, result
