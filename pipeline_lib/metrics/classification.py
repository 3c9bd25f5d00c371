"""Classification metrics of arrays.

``labels`` and ``decisions`` are int (N,) class indices or, for multi-label data, bool (N, num_classes).
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from pipeline_lib.metrics.intervals import Estimate, Interval, Statistic, bootstrap, wilson_interval


def expected_calibration_error(confidence: np.ndarray, correct: np.ndarray, num_bins: int) -> float:
    """Compute the expected calibration error, in [0, 1] (Guo et al. 2017, equation 3).

    Args:
        confidence: (N,), the probability of each predicted class.
        correct: bool (N,), whether it is the true class.
        num_bins: M. Bin m covers the confidences in ((m − 1)/M, m/M].
    """
    bins = np.clip(np.ceil(confidence * num_bins).astype(int) - 1, 0, num_bins - 1)
    gaps = np.abs(np.bincount(bins, correct, num_bins) - np.bincount(bins, confidence, num_bins))
    return float(gaps.sum() / len(bins))


class _Ranking:
    """One class's videos by falling score, sorted once so that each bootstrap resample takes linear time."""

    def __init__(self, scores: np.ndarray, is_positive: np.ndarray) -> None:
        order = np.argsort(-scores)
        self.positives = order[is_positive[order]]
        # Equal scores share the precision of the last of them.
        self.last_rank = np.searchsorted(-scores[order], -scores[self.positives], "right") - 1
        self.last_positive = np.searchsorted(self.last_rank, self.last_rank, "right") - 1
        self.order = order[: self.last_rank[-1] + 1].astype(np.int32)

    def average_precision(self, weights: np.ndarray) -> float:
        """Compute scikit-learn's AP with videos counted ``weights`` times, or NaN if no positive is left."""
        positive_weights = weights[self.positives]
        if not positive_weights.any():
            return float("nan")
        true_positives = positive_weights.cumsum()[self.last_positive]
        retrieved = weights.take(self.order).cumsum()[self.last_rank]
        return float(np.average(true_positives / np.maximum(retrieved, 1), weights=positive_weights))


def mean_average_precision(scores: np.ndarray, labels: np.ndarray) -> Statistic:
    """Return the mAP over the classes that occur, as a function of how often each video is counted."""
    rankings = [_Ranking(scores[:, label].copy(), labels[:, label]) for label in np.flatnonzero(labels.any(axis=0))]

    def statistic(weights: np.ndarray) -> float:
        values = np.array([ranking.average_precision(weights) for ranking in rankings])
        return float("nan") if np.isnan(values).all() else float(np.nanmean(values))

    return statistic


def _f1(decisions: np.ndarray, labels: np.ndarray, axis: int | None = 0) -> np.ndarray:
    """Compute the F1 of each class from bool (N, num_classes) or, with ``axis=None``, the micro average."""
    return np.asarray(2 * (decisions & labels).sum(axis) / np.maximum(labels.sum(axis) + decisions.sum(axis), 1))


def f1_scores(decisions: np.ndarray, labels: np.ndarray) -> dict[str, float]:
    """Compute the ``macro_f1`` over the classes that occur, and the ``micro_f1``, from bool (N, num_classes)."""
    macro_f1 = _f1(decisions, labels)[labels.any(axis=0)].mean()
    return {"macro_f1": float(macro_f1), "micro_f1": float(_f1(decisions, labels, None))}


def accuracy_interval(correct: np.ndarray, groups: np.ndarray) -> tuple[Interval, Estimate]:
    """Return the accuracy with its 95% CI, and its bootstrap.

    Args:
        correct: bool (N,), whether each video was classified correctly.
        groups: (N,), the source of each video. The bootstrap resamples whole sources.
    """
    estimate = bootstrap(lambda weights: float(weights[correct].sum() / weights.sum()), groups)
    symmetric = estimate.interval()
    # Near 0 and 100%, a symmetric interval is too short on the inner side, and Wilson's is not.
    low, high = wilson_interval(int(correct.sum()), len(correct))
    return Interval(estimate.value, min(low, symmetric.low), max(high, symmetric.high)), estimate


class ClassificationResult(NamedTuple):
    """The metrics of one model, in [0, 1].

    Attributes:
        metrics: ``top1``, ``balanced_accuracy`` and ``macro_f1`` or, for multi-label data, ``map``, ``macro_f1`` and
            ``micro_f1``. Macro averages cover the classes that occur in the labels.
        interval: The first of them with its 95% CI.
        estimate: Its bootstrap, for ``paired_interval``.
    """

    metrics: dict[str, float]
    interval: Interval
    estimate: Estimate


def evaluate_predictions(
    scores: np.ndarray, decisions: np.ndarray, labels: np.ndarray, groups: np.ndarray
) -> ClassificationResult:
    """Compute the metrics of one model, and the 95% CI of the main one.

    Args:
        scores: (N, num_classes). Only multi-label metrics use them.
        decisions: The predicted classes, int (N,) or, for multi-label data, bool (N, num_classes).
        labels: The true classes, in the same form.
        groups: (N,), the source of each video. The bootstrap resamples whole sources.
    """
    if labels.ndim == 2:
        estimate = bootstrap(mean_average_precision(scores, labels), groups)
        return ClassificationResult(
            {"map": estimate.value} | f1_scores(decisions, labels), estimate.interval(), estimate
        )

    correct = decisions == labels
    interval, estimate = accuracy_interval(correct, groups)
    classes = np.unique(labels)
    is_label = labels[:, None] == classes
    recalls = is_label[correct].sum(axis=0) / is_label.sum(axis=0)
    macro_f1 = _f1(decisions[:, None] == classes, is_label).mean()
    metrics = {"top1": estimate.value, "balanced_accuracy": float(recalls.mean()), "macro_f1": float(macro_f1)}
    return ClassificationResult(metrics, interval, estimate)


def per_class(
    classes: Sequence[str], scores: np.ndarray, decisions: np.ndarray, labels: np.ndarray
) -> dict[str, dict[str, float]]:
    """Compute the ``prevalence``, ``ap`` and ``f1`` of each class that occurs in the labels.

    Args:
        classes: The C class names.
        scores: (N, C), which rank the videos for the average precision.
        decisions: bool (N, C), the predicted classes.
        labels: bool (N, C), the true classes.
    """
    f1 = _f1(decisions, labels)
    results = {}
    for label in np.flatnonzero(labels.any(axis=0)).tolist():
        ranking = _Ranking(scores[:, label].copy(), labels[:, label])
        results[classes[label]] = {
            "prevalence": float(labels[:, label].mean()),
            "ap": ranking.average_precision(np.ones(len(labels))),
            "f1": float(f1[label]),
        }
    return results
