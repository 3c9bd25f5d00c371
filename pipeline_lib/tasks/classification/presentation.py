"""Report content for classification: accuracy, confusion, and per-class gains (D3D supplement, Figures 2 and 3)."""

import math
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from markupsafe import Markup
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pipeline_lib.tasks.classification.comparison import (
    ClassDifference,
    confident_mistakes,
    paired_difference,
    per_class_differences,
    student_teacher_distance,
)
from pipeline_lib.tasks.classification.metrics import Evaluation
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.plotting import COLORS, MIN_POINTS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import (
    Column,
    Mistakes,
    PredictionComparison,
    Result,
    Section,
    TaskResults,
    runs_by_split,
    signed,
)
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.text import templates, text_table

TOP_CLASSES = 25
"""Number of classes shown at each end of the ranking, as in the paper."""
NAME_WIDTH = 44
"""Wrap width of class names, in characters. Some Something-Something names need two lines."""
EQUAL = 0.001
"""Differences up to 0.1 points count as ties (D3D supplement, caption of Figure 3)."""
GAINED, LOST, SAME = COLORS[2], COLORS[5], COLORS[7]


def accuracies(result: Result) -> dict[str, tuple[float, int]]:
    """Return class → (accuracy in [0, 1] pooled over runs, number of videos summed over splits)."""
    tables: list[Mapping[str, Any]] = [
        {entry["class"]: entry for entry in run.metrics["per_class"]} for run in result.runs
    ]
    split_tables = {run.split: table for run, table in zip(result.runs, tables, strict=True)}.values()
    per_class = {}
    for name in tables[0]:
        entries = [table[name] for table in tables if name in table]
        num_videos = sum(entry["num_videos"] for entry in entries)
        if num_videos:
            accuracy = sum(entry["num_correct"] for entry in entries) / num_videos
            per_class[name] = (accuracy, sum(int(table[name]["num_videos"]) for table in split_tables if name in table))
    return per_class


def counts(rows: Sequence[ClassDifference]) -> tuple[int, int, int]:
    """Count the classes on which the first model is better, tied and worse."""
    better = sum(row.difference > EQUAL for row in rows)
    worse = sum(row.difference < -EQUAL for row in rows)
    return better, len(rows) - better - worse, worse


def _panels(names: Sequence[str]) -> tuple[Figure, list[tuple[Axes, slice]]]:
    """Create one panel for each end of the ranking (one if all classes fit), paired with its rows."""
    num_rows = len(names)
    first, last = slice(0, min(num_rows, TOP_CLASSES)), slice(max(num_rows - TOP_CLASSES, TOP_CLASSES), num_rows)
    spans = [span for span in (first, last) if span.start < span.stop]
    num_lines = max((len(_lines(name)) for span in spans for name in names[span]), default=1)
    height = 1.0 + (0.12 + 0.15 * num_lines) * (first.stop - first.start)
    figure = Figure(figsize=(7.8 if len(spans) == 1 else 11.6, height), layout="constrained")
    return figure, list(zip(figure.subplots(1, len(spans), squeeze=False)[0], spans, strict=True))


def _lines(name: str) -> list[str]:
    return textwrap.wrap(name, NAME_WIDTH)


def _name_classes(axes: Axes, names: Sequence[str]) -> None:
    """Label the class axis (first class on top) and the accuracy axis."""
    axes.grid(axis="x")
    axes.set_yticks(range(len(names)), ["\n".join(_lines(name)) for name in names])
    # Invert the y axis to put the first class on top.
    axes.set_ylim(max(len(names), 1) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.set_xlim(0, 100)
    axes.set_xlabel("per-class accuracy, %")


def _ends(num_rows: int, what: tuple[str, str]) -> str:
    """Return the caption sentence about omitted classes, or "" if all are shown."""
    if num_rows <= 2 * TOP_CLASSES:
        return ""
    return f" Of {num_rows} classes the {TOP_CLASSES} that {what[0]} most, and the {TOP_CLASSES} that {what[1]} most."


def class_accuracy(shown: TaskResults) -> list[RenderedPlot]:
    """Plot per-class accuracy, best to worst, for the first compared result of each dataset."""
    by_dataset: dict[str, Result] = {}
    for result in [*(first for first, _ in shown.pairs), *shown.results]:
        by_dataset.setdefault(result.experiment.dataset, result)
    plots = []
    for result in by_dataset.values():
        rows = sorted(accuracies(result).items(), key=lambda row: (-row[1][0], row[0]))
        if len(rows) < MIN_POINTS:
            continue
        names = [f"{name} ({count})" for name, (_, count) in rows]
        with mpl.rc_context(STYLE):
            figure, panels = _panels(names)
            for axes, span in panels:
                percents = [100 * accuracy for _, (accuracy, _) in rows[span]]
                axes.barh(range(len(percents)), percents, height=0.66, color=COLORS[0])
                _name_classes(axes, names[span])
        truncated = len(rows) > 2 * TOP_CLASSES
        note = f", the {TOP_CLASSES} best and the {TOP_CLASSES} worst of {len(rows)}" if truncated else ""
        plots.append(
            RenderedPlot(
                figure,
                f"Accuracy per class: {result.name}",
                f"{result.name}, accuracy per class{note} (number of videos in parentheses).",
            )
        )
    return plots


def _differences(first: Result, second: Result) -> list[ClassDifference]:
    """Compare per-class accuracy over the common splits. Empty if the results are not comparable."""
    by_class: dict[str, list[ClassDifference]] = {}
    for runs in runs_by_split(first, second):
        first_scores, second_scores = ([ScoreFile(run.predictions) for run in group] for group in runs)
        try:
            paired = [run.seed for run in runs[0]] == [run.seed for run in runs[1]]
            for row in per_class_differences(first_scores, second_scores, paired):
                by_class.setdefault(row.name, []).append(row)
        except UserError:
            # The differences table reports the reason.
            return []
    return sorted(map(_pool_splits, by_class.values()), key=lambda row: (-row.difference, row.name))


def _pool_splits(rows: Sequence[ClassDifference]) -> ClassDifference:
    """Pool one class over splits. The CI, which is not plotted, is NaN for several splits."""
    if len(rows) == 1:
        return rows[0]
    num_videos = sum(row.num_videos for row in rows)
    first, second = (
        sum(accuracy * row.num_videos for accuracy, row in zip(values, rows, strict=True)) / num_videos
        for values in zip(*((row.first, row.second) for row in rows), strict=True)
    )
    return ClassDifference(rows[0].name, num_videos, first, second, math.nan, math.nan)


def class_differences(shown: TaskResults) -> list[RenderedPlot]:
    """Draw a dumbbell plot of per-class accuracy for each pair, limited to the largest gains and losses."""
    plots: dict[tuple[str, str], RenderedPlot] = {}
    for first, second in shown.pairs:
        # Plot only the first protocol of each pair.
        if (first.name, second.name) in plots:
            continue
        rows = _differences(first, second)
        if len(rows) < MIN_POINTS or not any(row.difference for row in rows):
            continue
        names = [f"{row.name} ({row.num_videos})" for row in rows]
        with mpl.rc_context(STYLE):
            figure, panels = _panels(names)
            for axes, span in panels:
                _plot_differences(axes, rows[span], first.name, second.name)
                _name_classes(axes, names[span])
            figure.legend(*panels[0][0].get_legend_handles_labels(), loc="outside upper left", ncols=2)
        better, equal, worse = counts(rows)
        multi_run = max(len(first.runs), len(second.runs)) > 1
        plots[first.name, second.name] = RenderedPlot(
            figure,
            f"Accuracy per class: {first.name} − {second.name}",
            f"{first.name} − {second.name}: {better} classes better, {equal} equal (±{100 * EQUAL:.1f} points), "
            f"{worse} worse.{_ends(len(rows), ('gain', 'lose'))} In parentheses: videos per "
            f"class{'; accuracies are means over training runs' if multi_run else ''}.",
        )
    return list(plots.values())


def _plot_differences(axes: Axes, rows: Sequence[ClassDifference], first: str, second: str) -> None:
    for y, row in enumerate(rows):
        color = GAINED if row.difference > EQUAL else LOST if row.difference < -EQUAL else SAME
        axes.plot([100 * row.second, 100 * row.first], [y, y], color=color, linewidth=2)
    ys = np.arange(len(rows))
    # Vary the marker as well as the color, for accessibility.
    axes.plot([100 * row.second for row in rows], ys, "s", color=SAME, label=second, markersize=5.5, clip_on=False)
    axes.plot([100 * row.first for row in rows], ys, "o", color=COLORS[0], label=first, markersize=6, clip_on=False)


PLOTS = (
    Plot("class-accuracy", "classes", "an evaluation on at least three classes", class_accuracy),
    Plot(
        "class-differences",
        "classes",
        "two experiments that were evaluated on the same videos and do not recognize the same ones",
        class_differences,
    ),
)


DATA_FILES = ("classes.html.j2", "confusion.html.j2")
"""Report templates next to this module, included in the code fingerprint."""

MAX_CONFUSION_CLASSES = 24
NUM_CONFUSED_PAIRS = 15
MAX_CLASS_ROWS = 40


class ClassificationPresentation:
    """``Presentation`` for classification."""

    columns = (
        Column("video_top1", "Video@1", ("video_top1_interval_low", "video_top1_interval_high")),
        Column("video_top5", "Video@5", top_k=5),
        Column("clip_top1", "Clip@1"),
        Column("mean_class_accuracy", "Mean class"),
        Column("calibration_error", "Calib. error", reported=False),
    )
    plots = PLOTS

    def legend(self, columns: Sequence[Column]) -> str:
        """Explain the table columns."""
        labels = " and ".join(column.label for column in columns if column.name in ("video_top1", "video_top5"))
        verb = "average" if " and " in labels else "averages"
        return (
            f"In percent. {labels} {verb} the softmax over a video's clips. Below Video@1 is its 95 % Wilson interval "
            "or, with several runs, the standard deviation over all splits and seeds. The calibration error is the "
            "ECE with 15 bins. ★ marks the highest Video@1."
        )

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """Format the metrics of one evaluation as a log line."""
        reported = [column for column in self.columns if column.reported and column.is_informative(metrics)]
        available = [column for column in reported if column.name in metrics["metrics"]]
        if not available:
            return f"{metrics['num_videos']} videos, {metrics['num_clips']} clips, without labels"
        summary = ", ".join(f"{column.label} {100 * metrics['metrics'][column.name]:.2f} %" for column in available)
        return f"{summary} ({metrics['num_videos']} videos, {metrics['num_clips']} clips)"

    def difference(
        self,
        first: Sequence[Path],
        second: Sequence[Path],
        names: tuple[str, str],
        paired: bool,
        groups: Mapping[str, str],
    ) -> Difference:
        """Compute the Video@1 difference."""
        first_scores, second_scores = [ScoreFile(path) for path in first], [ScoreFile(path) for path in second]
        return paired_difference(first_scores, second_scores, names, paired, groups)

    def comparison(self, first: Path, second: Path) -> PredictionComparison:
        """Compare Video@1, per-class accuracy and logits."""
        first_scores, second_scores = ScoreFile(first), ScoreFile(second)
        difference = paired_difference([first_scores], [second_scores], (str(first), str(second)))
        classes = sorted(
            per_class_differences([first_scores], [second_scores]), key=lambda row: (-abs(row.difference), row.name)
        )
        mean, low, high = (signed(100 * value) for value in (difference.mean, difference.low, difference.high))
        lines = [
            f"Video@1, first − second: {mean} points, 95 % interval {low} … {high} "
            f"(paired bootstrap, {difference.num_videos} videos)"
        ]
        try:
            distance = student_teacher_distance(first_scores, second_scores)
            lines.append(
                f"logits: mean squared difference {distance.mse:.4f}, KL(second ‖ first) {distance.kl:.4f} nats, "
                f"same top-1 in {100 * distance.agreement:.1f} % of {distance.num_clips} clips"
            )
        except UserError as error:
            distance = None
            lines.append(f"the logits cannot be compared: {error}")
        data = {
            "video_top1_difference": difference.as_data(),
            "per_class": [asdict(row) | {"difference": row.difference} for row in classes],
            "distance": distance.as_data() if distance else None,
        }
        return PredictionComparison(data, lambda count: "\n".join([*lines, *_class_lines(classes[:count])]))

    def mistakes(self, predictions: Path, count: int) -> Mistakes:
        """See ``confident_mistakes``."""
        return confident_mistakes(ScoreFile(predictions), count)

    def sections(self, results: Sequence[Result]) -> list[Section]:
        """Render the per-class accuracy and confusion sections."""
        environment = templates(__package__, DATA_FILES)
        classes = environment.get_template("classes.html.j2").render(class_tables=_class_tables(results))
        confusion = environment.get_template("confusion.html.j2").render(
            confusions=[_confusion(result) for result in results]
        )
        return [Section("classes", "Classes", Markup(classes)), Section("confusion", "Confusion", Markup(confusion))]


def _class_lines(rows: Sequence[ClassDifference]) -> list[str]:
    cells = [
        [
            row.name,
            str(row.num_videos),
            f"{100 * row.first:.1f}",
            f"{100 * row.second:.1f}",
            signed(100 * row.difference),
            # A zero-width bootstrap CI (one video, or all videos agree) is degenerate, so hide it.
            "–" if row.low == row.high else f"{signed(100 * row.low)} … {signed(100 * row.high)}",
        ]
        for row in rows
    ]
    header = ["class", "videos", "first", "second", "difference", "95 % interval"]
    return [text_table(header, cells)] if cells else []


def _class_tables(results: Sequence[Result]) -> list[dict[str, Any]]:
    """Build one per-class table per dataset and protocol, keeping the classes that differ most (or are worst)."""
    tables = []
    keys = dict.fromkeys((result.experiment.dataset, result.protocol) for result in results)
    for dataset, protocol in keys:
        group = [r for r in results if (r.experiment.dataset, r.protocol) == (dataset, protocol)]
        by_class = [accuracies(result) for result in group]
        rows = [
            {"name": name, "num_videos": count, "shares": [other.get(name, (None,))[0] for other in by_class]}
            for name, (_, count) in by_class[0].items()
        ]
        omitted = max(0, len(rows) - MAX_CLASS_ROWS)
        if omitted:

            def spread(row: dict[str, Any]) -> float:
                values = [value for value in row["shares"] if value is not None]
                return float((max(values) if len(row["shares"]) > 1 else 1.0) - min(values))

            kept = sorted(rows, key=lambda row: (-spread(row), row["name"]))[:MAX_CLASS_ROWS]
            rows = sorted(kept, key=lambda row: str(row["name"]))
        names = [result.name for result in group]
        tables.append({"dataset": dataset, "protocol": protocol, "names": names, "rows": rows, "omitted": omitted})
    return tables


def _confusion(result: Result) -> dict[str, Any]:
    """Build the confusion matrix or, with many classes, the most confused pairs."""
    evaluation = Evaluation(ScoreFile(result.runs[0].predictions))
    matrix, classes = evaluation.confusion, evaluation.scores.classes
    run_suffix = f" ({result.runs[0].split}-{result.runs[0].seed})" if len(result.runs) > 1 else ""
    content: dict[str, Any] = {
        "name": result.name + run_suffix,
        "dataset": result.experiment.dataset,
        "protocol": result.protocol,
        "classes": classes,
        "rows": [],
        "pairs": [],
    }
    totals = matrix.sum(axis=1)
    if len(classes) <= MAX_CONFUSION_CLASSES:
        for label, name in enumerate(classes):
            counts = matrix[label].tolist()
            cells = [{"count": count, "share": count / max(int(totals[label]), 1)} for count in counts]
            content["rows"].append({"name": name, "cells": cells})
        return content
    errors = matrix - np.diag(np.diag(matrix))
    order = np.argsort(-errors, axis=None, kind="stable")[:NUM_CONFUSED_PAIRS]
    for label, prediction in zip(*np.unravel_index(order, errors.shape), strict=True):
        if errors[label, prediction]:
            content["pairs"].append(
                {
                    "label": classes[label],
                    "prediction": classes[prediction],
                    "count": int(errors[label, prediction]),
                    "total": int(totals[label]),
                }
            )
    return content


PRESENTATION = ClassificationPresentation()
