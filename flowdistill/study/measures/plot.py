"""Plot a measure by group or over time, and plot the agreement of raters with hand coding."""

import math
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import MaxNLocator

from flowdistill.study.measures.bouts import MEASURES, MODEL_SOURCES, SOURCES
from flowdistill.study.measures.notes import format_error
from flowdistill.study.measures.rater_comparison import Comparison
from flowdistill.temporal.agreement_scores import VERDICTS, Agreement, Measure
from pipeline_lib.report.plotting import COLORS, INK, natural_key, series_style, styled

NO_GROUP = "(empty)"
_GROUP_LINES = ("-", "--", ":", "-.")
_GRAY = "#5c6675"
_AMBER = "#9a5b00"
_VERDICT_COLORS = dict.fromkeys(("hand-coded", "accepted", "excellent", "good"), _GRAY) | {"poor": "#b3261e"}
_SOURCE_NAMES = {
    "hand": "hand-coded",
    "accepted": "includes accepted suggestions",
    "checked": "includes checked suggestions",
    "predicted": "includes predictions",
}
_TITLE_WIDTH = 26
_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2


class Quantity(NamedTuple):
    """A column of the table of bouts that can be plotted.

    Attributes:
        column: The name of the column.
        title: The axis label.
        measures: The validated measures that the quantity is computed from.
        per_seconds: For a rate, the observed time that it refers to.
    """

    column: str
    title: str
    measures: tuple[Measure, ...]
    per_seconds: float | None = None

    def select(self, table: pd.DataFrame) -> pd.DataFrame:
        """Extract each row's value, verdict and error from ``StudyResults.table``, in the unit of this quantity."""
        verdicts = table[[f"{measure}_verdict" for measure in self.measures]].to_numpy()
        sources = table[[f"{measure}_source" for measure in self.measures]].to_numpy()
        cells = table[["label", "subject", "bin_start", "bin_end"]].assign(
            value=table[self.column].astype(float),
            verdict=[max(names, key=VERDICTS.index) for names in verdicts],
            source=[max(names, key=SOURCES.index) for names in sources],
            censored=table["latency_censored"].fillna(False).astype(bool) & (self.measures == ("latency",)),
        )
        # A total or a latency from a partly observed trial is too low, so it is left out of a mean. A rate is not.
        is_rate = self.per_seconds is not None or len(self.measures) > 1
        cells["averaged"] = cells["value"].where(is_rate | (cells["verdict"] != "incomplete"))

        scale = self.per_seconds / table["observed_seconds"] if self.per_seconds else 1.0
        for name in ("bias", "loa_low", "loa_high", "low", "high"):
            # The ratio of two measures inherits their verdicts, but has no error estimate of its own.
            cells[name] = scale * table[f"{self.measures[0]}_{name}"] if len(self.measures) == 1 else np.nan
        return cells


QUANTITIES = {
    quantity.column: quantity
    for quantity in (
        Quantity("total_seconds", "Total duration (s)", ("duration",)),
        Quantity("percent_time", "Duration (% of observed time)", ("duration",), per_seconds=100),
        Quantity("bouts", "Number of bouts", ("bouts",)),
        Quantity("bouts_per_minute", "Bouts per minute", ("bouts",), per_seconds=60),
        Quantity("mean_seconds", "Mean bout duration (s)", ("bouts", "duration")),
        Quantity("latency_seconds", "Latency (s)", ("latency",)),
    )
}


def _group_color(index: int) -> str:
    return COLORS[index % len(COLORS)]


def _dot_style(source: str, color: str, is_censored: bool = False, is_incomplete: bool = False) -> dict[str, Any]:
    """Return the marker of a value: filled if hand-coded, half-filled if accepted or checked, and otherwise hollow."""
    marker = "^" if is_censored else "s" if source == "checked" else "o"
    return {
        "linestyle": "",
        "marker": "x" if is_incomplete else marker,
        "color": color,
        "fillstyle": "left" if source in ("accepted", "checked") and not is_incomplete else "full",
        # A white face hides the interval and the neighbors behind a hollow dot, which would make it look filled.
        "markerfacecolor": "white" if source == "predicted" else color,
        "markerfacecoloralt": "white",
        "markeredgewidth": 0.8,
    }


def _spread(values: pd.Series) -> np.ndarray:
    """Place the dots of a group between -0.5 and 0.5, so that similar values end up far apart."""
    ranks = values.rank(method="first").to_numpy()
    slots = np.argsort(np.argsort(ranks * _GOLDEN_RATIO % 1))
    return np.asarray((slots + 0.5) / max(len(values), 1) - 0.5)


def _draw_dots(axes: Axes, cells: pd.DataFrame, color: str, size: float) -> None:
    """Draw each cell at its position ``x``, with its interval behind it."""
    x, values, low, high = (cells[name].to_numpy(float) for name in ("x", "value", "low", "high"))
    # One line with gaps is much faster to draw than a collection of lines.
    ends = np.column_stack([low, high, np.full_like(low, np.nan)]).ravel()
    line_style: dict[str, Any] = {"color": color, "alpha": 0.35, "linewidth": size / 7, "solid_capstyle": "butt"}
    axes.plot(x.repeat(3), ends, label="_intervals", **line_style)

    kinds = list(zip(cells["source"], cells["censored"], cells["verdict"] == "incomplete", strict=True))
    for source, is_censored, is_incomplete in sorted(set(kinds)):
        rows = [row for row, kind in enumerate(kinds) if kind == (source, is_censored, is_incomplete)]
        style = _dot_style(source, color, is_censored, is_incomplete)
        axes.plot(x[rows], values[rows], markersize=size, clip_on=False, zorder=3, label="_subjects", **style)


def _draw_groups(axes: Axes, cells: pd.DataFrame, groups: Sequence[str], largest_group: int) -> None:
    """Draw the groups side by side. Each tick label counts the subjects that are shown, censored or left out."""
    is_crowded = len(groups) > 4
    width, size = (0.45, 6.5) if largest_group <= 12 else (0.68, 4.5)
    tick_labels = []
    for position, group in enumerate(groups):
        members = cells[cells["group"] == group]
        shown = members.dropna(subset="value")
        positions = position - 0.09 + width * _spread(shown["value"])
        _draw_dots(axes, shown.assign(x=positions), _group_color(position), size)
        values = members["averaged"].dropna()
        if len(values) > 1:
            bar_style: dict[str, Any] = {"marker": "_", "markersize": 10, "linewidth": 1, "capsize": 2.5, "color": INK}
            axes.errorbar(position + width / 2 + 0.03, values.mean(), np.asarray(values.sem()), **bar_style)

        lines = [textwrap.fill(group, 30 if is_crowded else 12), f"n = {len(values)}"]
        if len(values) < len(members):
            lines[-1] += f" of {len(members)}"
        if shown["censored"].any():
            lines.append(f"{shown['censored'].sum()} censored")
        tick_labels.append((", " if is_crowded else "\n").join(lines))

    axes.set_xticks(range(len(groups)), tick_labels, rotation=90 if is_crowded else 0)
    axes.set_xlim(-0.55, len(groups) - 0.45)
    highest = cells[["value", "high"]].max().max()
    axes.set_ylim(0, 1.08 * highest if highest > 0 else 1)


def _line_style(index: int) -> dict[str, Any]:
    """Return the style of a group's time course. The dashes tell groups apart in print."""
    return {"color": _group_color(index), "linestyle": _GROUP_LINES[index % len(_GROUP_LINES)], "linewidth": 1.5}


def _draw_time_course(axes: Axes, cells: pd.DataFrame, groups: Sequence[str]) -> None:
    """Draw a line through the means of each group, with a band of one standard error."""
    bin_ends = cells.groupby("bin_start")["bin_end"].max()
    centers = (bin_ends.index.to_numpy() + bin_ends.to_numpy()) / 2
    for index, group in enumerate(groups):
        values = cells[cells["group"] == group].groupby("bin_start")["averaged"]
        means, errors = values.agg(["mean", "sem"]).reindex(bin_ends.index).to_numpy().T
        axes.fill_between(centers, means - errors, means + errors, color=_group_color(index), alpha=0.2, linewidth=0)
        marker = "o" if len(centers) <= 30 else ""
        axes.plot(centers, means, marker=marker, markersize=3, label="_means", **_line_style(index))

    axes.xaxis.set_major_locator(MaxNLocator(6, steps=[1, 1.2, 1.5, 2, 3, 6, 10]))
    axes.set(xlim=(0, bin_ends.max()), xlabel="Time in trial (s)")
    axes.set_ylim(0, 1.08 * axes.dataLim.ymax if axes.dataLim.ymax > 0 else 1)


def _heading_lines(cells: pd.DataFrame, agreements: Mapping[str, Sequence[Agreement]]) -> list[tuple[str, str]]:
    """Return the text and the color of each line below a panel's title: the verdict and the error of each source."""
    lines = []
    complete = cells[cells["verdict"] != "incomplete"]
    for source in MODEL_SOURCES:
        members = complete[complete["source"] == source]
        if len(members):
            verdict = max(members["verdict"], key=VERDICTS.index)
            color = _VERDICT_COLORS.get(verdict, _AMBER)
            agreement = agreements[source][0]
            has_error = members["low"].notna().any()
            text = f"{source.capitalize()}: {verdict}"
            if has_error and verdict in ("poor", "moderate", "good", "excellent") and agreement.icc_low is not None:
                text += f", ICC {agreement.icc:z.2f} ({agreement.icc_low:z.2f} to {agreement.icc_high:z.2f})"
            lines.append((text.replace("-", "−"), color))
            lines += [(f"{format_error(agreement)} per trial", color)] if has_error else []

    if len(complete) < len(cells):
        lines.append(("Partly unobserved", _AMBER))
    return lines or [("Hand-coded or accepted" if (cells["source"] == "accepted").any() else "Hand-coded", _GRAY)]


def _add_heading(axes: Axes, label: str, lines: Sequence[tuple[str, str]], num_lines: int) -> None:
    """Add a title and the lines below it, so that a saved figure includes the verdicts."""
    line_height = 10
    # A fixed `y` saves Matplotlib from measuring all tick labels again to place the title.
    axes.set_title(textwrap.fill(label, _TITLE_WIDTH), y=1, pad=num_lines * line_height + 10)
    for index, (text, color) in enumerate(lines):
        offset = (0, (num_lines - index - 1) * line_height + 7)
        axes.annotate(text, (0, 1), offset, xycoords="axes fraction", textcoords="offset points", size=7.5, color=color)


def _dot_legend(cells: pd.DataFrame) -> dict[str, Artist]:
    """Build a legend entry for each symbol that appears in a plot of groups."""
    shown = cells.dropna(subset="value")
    is_incomplete = shown["verdict"] == "incomplete"
    entries: dict[str, Artist] = {}
    for source, name in _SOURCE_NAMES.items():
        members = shown[~is_incomplete & (shown["source"] == source)]
        if len(members):
            interval = " (line: 90% interval)" if members["low"].notna().any() else ""
            entries[name + interval] = Line2D([], [], **_dot_style(source, _GRAY))
    if is_incomplete.any():
        entries["partly unobserved"] = Line2D([], [], **_dot_style("hand", _GRAY, is_incomplete=True))
    if shown.loc[~is_incomplete, "censored"].any():
        entries["censored (a trial without a bout)"] = Line2D([], [], **_dot_style("predicted", _GRAY, True))
    if cells.groupby(["label", "group"])["averaged"].count().max() > 1:
        entries["mean ± SEM"] = Line2D([], [], linestyle="", marker="+", markersize=10, color=INK)
    return entries


def _line_legend(cells: pd.DataFrame, groups: Sequence[str]) -> dict[str, Artist]:
    """Build the legend of a time course."""
    sizes = cells.dropna(subset="averaged").groupby("group")["subject"].nunique()
    entries: dict[str, Artist] = {}
    for index, group in enumerate(groups):
        entries[f"{group} (n = {sizes.get(group, 0)})"] = Line2D([], [], **_line_style(index))
    censoring = ", with a bin without a bout counted in full" if cells["censored"].any() else ""
    entries[f"mean ± SEM{censoring}"] = Patch(color=_GRAY, alpha=0.2, linewidth=0)
    return entries


def _panel_grid(num_rows: int, num_columns: int, width: float, above: float, below: float) -> tuple[Figure, list[Axes]]:
    """Create panels of a ``width`` with space ``above`` and ``below`` each, all in inches.

    A constrained layout would triple the time to draw the figure, and the page draws it at every change of a control.
    """
    left = 0.62
    height = 2.1
    size = (num_columns * width, num_rows * (above + height + below))
    figure = Figure(figsize=size, layout="none")  # type: ignore[arg-type]  # Documented, but missing from the stubs.
    total_width, total_height = figure.get_size_inches()
    margins = {
        "left": left / total_width,
        "right": 1 - 0.1 / total_width,
        "top": 1 - above / total_height,
        "bottom": below / total_height,
        "wspace": left / (width - left),
        "hspace": (above + below) / height,
    }
    return figure, list(figure.subplots(num_rows, num_columns, squeeze=False, gridspec_kw=margins).flat)


def _add_legend(figure: Figure, entries: Mapping[str, Artist], num_columns: int) -> None:
    """Extend a figure at the bottom, and put a legend there."""
    legend_height = 0.2 * math.ceil(len(entries) / num_columns) + 0.1
    height = figure.get_figheight()
    figure.set_figheight(height + legend_height)
    for axes in figure.axes:
        left, bottom, width, axes_height = axes.get_position(original=True).bounds
        bottom = (bottom * height + legend_height) / figure.get_figheight()
        axes.set_position((left, bottom, width, axes_height * height / figure.get_figheight()))
    figure.legend(entries.values(), entries.keys(), loc="lower center", ncols=num_columns, fontsize=8)


@styled
def plot_subjects(
    table: pd.DataFrame,
    quantity: Quantity,
    group_by: str | None,
    bin_seconds: float | None,
    agreements: Mapping[str, Sequence[Agreement]],
) -> Figure:
    """Draw the figure of ``StudyResults.plot``.

    Args:
        table: One row per subject, group, class and time bin.
        quantity: What to plot.
        group_by: The column that defines the groups, or None for a single group.
        bin_seconds: The length of the table's time bins, if it has any.
        agreements: For each of the ``MODEL_SOURCES``, the agreement of each class and measure.
    """
    cells = quantity.select(table)
    cells["group"] = table[group_by].replace("", NO_GROUP) if group_by else "all"
    groups = sorted(set(cells["group"]), key=natural_key)
    largest_group = int(cells.groupby("group")["subject"].nunique().max())
    panels = {str(label): panel for label, panel in cells.groupby("label", sort=False)}

    headings = {}
    for label, panel in panels.items():
        plotted = {}
        for source, candidates in agreements.items():
            plotted[source] = [one for one in candidates if one.label == label and one.measure in quantity.measures]
        headings[label] = _heading_lines(panel, plotted)
    num_lines = max(map(len, headings.values()))

    group_width = 1.0 if largest_group <= 12 else 1.8
    panel_width = 3.6 if bin_seconds else max(3.3, min(group_width * len(groups), 3.9 * group_width), 0.3 * len(groups))
    num_rows = math.ceil(len(panels) / max(1, int(11.8 / panel_width)))
    num_columns = math.ceil(len(panels) / num_rows)
    above = 0.2 + 0.14 * num_lines + 0.17 * max(len(textwrap.wrap(label, _TITLE_WIDTH)) for label in panels)
    below = 0.55
    if not bin_seconds and len(groups) > 4:
        below += 0.07 * (min(30, max(map(len, groups))) + 20)
    elif not bin_seconds:
        below += 0.16 * max(len(textwrap.wrap(group, 12)) for group in groups) + 0.16 * cells["censored"].any()
    figure, all_axes = _panel_grid(num_rows, num_columns, panel_width, above, below)
    for axes in all_axes[len(panels) :]:
        axes.remove()

    for index, (axes, (label, panel)) in enumerate(zip(all_axes, panels.items(), strict=False)):
        if bin_seconds:
            _draw_time_course(axes, panel, groups)
        else:
            _draw_groups(axes, panel, groups, largest_group)
            axes.set_xlabel(group_by or "")

        _add_heading(axes, label, headings[label], num_lines)
        is_whole = quantity.column == "bouts" and not bin_seconds
        axes.yaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5, 10], integer=is_whole))
        axes.tick_params(labelsize=9)
        if index % num_columns == 0:
            axes.set_ylabel(quantity.title)

    entries = _line_legend(cells, groups) if bin_seconds else _dot_legend(cells)
    if entries:
        _add_legend(figure, entries, num_columns)
    return figure


@styled
def plot_agreement(comparisons: Sequence[Comparison], colors: Mapping[str, str]) -> Figure:
    """Draw the figure of ``StudyResults.agreement_plot``, with a row per rater and a column per measure.

    Args:
        comparisons: The raters, each of which has ``points``.
        colors: The color of each class.
    """
    all_points = [comparison.points for comparison in comparisons if comparison.points is not None]
    highest = pd.concat(all_points).groupby("measure")[["reference", "other"]].max().max(axis=1)

    figure, all_axes = _panel_grid(len(comparisons), len(MEASURES), 3.0, above=0.35, below=0.55)
    panels = [all_axes[first : first + len(MEASURES)] for first in range(0, len(all_axes), len(MEASURES))]

    styles = {label: series_style(index) | {"color": color} for index, (label, color) in enumerate(colors.items())}
    for comparison, points, row in zip(comparisons, all_points, panels, strict=True):
        for (measure, column), axes in zip(MEASURES.items(), row, strict=True):
            axes.axline((0, 0), slope=1, color="gray", linewidth=0.6)
            size = 5 if points["subject"].nunique() <= 24 else 3
            for label, dots in points[points["measure"] == measure].groupby("label", sort=False):
                style = styles[str(label)] | {"linestyle": "", "markersize": size, "markeredgewidth": 0, "alpha": 0.7}
                axes.plot(dots["reference"], dots["other"], clip_on=False, label="_subjects", **style)

            # The raters share their axes, so that the scatter of the model can be compared with that of a coder.
            limits = (0, 1.05 * highest.get(measure, 0) or 1)
            axes.set(xlim=limits, ylim=limits, aspect=1, title=QUANTITIES[column].title)
            axes.set(xlabel=comparison.raters.reference, ylabel=comparison.raters.other)
            axes.locator_params(nbins=4)
            axes.tick_params(labelsize=9)

    _add_legend(figure, {label: Line2D([], [], linestyle="", **style) for label, style in styles.items()}, 5)
    return figure
