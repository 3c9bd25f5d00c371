"""Describe the size, shape and speed of the subject around each step of a recording (the ``activity`` encoder)."""

import torch
from torch import Tensor

from flowdistill.encoders.base import FrozenEncoder
from flowdistill.events.windows import CONTEXT_AFTER, CONTEXT_BEFORE
from flowdistill.frames.views import View
from flowdistill.runs.spec import EncoderOptions, HeadOptions

TIME_SCALES = (1, 3, 5, 9, 17, CONTEXT_BEFORE)
"""The lengths of the averaging windows, in steps. Windows that look ahead are truncated at ``CONTEXT_AFTER``."""


def _context_filters() -> Tensor:
    """Build the temporal filters (19, 42) that summarize the context of a step.

    The first filter selects the step itself. Each time scale adds three more: the mean before the step, the mean after
    it, and the difference between the two.
    """
    offsets = torch.arange(-CONTEXT_BEFORE, CONTEXT_AFTER + 1)
    filters = [(offsets == 0).float()]
    for length in TIME_SCALES:
        is_before = (offsets < 0) & (offsets >= -length)
        is_after = (offsets > 0) & (offsets <= length)
        before = is_before / is_before.sum()
        after = is_after / is_after.sum()
        filters += [before, after, after - before]
    return torch.stack(filters)


class ActivityEncoder(FrozenEncoder):
    """Pools ``activity_signals`` at several time scales. The signals are meaningful only for a fixed camera."""

    filters: Tensor

    def __init__(self, options: EncoderOptions) -> None:
        super().__init__(options)
        self.views = [View("activity")]
        self.outputs = {"context": HeadOptions(random_features=True, auxiliary=True)}
        self.register_buffer("filters", _context_filters(), persistent=False)

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map the float32 signals (42, 14) around a step to ``context`` (266,)."""
        return {"context": (self.filters @ view).flatten()}
