"""Read the checkpoints of a training without torch, and keep those that the configuration names.

A checkpoint is one line of JSON followed by the output of ``torch.save``. The header has the ``step``, the training's
provenance ``digest``, the ``size`` of the rest, the training time in ``seconds``, and a ``sha256`` of these and the
rest. It also names the ``run``, as ``{experiment}/{split}-{seed}``, and has the ``structure`` of its state, the
training's ``provenance`` and the model's inference ``config``.

A training deletes its older checkpoints, replaces ``best.pt``, and removes the whole folder when it ends. The workflow
therefore links each checkpoint that it is given into the output folder, and reads only that link.
"""

import hashlib
import json
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.checksums import digest, has_valid_checksum
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.utils.errors import first_few
from pipeline_lib.utils.safe_load import parse_json

FOLDER = "checkpoints"
"""The name of the folder in which a training keeps its checkpoints."""

_SIGNATURE = b'{"step":'
_MAX_HEADER_BYTES = 2**20


def checksum(header: Mapping[str, Any], content: bytes | memoryview) -> str:
    """Hash the header fields and the serialized state."""
    hasher = hashlib.sha256(json.dumps([header["step"], header["digest"], header["size"], header["seconds"]]).encode())
    hasher.update(content)
    return hasher.hexdigest()


def is_training_checkpoint(path: Path) -> bool:
    """Return whether a file starts like the checkpoint of a training, whatever its name."""
    if not path.is_file():
        return False
    with open(path, "rb") as file:
        return file.read(len(_SIGNATURE)) == _SIGNATURE


def read_header(path: Path) -> dict[str, Any]:
    """Read a checkpoint's header without verifying the file. It is empty for a missing, foreign or unreadable one."""
    try:
        with open(path, "rb") as file:
            line = file.readline(_MAX_HEADER_BYTES)
        return dict(parse_json(line)) if line.startswith(_SIGNATURE) else {}
    except (OSError, ValueError):
        return {}


def read_provenance(path: Path) -> dict[str, Any]:
    """Read the provenance in a checkpoint's header. It is empty if it is missing or does not match its checksum."""
    record = read_header(path).get("provenance", {})
    return dict(record) if has_valid_checksum(record) else {}


def read_verified(path: Path) -> tuple[dict[str, Any], bytes] | None:
    """Read a checkpoint's header and serialized state. Return None if the file is missing or corrupt."""
    try:
        with open(path, "rb") as file:
            header = parse_json(file.readline(_MAX_HEADER_BYTES))
            content = file.read()
        is_intact = checksum(header, content) == header["sha256"]
    # Any other error of reading says nothing about the file, which is kept.
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return None
    return (header, content) if is_intact else None


def link_or_copy(source: Path, target: Path) -> None:
    """Atomically give a file a second name, or copy it if the file system cannot."""
    with atomic_path(target) as temporary:
        temporary.unlink()
        try:
            os.link(source, temporary)
        except OSError:
            shutil.copyfile(source, temporary)


def _kept_path(layout: Layout, path: Path) -> Path:
    # A path below the output root keeps its meaning if the root is moved.
    name = layout.key(path) or str(path.resolve())
    return layout.kept_checkpoints() / f"{digest(name)[:16]}.pt"


def keep_checkpoint(layout: Layout, path: Path) -> None:
    """Link a file into the output root if it is a checkpoint that its training may delete or replace."""
    header = read_header(path) if path.parent.name == FOLDER else {}
    kept = _kept_path(layout, path)
    kept_header = read_header(kept)
    # A run that was resumed from best.pt writes a new one, which must not become its own starting point.
    resume = read_provenance(path).get("parameters", {}).get("resume") if header else None
    is_continuation = resume is not None and resume["sha256"] == kept_header.get("sha256")
    if header and header != kept_header and not is_continuation:
        link_or_copy(path, kept)


def locate_checkpoint(layout: Layout, path: Path) -> Path:
    """Return the file that ``keep_checkpoint`` has kept for a path, or else the path itself."""
    kept = _kept_path(layout, path)
    return kept if kept.is_file() else path


def missing_checkpoint(path: Path) -> str:
    """Say that a checkpoint does not exist and, if its training has deleted it, what to use instead."""
    message = f"there is no checkpoint file {path.absolute()}."
    if path.parent.name != FOLDER:
        return message
    others = first_few(sorted((other.name for other in path.parent.glob("*.pt")), reverse=True), 3, ", ")
    if others:
        return f"{message} A training keeps only its latest checkpoints, which are now {others}."
    return f"{message} A training that has finished leaves only weights.safetensors in {path.parent.parent}."
