"""Classification metrics computed from a score file.

A video's score is the mean softmax of its clips (R(2+1)D, section 4.1: "average these 10 clip predictions"). A
multi-label video is correct if the prediction is any of its labels (Hit@k of Sports-1M). Mean class accuracy and the
confusion matrix count such a video once per label.
"""

from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.metrics.classification import (
    balanced_accuracy,
    confusion_matrix,
    expected_calibration_error,
    flatten_labels,
    hits,
    softmax,
)
from pipeline_lib.metrics.intervals import wilson_interval
from pipeline_lib.tasks.classification.scores import ScoreFile, Scores, label_indices, pieces, video_chunks
from pipeline_lib.tasks.files import manifest_hash, overflow_error
from pipeline_lib.utils.errors import UserError

# 15 equal-width bins, as in Guo et al., On Calibration of Modern Neural Networks, ICML 2017, section 5.
NUM_CALIBRATION_BINS = 15


def mean_probabilities(scores: Scores) -> Iterator[tuple[slice, np.ndarray]]:
    """Yield chunks of video rows with their softmax averaged over clips and crops, float64 (N, num_classes)."""
    for rows, clips in video_chunks(scores):
        nonfinite = clips.video[~np.isfinite(clips.logits).all(axis=1)]
        if len(nonfinite):
            raise overflow_error(f"the scores of {scores.ids[nonfinite[0]]}")
        total = np.zeros((rows.stop - rows.start, len(scores.classes)))
        np.add.at(total, clips.video - rows.start, softmax(clips.logits))
        total /= scores.counts[rows, None]
        yield rows, total


def compute_metrics(predictions: Path) -> dict[str, Any]:
    """Compute the contents of ``metrics.json`` for a score file. Unlabeled subsets get only counts."""
    scores = ScoreFile(predictions)
    # Subsets with withheld labels are predicted for an external evaluation server.
    is_labeled = any(video.labels for video in scores.videos) or not scores.videos
    evaluation = Evaluation(scores) if is_labeled else None
    return {
        "manifest": manifest_hash(scores.record),
        "num_videos": len(scores.videos),
        "num_clips": int(scores.counts.sum()),
        "num_classes": len(scores.classes),
        "metrics": {} if evaluation is None else evaluation.summary(),
        "per_class": [] if evaluation is None else evaluation.class_table(),
        "provenance": dict(scores.record),
    }


class Evaluation:
    """Classification metrics, computed in one streaming pass that keeps a few values per video.

    Attributes:
        predictions: int64 (num_videos,), top-1 class. Ties go to the lowest index.
        correct: bool (num_videos,), whether the top-1 class is one of the video's labels.
        top5_hits: bool (num_videos,), whether a label is in the top 5.
        confidence: float64 (num_videos,), probability of the top-1 class.
        losses: float64 (num_videos,), negative log-probability of the most probable label, in nats.
    """

    def __init__(self, scores: Scores) -> None:
        self.scores = scores
        self.labels = label_indices(scores)
        if not scores.videos:
            raise UserError("cannot compute metrics: no video of the subset was usable.")
        unlabeled = [video.id for video, labels in zip(scores.videos, self.labels, strict=True) if not labels]
        if unlabeled:
            raise UserError(f"{len(unlabeled)} evaluated videos have no label, the first of them {unlabeled[0]}.")
        num_videos = len(scores.videos)
        self.predictions = np.zeros(num_videos, dtype=np.int64)
        self.correct, self.top5_hits = np.zeros((2, num_videos), dtype=bool)
        self.confidence, label_probs = np.zeros((2, num_videos))
        for rows, probabilities in mean_probabilities(scores):
            targets = self.labels[rows]
            self.predictions[rows] = probabilities.argmax(axis=1)
            self.correct[rows] = hits(probabilities, targets, 1)
            self.top5_hits[rows] = hits(probabilities, targets, 5)
            self.confidence[rows] = np.minimum(probabilities.max(axis=1), 1.0)
            label_probs[rows] = [row[labels].max() for row, labels in zip(probabilities, targets, strict=True)]
        self.losses = -np.log(np.maximum(label_probs, np.finfo(np.float64).tiny))

    @property
    def clip_top1(self) -> float | None:
        """Clip@1: top-1 accuracy of single clips, or None if the rows are whole videos."""
        num_correct = 0
        for clips in pieces(self.scores):
            if (clips.starts < 0).any():
                return None
            num_correct += int(hits(clips.logits, [self.labels[row] for row in clips.video.tolist()], 1).sum())
        return num_correct / int(self.scores.counts.sum())

    @property
    def video_top1(self) -> float:
        """Video@1: top-1 accuracy after averaging over clips."""
        return float(self.correct.mean())

    @cached_property
    def confusion(self) -> np.ndarray:
        """Confusion matrix, int64 (num_classes, num_classes). Rows are labels, columns are predictions."""
        rows, labels = flatten_labels(self.labels)
        return confusion_matrix(labels, self.predictions[rows], len(self.scores.classes))

    def summary(self) -> dict[str, Any]:
        """Return the metrics for ``metrics.json``, rounded to 6 decimals. Accuracies are in [0, 1]."""
        low, high = wilson_interval(int(self.correct.sum()), len(self.correct))
        metrics = {
            "clip_top1": self.clip_top1,
            "video_top1": self.video_top1,
            "video_top1_interval_low": low,
            "video_top1_interval_high": high,
            "video_top5": self.top5_hits.mean(),
            "mean_class_accuracy": balanced_accuracy(self.confusion),
            "calibration_error": expected_calibration_error(self.confidence, self.correct, NUM_CALIBRATION_BINS),
            "negative_log_likelihood": self.losses.mean(),
        }
        return {name: round(float(value), 6) for name, value in metrics.items() if value is not None}

    def class_table(self) -> list[dict[str, Any]]:
        """Return per-class accuracy as JSON-serializable rows, in logit order."""
        rows = []
        for label, name in enumerate(self.scores.classes):
            total = int(self.confusion[label].sum())
            correct = int(self.confusion[label, label])
            accuracy = round(correct / total, 6) if total else None
            rows.append({"class": name, "num_videos": total, "num_correct": correct, "accuracy": accuracy})
        return rows
