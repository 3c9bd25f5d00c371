"""Plots of training curves, and of the differences between experiments during and after training."""

from collections.abc import Mapping, Sequence

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from pipeline_lib.report.collect import Curve
from pipeline_lib.report.compare import Comparison, PlotInputs, pair_labels
from pipeline_lib.tasks.differences import MIN_RUNS, Difference
from pipeline_lib.tasks.plotting import COLORS, INK, MIN_POINTS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import Column


def draw_differences(material: PlotInputs) -> list[RenderedPlot]:
    """Plot each difference with its 95% CI, one figure per metric."""
    comparable = [entry for entry in material.comparisons if entry.difference is not None]
    columns = dict.fromkeys(entry.column for entry in comparable)
    rows = {column: [entry for entry in comparable if entry.column == column] for column in columns}
    return [_of_column(column, entries) for column, entries in rows.items() if len(entries) >= MIN_POINTS]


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


DIFFERENCES = Plot("differences", "differences", "three pairs of experiments that are compared", draw_differences)


RECOGNIZED = "validation_top1"
GAP_COLUMNS = 3


def leads(first: Sequence[Curve], second: Sequence[Curve]) -> dict[int, Difference]:
    """Return step → difference in validation top-1 accuracy (first − second), in [−1, 1].

    Runs are paired by split and seed. Logs have no per-video results, so the CI covers only run-to-run variance. The
    result is empty unless every common split has ``MIN_RUNS`` pairs and all runs were validated at the same steps,
    because schedules of different lengths have different learning rates at a given step.
    """
    first_logs, second_logs = (
        {(run.split, run.seed): run.logged(RECOGNIZED) for run in runs} for runs in (first, second)
    )
    pairs = sorted(first_logs.keys() & second_logs.keys())
    splits = [[pair for pair in pairs if pair[0] == split] for split in sorted({split for split, _ in pairs})]
    schedules = {tuple(runs[pair]) for runs in (first_logs, second_logs) for pair in pairs}
    if len(schedules) != 1 or min(map(len, splits)) < MIN_RUNS:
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
        if len(gaps := leads(curves.get(first.name, []), curves.get(second.name, []))) >= MIN_POINTS
    }
    if not panels:
        return []
    columns = min(GAP_COLUMNS, len(panels))
    rows = -(-len(panels) // columns)
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(3.9 * columns, 2.8 * rows), layout="constrained")
        grid = figure.subplots(rows, columns, sharey=True, squeeze=False)
        for axes, (title, gaps) in zip(grid.flat, panels.items(), strict=False):
            # With few runs the t interval can exceed the possible range.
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
    "leads", "differences", "two compared experiments with validation curves of three equal seeds", draw_learning_gap
)


NON_LOSSES = ("top1", "validation_top1", "knn_top1", "positive")
"""Logged quantities that are not losses: accuracies, which are plotted separately, and a cosine similarity."""
VALIDATION = "validation_loss"
DASHES = ("-", "--", ":", "-.")
"""Line styles, advanced each time the colors wrap around."""
MIN_BAND_RUNS = 3
"""With at least this many runs, plot the mean and range instead of overlapping lines."""


def smoothed(values: np.ndarray, window: int) -> np.ndarray:
    """Compute a centered moving average that ignores NaN and shrinks the window at the ends."""
    if window <= 1 or len(values) <= 2:
        return values
    half = window // 2
    with np.errstate(invalid="ignore"):
        result = [
            np.nanmean(span) if np.isfinite(span := values[max(0, i - half) : i + half + 1]).any() else np.nan
            for i in range(len(values))
        ]
    return np.array(result)


def _window(num_points: int) -> int:
    """Return the smoothing window for a curve of this length."""
    return max(1, num_points // 25)


def _plot_curve(axes: Axes, curve: Curve, name: str, color: str, label: str, dash: str = "-") -> None:
    finite = np.isfinite(curve.values[name])
    steps, values = curve.steps[finite], curve.values[name][finite]
    if name.startswith("validation_"):
        # Validation points are few and not noisy, so mark them and skip smoothing.
        axes.plot(steps, values, dash, marker=".", color=color, linewidth=1.2, markersize=6, label=label)
        return
    window = _window(len(values))
    if window > 1:
        axes.plot(steps, values, color=color, alpha=0.25, linewidth=0.8)
    axes.plot(steps, smoothed(values, window), dash, color=color, linewidth=1.6, label=label)


def _plot_runs(axes: Axes, runs: Sequence[Curve], name: str, color: str, dash: str) -> None:
    """Plot one line per run or, with at least ``MIN_BAND_RUNS`` runs, their mean and min-max band."""
    if len(runs) < MIN_BAND_RUNS:
        for run in runs:
            _plot_curve(axes, run, name, color, "_", dash)
        return
    logged = [run.logged(name) for run in runs]
    steps = [step for step in logged[0] if all(step in run for run in logged)]
    values = np.array([[run[step] for step in steps] for run in logged])
    window = 1 if name.startswith("validation_") else _window(len(steps))
    smooth = np.array([smoothed(run, window) for run in values])
    axes.fill_between(steps, smooth.min(axis=0), smooth.max(axis=0), color=color, alpha=0.13, linewidth=0)
    _plot_curve(axes, Curve(np.array(steps), {name: values.mean(axis=0)}), name, color, "_", dash)


def _num_points(curve: Curve, part: str) -> int:
    return int(np.isfinite(curve.values[part]).sum()) if part in curve.values else 0


def _is_total(run: Curve, name: str) -> bool:
    values = run.values
    return {name, "total"} <= values.keys() and np.array_equal(values[name], values["total"], equal_nan=True)


def _losses(runs: Sequence[Curve]) -> list[str]:
    """Return the losses to plot, total first and validation last, without single points or copies of the total."""
    names = dict.fromkeys(name for run in runs for name in run.values if name not in ("lr", *NON_LOSSES))
    plotted = [
        name for name in names if "time" not in name and max(_num_points(run, name) for run in runs) >= MIN_POINTS
    ]
    plotted = [name for name in plotted if name == "total" or not all(_is_total(run, name) for run in runs)]
    return sorted(plotted, key=lambda name: (name == VALIDATION, name != "total", name))


def losses(curves: Mapping[str, Sequence[Curve]]) -> list[RenderedPlot]:
    """Plot the total loss, its terms and the validation loss of all runs, one panel per experiment.

    Experiments with too few log entries are skipped.
    """
    panels = {name: terms for name, runs in curves.items() if (terms := _losses(runs))}
    names = list(panels)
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
            terms = panels[name]
            labels = {"total": "loss", VALIDATION: "validation"}
            for i, term in enumerate(terms):
                for repeat, curve in enumerate(curves[name]):
                    if term in curve.values:
                        label = labels.get(term, term) if repeat == 0 else "_"
                        color = COLORS[5] if term == VALIDATION else COLORS[i % len(COLORS)]
                        _plot_curve(axes, curve, term, color, label)
            axes.set_xlabel("step")
            axes.set_ylim(bottom=0)
            # Leave headroom for the legend if there is one.
            axes.set_ylim(top=(1.3 if len(terms) > 1 else 1.08) * axes.get_ylim()[1])
            if len(terms) > 1:
                axes.legend(loc="upper center", ncols=min(3, len(terms)), handlelength=1.2, columnspacing=1.2)
    has_validation = any(VALIDATION in terms for terms in panels.values())
    dots = " Dots: cross-entropy on the validation videos." if has_validation else ""
    title = "Training loss by experiment"
    return [RenderedPlot(figure, title, f"The logged loss and its terms, with their moving averages.{dots}")]


def _over_steps(
    curves: Mapping[str, Sequence[Curve]], quantities: Mapping[str, str], are_errors: bool = False
) -> Figure | None:
    """Plot logged accuracies (or errors) in percent. ``quantities`` maps log keys to panel titles."""
    panels = {
        quantity: title
        for quantity, title in quantities.items()
        if any(_num_points(run, quantity) >= MIN_POINTS for runs in curves.values() for run in runs)
    }
    if not panels:
        return None
    names = [
        name
        for name, runs in curves.items()
        if any(_num_points(run, key) >= MIN_POINTS for run in runs for key in panels)
    ]
    legend_rows = -(-len(names) // 4)
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(3.9 * (1 + len(panels)), 3.0 + 0.2 * legend_rows), layout="constrained")
        grid = figure.subplots(1, len(panels), sharex=True, sharey=True, squeeze=False)[0]
        for axes, (quantity, title) in zip(grid, panels.items(), strict=True):
            axes.set_title(title)
            axes.grid(axis="y")
            axes.set_xlabel("step")
            for i, name in enumerate(names):
                color, dash = COLORS[i % len(COLORS)], DASHES[i // len(COLORS) % len(DASHES)]
                runs = []
                for run in curves[name]:
                    if _num_points(run, quantity):
                        accuracy = run.values[quantity]
                        values = {quantity: 100 * (1 - accuracy if are_errors else accuracy)}
                        runs.append(Curve(run.steps, values))
                _plot_runs(axes, runs, quantity, color, dash)
                # An empty line adds one legend entry, even if the experiment appears only in another panel.
                if axes is grid[0]:
                    axes.plot([], [], dash, color=color, linewidth=1.6, label=name)
        grid[0].set_ylim(0, 100)
        grid[0].set_ylabel("error, %" if are_errors else "top-1, %")
        figure.legend(loc="outside lower center", ncols=min(4, len(names)))
    return figure


def errors(curves: Mapping[str, Sequence[Curve]]) -> list[RenderedPlot]:
    """Plot the error on training clips and on validation videos side by side."""
    panels = {"top1": "training clips", "validation_top1": "validation videos"}
    figure = _over_steps(curves, panels, are_errors=True)
    if figure is None:
        return []
    caption = "Top-1 error during training."
    if len(figure.axes) > 1:
        caption += " Validation uses one center clip per video, so it only approximates the results above."
    if any(len(runs) >= MIN_BAND_RUNS for runs in curves.values()):
        caption += f" With {MIN_BAND_RUNS} or more runs: the mean and the min–max range."
    return [RenderedPlot(figure, "Training and validation error", caption)]


def neighbors(curves: Mapping[str, Sequence[Curve]]) -> list[RenderedPlot]:
    """Plot the k-NN monitor of self-supervised pretraining."""
    figure = _over_steps(curves, {"knn_top1": "training clips, k-NN"})
    if figure is None:
        return []
    caption = (
        "k-NN monitor for self-supervised pretraining: accuracy on training clips, by a vote of the most similar "
        "clips from other videos in the memory bank."
    )
    return [RenderedPlot(figure, "k-NN accuracy on training clips", caption)]


PLOTS: tuple[Plot[PlotInputs], ...] = (
    Plot("losses", "training", "a training log of at least three lines", lambda inputs: losses(inputs.report.curves)),
    Plot(
        "errors",
        "training",
        "a training with a classifier whose log has at least three lines",
        lambda inputs: errors(inputs.report.curves),
    ),
    Plot("neighbors", "training", "a pre-training with a k-NN monitor", lambda inputs: neighbors(inputs.report.curves)),
)
