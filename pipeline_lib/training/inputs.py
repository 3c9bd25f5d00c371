"""Training data: the train and validation indexes, clip datasets, and the micro-batches of each rank."""

import logging
import math
import random
import shutil
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any

from torch.utils.data import Dataset

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.provenance import artifact_digest
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.registry import TASKS, eval_modalities
from pipeline_lib.config.training import Recipe
from pipeline_lib.loading.dataset import (
    Batch,
    ClipLoader,
    ClipReader,
    directional_labels,
    micro_batch_samples,
)
from pipeline_lib.loading.index import ClipIndex, build_index
from pipeline_lib.objectives.base import TrainingObjective
from pipeline_lib.training.validation import validates
from pipeline_lib.utils.caches import local_disk_folder
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Part:
    """One micro-batch: the slice [``first``, ``first`` + ``num_clips``) of the global batch.

    ``number``, its index in the step, seeds the RNG. ``counts`` is False for the dummy micro-batch of an idle rank,
    which repeats the first group with zero loss weight.
    """

    first: int
    num_clips: int
    number: int
    counts: bool = True


@dataclass(frozen=True)
class BatchPlan:
    """Assignment of micro-batches to ranks.

    Micro-batch losses are weighted by size, so the step loss is the mean over the global batch for any world size.

    Attributes:
        global_batch_size: Number of clips per optimizer step.
        groups: BatchNorm batch sizes in global batch order. All are equal except that the last may be smaller.
        parts: Micro-batches of each rank, at least one per rank.
        synchronized: Whether each group is spread over all ranks (SyncBatchNorm).
    """

    global_batch_size: int
    groups: tuple[int, ...]
    parts: tuple[tuple[Part, ...], ...]
    synchronized: bool

    @property
    def world_size(self) -> int:
        """World size."""
        return len(self.parts)

    @property
    def micro_batch(self) -> int:
        """Size of the largest micro-batch."""
        return max(part.num_clips for parts in self.parts for part in parts)

    @property
    def accum_steps(self) -> int:
        """Largest number of gradient accumulation steps on any rank."""
        return max(map(len, self.parts))

    @property
    def total_weight(self) -> float:
        """Sum of ``weight`` over the micro-batches of all ranks."""
        return self.global_batch_size / self.micro_batch

    def weight(self, part: Part) -> float:
        """Return a micro-batch's loss weight: its size relative to the largest micro-batch, or 0 for a dummy."""
        return part.num_clips / self.micro_batch if part.counts else 0.0

    def describe(self) -> str:
        """Describe the plan in one line for the log."""
        bn_summary = f"batch normalization sees {self.groups[0]} clips"
        if self.groups[-1] != self.groups[0]:
            bn_summary += f", in the last group {self.groups[-1]}"
        processes = f"{self.world_size} process{'es' if self.world_size > 1 else ''}"
        if self.micro_batch * self.world_size * self.accum_steps == self.global_batch_size:
            return (
                f"global batch {self.global_batch_size} = {self.micro_batch} clips per forward pass × {processes} × "
                f"{self.accum_steps} accumulated passes; {bn_summary}"
            )
        num_passes = Counter(len(parts) if parts[0].counts else 0 for parts in self.parts)
        breakdown = ", ".join(f"{count} × {passes}" for passes, count in sorted(num_passes.items(), reverse=True))
        return (
            f"global batch {self.global_batch_size} in {len(self.groups)} groups; processes × forward passes of up to "
            f"{self.micro_batch} clips: {breakdown}; {bn_summary}; processes with less to do wait for the others"
        )


def plan_batches(recipe: Recipe, world_size: int, synchronized: bool = False) -> BatchPlan:
    """Split the global batch into BatchNorm groups and assign them to ranks.

    Args:
        recipe: Groups have its ``micro_batch_size`` regardless of the world size (6 in S3D-G and D3D, on 56 and 64
            GPUs). If that is None, the global batch is a single group.
        world_size: Number of ranks. Group k goes to rank k % ``world_size``.
        synchronized: Split every group across all ranks instead, for SyncBatchNorm.

    Raises:
        UserError: If a synchronized group has fewer clips than there are ranks.
    """
    total = recipe.global_batch_size
    groups = recipe.micro_batch_sizes
    problem = recipe.sync_bn_problem(world_size) if synchronized else None
    if problem:
        raise UserError(f"recipe.sync_bn: {problem}")

    parts: list[list[Part]] = [[] for _ in range(world_size)]
    offset = 0
    for group, num_clips in enumerate(groups):
        rank_sizes = enumerate(_even(num_clips, world_size)) if synchronized else [(group % world_size, num_clips)]
        for rank, micro_batch_size in rank_sizes:
            parts[rank].append(Part(offset, micro_batch_size, len(parts[rank]) * world_size + rank))
            offset += micro_batch_size
    idle = Part(0, groups[0], 0, counts=False)
    return BatchPlan(total, tuple(groups), tuple(tuple(rank_parts) or (idle,) for rank_parts in parts), synchronized)


def _even(total: int, num_parts: int) -> list[int]:
    """Split ``total`` into ``num_parts`` near-equal sizes, largest first."""
    size, remainder = divmod(total, num_parts)
    return [size + (part < remainder) for part in range(num_parts)]


# Left free on a local disk, which also holds temporary files and compiler caches.
_SPARE_BYTES = 2**30


def _open_index(spec: TrainingSpec, layout: Layout, subset: str, reads_motion: bool, **options: Any) -> ClipIndex:
    motion = spec.motion if reads_motion else None
    return build_index(layout, spec.dataset, spec.frame_format, motion, spec.num_shards, spec.split, subset, **options)


def open_train_index(
    spec: TrainingSpec, layout: Layout, objective: TrainingObjective, overfit: int | None = None
) -> ClipIndex:
    """Build the index of training videos.

    Args:
        spec: Names the dataset, split and subsets.
        layout: Locates the manifest and the shards.
        objective: Determines whether motion shards are indexed too.
        overfit: Keep only this many videos, from the start.
    """
    index = _open_index(
        spec,
        layout,
        "+".join(spec.subsets),
        "flow" in objective.modalities,
        with_strengths=spec.objective.needs_strength,
        fraction=spec.train_fraction,
        rest_as_unlabeled=spec.objective.is_semi_supervised,
        with_keyframes=spec.objective.needs_keyframes,
        proposals=spec.objective.learned_boxes.proposals,
    )
    return index if overfit is None else index.first(overfit)


def open_val_index(spec: TrainingSpec, layout: Layout) -> ClipIndex | None:
    """Build the index of validation videos.

    Returns None if the run does not validate, or if it only wants a validation curve and the subset is unavailable.
    """
    recipe = spec.recipe
    task = spec.objective.task
    if task is None or not validates(recipe):
        return None

    reads_motion = "flow" in eval_modalities(task, spec.modality)
    try:
        index = _open_index(spec, layout, "validation", reads_motion, with_keyframes=TASKS[task].needs_keyframes)
        return index.with_whole_frames() if spec.objective.proposes_boxes else index
    except UserError as error:
        if recipe.val_every or isinstance(error, CorruptFileError):
            raise
        # The curve is only for monitoring, and not every dataset has a validation subset.
        logger.warning(f"no validation curve: {error}")
        return None


def stage_shards(index: ClipIndex, modalities: Sequence[str], local_disk: str) -> ClipIndex:
    """Copy the shards that a training reads to a local folder, and return an index that reads the copies.

    Copies are named by content, so ranks and later jobs share them. Shards that do not fit are read in place.

    Args:
        index: The training videos.
        modalities: Whose shards to copy: ``rgb``, ``flow`` or both.
        local_disk: An existing folder on this node. Environment variables are expanded.
    """
    folder = local_disk_folder(local_disk)
    by_modality = {"rgb": index.frames_paths, "flow": index.motion_paths}
    shards = [by_modality[name][shard] for name in modalities for shard in set(index.shards.tolist())]
    logger.info(f"staging {len(shards)} shards in {folder}")

    copies = {}
    # Each rank takes another order, so that the ranks of a node copy in parallel.
    for shard in random.SystemRandom().sample(shards, len(shards)):
        copy = folder / "flowdistill-shards" / f"{artifact_digest(shard)}.h5"
        try:
            with artifact_lock(copy, wait_seconds=math.inf):
                if not copy.exists():
                    if shutil.disk_usage(folder).free < shard.stat().st_size + _SPARE_BYTES:
                        raise OSError("not enough space")
                    with atomic_path(copy) as temporary:
                        shutil.copyfile(shard, temporary)
            copies[shard] = copy
        except OSError as error:
            logger.warning(f"{shard} is read in place, because it cannot be copied to {folder} ({error})")

    frames_paths = tuple(copies.get(path, path) for path in index.frames_paths)
    motion_paths = tuple(copies.get(path, path) for path in index.motion_paths)
    return replace(index, frames_paths=frames_paths, motion_paths=motion_paths)


def training_clips(index: ClipIndex, objective: TrainingObjective, spec: TrainingSpec) -> Dataset[Batch]:
    """Build the training dataset, indexed by global sample index.

    Each sample is one clip, or two views of a video for contrastive objectives.

    Args:
        index: The training videos. Their shards are first copied to ``hardware.local_disk``, if that is set.
        objective: Chooses the modalities and builds the dataset.
        spec: The training, with ``horizontal_flip: auto`` already resolved.
    """
    if spec.hardware.local_disk is not None:
        index = stage_shards(index, objective.modalities, spec.hardware.local_disk)
    reader = ClipReader(index, objective.modalities)
    flip_mode = spec.horizontal_flip
    no_flip_labels = directional_labels(index.classes) if flip_mode == "by_label" else frozenset()
    return objective.training_clips(reader, flip_mode != "forbidden", no_flip_labels)


@dataclass(frozen=True)
class MicroBatches:
    """Factory for loaders of uint8 micro-batches. ``clips`` is indexed by global sample, of ``clip_bytes`` each."""

    clips: Dataset[Batch]
    plan: BatchPlan
    num_workers: int
    pin_memory: bool
    clip_bytes: int

    def of_rank(self, rank: int, first_step: int, last_step: int) -> Iterator[Batch]:
        """Iterate over one rank's micro-batches.

        Args:
            rank: The global rank.
            first_step: The step to start at, counted from 0.
            last_step: The step to stop before.
        """
        slices = [(part.first, part.num_clips) for part in self.plan.parts[rank]]
        return self._load(range(first_step, last_step), slices)

    def of_step(self, rank: int, step: int) -> Iterator[Batch]:
        """Load a rank's micro-batches of one step in the main process."""
        return replace(self, num_workers=0).of_rank(rank, step, step + 1)

    def largest(self, rank: int) -> Batch:
        """Load a rank's first micro-batch, which is its largest, in the main process."""
        return next(self.of_step(rank, 0))

    def first_clips(self, num_steps: int) -> Iterator[Batch]:
        """Load the first clip of each of ``num_steps`` steps in the main process. All ranks get the same ones."""
        yield from replace(self, num_workers=0)._load(range(num_steps), [(0, 1)])

    def of_all_ranks(self, first_step: int, num_batches: int) -> Iterator[Batch]:
        """Iterate over at least ``num_batches`` batches on a single rank, rounded up to whole steps.

        Each batch is a full BatchNorm group, even if training spreads the group across ranks.
        """
        sizes = self.plan.groups
        steps = range(first_step, first_step + math.ceil(num_batches / len(sizes)))
        return self._load(steps, list(zip(accumulate(sizes, initial=0), sizes, strict=False)))

    def _load(self, steps: range, slices: Sequence[tuple[int, int]]) -> Iterator[Batch]:
        sampler = micro_batch_samples(steps, self.plan.global_batch_size, slices)
        batch_bytes = self.clip_bytes * max(size for _, size in slices)
        return iter(ClipLoader(self.clips, sampler, self.num_workers, self.pin_memory, batch_bytes))
