"""Plot of per-class AP differences between two detectors."""

from collections.abc import Sequence
from statistics import fmean

import matplotlib as mpl
from matplotlib.figure import Figure

from pipeline_lib.tasks.detection.comparison import ClassDifference, class_differences
from pipeline_lib.tasks.plotting import COLORS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import Result, TaskResults, runs_by_split
from pipeline_lib.utils.errors import UserError

MAX_BARS = 30


def _differences(first: Result, second: Result) -> list[ClassDifference]:
    """Compare per-class AP, averaged over the common splits. Empty if the results are not comparable."""
    by_class: dict[str, list[ClassDifference]] = {}
    for runs in runs_by_split(first, second):
        first_paths, second_paths = ([run.predictions for run in group] for group in runs)
        try:
            for row in class_differences(first_paths, second_paths, (first.name, second.name)):
                by_class.setdefault(row.name, []).append(row)
        except UserError:
            # The differences table reports the reason.
            return []
    rows = [
        ClassDifference(
            name,
            sum(row.num_boxes for row in group),
            fmean(row.first for row in group),
            fmean(row.second for row in group),
        )
        for name, group in by_class.items()
    ]
    return sorted(rows, key=lambda row: (-row.difference, row.name))


def action_differences(shown: TaskResults) -> Sequence[RenderedPlot]:
    """Plot per-class AP differences as bars, limited to the largest gains and losses."""
    plots = []
    for first, second in shown.pairs:
        rows = _differences(first, second)
        if not any(row.difference for row in rows):
            continue
        half = MAX_BARS // 2
        rows = rows if len(rows) <= MAX_BARS else rows[:half] + rows[-half:]
        values = [100 * row.difference for row in rows]
        with mpl.rc_context(STYLE):
            figure = Figure(figsize=(7.8, 0.8 + 0.27 * len(rows)), layout="constrained")
            axes = figure.subplots()
            axes.grid(axis="x")
            axes.set_axisbelow(True)
            axes.barh(range(len(rows)), values, color=[COLORS[2] if value > 0 else COLORS[5] for value in values])
            axes.set_yticks(range(len(rows)), [f"{row.name} ({row.num_boxes})" for row in rows])
            axes.set_ylim(len(rows) - 0.5, -0.5)
            axes.tick_params(axis="y", length=0)
            axes.set_xlabel("difference in average precision, points")
        label = f"{first.name} − {second.name}"
        caption = f"{label}, average precision per class (number of boxes in parentheses)."
        plots.append(RenderedPlot(figure, f"Average precision per class: {label}", caption))
    return plots


PLOTS = (Plot("action-differences", "actions", "two detectors evaluated on the same keyframes", action_differences),)
