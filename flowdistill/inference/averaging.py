"""Convert logits to probabilities, and average those of an ensemble.

This file needs only NumPy and SciPy, because an export ships it.
"""

from collections.abc import Sequence

import numpy as np
from scipy.special import expit, logit, softmax


def to_probabilities(logits: np.ndarray, multi_label: bool) -> np.ndarray:
    """Apply a sigmoid or a softmax to logits (…, num_classes), in float64."""
    logits = logits.astype(np.float64)
    return np.asarray(expit(logits) if multi_label else softmax(logits, axis=-1))


def average_members(
    probabilities: Sequence[np.ndarray], weights: Sequence[float], average: str, per_view: bool, multi_label: bool
) -> np.ndarray:
    """Compute the probabilities (num_classes,) of an ensemble for one video.

    Args:
        probabilities: Those of each member, (views, num_classes).
        weights: The weight of each member.
        average: Whether to average the probabilities (``scores``) or the ``logits``.
        per_view: Whether the members have the same views, which are then combined one by one.
        multi_label: Whether the classes are independent.
    """
    scores = np.stack([views if per_view else views.mean(axis=0, keepdims=True) for views in probabilities])
    if average == "scores":
        combined = np.average(scores, axis=0, weights=weights)
    else:
        limits = np.finfo(np.float64)
        logits = logit(scores.clip(limits.eps, 1 - limits.eps)) if multi_label else np.log(scores.clip(limits.tiny))
        combined = to_probabilities(np.average(logits, axis=0, weights=weights), multi_label)
    return np.asarray(combined.mean(axis=0))
