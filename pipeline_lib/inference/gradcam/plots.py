"""Grad-CAM heatmaps over video frames for one or two models (MoDist, Figure 3).

We use viridis, which is perceptually uniform, colorblind-safe and monotonic in grayscale. Frames are converted to gray
so that their colors cannot be confused with the heatmap. Each model's maps are normalized by their joint maximum, since
magnitudes are not comparable between models.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import cv2
import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.cm import ScalarMappable
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from pipeline_lib.inference.gradcam.maps import GradCam
from pipeline_lib.tasks.plotting import STYLE, save_figure

COLOR_MAP = "viridis"
OPACITY = 0.6
"""Heatmap opacity. PySlowFast uses 0.5, over color frames."""
MOMENTS = 6
PANEL_INCHES = 1.6


@dataclass(frozen=True)
class Row:
    """One row of the figure: a model's frames, with or without the heatmap."""

    name: str
    cam: GradCam
    overlaid: bool

    def nearest(self, second: float) -> np.ndarray:
        """Render the frame nearest to a timestamp, uint8 (H, W, 3)."""
        distance = np.abs(self.cam.seconds - second)
        clip, frame = np.unravel_index(int(np.nanargmin(distance)), distance.shape)
        return self.at(int(clip), int(frame))

    def beside(self, first: GradCam, clip: int, frame: int) -> np.ndarray:
        """Render the frame that corresponds to a frame of ``first``: the same one, or the nearest in time."""
        # Prefer indices, because looped clips repeat timestamps.
        if np.array_equal(self.cam.seconds, first.seconds, equal_nan=True):
            return self.at(clip, frame)
        return self.nearest(float(first.seconds[clip, frame]))

    def at(self, clip: int, frame: int) -> np.ndarray:
        """Render one frame of a clip, uint8 (H, W, 3)."""
        image: np.ndarray = self.cam.frames[clip, frame]
        return overlay(image, self.cam.shares[clip, frame]) if self.overlaid else image


def overlay(frame: np.ndarray, share: np.ndarray) -> np.ndarray:
    """Blend a float (H, W) heatmap in [0, 1] over a grayed RGB frame. Frame and result are uint8 (H, W, 3)."""
    gray = cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY)[..., None].astype(np.float32)
    colors = mpl.colormaps[COLOR_MAP](share)[..., :3].astype(np.float32) * 255
    blended: np.ndarray = np.rint(OPACITY * colors + (1 - OPACITY) * gray).astype(np.uint8)
    return blended


def rows_of(cams: Sequence[GradCam]) -> list[Row]:
    """Return a row with the first model's frames, then one heatmap row per model."""
    heatmap_rows = [
        Row(f"{cam.experiment}, {cam.endpoint}\n{cam.class_name} ({100 * cam.probability:.0f} %)", cam, True)
        for cam in cams
    ]
    return [Row("frames", cams[0], False), *heatmap_rows]


def color_bar(figure: Figure, axes: Sequence[Axes]) -> None:
    """Add a colorbar that shows the colormap blended over mid-gray, as in the overlays."""
    colors = mpl.colormaps[COLOR_MAP](np.linspace(0, 1, 64))
    colors[:, :3] = OPACITY * colors[:, :3] + (1 - OPACITY) * 0.5
    mappable = ScalarMappable(mpl.colors.Normalize(0, 1), mpl.colors.ListedColormap(colors))
    bar = figure.colorbar(mappable, ax=list(axes), fraction=0.03, pad=0.015, aspect=24, ticks=[0, 0.5, 1])
    bar.set_label("Grad-CAM\n(maximum = 1)")
    bar.outline.set_linewidth(0.5)


def bare(axes: Axes) -> None:
    """Hide ticks and spines."""
    axes.set_xticks([])
    axes.set_yticks([])
    for spine in axes.spines.values():
        spine.set_visible(False)


def make_figure(cams: Sequence[GradCam], count: int = MOMENTS) -> Figure:
    """Plot a row of frames and one heatmap row per model, for at most ``count`` timestamps of one video.

    Timestamps come from the first model. The others show their nearest frames.
    """
    rows, positions = rows_of(cams), cams[0].moments(count)
    height, width = cams[0].frames.shape[2:4]
    with mpl.rc_context(STYLE):
        size = (PANEL_INCHES * len(positions) * width / height + 2.9, (PANEL_INCHES + 0.06) * len(rows) + 0.25)
        layout = ConstrainedLayoutEngine(w_pad=0.02, h_pad=0.02, wspace=0.01, hspace=0.01)
        figure = Figure(figsize=size, layout=layout)
        grid = figure.subplots(len(rows), len(positions), squeeze=False)
        for row_axes, row in zip(grid, rows, strict=True):
            for axes, (clip, frame) in zip(row_axes, positions, strict=True):
                axes.imshow(row.beside(cams[0], clip, frame), interpolation="none")
                bare(axes)
                if row is rows[0]:
                    axes.set_title(
                        f"{cams[0].seconds[clip, frame]:.2f} s", fontsize=10, fontweight="normal", loc="center"
                    )
            row_axes[0].set_ylabel(row.name, rotation=0, ha="right", va="center", labelpad=8)
        color_bar(figure, [axes for row_axes in grid[1:] for axes in row_axes])
    return figure


def render_frames(cams: Sequence[GradCam]) -> Iterator[np.ndarray]:
    """Yield each frame of the first model's clips next to all models' heatmaps, as uint8 (H, W, 3) of fixed size."""
    rows = rows_of(cams)
    height, width = cams[0].frames.shape[2:4]
    with mpl.rc_context(STYLE):
        size = (2 * PANEL_INCHES * len(rows) * width / height + 0.9, 2 * PANEL_INCHES + 0.5)
        figure = Figure(figsize=size, layout="constrained")
        canvas = FigureCanvasAgg(figure)
        grid = figure.subplots(1, len(rows), squeeze=False)[0]
        images = []
        for axes, row in zip(grid, rows, strict=True):
            images.append(axes.imshow(row.at(0, 0), interpolation="none"))
            name = row.name if row.overlaid else "frame\n0.00 s"
            axes.set_title(name, fontsize=10, fontweight="normal", loc="center")
            bare(axes)
        color_bar(figure, [grid[-1]])
        for clip, frame in cams[0].moments(cams[0].seconds.size):
            second = float(cams[0].seconds[clip, frame])
            grid[0].title.set_text(f"frame\n{second:.2f} s")
            for image, row in zip(images, rows, strict=True):
                image.set_data(row.beside(cams[0], clip, frame))
            canvas.draw()  # type: ignore[no-untyped-call]
            # Freeze the layout after the first frame so that the panels do not move.
            figure.set_layout_engine("none")
            yield np.array(canvas.buffer_rgba())[..., :3]  # type: ignore[no-untyped-call]


def write_gradcam(path: Path, cams: Sequence[GradCam], count: int = MOMENTS) -> None:
    """Write the Grad-CAM maps of one or more models for one video.

    A ``.png`` or ``.svg`` path gives a figure of at most ``count`` timestamps, and ``.mp4`` a real-time video.
    """
    if path.suffix.lower() == ".mp4":
        # It imports torch, which the report does not need.
        from pipeline_lib.motion.visualize import write_video

        steps = np.diff(cams[0].seconds, axis=1)
        steps = steps[steps > 0]
        write_video(path, render_frames(cams), float(1 / np.median(steps)) if len(steps) else 1.0)
    else:
        save_figure(path, make_figure(cams, count))
