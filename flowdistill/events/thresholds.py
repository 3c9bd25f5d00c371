"""Detect each class by a threshold on the number of changed pixels.

This is the usual way to score freezing. ``fit`` reports it as a baseline, and the model uses it for the classes that it
helps. A threshold needs far fewer labels than a head, and it is evaluated on every frame pair rather than every step.
"""

from typing import NamedTuple

import numpy as np
from scipy.optimize import minimize_scalar

from flowdistill.fitting.classifiers.heads import Linear

_BINS_PER_UNIT = 16
"""The signals are logarithms, so neighboring candidate thresholds differ by about 6% in the number of pixels."""
_SLOPE_BOUNDS = (0.01, 20.0)
_CONSTANT_LOGIT = 10.0


class Thresholds(NamedTuple):
    """One decision stump for each of C classes.

    Attributes:
        linear: Maps the signals (…, K) to logits (…, C). Each class has a weight on only one signal.
        kappas: (C,), Cohen's kappa between each stump and its training labels.
    """

    linear: Linear
    kappas: np.ndarray

    @property
    def detects_stillness(self) -> np.ndarray:
        """Whether each class (C,) is predicted below its threshold rather than above it."""
        return np.asarray(self.linear.weight.sum(axis=0) < 0)


def binary_kappa(hit_rate: np.ndarray, predicted_rate: np.ndarray, true_rate: float) -> np.ndarray:
    """Compute Cohen's kappa of many binary classifiers at once.

    Args:
        hit_rate: The fraction of all samples that each classifier correctly predicts as positive.
        predicted_rate: The fraction that each classifier predicts as positive.
        true_rate: The fraction that is labeled as positive, strictly between 0 and 1.
    """
    chance_hit_rate = predicted_rate * true_rate
    return np.asarray(2 * (hit_rate - chance_hit_rate) / (predicted_rate + true_rate - 2 * chance_hit_rate))


def _candidate_kappas(bins: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Compute Cohen's kappa for every candidate threshold on the binned signals (N, K).

    The result has shape (2, K, num_bins). Index 0 predicts the class below the threshold, and index 1 above it.
    """
    num_bins = bins.max() + 1

    def cumulative(samples: np.ndarray) -> np.ndarray:
        histograms = [np.bincount(signal, minlength=num_bins) for signal in samples.T]
        return np.asarray(np.cumsum(histograms, axis=1) / len(labels))

    true_rate = labels.mean()
    below = cumulative(bins)
    hits = cumulative(bins[labels])
    return np.stack([binary_kappa(hits, below, true_rate), binary_kappa(true_rate - hits, 1 - below, true_rate)])


def _fit_slope(margins: np.ndarray, labels: np.ndarray) -> float:
    """Fit the logistic slope that converts signed distances (N,) from a threshold into calibrated logits."""
    values, counts = np.unique(np.where(labels, margins, -margins).round(2), return_counts=True)
    return float(minimize_scalar(lambda slope: counts @ np.logaddexp(0, -slope * values), bounds=_SLOPE_BOUNDS).x)


def fit_thresholds(signals: np.ndarray, labels: np.ndarray, is_known: np.ndarray) -> Thresholds:
    """Choose the signal, the threshold and the direction that maximize Cohen's kappa for each class.

    Accuracy would be a poor criterion, because it is often highest if a rare class is never predicted.

    Args:
        signals: float32 (N, K), the non-negative outputs of ``ChangeEncoder`` for N frame pairs.
        labels: bool (N, C), whether each class is present.
        is_known: bool (N, C), whether each class was annotated.
    """
    num_classes = labels.shape[1]
    weight = np.zeros((signals.shape[1], num_classes), np.float32)
    bias = np.zeros(num_classes, np.float32)
    kappas = np.zeros(num_classes)
    bins = (signals * _BINS_PER_UNIT).astype(np.int16)

    for column, rows in enumerate(is_known.T):
        truth = labels[rows, column]
        if truth.all() or not truth.any():
            bias[column] = _CONSTANT_LOGIT if truth.any() else -_CONSTANT_LOGIT
            continue

        candidates = _candidate_kappas(bins[rows], truth)
        kappas[column] = candidates.max()
        # Break ties by taking the middle of the widest gap between the classes, which maximizes the margin.
        is_best = candidates == kappas[column]
        is_above, signal = np.unravel_index(is_best.sum(axis=2).argmax(), is_best.shape[:2])
        cuts = np.flatnonzero(is_best[is_above, signal])
        threshold = (cuts[len(cuts) // 2] + 1) / _BINS_PER_UNIT

        sign = 1 if is_above else -1
        slope = sign * _fit_slope(sign * (signals[rows, signal] - threshold), truth)
        weight[signal, column] = slope
        bias[column] = -slope * threshold
    return Thresholds(Linear(weight, bias), kappas)
