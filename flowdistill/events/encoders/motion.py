"""Apply the ``motion`` encoder to the windows of a recording."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from flowdistill.encoders.motion import MotionEncoder
from flowdistill.events.config import WindowOptions
from flowdistill.events.windows import DEFAULT_WINDOW, PAIRS_PER_STEP
from flowdistill.frames.views import NUM_PAIRS, View
from flowdistill.runs.spec import HeadOptions


class WindowMotionEncoder(MotionEncoder):
    """Encodes the frame pairs of a window with ``MotionFeatures``.

    A recording has many windows, so each window gets a single vector that is one third the size of a clip's vectors.
    Short windows share the vectors of default windows, which then describe only their central second. The cost of
    this encoder therefore never grows with the time resolution.
    """

    def __init__(self, options: WindowOptions) -> None:
        super().__init__(options)
        has_short_windows = options.window <= DEFAULT_WINDOW / 2
        self._pairs = slice(NUM_PAIRS // 4, -NUM_PAIRS // 4) if has_short_windows else slice(None)
        # In a recording, the zoomed view covers all motion, so a view of the whole frame is unnecessary.
        self.views = [View("pairs", zoom=True, min_window=DEFAULT_WINDOW)]
        self.outputs = {"plain": HeadOptions(standardize=False)}

    def _describe(self, cells: Tensor) -> dict[str, Tensor]:
        # The codebooks are unrelated, so adding their vectors roughly preserves inner products, as in feature hashing.
        vectors = self.network.describe(cells, mirrored=False)["plain"]
        return {"plain": vectors.reshape(len(self.network.codebooks), -1).sum(dim=0)}

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map uint8 gray pairs (16, 2, 96, 128) to a float32 Fisher vector (6528,)."""
        return self._describe(self.network.cells(view[self._pairs]))

    def encode_window(self, view: np.ndarray, cache: dict[Any, Any], device: torch.device) -> dict[str, Tensor]:
        """Encode the next window, running the network only on the pairs that the previous window did not have.

        Args:
            view: uint8 gray pairs (16, 2, 96, 128).
            cache: The flow histograms of the previous window's steps. It is updated in place.
            device: The device that the network is on.
        """
        previous = dict(cache)
        cache.clear()

        cells = []
        for pairs in view[self._pairs].reshape(-1, PAIRS_PER_STEP, *view.shape[1:]):
            key = pairs.tobytes()
            if key not in previous:
                previous[key] = self.network.cells(torch.from_numpy(pairs).to(device))
            cache[key] = previous[key]
            cells.append(cache[key])
        return self._describe(torch.cat(cells))
