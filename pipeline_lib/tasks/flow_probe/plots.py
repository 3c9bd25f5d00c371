"""Plot of end-point error (EPE) by layer, with confidence intervals (D3D, Figure 4)."""

import re
from collections.abc import Sequence
from dataclasses import dataclass

import matplotlib as mpl
from matplotlib.figure import Figure

from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.tasks.flow_probe.metrics import mean_error
from pipeline_lib.tasks.plotting import COLORS, INK, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import Result, TaskResults

_INCEPTION = re.compile(r"_(\d[a-z])(_|$)")
MARKERS = "osD^vP"


@dataclass(frozen=True)
class Line:
    """The curve of one model.

    Attributes:
        name: experiment that provides the backbone.
        tuned: whether the backbone was fine-tuned.
        points: layer → (mean EPE, lower and upper end of the 95% CI), in pixels.
    """

    name: str
    tuned: bool
    points: dict[str, tuple[float, float, float]]


def short_name(endpoint: str) -> str:
    """Abbreviate Inception layers as D3D does (``MaxPool_3a_3x3`` → ``3A``). Other names are unchanged."""
    match = _INCEPTION.search(endpoint)
    return match[1].upper() if match else endpoint


def _depth(endpoint: str) -> list[tuple[int, str]]:
    """Return a key that sorts layers from input to output, using the stage numbers in their names."""
    return [(int(part), "") if part.isdigit() else (-1, part) for part in re.split(r"(\d+)", short_name(endpoint))]


def layer_curves(results: Sequence[Result]) -> tuple[list[str], list[Line]]:
    """Return the layers in depth order, and one curve per model that is probed at two or more of them."""
    curves: dict[tuple[str, str, str | None], Line] = {}
    endpoints: dict[str, None] = {}
    for result in results:
        objective, init_from = result.experiment.objective, result.experiment.init_from
        if not isinstance(objective, FlowRegression) or init_from is None:
            continue
        # Probes with different decoders or flow targets belong to different curves.
        key = (init_from, objective.model_dump_json(exclude={"endpoint"}), result.experiment.motion)
        line = curves.setdefault(key, Line(init_from, not objective.is_frozen, {}))
        line.points[objective.endpoint] = mean_error(
            [[run.predictions for run in result.runs if run.split == split] for split in result.splits]
        )
        endpoints[objective.endpoint] = None
    lines = [line for line in curves.values() if len(line.points) > 1]
    return sorted((name for name in endpoints if any(name in line.points for line in lines)), key=_depth), lines


def make_figure(endpoints: Sequence[str], lines: Sequence[Line], no_motion: Sequence[float]) -> Figure:
    """Plot EPE against layer depth, with dashed lines for fine-tuned backbones.

    Args:
        endpoints: layers in depth order.
        lines: curves. Those of the same model share a color and marker.
        no_motion: EPE of the zero-flow baseline per layer, in pixels. Coarser grids average more, which lowers it.
    """
    names = list(dict.fromkeys(line.name for line in lines))
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(7.8, 3.8), layout="constrained")
        axes = figure.subplots()
        axes.grid(axis="y")
        axes.plot(range(len(endpoints)), no_motion, color=INK, linewidth=1.1, linestyle=":", label="no motion")
        for i, line in enumerate(lines):
            style = names.index(line.name)
            # Dodge horizontally so that error bars do not overlap.
            shift = 0.07 * (i - (len(lines) - 1) / 2)
            xs = [x for x, name in enumerate(endpoints) if name in line.points]
            values = [line.points[endpoints[x]] for x in xs]
            means = [mean for mean, _, _ in values]
            errors = [[mean - low for mean, low, _ in values], [high - mean for mean, _, high in values]]
            axes.errorbar(
                [x + shift for x in xs],
                means,
                yerr=errors,
                color=COLORS[style % len(COLORS)],
                marker=MARKERS[style % len(MARKERS)],
                markersize=5,
                markerfacecolor="none" if line.tuned else None,
                linestyle="--" if line.tuned else "-",
                linewidth=1.5,
                elinewidth=1.0,
                capsize=2.5,
                label=line.name + (", fine-tuned" if line.tuned else ", frozen"),
            )
        axes.set_xticks(range(len(endpoints)), [short_name(name) for name in endpoints])
        axes.set_xlabel("probed layer, from input to output")
        axes.set_ylabel("end-point error, pixels")
        axes.set_ylim(bottom=0)
        axes.legend(loc="center left", bbox_to_anchor=(1.0, 0.5))
    return figure


def draw(shown: TaskResults) -> list[RenderedPlot]:
    """Plot EPE by layer for each dataset and protocol."""
    plots = []
    for dataset, protocol in dict.fromkeys((result.experiment.dataset, result.protocol) for result in shown.results):
        group = [
            result for result in shown.results if (result.experiment.dataset, result.protocol) == (dataset, protocol)
        ]
        endpoints, lines = layer_curves(group)
        if lines:
            caption = (
                f"{dataset}, {protocol}: error of the flow decoded from each layer's features. The 95 % intervals are "
                "over videos and, if there are several, over training runs."
            )
            zeros = {
                result.experiment.objective.endpoint: result.mean("end_point_error_zeros")
                for result in group
                if isinstance(result.experiment.objective, FlowRegression)
            }
            figure = make_figure(endpoints, lines, [zeros[name] for name in endpoints])
            plots.append(RenderedPlot(figure, "End-point error by probed layer", caption))
    return plots


PLOTS = (Plot("flow-layers", "layers", "flow probes of one network at two layers or more", draw),)
