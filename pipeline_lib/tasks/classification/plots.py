"""Plots of per-class accuracy and of per-class gains and losses (D3D supplement, Figures 2 and 3)."""

import math
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pipeline_lib.tasks.classification.comparison import ClassDifference, per_class_differences
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.tasks.plotting import COLORS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import Result, TaskResults, runs_by_split
from pipeline_lib.utils.errors import UserError

TOP_CLASSES = 25
"""Number of classes shown at each end of the ranking, as in the paper."""
NAME_WIDTH = 44
"""Wrap width of class names, in characters. Some Something-Something names need two lines."""
EQUAL = 0.001
"""Differences up to 0.1 points count as ties (D3D supplement, caption of Figure 3)."""
GAINED, LOST, SAME = COLORS[2], COLORS[5], COLORS[7]


def accuracies(result: Result) -> dict[str, tuple[float, int]]:
    """Return class → (accuracy in [0, 1] pooled over runs, number of videos summed over splits)."""
    tables: list[Mapping[str, Any]] = [
        {entry["class"]: entry for entry in run.metrics["per_class"]} for run in result.runs
    ]
    split_tables = {run.split: table for run, table in zip(result.runs, tables, strict=True)}.values()
    per_class = {}
    for name in tables[0]:
        entries = [table[name] for table in tables if name in table]
        num_videos = sum(entry["num_videos"] for entry in entries)
        if num_videos:
            accuracy = sum(entry["num_correct"] for entry in entries) / num_videos
            per_class[name] = (accuracy, sum(int(table[name]["num_videos"]) for table in split_tables if name in table))
    return per_class


def counts(rows: Sequence[ClassDifference]) -> tuple[int, int, int]:
    """Count the classes on which the first model is better, tied and worse."""
    better = sum(row.difference > EQUAL for row in rows)
    worse = sum(row.difference < -EQUAL for row in rows)
    return better, len(rows) - better - worse, worse


def _panels(names: Sequence[str]) -> tuple[Figure, list[tuple[Axes, slice]]]:
    """Create one panel for each end of the ranking (one if all classes fit), paired with its rows."""
    num_rows = len(names)
    first, last = slice(0, min(num_rows, TOP_CLASSES)), slice(max(num_rows - TOP_CLASSES, TOP_CLASSES), num_rows)
    spans = [span for span in (first, last) if span.start < span.stop]
    num_lines = max((len(_lines(name)) for span in spans for name in names[span]), default=1)
    height = 1.0 + (0.12 + 0.15 * num_lines) * (first.stop - first.start)
    figure = Figure(figsize=(7.8 if len(spans) == 1 else 11.6, height), layout="constrained")
    return figure, list(zip(figure.subplots(1, len(spans), squeeze=False)[0], spans, strict=True))


def _lines(name: str) -> list[str]:
    return textwrap.wrap(name, NAME_WIDTH)


def _name_classes(axes: Axes, names: Sequence[str]) -> None:
    """Label the class axis (first class on top) and the accuracy axis."""
    axes.grid(axis="x")
    axes.set_yticks(range(len(names)), ["\n".join(_lines(name)) for name in names])
    # Invert the y axis to put the first class on top.
    axes.set_ylim(max(len(names), 1) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.set_xlim(-3, 103)
    axes.set_xlabel("per-class accuracy, %")


def _ends(num_rows: int, what: tuple[str, str]) -> str:
    """Return the caption sentence about omitted classes, or "" if all are shown."""
    if num_rows <= 2 * TOP_CLASSES:
        return ""
    return f" Of {num_rows} classes the {TOP_CLASSES} that {what[0]} most, and the {TOP_CLASSES} that {what[1]} most."


def class_accuracy(shown: TaskResults) -> list[RenderedPlot]:
    """Plot per-class accuracy, best to worst, for the first compared result of each dataset."""
    by_dataset: dict[str, Result] = {}
    for result in [*(first for first, _ in shown.pairs), *shown.results]:
        by_dataset.setdefault(result.experiment.dataset, result)
    plots = []
    for result in by_dataset.values():
        rows = sorted(accuracies(result).items(), key=lambda row: (-row[1][0], row[0]))
        if len(rows) < 2:
            continue
        names = [f"{name} ({count})" for name, (_, count) in rows]
        with mpl.rc_context(STYLE):
            figure, panels = _panels(names)
            for axes, span in panels:
                percents = [100 * accuracy for _, (accuracy, _) in rows[span]]
                axes.barh(range(len(percents)), percents, height=0.66, color=COLORS[0])
                _name_classes(axes, names[span])
        truncated = len(rows) > 2 * TOP_CLASSES
        note = f", the {TOP_CLASSES} best and the {TOP_CLASSES} worst of {len(rows)}" if truncated else ""
        plots.append(
            RenderedPlot(
                figure,
                f"Accuracy per class: {result.name}",
                f"{result.name}, accuracy per class{note} (number of videos in parentheses).",
            )
        )
    return plots


def _differences(first: Result, second: Result) -> list[ClassDifference]:
    """Compare per-class accuracy over the common splits. Empty if the results are not comparable."""
    by_class: dict[str, list[ClassDifference]] = {}
    for runs in runs_by_split(first, second):
        first_scores, second_scores = ([ScoreFile(run.predictions) for run in group] for group in runs)
        try:
            paired = [run.seed for run in runs[0]] == [run.seed for run in runs[1]]
            for row in per_class_differences(first_scores, second_scores, paired):
                by_class.setdefault(row.name, []).append(row)
        except UserError:
            # The differences table reports the reason.
            return []
    return sorted(map(_pool_splits, by_class.values()), key=lambda row: (-row.difference, row.name))


def _pool_splits(rows: Sequence[ClassDifference]) -> ClassDifference:
    """Pool one class over splits. The CI, which is not plotted, is NaN for several splits."""
    if len(rows) == 1:
        return rows[0]
    num_videos = sum(row.num_videos for row in rows)
    first, second = (
        sum(accuracy * row.num_videos for accuracy, row in zip(values, rows, strict=True)) / num_videos
        for values in zip(*((row.first, row.second) for row in rows), strict=True)
    )
    return ClassDifference(rows[0].name, num_videos, first, second, math.nan, math.nan)


def class_differences(shown: TaskResults) -> list[RenderedPlot]:
    """Draw a dumbbell plot of per-class accuracy for each pair, limited to the largest gains and losses."""
    plots: dict[tuple[str, str], RenderedPlot] = {}
    for first, second in shown.pairs:
        # Plot only the first protocol of each pair.
        if (first.name, second.name) in plots:
            continue
        rows = _differences(first, second)
        if not any(row.difference for row in rows):
            # Nothing to show if all per-class accuracies are equal.
            continue
        names = [f"{row.name} ({row.num_videos})" for row in rows]
        with mpl.rc_context(STYLE):
            figure, panels = _panels(names)
            for axes, span in panels:
                _plot_differences(axes, rows[span], first.name, second.name)
                _name_classes(axes, names[span])
            figure.legend(*panels[0][0].get_legend_handles_labels(), loc="outside upper left", ncols=2)
        better, equal, worse = counts(rows)
        multi_run = max(len(first.runs), len(second.runs)) > 1
        plots[first.name, second.name] = RenderedPlot(
            figure,
            f"Accuracy per class: {first.name} − {second.name}",
            f"{first.name} − {second.name}: {better} classes better, {equal} equal (±{100 * EQUAL:.1f} points), "
            f"{worse} worse.{_ends(len(rows), ('gain', 'lose'))} In parentheses: videos per "
            f"class{'; accuracies are means over training runs' if multi_run else ''}.",
        )
    return list(plots.values())


def _plot_differences(axes: Axes, rows: Sequence[ClassDifference], first: str, second: str) -> None:
    for y, row in enumerate(rows):
        color = GAINED if row.difference > EQUAL else LOST if row.difference < -EQUAL else SAME
        axes.plot([100 * row.second, 100 * row.first], [y, y], color=color, linewidth=2)
    ys = np.arange(len(rows))
    # Vary the marker as well as the color, for accessibility.
    axes.plot([100 * row.second for row in rows], ys, "s", color=SAME, label=second, markersize=5.5)
    axes.plot([100 * row.first for row in rows], ys, "o", color=COLORS[0], label=first, markersize=6)


PLOTS = (
    Plot("class-accuracy", "classes", "an evaluation on at least two classes", class_accuracy),
    Plot(
        "class-differences",
        "classes",
        "two experiments that were evaluated on the same videos and do not recognize the same ones",
        class_differences,
    ),
)
