"""Count the pixels that change between the frames of a recording (the ``change`` encoder).

This is the signal that ezTrack (Pennington et al. 2019) thresholds to score freezing.
``fitting.thresholds`` does the same.
"""

import torch
from torch import Tensor

from flowdistill.encoders.base import FrozenEncoder
from flowdistill.frames.views import NUM_PAIRS, PAIRS_PER_STEP, View
from flowdistill.runs.spec import EncoderOptions, HeadOptions

CUTOFFS = (4, 8, 16, 32)
"""A pixel has changed if it differs by more than this many gray levels. The best cutoff depends on the sensor noise."""
MEDIAN_LENGTHS = (13, 9, 5, 3, 1)
"""The lengths of the temporal median filters, in frame pairs. A filter longer than 13 would not fit in a window."""


class ChangeEncoder(FrozenEncoder):
    """Counts the changed pixels in each frame pair of a step, for several cutoffs and amounts of smoothing."""

    def __init__(self, options: EncoderOptions) -> None:
        super().__init__(options)
        self.views = [View("pairs")]
        self.outputs = {"counts": HeadOptions(ridge=False)}

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map the uint8 gray pairs (16, 2, 96, 128) of a window to log(1 + count) for its four central pairs.

        The result is flattened from the shape (4, len(MEDIAN_LENGTHS), len(CUTOFFS)).
        """
        differences = (view[:, 0].float() - view[:, 1].float()).abs()
        # The differences are integers, so clamping is a comparison, and it is faster than summing booleans.
        counts = torch.stack([(differences - cutoff).clamp(0, 1).sum(dim=(1, 2)) for cutoff in CUTOFFS], dim=1)

        centers = torch.arange(PAIRS_PER_STEP, device=view.device) + (NUM_PAIRS - PAIRS_PER_STEP) // 2
        medians = []
        for length in MEDIAN_LENGTHS:
            neighbors = centers[:, None] + torch.arange(length, device=view.device) - length // 2
            # ONNX can sort, but it has no median operator.
            medians.append(counts[neighbors].sort(dim=1).values[:, length // 2])
        return {"counts": torch.stack(medians, dim=1).log1p().flatten()}
