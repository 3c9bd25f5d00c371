"""Plot of accuracy against MACs, one line per model family (S3D-G, Figure 4; R(2+1)D, Figure 4)."""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pipeline_lib.report.collect import Report
from pipeline_lib.report.paper_tables.build import model_cost
from pipeline_lib.report.plots.inputs import PlotInputs
from pipeline_lib.report.results_table import input_suffix
from pipeline_lib.tasks.plotting import COLORS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import Result, load_presentation

COLUMNS = 2
MARKERS = "osD^vPX*<>hp"
NUMBER = re.compile(r"(?<=_k)\d+$|(?<=mc)\d(?=_)")
"""Matches the number that varies within a family: K of top- and bottom-heavy models, x of MCx and rMCx."""


class Point(NamedTuple):
    """One model: GMACs per clip, mean and standard deviation of its metric in display units, and its number."""

    gmacs: float
    share: float
    spread: float
    number: str


class Place(NamedTuple):
    """Key of a panel, whose models share a dataset, protocol, task and clip length."""

    dataset: str
    protocol: str
    task: str
    num_frames: int


def family(name: str) -> str:
    """Return a model's family, which is its name with the varying number replaced by ``*``."""
    return NUMBER.sub("*", name)


def _places(report: Report) -> dict[Place, list[Result]]:
    """Group results by panel, keeping only panels with at least two architectures."""
    panels: dict[Place, list[Result]] = defaultdict(list)
    for result in report.results:
        experiment = result.experiment
        if experiment.network is not None and experiment.clip is not None:
            panels[Place(experiment.dataset, result.protocol, result.task, experiment.clip[0])].append(result)
    return {
        key: results
        for key, results in panels.items()
        if len({result.experiment.network.model_dump_json() for result in results if result.experiment.network}) > 1
    }


def families(report: Report, results: Sequence[Result]) -> dict[str, list[Point]]:
    """Return the points of each family, sorted by MACs."""
    by_family: dict[str, list[Point]] = defaultdict(list)
    num_classes = {dataset.name: len(dataset.classes) for dataset in report.datasets}
    for result in results:
        experiment = result.experiment
        assert experiment.network is not None
        column = load_presentation(result.task).columns[0]
        gmacs = model_cost(experiment, num_classes[experiment.dataset])["gmacs"]
        number = NUMBER.search(experiment.network.name)
        name = family(experiment.network.name) + input_suffix(experiment.modality)
        mean, std = (column.factor * (value or 0.0) for value in (result.mean(column.name), result.spread(column.name)))
        by_family[name].append(Point(gmacs, mean, std, number.group() if number else ""))
    return {name: sorted(points) for name, points in by_family.items()}


def _panel(axes: Axes, points: Mapping[str, Sequence[Point]], names: Sequence[str]) -> None:
    for name, members in points.items():
        style = names.index(name)
        axes.errorbar(
            [point.gmacs for point in members],
            [point.share for point in members],
            [point.spread for point in members] if any(point.spread for point in members) else None,
            marker=MARKERS[style % len(MARKERS)],
            linestyle="-" if any(point.number for point in members) else "none",
            color=COLORS[style % len(COLORS)],
            linewidth=1.4,
            markersize=6.5,
            label=name,
        )
        for point in members:
            if point.number:
                axes.annotate(
                    point.number,
                    (point.gmacs, point.share),
                    (0, 5),
                    textcoords="offset points",
                    ha="center",
                    fontsize=8,
                )
    axes.grid()
    axes.margins(0.08, 0.12)


def draw(material: PlotInputs) -> list[RenderedPlot]:
    """Plot one panel per dataset, protocol and clip length."""
    panels = _places(material.report)
    if not panels:
        return []
    points = [families(material.report, results) for results in panels.values()]
    names = list(dict.fromkeys(name for panel_points in points for name in panel_points))
    columns = min(COLUMNS, len(panels))
    rows = -(-len(panels) // columns)
    with mpl.rc_context(STYLE):
        figure = Figure(
            figsize=(7.8 if columns == 1 else 11.6, 3.9 * rows + 0.2 * len(names) / 3), layout="constrained"
        )
        grid = figure.subplots(rows, columns, squeeze=False)
        for axes in grid.flat[len(panels) :]:
            axes.set_visible(False)
        for axes, key, panel_points in zip(grid.flat, panels, points, strict=False):
            _panel(axes, panel_points, names)
            axes.set_title(f"{key.dataset}, {key.protocol}, clips of {key.num_frames} frames")
            axes.set_xlabel("GMACs per clip")
            axes.set_ylabel(load_presentation(key.task).columns[0].with_unit)
        handles = {
            label: handle
            for axes in grid.flat[: len(panels)]
            for handle, label in zip(*axes.get_legend_handles_labels(), strict=True)
        }
        figure.legend([handles[name] for name in names], names, loc="outside lower center", ncols=min(4, len(names)))
    caption = (
        "Lines connect models of one family; the number at a point replaces * in the name. Error bars: standard "
        "deviation over training runs."
    )
    return [RenderedPlot(figure, "Accuracy vs. MACs", caption)]


PLOT = Plot(
    "cost",
    "results",
    "two different networks that were trained on clips of one length and evaluated with one protocol",
    draw,
)
