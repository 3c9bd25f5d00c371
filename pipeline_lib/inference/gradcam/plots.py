"""Grad-CAM heatmaps over video frames for one or two models (MoDist, Figure 3).

We use viridis, which is perceptually uniform, colorblind-safe and monotonic in grayscale. Frames are converted to gray
so that their colors cannot be confused with the heatmap. Each model's maps are normalized by their joint maximum, since
magnitudes are not comparable between models.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import cv2
import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.cm import ScalarMappable
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from pipeline_lib.inference.gradcam.compute import GradCam
from pipeline_lib.motion.visualize import write_video
from pipeline_lib.tasks.plotting import STYLE, save_figure

COLOR_MAP = "viridis"
OPACITY = 0.6
"""Heatmap opacity. PySlowFast uses 0.5, over color frames."""
MOMENTS = 6
PANEL_INCHES = 1.6


def overlay(frame: np.ndarray, share: np.ndarray) -> np.ndarray:
    """Blend a float (H, W) heatmap in [0, 1] over a grayed RGB frame. Frame and result are uint8 (H, W, 3)."""
    gray = cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY)[..., None].astype(np.float32)
    colors = mpl.colormaps[COLOR_MAP](share)[..., :3].astype(np.float32) * 255
    blended: np.ndarray = np.rint(OPACITY * colors + (1 - OPACITY) * gray).astype(np.uint8)
    return blended


def images_at(cams: Sequence[GradCam], clip: int, frame: int) -> list[np.ndarray]:
    """Render a frame of the first model, then each model's heatmap for that time, as uint8 (H, W, 3)."""
    images = [cams[0].frames[clip, frame]]
    for cam in cams:
        # Prefer indices, because looped clips repeat timestamps.
        position: Any = (clip, frame)
        if not np.array_equal(cam.seconds, cams[0].seconds, equal_nan=True):
            distance = np.abs(cam.seconds - cams[0].seconds[clip, frame])
            position = np.unravel_index(np.nanargmin(distance), distance.shape)
        images.append(overlay(cam.frames[position], cam.shares[position]))
    return images


def _label(cam: GradCam) -> str:
    return f"{cam.experiment}, {cam.endpoint}\n{cam.class_name} ({100 * cam.probability:.0f} %)"


def color_bar(figure: Figure, axes: Sequence[Axes]) -> None:
    """Add a colorbar that shows the colormap blended over mid-gray, as in the overlays."""
    colors = mpl.colormaps[COLOR_MAP](np.linspace(0, 1, 64))
    colors[:, :3] = OPACITY * colors[:, :3] + (1 - OPACITY) * 0.5
    mappable = ScalarMappable(mpl.colors.Normalize(0, 1), mpl.colors.ListedColormap(colors))
    bar = figure.colorbar(mappable, ax=list(axes), fraction=0.03, pad=0.015, aspect=24, ticks=[0, 0.5, 1])
    bar.set_label("Grad-CAM\n(maximum = 1)")
    bar.outline.set_linewidth(0.5)


def _show(axes: Axes, image: np.ndarray, title: str) -> None:
    axes.imshow(image, interpolation="none")
    axes.set(xticks=[], yticks=[], frame_on=False)
    axes.set_title(title, fontsize=10, fontweight="normal", loc="center")


@mpl.rc_context(STYLE)
def make_figure(cams: Sequence[GradCam], count: int = MOMENTS) -> Figure:
    """Plot a row of frames and one heatmap row per model, for at most ``count`` timestamps of the first model."""
    labels = ["frames", *map(_label, cams)]
    positions = cams[0].moments(count)
    height, width = cams[0].frames.shape[2:4]
    size = (PANEL_INCHES * len(positions) * width / height + 2.9, (PANEL_INCHES + 0.06) * len(labels) + 0.25)
    figure = Figure(figsize=size, layout=ConstrainedLayoutEngine(w_pad=0.02, h_pad=0.02, wspace=0.01, hspace=0.01))
    grid = figure.subplots(len(labels), len(positions), squeeze=False)
    for column, position in zip(grid.T, positions, strict=True):
        for axes, image in zip(column, images_at(cams, *position), strict=True):
            _show(axes, image, f"{cams[0].seconds[position]:.2f} s" if axes is column[0] else "")
    for axes, label in zip(grid[:, 0], labels, strict=True):
        axes.set_ylabel(label, rotation=0, ha="right", va="center", labelpad=8)
    color_bar(figure, list(grid[1:].flat))
    return figure


def render_frames(cams: Sequence[GradCam]) -> Iterator[np.ndarray]:
    """Yield each frame of the first model's clips next to all models' heatmaps, as uint8 (H, W, 3) of fixed size."""
    labels = ["frame", *map(_label, cams)]
    positions = cams[0].moments(cams[0].seconds.size)
    height, width = cams[0].frames.shape[2:4]
    with mpl.rc_context(STYLE):
        size = (2 * PANEL_INCHES * len(labels) * width / height + 0.9, 2 * PANEL_INCHES + 0.5)
        figure = Figure(figsize=size, layout="constrained")
        canvas = FigureCanvasAgg(figure)
        grid = figure.subplots(1, len(labels))
        for axes, image, label in zip(grid, images_at(cams, *positions[0]), labels, strict=True):
            _show(axes, image, label)
        color_bar(figure, [grid[-1]])
        for position in positions:
            grid[0].title.set_text(f"frame\n{cams[0].seconds[position]:.2f} s")
            for axes, image in zip(grid, images_at(cams, *position), strict=True):
                axes.images[0].set_data(image)
            canvas.draw()  # type: ignore[no-untyped-call]
            # Freeze the layout after the first frame so that the panels do not move.
            figure.set_layout_engine("none")
            yield np.array(canvas.buffer_rgba())[..., :3]  # type: ignore[no-untyped-call]


def write_gradcam(path: Path, cams: Sequence[GradCam], count: int = MOMENTS) -> None:
    """Write the Grad-CAM maps of one or more models for one video.

    A ``.png`` or ``.svg`` path gives a figure of at most ``count`` timestamps, and ``.mp4`` a real-time video.
    """
    if path.suffix.lower() == ".mp4":
        steps = np.diff(cams[0].seconds, axis=1)
        steps = steps[steps > 0]
        write_video(path, render_frames(cams), float(1 / np.median(steps)) if len(steps) else 1.0)
    else:
        save_figure(path, make_figure(cams, count))
