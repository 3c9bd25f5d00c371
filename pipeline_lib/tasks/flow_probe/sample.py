"""Containers for visualizing a clip with its reference and predicted flow."""

import io
from typing import NamedTuple

import numpy as np


class FlowSample(NamedTuple):
    """One clip, sampled at the T' time steps of the decoder's grid.

    Attributes:
        frames: uint8 (T', H, W, 3), first input frame of each step. Empty if the batch has no RGB.
        seconds: float64 (T',), timestamps of these frames in the video.
        predicted: float32 (T', 2, H', W'), (u, v) in pixels of the stored frames.
        reference: target flow, with the same shape and unit.
    """

    frames: np.ndarray
    seconds: np.ndarray
    predicted: np.ndarray
    reference: np.ndarray

    def packed(self) -> bytes:
        """Serialize to bytes."""
        buffer = io.BytesIO()
        for array in self:
            np.save(buffer, array, allow_pickle=False)
        return buffer.getvalue()

    @classmethod
    def unpacked(cls, packed: bytes) -> "FlowSample":
        """Deserialize the output of ``packed``."""
        buffer = io.BytesIO(packed)
        return cls(*(np.load(buffer, allow_pickle=False) for _ in cls._fields))


class PredictedFlow(NamedTuple):
    """A ``FlowSample`` with its experiment, the probed layer and the ``method`` that computed the reference flow."""

    experiment: str
    endpoint: str
    method: str
    frames: np.ndarray
    seconds: np.ndarray
    predicted: np.ndarray
    reference: np.ndarray

    @property
    def error(self) -> float:
        """Mean end-point error, pixels."""
        return float(np.linalg.norm(self.predicted - self.reference, axis=1).mean())
