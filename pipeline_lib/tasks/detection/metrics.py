"""Figures of one evaluation of a detector, computed from its file alone.

The first figure is the mean over classes of the average precision at an overlap of one half (frame-mAP). Published
evaluators differ by points; the protocol names the one that counts, and the figures have all of them.
"""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.configuration.experiments import Protocol
from pipeline_lib.detection.average_precision import (
    VARIANTS,
    MatchedDetections,
    covered_fraction,
    false_positives_on_empty,
    judge,
    mean_average_precision,
)
from pipeline_lib.detection.boxes import Boxes
from pipeline_lib.detection.tubes import link, true_tubes
from pipeline_lib.detection.video_average_precision import video_average_precisions
from pipeline_lib.errors import UserError
from pipeline_lib.tasks.detection.scores import DetectionFile, status_names
from pipeline_lib.tasks.files import judged_manifest


@dataclass(frozen=True)
class Evaluation:
    """A file of detections, as evaluators take it.

    Attributes:
        file: the detections.
        protocol: how they were made, and which classes and which evaluator count.
    """

    file: DetectionFile
    protocol: Protocol

    @classmethod
    def of(cls, path: Path) -> "Evaluation":
        """That of a file, which names its protocol.

        Raises:
            UserError: the file cannot be read, or holds no video.
        """
        file = DetectionFile(path)
        if not file.videos:
            raise UserError(f"{path}: no video of the list was usable, so that there are no figures.")
        return cls(file, Protocol.model_validate(file.record["parameters"]["protocol"], strict=False))

    @cached_property
    def judged_classes(self) -> np.ndarray:
        """Positions of the classes that count, int64 (E,).

        Raises:
            UserError: the protocol names a class that the network does not know.
        """
        known = self.file.classes
        wanted = known if self.protocol.judged_classes is None else self.protocol.judged_classes
        unknown = sorted(set(wanted) - set(known))
        if unknown:
            raise UserError(f"protocol: judged_classes: {unknown[0]!r} is none of the {len(known)} classes")
        return np.array([known.index(name) for name in wanted], dtype=np.int64)

    @property
    def names(self) -> list[str]:
        """Names of the classes that count."""
        return [self.file.classes[label] for label in self.judged_classes]

    @cached_property
    def statuses(self) -> np.ndarray:
        """What each keyframe is, str (K,)."""
        return status_names(self.file.videos)

    @cached_property
    def video_of_keyframe(self) -> np.ndarray:
        """int64 (K,)."""
        return np.repeat(np.arange(len(self.file.videos)), np.diff(self.file.first_keyframes))

    @cached_property
    def _place(self) -> np.ndarray:
        """Class → position in ``judged_classes``, or −1; the last entry is that of people without a class."""
        place = np.full(len(self.file.classes) + 1, -1, np.int32)
        place[self.judged_classes] = np.arange(len(self.judged_classes))
        return place

    @cached_property
    def truth(self) -> Boxes:
        """What is true at all keyframes; labels are positions in ``judged_classes``."""
        firsts = self.file.first_keyframes
        truth = Boxes.concatenate(
            [
                Boxes((own.keyframe + first).astype(np.int32), own.corners, own.label, own.score)
                for own, first in zip((video.truth for video in self.file.videos), firsts, strict=False)
            ]
        )
        label = self._place[truth.label]
        return Boxes(truth.keyframe, truth.corners, label, truth.score).take(label >= 0)

    @cached_property
    def people(self) -> Boxes:
        """Everybody at all keyframes, each once and with the label 0."""
        firsts = self.file.first_keyframes
        rows = [
            np.column_stack([video.truth.keyframe + first, video.truth.corners])
            for video, first in zip(self.file.videos, firsts, strict=False)
        ]
        found = np.unique(np.concatenate(rows), axis=0)
        return Boxes(found[:, 0].astype(np.int32), found[:, 1:], np.zeros(len(found), np.int32), np.ones(len(found)))

    @cached_property
    def proposals(self) -> Boxes:
        """The judged boxes, with the person detector's scores and the label 0."""
        parts = []
        for row, first in enumerate(self.file.first_keyframes[:-1].tolist()):
            own = self.file.read(row)
            parts.append(
                Boxes(own.keyframe + np.int32(first), own.corners, np.zeros(len(own.keyframe), np.int32), own.proposal)
            )
        return Boxes.concatenate(parts)

    @cached_property
    def detections(self) -> Boxes:
        """A row for each judged box and class that counts. A score of 0 is no detection: another box shows the same.

        Raises:
            UserError: a score is not finite, so that nothing could rank before any box.
        """
        parts = []
        num_classes = len(self.judged_classes)
        for row, first in enumerate(self.file.first_keyframes[:-1].tolist()):
            own = self.file.read(row)
            if not np.isfinite(own.scores).all():
                raise UserError(
                    f"the scores of {self.file.videos[row].id} are not finite numbers: the network's activations "
                    "overflow. Train it with a lower recipe.schedule.lr, or evaluate other weights."
                )
            found = Boxes(
                np.repeat(own.keyframe + np.int32(first), num_classes),
                np.repeat(own.corners, num_classes, axis=0),
                np.tile(np.arange(num_classes, dtype=np.int32), len(own.keyframe)),
                own.scores[:, self.judged_classes].astype(np.float64).reshape(-1),
            )
            parts.append(found.take(found.score > 0.0))
        return Boxes.concatenate(parts)

    def judged(self, variant: str | None = None) -> MatchedDetections:
        """Which detections are right, by one of the published evaluators; None takes the protocol's."""
        rules = variant or self.protocol.evaluator
        return judge(self.truth, self.detections, len(self.judged_classes), self.statuses, rules)

    def tubes(self) -> dict[str, np.ndarray]:
        """Average precisions of tubes per class, by the smallest overlap that counts.

        Empty where keyframes are no whole videos, frame after frame, or nobody says whose box is whose.
        """
        videos = self.file.videos
        if any(
            len(video.frames) < 2 or (np.diff(video.frames) != 1).any() or (video.persons < 0).any() for video in videos
        ):
            return {}
        frames = np.concatenate([video.frames for video in videos])
        people = np.concatenate([video.persons for video in videos])
        counted = self._place[np.concatenate([video.truth.label for video in videos])] >= 0
        place = (self.video_of_keyframe, frames)
        truth = true_tubes(self.truth, people[counted], *place)
        found = link(self.detections, len(self.judged_classes), *place)
        return video_average_precisions(truth, found, len(self.judged_classes))

    @property
    def recall(self) -> float:
        """Share of the people whom a judged box overlaps by at least one half."""
        return covered_fraction(self.people, self.proposals, self.statuses)

    @property
    def class_shares(self) -> np.ndarray:
        """Share of the people who do something, per class: what a guess reaches where every box is somebody's."""
        return np.bincount(self.truth.label, minlength=len(self.judged_classes)) / max(1, len(self.people))


def _interval(evaluation: Evaluation, judged: MatchedDetections) -> dict[str, float]:
    """The ends of frame-mAP's interval. A single video says nothing of others, so that it has none."""
    if len(evaluation.file.videos) < 2 or not len(evaluation.truth):
        return {}
    low, high = judged.interval(evaluation.video_of_keyframe)
    return {"frame_map_interval_low": low, "frame_map_interval_high": high}


def figures(predictions: Path) -> dict[str, Any]:
    """The content of ``metrics.json`` for a file of detections.

    Raises:
        UserError: the file cannot be read, or holds no video.
    """
    evaluation = Evaluation.of(predictions)
    file, judged = evaluation.file, evaluation.judged()
    precisions, shares = judged.average_precisions(), evaluation.class_shares
    wrong, num_empty = false_positives_on_empty(evaluation.people, evaluation.detections, evaluation.statuses)
    num_true = np.bincount(evaluation.truth.label, minlength=len(evaluation.names))
    tubes = evaluation.tubes()
    metrics = {
        "frame_map": mean_average_precision(precisions),
        **_interval(evaluation, judged),
        "proposal_recall": evaluation.recall,
        **({"video_map": mean_average_precision(tubes["0.5"])} if tubes else {}),
        "class_fraction": float(shares[shares > 0].mean()) if (shares > 0).any() else 0.0,
    }
    return {
        "manifest": judged_manifest(file.record),
        "num_videos": len(file.videos),
        "num_clips": len(evaluation.statuses),
        "num_boxes": int(file.counts.sum()),
        "num_classes": len(evaluation.names),
        "evaluator": evaluation.protocol.evaluator,
        "metrics": {name: round(value, 6) for name, value in metrics.items()} if len(evaluation.truth) else {},
        # Without boxes there is nothing to be right about: NaN, which JSON does not have.
        "evaluators": {
            name: round(mean_average_precision(evaluation.judged(name).average_precisions()), 6)
            for name in (VARIANTS if len(evaluation.truth) else ())
        },
        "video_maps": {name: round(mean_average_precision(values), 6) for name, values in tubes.items()},
        "empty_keyframes": {"keyframes": num_empty, "detections": wrong},
        "per_class": [
            {
                "class": name,
                "num_boxes": int(count),
                "average_precision": None if np.isnan(precision) else round(float(precision), 6),
                "share": round(float(share), 6),
            }
            for name, count, precision, share in zip(evaluation.names, num_true, precisions, shares, strict=True)
        ],
        "provenance": dict(file.record),
    }
