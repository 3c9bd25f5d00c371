"""Grad-CAM heatmaps over video frames for one or two models (MoDist, Figure 3).

We use viridis, which is perceptually uniform, colorblind-safe and monotonic in grayscale. Frames are converted to gray
so that their colors cannot be confused with the heatmap. Each model's maps are normalized by their joint maximum, since
magnitudes are not comparable between models.
"""

from collections.abc import Sequence
from typing import Any

import cv2
import matplotlib as mpl
import numpy as np

from flowdistill.inference.gradcam import GradCam
from pipeline_lib.report.filmstrip import Filmstrip

COLOR_MAP = "viridis"
OPACITY = 0.6
"""Heatmap opacity. PySlowFast uses 0.5, over color frames."""


def overlay(frame: np.ndarray, heatmap: np.ndarray) -> np.ndarray:
    """Blend a float (H, W) heatmap in [0, 1] over a grayed RGB frame. Frame and result are uint8 (H, W, 3)."""
    gray = cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY)[..., None].astype(np.float32)
    colors = mpl.colormaps[COLOR_MAP](heatmap)[..., :3].astype(np.float32) * 255
    blended: np.ndarray = np.rint(OPACITY * colors + (1 - OPACITY) * gray).astype(np.uint8)
    return blended


def images_at(cams: Sequence[GradCam], clip: int, frame: int) -> list[np.ndarray]:
    """Render a frame of the first model, then each model's heatmap for that time, as uint8 (H, W, 3).

    Args:
        cams: Each model's Grad-CAM maps of one video.
        clip: The index among the first model's clips.
        frame: The index within that clip.
    """
    images = [cams[0].frames[clip, frame]]
    for cam in cams:
        # Prefer indices, because looped clips repeat timestamps.
        position: Any = (clip, frame)
        if not np.array_equal(cam.seconds, cams[0].seconds, equal_nan=True):
            distance = np.abs(cam.seconds - cams[0].seconds[clip, frame])
            position = np.unravel_index(np.nanargmin(distance), distance.shape)
        images.append(overlay(cam.frames[position], cam.heatmaps[position]))
    return images


def gradcam_filmstrip(cams: Sequence[GradCam]) -> Filmstrip:
    """Arrange the Grad-CAM maps of one or more models for one video, at the timestamps of the first."""
    labels = [f"{cam.experiment}, {cam.endpoint}\n{cam.class_name} ({cam.probability:.0%})" for cam in cams]
    is_frame = np.isfinite(cams[0].seconds)
    positions = np.argwhere(is_frame)
    color_bar = overlay(np.full((16, 64, 3), 128, np.uint8), np.linspace(0, 1, 64))
    return Filmstrip(
        labels=["frames", *labels],
        seconds=cams[0].seconds[is_frame],
        images_at=lambda step: images_at(cams, *positions[step]),
        legend=color_bar,
        legend_text="Grad-CAM,\n0 to maximum",
    )
