"""Report content for detection: mAP, per-class AP and keyframes with boxes."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from markupsafe import Markup

from pipeline_lib.tasks.detection.combination import paired_boxes
from pipeline_lib.tasks.detection.comparison import class_differences, difference
from pipeline_lib.tasks.detection.gallery import chosen_keyframes, shown_keyframes
from pipeline_lib.tasks.detection.plots import PLOTS
from pipeline_lib.tasks.detection.scores import DetectionFile
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.results import Column, Mistakes, PredictionComparison, Result, Section, signed
from pipeline_lib.utils.templates import templates
from pipeline_lib.utils.text import text_table

DATA_FILES = ("classes.html.j2", "keyframes.html.j2")
"""Report templates next to this module, included in the code fingerprint."""

MAX_CLASS_ROWS = 40


class DetectionPresentation:
    """``Presentation`` for detection."""

    columns = (
        Column("frame_map", "Frame-mAP", ("frame_map_interval_low", "frame_map_interval_high")),
        Column("video_map", "Video-mAP"),
        Column("proposal_recall", "Recall of boxes", reported=False),
        Column("class_fraction", "Guess", reported=False),
    )
    plots = PLOTS

    def legend(self, columns: Sequence[Column]) -> str:
        """Explain the table columns."""
        sentences = {
            "frame_map": "Frame-mAP is the mean average precision at IoU 0.5. Below it is the 95 % interval from a "
            "bootstrap over videos or, with several runs, the standard deviation over all splits and seeds.",
            "video_map": "Video-mAP is the same metric for action tubes (boxes linked across frames).",
            "proposal_recall": "Box recall is the fraction of people covered by a box; the others cannot be detected.",
            "class_fraction": "“Guess” is the mean class frequency, which is the chance level with ground-truth boxes.",
        }
        text = " ".join(sentences[column.name] for column in columns)
        return f"In percent. {text} ★ marks the highest Frame-mAP."

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """Format the metrics of one evaluation as a log line."""
        counts = f"({metrics['num_videos']} videos, {metrics['num_clips']} keyframes, {metrics['num_boxes']} boxes)"
        if not metrics["metrics"]:
            return f"no ground truth {counts}"
        value = 100 * metrics["metrics"]["frame_map"]
        return f"Frame-mAP {value:.2f} % by the rules of `{metrics['evaluator']}` {counts}"

    def difference(
        self,
        first: Sequence[Path],
        second: Sequence[Path],
        names: tuple[str, str],
        paired: bool,
        groups: Mapping[str, str],
    ) -> Difference:
        """Compute the frame-mAP difference."""
        return difference(first, second, names, paired, groups)

    def distance(self, student: Path, teacher: Path) -> dict[str, float]:
        """Compute the distance between the scores on the same boxes."""
        squared_error, num_agree, count = 0.0, 0, 0
        files = {"the student": DetectionFile(student), "the teacher": DetectionFile(teacher)}
        for student_boxes, teacher_boxes in paired_boxes(files):
            squared_error += float(((student_boxes.scores - teacher_boxes.scores) ** 2).mean(axis=1).sum())
            num_agree += int((student_boxes.scores.argmax(axis=1) == teacher_boxes.scores.argmax(axis=1)).sum())
            count += len(student_boxes.keyframe)
        return {
            "Mean squared error": round(squared_error / max(count, 1), 5),
            "Same top-1, %": round(100 * num_agree / max(count, 1), 1),
            "Boxes": count,
        }

    def comparison(self, first: Path, second: Path) -> PredictionComparison:
        """Compare frame-mAP and per-class AP."""
        names = str(first), str(second)
        delta = difference([first], [second], names, paired=True)
        classes = sorted(class_differences([first], [second], names), key=lambda row: (-abs(row.difference), row.name))
        mean, low, high = (signed(100 * value) for value in (delta.mean, delta.low, delta.high))
        line = (
            f"Frame-mAP, first − second: {mean} points, 95 % interval {low} … {high} "
            f"(bootstrap over {delta.num_videos} videos)"
        )
        data = {
            "frame_map_difference": delta.as_data(),
            "per_class": [asdict(row) | {"difference": row.difference} for row in classes],
        }

        def text(count: int) -> str:
            rows = [
                [row.name, str(row.num_boxes), *(f"{100 * value:.1f}" for value in (row.first, row.second))]
                + [signed(100 * row.difference)]
                for row in classes[:count]
            ]
            table = [text_table(["class", "boxes", "first", "second", "difference"], rows)] if rows else []
            return "\n".join([line, *table])

        return PredictionComparison(data, text)

    def mistakes(self, predictions: Path, count: int) -> Mistakes:  # noqa: ARG002
        """Return no mistakes: the worst keyframes have their own section."""
        return Mistakes([], 0, 0)

    def recognized(self, predictions: Path, ids: Sequence[str]) -> set[str]:  # noqa: ARG002
        """Return an empty set, since ``mistakes`` is empty."""
        return set()

    def sections(self, results: Sequence[Result]) -> list[Section]:
        """Render the per-class AP and keyframe sections."""
        environment = templates(__package__, DATA_FILES)
        empties = [
            {"name": result.name, **result.runs[0].metrics["empty_keyframes"]}
            for result in results
            if result.runs[0].metrics["empty_keyframes"]["keyframes"] and _predicts_boxes(result)
        ]
        classes = environment.get_template("classes.html.j2").render(tables=_class_tables(results), empties=empties)
        keyframes = environment.get_template("keyframes.html.j2").render(galleries=_galleries(results))
        return [
            Section("actions", "Actions", Markup(classes)),
            Section("keyframes", "Keyframes", Markup(keyframes)),
        ]


def _predicts_boxes(result: Result) -> bool:
    """Return whether boxes are predicted rather than annotated, so that they can occur on empty keyframes."""
    protocol, objective = result.runs[0].metrics["provenance"]["parameters"]["protocol"], result.experiment.objective
    return protocol["proposals"] is not None or (objective is not None and objective.proposes_boxes)


def _class_tables(results: Sequence[Result]) -> list[dict[str, Any]]:
    """Build one per-class AP table per dataset and protocol, keeping the classes that differ most (or are worst)."""
    tables = []
    for dataset, protocol in dict.fromkeys((result.experiment.dataset, result.protocol) for result in results):
        group = [r for r in results if (r.experiment.dataset, r.protocol) == (dataset, protocol)]
        rows = []
        # Splits have different ground truth, and some may lack a class.
        by_split = {run.split: run.metrics["per_class"] for run in group[0].runs}
        for label, entry in enumerate(group[0].runs[0].metrics["per_class"]):
            entries = [classes[label] for classes in by_split.values() if classes[label]["num_boxes"]]
            if not entries:
                continue
            precisions = []
            for result in group:
                aps = [run.metrics["per_class"][label]["average_precision"] for run in result.runs]
                aps = [value for value in aps if value is not None]
                precisions.append(float(np.mean(aps)) if aps else None)
            num_boxes, prior = (
                sum(item["num_boxes"] for item in entries),
                float(np.mean([item["share"] for item in entries])),
            )
            rows.append({"name": entry["class"], "num_boxes": num_boxes, "share": prior, "precisions": precisions})

        def spread(row: dict[str, Any]) -> float:
            aps = [value for value in row["precisions"] if value is not None]
            return (max(aps) if len(row["precisions"]) > 1 else 1.0) - min(aps) if aps else 0.0

        kept = sorted(rows, key=lambda row: (-spread(row), row["name"]))[:MAX_CLASS_ROWS]
        tables.append(
            {
                "dataset": dataset,
                "protocol": protocol,
                "names": [result.name for result in group],
                "rows": [row for row in rows if row in kept],
                "omitted": len(rows) - len(kept),
            }
        )
    return tables


def _galleries(results: Sequence[Result]) -> list[dict[str, Any]]:
    """Collect the best and worst keyframes of the best experiment on each dataset."""
    galleries = []
    for dataset in dict.fromkeys(result.experiment.dataset for result in results):
        candidates = [result for result in results if result.experiment.dataset == dataset]
        best = max(candidates, key=lambda result: result.mean("frame_map"))
        frame_format = next((r.experiment.frame_format for r in [best, *candidates] if r.experiment.frame_format), None)
        if frame_format is None:
            continue
        predictions = best.runs[0].predictions
        groups = chosen_keyframes(DetectionFile(predictions))
        for title, selected in zip(("the highest scores for what is true", "the lowest"), groups, strict=True):
            keyframes = shown_keyframes(predictions, dataset, frame_format, selected)
            if keyframes:
                galleries.append({"title": f"{best.name} on {dataset}: {title}", "shown": keyframes})
    return galleries


PRESENTATION = DetectionPresentation()
