"""How results of classification are shown: accuracies, classes, confusion."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from markupsafe import Markup

from pipeline_lib.errors import UserError
from pipeline_lib.tasks.classification.comparison import (
    ClassDifference,
    paired_difference,
    per_class_differences,
    student_teacher_distance,
)
from pipeline_lib.tasks.classification.drawings import DRAWINGS, accuracies
from pipeline_lib.tasks.classification.metrics import Evaluation
from pipeline_lib.tasks.classification.mistakes import confident_mistakes, recognized
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.results import Column, Mistakes, PredictionComparison, Result, Section, signed
from pipeline_lib.templates import templates
from pipeline_lib.text_table import text_table

DATA_FILES = ("classes.html.j2", "confusion.html.j2")
"""Parts of the page, beside this module; the fingerprint covers them."""

MAX_CONFUSION_CLASSES = 24
NUM_CONFUSED_PAIRS = 15
MAX_CLASS_ROWS = 40


class ClassificationPresentation:
    """See ``Presentation``."""

    columns = (
        Column("video_top1", "Video@1", ("video_top1_interval_low", "video_top1_interval_high")),
        Column("video_top5", "Video@5", best_of=5),
        Column("clip_top1", "Clip@1"),
        Column("mean_class_accuracy", "Mean class"),
        Column("calibration_error", "Calib. error", printed=False),
    )
    drawings = DRAWINGS

    def legend(self, columns: Sequence[Column]) -> str:
        """What the columns mean."""
        of_videos = " and ".join(column.label for column in columns if column.name in ("video_top1", "video_top5"))
        verb = "average" if " and " in of_videos else "averages"
        return (
            f"Per cent. {of_videos} {verb} the softmax over a video's clips; below Video@1 stands the 95 % interval of "
            "a share of that many videos (Wilson), or the standard deviation over several runs, of all splits and "
            "seeds. The calibration error is the gap between confidence and accuracy (15 bins). ★ marks the highest "
            "Video@1."
        )

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """The figures of one evaluation in a line, for a log."""
        printed = [column for column in self.columns if column.printed and column.says_something(metrics)]
        shown = [column for column in printed if column.name in metrics["metrics"]]
        if not shown:
            return f"{metrics['num_videos']} videos, {metrics['num_clips']} clips, without labels to judge them by"
        figures = ", ".join(f"{column.label} {100 * metrics['metrics'][column.name]:.2f} %" for column in shown)
        return f"{figures} ({metrics['num_videos']} videos, {metrics['num_clips']} clips)"

    def difference(
        self,
        first: Sequence[Path],
        second: Sequence[Path],
        names: tuple[str, str],
        paired: bool,
        groups: Mapping[str, str],
    ) -> Difference:
        """The difference of Video@1."""
        ours, theirs = [ScoreFile(path) for path in first], [ScoreFile(path) for path in second]
        return paired_difference(ours, theirs, names, paired, groups)

    def distance(self, student: Path, teacher: Path) -> dict[str, float]:
        """The distance of the logits on the same clips."""
        distance = student_teacher_distance(ScoreFile(student), ScoreFile(teacher))
        return {
            "Mean squared error": round(distance.mse, 3),
            "KL(teacher ‖ network)": round(distance.kl, 3),
            "Same top-1, %": round(100 * distance.agreement, 1),
            "Clips": distance.num_clips,
        }

    def comparison(self, first: Path, second: Path) -> PredictionComparison:
        """Video@1, the classes that differ most, and how far the logits are apart."""
        ours, theirs = ScoreFile(first), ScoreFile(second)
        difference = paired_difference([ours], [theirs], (str(first), str(second)))
        classes = sorted(per_class_differences([ours], [theirs]), key=lambda row: (-abs(row.difference), row.name))
        mean, low, high = (signed(100 * value) for value in (difference.mean, difference.low, difference.high))
        lines = [
            f"Video@1, first − second: {mean} points, 95 % interval {low} … {high} "
            f"(paired bootstrap, {difference.num_videos} videos)"
        ]
        try:
            distance = student_teacher_distance(ours, theirs)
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
        """Accuracy per class, and confusion."""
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
            # Videos that all agree, such as a single one, resample to themselves, which is no certainty.
            "–" if row.low == row.high else f"{signed(100 * row.low)} … {signed(100 * row.high)}",
        ]
        for row in rows
    ]
    header = ["class", "videos", "first", "second", "difference", "95 % interval"]
    return [text_table(header, cells)] if cells else []


def _class_tables(results: Sequence[Result]) -> list[dict[str, Any]]:
    """Accuracy per class and experiment, one table a dataset and protocol.

    Of many classes those that differ most between the experiments, or of a single experiment the worst.
    """
    tables = []
    places = dict.fromkeys((result.experiment.dataset, result.protocol) for result in results)
    for dataset, protocol in places:
        chosen = [r for r in results if (r.experiment.dataset, r.protocol) == (dataset, protocol)]
        by_class = [accuracies(result) for result in chosen]
        rows = [
            {"name": name, "num_videos": count, "shares": [other.get(name, (None,))[0] for other in by_class]}
            for name, (_, count) in by_class[0].items()
        ]
        omitted = max(0, len(rows) - MAX_CLASS_ROWS)
        if omitted:

            def spread(row: dict[str, Any]) -> float:
                known = [share for share in row["shares"] if share is not None]
                return float((max(known) if len(row["shares"]) > 1 else 1.0) - min(known))

            kept = sorted(rows, key=lambda row: (-spread(row), row["name"]))[:MAX_CLASS_ROWS]
            rows = sorted(kept, key=lambda row: str(row["name"]))
        names = [result.name for result in chosen]
        tables.append({"dataset": dataset, "protocol": protocol, "names": names, "rows": rows, "omitted": omitted})
    return tables


def _confusion(result: Result) -> dict[str, Any]:
    """A confusion matrix, or of many classes the pairs that are confused most."""
    evaluation = Evaluation(ScoreFile(result.runs[0].predictions))
    matrix, classes = evaluation.confusion, evaluation.scores.classes
    several = f" ({result.runs[0].split}-{result.runs[0].seed})" if len(result.runs) > 1 else ""
    content: dict[str, Any] = {
        "name": result.name + several,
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
    wrong = matrix - np.diag(np.diag(matrix))
    order = np.argsort(-wrong, axis=None, kind="stable")[:NUM_CONFUSED_PAIRS]
    for label, prediction in zip(*np.unravel_index(order, wrong.shape), strict=True):
        if wrong[label, prediction]:
            content["pairs"].append(
                {
                    "label": classes[label],
                    "prediction": classes[prediction],
                    "count": int(wrong[label, prediction]),
                    "total": int(totals[label]),
                }
            )
    return content


PRESENTATION = ClassificationPresentation()
