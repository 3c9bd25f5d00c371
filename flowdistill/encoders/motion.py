"""Estimate flow histograms with a small network and pool them into Fisher vectors (the ``motion`` encoder)."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from flowdistill.encoders.base import FrozenEncoder
from flowdistill.frames.views import DEFAULT_WINDOW, NUM_PAIRS, PAIRS_PER_STEP, View
from flowdistill.runs.spec import MOTION_WEIGHTS, EncoderOptions, HeadOptions
from pipeline_lib.artifacts.provenance import artifact_digest
from pipeline_lib.models.motion_encoder import load_motion_features


class MotionEncoder(FrozenEncoder):
    """Encodes frame pairs with ``MotionFeatures``.

    A recording has many windows, so each window gets a single vector that is one third the size of a clip's vectors.
    Short windows share the vectors of default windows, which then describe only their central second. The cost of
    this encoder therefore never grows with the time resolution.
    """

    is_saved_with_model = True

    def __init__(self, options: EncoderOptions) -> None:
        super().__init__(options)
        self.network = load_motion_features()
        has_short_windows = options.window is not None and options.window <= DEFAULT_WINDOW / 2
        self._pairs = slice(NUM_PAIRS // 4, -NUM_PAIRS // 4) if has_short_windows else slice(None)
        if options.window:
            # In a recording, the zoomed view covers all motion, so a view of the whole frame is unnecessary.
            self.views = [View("pairs", zoom=True, min_window=DEFAULT_WINDOW)]
            self.outputs = {"plain": HeadOptions(standardize=False)}
        else:
            self.views = [View("pairs"), View("pairs", zoom=True)]
            self.outputs = {
                "plain": HeadOptions(standardize=False),
                "mirrored": HeadOptions(standardize=False, familiarity=True),
            }

    @classmethod
    def identity(cls, options: EncoderOptions) -> dict[str, Any]:  # noqa: ARG003
        """Return the digest of the shipped weights."""
        return {"weights": artifact_digest(MOTION_WEIGHTS)}

    def _describe(self, cells: Tensor) -> dict[str, Tensor]:
        if not self.options.window:
            return self.network.describe(cells)

        # The codebooks are unrelated, so adding their vectors roughly preserves inner products, as in feature hashing.
        vectors = self.network.describe(cells, mirrored=False)["plain"]
        return {"plain": vectors.reshape(len(self.network.codebooks), -1).sum(dim=0)}

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map uint8 gray pairs (16, 2, 96, 128) to float32 Fisher vectors: (19584,) per clip or (6528,) per window."""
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
