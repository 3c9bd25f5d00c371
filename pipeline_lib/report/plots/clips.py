"""Plots of accuracy against clip length and number of clips (R(2+1)D, Figure 5)."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import TypeAlias

import matplotlib as mpl
from matplotlib.figure import Figure

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.report.collect import Report
from pipeline_lib.report.plots.inputs import PlotInputs
from pipeline_lib.report.results_table import input_suffix
from pipeline_lib.tasks.plotting import COLORS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import Result, load_presentation

Lines: TypeAlias = Mapping[str, Mapping[int, Result]]
"""Line name → x value → result."""
MARKERS = "osD^vPX*"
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
    return _named([(name, points) for (name, _), points in groups.items() if len(points) > 1])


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
    return _named([(key[0], points) for key, points in groups.items() if len(points) > 1])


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
        units = dict.fromkeys(
            load_presentation(next(iter(points.values())).task).columns[0].unit for points in lines.values()
        )
        axes.set_ylabel("recognized, %" if list(units) == ["%"] else f"figure, {' or '.join(units)}")
        figure.legend(loc="outside lower center", ncols=min(3, len(lines) * len(labels)))
    return [RenderedPlot(figure, title)]


def clip_length(material: PlotInputs) -> list[RenderedPlot]:
    """Plot accuracy against clip length, one line per model."""
    lines = by_length(material.report)
    return _draw(lines, "frames per clip (training and evaluation)", "Accuracy vs. clip length", False)


def num_clips(material: PlotInputs) -> list[RenderedPlot]:
    """Plot accuracy against the number of test clips, one line per experiment."""
    return _draw(by_number(material.report), "clips of a video", "Accuracy vs. number of clips", True)


PLOTS: tuple[Plot[PlotInputs], ...] = (
    Plot(
        "clip-length",
        "results",
        "a network that was trained and evaluated on clips of two lengths or more",
        clip_length,
    ),
    Plot(
        "num-clips",
        "results",
        "an experiment that was evaluated under two `protocols` or more that differ in `num_clips` alone",
        num_clips,
    ),
)
