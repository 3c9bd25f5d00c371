"""Plot the primary metric of a sweep against the swept value."""

from collections.abc import Sequence
from operator import attrgetter
from typing import Any

from matplotlib.axes import Axes

from pipeline_lib.report.collect import Report, primary_column
from pipeline_lib.report.plots import Plot
from pipeline_lib.report.plotting import COLORS, RenderedPlot, add_legend, panel_figure, series_style, styled
from pipeline_lib.report.results import Result, group_by, swept_label, swept_value

LOG_SCALE_RATIO = 10
"""Numbers that span at least this ratio are not plotted on a linear axis."""


def _set_x_axis(axes: Axes, values: Sequence[Any]) -> dict[str, float]:
    """Give each value a tick, and return the positions by label.

    Numbers get a linear or a logarithmic axis. Other values, and wide ranges that include zero, are evenly spaced.
    """
    is_numeric = all(type(value) in (int, float) for value in values)
    labels = {swept_value(value): value for value in (sorted(values) if is_numeric else values)}
    positions: dict[str, float] = {label: index for index, label in enumerate(labels)}
    if is_numeric:
        magnitudes = [abs(value) for value in values if value] or [1]
        if max(magnitudes) < LOG_SCALE_RATIO * min(magnitudes):
            positions = labels
        elif min(values) > 0:
            positions = labels
            axes.set_xscale("log")

    axes.set_xticks(list(positions.values()), list(positions))
    axes.minorticks_off()
    return positions


def _error_bar(result: Result) -> tuple[float, float]:
    """Return the distances below and above the mean: the standard deviation of several runs, or the CI of one."""
    column = primary_column(result)
    mean = result.mean(column.name)
    spread = result.spread(column.name)
    if spread is None:
        low, high = result.interval(column.name) or (mean, mean)
    else:
        low = mean - spread
        high = mean + spread
    return column.factor * max(0, mean - low), column.factor * max(0, high - mean)


def _draw_sweep(results: Sequence[Result], references: Sequence[Result]) -> RenderedPlot:
    """Plot the key with the most values along x, with one line for each combination of the other keys."""
    first = results[0]
    column = primary_column(first)
    values = {key: [result.experiment.swept[key] for result in results] for key in first.experiment.swept}
    x_key = max(values, key=lambda key: len(set(map(swept_value, values[key]))))

    def line_label(result: Result) -> str:
        other_values = {key: value for key, value in result.experiment.swept.items() if key != x_key}
        return swept_label(other_values) or result.family

    figure = panel_figure((6.4, 3.4), xlabel=x_key, ylabel=column.with_unit, xmargin=0.08)
    (axes,) = figure.axes
    positions = _set_x_axis(axes, values[x_key])
    lines = group_by(results, line_label)
    for index, (label, members) in enumerate(lines.items()):
        by_position = {positions[swept_value(result.experiment.swept[x_key])]: result for result in members}
        x = sorted(by_position)
        means = [column.factor * by_position[position].mean(column.name) for position in x]
        below, above = zip(*(_error_bar(by_position[position]) for position in x), strict=True)
        axes.errorbar(x, means, [below, above], capsize=3, label=label, **series_style(index))
    for index, result in enumerate(references, len(lines)):
        mean = column.factor * result.mean(column.name)
        axes.axhline(mean, linestyle="--", linewidth=1, color=COLORS[index % len(COLORS)], label=result.name)
    axes.set_title(f"{first.num_videos:,} videos of {first.dataset}, {first.protocol}")
    add_legend(figure)

    title = f"{column.label} of {first.family} vs. {x_key}"
    caption = f"{title}. Error bars show the 95% CI over videos or, with several runs, their standard deviation."
    return RenderedPlot(figure, title, caption)


@styled
def draw(report: Report) -> list[RenderedPlot]:
    """Plot each sweep per dataset and protocol, with a dashed line for each experiment that it is compared with."""
    plots = []
    for results in group_by(report.results, attrgetter("family", "task", "dataset", "protocol")).values():
        if len(results) < 2:
            continue
        references = {}
        for first, second in report.pairs:
            if first in results and second not in results:
                references[second.name] = second
        plots.append(_draw_sweep(results, list(references.values())))
    return plots


PLOTS = (Plot("sweep", "results", "a sweep of at least two values", draw),)
