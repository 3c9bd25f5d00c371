"""Compute thumbnail descriptors that are used to flag unfamiliar footage (the ``scene`` encoder)."""

import torch
from torch import Tensor
from torch.nn import functional as F

from flowdistill.encoders.base import FrozenEncoder
from flowdistill.events.windows import DEFAULT_WINDOW
from flowdistill.frames.views import View
from flowdistill.runs.spec import EncoderOptions, HeadOptions

_SIDE = 32
_GRID = 8


class SceneEncoder(FrozenEncoder):
    """Computes three small descriptors for out-of-distribution detection. They are never used to classify.

    - ``layout`` is a standardized 8 × 8 gray image, which changes with the room or the position of the camera.
    - ``light`` is the log of the brightness, contrast and fine detail, which drop when the lens is covered.
    - ``color`` is the log of the colorfulness, and the mean tint. Both change when a camera switches to night mode.
    """

    def __init__(self, options: EncoderOptions) -> None:
        super().__init__(options)
        self.views = [View("frames", num_frames=1, side=_SIDE, stride=2, normalize=False, min_window=DEFAULT_WINDOW)]
        # These tolerances accept a layout correlation down to about 0.8 and an exposure change of about 25%.
        self.outputs = {
            "layout": HeadOptions(ridge=False, tolerance=0.6),
            "light": HeadOptions(ridge=False, tolerance=0.45),
            "color": HeadOptions(ridge=False, tolerance=0.4),
        }

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map a uint8 RGB thumbnail (1, 32, 32, 3) to ``layout`` (64,), ``light`` (3,) and ``color`` (3,)."""
        red, green, blue = view[0].float().unbind(dim=-1)
        gray = 0.299 * red + 0.587 * green + 0.114 * blue

        # The constants that are added below keep the noise of a dark or flat image from being amplified.
        cells = F.avg_pool2d(gray[None, None], _SIDE // _GRID).flatten()
        layout = (cells - gray.mean()) / (gray.std() + 4) / _GRID

        brightness = gray.mean() + 16
        detail = (gray.diff(n=2, dim=0).abs().mean() + gray.diff(n=2, dim=1).abs().mean()) / 2
        light = torch.stack([brightness, gray.std() + 1, detail + 0.5]).log()

        chroma = torch.stack([red - gray, blue - gray]).flatten(1) / brightness
        colorfulness = chroma.std(dim=1).mean(dim=0, keepdim=True) + 0.01
        color = torch.cat([colorfulness.log(), 4 * chroma.mean(dim=1)])
        return {"layout": layout, "light": light, "color": color}
