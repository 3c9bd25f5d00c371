"""Plots of training curves."""

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import pandas as pd
from matplotlib.axes import Axes

from pipeline_lib.report.collect import TrainingLog
from pipeline_lib.report.plots import Plot
from pipeline_lib.report.plotting import COLORS, MIN_POINTS, RenderedPlot, add_legend, panel_figure, styled

Logs: TypeAlias = Mapping[str, Sequence[TrainingLog]]
"""Experiment → the training log of each replicate."""

ACCURACIES = {
    "top1": ("training clips", ""),
    "validation_top1": (
        "validation videos",
        " Validation uses one center clip per video, so it only approximates the results above.",
    ),
    "knn_top1": (
        "training clips, k-NN",
        " The k-NN monitor of pretraining is a vote of the most similar clips from other videos in the memory bank.",
    ),
}
"""Logged accuracy → the title of its panel and its sentence in the caption."""
NON_LOSSES = (*ACCURACIES, "lr", "grad_norm", "positive", "negative", "spread")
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
def losses(logs: Logs) -> list[RenderedPlot]:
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
        axes.set(title=name, ylim=(0, None))
    add_legend(figure)
    caption = "The logged loss and its terms, with their moving averages. A band is the range of three or more runs."
    if VALIDATION in all_terms:
        caption += " Dots: cross-entropy on the validation videos."
    return [RenderedPlot(figure, "Training loss by experiment", caption)]


@styled
def errors(logs: Logs) -> list[RenderedPlot]:
    """Plot the top-1 error in percent, with one panel for each of the ``ACCURACIES`` that was logged."""
    all_replicates = [replicate for replicates in logs.values() for replicate in replicates]
    keys = [key for key in ACCURACIES if _has_curve(all_replicates, key)]
    if not keys:
        return []
    figure = panel_figure((4.8, 3.0), len(keys), xlabel="step", ylabel="error, %", ylim=(0, 100))
    caption = "Top-1 error during training."
    for axes, key in zip(figure.axes, keys, strict=True):
        for index, (name, replicates) in enumerate(logs.items()):
            _plot_replicates(
                axes, [100 * (1 - replicate[key]) for replicate in replicates if key in replicate], key, name, index
            )
        title, note = ACCURACIES[key]
        axes.set_title(title)
        caption += note
    add_legend(figure)
    if any(len(replicates) >= MIN_BAND_REPLICATES for replicates in logs.values()):
        caption += f" With {MIN_BAND_REPLICATES} or more runs: the mean and the min–max range."
    return [RenderedPlot(figure, "Training and validation error", caption)]


PLOTS = (
    Plot("losses", "training", "a training log of at least three lines", lambda report: losses(report.logs)),
    Plot("errors", "training", "at least three logged accuracies", lambda report: errors(report.logs)),
)
