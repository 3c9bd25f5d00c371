"""Forest plot of the differences between experiments."""

from collections.abc import Sequence

import matplotlib as mpl
from matplotlib.figure import Figure

from pipeline_lib.report.compare import Comparison, pair_labels
from pipeline_lib.report.plots.inputs import PlotInputs
from pipeline_lib.tasks.plotting import COLORS, INK, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import Column


def draw(material: PlotInputs) -> list[RenderedPlot]:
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


PLOT = Plot("differences", "differences", "two experiments that were evaluated on the same videos", draw)
