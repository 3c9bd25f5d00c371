"""Validation during training, on one center clip per video.

If ``recipe.val_every`` is set, the results can be used for model selection. By default a small sample of the
validation subset is evaluated for a monitoring-only curve, which makes overfitting visible.
"""

import hashlib
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import nn

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.registry import eval_modalities
from pipeline_lib.config.training import Recipe
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.sampling import VALIDATION, generator
from pipeline_lib.models.build import autocast
from pipeline_lib.tasks.base import Task, video_outputs
from pipeline_lib.utils.distributed import DistContext

CENTER_CLIP = EvalConfig(num_clips=1)

CURVE_CHECKS = 10
"""Number of evaluations per run for the monitoring curve."""
CLIPS_PER_CURVE_VIDEO = 200
"""Training clips per validation video in the monitoring curve.

All evaluations together then cover at most 5% as many clips as training. Decoding and the forward pass take about 40%
of training time (measured on the demo runs), so the overhead is at most about 2%.
"""
CURVE_VIDEOS = (8, 256)
"""Minimum and maximum number of videos for the curve. Runs too short to reach the minimum have no curve."""


def curve_videos(recipe: Recipe) -> int:
    """Return the number of validation videos for the monitoring curve.

    Returns 0 if the recipe sets ``val_every`` (even to 0) or the run is very short.
    """
    min_videos, max_videos = CURVE_VIDEOS
    count = min(max_videos, recipe.num_steps * recipe.global_batch_size // CLIPS_PER_CURVE_VIDEO)
    return count if recipe.val_every is None and count >= min_videos else 0


def eval_rows(index: ClipIndex, recipe: Recipe, seed: int) -> list[int]:
    """Return the sorted indices of the validation videos, which are fixed for the whole run.

    The monitoring curve uses the videos whose IDs have the smallest SHA-256, so curves are comparable across
    experiments, seeds and machines.

    Args:
        index: All validation videos.
        recipe: Determines how many are used, and whether for model selection or only for the curve.
        seed: Seeds the sample for model selection.
    """
    if recipe.val_every:
        return sorted(generator(seed, VALIDATION, 0).permutation(len(index))[: recipe.validation_videos].tolist())
    ranked = sorted(range(len(index)), key=lambda row: hashlib.sha256(index.ids[row].encode()).digest())
    return sorted(ranked[: curve_videos(recipe)])


class Score(NamedTuple):
    """Validation or training loss of a checkpoint. Lower is better."""

    loss: float
    step: int


@dataclass(eq=False)
class Validation:
    """Periodic evaluation with the task's own metrics, sharded across ranks. It leaves the training state alone."""

    index: ClipIndex
    recipe: Recipe
    task: Task
    modality: str
    seed: int
    batch_size: int
    ranks: DistContext
    num_workers: int
    score: Score | None = None

    def __post_init__(self) -> None:
        rows = eval_rows(self.index, self.recipe, self.seed)
        local_rows = rows[self.ranks.rank :: self.ranks.world_size]
        modalities = eval_modalities(self.task.name, self.modality)
        self.clips = self.task.clips(
            self.index, CENTER_CLIP, self.recipe.sampling, modalities, local_rows, self.batch_size
        )

    def is_due(self, step: int) -> bool:
        """Return True at regular intervals and at the last step."""
        interval = self.recipe.val_every or max(1, self.recipe.num_steps // CURVE_CHECKS)
        return step % interval == 0 or step == self.recipe.num_steps

    @torch.no_grad()
    def run(self, module: nn.Module, step: int, device: torch.device) -> dict[str, float]:
        """Evaluate a model and update ``score``. All ranks must call this together.

        Args:
            module: The training wrapper in eval mode.
            step: Number of completed steps, which is stored with the score.
            device: The module's device.

        Returns:
            Each metric's mean over the videos of all ranks, as ``validation_{name}``.
        """
        with autocast(device, self.recipe.precision):
            forward = self.task.forward(module.network, self.modality)  # type: ignore[arg-type]
            sums = self.task.sums(self.index, video_outputs(self.clips, forward, device, self.num_workers))

        total = self.ranks.sum(torch.tensor(list(sums.values()), dtype=torch.float64, device=device))
        metrics = dict(zip(sums, total.tolist(), strict=True))
        num_evaluated = max(1.0, metrics.pop("videos"))
        metrics = {name: value / num_evaluated for name, value in metrics.items()}
        self.score = Score(metrics["loss"], step)
        return {f"validation_{name}": value for name, value in metrics.items()}
