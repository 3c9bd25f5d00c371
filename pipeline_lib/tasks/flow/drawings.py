"""The end-point error at each layer of some networks as lines with intervals (D3D, Figure 4)."""

import re
from collections.abc import Sequence
from dataclasses import dataclass

import matplotlib as mpl
from matplotlib.figure import Figure

from pipeline_lib.configuration.objectives import FlowRegression
from pipeline_lib.tasks.drawing import COLORS, INK, STYLE, Drawing, Drawn
from pipeline_lib.tasks.flow.metrics import mean_error
from pipeline_lib.tasks.results import Result, TaskResults

_INCEPTION = re.compile(r"_(\d[a-z])(_|$)")
MARKERS = "osD^vP"


@dataclass(frozen=True)
class Line:
    """One network.

    Attributes:
        name: the experiment whose features are read, and whether it was trained along.
        tuned: whether it was.
        points: endpoint → mean error, and the ends of its 95 % interval, pixels.
    """

    name: str
    tuned: bool
    points: dict[str, tuple[float, float, float]]


def short_name(endpoint: str) -> str:
    """``3A`` of ``MaxPool_3a_3x3``, as D3D calls Inception's layers; another name as it is."""
    found = _INCEPTION.search(endpoint)
    return found[1].upper() if found else endpoint


def _depth(endpoint: str) -> list[tuple[int, str]]:
    """A key that sorts the endpoints of a network from the pixels up: every family numbers its stages."""
    return [(int(part), "") if part.isdigit() else (-1, part) for part in re.split(r"(\d+)", short_name(endpoint))]


def lines_of(results: Sequence[Result]) -> tuple[list[str], list[Line]]:
    """The endpoints from the pixels up, and a line per network that is read at two or more of them."""
    found: dict[tuple[str, str, str | None], Line] = {}
    endpoints: dict[str, None] = {}
    for result in results:
        objective, start = result.experiment.objective, result.experiment.start
        if not isinstance(objective, FlowRegression) or start is None:
            continue
        # Different decoders, or different flow, are no points of one line.
        key = (start, objective.model_dump_json(exclude={"endpoint"}), result.experiment.motion)
        line = found.setdefault(key, Line(start, not objective.is_frozen, {}))
        line.points[objective.endpoint] = mean_error(
            [[run.predictions for run in result.runs if run.split == split] for split in result.splits]
        )
        endpoints[objective.endpoint] = None
    lines = [line for line in found.values() if len(line.points) > 1]
    return sorted((name for name in endpoints if any(name in line.points for line in lines)), key=_depth), lines


def figure_of(endpoints: Sequence[str], lines: Sequence[Line], no_motion: Sequence[float]) -> Figure:
    """Error over layers, from the pixels up.

    Args:
        endpoints: in order.
        lines: a network has one color and one marker; a dashed line where it was trained along.
        no_motion: error of predicting none at each endpoint, pixels; it is less on a coarser grid, which averages more.
    """
    names = list(dict.fromkeys(line.name for line in lines))
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(7.8, 3.8), layout="constrained")
        axes = figure.subplots()
        axes.grid(axis="y")
        axes.plot(range(len(endpoints)), no_motion, color=INK, linewidth=1.1, linestyle=":", label="no motion")
        for number, line in enumerate(lines):
            own = names.index(line.name)
            # Side by side, so that no interval hides another.
            shift = 0.07 * (number - (len(lines) - 1) / 2)
            places = [place for place, name in enumerate(endpoints) if name in line.points]
            values = [line.points[endpoints[place]] for place in places]
            means = [mean for mean, _, _ in values]
            ends = [[mean - low for mean, low, _ in values], [high - mean for mean, _, high in values]]
            axes.errorbar(
                [place + shift for place in places],
                means,
                yerr=ends,
                color=COLORS[own % len(COLORS)],
                marker=MARKERS[own % len(MARKERS)],
                markersize=5,
                markerfacecolor="none" if line.tuned else None,
                linestyle="--" if line.tuned else "-",
                linewidth=1.5,
                elinewidth=1.0,
                capsize=2.5,
                label=line.name + (", fine-tuned" if line.tuned else ", frozen"),
            )
        axes.set_xticks(range(len(endpoints)), [short_name(name) for name in endpoints])
        axes.set_xlabel("layer whose features the decoder reads, from the pixels up")
        axes.set_ylabel("end-point error, pixels")
        axes.set_ylim(bottom=0)
        axes.legend(loc="center left", bbox_to_anchor=(1.0, 0.5))
    return figure


def draw(shown: TaskResults) -> list[Drawn]:
    """A picture for each dataset and protocol."""
    drawn = []
    for dataset, protocol in dict.fromkeys((one.experiment.dataset, one.protocol) for one in shown.results):
        own = [one for one in shown.results if (one.experiment.dataset, one.protocol) == (dataset, protocol)]
        endpoints, lines = lines_of(own)
        if lines:
            caption = (
                f"{dataset}, {protocol}: how well a decoder reads the flow from the features of each layer. Intervals "
                "(95 %) are over the videos and, where there are several, over the training runs."
            )
            zeros = {
                one.experiment.objective.endpoint: one.mean("end_point_error_zeros")
                for one in own
                if isinstance(one.experiment.objective, FlowRegression)
            }
            figure = figure_of(endpoints, lines, [zeros[name] for name in endpoints])
            drawn.append(Drawn(figure, "End-point error of the flow that is read from each layer", caption))
    return drawn


DRAWINGS = (Drawing("flow-layers", "layers", "flow probes of one network at two layers or more", draw),)
