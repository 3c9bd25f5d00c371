"""Describe where the subjects are around each step of a recording (the ``silhouettes`` encoder)."""

import torch
from torch import Tensor

from flowdistill.encoders.base import FrozenEncoder
from flowdistill.frames.silhouettes import SIGNALS, TEMPORAL_SIGNALS
from flowdistill.frames.views import SILHOUETTE_CONTEXT, View
from flowdistill.runs.spec import EncoderOptions, HeadOptions

# A size in pixels and a fraction of the frame that are typical of a small subject. `_saturate` maps them to 0.5.
_SIZE_SCALE = 6.0
_FOREGROUND_SCALE = 0.05
_CONTACT_PIXELS = 8.0
_DIAGONAL_PIXELS = 200.0


def _context_filters() -> Tensor:
    """Build the temporal filters (3, 13) for the previous step, the next step and the mean of the whole context."""
    offsets = torch.arange(-SILHOUETTE_CONTEXT, SILHOUETTE_CONTEXT + 1)
    filters = torch.stack([offsets == -1, offsets == 1, torch.ones_like(offsets, dtype=torch.bool)])
    return filters / filters.sum(dim=1, keepdim=True)


def _saturate(value: Tensor, scale: float) -> Tensor:
    """Map a nonnegative value to [0, 1), so that differences are roughly relative."""
    return value / (value + scale)


class SilhouetteEncoder(FrozenEncoder):
    """Adds temporal context to ``silhouette_signals``. The signals are meaningful only for a fixed camera.

    Two further outputs are used only for out-of-distribution detection:

    - ``subject`` is the size of the subject and of the whole foreground. The first drops if the subject is hidden or
      has merged into the background, and the second rises if the background is outdated, as after a camera has moved.
    - ``object`` is the position of the nearest object. The trees tell objects apart by absolute position, so they
      cannot name one that has moved. It is checked only during contact, since a briefly resting subject leaves a trace
      in the background that looks like an object.
    """

    filters: Tensor

    def __init__(self, options: EncoderOptions) -> None:
        super().__init__(options)
        self.views = [View("silhouettes")]
        self.outputs = {
            "context": HeadOptions(ridge=False, trees=True, auxiliary=True),
            "subject": HeadOptions(ridge=False, tolerance=0.2, min_support=0.2),
            "object": HeadOptions(ridge=False, tolerance=0.05, min_support=0.01, masked=True, auxiliary=True),
        }
        self.register_buffer("filters", _context_filters(), persistent=False)

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map the float32 signals (13, 82) of a step to ``context`` (195,), ``subject`` (2,) and ``object`` (3,)."""
        step = view[SILHOUETTE_CONTEXT]
        before, after, mean = self.filters @ view[:, : len(TEMPORAL_SIGNALS)]
        context = torch.cat([step[: SIGNALS.index("foreground")], (before + after) / 2, after - before, mean])

        size, foreground, distance, object_x, object_y = (
            step[SIGNALS.index(name)] for name in ("size", "foreground", "front_to_object", "object_x", "object_y")
        )
        subject = torch.stack([_saturate(size, _SIZE_SCALE), _saturate(foreground, _FOREGROUND_SCALE)])
        is_in_contact = (size > 0) & (distance < _CONTACT_PIXELS)
        position = torch.stack([object_x / _DIAGONAL_PIXELS, object_y / _DIAGONAL_PIXELS, is_in_contact.float()])
        return {"context": context, "subject": subject, "object": position}
