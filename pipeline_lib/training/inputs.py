"""What a training sees: the lists of its dataset, and their clips in micro-batches, step after step."""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from torch.utils.data import Dataset

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.sealing import DamageError
from pipeline_lib.clips.dataset import (
    Batch,
    ClipReader,
    MicroBatchSampler,
    TrainingClips,
    clip_loader,
    directional_labels,
)
from pipeline_lib.clips.index import ClipIndex, build_index
from pipeline_lib.clips.keyframe_clips import TrainingKeyframes
from pipeline_lib.clips.views import PairedClips, StartCounts
from pipeline_lib.configuration.specification import TrainingSpecification
from pipeline_lib.configuration.tasks import TASKS, judged_modalities
from pipeline_lib.configuration.training import Sampling
from pipeline_lib.errors import UserError
from pipeline_lib.training.batch_plan import BatchPlan
from pipeline_lib.training.objectives.base import TrainingObjective
from pipeline_lib.training.validation import curve_videos


def open_training_list(
    specification: TrainingSpecification, layout: Layout, objective: TrainingObjective, overfit: int | None = None
) -> ClipIndex:
    """The videos that are trained on.

    Args:
        specification: names dataset, split and motion.
        layout: of the output root.
        objective: says whether motion is read.
        overfit: take only the first so many videos.

    Raises:
        UserError: the objective needs motion and the experiment names none, or a file is missing or unreadable.
    """
    motion = specification.motion if "flow" in objective.modalities else None
    if "flow" in objective.modalities and motion is None:
        raise UserError(f"experiment {specification.experiment} sees flow and names no motion kind (key motion)")
    index = build_index(
        layout,
        specification.dataset,
        specification.frame_format,
        motion,
        specification.num_shards,
        specification.split,
        specification.subset,
        with_strengths=specification.objective.needs_strength,
        share=specification.train_fraction,
        with_keyframes=specification.objective.needs_keyframes,
        proposals=specification.objective.learned_boxes.proposals,
    )
    return index if overfit is None else index.first(overfit)


def open_validation_list(specification: TrainingSpecification, layout: Layout) -> ClipIndex | None:
    """The validation videos, if the training is judged on the way; None if it is not, or if there is none for a curve.

    Raises:
        UserError: the recipe validates, and a file is missing or unreadable or the list is empty.
    """
    recipe, task = specification.recipe, specification.objective.task
    draws_curve = task is not None and curve_videos(recipe) > 0
    if not recipe.validation_steps and not draws_curve:
        return None
    place = (specification.dataset, specification.frame_format)
    assert task is not None, "only a network that a task judges is validated"
    motion = specification.motion if "flow" in judged_modalities(task, specification.modality) else None
    try:
        index = build_index(
            layout,
            *place,
            motion,
            specification.num_shards,
            specification.split,
            "validation",
            with_keyframes=TASKS[task].needs_keyframes,
        )
        return index.with_whole_frames() if specification.objective.finds_boxes else index
    except UserError as error:
        if recipe.validation_steps or isinstance(error, DamageError):
            raise
        # A dataset need not have a validation list, and a curve decides nothing.
        print(f"no validation curve: {error}", file=sys.stderr)
        return None


def training_clips(
    index: ClipIndex, objective: TrainingObjective, specification: TrainingSpecification, decodes: bool = True
) -> Dataset[Batch]:
    """Clips by global sample index: one of each video, or two views of it if the objective contrasts them.

    Args:
        index: the videos.
        objective: says what is read.
        specification: how.
        decodes: as for ``ClipReader``; RandAugment needs pixels, so its clips are decoded in any case.
    """
    sampling, seed = specification.recipe.sampling, specification.seed
    reader = ClipReader(index, objective.modalities, decodes or sampling.rand_augment is not None)
    flips = specification.horizontal_flip
    if objective.views is not None:
        # Without labels nobody knows which clips may be mirrored; if some may not, none is.
        motion = objective.views if "flow" in objective.modalities else None
        return PairedClips(reader, sampling, seed, flips == "allowed", motion)
    unmirrored = directional_labels(index.classes) if flips == "by_label" else frozenset()
    recipe = specification.recipe
    if specification.objective.needs_keyframes:
        settings, mirrored = specification.objective, flips != "forbidden"
        boxes, whole = settings.learned_boxes, settings.sees_whole_frames
        return TrainingKeyframes(reader, sampling, seed, mirrored, unmirrored, recipe.global_batch, boxes, whole)
    return TrainingClips(reader, sampling, seed, flips != "forbidden", unmirrored, recipe.mixing, recipe.global_batch)


def clip_bytes(sampling: Sampling, objective: TrainingObjective) -> int:
    """Bytes of the pixels that a batch holds of one video: three channels of each modality, and two views if needed."""
    num_clips = len(objective.modalities) * (1 if objective.views is None else 2)
    return 3 * sampling.num_frames * sampling.crop**2 * num_clips


def motion_start_counts(clips: Dataset[Batch]) -> StartCounts | None:
    """How many videos have no or one start that MoDist's γ allows; None for clips that are not chosen by motion."""
    return clips.start_counts() if isinstance(clips, PairedClips) else None


@dataclass(frozen=True)
class MicroBatches:
    """The clips of a training in micro-batches, uint8.

    Attributes:
        clips: by global sample index.
        plan: how many clips a forward pass takes.
        num_workers: decoding processes; the clips do not depend on it.
        pin_memory: page-locked batches, for a GPU.
        clip_bytes: of the pixels of one video in a batch.
    """

    clips: Dataset[Batch]
    plan: BatchPlan
    num_workers: int
    pin_memory: bool
    clip_bytes: int

    def of_rank(self, rank: int, first_step: int, last_step: int) -> Iterator[Batch]:
        """Micro-batches of one process, from the first step to the one before the last."""
        places = [(part.first, part.num_clips) for part in self.plan.parts[rank]]
        return self._load(first_step, last_step, places)

    def largest(self, rank: int) -> Batch:
        """The largest micro-batch of one process's first step, read here and now."""
        return next(replace(self, num_workers=0).of_rank(rank, 0, 1))

    def of_all_ranks(self, first_step: int, num_batches: int) -> Iterator[Batch]:
        """At least ``num_batches`` batches from a step on, whole steps, for one process.

        A batch holds all clips that a batch normalization sees, also if several processes shared them.
        """
        sizes = self.plan.groups
        num_steps = -(-num_batches // len(sizes))
        return self._load(
            first_step, first_step + num_steps, list(zip(accumulate(sizes, initial=0), sizes, strict=False))
        )

    def _load(self, first: int, last: int, places: Sequence[tuple[int, int]]) -> Iterator[Batch]:
        sampler = MicroBatchSampler(first, last, self.plan.global_batch, places)
        batch_bytes = self.clip_bytes * max(size for _, size in places)
        return iter(clip_loader(self.clips, sampler, self.num_workers, self.pin_memory, batch_bytes))
