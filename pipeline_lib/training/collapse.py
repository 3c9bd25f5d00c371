"""Detect training runs that have collapsed and learn nothing."""

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any

from pipeline_lib.config.training import Recipe
from pipeline_lib.objectives.base import TrainingObjective
from pipeline_lib.training.metrics_log import AverageMeter

logger = logging.getLogger(__name__)

MIN_WINDOW_STEPS = 100
MAX_WINDOW_STEPS = 1000
MAX_CHANCE = 0.1
"""If one class has more of the videos than this, a useful classifier can be less accurate than always guessing it."""


class CollapseMonitor:
    """Check the means of the logged values over consecutive windows of steps for a collapse.

    A window is a quarter of the training, within 100 to 1,000 steps. The first window and those that overlap the
    warm-up are not checked. The verdict is part of the checkpoint, so that a scheduler's retry stops at once.

    Args:
        recipe: The recipe, in steps.
        objective: The objective, which may know further symptoms.
        labels: Class indices of each training video.
    """

    def __init__(self, recipe: Recipe, objective: TrainingObjective, labels: Sequence[Sequence[int]]) -> None:
        self.recipe = recipe
        self.objective = objective
        self.window = min(max(recipe.num_steps // 4, MIN_WINDOW_STEPS), MAX_WINDOW_STEPS)
        self.chance = max(Counter(chain.from_iterable(labels)).values(), default=0) / len(labels)
        self.meter = AverageMeter()
        self.symptom: str | None = None

    @property
    def must_stop(self) -> bool:
        """Whether the last window showed a collapse, and the recipe asks to stop then."""
        return self.symptom is not None and self.recipe.stop_on_collapse

    def step_done(self, step: int) -> None:
        """Update ``symptom`` if a window ends after ``step`` steps."""
        if step % self.window:
            return
        means = self.meter.take()
        start = step - self.window
        if not means or start < max(self.recipe.schedule.warmup_steps, 1):
            return

        symptom = self._find_symptom(means)
        self.symptom = None if symptom is None else f"in steps {start} to {step}, {symptom}"
        if self.symptom is not None and not self.must_stop:
            logger.warning(f"warning: {self.symptom}")

    def _find_symptom(self, means: Mapping[str, float]) -> str | None:
        if means["grad_norm"] == 0 and means["total"] > 0:
            return "every gradient was zero"

        # A healthy classifier can stay at chance for hundreds of steps, so short trainings are not checked.
        is_long_classification = self.objective.settings.task == "classification" and self.window == MAX_WINDOW_STEPS
        if is_long_classification and self.chance <= MAX_CHANCE and means.get("top1", 1.0) <= 1.1 * self.chance:
            return f"the training accuracy was {means['top1']:.2%}, and chance is {self.chance:.2%}"
        return self.objective.collapse_symptom(means)

    def state(self) -> dict[str, Any]:
        """Return the state to checkpoint."""
        return {"meter": self.meter.state(), "symptom": self.symptom}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the state from a checkpoint."""
        self.meter.restore(state["meter"])
        self.symptom = state["symptom"]
