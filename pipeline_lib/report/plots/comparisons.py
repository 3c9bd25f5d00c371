"""Plots that compare two experiments: their final difference, and their gap during training."""

from collections.abc import Sequence

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from pipeline_lib.report.collect import Curve
from pipeline_lib.report.compare import Comparison, PlotInputs, pair_labels
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.plotting import COLORS, INK, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import Column


def draw_differences(material: PlotInputs) -> list[RenderedPlot]:
    """Plot each difference with its 95% CI, one figure per metric."""
    comparable = [entry for entry in material.comparisons if entry.difference is not None]
    columns = dict.fromkeys(entry.column for entry in comparable)
    return [_of_column(column, [entry for entry in comparable if entry.column == column]) for column in columns]


def _of_column(column: Column, shown: Sequence[Comparison]) -> RenderedPlot:
    quantity = f"difference in {column.label}"
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(7.8, 0.75 + 0.36 * len(shown)), layout="constrained")
        axes = figure.subplots()
        axes.axvline(0, color=INK, linewidth=0.8)
        axes.grid(axis="x")
        for row, entry in enumerate(shown):
            delta = entry.difference
            assert delta is not None
            mean, low, high = (column.factor * value for value in (delta.mean, delta.low, delta.high))
            color = {"better": COLORS[2], "worse": COLORS[5]}.get(entry.verdict, COLORS[7])
            axes.plot([low, high], [row, row], color=color, linewidth=2.2, solid_capstyle="butt")
            axes.plot([mean], [row], "o", color=color, markersize=7)
        axes.set_yticks(range(len(shown)), pair_labels(shown))
        axes.set_ylim(len(shown) - 0.5, -0.5)
        axes.spines["left"].set_visible(False)
        axes.tick_params(axis="y", length=0)
        axes.set_xlabel(f"{quantity}, {'percentage points' if column.unit == '%' else column.unit}")
    return RenderedPlot(figure, f"{quantity[0].upper()}{quantity[1:]} with 95 % intervals")


DIFFERENCES = Plot(
    "differences", "differences", "two experiments that were evaluated on the same videos", draw_differences
)


RECOGNIZED = "validation_top1"
COLUMNS = 3


def leads(first: Sequence[Curve], second: Sequence[Curve]) -> dict[int, Difference]:
    """Return step → difference in validation top-1 accuracy (first − second), in [−1, 1].

    Runs are paired by split and seed. Logs have no per-video results, so the CI covers only run-to-run variance. The
    result is empty unless every common split has at least two pairs and all runs were validated at the same steps,
    because schedules of different lengths have different learning rates at a given step.
    """
    first_logs, second_logs = (
        {(run.split, run.seed): run.logged(RECOGNIZED) for run in runs} for runs in (first, second)
    )
    pairs = sorted(first_logs.keys() & second_logs.keys())
    splits = [[pair for pair in pairs if pair[0] == split] for split in sorted({split for split, _ in pairs})]
    schedules = {tuple(runs[pair]) for runs in (first_logs, second_logs) for pair in pairs}
    if len(schedules) != 1 or min(map(len, splits)) < 2:
        return {}

    def of_split(own: Sequence[tuple[int, int]], step: int) -> Difference:
        first_values, second_values = (
            np.array([runs[pair][step] for pair in own]) for runs in (first_logs, second_logs)
        )
        return Difference.of_runs(
            first_values, second_values, draws=np.array([first_values.mean() - second_values.mean()]), num_videos=0
        )

    return {
        step: Difference.of_splits([of_split(split_pairs, step) for split_pairs in splits]) for step in schedules.pop()
    }


def draw_learning_gap(material: PlotInputs) -> list[RenderedPlot]:
    """Plot one panel per compared pair that has several runs with validation curves."""
    curves = material.report.curves
    panels = {
        f"{first.name}\n− {second.name}": gaps
        for first, second in material.pairs
        if len(gaps := leads(curves.get(first.name, []), curves.get(second.name, []))) > 1
    }
    if not panels:
        return []
    columns = min(COLUMNS, len(panels))
    rows = -(-len(panels) // columns)
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(3.9 * columns, 2.8 * rows), layout="constrained")
        grid = figure.subplots(rows, columns, sharey=True, squeeze=False)
        for axes, (title, gaps) in zip(grid.flat, panels.items(), strict=False):
            # With two runs the t interval can exceed the possible range.
            low, mean, high = 100 * np.clip([[gap.low, gap.mean, gap.high] for gap in gaps.values()], -1, 1).T
            axes.fill_between(list(gaps), low, high, color=COLORS[0], alpha=0.2, linewidth=0)
            axes.plot(list(gaps), mean, ".-", color=COLORS[0], linewidth=1.6)
            axes.axhline(0, color=INK, linewidth=0.8)
            axes.grid(axis="y")
            axes.set(title=title, xlabel="step")
        for axes in grid[:, 0]:
            axes.set_ylabel("percentage points")
        for axes in grid.flat[len(panels) :]:
            axes.set_visible(False)
    caption = (
        "Difference in validation accuracy during training (first − second). A gap that shrinks to zero means faster "
        "convergence to the same accuracy. The band is the 95 % confidence interval over training runs, paired by "
        "split and seed."
    )
    return [RenderedPlot(figure, "Differences over the steps", caption)]


LEARNING_GAP = Plot(
    "leads", "differences", "two compared experiments with validation curves of two equal seeds", draw_learning_gap
)
