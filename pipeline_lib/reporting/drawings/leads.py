"""Differences between experiments over the steps, which tell "learns sooner" from "ends higher"."""

from collections.abc import Sequence

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from pipeline_lib.reporting.collect import Curve
from pipeline_lib.reporting.drawings.material import Material
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.drawing import COLORS, INK, STYLE, Drawing, Drawn

RECOGNIZED = "validation_top1"
COLUMNS = 3


def leads(first: Sequence[Curve], second: Sequence[Curve]) -> dict[int, Difference]:
    """Step → the share of validation videos that the first recognizes minus the second's, in [−1, 1].

    Runs are paired by split and seed. A log has no single videos, so the interval is over the training runs alone.
    Empty unless every common split has two pairs, and all were judged at the same steps: schedules of different
    lengths have different rates at one step.
    """
    ours, theirs = ({(run.split, run.seed): run.logged(RECOGNIZED) for run in runs} for runs in (first, second))
    pairs = sorted(ours.keys() & theirs.keys())
    splits = [[pair for pair in pairs if pair[0] == split] for split in sorted({split for split, _ in pairs})]
    schedules = {tuple(runs[pair]) for runs in (ours, theirs) for pair in pairs}
    if len(schedules) != 1 or min(map(len, splits)) < 2:
        return {}

    def of_split(own: Sequence[tuple[int, int]], step: int) -> Difference:
        one, other = (np.array([runs[pair][step] for pair in own]) for runs in (ours, theirs))
        return Difference.of_runs(one, other, draws=np.array([one.mean() - other.mean()]), num_videos=0)

    return {step: Difference.of_splits([of_split(own, step) for own in splits]) for step in schedules.pop()}


def draw(material: Material) -> list[Drawn]:
    """A panel for each compared pair that has several runs with validation curves."""
    curves = material.report.curves
    shown = {
        f"{first.name}\n− {second.name}": found
        for first, second in material.pairs
        if len(found := leads(curves.get(first.name, []), curves.get(second.name, []))) > 1
    }
    if not shown:
        return []
    columns = min(COLUMNS, len(shown))
    rows = -(-len(shown) // columns)
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(3.9 * columns, 2.8 * rows), layout="constrained")
        grid = figure.subplots(rows, columns, sharey=True, squeeze=False)
        for axes, (title, found) in zip(grid.flat, shown.items(), strict=False):
            # Student's interval of two runs may be wider than any difference of shares can be.
            low, mean, high = 100 * np.clip([[one.low, one.mean, one.high] for one in found.values()], -1, 1).T
            axes.fill_between(list(found), low, high, color=COLORS[0], alpha=0.2, linewidth=0)
            axes.plot(list(found), mean, ".-", color=COLORS[0], linewidth=1.6)
            axes.axhline(0, color=INK, linewidth=0.8)
            axes.grid(axis="y")
            axes.set(title=title, xlabel="step")
        for axes in grid[:, 0]:
            axes.set_ylabel("percentage points")
        for axes in grid.flat[len(shown) :]:
            axes.set_visible(False)
    caption = (
        "How many more of the validation videos the first recognizes on the way. A lead that shrinks to nothing means "
        "that it learns sooner and ends no higher. The band is each step's 95 % interval over the training runs alone, "
        "paired by split and seed."
    )
    return [Drawn(figure, "Differences over the steps", caption)]


DRAWING = Drawing("leads", "differences", "two compared experiments with validation curves of two equal seeds", draw)
