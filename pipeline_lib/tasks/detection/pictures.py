"""Keyframes with what is true there and what a network found, the best and the worst."""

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
from pipeline_lib.detection.boxes import overlap
from pipeline_lib.errors import UserError
from pipeline_lib.media.shards import Shard
from pipeline_lib.tasks.detection.scores import DetectionFile

NUM_PICTURES = 6
"""So many keyframes are shown of the best, and of the worst."""
NUM_CLASSES = 3
"""So many classes are named of each box."""
ENOUGH = 0.5


class Person(NamedTuple):
    """A judged box on a picture: its corners in per cent, and its most probable classes with whether each is true."""

    corners: tuple[float, float, float, float]
    classes: list[tuple[str, float, bool]]


@dataclass(frozen=True)
class Shown:
    """A keyframe on the page.

    Attributes:
        id: of the video.
        time: of the keyframe, as the annotations name it.
        picture: the stored JPEG, in base64.
        width: of the picture, pixels.
        height: of the picture, pixels.
        truth: corners in per cent and the classes of each person.
        people: the judged boxes with the highest scores.
        score: mean over the true labels of the score that the right box has, in [0, 1].
    """

    id: str
    time: float
    picture: str
    width: int
    height: int
    truth: list[tuple[tuple[float, float, float, float], str]]
    people: list[Person]
    score: float

    @property
    def rectangles(self) -> list[tuple[tuple[float, float, float, float], str]]:
        """All boxes with their kind, in the order in which they are drawn."""
        found = [(person.corners, "found") for person in self.people]
        return found + [(corners, "true") for corners, _ in self.truth]


class _Rated(NamedTuple):
    score: float
    row: int
    keyframe: int


def _percent(corners: np.ndarray) -> tuple[float, float, float, float]:
    x1, y1, x2, y2 = (round(100 * float(value), 2) for value in corners)
    return x1, y1, x2, y2


def rated_keyframes(file: DetectionFile) -> list[_Rated]:
    """Of each video the keyframe with the highest and the one with the lowest score, from the best to the worst.

    A keyframe's score is the mean, over the people there and what they do, of the score that the best judged box of
    each has for it; 0 for somebody whom no box overlaps by a half. A box whose score is 0 is none: where a network
    finds its own boxes, another one shows the same.
    """
    rated: list[_Rated] = []
    for row, video in enumerate(file.videos):
        own, scores = file.read(row), []
        truth = video.truth.take(video.truth.label >= 0)
        for keyframe in np.unique(truth.keyframe).tolist():
            people, boxes = truth.take(truth.keyframe == keyframe), own.keyframe == keyframe
            if boxes.any():
                found = own.scores[boxes][:, people.label].T
                shares = overlap(people.corners[:, None], own.corners[boxes][None]) * (found > 0)
                best = np.take_along_axis(found, shares.argmax(axis=1)[:, None], axis=1)[:, 0]
                scores.append(_Rated(float((best * (shares.max(axis=1) >= ENOUGH)).mean()), row, keyframe))
            else:
                scores.append(_Rated(0.0, row, keyframe))
        if scores:
            rated += {max(scores), min(scores)}
    return sorted(rated, key=lambda one: (-one.score, one.row, one.keyframe))


def chosen_keyframes(file: DetectionFile, count: int = NUM_PICTURES) -> tuple[list[_Rated], list[_Rated]]:
    """The best and the worst keyframes, each of another video."""

    def distinct(rated: Sequence[_Rated]) -> list[_Rated]:
        firsts: dict[int, _Rated] = {}
        for one in rated:
            firsts.setdefault(one.row, one)
        return list(firsts.values())[:count]

    rated = rated_keyframes(file)
    return distinct(rated), distinct(rated[::-1])


def shown_keyframes(predictions: Path, dataset: str, frame_format: str, chosen: Sequence[_Rated]) -> list[Shown]:
    """The chosen keyframes with their pictures; those whose frames are not there are left out."""
    file, layout = DetectionFile(predictions), Layout.above(predictions)
    if layout is None or not chosen:
        return []
    shards = frames_shards(layout, dataset, frame_format, [file.videos[one.row].id for one in chosen])
    found = []
    for one in chosen:
        video, own = file.videos[one.row], file.read(one.row)
        time = float(video.times[one.keyframe])
        try:
            with closing(Shard(shards[video.id])) as shard:
                frame = int(video.frames[one.keyframe])
                (jpeg,) = shard.read(shard.index[video.id], frame, frame + 1)
        except (UserError, KeyError):
            continue
        height, width, _, _ = simplejpeg.decode_jpeg_header(jpeg)
        truth = video.truth.take((video.truth.keyframe == one.keyframe) & (video.truth.label >= 0))
        corners = np.unique(truth.corners, axis=0)
        people = []
        boxes = np.flatnonzero(own.keyframe == one.keyframe)
        for box in boxes[np.argsort(-own.scores[boxes].max(axis=1), kind="stable")][: max(3, len(corners))].tolist():
            shares = overlap(truth.corners, own.corners[box][None])
            true = set(truth.label[shares >= ENOUGH].tolist())
            order = np.argsort(-own.scores[box], kind="stable")[:NUM_CLASSES].tolist()
            named = [(file.classes[label], float(own.scores[box, label]), label in true) for label in order]
            people.append(Person(_percent(own.corners[box]), named))
        labels = [
            ", ".join(file.classes[label] for label in truth.label[(truth.corners == own_corners).all(axis=1)])
            for own_corners in corners
        ]
        found.append(
            Shown(
                video.id,
                time,
                base64.b64encode(jpeg).decode(),
                width,
                height,
                list(zip(map(_percent, corners), labels, strict=True)),
                people,
                one.score,
            )
        )
    return found
