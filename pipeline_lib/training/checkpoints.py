"""Save and load checkpoints atomically: periodically, at the best score, and when a signal asks to stop."""

import io
import json
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.checkpoint_files import checksum, link_or_copy, read_verified
from pipeline_lib.artifacts.layout import TRAINING_LOG
from pipeline_lib.artifacts.ledger import remove_if_empty
from pipeline_lib.config.training import Recipe
from pipeline_lib.training.metrics_log import AverageMeter
from pipeline_lib.training.optimizers import DivergedError, divergence_advice
from pipeline_lib.training.validation import Score
from pipeline_lib.utils.errors import NO_ROOM, PARTIAL_NAME

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Checkpoints:
    """The last ``keep`` checkpoints and the best one of the training with provenance ``digest``.

    ``artifacts/checkpoint_files.py`` describes the format. A truncated or corrupt file is detected before it is loaded.

    Attributes:
        origin: The header's ``run``, ``structure`` and ``provenance``, by which the workflow recognizes a checkpoint.
        metadata: The metadata of a weights file that is made from one of these checkpoints.
    """

    folder: Path
    digest: str
    keep: int
    origin: Mapping[str, Any] = field(default_factory=dict)
    metadata: Mapping[str, Any] = field(default_factory=dict)

    def path(self, step: int) -> Path:
        """Return the path of the checkpoint after ``step`` steps."""
        return self.folder / f"step_{step:09d}.pt"

    def paths(self) -> list[Path]:
        """List the checkpoint files, oldest first, without verifying them."""
        return sorted(self.folder.glob(f"step_{9 * '[0-9]'}.pt"))

    @property
    def last_path(self) -> Path | None:
        """The latest checkpoint file, unverified."""
        return max(self.paths(), default=None)

    @property
    def best_path(self) -> Path:
        """The best checkpoint so far, under a second name that outlives the original."""
        return self.folder / "best.pt"

    def save(self, step: int, state: dict[str, Any], best: bool = False) -> Path:
        """Save a checkpoint, delete all but the last ``keep``, and return its path.

        Args:
            step: Number of completed steps.
            state: Tensors and plain data that ``torch.load`` accepts with ``weights_only``.
            best: Also keep it as the best checkpoint.

        Raises:
            OSError: If the disk is full. Earlier checkpoints are then untouched.
        """
        buffer = io.BytesIO()
        torch.save(state | {"metadata": json.dumps(self.metadata)}, buffer)
        content = buffer.getbuffer()
        header: dict[str, Any] = {"step": step, "digest": self.digest, "size": len(content), **self.origin}
        # The workflow reads this without torch, to tell the user how much work a code edit would discard.
        header["seconds"] = round(state.get("elapsed", 0.0))
        # It also plans a fine-tuning from the model's inference config.
        header["config"] = self.metadata.get("config")
        header["sha256"] = checksum(header, content)

        with atomic_path(self.path(step)) as temporary, open(temporary, "wb") as file:
            file.write(json.dumps(header).encode() + b"\n")
            file.write(content)
            file.flush()
            if best:
                # The best goes first: if the process is killed between the two, the step is done again with the same
                # result.
                link_or_copy(temporary, self.best_path)

        for old in self.paths()[: -self.keep]:
            old.unlink()
        return self.path(step)

    def delete(self) -> None:
        """Delete what the training has written. The folder stays if it has other files, such as a renamed copy."""
        temporary = [path for path in self.folder.glob(".*") if PARTIAL_NAME.fullmatch(path.name)]
        for path in (*self.paths(), self.best_path, *temporary, self.folder / TRAINING_LOG, self.folder / "digest"):
            with suppress(OSError):
                path.unlink()
        remove_if_empty(self.folder)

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

    def read(self, path: Path) -> tuple[int, dict[str, Any]] | None:
        """Load the step and state of a checkpoint; None if it is corrupt."""
        checkpoint = read_verified(path)
        if checkpoint is None:
            return None
        header, content = checkpoint
        if self.digest not in ("", header["digest"]):
            return None
        state: dict[str, Any] = torch.load(io.BytesIO(content), map_location="cpu", weights_only=True)
        return header["step"], state


@dataclass(eq=False)
class CheckpointPolicy:
    """Policy that schedules checkpoints and tracks the best one.

    It runs on every rank so that all know the best score. Only rank 0, which has ``writes=True``, writes files.
    """

    recipe: Recipe
    checkpoints: Checkpoints
    writes: bool

    def __post_init__(self) -> None:
        self.best: Score | None = None
        self.best_weights: dict[str, torch.Tensor] | None = None
        """The state of the module to export at the best score, if the recipe asks for it. Every checkpoint holds it, so
        that the result does not depend on any other file."""
        self.losses = AverageMeter()
        """Mean training loss since the last comparison with the best checkpoint."""
        self._last = time.monotonic()

    def is_due(self, step: int) -> bool:
        """Return True if a checkpoint is due after ``step`` steps, by step count or elapsed time."""
        overdue = time.monotonic() - self._last >= 60.0 * self.recipe.save_every_minutes
        return overdue or self._is_fixed(step)

    def _is_fixed(self, step: int) -> bool:
        return step % self.recipe.save_every == 0 or step == self.recipe.steps

    def save(
        self, step: int, weights: Sequence[torch.Tensor], state: Callable[[], dict[str, Any]], score: Score | None
    ) -> None:
        """Save a checkpoint. If the disk is full, skip it with a warning and continue training.

        Args:
            step: Number of completed steps.
            weights: The trainable parameters.
            state: Returns the trainer's state. Only the writing rank calls it.
            score: The latest validation score, if any.

        Raises:
            DivergedError: If a weight is not finite.
        """
        self._check_finite(step, weights)
        is_best = self._is_best(step, score)
        self._last = time.monotonic()
        if not self.writes:
            return

        current = state()
        if is_best and self.recipe.final_weights == "best":
            tensors = current["average"] or current["module"]
            self.best_weights = {name: tensor.to("cpu", copy=True) for name, tensor in tensors.items()}
        try:
            self.checkpoints.save(step, {**current, "saving": self.state()}, is_best)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            last = self.checkpoints.last_path
            logger.warning(
                f"no disk space for the checkpoint of step {step} ({error}); the last good one is "
                f"{last.name if last else 'none'}. Training continues; free some space under "
                f"{self.checkpoints.folder}."
            )

    def _check_finite(self, step: int, weights: Sequence[torch.Tensor]) -> None:
        """Reject non-finite weights, which can occur despite a finite loss and cannot be resumed from."""
        if not torch.nn.utils.get_total_norm(weights, math.inf).isfinite():
            raise DivergedError(f"the weights are not finite after step {step}. {divergence_advice(self.recipe)}.")

    def _is_best(self, step: int, score: Score | None) -> bool:
        """Update the best score from the validation loss or, without validation, the training loss.

        The training loss is only compared at fixed steps, so that interruptions do not affect the result.
        """
        if not self.recipe.val_every:
            if not self._is_fixed(step) or not self.losses.count:
                return False
            score = Score(self.losses.take()["total"], step)
        if score is None or score.step != step:
            return False
        # A NaN loss ranks below any other.
        if self.best is not None and not math.isnan(self.best.loss) and not score.loss < self.best.loss:
            return False
        self.best = score
        return True

    def state(self) -> dict[str, Any]:
        """Return the state to checkpoint."""
        best = None if self.best is None else list(self.best)
        return {"best": best, "best_weights": self.best_weights, "losses": self.losses.state()}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the state from a checkpoint."""
        self.best = None if state["best"] is None else Score(*state["best"])
        self.best_weights = state.get("best_weights")
        self.losses.restore(state["losses"])


EXIT_INTERRUPTED = 75
"""Exit code after a requested stop (EX_TEMPFAIL in sysexits.h), which tells a scheduler to retry the job."""
