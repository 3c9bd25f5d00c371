"""Report content for classification: accuracy, confusion, and per-class gains (D3D supplement, Figures 2 and 3)."""

import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib as mpl
import numpy as np
from markupsafe import Markup
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pipeline_lib.metrics.classification import log_softmax
from pipeline_lib.metrics.intervals import Difference, ResampledGroups, difference_of_videos, unseen_fraction
from pipeline_lib.tasks.classification.metrics import Evaluation
from pipeline_lib.tasks.classification.scores import ScoreFile, Scores, on_common_videos, pieces, same_clips
from pipeline_lib.tasks.plotting import COLORS, MIN_POINTS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import (
    ClassDifference,
    Column,
    Files,
    Groups,
    Mistake,
    Mistakes,
    Names,
    PredictionComparison,
    Presentation,
    Result,
    Row,
    Section,
    TaskResults,
    class_tables,
)
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.text import templates

DATA_FILES = ("classes.html.j2", "confusion.html.j2")
"""Report templates next to this module, included in the code fingerprint."""
MAX_CONFUSION_CLASSES = 24
NUM_CONFUSED_PAIRS = 15
TOP_CLASSES = 25
"""Number of classes shown at each end of the ranking, as in the paper."""
NAME_WIDTH = 44
"""Wrap width of class names, in characters. Some Something-Something names need two lines."""
EQUAL = 0.001
"""Differences up to 0.1 points count as ties (D3D supplement, caption of Figure 3)."""
GAINED = COLORS[2]
LOST = COLORS[5]
SAME = COLORS[7]


def accuracies(result: Result) -> dict[str, tuple[float, int]]:
    """Return class → (accuracy in [0, 1] pooled over runs, number of videos summed over splits)."""
    tables = []
    for run in result.runs:
        tables.append({entry["class"]: entry for entry in run.metrics["per_class"]})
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
    first = slice(0, min(num_rows, TOP_CLASSES))
    last = slice(max(num_rows - TOP_CLASSES, TOP_CLASSES), num_rows)
    spans = [span for span in (first, last) if span.start < span.stop]
    num_lines = max((len(textwrap.wrap(name, NAME_WIDTH)) for span in spans for name in names[span]), default=1)
    height = 1.0 + (0.12 + 0.15 * num_lines) * (first.stop - first.start)
    figure = Figure(figsize=(7.8 if len(spans) == 1 else 11.6, height), layout="constrained")
    return figure, list(zip(figure.subplots(1, len(spans), squeeze=False)[0], spans, strict=True))


def _name_classes(axes: Axes, names: Sequence[str]) -> None:
    """Label the class axis (first class on top) and the accuracy axis."""
    axes.grid(axis="x")
    axes.set_yticks(range(len(names)), [textwrap.fill(name, NAME_WIDTH) for name in names])
    # Invert the y axis to put the first class on top.
    axes.set_ylim(max(len(names), 1) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.set_xlim(0, 100)
    axes.set_xlabel("per-class accuracy, %")


def class_accuracy(task_results: TaskResults) -> list[RenderedPlot]:
    """Plot per-class accuracy, best to worst, for the first compared result of each dataset."""
    by_dataset: dict[str, Result] = {}
    for result in [*(first for first, _ in task_results.pairs), *task_results.results]:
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
        caption = f"{result.name}, accuracy per class{note} (number of videos in parentheses)."
        plots.append(RenderedPlot(figure, f"Accuracy per class: {result.name}", caption))
    return plots


def class_differences(task_results: TaskResults) -> list[RenderedPlot]:
    """Draw a dumbbell plot of per-class accuracy for each pair, limited to the largest gains and losses."""
    plots: dict[tuple[str, str], RenderedPlot] = {}
    for first, second in task_results.pairs:
        # Plot only the first protocol of each pair.
        if (first.name, second.name) in plots:
            continue
        rows = PRESENTATION.class_differences_over_splits(first, second, weighted=True)
        if len(rows) < MIN_POINTS or not any(row.difference for row in rows):
            continue
        names = [f"{row.name} ({row.count})" for row in rows]
        with mpl.rc_context(STYLE):
            figure, panels = _panels(names)
            for axes, span in panels:
                _plot_differences(axes, rows[span], first.name, second.name)
                _name_classes(axes, names[span])
            figure.legend(*panels[0][0].get_legend_handles_labels(), loc="outside upper left", ncols=2)
        better, equal, worse = counts(rows)
        ends = f" Of {len(rows)} classes the {TOP_CLASSES} that gain most, and the {TOP_CLASSES} that lose most."
        multi_run = max(len(first.runs), len(second.runs)) > 1
        plots[first.name, second.name] = RenderedPlot(
            figure,
            f"Accuracy per class: {first.name} − {second.name}",
            f"{first.name} − {second.name}: {better} classes better, {equal} equal (±{100 * EQUAL:.1f} points), "
            f"{worse} worse.{ends if len(rows) > 2 * TOP_CLASSES else ''} In parentheses: videos per "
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


class Distance(NamedTuple):
    """Distance between student and teacher outputs, as in big_vision's ``evaluators/proj/distill/distance.py``.

    Attributes:
        mse: mean squared error of the logits over clips and classes (D3D, equation 2 as a mean).
        kl: mean KL(teacher ‖ student) of the softmax outputs, in nats.
        agreement: fraction of clips with the same top-1 class.
    """

    mse: float
    kl: float
    agreement: float
    num_clips: int


def student_teacher_distance(student: Scores, teacher: Scores) -> Distance:
    """Compute the distance between two score files with the same clips and classes."""
    student, teacher = on_common_videos([student, teacher], ("the student", "the teacher"))
    if student.classes != teacher.classes:
        raise UserError("the student and the teacher have different classes.")
    if not same_clips(student, teacher):
        raise UserError("the student and the teacher were evaluated on different clips: use one protocol for both.")
    squared_error = divergence = 0.0
    num_agree = 0
    num_clips = int(student.counts.sum())
    for chunks in zip(pieces(student), pieces(teacher), strict=True):
        student_logits, teacher_logits = (chunk.logits.astype(np.float64) for chunk in chunks)
        log_p_student = log_softmax(student_logits)
        log_p_teacher = log_softmax(teacher_logits)
        squared_error += float(((student_logits - teacher_logits) ** 2).sum())
        divergence += float((np.exp(log_p_teacher) * (log_p_teacher - log_p_student)).sum())
        num_agree += int((student_logits.argmax(axis=1) == teacher_logits.argmax(axis=1)).sum())
    mse = squared_error / (num_clips * len(student.classes))
    return Distance(mse, divergence / num_clips, num_agree / num_clips, num_clips)


class ClassificationPresentation(Presentation):
    """``Presentation`` for classification."""

    columns = (
        Column("video_top1", "Video@1", ("video_top1_interval_low", "video_top1_interval_high")),
        Column("video_top5", "Video@5", top_k=5),
        Column("clip_top1", "Clip@1"),
        Column("mean_class_accuracy", "Mean class"),
        Column("calibration_error", "Calib. error", reported=False),
    )
    plots = (
        Plot("class-accuracy", "classes", "an evaluation on at least three classes", class_accuracy),
        Plot(
            "class-differences",
            "classes",
            "two experiments that were evaluated on the same videos and do not recognize the same ones",
            class_differences,
        ),
    )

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
        available = [column for column in self.columns if column.reported and column.is_informative(metrics)]
        if not available:
            return f"{metrics['num_videos']} videos, {metrics['num_clips']} clips, without labels"
        summary = ", ".join(f"{column.label} {100 * metrics['metrics'][column.name]:.2f} %" for column in available)
        return f"{summary} ({metrics['num_videos']} videos, {metrics['num_clips']} clips)"

    def difference(self, first: Files, second: Files, names: Names, paired: bool, groups: Groups) -> Difference:
        """Compute the Video@1 difference."""
        runs = on_common_videos([ScoreFile(path) for path in (*first, *second)], names)
        correct = np.stack([Evaluation(run).correct.astype(float) for run in runs])
        resampled = ResampledGroups.of(runs[0].ids, groups)
        difference = difference_of_videos(correct[: len(first)], correct[len(first) :], paired, resampled)
        if difference.mean == difference.below == difference.above == 0:
            bound = unseen_fraction(difference.num_videos)
            return replace(difference, below=bound, above=bound)
        return difference

    def class_differences(self, first: Files, second: Files) -> list[ClassDifference]:
        """Compare per-class accuracy, with a CI over the videos of the class."""
        runs = on_common_videos([ScoreFile(path) for path in (*first, *second)], ("the first", "the second"))
        # Compare class names, because the two models may index classes differently.
        predicted = np.stack([np.array(run.classes, dtype=object)[Evaluation(run).predictions] for run in runs])
        entries = []
        for name in runs[0].classes:
            rows = [row for row, video in enumerate(runs[0].videos) if name in video.labels]
            if rows and name in runs[-1].classes:
                hits = np.split((predicted[:, rows] == name).astype(float), [len(first)])
                delta = difference_of_videos(hits[0], hits[1], paired=False)
                first_mean, second_mean = (float(side.mean()) for side in hits)
                entries.append(ClassDifference(name, len(rows), first_mean, second_mean, (delta.low, delta.high)))
        return entries

    def comparison(self, first: Path, second: Path) -> PredictionComparison:
        """Also compare the logits."""
        comparison = super().comparison(first, second)
        try:
            distance = student_teacher_distance(ScoreFile(first), ScoreFile(second))
            comparison.data["distance"] = distance._asdict()
            comparison.lines.append(
                f"logits: mean squared difference {distance.mse:.4f}, KL(second ‖ first) {distance.kl:.4f} nats, "
                f"same top-1 in {100 * distance.agreement:.1f} % of {distance.num_clips} clips"
            )
        except UserError as error:
            comparison.data["distance"] = None
            comparison.lines.append(f"the logits cannot be compared: {error}")
        return comparison

    def mistakes(self, predictions: Path, count: int) -> Mistakes:
        """Return the videos whose top-1 class is none of their labels, by descending confidence and then by id."""
        scores = ScoreFile(predictions)
        evaluation = Evaluation(scores)
        wrong = np.flatnonzero(~evaluation.correct)
        mistakes = [
            Mistake(
                id=scores.ids[row],
                truth=", ".join(scores.videos[row].labels),
                prediction=scores.classes[evaluation.predictions[row]],
                confidence=float(evaluation.confidence[row]),
            )
            for row in wrong[np.argsort(-evaluation.confidence[wrong], kind="stable")][:count]
        ]
        return Mistakes(mistakes, len(wrong), len(scores.ids))

    def sections(self, results: Sequence[Result]) -> list[Section]:
        """Render the per-class accuracy and confusion sections."""
        environment = templates(__package__, DATA_FILES)
        classes = environment.get_template("classes.html.j2").render(class_tables=class_tables(results, class_rows))
        confusion = environment.get_template("confusion.html.j2").render(
            confusions=[_confusion(result) for result in results]
        )
        return [Section("classes", "Classes", Markup(classes)), Section("confusion", "Confusion", Markup(confusion))]


def class_rows(results: Sequence[Result]) -> list[Row]:
    """Return each class's accuracies, for ``class_tables``."""
    by_class = [accuracies(result) for result in results]
    rows: list[Row] = []
    for name, (_, count) in by_class[0].items():
        scores = [table[name][0] if name in table else None for table in by_class]
        rows.append({"name": name, "num_videos": count, "scores": scores})
    return rows


def _confusion(result: Result) -> dict[str, Any]:
    """Build the confusion matrix or, with many classes, the most confused pairs."""
    evaluation = Evaluation(ScoreFile(result.runs[0].predictions))
    matrix = evaluation.confusion
    classes = evaluation.scores.classes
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
            pair: Row = {"label": classes[label], "prediction": classes[prediction]}
            content["pairs"].append(pair | {"count": int(errors[label, prediction]), "total": int(totals[label])})
    return content


PRESENTATION = ClassificationPresentation()
