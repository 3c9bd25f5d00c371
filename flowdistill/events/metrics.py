"""Metrics of temporal action segmentation, as in MS-TCN (Abu Farha and Gall 2019, section 4, and its ``eval.py``).

Labels are bool arrays (T, C) without a background column. MS-TCN has one class per frame, where these equal its
metrics. With overlaps, a frame is correct if all its classes are, and the edit score orders segments by their start.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from flowdistill.inference.timeline import segments

OVERLAPS = {"f1_10": 0.1, "f1_25": 0.25, "f1_50": 0.5}


class Matches(NamedTuple):
    """Which predicted segments are correct and which true ones were found, as bool arrays."""

    is_correct: np.ndarray
    is_found: np.ndarray

    @classmethod
    def concatenate(cls, parts: Iterable["Matches"]) -> "Matches":
        """Join the matches of several recordings or classes."""
        return cls(*map(np.concatenate, zip(*parts, strict=True)))

    @property
    def f1(self) -> float:
        """2 TP / (2 TP + FP + FN), which is the fraction of all segments that have a match; 1 without any."""
        has_match = np.concatenate(self)
        return float(has_match.mean()) if len(has_match) else 1.0


def _intersecting_pairs(predicted: np.ndarray, truth: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the indices into ``predicted`` and ``truth`` of all intersecting segments of the same class."""
    # Laying the classes end to end makes the true segments disjoint, so that binary search applies.
    length = max(predicted[:, 1].max(initial=0), truth[:, 1].max(initial=0))
    order = np.lexsort((truth[:, 0], truth[:, 2]))
    true_starts, true_ends = truth[order, :2].T + length * truth[order, 2]
    starts, ends = predicted[:, :2].T + length * predicted[:, 2]

    first = np.searchsorted(true_ends, starts, side="right")
    counts = np.searchsorted(true_starts, ends) - first
    rows = np.repeat(np.arange(len(predicted)), counts)
    ranks = np.arange(len(rows)) - np.searchsorted(rows, rows)
    return rows, order[first[rows] + ranks]


def match_segments(predicted: np.ndarray, truth: np.ndarray, overlap: float) -> Matches:
    """Match each predicted segment to the true one of its class with the highest IoU.

    Args:
        predicted: int (N, 3), from ``segments``.
        truth: int (M, 3).
        overlap: The minimum IoU. With 0, all segments of a class that intersect match, as is usual for alarms.
    """
    is_correct = np.zeros(len(predicted), bool)
    is_found = np.zeros(len(truth), bool)
    rows, partners = _intersecting_pairs(predicted, truth)

    if overlap > 0:
        starts = np.stack([predicted[rows, 0], truth[partners, 0]])
        ends = np.stack([predicted[rows, 1], truth[partners, 1]])
        ious = (ends.min(axis=0) - starts.max(axis=0)) / (ends.max(axis=0) - starts.min(axis=0))

        # Each prediction claims its best partner, and the earliest claim on a true segment wins.
        order = np.lexsort((-ious, rows))
        claims = order[np.unique(rows[order], return_index=True)[1]]
        claims = claims[ious[claims] >= overlap]
        winners = claims[np.unique(partners[claims], return_index=True)[1]]
        rows = rows[winners]
        partners = partners[winners]

    is_correct[rows] = True
    is_found[partners] = True
    return Matches(is_correct, is_found)


def match_points(predicted: np.ndarray, truth: np.ndarray, tolerance: float) -> Matches:
    """Match as many point events as possible one to one, as in onset detection.

    Args:
        predicted: Ascending times (N,) of one class.
        truth: Ascending times (M,).
        tolerance: The largest distance of a match, in the unit of the times.
    """
    is_correct = np.zeros(len(predicted), bool)
    is_found = np.zeros(len(truth), bool)
    # On a line, taking the earliest free partner gives a maximum matching.
    partner = 0
    for row, time in enumerate(predicted):
        while partner < len(truth) and truth[partner] < time - tolerance:
            partner += 1
        if partner < len(truth) and truth[partner] <= time + tolerance:
            is_correct[row] = is_found[partner] = True
            partner += 1
    return Matches(is_correct, is_found)


def segmental_f1(predicted: Sequence[np.ndarray], truth: Sequence[np.ndarray], overlap: float) -> float:
    """Compute the F1 score over the segments of all recordings.

    Args:
        predicted: The labels of each recording, bool (T, C).
        truth: The true labels, of the same shapes.
        overlap: The minimum IoU of a match.
    """
    pairs = zip(predicted, truth, strict=True)
    matches = [match_segments(segments(first), segments(second), overlap) for first, second in pairs]
    return Matches.concatenate(matches).f1


def edit_score(predicted: np.ndarray, truth: np.ndarray) -> float:
    """Return 1 − the Levenshtein distance of two class sequences, divided by the length of the longer one."""
    steps = distances = np.arange(len(truth) + 1)
    for row, label in enumerate(predicted, 1):
        distances = np.concatenate([[row], np.minimum(distances[1:] + 1, distances[:-1] + (truth != label))])
        distances = np.minimum.accumulate(distances - steps) + steps
    return float(1 - distances[-1] / max(len(predicted), len(truth), 1))
