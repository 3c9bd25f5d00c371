"""Count the pixels that change between the frames of a recording (the ``change`` encoder).

This is the signal that ezTrack (Pennington et al. 2019) thresholds to score freezing.
``events.thresholds`` does the same.
"""

import torch
from torch import Tensor

from flowdistill.encoders.base import FrozenEncoder
from flowdistill.events.windows import PAIRS_PER_STEP
from flowdistill.frames.views import NUM_PAIRS, View
from flowdistill.runs.spec import EncoderOptions, HeadOptions

MEDIAN_LENGTHS = (13, 9, 5, 3, 1)
"""The lengths of the temporal median filters, in frame pairs. A filter longer than 13 would not fit in a window."""


def _median_indices() -> Tensor:
    """Return the pairs (4, len(MEDIAN_LENGTHS), 13) in each median filter, so that one sort serves all lengths.

    A shorter filter is padded with equally many of ``NUM_PAIRS`` and ``NUM_PAIRS + 1``, which index the two extremes.
    """
    centers = torch.arange(PAIRS_PER_STEP)[:, None, None] + (NUM_PAIRS - PAIRS_PER_STEP) // 2
    offsets = torch.arange(max(MEDIAN_LENGTHS)) - max(MEDIAN_LENGTHS) // 2
    is_inside = offsets.abs() <= torch.tensor(MEDIAN_LENGTHS)[:, None] // 2
    return torch.where(is_inside, centers + offsets, NUM_PAIRS + (offsets > 0))


class ChangeEncoder(FrozenEncoder):
    """Smooths the number of changed pixels in each frame pair of a step with median filters of several lengths."""

    indices: Tensor

    def __init__(self, options: EncoderOptions) -> None:
        super().__init__(options)
        self.views = [View("change")]
        self.outputs = {"counts": HeadOptions(ridge=False)}
        self.register_buffer("indices", _median_indices(), persistent=False)

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map the float32 counts (16, 4) of a window to log(1 + count) for its four central pairs.

        The result is flattened from the shape (4, len(MEDIAN_LENGTHS), len(CHANGE_CUTOFFS)).
        """
        padded = torch.cat([view, view.amin(dim=0, keepdim=True), view.amax(dim=0, keepdim=True)])
        # ONNX can sort, but it has no median operator.
        medians = padded[self.indices].sort(dim=2).values[:, :, max(MEDIAN_LENGTHS) // 2]
        return {"counts": medians.log1p().flatten()}
