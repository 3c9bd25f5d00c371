"""Plot a measure by group, with one panel per class and one dot per subject."""

import math
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import MaxNLocator
from matplotlib.typing import FillStyleType

from flowdistill.measures.notes import format_error
from flowdistill.measures.validation import VERDICTS
from flowdistill.study.held_out_error import Measure
from pipeline_lib.report.plotting import INK, natural_key, styled

NO_GROUP = "(empty)"
_GROUP_MARKERS = "osDvPX"
_GROUP_LINES = ("-", "--", ":", "-.")
_GRAY = "#5c6675"
_VERDICT_COLORS = {"not validated": "#9a5b00", "unreliable": "#b3261e", "incomplete": "#9a5b00"}
_PREDICTED = ("reliable", "not validated", "unreliable")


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
        cells = table[["label", "subject", "bin_start"]].assign(
            value=table[self.column].astype(float),
            verdict=[max(names, key=VERDICTS.index) for names in verdicts],
            censored=table["latency_censored"].fillna(False).astype(bool) & (self.measures == ("latency",)),
        )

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


def _fill_style(verdict: str) -> FillStyleType:
    """Return the marker fill: full for hand-coded values, half for accepted ones, and hollow otherwise."""
    styles: dict[str, FillStyleType] = {"hand-coded": "full", "accepted": "left"}
    return styles.get(verdict, "none")


def _draw_dots(axes: Axes, cells: pd.DataFrame, color: str, marker: str, size: float) -> None:
    """Draw each cell at its position ``x``, with the interval of a predicted value behind it."""
    axes.vlines(cells["x"], cells["low"], cells["high"], color=color, alpha=0.4, linewidth=1)
    for (verdict, is_censored), dots in cells.groupby(["verdict", "censored"]):
        shape = "^" if is_censored else marker
        axes.plot(
            dots["x"],
            dots["value"],
            linestyle="",
            marker="x" if verdict == "incomplete" else shape,
            markersize=size,
            markeredgewidth=1.1,
            fillstyle=_fill_style(str(verdict)),
            color=color,
            clip_on=False,
            zorder=3,
            label="_subjects",
        )


def _spread(cells: pd.DataFrame) -> pd.Series:
    """Space the subjects of each time bin evenly between -0.5 and 0.5, so that equal values stay visible."""
    bins = cells.groupby("bin_start")["value"]
    return (bins.cumcount() + 0.5) / bins.transform("size") - 0.5


def _draw_groups(axes: Axes, cells: pd.DataFrame, groups: Sequence[str], color: str) -> None:
    """Draw the groups side by side. Each tick label counts the subjects that are shown, censored or left out."""
    is_crowded = len(groups) > 4
    tick_labels = []
    for position, group in enumerate(groups):
        members = cells[cells["group"] == group]
        shown = members.dropna(subset="value")
        _draw_dots(axes, shown.assign(x=position - 0.08 + 0.5 * _spread(shown)), color, "o", size=6)
        if len(shown) > 1:
            values = shown["value"]
            bar_style: dict[str, Any] = {"marker": "_", "markersize": 12, "linewidth": 1, "capsize": 2.5, "color": INK}
            axes.errorbar(position + 0.28, values.mean(), np.asarray(values.sem()), **bar_style)

        lines = [textwrap.fill(group, 30 if is_crowded else 12), f"n = {len(shown)}"]
        if len(shown) < len(members):
            lines[-1] += f" of {len(members)}"
        if shown["censored"].any():
            lines.append(f"{shown['censored'].sum()} censored")
        tick_labels.append((", " if is_crowded else "\n").join(lines))

    axes.set_xticks(range(len(groups)), tick_labels, rotation=90 if is_crowded else 0)
    axes.set_xlim(-0.55, len(groups) - 0.45)


def _group_style(index: int) -> dict:
    """Return the marker and line style of a group. Color is reserved for the class."""
    marker = _GROUP_MARKERS[index % len(_GROUP_MARKERS)]
    return {"marker": marker, "markersize": 3.5, "linestyle": _GROUP_LINES[index % len(_GROUP_LINES)], "color": INK}


def _draw_time_course(axes: Axes, cells: pd.DataFrame, groups: Sequence[str], color: str, bin_seconds: float) -> None:
    """Draw a line through the means of each group. Groups are offset horizontally within each time bin."""
    width = 0.7 * bin_seconds / len(groups)
    for index, group in enumerate(groups):
        shown = cells[cells["group"] == group].dropna(subset="value")
        offset = bin_seconds / 2 + width * (index - (len(groups) - 1) / 2)
        style = _group_style(index)
        positions = shown["bin_start"] + offset + 0.7 * width * _spread(shown)
        _draw_dots(axes, shown.assign(x=positions), color, style["marker"], size=4)

        bins = shown.groupby("bin_start")["value"].agg(["mean", "sem"])
        axes.errorbar(bins.index + offset, bins["mean"], bins["sem"].fillna(0), linewidth=1, zorder=4, **style)

    num_bins = cells["bin_start"].nunique()
    axes.set_xticks(bin_seconds * np.arange(0, num_bins + 1, math.ceil(num_bins / 6)))
    axes.set(xlim=(0, num_bins * bin_seconds), xlabel="Time in trial (s)")


def _add_heading(axes: Axes, label: str, cells: pd.DataFrame, errors: pd.DataFrame) -> None:
    """Add a panel title with the class, the verdict and the held-out error, so that a saved figure includes them."""
    verdict = max(cells["verdict"], key=VERDICTS.index)
    lines = [{"accepted": "Hand-coded or accepted", "incomplete": "Partly unscored"}.get(verdict, "Hand-coded"), ""]
    predicted = cells[cells["verdict"].isin(_PREDICTED)]
    if len(predicted):
        verdict = max(predicted["verdict"], key=VERDICTS.index)
        lines[0] = f"Predictions: {verdict}"
    if predicted["bias"].notna().any():
        lines[1] = format_error(*errors[["measure", "bias", "loa_low", "loa_high"]].iloc[0]) + " per trial"

    axes.set_title(textwrap.fill(label, 26), pad=32)
    color = _VERDICT_COLORS.get(verdict, _GRAY)
    placement: dict[str, Any] = {"xycoords": "axes fraction", "textcoords": "offset points", "verticalalignment": "top"}
    axes.annotate("\n".join(lines), (0, 1), (0, 27), fontsize=7.5, color=color, **placement)


def _legend_entries(cells: pd.DataFrame, time_courses: Sequence[str]) -> dict[str, Line2D]:
    """Build a legend entry for each symbol that appears in the figure."""

    def symbol(marker: str, verdict: str = "") -> Line2D:
        return Line2D([], [], linestyle="", marker=marker, fillstyle=_fill_style(verdict), color=_GRAY)

    verdicts = set(cells.dropna(subset="value")["verdict"])
    entries = {}
    if "hand-coded" in verdicts:
        entries["hand-coded"] = symbol("o", "hand-coded")
    if "accepted" in verdicts:
        entries["includes accepted suggestions"] = symbol("o", "accepted")
    if verdicts.intersection(_PREDICTED):
        interval = " (line: 90% interval)" if cells["low"].notna().any() else ""
        entries[f"includes predictions{interval}"] = symbol("o")
    if "incomplete" in verdicts:
        entries["partly unscored"] = symbol("x")
    if cells["censored"].any():
        entries["censored (a trial or bin without a bout)"] = symbol("^")

    for index, group in enumerate(time_courses):
        entries[f"{group}: mean ± SEM"] = Line2D([], [], linewidth=1, **_group_style(index))
    if not time_courses and cells.groupby(["label", "group"])["value"].count().max() > 1:
        entries["mean ± SEM"] = Line2D([], [], linestyle="", marker="+", markersize=10, color=INK)
    return entries


@styled
def plot_subjects(
    table: pd.DataFrame,
    quantity: Quantity,
    group_by: str | None,
    bin_seconds: float | None,
    colors: Mapping[str, str],
    validation: pd.DataFrame,
) -> Figure:
    """Draw the figure of ``StudyResults.plot``.

    Args:
        table: One row per subject, group, class and time bin.
        quantity: What to plot.
        group_by: The column that defines the groups, or None for a single group.
        bin_seconds: The length of the table's time bins, if it has any.
        colors: The color of each class.
        validation: The result of ``StudyResults.validation``.
    """
    cells = quantity.select(table)
    cells["group"] = table[group_by].replace("", NO_GROUP) if group_by else "all subjects"
    groups = sorted(set(cells["group"]), key=natural_key)
    labels = cells["label"].unique()

    panel_width = 3.4 if bin_seconds else max(2.9, min(1.0 * len(groups), 3.9), 0.3 * len(groups))
    num_rows = math.ceil(len(labels) / max(1, int(11.8 / panel_width)))
    num_columns = math.ceil(len(labels) / num_rows)
    panel_height = 4.4 if len(groups) > 4 and not bin_seconds else 2.9
    figure = Figure(figsize=(max(3.6, panel_width * num_columns), panel_height * num_rows + 0.5))

    for index, label in enumerate(labels):
        axes = figure.add_subplot(num_rows, num_columns, index + 1)
        panel = cells[cells["label"] == label]
        if bin_seconds:
            _draw_time_course(axes, panel, groups, colors[label], bin_seconds)
        else:
            _draw_groups(axes, panel, groups, colors[label])
            axes.set_xlabel(group_by or "")

        is_plotted = (validation["label"] == label) & validation["measure"].isin(quantity.measures)
        _add_heading(axes, label, panel, validation[is_plotted])
        highest = panel[["value", "high"]].max().max()
        axes.set_ylim(0, 1.08 * highest if highest > 0 else 1)
        axes.yaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5, 10], integer=quantity.column == "bouts"))
        axes.tick_params(labelsize=9)
        if index % num_columns == 0:
            axes.set_ylabel(quantity.title)

    entries = _legend_entries(cells, groups if bin_seconds else ())
    if entries:
        figure.legend(entries.values(), entries.keys(), loc="outside lower center", ncols=num_columns, fontsize=8)
    return figure
