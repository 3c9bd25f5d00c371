"""Per-class tables and plots of the tasks that have classes (D3D supplement, Figures 2 and 3)."""

import textwrap
from typing import NamedTuple

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

from pipeline_lib.report.collect import Report
from pipeline_lib.report.plots import Plot
from pipeline_lib.report.plotting import COLORS, MIN_POINTS, RenderedPlot, styled
from pipeline_lib.report.results import Result, group_by, load_presentation, replicates_by_split

MAX_TABLE_ROWS = 40
TOP_CLASSES = 25
"""Number of classes plotted at each end of the ranking, as in the paper."""
NAME_WIDTH = 44
"""Wrap width of class names, in characters. Some Something-Something names need two lines."""
EQUAL = 0.1
"""Differences up to this many points count as ties (D3D supplement, caption of Figure 3)."""


class ClassTable(NamedTuple):
    """The per-class metric on one dataset under one protocol. The frames have one row per class.

    Attributes:
        first: The first of the results.
        metric: Name of the metric.
        sizes: How frequent each class is.
        scores: One column per experiment, in [0, 1], for the classes that are shown.
    """

    first: Result
    metric: str
    sizes: pd.DataFrame
    scores: pd.DataFrame


def class_tables(report: Report) -> list[ClassTable]:
    """Tabulate the classes that differ most between the experiments, or the worst classes of a single one."""
    tables = []
    for results in report.groups:
        presentation = load_presentation(results[0].task)
        if not presentation.class_metric:
            continue
        sizes = presentation.class_scores(results[0]).drop(columns="score")
        scores = pd.DataFrame(
            {result.name: presentation.class_scores(result)["score"] for result in results}, sizes.index
        )
        highest = scores.max(axis=1) if len(results) > 1 else 1.0
        shown = (highest - scores.min(axis=1)).nlargest(MAX_TABLE_ROWS).index
        tables.append(ClassTable(results[0], presentation.class_metric, sizes, scores[scores.index.isin(shown)]))
    return tables


def class_gains(first: Result, second: Result) -> pd.Series:
    """Return first − second in points, averaged over the common splits and indexed by ``class (examples)``."""
    presentation = load_presentation(first.task)
    rows = []
    for split in replicates_by_split(first, second):
        rows += presentation.class_differences(split)
    gains = {}
    for name, splits in group_by(rows, lambda row: row.name).items():
        counts = [row.num_examples for row in splits]
        weights = counts if presentation.pools_splits else None
        gains[f"{name} ({sum(counts)})"] = 100 * np.average([row.difference for row in splits], weights=weights)
    return pd.Series(gains, dtype=float)


@styled
def _bars(values: pd.Series, xlabel: str) -> Figure:
    """Plot the highest values and, in a second panel, the lowest. The index names them."""
    ranked = values.sort_index().sort_values(ascending=False, kind="stable")
    ranked = ranked.rename(lambda name: textwrap.fill(name, NAME_WIDTH))
    panels = [ranked.head(TOP_CLASSES)]
    if len(ranked) > TOP_CLASSES:
        panels.append(ranked.iloc[TOP_CLASSES:].tail(TOP_CLASSES))
    num_lines = 1 + max(name.count("\n") for name in ranked.index)
    size = (4.0 + 3.8 * len(panels), 1.0 + (0.12 + 0.15 * num_lines) * len(panels[0]))
    figure = Figure(figsize=size)
    for axes, panel in zip(figure.subplots(1, len(panels), sharex=True, squeeze=False)[0], panels, strict=True):
        axes.barh(panel.index, panel, height=0.66, color=np.where(panel < 0, COLORS[5], COLORS[0]))
        # Invert the y axis to put the first class on top.
        axes.set(xlabel=xlabel, ylim=(len(panels[0]) - 0.5, -0.5), axisbelow=True)
        axes.grid(axis="x")
        axes.tick_params(axis="y", length=0)
    return figure


def _caption(num_classes: int, examples: str, unit: str) -> str:
    caption = f" In parentheses: {examples.replace('video', unit)} per class."
    if num_classes > 2 * TOP_CLASSES:
        return f" Of {num_classes} classes, the first and last {TOP_CLASSES} are shown.{caption}"
    return caption


def draw_scores(report: Report) -> list[RenderedPlot]:
    """Plot the per-class metric, best to worst, for the headline result of each dataset."""
    plots = []
    for result in report.headlines:
        presentation = load_presentation(result.task)
        if not presentation.class_metric:
            continue
        table = presentation.class_scores(result)
        if len(table) >= MIN_POINTS:
            names = [f"{name} ({count})" for name, count in table[presentation.examples].items()]
            figure = _bars(100 * table["score"].set_axis(names), f"{presentation.class_metric}, %")
            title = f"{result.name}, {presentation.class_metric} per class"
            caption = _caption(len(table), presentation.examples, report.unit)
            plots.append(RenderedPlot(figure, title, f"{title}.{caption}"))
    return plots


def draw_gains(report: Report) -> list[RenderedPlot]:
    """Plot the largest per-class gains and losses of each compared pair, under its first protocol."""
    plots = []
    for label, pairs in group_by(report.pairs, lambda pair: f"{pair[0].name} − {pair[1].name}").items():
        first, second = pairs[0]
        gains = class_gains(first, second)
        if not gains.any():
            continue
        presentation = load_presentation(first.task)
        title = f"{label}, {presentation.class_metric} per class"
        caption = (
            f"{title}: {sum(gains > EQUAL)} better, {sum(gains.abs() <= EQUAL)} equal (±{EQUAL} points), "
            f"{sum(gains < -EQUAL)} worse.{_caption(len(gains), presentation.examples, report.unit)}"
        )
        plots.append(RenderedPlot(_bars(gains, f"difference in {presentation.class_metric}, points"), title, caption))
    return plots


PLOTS = (
    Plot("class-accuracy", "classes", "an evaluation on at least three classes", draw_scores),
    Plot("class-differences", "classes", "two experiments whose results differ on the same videos", draw_gains),
)
