"""How results of detection are shown: average precisions, per class too, and keyframes with their boxes."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from markupsafe import Markup

from pipeline_lib.tasks.detection.combination import paired_boxes
from pipeline_lib.tasks.detection.comparison import class_differences, difference
from pipeline_lib.tasks.detection.drawings import DRAWINGS
from pipeline_lib.tasks.detection.pictures import chosen_keyframes, shown_keyframes
from pipeline_lib.tasks.detection.scores import DetectionFile
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.results import Column, Mistakes, PredictionComparison, Result, Section, signed
from pipeline_lib.templates import templates
from pipeline_lib.text_table import text_table

DATA_FILES = ("classes.html.j2", "keyframes.html.j2")
"""Parts of the page, beside this module; the fingerprint covers them."""

MAX_CLASS_ROWS = 40


class DetectionPresentation:
    """See ``Presentation``."""

    columns = (
        Column("frame_map", "Frame-mAP", ("frame_map_interval_low", "frame_map_interval_high")),
        Column("video_map", "Video-mAP"),
        Column("proposal_recall", "Recall of boxes", printed=False),
        Column("class_fraction", "Guess", printed=False),
    )
    drawings = DRAWINGS

    def legend(self, columns: Sequence[Column]) -> str:
        """What the columns mean."""
        sentences = {
            "frame_map": "Frame-mAP is the mean over classes of the average precision at an overlap (IoU) of one half; "
            "below it stands the 95 % interval by a bootstrap over videos, or the deviation over several runs, of all "
            "splits and seeds.",
            "video_map": "Video-mAP is the same of tubes, the boxes of one action linked from frame to frame.",
            "proposal_recall": "The recall of boxes is the share of the people whom a judged box covers: no network "
            "finds the others.",
            "class_fraction": "“Guess” is the mean share of the people who do what a class says: where every box is "
            "somebody's, a guess reaches it.",
        }
        told = " ".join(sentences[column.name] for column in columns)
        return f"Per cent. {told} ★ marks the highest Frame-mAP."

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """The figures of one evaluation in a line, for a log."""
        counts = f"({metrics['num_videos']} videos, {metrics['num_clips']} keyframes, {metrics['num_boxes']} boxes)"
        if not metrics["metrics"]:
            return f"nothing to judge by {counts}"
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
        """The difference of Frame-mAP."""
        return difference(first, second, names, paired, groups)

    def distance(self, student: Path, teacher: Path) -> dict[str, float]:
        """The distance of the scores of the same boxes."""
        squared, agreeing, count = 0.0, 0, 0
        files = {"the student": DetectionFile(student), "the teacher": DetectionFile(teacher)}
        for ours, theirs in paired_boxes(files):
            squared += float(((ours.scores - theirs.scores) ** 2).mean(axis=1).sum())
            agreeing += int((ours.scores.argmax(axis=1) == theirs.scores.argmax(axis=1)).sum())
            count += len(ours.keyframe)
        return {
            "Mean squared error": round(squared / max(count, 1), 5),
            "Same top-1, %": round(100 * agreeing / max(count, 1), 1),
            "Boxes": count,
        }

    def comparison(self, first: Path, second: Path) -> PredictionComparison:
        """Frame-mAP, and the classes that differ most."""
        names = str(first), str(second)
        found = difference([first], [second], names, paired=True)
        classes = sorted(class_differences([first], [second], names), key=lambda row: (-abs(row.difference), row.name))
        mean, low, high = (signed(100 * value) for value in (found.mean, found.low, found.high))
        line = (
            f"Frame-mAP, first − second: {mean} points, 95 % interval {low} … {high} "
            f"(bootstrap over {found.num_videos} videos)"
        )
        data = {
            "frame_map_difference": found.as_data(),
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
        """None: the keyframes with the lowest scores are in a section of their own, with their boxes."""
        return Mistakes([], 0, 0)

    def recognized(self, predictions: Path, ids: Sequence[str]) -> set[str]:  # noqa: ARG002
        """None, as ``mistakes``."""
        return set()

    def sections(self, results: Sequence[Result]) -> list[Section]:
        """Average precision per class, and keyframes."""
        environment = templates(__package__, DATA_FILES)
        empties = [
            {"name": result.name, **result.runs[0].metrics["empty_keyframes"]}
            for result in results
            if result.runs[0].metrics["empty_keyframes"]["keyframes"] and _looks_everywhere(result)
        ]
        classes = environment.get_template("classes.html.j2").render(tables=_class_tables(results), empties=empties)
        keyframes = environment.get_template("keyframes.html.j2").render(galleries=_galleries(results))
        return [
            Section("actions", "Actions", Markup(classes)),
            Section("keyframes", "Keyframes", Markup(keyframes)),
        ]


def _looks_everywhere(result: Result) -> bool:
    """Whether boxes are judged where nobody is, too: there are no annotated ones."""
    protocol, objective = result.runs[0].metrics["provenance"]["parameters"]["protocol"], result.experiment.objective
    return protocol["proposals"] is not None or (objective is not None and objective.finds_boxes)


def _class_tables(results: Sequence[Result]) -> list[dict[str, Any]]:
    """Average precision per class and experiment, one table a dataset and protocol.

    Of many classes those that differ most between the experiments, or of a single experiment the worst.
    """
    tables = []
    for dataset, protocol in dict.fromkeys((result.experiment.dataset, result.protocol) for result in results):
        chosen = [r for r in results if (r.experiment.dataset, r.protocol) == (dataset, protocol)]
        rows = []
        # Each split has people of its own; a class may be missing in some.
        of_splits = {run.split: run.metrics["per_class"] for run in chosen[0].runs}
        for place, entry in enumerate(chosen[0].runs[0].metrics["per_class"]):
            own = [classes[place] for classes in of_splits.values() if classes[place]["num_boxes"]]
            if not own:
                continue
            precisions = []
            for result in chosen:
                known = [run.metrics["per_class"][place]["average_precision"] for run in result.runs]
                known = [value for value in known if value is not None]
                precisions.append(float(np.mean(known)) if known else None)
            num_boxes, share = sum(one["num_boxes"] for one in own), float(np.mean([one["share"] for one in own]))
            rows.append({"name": entry["class"], "num_boxes": num_boxes, "share": share, "precisions": precisions})

        def spread(row: dict[str, Any]) -> float:
            known = [value for value in row["precisions"] if value is not None]
            return (max(known) if len(row["precisions"]) > 1 else 1.0) - min(known) if known else 0.0

        kept = sorted(rows, key=lambda row: (-spread(row), row["name"]))[:MAX_CLASS_ROWS]
        tables.append(
            {
                "dataset": dataset,
                "protocol": protocol,
                "names": [result.name for result in chosen],
                "rows": [row for row in rows if row in kept],
                "omitted": len(rows) - len(kept),
            }
        )
    return tables


def _galleries(results: Sequence[Result]) -> list[dict[str, Any]]:
    """The best and the worst keyframes of the best experiment of each dataset."""
    galleries = []
    for dataset in dict.fromkeys(result.experiment.dataset for result in results):
        own = [result for result in results if result.experiment.dataset == dataset]
        best = max(own, key=lambda result: result.mean("frame_map"))
        frame_format = next((r.experiment.frame_format for r in [best, *own] if r.experiment.frame_format), None)
        if frame_format is None:
            continue
        predictions = best.runs[0].predictions
        groups = chosen_keyframes(DetectionFile(predictions))
        for title, chosen in zip(("the highest scores for what is true", "the lowest"), groups, strict=True):
            shown = shown_keyframes(predictions, dataset, frame_format, chosen)
            if shown:
                galleries.append({"title": f"{best.name} on {dataset}: {title}", "shown": shown})
    return galleries


PRESENTATION = DetectionPresentation()
