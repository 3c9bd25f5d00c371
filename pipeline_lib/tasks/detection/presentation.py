"""Report content for detection: mAP, per-class AP and keyframes with boxes."""

import base64
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import simplejpeg
from markupsafe import Markup

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.manifest_summary import frames_shards
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.tasks.detection.boxes import overlap
from pipeline_lib.tasks.detection.comparison import PLOTS, class_differences, difference
from pipeline_lib.tasks.detection.scores import DetectionFile
from pipeline_lib.tasks.results import Column, PredictionComparison, Presentation, Result, Section, signed
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.text import templates, text_table

NUM_IMAGES = 6
"""Number of keyframes in each of the best and worst galleries."""
NUM_CLASSES = 3
"""Number of classes listed per box."""
MIN_IOU = 0.5


class Person(NamedTuple):
    """A predicted box: corners in percent, and its top classes as (name, score, is correct)."""

    corners: tuple[float, float, float, float]
    classes: list[tuple[str, float, bool]]


@dataclass(frozen=True)
class Shown:
    """A keyframe in the report.

    Attributes:
        id: video id.
        time: keyframe timestamp, as in the annotations.
        image: base64-encoded JPEG.
        width: image width in pixels.
        height: image height in pixels.
        truth: corners in percent and class names of each annotated person.
        people: highest-scoring predicted boxes.
        score: mean score of the matched boxes for the ground-truth labels, in [0, 1].
    """

    id: str
    time: float
    image: str
    width: int
    height: int
    truth: list[tuple[tuple[float, float, float, float], str]]
    people: list[Person]
    score: float

    @property
    def rectangles(self) -> list[tuple[tuple[float, float, float, float], str]]:
        """All boxes with their type, in rendering order."""
        predicted = [(person.corners, "found") for person in self.people]
        return predicted + [(corners, "true") for corners, _ in self.truth]


class _Rated(NamedTuple):
    score: float
    row: int
    keyframe: int


def _percent(corners: np.ndarray) -> tuple[float, float, float, float]:
    x1, y1, x2, y2 = (round(100 * float(value), 2) for value in corners)
    return x1, y1, x2, y2


def rated_keyframes(file: DetectionFile) -> list[_Rated]:
    """Return each video's best and worst keyframe, sorted by descending score.

    A keyframe's score is the mean, over ground-truth (person, action) pairs, of the action's score in the box with the
    highest IoU, or 0 if that IoU is below 0.5. Boxes with score 0 are suppressed duplicates and are ignored.
    """
    rated: list[_Rated] = []
    for row, video in enumerate(file.videos):
        scored, scores = file.read(row), []
        truth = video.truth.take(video.truth.label >= 0)
        for keyframe in np.unique(truth.keyframe).tolist():
            people, mask = truth.take(truth.keyframe == keyframe), scored.keyframe == keyframe
            if mask.any():
                label_scores = scored.scores[mask][:, people.label].T
                ious = overlap(people.corners[:, None], scored.corners[mask][None]) * (label_scores > 0)
                best = np.take_along_axis(label_scores, ious.argmax(axis=1)[:, None], axis=1)[:, 0]
                scores.append(_Rated(float((best * (ious.max(axis=1) >= MIN_IOU)).mean()), row, keyframe))
            else:
                scores.append(_Rated(0.0, row, keyframe))
        if scores:
            rated += {max(scores), min(scores)}
    return sorted(rated, key=lambda item: (-item.score, item.row, item.keyframe))


def chosen_keyframes(file: DetectionFile, count: int = NUM_IMAGES) -> tuple[list[_Rated], list[_Rated]]:
    """Select the ``count`` best and worst keyframes, at most one per video in each group."""

    def distinct(rated: Sequence[_Rated]) -> list[_Rated]:
        by_video: dict[int, _Rated] = {}
        for item in rated:
            by_video.setdefault(item.row, item)
        return list(by_video.values())[:count]

    rated = rated_keyframes(file)
    return distinct(rated), distinct(rated[::-1])


def shown_keyframes(predictions: Path, dataset: str, frame_format: str, chosen: Sequence[_Rated]) -> list[Shown]:
    """Load the selected keyframes with their images, skipping those whose frames are unavailable."""
    file, layout = DetectionFile(predictions), Layout.above(predictions)
    if layout is None or not chosen:
        return []
    shards = frames_shards(layout, dataset, frame_format, [file.videos[item.row].id for item in chosen])
    keyframes = []
    for item in chosen:
        video, scored = file.videos[item.row], file.read(item.row)
        time = float(video.times[item.keyframe])
        try:
            with closing(Shard(shards[video.id])) as shard:
                frame = int(video.frames[item.keyframe])
                (jpeg,) = shard.read(shard.index[video.id], frame, frame + 1)
        except (UserError, KeyError):
            continue
        height, width, _, _ = simplejpeg.decode_jpeg_header(jpeg)
        truth = video.truth.take((video.truth.keyframe == item.keyframe) & (video.truth.label >= 0))
        corners = np.unique(truth.corners, axis=0)
        people = []
        boxes = np.flatnonzero(scored.keyframe == item.keyframe)
        for box in boxes[np.argsort(-scored.scores[boxes].max(axis=1), kind="stable")][: max(3, len(corners))].tolist():
            ious = overlap(truth.corners, scored.corners[box][None])
            true_labels = set(truth.label[ious >= MIN_IOU].tolist())
            order = np.argsort(-scored.scores[box], kind="stable")[:NUM_CLASSES].tolist()
            top_classes = [
                (file.classes[label], float(scored.scores[box, label]), label in true_labels) for label in order
            ]
            people.append(Person(_percent(scored.corners[box]), top_classes))
        labels = [
            ", ".join(file.classes[label] for label in truth.label[(truth.corners == box_corners).all(axis=1)])
            for box_corners in corners
        ]
        keyframes.append(
            Shown(
                video.id,
                time,
                base64.b64encode(jpeg).decode(),
                width,
                height,
                list(zip(map(_percent, corners), labels, strict=True)),
                people,
                item.score,
            )
        )
    return keyframes


DATA_FILES = ("classes.html.j2", "keyframes.html.j2")
"""Report templates next to this module, included in the code fingerprint."""

MAX_CLASS_ROWS = 40


class DetectionPresentation(Presentation):
    """``Presentation`` for detection."""

    columns = (
        Column("frame_map", "Frame-mAP", ("frame_map_interval_low", "frame_map_interval_high")),
        Column("video_map", "Video-mAP"),
        Column("proposal_recall", "Recall of boxes", reported=False),
        Column("class_fraction", "Guess", reported=False),
    )
    plots = PLOTS
    difference = staticmethod(difference)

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
