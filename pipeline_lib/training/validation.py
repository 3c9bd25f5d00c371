"""Validation during training, on one center clip per video.

If ``recipe.val_every`` is set, the results can be used for model selection. By default they only give a curve
for monitoring, which makes overfitting visible.
"""

import hashlib
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import nn

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.registry import eval_modalities
from pipeline_lib.config.training import Recipe
from pipeline_lib.loading.dataset import ClipLoader
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.models.build import autocast
from pipeline_lib.tasks.base import Task, video_outputs
from pipeline_lib.utils.distributed import DistContext

CENTER_CLIP = EvalConfig(num_clips=1)

MAX_CURVE_VIDEOS = 1000
"""The monitoring curve uses a validation subset of up to this many videos whole, and a sample of a larger one."""
CURVE_POINTS = (3, 10)
"""Minimum and maximum number of validations for the monitoring curve."""
TRAINING_CLIPS_PER_VALIDATION_CLIP = 20
"""Decoding and the forward pass take about 40% of a training step, so at this ratio validation adds about 2%."""
MIN_CURVE_TRAINING_CLIPS = 500
"""A training on fewer clips than this is a smoke test, and has no monitoring curve."""


def validates(recipe: Recipe) -> bool:
    """Return whether a training validates, for model selection or for the monitoring curve."""
    if recipe.val_every is not None:
        return recipe.val_every > 0
    return recipe.num_steps * recipe.global_batch_size >= MIN_CURVE_TRAINING_CLIPS


def validation_rows(ids: Sequence[str], recipe: Recipe) -> list[int]:
    """Return the sorted indices of the videos to validate on.

    A sample consists of the IDs with the smallest SHA-256. It depends neither on the seed nor on the length of the
    training, so the curves of different experiments are comparable.
    """
    limit = recipe.validation_videos or (None if recipe.val_every else MAX_CURVE_VIDEOS)
    ranked = sorted(range(len(ids)), key=lambda row: hashlib.sha256(ids[row].encode()).digest())
    return sorted(ranked[:limit])


def validation_steps(recipe: Recipe, num_videos: int) -> set[int]:
    """Return the steps after which to validate, including the last one.

    Without ``val_every``, a short training keeps the cost down by validating less often, rather than on fewer videos.
    """
    num_steps = recipe.num_steps
    if recipe.val_every:
        return {*range(recipe.val_every, num_steps, recipe.val_every), num_steps}

    min_points, max_points = CURVE_POINTS
    affordable_clips = num_steps * recipe.global_batch_size // TRAINING_CLIPS_PER_VALIDATION_CLIP
    num_points = min(max(affordable_clips // num_videos, min_points), max_points)
    return {math.ceil(point * num_steps / num_points) for point in range(1, num_points + 1)}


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
    batch_size: int
    ranks: DistContext
    num_workers: int
    score: Score | None = None

    def __post_init__(self) -> None:
        rows = validation_rows(list(self.index.ids), self.recipe)
        self.steps = validation_steps(self.recipe, len(rows))
        self.ranks.log(
            f"validating {len(self.steps)} times on {len(rows)} of {len(self.index)} videos, with one center clip each"
        )

        local_rows = rows[self.ranks.rank :: self.ranks.world_size]
        modalities = eval_modalities(self.task.name, self.modality)
        self.clips = self.task.clips(
            self.index, CENTER_CLIP, self.recipe.sampling, modalities, local_rows, self.batch_size
        )
        self._loader: ClipLoader | None = None

    @torch.no_grad()
    def run(self, module: nn.Module, step: int, device: torch.device, precision: str) -> dict[str, float]:
        """Evaluate a model and update ``score``. All ranks must call this together.

        Args:
            module: The training wrapper in eval mode.
            step: Number of completed steps, which is stored with the score.
            device: The module's device.
            precision: The precision in which all ranks train.

        Returns:
            Each metric's mean over the videos of all ranks, as ``validation_{name}``, and their number as
            ``validation_videos``.
        """
        # The workers are kept between validations, because each one imports torch again unless it is forked.
        reads = list(self.clips.reads())
        if self._loader is None:
            self._loader = self.clips.batch_loader(reads, self.num_workers, device, persistent_workers=True)

        with autocast(device, precision):
            forward = self.task.forward(module.network, self.modality)  # type: ignore[arg-type]
            videos = video_outputs(self.clips, forward, device, zip(reads, self._loader, strict=True))
            sums = self.task.sums(self.index, videos)
        if step == max(self.steps):
            self._loader = None

        total = self.ranks.sum(torch.tensor(list(sums.values()), dtype=torch.float64, device=device))
        metrics = dict(zip(sums, total.tolist(), strict=True))
        num_videos = round(metrics.pop("videos"))
        metrics = {name: value / max(1, num_videos) for name, value in metrics.items()} | {"videos": num_videos}
        self.score = Score(metrics["loss"], step)
        return {f"validation_{name}": value for name, value in metrics.items()}
