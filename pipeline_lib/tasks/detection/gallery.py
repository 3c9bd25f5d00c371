"""The best and worst keyframes of a detector, with ground-truth and predicted boxes."""

import base64
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
import simplejpeg

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.manifest_summary import frames_shards
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.tasks.detection.boxes import overlap
from pipeline_lib.tasks.detection.scores import DetectionFile
from pipeline_lib.utils.errors import UserError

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
