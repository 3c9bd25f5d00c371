"""Select clips for active learning, and rank labels by how likely they are to be wrong.

All functions work on the leading principal components of the stored features, so selecting a batch does not require
retraining. ``targets`` are multi-hot labels, bool (N, num_classes). benchmarks/labeling.py evaluates the selection.
"""

from typing import NamedTuple

import numpy as np

from flowdistill.encoders.store import FeatureStore
from flowdistill.fitting.classifiers.heads import normalization
from flowdistill.fitting.classifiers.targets import evenly_spaced

NUM_COMPONENTS = 128
PENALTY = 0.3
MAX_SAMPLES = 1500
"""The maximum number of clips used to fit the PCA, and of candidates for a batch."""
RANDOM_FRACTION = 1 / 12
"""The fraction of clips reserved for a random sample, which gives an unbiased estimate of accuracy."""
MIN_TYPICAL = 24
TYPICAL_PER_CLASS = 2
"""Uncertainty sampling starts once there are this many labels per class, and ``MIN_TYPICAL`` in total."""


class Choice(NamedTuple):
    """A clip to label.

    ``reason`` is ``typical``, ``uncertain`` or ``random``. ``suggestion`` is bool (num_classes,), or None.
    """

    row: int
    reason: str
    suggestion: np.ndarray | None


def project(store: FeatureStore, ids: list[str]) -> np.ndarray:
    """Reduce each feature type with PCA, and return the concatenated components as float32 (len(ids), D)."""
    parts = []
    for name, feature in store.specs.items():
        sample = store.features(name, evenly_spaced(np.array(ids), MAX_SAMPLES).tolist()).astype(np.float32)
        mean, scale = normalization(sample, feature.head.standardize)
        sample = (sample - mean) * scale

        values, vectors = np.linalg.eigh(sample @ sample.T)
        basis = sample.T @ (vectors / np.sqrt(values.clip(1e-4)))[:, -NUM_COMPONENTS:]

        # Project in blocks, because the features of 20,000 clips take up several gigabytes.
        blocks = [ids[first : first + MAX_SAMPLES] for first in range(0, len(ids), MAX_SAMPLES)]
        parts.append(np.concatenate([(store.features(name, block) - mean) * scale @ basis for block in blocks]))
    return np.asarray(np.hstack(parts) / len(parts) ** 0.5)


def margins(scores: np.ndarray, multi_label: bool) -> np.ndarray:
    """Compute the prediction margins (N,) of scores (N, num_classes). A small margin means high uncertainty."""
    if multi_label:
        return np.asarray(np.abs(2 * scores - 1).min(axis=1))
    ranked = np.sort(scores, axis=1)
    return np.asarray(ranked[:, -1] - ranked[:, -2])


def label_margins(probabilities: np.ndarray, targets: np.ndarray, multi_label: bool) -> np.ndarray:
    """Compute label quality scores (N,), which range from about −1 (almost certainly wrong) to 1.

    This is the normalized margin of confident learning (Northcutt et al. 2021): the probability of the label minus
    that of the best other class. For multi-label data, it is the smallest margin of any class.

    Args:
        probabilities: Held-out scores (N, num_classes).
        targets: The labels, bool (N, num_classes).
        multi_label: Whether each class is an independent binary decision.
    """
    if multi_label:
        return np.asarray(2 * np.where(targets, probabilities, 1 - probabilities).min(axis=1) - 1)
    best_other = np.where(targets, -np.inf, probabilities).max(axis=1)
    return np.asarray((probabilities * targets).sum(axis=1) - best_other)


def _sample_weights(targets: np.ndarray, multi_label: bool) -> np.ndarray:
    """Weight each class by the inverse of its number of samples, as the heads of ``fit`` do."""
    from sklearn.utils.class_weight import compute_sample_weight

    return np.asarray(compute_sample_weight(None if multi_label else "balanced", targets.argmax(axis=1)))


def decisions(scores: np.ndarray, multi_label: bool) -> np.ndarray:
    """Convert scores (N, num_classes) to multi-hot predictions of the same shape."""
    if multi_label:
        # With few labels, scores rarely reach 0.5, so the top class is predicted if it reaches 0.25.
        return np.asarray(scores >= scores.max(axis=1, keepdims=True).clip(0.25, 0.5))
    return np.asarray(np.eye(scores.shape[1], dtype=bool)[scores.argmax(axis=1)])


def leave_one_out(points: np.ndarray, targets: np.ndarray, multi_label: bool) -> np.ndarray:
    """Compute the leave-one-out scores (N, num_classes) of a ridge regression in closed form.

    Unlike the folds of ``fit``, this also trains on a clip's own group, so a hard group does not look mislabeled.

    Args:
        points: Features (N, D) from ``project``.
        targets: The labels, bool (N, num_classes).
        multi_label: Whether a clip may have several classes. If not, the classes are weighted to be balanced.
    """
    inputs = np.column_stack([points, np.ones(len(points))])
    weighted = inputs * _sample_weights(targets, multi_label)[:, None]
    projection = inputs @ np.linalg.inv(weighted.T @ inputs + PENALTY * np.eye(inputs.shape[1]))
    residuals = targets - projection @ (weighted.T @ targets)
    leverages = (projection * weighted).sum(axis=1, keepdims=True)
    return np.asarray(targets - residuals / (1 - leverages))


def _medoids(candidates: np.ndarray, labeled: np.ndarray, count: int) -> list[int]:
    """Select ``count`` candidates by greedy k-medoids, treating the labeled points as existing medoids.

    Each step adds the candidate that most increases the total similarity of all candidates to their nearest medoid.
    """
    similarities = candidates @ candidates.T
    coverage = (candidates @ labeled.T).max(axis=1, initial=0)
    chosen: list[int] = []
    for _ in range(min(count, len(candidates))):
        gains = np.maximum(similarities - coverage, 0).sum(axis=1)
        gains[chosen] = -1
        chosen.append(int(gains.argmax()))
        coverage = np.maximum(coverage, similarities[chosen[-1]])
    return chosen


def choose_batch(
    points: np.ndarray, labeled: np.ndarray, targets: np.ndarray, pool: np.ndarray, size: int, multi_label: bool = False
) -> list[Choice]:
    """Choose the next clips to label: medoids while labels are few, and diverse low-margin clips afterward.

    Args:
        points: The features (N, D) from ``project``. The rows must be in random order.
        labeled: The rows that have labels.
        targets: The multi-hot labels of the ``labeled`` rows, for the classes that are known so far.
        pool: The ascending rows to choose from.
        size: The maximum number of clips to choose.
        multi_label: Whether a clip may have several classes.
    """
    from sklearn.linear_model import Ridge

    # Clips are reserved for the random sample, which would be biased if uncertainty sampling took the hard ones.
    is_reserved = pool < RANDOM_FRACTION * len(points)
    num_random = max(round(RANDOM_FRACTION * size), size - np.count_nonzero(~is_reserved))
    random_rows = pool[is_reserved][:num_random]
    candidates = pool[~is_reserved]

    num_classes = targets.shape[1]
    suggestions = None
    reason = "typical"
    if num_classes > 1:
        model = Ridge(PENALTY).fit(points[labeled], targets, _sample_weights(targets, multi_label))
        scores = model.predict(points)
        suggestions = decisions(scores, multi_label)
        if len(labeled) >= max(MIN_TYPICAL, TYPICAL_PER_CLASS * num_classes):
            reason = "uncertain"
            candidates = candidates[np.argsort(margins(scores[candidates], multi_label))[: 3 * size]]

    candidates = candidates[:MAX_SAMPLES]
    directions = points / np.linalg.norm(points, axis=1, keepdims=True).clip(1e-6)
    chosen = _medoids(directions[candidates], directions[labeled], size - len(random_rows))
    reasons = dict.fromkeys(candidates[chosen].tolist(), reason) | dict.fromkeys(random_rows.tolist(), "random")
    return [Choice(row, why, None if suggestions is None else suggestions[row]) for row, why in reasons.items()]
