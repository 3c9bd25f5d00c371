"""Detection metrics computed from a detection file.

The primary metric is frame-mAP at IoU 0.5. Published evaluators differ by whole points, so the protocol selects one and
the results of all of them are stored as well.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.registry import KEYFRAME_STATUSES
from pipeline_lib.tasks.detection.average_precision import (
    VARIANTS,
    MatchedDetections,
    covered_fraction,
    match_detections,
    mean_average_precision,
)
from pipeline_lib.tasks.detection.boxes import Boxes
from pipeline_lib.tasks.detection.scores import DetectionFile, Scored, all_truth, first_keyframes
from pipeline_lib.tasks.detection.tubes import link, true_tubes, video_average_precisions
from pipeline_lib.tasks.files import overflow_error
from pipeline_lib.utils.errors import UserError


class DetectionMetrics:
    """A detection file with its stored protocol, which selects the classes and the evaluator.

    Attributes:
        names: Names of the E evaluated classes.
        statuses: str (K,), annotation status of each keyframe.
        video_of_keyframe: int64 (K,), video index of each keyframe.
        truth: Ground-truth boxes of the evaluated classes. Labels index ``names``.
        persons: int32, the person id of each of these boxes.
        people: Unique ground-truth boxes, whatever their action, with label 0.
    """

    def __init__(self, path: Path) -> None:
        self.file = file = DetectionFile(path)
        protocol = EvalConfig.model_validate(file.record["parameters"]["protocol"], strict=False)
        self.evaluator = protocol.evaluator
        self.names = list(file.classes if protocol.eval_classes is None else protocol.eval_classes)
        unknown = sorted(set(self.names) - set(file.classes))
        if unknown:
            raise UserError(f"protocol: eval_classes: {unknown[0]!r} is none of the {len(file.classes)} classes")
        self._columns = [file.classes.index(name) for name in self.names]
        self.statuses = np.array(KEYFRAME_STATUSES)[np.concatenate([video.statuses for video in file.videos])]
        self.video_of_keyframe = np.repeat(np.arange(len(file.videos)), np.diff(first_keyframes(file.videos)))

        truth = all_truth(file.videos)
        unique = np.unique(np.column_stack([truth.keyframe, truth.corners]), axis=0)
        self.people = Boxes.unlabeled(unique[:, 0], unique[:, 1:])
        # The extra last entry maps label −1 (no action).
        new_labels = np.full(len(file.classes) + 1, -1, np.int32)
        new_labels[self._columns] = np.arange(len(self.names))
        truth = replace(truth, label=new_labels[truth.label])
        self.truth = truth.take(truth.label >= 0)
        self.persons = np.concatenate([video.persons for video in file.videos])[truth.label >= 0]

    def _scored(self) -> Iterator[Scored]:
        """Yield each video's boxes, with ``keyframe`` indexed over all videos."""
        for row, offset in enumerate(first_keyframes(self.file.videos)[:-1].tolist()):
            boxes = self.file.read(row)
            if not np.isfinite(boxes.scores).all():
                raise overflow_error(f"the scores of {self.file.ids[row]}")
            yield boxes._replace(keyframe=boxes.keyframe + offset)

    @cached_property
    def detections(self) -> Boxes:
        """One detection per box and evaluated class. A score of 0 marks a suppressed duplicate, which is dropped."""
        parts = []
        for boxes in self._scored():
            scores = boxes.scores[:, self._columns].astype(np.float64)
            rows, labels = np.nonzero(scores > 0.0)
            parts.append(
                Boxes(boxes.keyframe[rows], boxes.corners[rows], labels.astype(np.int32), scores[rows, labels])
            )
        return Boxes.concatenate(parts)

    def match(self, evaluator: str) -> MatchedDetections:
        """Match detections to ground truth by the rules of one of the ``VARIANTS``."""
        return match_detections(self.truth, self.detections, len(self.names), self.statuses, evaluator)

    def tubes(self) -> dict[str, np.ndarray]:
        """Compute per-class video AP for each IoU threshold.

        The result is empty unless the keyframes are consecutive frames and all boxes have person ids.
        """
        videos = self.file.videos
        if any(
            len(video.frames) < 2 or (np.diff(video.frames) != 1).any() or (video.persons < 0).any() for video in videos
        ):
            return {}
        frames = np.concatenate([video.frames for video in videos])
        truth = true_tubes(self.truth, self.persons, self.video_of_keyframe, frames)
        tubes = link(self.detections, len(self.names), self.video_of_keyframe, frames)
        return video_average_precisions(truth, tubes, len(self.names))

    @property
    def recall(self) -> float:
        """Fraction of ground-truth people covered by a proposal with IoU ≥ 0.5."""
        proposals = Boxes.concatenate([Boxes.unlabeled(boxes.keyframe, boxes.corners) for boxes in self._scored()])
        return covered_fraction(self.people, proposals, self.statuses)


def compute_metrics(predictions: Path) -> dict[str, Any]:
    """Compute the contents of ``metrics.json`` for a detection file."""
    evaluation = DetectionMetrics(predictions)
    file = evaluation.file
    matches = evaluation.match(evaluation.evaluator)
    num_true = np.bincount(evaluation.truth.label, minlength=len(evaluation.names))
    # The fraction of people who perform an action is its chance-level AP on ground-truth boxes.
    priors = num_true / max(1, len(evaluation.people))
    video_maps = {name: round(mean_average_precision(values), 6) for name, values in evaluation.tubes().items()}

    metrics = {}
    evaluators = {}
    # Without ground truth mAP is NaN, which JSON cannot represent.
    if len(evaluation.truth):
        evaluators = {name: round(evaluation.match(name).mean(), 6) for name in VARIANTS}
        metrics["frame_map"] = evaluators[evaluation.evaluator]
        metrics["proposal_recall"] = evaluation.recall
        metrics["class_fraction"] = priors[priors > 0].mean()
        if video_maps:
            metrics["video_map"] = video_maps["0.5"]
        if len(file.videos) > 1:
            interval = matches.interval(evaluation.video_of_keyframe)
            metrics["frame_map_interval_low"], metrics["frame_map_interval_high"] = interval

    per_class = zip(
        evaluation.names, num_true.tolist(), matches.average_precisions().tolist(), priors.tolist(), strict=True
    )
    return file.summary(metrics) | {
        "num_clips": len(evaluation.statuses),
        "num_boxes": int(file.counts.sum()),
        "num_classes": len(evaluation.names),
        "evaluator": evaluation.evaluator,
        "evaluators": evaluators,
        "video_maps": video_maps,
        "per_class": [
            {
                "class": name,
                "num_boxes": count,
                "average_precision": None if np.isnan(precision) else round(precision, 6),
                "share": round(prior, 6),
            }
            for name, count, precision, prior in per_class
        ],
    }
