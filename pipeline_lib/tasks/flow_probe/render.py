"""Export of predicted flow visualizations as images or videos."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import matplotlib as mpl
import numpy as np
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from pipeline_lib.motion.visualize import write_video
from pipeline_lib.report.plots.save import STYLE, save_figure
from pipeline_lib.tasks.flow_probe.flow_plots import (
    MOMENTS,
    PANEL_INCHES,
    framed,
    make_figure,
    max_flow,
    plot_wheel,
    rows_of,
)
from pipeline_lib.tasks.flow_probe.sample import PredictedFlow
from pipeline_lib.utils.errors import UserError


def render_frames(flows: Sequence[PredictedFlow]) -> Iterator[np.ndarray]:
    """Yield frame, reference and predictions side by side per time step, as uint8 (H, W, 3) of fixed size."""
    max_magnitude = max_flow(flows[0])
    rows = rows_of(flows, max_magnitude)
    height, width = flows[0].frames.shape[1:3]
    with mpl.rc_context(STYLE):
        size = (2 * PANEL_INCHES * (len(rows) * width / height + 0.4), 2 * PANEL_INCHES + 0.7)
        figure = Figure(figsize=size, layout="constrained")
        canvas = FigureCanvasAgg(figure)
        grid = figure.subplots(1, len(rows) + 1, squeeze=False, width_ratios=[1.0] * len(rows) + [0.4])[0]
        images = []
        for axes, (name, row_images) in zip(grid, rows, strict=False):
            images.append(axes.imshow(row_images[0], interpolation="nearest", extent=(0, width, height, 0)))
            axes.set_title(name, fontsize=10)
            framed(axes)
        plot_wheel(grid[-1], max_magnitude)
        for step in range(len(flows[0].frames)):
            for image, (_, row_images) in zip(images, rows, strict=True):
                image.set_data(row_images[step])
            canvas.draw()  # type: ignore[no-untyped-call]
            # Freeze the layout after the first frame so that the panels do not move.
            figure.set_layout_engine("none")
            yield np.array(canvas.buffer_rgba())[..., :3]  # type: ignore[no-untyped-call]


def write_predicted_flow(path: Path, flows: Sequence[PredictedFlow], count: int = MOMENTS) -> None:
    """Write the flow predicted by one or more models for one video.

    A ``.png`` or ``.svg`` path gives a figure of at most ``count`` time steps, and ``.mp4`` a real-time video.

    Raises:
        UserError: the decoders were trained on different flow methods.
    """
    methods = list(dict.fromkeys(flow.method for flow in flows))
    if len(methods) > 1:
        raise UserError(f"the decoders were trained on different flow ({', '.join(methods)}): plot them separately.")
    if path.suffix.lower() == ".mp4":
        steps = np.diff(flows[0].seconds)
        steps = steps[steps > 0]
        write_video(path, render_frames(flows), float(1 / np.median(steps)) if len(steps) else 1.0)
    else:
        save_figure(path, make_figure(flows, count))
