"""Keep superseded results, so that no edit destroys finished work and reverting one costs a rename.

The current result is a regular file at its readable path. Every other version lies beside it, in
``.versions/{name}/{digest}/``, where the digest is that of its provenance: stage, code, parameters and inputs. Call
these functions while holding the artifact's lock.
"""

import logging
import shutil
import time
from pathlib import Path

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.layout import METRICS, SCORES, SPECIFICATION, TRAINING_LOG, WEIGHTS
from pipeline_lib.artifacts.records import read_record

logger = logging.getLogger(__name__)

SHAPES_NO_ARTIFACT = True

VERSIONS = ".versions"
UNVERSIONED = ("generate", "manifest", "report")
"""Stages that overwrite their results, because these are cheap to make again."""

FORCED = "forced"
"""Stands for the digest of a result while it is recomputed on purpose, so that its stage does not reuse it."""

_COMPANIONS = {WEIGHTS: (TRAINING_LOG, SPECIFICATION, "tensorboard"), SCORES: (METRICS,)}


def sidecar_path(artifact: Path) -> Path:
    """Return the path of the file that records where and when an artifact was made."""
    return artifact.with_name(artifact.name + ".run.json")


def files_of(artifact: Path) -> list[Path]:
    """Return the artifact, then the files that belong to the same version."""
    return [artifact, sidecar_path(artifact), *map(artifact.with_name, _COMPANIONS.get(artifact.name, ()))]


def version_folder(artifact: Path, digest: str) -> Path:
    """Return the folder of one superseded version."""
    return artifact.parent / VERSIONS / artifact.name / digest[:16]


def current_digest(artifact: Path) -> str | None:
    """Return the provenance digest of the file at the readable path; None if it is missing or corrupt."""
    return (read_record(artifact) or {}).get("digest")


def _move(source: Path, target: Path) -> None:
    if source.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.rmtree(target, ignore_errors=True)
        source.replace(target)


def _backup_name() -> str:
    return f"old-{time.time_ns() // 10**7}"


def is_stored(artifact: Path, digest: str) -> bool:
    """Return whether a version can be restored."""
    forced = version_folder(artifact, FORCED) / artifact.name
    return version_folder(artifact, digest).is_dir() or current_digest(forced) == digest


def release(artifact: Path, is_replaced: bool) -> None:
    """End a forced run: keep the previous result as a backup if it was replaced, else as a version to restore."""
    folder = version_folder(artifact, FORCED)
    digest = None if is_replaced else current_digest(folder / artifact.name)
    _move(folder, version_folder(artifact, digest or _backup_name()))


def set_aside(artifact: Path, digest: str | None = None) -> None:
    """Move the current result into the store. Without a digest it is only a backup, which is never restored."""
    if artifact.exists():
        folder = version_folder(artifact, digest or _backup_name())
        # The artifact leaves last and returns first, so after a kill it tells whose companions lie beside it.
        for path in reversed(files_of(artifact)):
            _move(path, folder / path.name)
        logger.info(f"The previous {artifact.name} is kept in {folder}")


def activate(artifact: Path, digest: str) -> None:
    """Set any other version aside, and put the version ``digest`` at the readable path if the store has it."""
    current = current_digest(artifact)
    if current != digest:
        set_aside(artifact, current)
    folder = version_folder(artifact, digest)
    if folder.is_dir():
        for path in files_of(artifact):
            _move(folder / path.name, path)
        shutil.rmtree(folder)


def claim(folder: Path, digest: str) -> None:
    """Make ``folder`` hold the unfinished work (checkpoints, a journal) of ``digest``, keeping that of any other."""
    marker = folder / "digest"
    # A power cut can leave the marker empty or zeroed. The work is still usable: it carries its own digests.
    current = marker.read_text(errors="replace") if marker.is_file() else ""
    if current == digest:
        return
    if current.isalnum():
        _move(folder, version_folder(folder, current))
        logger.info(f"Unfinished work of another configuration is kept in {version_folder(folder, current)}")
    _move(version_folder(folder, digest), folder)
    write_bytes(marker, digest.encode())
