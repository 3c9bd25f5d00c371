"""Checkpoint policy: when to save, and which checkpoint is the best."""

import errno
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from pipeline_lib.config.training import Recipe
from pipeline_lib.training.checkpoints import Checkpoints
from pipeline_lib.training.metrics_log import AverageMeter
from pipeline_lib.training.validation import Score
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)


class CheckpointPolicy:
    """Policy that schedules checkpoints and tracks the best one.

    It runs on every rank so that all know the best score. Only rank 0, which has ``writes=True``, writes files.
    """

    def __init__(self, recipe: Recipe, checkpoints: Checkpoints, device: torch.device, writes: bool) -> None:
        self.recipe, self.checkpoints, self.device, self.writes = recipe, checkpoints, device, writes
        self._best: Score | None = None
        self._losses = AverageMeter()
        """Mean training loss since the last comparison with the best checkpoint."""
        self._last = time.monotonic()

    def add(self, total: torch.Tensor) -> None:
        """Accumulate one step's total loss."""
        self._losses.add({"total": total})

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
            weights: Trainable parameters, checked for non-finite values.
            state: Returns the trainer state. Only called on the writing rank.
            score: Latest validation score, or None without validation.
        """
        self._check_finite(step, weights)
        previous_best, is_best = self._best, self._is_best(step, score)
        self._last = time.monotonic()
        if not self.writes:
            return
        try:
            self.checkpoints.save(step, {**state(), "saving": self.state()}, is_best)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            self._best = previous_best
            last = self.checkpoints.last_path
            logger.warning(
                f"no disk space for the checkpoint of step {step} ({error}); the last good one is "
                f"{last.name if last else 'none'}. Training continues; free some space under "
                f"{self.checkpoints.folder}."
            )

    def _check_finite(self, step: int, weights: Sequence[torch.Tensor]) -> None:
        """Reject non-finite weights, which can occur despite a finite loss and cannot be resumed from."""
        max_abs = torch.stack(list(torch._foreach_norm(list(weights), math.inf)))
        if not bool(max_abs.isfinite().all()):
            raise UserError(
                f"the weights are not finite after step {step}. Last good checkpoint: "
                f"{self.checkpoints.last_path or 'none'}. "
                "Lower recipe.schedule.lr or set recipe.optimizer.max_grad_norm."
            )

    def _is_best(self, step: int, score: Score | None) -> bool:
        """Update the best score from the validation loss or, without validation, the training loss.

        The training loss is only compared at fixed steps, so that interruptions do not affect the result.
        """
        if not self.recipe.val_every:
            if not self._is_fixed(step) or not self._losses.count:
                return False
            score = Score(self._losses.take()["total"], step)
        if score is None or score.step != step:
            return False
        # A NaN loss ranks below any other.
        if self._best is not None and not math.isnan(self._best.loss) and not score.loss < self._best.loss:
            return False
        self._best = score
        return True

    def state(self) -> dict[str, Any]:
        """Return the state to checkpoint."""
        return {"best": None if self._best is None else list(self._best), "losses": self._losses.state()}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the state from a checkpoint."""
        self._best = None if state["best"] is None else Score(*state["best"])
        self._losses.restore(state["losses"], self.device)
