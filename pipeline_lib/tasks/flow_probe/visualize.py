"""Images and videos of frames, reference flow and each model's predicted flow (D3D, Figures 5 and 6).

All flow images in a figure share one scale and color wheel. As in the paper, they show the decoder's
grid without smoothing. The report uses the first videos and the layer with the lowest EPE.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.motion.color_wheel import flow_to_rgb
from pipeline_lib.report.collect import Report
from pipeline_lib.tasks.flow_probe.report import short_name
from pipeline_lib.tasks.flow_probe.scores import FlowScores, PredictedFlow
from pipeline_lib.tasks.plotting import FILE_STYLE, STYLE, Plot, RenderedPlot, save_figure
from pipeline_lib.tasks.results import Result, by_dataset_and_protocol
from pipeline_lib.utils.errors import UserError

MOMENTS = 6
PANEL_INCHES = 1.6
METHODS = {"tvl1": "TV-L1", "raft": "RAFT", "farneback": "Farnebäck", "dis": "DIS"}


def rows_of(flows: Sequence[PredictedFlow], longest: float) -> list[tuple[str, list[np.ndarray]]]:
    """Return each row's label and images, uint8 (H, W, 3), one per time step of the first model."""
    first = flows[0]
    reference = [flow_to_rgb(field, longest) for field in first.reference]
    rows = [("frames", list(first.frames)), (METHODS.get(first.method, first.method), reference)]
    for flow in flows:
        # Deeper layers have fewer time steps, so show the latest step at or before each timestamp.
        steps = np.searchsorted(flow.seconds, first.seconds + 1e-6, side="right") - 1
        images = [flow_to_rgb(flow.predicted[max(0, step)], longest) for step in steps]
        rows.append((f"{flow.experiment}\nat {flow.endpoint}\nerror {flow.error:.2f} px", images))
    return rows


def max_flow(flow: PredictedFlow) -> float:
    """Return the flow magnitude of full saturation: the reference's maximum, but at least 0.5 pixels."""
    return max(float(np.linalg.norm(flow.reference, axis=1).max()), 0.5)


def framed(axes: Axes) -> None:
    """Hide ticks and add a thin border, because zero flow is white."""
    axes.set_xticks([])
    axes.set_yticks([])
    for spine in axes.spines.values():
        spine.set_linewidth(0.4)
        spine.set_color("0.6")


def plot_wheel(axes: Axes, longest: float) -> None:
    """Plot the flow color wheel."""
    side = np.linspace(-1.0, 1.0, 160, dtype=np.float32)
    u, v = np.meshgrid(side, side)
    colors = flow_to_rgb(np.stack([u, v]), maximum=1.0)
    alpha = np.where(np.hypot(u, v) <= 1, 255, 0).astype(np.uint8)
    axes.imshow(np.dstack([colors, alpha]))
    # Use text outside the layout, because a title would push the row down.
    text = f"direction;\nfull color:\n{longest:.1f} px a frame"
    axes.text(0.5, -0.06, text, transform=axes.transAxes, ha="center", va="top", fontsize=9).set_in_layout(False)
    axes.axis("off")


def make_figure(flows: Sequence[PredictedFlow], count: int = MOMENTS) -> Figure:
    """Plot rows of frames, reference flow and each model's prediction, for at most ``count`` time steps."""
    max_magnitude = max_flow(flows[0])
    rows = rows_of(flows, max_magnitude)
    num_steps = len(flows[0].frames)
    steps = np.linspace(0, num_steps - 1, min(count, num_steps)).round().astype(int).tolist()
    height, width = flows[0].frames.shape[1:3]
    with mpl.rc_context(STYLE):
        size = (PANEL_INCHES * (len(steps) * width / height + 0.8) + 2.2, (PANEL_INCHES + 0.06) * len(rows) + 0.25)
        layout = ConstrainedLayoutEngine(w_pad=0.02, h_pad=0.02, wspace=0.01, hspace=0.01)
        figure = Figure(figsize=size, layout=layout)
        grid = figure.subplots(len(rows), len(steps) + 1, squeeze=False, width_ratios=[1.0] * len(steps) + [0.7])
        for row_axes, (name, images) in zip(grid, rows, strict=True):
            for axes, step in zip(row_axes, steps, strict=False):
                axes.imshow(images[step], interpolation="nearest", extent=(0, width, height, 0))
                framed(axes)
            row_axes[0].set_ylabel(name, rotation=0, ha="right", va="center", labelpad=8)
            row_axes[-1].axis("off")
        for axes, step in zip(grid[0], steps, strict=False):
            axes.set_title(f"{flows[0].seconds[step]:.2f} s", fontsize=10)
        plot_wheel(grid[1][-1], max_magnitude)
    return figure


def best_layer(results: list[Result]) -> tuple[str, list[Result]]:
    """Return the layer with the lowest EPE of any model, and the results that probe it."""
    by_layer: dict[str, list[Result]] = defaultdict(list)
    for result in results:
        assert isinstance(result.experiment.objective, FlowRegression)
        by_layer[result.experiment.objective.endpoint].append(result)
    return min(by_layer.items(), key=lambda item: min(result.mean("end_point_error") for result in item[1]))


def draw(report: Report) -> list[RenderedPlot]:
    """Plot frames, reference flow and predictions for the first videos of each dataset."""
    plots = []
    # Predicting flow is trivial for models with flow input.
    probes = [result for result in report.results if result.task == "flow" and result.experiment.modality == "rgb"]
    for (dataset, _), group in by_dataset_and_protocol(probes).items():
        endpoint, best = best_layer(group)
        samples = [FlowScores(result.runs[0].predictions).samples() for result in best]
        for id in samples[0]:
            flows = [
                PredictedFlow(result.name, endpoint, result.experiment.motion or "flow", *by_id[id])
                for result, by_id in zip(best, samples, strict=True)
                if id in by_id
            ]
            caption = (
                f"{id} of {dataset}: its frames, their flow on the decoder's grid, and what each network predicts from "
                f"its features at {short_name(endpoint)}, the layer with the least error."
            )
            plots.append(RenderedPlot(make_figure(flows), f"Predicted flow of {id}", caption))
    return plots


PLOT = Plot("predicted-flow", "layers", "a flow probe of a network that sees RGB", draw)


def render_frames(flows: Sequence[PredictedFlow]) -> Iterator[np.ndarray]:
    """Yield frame, reference and predictions side by side per time step, as uint8 (H, W, 3) of fixed size."""
    max_magnitude = max_flow(flows[0])
    rows = rows_of(flows, max_magnitude)
    height, width = flows[0].frames.shape[1:3]
    with mpl.rc_context(FILE_STYLE):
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
    """
    methods = list(dict.fromkeys(flow.method for flow in flows))
    if len(methods) > 1:
        raise UserError(f"the decoders were trained on different flow ({', '.join(methods)}): plot them separately.")
    if path.suffix.lower() == ".mp4":
        # It imports torch, which the report does not need.
        from pipeline_lib.motion.visualize import write_video

        steps = np.diff(flows[0].seconds)
        steps = steps[steps > 0]
        write_video(path, render_frames(flows), float(1 / np.median(steps)) if len(steps) else 1.0)
    else:
        save_figure(path, make_figure(flows, count))
