"""Detection metrics computed from a detection file.

The primary metric is frame-mAP at IoU 0.5. Published evaluators differ by whole points, so the protocol selects one and
the results of all of them are stored as well.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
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
    false_positives_on_empty,
    match_detections,
    mean_average_precision,
)
from pipeline_lib.tasks.detection.boxes import Boxes
from pipeline_lib.tasks.detection.scores import DetectionFile, Scored, all_truth, first_keyframes
from pipeline_lib.tasks.detection.tubes import link, true_tubes, video_average_precisions
from pipeline_lib.tasks.files import manifest_hash, overflow_error
from pipeline_lib.utils.errors import UserError


@dataclass(frozen=True)
class Evaluation:
    """A detection file with the protocol that selects its classes and its evaluator."""

    file: DetectionFile
    protocol: EvalConfig

    @classmethod
    def of(cls, path: Path) -> "Evaluation":
        """Load a detection file with its stored protocol."""
        file = DetectionFile(path)
        return cls(file, EvalConfig.model_validate(file.record["parameters"]["protocol"], strict=False))

    @cached_property
    def eval_classes(self) -> np.ndarray:
        """Indices of the evaluated classes, int64 (E,). Raises ``UserError`` for an unknown class name."""
        classes = self.file.classes
        eval_classes = classes if self.protocol.eval_classes is None else self.protocol.eval_classes
        unknown = sorted(set(eval_classes) - set(classes))
        if unknown:
            raise UserError(f"protocol: eval_classes: {unknown[0]!r} is none of the {len(classes)} classes")
        return np.array([classes.index(name) for name in eval_classes], dtype=np.int64)

    @property
    def names(self) -> list[str]:
        """Names of the evaluated classes."""
        return [self.file.classes[label] for label in self.eval_classes]

    @cached_property
    def statuses(self) -> np.ndarray:
        """Annotation status of each keyframe, str (K,)."""
        names: np.ndarray = np.array(KEYFRAME_STATUSES)[np.concatenate([video.statuses for video in self.file.videos])]
        return names

    @cached_property
    def video_of_keyframe(self) -> np.ndarray:
        """Video index of each keyframe, int64 (K,)."""
        return np.repeat(np.arange(len(self.file.videos)), np.diff(first_keyframes(self.file.videos)))

    @cached_property
    def _place(self) -> np.ndarray:
        """Class index → index in ``eval_classes``, or −1. The extra last entry maps label −1 (no action)."""
        lookup = np.full(len(self.file.classes) + 1, -1, np.int32)
        lookup[self.eval_classes] = np.arange(len(self.eval_classes))
        return lookup

    @cached_property
    def truth(self) -> Boxes:
        """Ground-truth boxes of all keyframes. Labels index ``eval_classes``."""
        truth = all_truth(self.file.videos)
        label = self._place[truth.label]
        return replace(truth, label=label).take(label >= 0)

    @cached_property
    def people(self) -> Boxes:
        """Unique ground-truth person boxes of all keyframes, with label 0."""
        truth = all_truth(self.file.videos)
        unique = np.unique(np.column_stack([truth.keyframe, truth.corners]), axis=0)
        return Boxes.unlabeled(unique[:, 0], unique[:, 1:])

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
            scores = boxes.scores[:, self.eval_classes].astype(np.float64)
            rows, labels = np.nonzero(scores > 0.0)
            parts.append(
                Boxes(boxes.keyframe[rows], boxes.corners[rows], labels.astype(np.int32), scores[rows, labels])
            )
        return Boxes.concatenate(parts)

    def match(self, variant: str | None = None) -> MatchedDetections:
        """Match detections to ground truth with the given evaluator (default: the protocol's)."""
        evaluator = variant or self.protocol.evaluator
        return match_detections(self.truth, self.detections, len(self.eval_classes), self.statuses, evaluator)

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
        person_ids = np.concatenate([video.persons for video in videos])
        is_evaluated = self._place[all_truth(videos).label] >= 0
        location = (self.video_of_keyframe, frames)
        truth = true_tubes(self.truth, person_ids[is_evaluated], *location)
        tubes = link(self.detections, len(self.eval_classes), *location)
        return video_average_precisions(truth, tubes, len(self.eval_classes))

    @property
    def recall(self) -> float:
        """Fraction of ground-truth people covered by a proposal with IoU ≥ 0.5."""
        proposals = Boxes.concatenate([Boxes.unlabeled(boxes.keyframe, boxes.corners) for boxes in self._scored()])
        return covered_fraction(self.people, proposals, self.statuses)

    @property
    def class_priors(self) -> np.ndarray:
        """Fraction of people performing each action, which is the chance-level AP on ground-truth boxes."""
        return np.bincount(self.truth.label, minlength=len(self.eval_classes)) / max(1, len(self.people))


def compute_metrics(predictions: Path) -> dict[str, Any]:
    """Compute the contents of ``metrics.json`` for a detection file."""
    evaluation = Evaluation.of(predictions)
    file = evaluation.file
    matches = evaluation.match()
    precisions = matches.average_precisions()
    priors = evaluation.class_priors
    false_positives, num_empty = false_positives_on_empty(evaluation.people, evaluation.detections, evaluation.statuses)
    num_true = np.bincount(evaluation.truth.label, minlength=len(evaluation.names))
    tubes = evaluation.tubes()
    interval = {}
    if len(file.videos) > 1 and len(evaluation.truth):
        low, high = matches.interval(evaluation.video_of_keyframe)
        interval = {"frame_map_interval_low": low, "frame_map_interval_high": high}
    metrics = {
        "frame_map": mean_average_precision(precisions),
        **interval,
        "proposal_recall": evaluation.recall,
        **({"video_map": mean_average_precision(tubes["0.5"])} if tubes else {}),
        "class_fraction": float(priors[priors > 0].mean()) if (priors > 0).any() else 0.0,
    }
    return {
        "manifest": manifest_hash(file.record),
        "num_videos": len(file.videos),
        "num_clips": len(evaluation.statuses),
        "num_boxes": int(file.counts.sum()),
        "num_classes": len(evaluation.names),
        "evaluator": evaluation.protocol.evaluator,
        "metrics": {name: round(value, 6) for name, value in metrics.items()} if len(evaluation.truth) else {},
        # Without ground truth mAP is NaN, which JSON cannot represent.
        "evaluators": {
            name: round(evaluation.match(name).mean(), 6) for name in (VARIANTS if len(evaluation.truth) else ())
        },
        "video_maps": {name: round(mean_average_precision(values), 6) for name, values in tubes.items()},
        "empty_keyframes": {"keyframes": num_empty, "detections": false_positives},
        "per_class": [
            {
                "class": name,
                "num_boxes": int(count),
                "average_precision": None if np.isnan(precision) else round(float(precision), 6),
                "share": round(float(prior), 6),
            }
            for name, count, precision, prior in zip(evaluation.names, num_true, precisions, priors, strict=True)
        ],
        "provenance": dict(file.record),
    }
