"""Average precision (AP) of boxes on keyframes, as four published evaluators compute it.

All four rank the detections of a class by score, call one a true positive if it overlaps a free box of the truth by at
least half (IoU), and measure the area under precision over recall. They differ in what :class:`Variant` lists, and the
differences move the mean AP by points: figures of different variants do not belong into one column.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from pipeline_lib.configuration.keyframes import EXCLUDED, UNNAMED
from pipeline_lib.detection.boxes import Boxes, Doubles, overlap
from pipeline_lib.detection.matching import Positions, firsts, pairs, serve, sorting

_BLOCK = 1 << 20
"""Detections whose overlaps are computed at a time: it bounds the memory."""


@dataclass(frozen=True)
class Variant:
    """In what evaluators differ.

    Attributes:
        by_score: detections of a keyframe take their boxes in the order of falling scores, not of their rows.
        maximum: rows of a keyframe, over all classes, that count: those with the highest scores. None: all.
        unnamed_count: a detection on a keyframe that the annotations do not name is a false positive, not ignored.
        second_choice: a detection whose best box is taken may take the next one that it overlaps enough.
        area: under the smallest falling curve above precision (``envelope``, PASCAL VOC since 2010), or under the
            straight lines between its points (``trapezoid``).
        later_first: of equal scores the later row comes first in the ranking of a class, otherwise the earlier one.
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
"""``ava``: ActivityNet's ``get_ava_performance.py`` since 2020; ``pyslowfast``: PySlowFast's ``ava_eval_helper.py``;
``act``: ``ACT.py`` of the Action Tubelet Detector (Kalogeiton et al. 2017), with which detectors on JHMDB and UCF101-24
are judged; ``pascal``: PASCAL VOC's of 2010, which has none of their peculiarities."""


@dataclass(frozen=True)
class MatchedDetections:
    """Which detections are right, in the ranking of their classes.

    Attributes:
        keyframe: int32 (N,), as in the boxes.
        label: int32 (N,), rising; within a class the first detection is the most certain one.
        true: bool (N,), whether it is a true positive.
        truth_keyframe: int32 (M,), of each box of the truth.
        truth_label: int32 (M,).
        num_classes: C.
        area: as in the variant.
    """

    keyframe: npt.NDArray[np.int32]
    label: npt.NDArray[np.int32]
    true: npt.NDArray[np.bool_]
    truth_keyframe: npt.NDArray[np.int32]
    truth_label: npt.NDArray[np.int32]
    num_classes: int
    area: Literal["envelope", "trapezoid"]

    def average_precisions(self, weights: npt.NDArray[np.integer] | None = None) -> Doubles:
        """AP of each class.

        Args:
            weights: int (K,), how often each keyframe counts; by default once.

        Returns:
            float64 (C,) in [0, 1]; NaN for a class without truth, 0 for one without detections.
        """
        truth_weights = None if weights is None else weights[self.truth_keyframe]
        num_truth = np.bincount(self.truth_label, truth_weights, self.num_classes)
        result = np.full(self.num_classes, np.nan)
        bounds = np.searchsorted(self.label, np.arange(self.num_classes + 1))
        for label in np.flatnonzero(num_truth):
            rows = slice(bounds[label], bounds[label + 1])
            count = 1.0 if weights is None else weights[self.keyframe[rows]]
            result[label] = _area(self.true[rows], count, num_truth[label], self.area)
        return result

    def interval(
        self, video: npt.NDArray[np.integer], share: float = 0.95, draws: int = 200, seed: int = 0
    ) -> tuple[float, float]:
        """Interval of the mean AP over classes, by a bootstrap that draws whole videos.

        Keyframes of one video resemble each other, so drawing them one by one would promise too much. The ends are
        mirrored at the mean AP (the basic bootstrap interval). Fewer different videos make fewer different mistakes:
        the draws lie above the mean AP by about as much as that lies above the one on very many videos.

        Args:
            video: int (K,), number of each keyframe's video, from 0.
            share: of the draws that lie inside.
            draws: sets of as many videos, drawn with replacement.
            seed: of the draws.
        """
        generator = np.random.default_rng(seed)
        num_videos = int(video.max()) + 1 if len(video) else 0
        means = []
        for _ in range(draws):
            drawn = np.bincount(generator.integers(num_videos, size=num_videos), minlength=num_videos)
            means.append(mean_average_precision(self.average_precisions(drawn[video])))
        low, high = np.nanquantile(means, [(1 - share) / 2, (1 + share) / 2])
        found = mean_average_precision(self.average_precisions())
        return max(0.0, 2 * found - float(high)), min(1.0, 2 * found - float(low))


def mean_average_precision(average_precisions: Doubles) -> float:
    """The mean over the classes that have truth; NaN if none has."""
    known = average_precisions[~np.isnan(average_precisions)]
    return float(known.mean()) if len(known) else float("nan")


def _area(true: npt.NDArray[np.bool_], count: npt.NDArray[np.integer] | float, num_truth: float, area: str) -> float:
    """Area under precision over recall of one class's ranked detections; ``count`` is how often each counts."""
    if not true.any():
        return 0.0
    hits = true * count
    found = np.cumsum(hits)
    seen = np.cumsum(np.broadcast_to(count, true.shape))
    precision = np.divide(found, seen, out=np.ones(len(true)), where=seen > 0)
    if area == "envelope":
        height = np.maximum.accumulate(precision[::-1])[::-1]
    else:
        height = (precision + np.concatenate([[1.0], precision[:-1]])) / 2
    return float((height * hits).sum() / num_truth)


def judge(
    truth: Boxes,
    detections: Boxes,
    num_classes: int,
    status: npt.NDArray[np.str_],
    variant: str = "pascal",
    threshold: float = 0.5,
) -> MatchedDetections:
    """Decide for each detection whether it is right.

    Args:
        truth: boxes on K keyframes, a row per box and action.
        detections: with scores, a row per box and class, on the same keyframes.
        num_classes: C; labels lie below it.
        status: (K,), what each keyframe is: ``labeled``, ``empty``, ``unnamed`` or ``excluded``.
        variant: a name in :data:`VARIANTS`.
        threshold: smallest overlap (IoU) of a true positive.
    """
    rules = VARIANTS[variant]
    judged = status != EXCLUDED if rules.unnamed_count else (status != EXCLUDED) & (status != UNNAMED)
    truth = truth.take(judged[truth.keyframe])
    kept = _counted(detections, judged, rules)
    true = np.zeros(len(kept), np.bool_)
    true[_matched(truth, detections, kept, num_classes, len(status), threshold, rules.second_choice)] = True
    # The ranking of each class. Sorting is stable, so the order of the rows decides between equal scores.
    turn = slice(None, None, -1) if rules.later_first else slice(None)
    kept, true = kept[turn], true[turn]
    ranking = np.argsort(-detections.score[kept], kind="stable")
    ranking = ranking[sorting(detections.label[kept[ranking]])]
    kept, true = kept[ranking], true[ranking]
    return MatchedDetections(
        detections.keyframe[kept],
        detections.label[kept],
        true,
        truth.keyframe,
        truth.label,
        num_classes,
        rules.area,
    )


def _counted(detections: Boxes, judged: npt.NDArray[np.bool_], rules: Variant) -> Positions:
    """Positions of the detections that count, by keyframe, in the order in which they take their boxes."""
    kept = np.flatnonzero(judged[detections.keyframe])
    kept = kept[sorting(detections.keyframe[kept])]
    if rules.by_score:
        counts = np.bincount(detections.keyframe[kept], minlength=len(judged))
        kept = kept[_falling(detections.score[kept], counts)]
    if rules.maximum is not None:
        keyframe = detections.keyframe[kept]
        starts = np.searchsorted(keyframe, np.arange(len(judged)))
        kept = kept[np.arange(len(kept)) - starts[keyframe] < rules.maximum]
    x1, y1, x2, y2 = detections.corners[kept].T
    # A box without an area is none; it has used up its place among the highest scores all the same.
    whole: Positions = kept[(x1 < x2) & (y1 < y2)]
    return whole


def _falling(scores: Doubles, counts: npt.NDArray[np.integer]) -> Positions:
    """What sorts the scores of each keyframe, falling, and keeps the order of equal ones.

    Args:
        scores: those of the first keyframe, then those of the second, and so on.
        counts: number of each keyframe's scores.
    """
    order = np.empty(len(scores), np.intp)
    starts = np.cumsum(counts) - counts
    # Short rows, one a keyframe, are sorted several times as fast as one long column.
    step = max(1, _BLOCK // max(1, int(counts.max(initial=0))))
    for first in range(0, len(counts), step):
        own, begin = counts[first : first + step], starts[first : first + step]
        part = slice(begin[0], begin[-1] + own[-1])
        filled = np.arange(own.max()) < own[:, None]
        table = np.full(filled.shape, np.inf)
        table[filled] = -scores[part]
        order[part] = (np.argsort(table, axis=1, kind="stable") + begin[:, None])[filled]
    return order


def _matched(
    truth: Boxes,
    detections: Boxes,
    kept: Positions,
    num_classes: int,
    num_keyframes: int,
    threshold: float,
    second_choice: bool,
) -> Positions:
    """Positions in ``kept`` of the detections that get a box of the truth."""
    place = truth.keyframe.astype(np.int64) * num_classes + truth.label
    order = np.argsort(place, kind="stable")
    place, corners = place[order], truth.corners[order]
    choosers, wishes = [np.zeros(0, np.intp)], [np.zeros(0, np.intp)]
    for start in range(0, len(kept), _BLOCK):
        rows = kept[start : start + _BLOCK]
        places = detections.keyframe[rows].astype(np.int64) * num_classes + detections.label[rows]
        detection, box = pairs(places, place, num_keyframes * num_classes)
        shares = overlap(detections.corners[rows[detection]], corners[box])
        enough = np.flatnonzero(shares >= threshold)
        enough = enough[np.lexsort((-shares[enough], detection[enough]))]
        choosers.append(detection[enough] + start)
        wishes.append(box[enough])
    detection, box = np.concatenate(choosers), np.concatenate(wishes)
    if not second_choice:
        best = firsts(detection)
        detection, box = detection[best], box[best]
    served: Positions = detection[serve(detection, box, len(truth))]
    return served


def covered_fraction(people: Boxes, boxes: Boxes, status: npt.NDArray[np.str_], threshold: float = 0.5) -> float:
    """Share of some people whom any box overlaps enough: no classifier can find the others. 0 of nobody.

    One box may be the best of two people who stand close together, so that each is asked alone.

    Args:
        people: everybody once, on K keyframes.
        boxes: on the same keyframes.
        status: (K,), what each keyframe is; people at excluded ones do not count.
        threshold: smallest overlap (IoU).
    """
    people = people.take(status[people.keyframe] != EXCLUDED)
    boxes = boxes.take(sorting(boxes.keyframe))
    person, box = pairs(people.keyframe, boxes.keyframe, len(status))
    enough = overlap(people.corners[person], boxes.corners[box]) >= threshold
    return len(np.unique(person[enough])) / max(1, len(people))


def false_positives_on_empty(
    people: Boxes, detections: Boxes, status: npt.NDArray[np.str_], score: float = 0.5
) -> tuple[int, int]:
    """How much is detected where nobody is: a mean AP hardly shows it.

    Args:
        people: boxes of everybody on K keyframes, whatever they do.
        detections: on the same keyframes.
        status: (K,), what each keyframe is.
        score: the smallest score that counts.

    Returns:
        Detections on keyframes without any box, and the number of these keyframes; excluded ones are left out.
    """
    empty = status != EXCLUDED
    empty[people.keyframe] = False
    return int((empty[detections.keyframe] & (detections.score >= score)).sum()), int(empty.sum())
