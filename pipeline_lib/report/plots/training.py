"""Plots of training curves."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import pandas as pd
from matplotlib.axes import Axes

from pipeline_lib.report.collect import Report, TrainingLog
from pipeline_lib.report.plots import Plot
from pipeline_lib.report.plotting import COLORS, MIN_POINTS, RenderedPlot, add_legend, panel_figure, styled
from pipeline_lib.report.results import group_by

Logs: TypeAlias = Mapping[str, Sequence[TrainingLog]]
"""Experiment → the training log of each replicate."""

TRAINING_ACCURACIES = {
    "top1": "training clips",
    "teacher_top1": "the teacher, on its student's training clips",
    "knn_top1": "training clips, k-NN",
}
"""Logged accuracy → the title of its panel."""
VALIDATION_TOP1 = "validation_top1"
VALIDATION_VIDEOS = "validation_videos"
NON_LOSSES = (
    *TRAINING_ACCURACIES,
    VALIDATION_TOP1,
    VALIDATION_VIDEOS,
    "lr",
    "grad_norm",
    "positive",
    "negative",
    "spread",
)
"""Logged quantities that are not losses. The last three describe MoDist's embeddings."""
VALIDATION = "validation_loss"
DASHES = ("-", "--", ":", "-.")
"""Line styles, advanced each time the colors wrap around."""
MIN_BAND_REPLICATES = 3
"""With at least this many replicates, plot the mean and range instead of overlapping lines."""
MIN_SMOOTHED = 50
"""Curves of fewer points are not smoothed."""


def smoothed(curve: pd.Series) -> pd.Series:
    """Compute a centered moving average whose window grows with the curve's length and shrinks at the ends."""
    return curve.rolling(len(curve) // MIN_SMOOTHED * 2 + 1, center=True, min_periods=1).mean()


def _plot_replicates(axes: Axes, replicates: Sequence[pd.Series], name: str, label: str, index: int) -> None:
    """Plot one line per replicate or, with at least ``MIN_BAND_REPLICATES`` replicates, their mean and min-max band.

    ``index`` selects the color and the line style.
    """
    dash = DASHES[index // len(COLORS) % len(DASHES)]
    style: dict[str, Any] = {"color": COLORS[index % len(COLORS)], "linestyle": dash}
    # Validation points are few and not noisy, so mark them and skip smoothing.
    is_validation = name.startswith("validation_")
    lines = [replicate if is_validation else smoothed(replicate) for replicate in replicates]
    if len(replicates) >= MIN_BAND_REPLICATES:
        band = pd.concat(lines, axis=1, join="inner")
        axes.fill_between(band.index, band.min(axis=1), band.max(axis=1), color=style["color"], alpha=0.13, linewidth=0)
        lines = [band.mean(axis=1)]
    elif not is_validation:
        for replicate in replicates:
            axes.plot(replicate, alpha=0.25, linewidth=0.8, **style)
    for line in lines:
        axes.plot(line, marker="." if is_validation else "", label=label, **style)


def _has_curve(replicates: Sequence[TrainingLog], name: str) -> bool:
    return any(len(replicate.get(name, ())) >= MIN_POINTS for replicate in replicates)


def _loss_terms(replicates: Sequence[TrainingLog]) -> list[str]:
    """Return the losses to plot, total first and validation last, without single points or copies of the total."""
    terms = []
    for name in {
        name for replicate in replicates for name in replicate if name not in NON_LOSSES and "time" not in name
    }:
        is_copy = name != "total" and all(
            {name, "total"} <= replicate.keys() and replicate[name].equals(replicate["total"])
            for replicate in replicates
        )
        if _has_curve(replicates, name) and not is_copy:
            terms.append(name)
    return sorted(terms, key=lambda name: (name == VALIDATION, name != "total", name))


@styled
def losses(logs: Logs, unit: str = "video") -> list[RenderedPlot]:
    """Plot each replicate's total loss, loss terms and validation loss, one panel per experiment that has a curve."""
    terms_by_name = {name: _loss_terms(replicates) for name, replicates in logs.items()}
    panels = {name: terms for name, terms in terms_by_name.items() if terms}
    if not panels:
        return []
    all_terms = list(dict.fromkeys(term for terms in panels.values() for term in terms))
    figure = panel_figure((3.9, 2.6), len(panels), max_columns=3, xlabel="step")
    for axes, (name, terms) in zip(figure.axes, panels.items(), strict=True):
        for term in terms:
            label = {"total": "loss", VALIDATION: "validation"}.get(term, term)
            _plot_replicates(
                axes,
                [replicate[term] for replicate in logs[name] if term in replicate],
                term,
                label,
                all_terms.index(term),
            )
        title = f"{name}\n{_validated_on(logs[name], unit)}" if VALIDATION in terms else name
        axes.set(title=title, ylim=(0, 1.05 * axes.get_ylim()[1]))
    add_legend(figure)
    caption = "The logged loss and its terms, with their moving averages. A band is the range of three or more runs."
    if VALIDATION in all_terms:
        caption += f" Dots: cross-entropy on the validation {unit}s."
    return [RenderedPlot(figure, "Training loss by experiment", caption)]


def _validated_on(replicates: Sequence[TrainingLog], unit: str) -> str:
    """Say how many videos an experiment was validated on, such as ``64 validation videos``."""
    counts = sorted({int(log[VALIDATION_VIDEOS].iloc[-1]) for log in replicates if VALIDATION_VIDEOS in log})
    return f"{'/'.join(f'{count:,}' for count in counts)} validation {unit}s".strip()


class _ErrorPanel(NamedTuple):
    title: str
    accuracy: str
    experiments: list[str]


def _error_panels(logs: Logs, datasets: Mapping[str, str], unit: str) -> list[_ErrorPanel]:
    """Assign the logged accuracies to panels. Validation curves share a panel only if they use the same videos."""
    panels = []
    for accuracy, title in TRAINING_ACCURACIES.items():
        panels.append(_ErrorPanel(title, accuracy, [name for name in logs if _has_curve(logs[name], accuracy)]))

    validated = [name for name in logs if _has_curve(logs[name], VALIDATION_TOP1)]
    by_videos = group_by(validated, lambda name: f"{_validated_on(logs[name], unit)} of {datasets[name]}")
    panels += [_ErrorPanel(title, VALIDATION_TOP1, names) for title, names in by_videos.items()]
    return [panel for panel in panels if panel.experiments]


@styled
def errors(logs: Logs, datasets: Mapping[str, str], unit: str = "video") -> list[RenderedPlot]:
    """Plot the top-1 error in percent.

    Args:
        logs: The training logs.
        datasets: Experiment → the name of its dataset and splits.
        unit: What to call a sample.
    """
    panels = _error_panels(logs, datasets, unit)
    if not panels:
        return []
    figure = panel_figure((4.8, 3.0), len(panels), max_columns=2, xlabel="step", ylabel="error, %", ylim=(0, 100))
    for axes, (title, accuracy, names) in zip(figure.axes, panels, strict=True):
        for name in names:
            curves = [100 * (1 - log[accuracy]) for log in logs[name] if accuracy in log]
            _plot_replicates(axes, curves, accuracy, name, list(logs).index(name))
        axes.set_title(title)
    add_legend(figure)

    accuracies = {panel.accuracy for panel in panels}
    caption = "Top-1 error during training."
    if VALIDATION_TOP1 in accuracies:
        caption += " Validation uses only the center clip and precedes PreciseBN, so the results above can differ."
    unvalidated = [name for name in logs if _has_curve(logs[name], "top1") and VALIDATION not in logs[name][0]]
    if unvalidated:
        caption += f" There is no validation curve for {', '.join(unvalidated)}; the recipe's val_every adds one."
    if "knn_top1" in accuracies:
        caption += " The k-NN monitor is a vote of the most similar clips from other videos in the memory bank."
    if any(len(replicates) >= MIN_BAND_REPLICATES for replicates in logs.values()):
        caption += f" With {MIN_BAND_REPLICATES} or more runs: the mean and the min–max range."
    return [RenderedPlot(figure, "Training and validation error", caption)]


def _draw_errors(report: Report) -> list[RenderedPlot]:
    datasets = {}
    for experiment in report.spec.experiments:
        splits = "" if experiment.splits == [1] else f", split {'/'.join(map(str, experiment.splits))}"
        datasets[experiment.name] = experiment.dataset + splits
    return errors(report.logs, datasets, report.unit)


PLOTS = (
    Plot(
        "losses", "training", "a training log of at least three lines", lambda report: losses(report.logs, report.unit)
    ),
    Plot("errors", "training", "at least three logged accuracies", _draw_errors),
)
