"""Drawings of detectors alone: which actions one finds better than another."""

from collections.abc import Sequence
from statistics import fmean

import matplotlib as mpl
from matplotlib.figure import Figure

from pipeline_lib.errors import UserError
from pipeline_lib.tasks.detection.comparison import ClassDifference, class_differences
from pipeline_lib.tasks.drawing import COLORS, STYLE, Drawing, Drawn
from pipeline_lib.tasks.results import Result, TaskResults, runs_by_split

MAX_BARS = 30


def _differences(first: Result, second: Result) -> list[ClassDifference]:
    """Average precisions of both, the mean over the splits that both have; none if they judged other keyframes."""
    found: dict[str, list[ClassDifference]] = {}
    for runs in runs_by_split(first, second):
        ours, theirs = ([run.predictions for run in own] for own in runs)
        try:
            for row in class_differences(ours, theirs, (first.name, second.name)):
                found.setdefault(row.name, []).append(row)
        except UserError:
            # The table of differences says why.
            return []
    rows = [
        ClassDifference(
            name, sum(row.num_boxes for row in own), fmean(row.first for row in own), fmean(row.second for row in own)
        )
        for name, own in found.items()
    ]
    return sorted(rows, key=lambda row: (-row.difference, row.name))


def action_differences(shown: TaskResults) -> Sequence[Drawn]:
    """A bar per class, as long as the difference; of many classes the largest gains and losses."""
    drawn = []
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
            axes.set_xlabel("difference of the average precision, points")
        label = f"{first.name} − {second.name}"
        caption = f"{label}, average precision per class; in brackets the number of its boxes."
        drawn.append(Drawn(figure, f"Average precision per class: {label}", caption))
    return drawn


DRAWINGS = (
    Drawing("action-differences", "actions", "two detectors that judged the same keyframes", action_differences),
)
