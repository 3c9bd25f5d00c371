"""Describe where the subjects are around each step of a recording (the ``silhouettes`` encoder)."""

import torch
from torch import Tensor

from flowdistill.encoders.base import FrozenEncoder
from flowdistill.frames.silhouettes import TEMPORAL_SIGNALS
from flowdistill.frames.views import SILHOUETTE_CONTEXT, View
from flowdistill.runs.spec import EncoderOptions, HeadOptions


def _context_filters() -> Tensor:
    """Build the temporal filters (3, 13) for the previous step, the next step and the mean of the whole context."""
    offsets = torch.arange(-SILHOUETTE_CONTEXT, SILHOUETTE_CONTEXT + 1)
    filters = torch.stack([offsets == -1, offsets == 1, torch.ones_like(offsets, dtype=torch.bool)])
    return filters / filters.sum(dim=1, keepdim=True)


class SilhouetteEncoder(FrozenEncoder):
    """Adds temporal context to ``silhouette_signals``. The signals are meaningful only for a fixed camera."""

    filters: Tensor

    def __init__(self, options: EncoderOptions) -> None:
        super().__init__(options)
        self.views = [View("silhouettes")]
        self.outputs = {"context": HeadOptions(ridge=False, trees=True, auxiliary=True)}
        self.register_buffer("filters", _context_filters(), persistent=False)

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map the float32 signals (13, 81) around a step to ``context`` (195,), which starts with the step's own."""
        before, after, mean = self.filters @ view[:, : len(TEMPORAL_SIGNALS)]
        return {"context": torch.cat([view[SILHOUETTE_CONTEXT], (before + after) / 2, after - before, mean])}
