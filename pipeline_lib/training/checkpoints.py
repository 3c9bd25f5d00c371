"""Save and load checkpoints atomically, with a checksum and the run's provenance digest."""

import errno
import hashlib
import io
import json
import logging
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.utils.safe_load import parse_json

logger = logging.getLogger(__name__)


def _sha256(header: Mapping[str, Any], content: bytes | memoryview) -> str:
    """Hash the header fields and the serialized state."""
    hasher = hashlib.sha256(json.dumps([header["step"], header["digest"], header["size"]]).encode())
    hasher.update(content)
    return hasher.hexdigest()


class Checkpoints:
    """The checkpoints of one run.

    Each file is a JSON header line (step, digest, payload size, and a SHA-256 of these and the payload) followed by the
    state. A truncated or corrupt file is detected before it is loaded.

    Args:
        folder: Checkpoint folder, created if necessary.
        digest: The training's provenance digest. ``store.claim`` sets aside checkpoints with other digests.
        keep: Number of recent checkpoints to keep, in addition to the best one.
    """

    def __init__(self, folder: Path, digest: str, keep: int) -> None:
        self.folder, self.digest, self.keep = folder, digest, keep

    def path(self, step: int) -> Path:
        """Return the path of the checkpoint after ``step`` steps."""
        return self.folder / f"step_{step:09d}.pt"

    def paths(self) -> list[Path]:
        """List the checkpoint files, oldest first, without verifying them."""
        return sorted(self.folder.glob("step_*.pt"))

    @property
    def last_path(self) -> Path | None:
        """The latest checkpoint file, unverified."""
        return max(self.paths(), default=None)

    @property
    def best_path(self) -> Path:
        """The best checkpoint so far, under a second name that outlives the original."""
        return self.folder / "best.pt"

    def save(self, step: int, state: dict[str, Any], best: bool = False) -> Path:
        """Save ``state`` after ``step`` steps and delete all but the last ``keep`` checkpoints.

        With ``best``, it is also kept as the best checkpoint. If the disk is full, ``OSError`` is raised and earlier
        checkpoints are untouched.
        """
        buffer = io.BytesIO()
        torch.save(state, buffer)
        content = buffer.getbuffer()
        header: dict[str, Any] = {"step": step, "digest": self.digest, "size": len(content)}
        header["sha256"] = _sha256(header, content)
        with atomic_path(self.path(step)) as temporary, open(temporary, "wb") as file:
            file.write(json.dumps(header).encode() + b"\n")
            file.write(content)
            file.flush()
            if best:
                # The best goes first: if the process is killed between the two, the step is done again with the same
                # result.
                self._keep_best(temporary)
        for old in self.paths()[: -self.keep]:
            old.unlink()
        return self.path(step)

    def _keep_best(self, written: Path) -> None:
        with atomic_path(self.best_path) as temporary:
            temporary.unlink()
            try:
                os.link(written, temporary)
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    raise
                # A file system without hard links.
                shutil.copyfile(written, temporary)

    def latest(self) -> tuple[int, dict[str, Any]] | None:
        """Load the step and state of the latest valid checkpoint, or None. Corrupt ones are logged and deleted."""
        for path in reversed(self.paths()):
            checkpoint = self.read(path)
            if checkpoint is not None:
                return checkpoint
            logger.warning(f"{path} is corrupt; falling back to the previous checkpoint")
            # Another process of this training may have removed it already.
            path.unlink(missing_ok=True)
        return None

    def best(self) -> tuple[int, dict[str, Any]] | None:
        """Load the step and state of the best checkpoint; None if it is missing or corrupt."""
        return self.read(self.best_path)

    def read(self, path: Path) -> tuple[int, dict[str, Any]] | None:
        """Load the step and state of a checkpoint; None if it is corrupt."""
        header = self._header(path)
        if header is None:
            return None
        try:
            with open(path, "rb") as file:
                file.readline()
                content = file.read()
        except FileNotFoundError:
            return None
        if _sha256(header, content) != header["sha256"] or self.digest not in ("", header["digest"]):
            return None
        state: dict[str, Any] = torch.load(io.BytesIO(content), map_location="cpu", weights_only=True)
        return int(header["step"]), state

    @staticmethod
    def _header(path: Path) -> dict[str, Any] | None:
        try:
            with open(path, "rb") as file:
                header = parse_json(file.readline(4096))
        # Any other error of reading says nothing about the file, which is kept.
        except (FileNotFoundError, ValueError):
            return None
        complete = isinstance(header, dict) and {"step", "digest", "sha256", "size"} <= set(header)
        return header if complete else None

    def remove(self) -> None:
        """Delete the folder. Call this after the final weights are written."""
        shutil.rmtree(self.folder, ignore_errors=True)
