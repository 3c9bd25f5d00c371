"""Accuracy against MACs (Figure 4 of S3D-G and of R(2+1)D), clip length and clip count (R(2+1)D, Figure 5)."""

import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from matplotlib.axes import Axes

from pipeline_lib.config.models import ModelConfig
from pipeline_lib.report.collect import Report, primary_column
from pipeline_lib.report.paper_tables.build import model_cost
from pipeline_lib.report.plots import Plot
from pipeline_lib.report.plotting import MIN_POINTS, RenderedPlot, add_legend, panel_figure, series_style, styled
from pipeline_lib.report.results import MetricColumn, Result, group_by, load_presentation
from pipeline_lib.report.results_table import input_suffix

NUMBER = re.compile(r"(?<=_k)\d+$|(?<=mc)\d(?=_)")
"""Matches the number that varies within a family: K of top- and bottom-heavy models, x of MCx and rMCx."""


CLIP_METRIC = "clip_top1"
"""The clip-level metric, plotted dashed next to the video-level one."""


def families(results: Sequence[Result]) -> dict[str, list[Result]]:
    """Group results by their model's name, with the varying number replaced by ``*``, and by their input."""
    return group_by(
        results, lambda result: NUMBER.sub("*", _network(result).name) + input_suffix(result.experiment.modality)
    )


def _network(result: Result) -> ModelConfig:
    assert result.experiment.network is not None
    return result.experiment.network


def _plot_line(
    axes: Axes, x: Sequence[float], results: Sequence[Result], column: MetricColumn, style: int, dash: str, label: str
) -> None:
    """Plot a metric's mean over replicates, with its standard deviation as error bars."""
    means = [column.factor * result.mean(column.name) for result in results]
    stds = [column.factor * (result.spread(column.name) or 0) for result in results]
    axes.errorbar(x, means, stds if any(stds) else None, linestyle=dash, label=label, **series_style(style))


def _label(axes: Axes, column: MetricColumn) -> None:
    """Name the y axis, and keep percentages within 0 to 100."""
    axes.set_ylabel(column.with_unit)
    if column.unit == "%":
        axes.set_ylim(max(0, axes.get_ylim()[0]), min(100, axes.get_ylim()[1]))


def _cost_panels(report: Report) -> list[tuple[str, dict[str, list[Result]]]]:
    """Return the title and the ``families`` of each panel that has enough architectures."""
    groups = defaultdict(list)
    for result in report.results:
        experiment = result.experiment
        if experiment.network is not None and experiment.clip is not None:
            title = f"{result.dataset}, {result.protocol}, clips of {experiment.clip[0]} frames"
            groups[title, result.task].append(result)
    panels = []
    for (title, _), results in groups.items():
        networks = {_network(result).model_dump_json() for result in results}
        if len(networks) >= MIN_POINTS:
            panels.append((title, families(results)))
    return panels


@styled
def draw_cost(report: Report) -> list[RenderedPlot]:
    """Plot one panel per dataset, protocol and clip length."""
    panels = _cost_panels(report)
    if not panels:
        return []

    names = list(dict.fromkeys(name for _, by_family in panels for name in by_family))
    figure = panel_figure((6.4, 3.9), len(panels), max_columns=2, xlabel="GMACs per clip", xmargin=0.08, ymargin=0.12)
    for axes, (title, by_family) in zip(figure.axes, panels, strict=True):
        for name, members in by_family.items():
            results = sorted(members, key=lambda result: model_cost(report, result.experiment)["gmacs"])
            gmacs = [model_cost(report, result.experiment)["gmacs"] for result in results]
            column = primary_column(results[0])
            _plot_line(axes, gmacs, results, column, names.index(name), "-" if "*" in name else "none", name)
            for x, result in zip(gmacs, results, strict=True):
                position = (x, column.factor * result.mean(column.name))
                for number in NUMBER.findall(_network(result).name):
                    axes.annotate(number, position, (0, 5), textcoords="offset points", ha="center", fontsize=8)
        axes.set_title(title)
        _label(axes, column)

    add_legend(figure)
    caption = "A * in a name is the number at each point. Error bars, if any: standard deviation over training runs."
    return [RenderedPlot(figure, "Accuracy vs. MACs", caption)]


def _named(groups: Mapping[tuple[str, ...], dict[int, Result]]) -> dict[str, dict[int, Result]]:
    """Name the lines with enough points by their key's first entry. Duplicates get dataset, protocol and weights."""
    curves = [(key[0], points) for key, points in groups.items() if len(points) >= MIN_POINTS]
    names = Counter(name for name, _ in curves)
    lines: dict[str, dict[int, Result]] = {}
    for name, points in curves:
        first = points[min(points)]
        parts = (first.dataset, first.protocol, first.experiment.init_from) if names[name] > 1 else ()
        label = ", ".join((name, *filter(None, parts)))
        while label in lines:
            label += "′"
        lines[label] = dict(sorted(points.items()))
    return lines


def by_number(report: Report) -> dict[str, dict[int, Result]]:
    """Group an experiment's results under protocols that differ only in the number of clips."""
    groups: dict[tuple[str, ...], dict[int, Result]] = defaultdict(dict)
    for result in report.results:
        protocol = report.spec.protocols.get(result.protocol)
        if protocol is not None and isinstance(protocol.num_clips, int):
            groups[result.name, protocol.model_dump_json(exclude={"num_clips"})][protocol.num_clips] = result
    return _named(groups)


def by_length(report: Report) -> dict[str, dict[int, Result]]:
    """Group the results of a model trained at several clip lengths, each evaluated at its training length."""
    groups: dict[tuple[str, ...], dict[int, Result]] = defaultdict(dict)
    for result in report.results:
        experiment = result.experiment
        protocol = report.spec.protocols.get(result.protocol)
        if protocol is None or experiment.network is None or experiment.clip is None:
            continue
        if protocol.num_clips == "all_frames" or protocol.num_frames not in (None, experiment.clip[0]):
            continue
        # Fixed-length models have the clip length among their options.
        options = {key: value for key, value in experiment.network.options.items() if key != "num_frames"}
        network = f"{experiment.network.name}{input_suffix(experiment.modality)}"
        key = (network, experiment.dataset, experiment.stage, experiment.init_from or "", repr(sorted(options.items())))
        groups[*key, protocol.model_dump_json(exclude={"num_frames"})].setdefault(experiment.clip[0], result)
    return _named(groups)


@styled
def _draw(lines: Mapping[str, Mapping[int, Result]], xlabel: str, title: str, scale: str) -> list[RenderedPlot]:
    if not lines:
        return []
    figure = panel_figure((7.8, 3.4), xlabel=xlabel, xscale=scale)
    (axes,) = figure.axes
    for i, (name, points) in enumerate(lines.items()):
        results = list(points.values())
        primary, *others = load_presentation(results[0].task).columns
        plotted = [primary, *(column for column in others if column.name == CLIP_METRIC)]
        for dash, column in zip(("-", "--"), plotted, strict=False):
            _plot_line(axes, list(points), results, column, i, dash, f"{name}, {column.label}")
    ticks = sorted({x for points in lines.values() for x in points})
    axes.set_xticks(ticks, [str(tick) for tick in ticks])
    axes.minorticks_off()
    _label(axes, primary)
    add_legend(figure)
    return [RenderedPlot(figure, title)]


def clip_length(report: Report) -> list[RenderedPlot]:
    """Plot accuracy against clip length, one line per model."""
    return _draw(by_length(report), "frames per clip (training and evaluation)", "Accuracy vs. clip length", "linear")


def num_clips(report: Report) -> list[RenderedPlot]:
    """Plot accuracy against the number of test clips, one line per experiment."""
    return _draw(by_number(report), "clips of a video", "Accuracy vs. number of clips", "log")


PLOTS = (
    Plot("cost", "results", "three different networks with the same clip length and protocol", draw_cost),
    Plot("clip-length", "results", "a network that was trained and evaluated with three clip lengths", clip_length),
    Plot("num-clips", "results", "an experiment with three `protocols` that differ only in `num_clips`", num_clips),
)
