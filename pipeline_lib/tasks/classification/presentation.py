"""Report content for classification: accuracy, per-class tables and confusion matrices."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from markupsafe import Markup

from pipeline_lib.tasks.classification.comparison import (
    ClassDifference,
    paired_difference,
    per_class_differences,
    student_teacher_distance,
)
from pipeline_lib.tasks.classification.metrics import Evaluation
from pipeline_lib.tasks.classification.mistakes import confident_mistakes, recognized
from pipeline_lib.tasks.classification.plots import PLOTS, accuracies
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.results import Column, Mistakes, PredictionComparison, Result, Section, signed
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.templates import templates
from pipeline_lib.utils.text import text_table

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

    def distance(self, student: Path, teacher: Path) -> dict[str, float]:
        """Compute the distance between the logits on the same clips."""
        distance = student_teacher_distance(ScoreFile(student), ScoreFile(teacher))
        return {
            "Mean squared error": round(distance.mse, 3),
            "KL(teacher ‖ network)": round(distance.kl, 3),
            "Same top-1, %": round(100 * distance.agreement, 1),
            "Clips": distance.num_clips,
        }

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

    def recognized(self, predictions: Path, ids: Sequence[str]) -> set[str]:
        """See ``mistakes.recognized``."""
        return recognized(ScoreFile(predictions), ids)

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
