"""How trainings went: losses, errors on training and validation videos (R(2+1)D, Figure 3), the k-NN monitor."""

from collections.abc import Mapping, Sequence

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from pipeline_lib.reporting.collect import Curve
from pipeline_lib.reporting.drawings.material import Material
from pipeline_lib.tasks.drawing import COLORS, STYLE, Drawing, Drawn

SHARES = ("top1", "validation_top1", "knn_top1", "positive")
"""What a log holds beside losses: shares, which have drawings of their own, and a cosine."""
VALIDATION = "validation_loss"
DASHES = ("-", "--", ":", "-.")
"""Of the lines after the last color, which begin again with the first one."""
LEAST_RANGE = 3
"""Runs of one experiment from which on a mean and a range are drawn, because so many lines hide each other."""


def smoothed(values: np.ndarray, window: int) -> np.ndarray:
    """Centered moving mean that ignores NaN and shrinks at the ends."""
    if window <= 1 or len(values) <= 2:
        return values
    half = window // 2
    with np.errstate(invalid="ignore"):
        result = [
            np.nanmean(piece) if np.isfinite(piece := values[max(0, i - half) : i + half + 1]).any() else np.nan
            for i in range(len(values))
        ]
    return np.array(result)


def _window(num_points: int) -> int:
    """Points that the mean of a line of so many takes."""
    return max(1, num_points // 25)


def _draw_curve(axes: Axes, curve: Curve, name: str, color: str, label: str, dash: str = "-") -> None:
    there = np.isfinite(curve.values[name])
    steps, values = curve.steps[there], curve.values[name][there]
    if name.startswith("validation_"):
        # Few checks, each of many videos: dots, and no mean.
        axes.plot(steps, values, dash, marker=".", color=color, linewidth=1.2, markersize=6, label=label)
        return
    window = _window(len(values))
    if window > 1:
        axes.plot(steps, values, color=color, alpha=0.25, linewidth=0.8)
    axes.plot(steps, smoothed(values, window), dash, color=color, linewidth=1.6, label=label)


def _draw_runs(axes: Axes, runs: Sequence[Curve], name: str, color: str, dash: str) -> None:
    """A line per run; from ``LEAST_RANGE`` runs on, their mean and a band from the lowest to the highest of them."""
    if len(runs) < LEAST_RANGE:
        for run in runs:
            _draw_curve(axes, run, name, color, "_", dash)
        return
    logged = [run.logged(name) for run in runs]
    steps = [step for step in logged[0] if all(step in run for run in logged)]
    values = np.array([[run[step] for step in steps] for run in logged])
    window = 1 if name.startswith("validation_") else _window(len(steps))
    smooth = np.array([smoothed(run, window) for run in values])
    axes.fill_between(steps, smooth.min(axis=0), smooth.max(axis=0), color=color, alpha=0.13, linewidth=0)
    _draw_curve(axes, Curve(np.array(steps), {name: values.mean(axis=0)}), name, color, "_", dash)


def _num_points(curve: Curve, part: str) -> int:
    return int(np.isfinite(curve.values[part]).sum()) if part in curve.values else 0


def _is_total(run: Curve, name: str) -> bool:
    values = run.values
    return {name, "total"} <= values.keys() and np.array_equal(values[name], values["total"], equal_nan=True)


def _losses(runs: Sequence[Curve]) -> list[str]:
    """The losses of an experiment that make a line, the whole first and that of the validation last.

    A single point makes none: a training of a few steps has only one line in its log. A part that is the whole loss
    would lie over its line.
    """
    names = dict.fromkeys(name for run in runs for name in run.values if name not in ("rate", *SHARES))
    drawn = [name for name in names if "time" not in name and max(_num_points(run, name) for run in runs) > 1]
    drawn = [name for name in drawn if name == "total" or not all(_is_total(run, name) for run in runs)]
    return sorted(drawn, key=lambda name: (name == VALIDATION, name != "total", name))


def losses(curves: Mapping[str, Sequence[Curve]]) -> list[Drawn]:
    """One panel per experiment: the loss and its parts over the steps, every run of it, and the validation's loss.

    An experiment whose log has not two lines has no panel.
    """
    shown = {name: parts for name, runs in curves.items() if (parts := _losses(runs))}
    names = list(shown)
    if not names:
        return []
    columns = min(3, max(1, len(names)))
    rows = -(-len(names) // columns)
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(3.9 * columns, 2.6 * rows), layout=ConstrainedLayoutEngine(h_pad=0.12, w_pad=0.08))
        grid = figure.subplots(rows, columns, squeeze=False)
        for position, axes in enumerate(grid.flat):
            if position >= len(names):
                axes.set_visible(False)
                continue
            name = names[position]
            axes.set_title(name, pad=8)
            axes.grid(axis="y")
            parts = shown[name]
            labels = {"total": "loss", VALIDATION: "validation"}
            for number, part in enumerate(parts):
                for repeat, curve in enumerate(curves[name]):
                    if part in curve.values:
                        label = labels.get(part, part) if repeat == 0 else "_"
                        color = COLORS[5] if part == VALIDATION else COLORS[number % len(COLORS)]
                        _draw_curve(axes, curve, part, color, label)
            axes.set_xlabel("step")
            axes.set_ylim(bottom=0)
            # Space above the lines for the legend, which a single line does not need.
            axes.set_ylim(top=(1.3 if len(parts) > 1 else 1.08) * axes.get_ylim()[1])
            if len(parts) > 1:
                axes.legend(loc="upper center", ncols=min(3, len(parts)), handlelength=1.2, columnspacing=1.2)
    has_validation = any(VALIDATION in parts for parts in shown.values())
    dots = " Dots: the loss on the validation list, without a teacher's part." if has_validation else ""
    title = "Training loss over the steps, a panel per experiment"
    return [Drawn(figure, title, f"The loss and its parts as logged, and their moving mean.{dots}")]


def _over_steps(
    curves: Mapping[str, Sequence[Curve]], quantities: Mapping[str, str], are_errors: bool = False
) -> Figure | None:
    """Shares over the steps, a panel per quantity that is logged at two steps, with the runs of every experiment.

    Args:
        curves: logs by experiment.
        quantities: name in the log, a share in [0, 1] → title of the panel.
        are_errors: draw what is missing to 1.
    """
    panels = {
        quantity: title
        for quantity, title in quantities.items()
        if any(_num_points(run, quantity) > 1 for runs in curves.values() for run in runs)
    }
    if not panels:
        return None
    shown = [name for name, runs in curves.items() if any(_num_points(run, one) > 1 for run in runs for one in panels)]
    legend_rows = -(-len(shown) // 4)
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(3.9 * (1 + len(panels)), 3.0 + 0.2 * legend_rows), layout="constrained")
        grid = figure.subplots(1, len(panels), sharex=True, sharey=True, squeeze=False)[0]
        for axes, (quantity, title) in zip(grid, panels.items(), strict=True):
            axes.set_title(title)
            axes.grid(axis="y")
            axes.set_xlabel("step")
            for number, name in enumerate(shown):
                color, dash = COLORS[number % len(COLORS)], DASHES[number // len(COLORS) % len(DASHES)]
                runs = []
                for run in curves[name]:
                    if _num_points(run, quantity):
                        share = run.values[quantity]
                        values = {quantity: 100 * (1 - share if are_errors else share)}
                        runs.append(Curve(run.steps, values))
                _draw_runs(axes, runs, quantity, color, dash)
                # An empty line names the experiment once, also where it is drawn in the other panel alone.
                if axes is grid[0]:
                    axes.plot([], [], dash, color=color, linewidth=1.6, label=name)
        grid[0].set_ylim(0, 101)
        grid[0].set_ylabel("error, %" if are_errors else "recognized, %")
        figure.legend(loc="outside lower center", ncols=min(4, len(shown)))
    return figure


def errors(curves: Mapping[str, Sequence[Curve]]) -> list[Drawn]:
    """The error on training clips and on validation videos, side by side."""
    panels = {"top1": "training clips", "validation_top1": "validation videos"}
    figure = _over_steps(curves, panels, are_errors=True)
    if figure is None:
        return []
    caption = (
        "Share of the training clips, and of the videos of the validation list, that are taken for another class; of "
        "detectors the share of people. The validation is judged on the way, on one central clip of each video or of a "
        "fixed part of them, so that it is only near the results above."
    )
    if any(len(runs) >= LEAST_RANGE for runs in curves.values()):
        caption += f" Of {LEAST_RANGE} runs and more: their mean, and the range from the lowest to the highest."
    return [Drawn(figure, "Training and validation error over the steps", caption)]


def neighbors(curves: Mapping[str, Sequence[Curve]]) -> list[Drawn]:
    """The k-NN monitor of a pre-training without labels."""
    figure = _over_steps(curves, {"knn_top1": "training clips, k-NN"})
    if figure is None:
        return []
    caption = (
        "Pre-training without labels, watched from outside: the share of training clips whose class the most similar "
        "clips of other videos in the memory bank vote for."
    )
    return [Drawn(figure, "k-NN accuracy on training clips over the steps", caption)]


DRAWINGS: tuple[Drawing[Material], ...] = (
    Drawing("losses", "training", "a training log of at least two lines", lambda given: losses(given.report.curves)),
    Drawing(
        "errors",
        "training",
        "a training with a classifier whose log has at least two lines",
        lambda given: errors(given.report.curves),
    ),
    Drawing(
        "neighbors", "training", "a pre-training with a k-NN monitor", lambda given: neighbors(given.report.curves)
    ),
)
