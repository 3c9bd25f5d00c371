"""Split the global batch into micro-batches across ranks."""

from collections import Counter
from dataclasses import dataclass

from pipeline_lib.config.training import Recipe
from pipeline_lib.utils.errors import UserError


@dataclass(frozen=True)
class Part:
    """One micro-batch: the slice [``first``, ``first`` + ``num_clips``) of the global batch.

    Attributes:
        first: Offset in the global batch.
        num_clips: Micro-batch size, at least 1.
        number: Index among all micro-batches of the step, used to seed the RNG.
        counts: False for the dummy micro-batch of an idle rank, which repeats the first group with zero loss weight.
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

    def arithmetic(self) -> str:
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
        num_passes = Counter(sum(part.counts for part in parts) for parts in self.parts)
        breakdown = ", ".join(f"{count} × {passes}" for passes, count in sorted(num_passes.items(), reverse=True))
        return (
            f"global batch {self.global_batch_size} in {len(self.groups)} groups; processes × forward passes of up to "
            f"{self.micro_batch} clips: {breakdown}; {bn_summary}; processes with less to do wait for the others"
        )


def plan_batches(recipe: Recipe, world_size: int, synchronized: bool = False) -> BatchPlan:
    """Split the global batch into BatchNorm groups and assign them to ranks.

    Groups have ``recipe.micro_batch_size`` clips regardless of the world size (6 in S3D-G and D3D, on 56 and 64 GPUs).
    If that is None, the global batch is divided evenly among the ranks. Group k goes to rank k % ``world_size``. With
    ``synchronized`` (SyncBatchNorm), every group is split across all ranks instead.

    Raises:
        UserError: If a synchronized group has fewer clips than there are ranks.
    """
    total, size = recipe.global_batch_size, recipe.micro_batch_size
    if size is None:
        groups = [total] if synchronized else _even(total, min(world_size, total))
    else:
        groups = [size] * (total // size) + ([total % size] if total % size else [])
    if synchronized and min(groups) < world_size:
        raise UserError(
            f"recipe.sync_bn: {world_size} processes cannot share a batch normalization of "
            f"{min(groups)} clips (recipe.micro_batch_size: {size}, recipe.global_batch_size: {total}). Use at most "
            f"{min(groups)} processes, or a larger micro_batch_size that divides global_batch_size."
        )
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
