"""Accuracy against MACs (Figure 4 of S3D-G and of R(2+1)D), clip length and clip count (R(2+1)D, Figure 5)."""

import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.report.collect import Report
from pipeline_lib.report.compare import PlotInputs
from pipeline_lib.report.paper_tables.build import model_cost
from pipeline_lib.report.results_table import input_suffix
from pipeline_lib.tasks.plotting import COLORS, MARKERS, MIN_POINTS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import Column, Result, load_presentation

COLUMNS = 2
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
    """Group results by panel, keeping only panels with enough architectures."""
    panels: dict[Place, list[Result]] = defaultdict(list)
    for result in report.results:
        experiment = result.experiment
        if experiment.network is not None and experiment.clip is not None:
            panels[Place(experiment.dataset, result.protocol, result.task, experiment.clip[0])].append(result)
    return {
        key: results
        for key, results in panels.items()
        if len({result.experiment.network.model_dump_json() for result in results if result.experiment.network})
        >= MIN_POINTS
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


def _label(axes: Axes, column: Column) -> None:
    """Name the y axis, and keep percentages within 0 to 100."""
    axes.set_ylabel(column.with_unit)
    if column.unit == "%":
        axes.set_ylim(max(0, axes.get_ylim()[0]), min(100, axes.get_ylim()[1]))


def draw_cost(material: PlotInputs) -> list[RenderedPlot]:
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
            _label(axes, load_presentation(key.task).columns[0])
        handles = {
            label: handle
            for axes in grid.flat[: len(panels)]
            for handle, label in zip(*axes.get_legend_handles_labels(), strict=True)
        }
        figure.legend([handles[name] for name in names], names, loc="outside lower center", ncols=min(4, len(names)))
    drawn = [point for panel_points in points for members in panel_points.values() for point in members]
    caption = "Lines connect a family, whose * is the number at each point. " * any(point.number for point in drawn)
    caption += "Error bars: standard deviation over training runs." * any(point.spread for point in drawn)
    return [RenderedPlot(figure, "Accuracy vs. MACs", caption)]


COST = Plot(
    "cost",
    "results",
    "three different networks that were trained on clips of one length and evaluated with one protocol",
    draw_cost,
)


Lines: TypeAlias = Mapping[str, Mapping[int, Result]]
"""Line name → x value → result."""
CLIP_METRIC = "clip_top1"
"""The clip-level metric, plotted dashed next to the video-level one."""


def _alike(protocol: EvalConfig, *but: str) -> str:
    """Return a key shared by protocols that differ only in the fields ``but``."""
    return protocol.model_dump_json(exclude=set(but))


def _named(found: Sequence[tuple[str, dict[int, Result]]]) -> dict[str, dict[int, Result]]:
    """Index lines by name, adding dataset, protocol and initial weights to disambiguate duplicates."""
    names = Counter(name for name, _ in found)
    lines: dict[str, dict[int, Result]] = {}
    for name, points in found:
        first = points[min(points)]
        parts = (first.experiment.dataset, first.protocol, first.experiment.init_from) if names[name] > 1 else ()
        label = ", ".join((name, *filter(None, parts)))
        while label in lines:
            label += "′"
        lines[label] = dict(sorted(points.items()))
    return lines


def by_number(report: Report) -> dict[str, dict[int, Result]]:
    """Group an experiment's results under protocols that differ only in the number of clips."""
    groups: dict[tuple[str, str], dict[int, Result]] = defaultdict(dict)
    for result in report.results:
        protocol = report.specification.protocols.get(result.protocol)
        if protocol is not None and isinstance(protocol.num_clips, int):
            groups[result.name, _alike(protocol, "num_clips")][protocol.num_clips] = result
    return _named([(name, points) for (name, _), points in groups.items() if len(points) >= MIN_POINTS])


def by_length(report: Report) -> dict[str, dict[int, Result]]:
    """Group the results of a model trained at several clip lengths, each evaluated at its training length."""
    groups: dict[tuple[str, ...], dict[int, Result]] = defaultdict(dict)
    for result in report.results:
        experiment, protocol = result.experiment, report.specification.protocols.get(result.protocol)
        if (
            protocol is None
            or experiment.network is None
            or experiment.clip is None
            or protocol.num_clips == "all_frames"
        ):
            continue
        if protocol.num_frames not in (None, experiment.clip[0]):
            continue
        # Fixed-length models have the clip length among their options.
        options = {key: value for key, value in experiment.network.options.items() if key != "num_frames"}
        network = f"{experiment.network.name}{input_suffix(experiment.modality)}"
        key = (network, experiment.dataset, experiment.stage, experiment.init_from or "", repr(sorted(options.items())))
        groups[*key, _alike(protocol, "num_frames")].setdefault(experiment.clip[0], result)
    return _named([(key[0], points) for key, points in groups.items() if len(points) >= MIN_POINTS])


def _draw(lines: Lines, axis: str, title: str, logarithmic: bool) -> list[RenderedPlot]:
    if not lines:
        return []
    ticks = sorted({x for points in lines.values() for x in points})
    labels: dict[str, str] = {}
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(7.8, 3.6), layout="constrained")
        axes = figure.subplots()
        for i, (name, points) in enumerate(lines.items()):
            columns = load_presentation(next(iter(points.values())).task).columns
            plotted = [column for column in columns if column is columns[0] or column.name == CLIP_METRIC]
            for dash, column in zip(("-", "--"), plotted, strict=False):
                labels[column.label] = dash
                axes.errorbar(
                    list(points),
                    [column.factor * result.mean(column.name) for result in points.values()],
                    [column.factor * (result.spread(column.name) or 0) for result in points.values()]
                    if any(len(result.runs) > 1 for result in points.values())
                    else None,
                    linestyle=dash,
                    marker=MARKERS[i % len(MARKERS)],
                    color=COLORS[i % len(COLORS)],
                    linewidth=1.6,
                    label=f"{name}, {column.label}",
                )
        if logarithmic:
            axes.set_xscale("log")
        axes.set_xticks(ticks, [str(tick) for tick in ticks])
        axes.minorticks_off()
        axes.grid(axis="y")
        axes.set_xlabel(axis)
        _label(axes, columns[0])
        figure.legend(loc="outside lower center", ncols=min(3, len(lines) * len(labels)))
    return [RenderedPlot(figure, title)]


def clip_length(material: PlotInputs) -> list[RenderedPlot]:
    """Plot accuracy against clip length, one line per model."""
    lines = by_length(material.report)
    return _draw(lines, "frames per clip (training and evaluation)", "Accuracy vs. clip length", False)


def num_clips(material: PlotInputs) -> list[RenderedPlot]:
    """Plot accuracy against the number of test clips, one line per experiment."""
    return _draw(by_number(material.report), "clips of a video", "Accuracy vs. number of clips", True)


CLIP_PLOTS: tuple[Plot[PlotInputs], ...] = (
    Plot(
        "clip-length",
        "results",
        "a network that was trained and evaluated on clips of three lengths or more",
        clip_length,
    ),
    Plot(
        "num-clips",
        "results",
        "an experiment that was evaluated under three `protocols` or more that differ in `num_clips` alone",
        num_clips,
    ),
)
