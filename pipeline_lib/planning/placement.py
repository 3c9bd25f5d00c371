"""Decide how many GPUs a training uses. The rules, the preflight checks and the estimate all ask ``GpuLimit.place``.

The recipe fixes the global batch and the BatchNorm batches, so the number of GPUs affects only the speed.
"""

import math
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple, Self

from pipeline_lib.config.root import Hardware
from pipeline_lib.config.training import Recipe
from pipeline_lib.utils.errors import counted

# A GPU's share of a synchronized batch, in pixels. The minimum is the smallest share in the papers, one clip of MoDist.
_MIN_SHARE = 8 * 224**2
# With activation checkpointing, 512 clips of MoDist take 56 GiB on the simulated GPU, and 768 exceed 80 GiB.
_MAX_SHARE = 700 * _MIN_SHARE


class Placement(NamedTuple):
    """The nodes and GPUs of one training, which runs one rank per GPU."""

    nodes: int
    gpus_per_node: int

    @property
    def gpus(self) -> int:
        """The number of GPUs on all nodes."""
        return self.nodes * self.gpus_per_node


@dataclass(frozen=True)
class GpuLimit:
    """The most that one training may have.

    Attributes:
        gpus_per_node: The GPUs of a node or of the local machine, which may be 0.
        nodes: The number of nodes.
        fixes_gpus: Whether the user has requested exactly ``gpus_per_node``.
        fixes_nodes: Whether the user has requested exactly ``nodes``.
    """

    gpus_per_node: int
    nodes: int = 1
    fixes_gpus: bool = False
    fixes_nodes: bool = False

    @classmethod
    def of_machine(cls, num_gpus: int, hardware: Hardware) -> Self:
        """Return the limit on a machine with ``num_gpus`` usable GPUs."""
        return cls(hardware.gpus_per_training or num_gpus)

    def place(self, recipe: Recipe) -> Placement:
        """Return the smallest of the fastest placements within this limit. A training on the CPU counts as one GPU."""
        most_per_node = max(1, self.gpus_per_node)
        node_counts = range(self.nodes if self.fixes_nodes else 1, self.nodes + 1)
        gpu_counts = range(most_per_node if self.fixes_gpus else 1, most_per_node + 1)
        placements = [Placement(*counts) for counts in product(node_counts, gpu_counts)]

        # The GPUs divide the clips of each micro-batch if it is synchronized, and otherwise the micro-batches.
        if recipe.sync_bn:
            num_shares = recipe.micro_batch_sizes[0]
            worthwhile = min(max_gpus(recipe), _batch_pixels(recipe) // _MIN_SHARE)
        else:
            num_shares = worthwhile = max_gpus(recipe)
        useful = [placement for placement in placements if placement.gpus <= worthwhile and recipe.steps != 0]

        # A step takes as long as its busiest GPU. Among equals, `min` takes the first, which has the fewest nodes.
        return min(useful, key=lambda placement: math.ceil(num_shares / placement.gpus), default=placements[0])


def _batch_pixels(recipe: Recipe) -> int:
    return recipe.micro_batch_sizes[0] * recipe.sampling.num_frames * recipe.sampling.crop**2


def max_gpus(recipe: Recipe) -> int:
    """Return the most GPUs that all get clips: one per micro-batch or, with ``sync_bn``, one per clip of each."""
    sizes = recipe.micro_batch_sizes
    return sizes[-1] if recipe.sync_bn else len(sizes)


def min_gpus(recipe: Recipe) -> int:
    """Return the fewest GPUs that may hold a micro-batch. Only a synchronized one can be spread over several."""
    return math.ceil(_batch_pixels(recipe) / _MAX_SHARE) if recipe.sync_bn else 1


def describe_shortage(recipe: Recipe, num_gpus: int) -> str:
    """Explain that ``num_gpus`` is less than ``min_gpus``, and how to train anyway."""
    return (
        f"its synchronized batch of {recipe.micro_batch_sizes[0]} clips is too large for {counted(num_gpus, 'GPU')} "
        f"of up to 80 GiB. Use at least {min_gpus(recipe)} GPUs, or set a smaller `micro_batch_size` in its "
        "`overrides`, which changes the BatchNorm statistics."
    )
