"""Frame-level average precision (AP), following four published evaluators.

All four rank each class's detections by score, count a true positive at IoU ≥ 0.5 with an unmatched ground-truth box,
and integrate the precision-recall curve. Their differences (see :class:`Variant`) change mAP by whole points, so
results of different variants are not comparable.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from pipeline_lib.config.registry import EXCLUDED, UNNAMED
from pipeline_lib.metrics.intervals import NUM_RECOMPUTED, percentile_interval, resamples
from pipeline_lib.tasks.detection.boxes import (
    MIN_IOU,
    Boxes,
    Doubles,
    Integers,
    Mask,
    Positions,
    is_first,
    match_greedily,
    overlap,
    pairs,
    radix_argsort,
)

_BLOCK = 1 << 20
"""Number of detections whose IoUs are computed at once, to bound memory."""


@dataclass(frozen=True)
class Variant:
    """The options in which evaluators differ.

    Attributes:
        by_score: match a keyframe's detections in descending score order instead of row order.
        maximum: keep only this many top-scoring detections per keyframe, over all classes. None keeps all.
        unnamed_count: count detections on keyframes absent from the annotations as false positives.
        second_choice: let a detection whose best box is taken match the next one above the IoU threshold.
        area: integrate the monotone precision ``envelope`` (PASCAL VOC since 2010) or use the ``trapezoid`` rule.
        later_first: break score ties in favor of the later row.
    """

    by_score: bool = True
    maximum: int | None = None
    unnamed_count: bool = True
    second_choice: bool = False
    area: Literal["envelope", "trapezoid"] = "envelope"
    later_first: bool = True


VARIANTS = {
    "pascal": Variant(),
    "ava": Variant(maximum=50, unnamed_count=False),
    "pyslowfast": Variant(by_score=False),
    "act": Variant(second_choice=True, area="trapezoid", later_first=False),
}
"""Evaluators by name.

``ava``: ActivityNet's ``get_ava_performance.py`` since 2020. ``pyslowfast``: PySlowFast's ``ava_eval_helper.py``.
``act``: ``ACT.py`` of the Action Tubelet Detector (Kalogeiton et al. 2017), the standard for JHMDB and UCF101-24.
``pascal``: PASCAL VOC 2010, without any of their quirks.
"""


@dataclass(frozen=True)
class MatchedDetections:
    """Detections marked as true or false positives, sorted by class and then by descending score.

    Attributes:
        keyframe: int32 (N,), keyframe of each detection.
        label: int32 (N,), ascending.
        true: bool (N,), whether each detection is a true positive.
        truth: the evaluated ground truth.
        num_classes: C.
        area: see :class:`Variant`.
    """

    keyframe: npt.NDArray[np.int32]
    label: npt.NDArray[np.int32]
    true: Mask
    truth: Boxes
    num_classes: int
    area: Literal["envelope", "trapezoid"]

    def average_precisions(self, weights: Integers | None = None) -> Doubles:
        """Compute per-class AP, optionally with integer keyframe ``weights`` (K,).

        Returns:
            float64 (C,) in [0, 1]. NaN for a class without ground truth, 0 for one without detections.
        """
        truth_weights = None if weights is None else weights[self.truth.keyframe]
        num_truth = np.bincount(self.truth.label, truth_weights, self.num_classes)
        result = np.full(self.num_classes, np.nan)
        bounds = np.searchsorted(self.label, np.arange(self.num_classes + 1))
        for label in np.flatnonzero(num_truth):
            rows = slice(bounds[label], bounds[label + 1])
            count = 1.0 if weights is None else weights[self.keyframe[rows]]
            result[label] = average_precision(self.true[rows], count, num_truth[label], self.area)
        return result

    def interval(self, video: Integers, draws: int = NUM_RECOMPUTED) -> tuple[float, float]:
        """Compute the 95% CI of mAP by bootstrapping over videos, given the video index (K,) of each keyframe.

        Whole videos are resampled because their keyframes are correlated. We use the basic (reverse percentile)
        interval, which corrects for bias: resamples have fewer distinct videos and overestimate mAP by about as much as
        the sample overestimates the population value.
        """
        values = [self.mean(counts[video]) for counts in resamples(int(video.max()) + 1, draws)]
        low, high = percentile_interval(values)
        estimate = self.mean()
        return max(0.0, 2 * estimate - high), min(1.0, 2 * estimate - low)

    def mean(self, weights: Integers | None = None) -> float:
        """Compute mAP, optionally with integer keyframe ``weights`` (K,)."""
        return mean_average_precision(self.average_precisions(weights))


def mean_average_precision(average_precisions: Doubles) -> float:
    """Average AP over the classes with ground truth. Return NaN if there are none."""
    valid = average_precisions[~np.isnan(average_precisions)]
    return float(valid.mean()) if len(valid) else float("nan")


def average_precision(true: Mask, count: Integers | float, num_truth: float, area: str) -> float:
    """Integrate the precision-recall curve of one class.

    Args:
        true: bool (N,) whether each detection is a true positive, by descending score.
        count: The weight of each detection, (N,) or a scalar, such as its count in a bootstrap resample.
        num_truth: Number of ground-truth instances, weighted likewise.
        area: ``envelope`` for interpolated precision, otherwise the trapezoidal rule.
    """
    if not true.any():
        return 0.0
    hits = true * count
    true_positives = np.cumsum(hits)
    num_detections = np.cumsum(np.broadcast_to(count, true.shape))
    precision = np.divide(true_positives, num_detections, out=np.ones(len(true)), where=num_detections > 0)
    if area == "envelope":
        height = np.maximum.accumulate(precision[::-1])[::-1]
    else:
        height = (precision + np.r_[1.0, precision][:-1]) / 2
    return float((height * hits).sum() / num_truth)


def match_detections(
    truth: Boxes, detections: Boxes, num_classes: int, status: npt.NDArray[np.str_], variant: str = "pascal"
) -> MatchedDetections:
    """Match detections to ground-truth boxes.

    Args:
        truth: ground truth on K keyframes, one row per box and action.
        detections: scored boxes on the same keyframes, one row per box and class.
        num_classes: C. Labels are in [0, C).
        status: (K,), each ``labeled``, ``empty``, ``unnamed`` or ``excluded``.
        variant: a key of :data:`VARIANTS`.
    """
    rules = VARIANTS[variant]
    evaluated = status != EXCLUDED
    if not rules.unnamed_count:
        evaluated &= status != UNNAMED
    truth = truth.take(evaluated[truth.keyframe])
    kept = _evaluated_rows(detections, evaluated, rules)
    true = np.zeros(len(kept), np.bool_)
    true[_true_positives(truth, detections, kept, num_classes, len(status), rules.second_choice)] = True
    # Rank within each class. The sort is stable, so row order breaks score ties.
    ranking = np.arange(len(kept))
    if rules.later_first:
        ranking = ranking[::-1]
    ranking = ranking[np.argsort(-detections.score[kept[ranking]], kind="stable")]
    ranking = ranking[radix_argsort(detections.label[kept[ranking]])]
    kept = kept[ranking]
    return MatchedDetections(
        detections.keyframe[kept], detections.label[kept], true[ranking], truth, num_classes, rules.area
    )


def _evaluated_rows(detections: Boxes, evaluated: Mask, rules: Variant) -> Positions:
    """Return the indices of the detections to evaluate, by keyframe and in matching order."""
    kept = np.flatnonzero(evaluated[detections.keyframe])
    kept = kept[radix_argsort(detections.keyframe[kept])]
    if rules.by_score:
        counts = np.bincount(detections.keyframe[kept], minlength=len(evaluated))
        kept = kept[_argsort_segments(detections.score[kept], counts)]
    if rules.maximum is not None:
        keyframe = detections.keyframe[kept]
        starts = np.searchsorted(keyframe, np.arange(len(evaluated)))
        kept = kept[np.arange(len(kept)) - starts[keyframe] < rules.maximum]
    x1, y1, x2, y2 = detections.corners[kept].T
    # Degenerate boxes are dropped only now, so they still count toward the per-keyframe limit.
    valid: Positions = kept[(x1 < x2) & (y1 < y2)]
    return valid


def _argsort_segments(scores: Doubles, counts: Integers) -> Positions:
    """Argsort ``scores`` (stable, descending) within consecutive segments of lengths ``counts``."""
    order = np.empty(len(scores), np.intp)
    starts = np.cumsum(counts) - counts
    # Sorting one short row per keyframe is several times faster than one global sort.
    step = max(1, _BLOCK // max(1, int(counts.max(initial=0))))
    for first in range(0, len(counts), step):
        lengths = counts[first : first + step]
        begin = starts[first : first + step]
        span = slice(begin[0], begin[-1] + lengths[-1])
        filled = np.arange(lengths.max()) < lengths[:, None]
        table = np.full(filled.shape, np.inf)
        table[filled] = -scores[span]
        order[span] = (np.argsort(table, axis=1, kind="stable") + begin[:, None])[filled]
    return order


def _true_positives(
    truth: Boxes, detections: Boxes, kept: Positions, num_classes: int, num_keyframes: int, second_choice: bool
) -> Positions:
    """Return the positions in ``kept`` of the true positives."""
    truth_keys = truth.keyframe.astype(np.int64) * num_classes + truth.label
    order = np.argsort(truth_keys, kind="stable")
    truth_keys = truth_keys[order]
    corners = truth.corners[order]

    detection_chunks = [np.zeros(0, np.intp)]
    box_chunks = [np.zeros(0, np.intp)]
    for start in range(0, len(kept), _BLOCK):
        rows = kept[start : start + _BLOCK]
        keys = detections.keyframe[rows].astype(np.int64) * num_classes + detections.label[rows]
        detection, box = pairs(keys, truth_keys, num_keyframes * num_classes)
        ious = overlap(detections.corners[rows[detection]], corners[box])
        candidates = np.flatnonzero(ious >= MIN_IOU)
        candidates = candidates[np.lexsort((-ious[candidates], detection[candidates]))]
        detection_chunks.append(detection[candidates] + start)
        box_chunks.append(box[candidates])

    detection = np.concatenate(detection_chunks)
    box = np.concatenate(box_chunks)
    if not second_choice:
        best = is_first(detection)
        detection = detection[best]
        box = box[best]
    matched: Positions = detection[match_greedily(detection, box, len(truth))]
    return matched


def covered_fraction(people: Boxes, boxes: Boxes, status: npt.NDArray[np.str_]) -> float:
    """Compute proposal recall, the fraction of people covered by any box. Return 0 if there are no people.

    Args:
        people: One ground-truth box per person.
        boxes: The proposals. One may cover two people who stand close together.
        status: (num_keyframes,) status of each keyframe. Excluded ones are ignored.
    """
    people = people.take(status[people.keyframe] != EXCLUDED)
    boxes = boxes.take(radix_argsort(boxes.keyframe))
    person, box = pairs(people.keyframe, boxes.keyframe, len(status))
    covered = overlap(people.corners[person], boxes.corners[box]) >= MIN_IOU
    return len(np.unique(person[covered])) / max(1, len(people))
