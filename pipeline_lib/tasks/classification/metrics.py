"""Classification metrics computed from a score file.

A video's score is the mean softmax of its clips (R(2+1)D, section 4.1: "average these 10 clip predictions"). A
multi-label video is correct if the prediction is any of its labels (Hit@k of Sports-1M). Mean class accuracy and the
confusion matrix count such a video once per label.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.tasks.classification.scores import (
    CLIPS_PER_CHUNK,
    ScoreFile,
    Scores,
    label_indices,
    pieces,
    video_chunks,
)
from pipeline_lib.tasks.files import manifest_hash
from pipeline_lib.utils.errors import UserError

# 15 equal-width bins, as in Guo et al., On Calibration of Modern Neural Networks, ICML 2017, section 5.
NUM_CALIBRATION_BINS = 15


def log_softmax(logits: np.ndarray) -> np.ndarray:
    """Compute the log-softmax over the last axis in float64."""
    shifted = logits.astype(np.float64) - logits.max(axis=-1, keepdims=True)
    result: np.ndarray = shifted - np.log(np.exp(shifted).sum(axis=-1, keepdims=True))
    return result


def softmax(logits: np.ndarray) -> np.ndarray:
    """Compute the softmax over the last axis in float64."""
    result: np.ndarray = np.exp(log_softmax(logits))
    return result


def hits(probabilities: np.ndarray, labels: Sequence[Sequence[int]], k: int) -> np.ndarray:
    """Return whether any label of each row is in its top k, bool (N,).

    Ties are broken by class index, so the result does not depend on a sorting algorithm.

    Args:
        probabilities: (N, num_classes) probabilities or logits.
        labels: label indices of each row.
        k: may exceed the number of classes.
    """
    rows = np.repeat(np.arange(len(labels)), [len(row) for row in labels])
    indices = np.array([label for row in labels for label in row], dtype=np.int64)
    columns = np.arange(probabilities.shape[1])
    is_hit = np.zeros(len(labels), dtype=bool)
    for first in range(0, len(rows), CLIPS_PER_CHUNK):
        row, label = rows[first : first + CLIPS_PER_CHUNK], indices[first : first + CLIPS_PER_CHUNK]
        scores = probabilities[row]
        label_score = scores[np.arange(len(row)), label][:, None]
        ahead = (scores > label_score) | ((scores == label_score) & (columns < label[:, None]))
        is_hit[row[ahead.sum(axis=1) < k]] = True
    return is_hit


def wilson_interval(num_correct: int, num_trials: int) -> tuple[float, float]:
    """Return the 95% Wilson score interval of a proportion."""
    # Lazy import: scipy.stats takes seconds to load, and most commands only read stored metrics.
    from scipy.stats import binomtest

    interval = binomtest(num_correct, num_trials).proportion_ci(0.95, method="wilson")
    return float(interval.low), float(interval.high)


def expected_calibration_error(confidence: np.ndarray, correct: np.ndarray, num_bins: int) -> float:
    """Compute the expected calibration error (ECE), in [0, 1].

    Args:
        confidence: (N,) probability of the predicted class.
        correct: bool (N,).
        num_bins: number M of equal-width bins. Bin m covers ((m − 1)/M, m/M] (Guo et al. 2017, equation 3).
    """
    bins = np.clip(np.ceil(confidence * num_bins).astype(int) - 1, 0, num_bins - 1)
    counts = np.bincount(bins, minlength=num_bins)
    gaps = np.abs(
        np.bincount(bins, weights=correct.astype(float), minlength=num_bins)
        - np.bincount(bins, weights=confidence, minlength=num_bins)
    )
    return float(gaps.sum() / counts.sum())


@dataclass(frozen=True)
class ClassAccuracy:
    """Number of videos of one class, and how many of them are classified correctly."""

    name: str
    num_videos: int
    num_correct: int

    @property
    def accuracy(self) -> float | None:
        """Accuracy in [0, 1], or None if the class has no videos."""
        return self.num_correct / self.num_videos if self.num_videos else None


def mean_probabilities(scores: Scores) -> Iterator[tuple[slice, np.ndarray]]:
    """Average the softmax over each video's clips and crops, in chunks of videos.

    Yields:
        A slice of video rows and their probabilities, float64 (N, num_classes).
    """
    for rows, clips in video_chunks(scores):
        nonfinite = clips.video[~np.isfinite(clips.logits).all(axis=1)]
        if len(nonfinite):
            raise UserError(
                f"the scores of {scores.videos[nonfinite[0]].id} are not finite numbers: the network's activations "
                "overflow. Train it with a lower recipe.schedule.lr, or evaluate other weights."
            )
        total = np.zeros((rows.stop - rows.start, len(scores.classes)))
        np.add.at(total, clips.video - rows.start, softmax(clips.logits))
        total /= scores.counts[rows, None]
        yield rows, total


def figures(predictions: Path) -> dict[str, Any]:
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
        losses: float64 (num_videos,), negative log-likelihood of the most probable label, in nats.
    """

    def __init__(self, scores: Scores) -> None:
        self.scores, self.labels = scores, label_indices(scores)
        if not scores.videos:
            raise UserError("cannot compute metrics: no video of the subset was usable.")
        unlabeled = [video.id for video, labels in zip(scores.videos, self.labels, strict=True) if not labels]
        if unlabeled:
            raise UserError(f"{len(unlabeled)} evaluated videos have no label, the first of them {unlabeled[0]}.")
        num_videos = len(scores.videos)
        self.predictions = np.zeros(num_videos, dtype=np.int64)
        self.correct, self.top5_hits = np.zeros((2, num_videos), dtype=bool)
        self.confidence, self.losses = np.zeros((2, num_videos))
        tiny = np.finfo(np.float64).tiny
        for rows, probabilities in mean_probabilities(scores):
            targets = self.labels[rows]
            self.predictions[rows] = probabilities.argmax(axis=1)
            self.correct[rows], self.top5_hits[rows] = hits(probabilities, targets, 1), hits(probabilities, targets, 5)
            self.confidence[rows] = np.minimum(probabilities.max(axis=1), 1.0)
            best = [max(row[labels].max(), tiny) for row, labels in zip(probabilities, targets, strict=True)]
            self.losses[rows] = -np.log(best)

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

    @property
    def video_top5(self) -> float:
        """Video@5: top-5 accuracy after averaging over clips."""
        return float(self.top5_hits.mean())

    @cached_property
    def per_class(self) -> list[ClassAccuracy]:
        """Per-class counts, in logit order."""
        num_videos = np.zeros(len(self.scores.classes), dtype=int)
        num_correct = np.zeros(len(self.scores.classes), dtype=int)
        for labels, prediction in zip(self.labels, self.predictions, strict=True):
            for label in labels:
                num_videos[label] += 1
                num_correct[label] += int(label == prediction)
        rows = zip(self.scores.classes, num_videos.tolist(), num_correct.tolist(), strict=True)
        return [ClassAccuracy(*row) for row in rows]

    @property
    def mean_class_accuracy(self) -> float:
        """Mean per-class accuracy over the classes present (balanced accuracy)."""
        return float(np.mean([entry.accuracy for entry in self.per_class if entry.accuracy is not None]))

    @cached_property
    def confusion(self) -> np.ndarray:
        """Confusion matrix, int64 (num_classes, num_classes). Rows are labels, columns are predictions."""
        from sklearn.metrics import confusion_matrix

        labels = np.concatenate(self.labels)
        predictions = np.repeat(self.predictions, [len(row) for row in self.labels])
        matrix: np.ndarray = confusion_matrix(labels, predictions, labels=range(len(self.scores.classes)))
        return matrix

    @property
    def calibration_error(self) -> float:
        """Expected calibration error of the video-level top-1 predictions, in [0, 1]."""
        return expected_calibration_error(self.confidence, self.correct, NUM_CALIBRATION_BINS)

    @property
    def log_likelihood(self) -> float:
        """Mean negative log-likelihood in nats, using the most probable label of multi-label videos."""
        return float(np.mean(self.losses))

    def summary(self) -> dict[str, Any]:
        """Return the metrics for ``metrics.json``, rounded to 6 decimals. Accuracies are in [0, 1]."""
        low, high = wilson_interval(int(self.correct.sum()), len(self.correct))
        metrics = {
            "clip_top1": self.clip_top1,
            "video_top1": self.video_top1,
            "video_top1_interval_low": low,
            "video_top1_interval_high": high,
            "video_top5": self.video_top5,
            "mean_class_accuracy": self.mean_class_accuracy,
            "calibration_error": self.calibration_error,
            "negative_log_likelihood": self.log_likelihood,
        }
        return {name: round(value, 6) for name, value in metrics.items() if value is not None}

    def class_table(self) -> list[dict[str, Any]]:
        """Return per-class accuracy as JSON-serializable rows."""
        return [
            {
                "class": entry.name,
                "num_videos": entry.num_videos,
                "num_correct": entry.num_correct,
                "accuracy": None if entry.accuracy is None else round(entry.accuracy, 6),
            }
            for entry in self.per_class
        ]
