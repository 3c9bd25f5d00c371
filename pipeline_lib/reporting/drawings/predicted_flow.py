"""Predicted flow to look at (D3D, Figures 5 and 6): frames, the reference, and what each network's decoder reads.

Every picture of flow has the same scale and the colors of one wheel (``flow.color``), and shows the decoder's grid as
it is, as the paper does. The report shows the first videos, at the layer from which their flow is read best.
"""

from collections import defaultdict
from collections.abc import Sequence

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from pipeline_lib.configuration.objectives import FlowRegression
from pipeline_lib.flow.color import flow_to_rgb
from pipeline_lib.reporting.drawings.material import Material
from pipeline_lib.tasks.drawing import STYLE, Drawing, Drawn
from pipeline_lib.tasks.flow.drawings import short_name
from pipeline_lib.tasks.flow.picture import PredictedFlow
from pipeline_lib.tasks.flow.scores import FlowScores
from pipeline_lib.tasks.results import Result

MOMENTS = 6
PANEL_INCHES = 1.6
METHODS = {"tvl1": "TV-L1", "raft": "RAFT", "farneback": "Farnebäck"}


def rows_of(flows: Sequence[PredictedFlow], longest: float) -> list[tuple[str, list[np.ndarray]]]:
    """The name of each line and its pictures, uint8 (H, W, 3), one per time step of the first network."""
    first = flows[0]
    reference = [flow_to_rgb(field, longest) for field in first.reference]
    rows = [("frames", list(first.frames)), (METHODS.get(first.method, first.method), reference)]
    for flow in flows:
        # Deeper layers have fewer time steps: each moment shows the last one that has begun.
        steps = np.searchsorted(flow.seconds, first.seconds + 1e-6, side="right") - 1
        pictures = [flow_to_rgb(flow.predicted[max(0, step)], longest) for step in steps]
        rows.append((f"{flow.experiment}\nat {flow.endpoint}\nerror {flow.error:.2f} px", pictures))
    return rows


def longest_of(flow: PredictedFlow) -> float:
    """The length that gets full color, pixels: the reference's largest, and at least half a pixel."""
    return max(float(np.linalg.norm(flow.reference, axis=1).max()), 0.5)


def framed(axes: Axes) -> None:
    """Axes that show a picture in a thin frame and nothing else, because white is no motion."""
    axes.set_xticks([])
    axes.set_yticks([])
    for spine in axes.spines.values():
        spine.set_linewidth(0.4)
        spine.set_color("0.6")


def draw_wheel(axes: Axes, longest: float) -> None:
    """The color at each place is that of the motion from the center to it."""
    side = np.linspace(-1.0, 1.0, 160, dtype=np.float32)
    u, v = np.meshgrid(side, side)
    colors = flow_to_rgb(np.stack([u, v]), maximum=1.0)
    alpha = np.where(np.hypot(u, v) <= 1, 255, 0).astype(np.uint8)
    axes.imshow(np.dstack([colors, alpha]))
    # Outside of the layout: a title would push the line of pictures down.
    text = f"direction;\nfull color:\n{longest:.1f} px a frame"
    axes.text(0.5, -0.06, text, transform=axes.transAxes, ha="center", va="top", fontsize=9).set_in_layout(False)
    axes.axis("off")


def figure_of(flows: Sequence[PredictedFlow], count: int = MOMENTS) -> Figure:
    """A line of frames, one of the reference and one per network; a column per moment."""
    longest = longest_of(flows[0])
    rows, num_steps = rows_of(flows, longest), len(flows[0].frames)
    moments = np.linspace(0, num_steps - 1, min(count, num_steps)).round().astype(int).tolist()
    height, width = flows[0].frames.shape[1:3]
    with mpl.rc_context(STYLE):
        size = (PANEL_INCHES * (len(moments) * width / height + 0.8) + 2.2, (PANEL_INCHES + 0.06) * len(rows) + 0.25)
        gaps = ConstrainedLayoutEngine(w_pad=0.02, h_pad=0.02, wspace=0.01, hspace=0.01)
        figure = Figure(figsize=size, layout=gaps)
        grid = figure.subplots(len(rows), len(moments) + 1, squeeze=False, width_ratios=[1.0] * len(moments) + [0.7])
        for line, (name, pictures) in zip(grid, rows, strict=True):
            for axes, moment in zip(line, moments, strict=False):
                axes.imshow(pictures[moment], interpolation="nearest", extent=(0, width, height, 0))
                framed(axes)
            line[0].set_ylabel(name, rotation=0, ha="right", va="center", labelpad=8)
            line[-1].axis("off")
        for axes, moment in zip(grid[0], moments, strict=False):
            axes.set_title(f"{flows[0].seconds[moment]:.2f} s", fontsize=10)
        draw_wheel(grid[1][-1], longest)
    return figure


def best_layer(results: list[Result]) -> tuple[str, list[Result]]:
    """The endpoint with the least error of any network, and the networks that are read there."""
    found: dict[str, list[Result]] = defaultdict(list)
    for result in results:
        assert isinstance(result.experiment.objective, FlowRegression)
        found[result.experiment.objective.endpoint].append(result)
    return min(found.items(), key=lambda item: min(one.mean("end_point_error") for one in item[1]))


def draw(material: Material) -> list[Drawn]:
    """A picture for each of the first videos of a dataset: its frames, its flow, and what each network predicts."""
    drawn = []
    # A network that sees flow need not find it.
    judged = [one for one in material.report.results if one.task == "flow" and one.experiment.modality == "rgb"]
    for dataset, protocol in dict.fromkeys((one.experiment.dataset, one.protocol) for one in judged):
        own = [one for one in judged if (one.experiment.dataset, one.protocol) == (dataset, protocol)]
        endpoint, shown = best_layer(own)
        pictures = [FlowScores(one.runs[0].predictions).pictures() for one in shown]
        for id in pictures[0]:
            flows = [
                PredictedFlow(one.name, endpoint, one.experiment.motion or "flow", *found[id])
                for one, found in zip(shown, pictures, strict=True)
                if id in found
            ]
            caption = (
                f"{id} of {dataset}: its frames, their flow on the decoder's grid, and what each network predicts from "
                f"its features at {short_name(endpoint)}, the layer with the least error."
            )
            drawn.append(Drawn(figure_of(flows), f"Predicted flow of {id}", caption))
    return drawn


DRAWING = Drawing("predicted-flow", "layers", "a flow probe of a network that sees RGB", draw)
