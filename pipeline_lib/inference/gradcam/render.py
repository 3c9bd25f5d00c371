"""Export of Grad-CAM visualizations as images (PNG, SVG) or videos."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import matplotlib as mpl
import numpy as np
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from pipeline_lib.inference.gradcam.maps import GradCam
from pipeline_lib.inference.gradcam.plots import MOMENTS, PANEL_INCHES, bare, color_bar, make_figure, rows_of
from pipeline_lib.motion.visualize import write_video
from pipeline_lib.report.plots.save import save_figure
from pipeline_lib.tasks.plotting import STYLE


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
        steps = np.diff(cams[0].seconds, axis=1)
        steps = steps[steps > 0]
        write_video(path, render_frames(cams), float(1 / np.median(steps)) if len(steps) else 1.0)
    else:
        save_figure(path, make_figure(cams, count))
