"""Metrics of temporal action segmentation, as in MS-TCN (Abu Farha and Gall 2019, section 4, and its ``eval.py``).

Labels are bool arrays (T, C) without a background column. MS-TCN has one class per frame, where these equal its
metrics. With overlaps, a frame is correct if all its classes are, and the edit score orders segments by their start.
"""

from collections.abc import Sequence

import numpy as np
from sklearn.metrics import f1_score

OVERLAPS = {"f1_10": 0.1, "f1_25": 0.25, "f1_50": 0.5}


def segments(labels: np.ndarray) -> np.ndarray:
    """Return the (start, exclusive end, class) of each run of active frames, as int (N, 3) sorted by start."""
    changes = np.diff(labels.T.astype(np.int8), axis=1, prepend=0, append=0)
    (classes, starts), (_, ends) = np.nonzero(changes > 0), np.nonzero(changes < 0)
    return np.column_stack([starts, ends, classes])[np.lexsort((classes, starts))]


def match_segments(predicted: np.ndarray, truth: np.ndarray, overlap: float) -> tuple[np.ndarray, np.ndarray]:
    """Match each predicted segment to the true one of its class with the highest IoU, if that reaches ``overlap``.

    Returns:
        The starts of the predicted and then the true segments, and whether each has a match.
    """
    is_correct, is_found = np.zeros(len(predicted), bool), np.zeros(len(truth), bool)
    for row, (start, end, label) in enumerate(predicted if len(truth) else ()):
        intersection = np.minimum(end, truth[:, 1]) - np.maximum(start, truth[:, 0])
        ious = intersection / (np.maximum(end, truth[:, 1]) - np.minimum(start, truth[:, 0])) * (truth[:, 2] == label)
        if ious[best := ious.argmax()] >= overlap and not is_found[best]:
            is_correct[row] = is_found[best] = True
    return np.concatenate([predicted[:, 0], truth[:, 0]]), np.concatenate([is_correct, is_found])


def edit_score(predicted: np.ndarray, truth: np.ndarray) -> float:
    """Return 1 − the Levenshtein distance of two class sequences, divided by the length of the longer one."""
    steps = distances = np.arange(len(truth) + 1)
    for row, label in enumerate(predicted, 1):
        distances = np.concatenate([[row], np.minimum(distances[1:] + 1, distances[:-1] + (truth != label))])
        distances = np.minimum.accumulate(distances - steps) + steps
    return float(1 - distances[-1] / max(len(predicted), len(truth), 1))


def segmentation_metrics(predicted: Sequence[np.ndarray], truth: Sequence[np.ndarray]) -> dict[str, float]:
    """Compute all metrics of some recordings, in [0, 1].

    Returns:
        ``f1_10``, ``f1_25`` and ``f1_50``: segmental F1 at these IoUs, over all segments. ``edit``: the mean over
        recordings. ``accuracy`` and ``macro_f1``: frame-wise, with background as a class.

    Examples:
        >>> truth = np.repeat(np.eye(2, dtype=bool), 4, axis=0)
        >>> metrics = segmentation_metrics([np.roll(truth, 1, axis=0)], [truth])
        >>> metrics["accuracy"], metrics["f1_50"]
        (0.75, 0.8)
    """
    pairs = [(segments(ours), segments(theirs)) for ours, theirs in zip(predicted, truth, strict=True)]
    # F1 = 2 TP / (2 TP + FP + FN) is the fraction of all segments that have a match.
    matched = {key: np.concatenate([match_segments(*pair, iou)[1] for pair in pairs]) for key, iou in OVERLAPS.items()}
    frames = (np.concatenate(labels) for labels in (predicted, truth))
    ours, theirs = (np.column_stack([labels, ~labels.any(axis=1)]) for labels in frames)
    return {key: float(values.mean()) if len(values) else 1.0 for key, values in matched.items()} | {
        "edit": float(np.mean([edit_score(first[:, 2], second[:, 2]) for first, second in pairs])),
        "accuracy": float((ours == theirs).all(axis=1).mean()),
        "macro_f1": float(f1_score(theirs, ours, labels=np.flatnonzero(theirs.any(axis=0)), average="macro")),
    }
