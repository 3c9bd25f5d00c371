"""Grad-CAM results and their serialization for reports. This module does not import torch."""

from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

import numpy as np

Over: TypeAlias = Literal["space", "space_time"]
"""Dimensions over which gradients are averaged. ``space`` gives each time step its own channel weights."""


@dataclass(frozen=True)
class GradCam:
    """Grad-CAM maps for the clips of one video, with the corresponding frames.

    Attributes:
        experiment: Name of the experiment.
        endpoint: Target layer.
        class_name: Explained class.
        probability: Softmax probability of the class, averaged over clips.
        maps: Non-negative float32 (clips, T, H, W) at frame resolution, in logit units divided by the number of
            positions in the layer. Only relative values within one model are meaningful.
        frames: uint8 (clips, T, H, W, 3) RGB input crops. For a flow model, the frames that correspond to the flow.
        seconds: float64 (clips, T) frame timestamps, NaN for padding.
        fps: Frame rate of the video.
        over: Dimensions over which gradients were averaged.
    """

    experiment: str
    endpoint: str
    class_name: str
    probability: float
    maps: np.ndarray
    frames: np.ndarray
    seconds: np.ndarray
    fps: float
    over: Over

    @property
    def shares(self) -> np.ndarray:
        """The maps normalized to [0, 1] by their maximum, as float32. All-zero maps stay zero."""
        largest = float(self.maps.max())
        return self.maps / largest if largest > 0 else self.maps

    def moments(self, count: int) -> list[tuple[int, int]]:
        """Return up to ``count`` evenly spaced (clip, frame) indices, skipping padding."""
        present = np.argwhere(np.isfinite(self.seconds))
        indices = np.linspace(0, len(present) - 1, min(count, len(present))).round().astype(int)
        return [(int(clip), int(frame)) for clip, frame in present[indices]]

    def only(self, count: int) -> "GradCam":
        """Return a copy with a single clip made of up to ``count`` evenly spaced frames."""
        clips, frames = np.array(self.moments(count)).T
        arrays = {name: getattr(self, name)[clips, frames][None] for name in ("maps", "frames", "seconds")}
        return replace(self, **arrays)
