"""Linking of per-frame detections into action tubes, as in the Action Tubelet Detector's release, and video-mAP."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from pipeline_lib.tasks.detection.average_precision import MatchedDetections
from pipeline_lib.tasks.detection.boxes import Boxes, Doubles, Positions, overlap, pairs, serve

# ``ACT.py`` of github.com/vkalogeiton/caffe, branch act-detector: BuildTubes and videoAP.
TUBE_NMS_IOU = 0.3
"""NMS IoU threshold, for boxes of the same class and frame and for tubes."""
MAX_BOXES = 10
"""Maximum number of detections per class and frame after NMS."""
LINK_IOU = 0.2
"""Minimum IoU between consecutive boxes of a tube."""
MAX_GAP = 5
"""Number of consecutive frames without a detection that ends a tube."""
MIN_TUBE_SCORE = 0.01
"""Minimum mean score of a tube."""
MIN_TUBE_FRAMES = 15

_ACTIVE_TUBE = np.dtype([("id", np.intp), ("last_box", np.intp), ("score_sum", float), ("num_boxes", float)])


@dataclass(frozen=True)
class Tube:
    """One box per frame over an interval of a video.

    Attributes:
        video: video index.
        label: class index.
        score: mean score of its detections.
        start: index of the first frame.
        corners: (T, 4), x1, y1, x2, y2 normalized to [0, 1].
    """

    video: int
    label: int
    score: float
    start: int
    corners: Doubles


def tube_iou(first: Tube, second: Tube) -> float:
    """Compute the spatio-temporal IoU: mean box IoU over the common frames times temporal IoU."""
    start = max(first.start, second.start)
    ends = first.start + len(first.corners), second.start + len(second.corners)
    common = min(ends) - start
    if common <= 0:
        return 0.0
    parts = [tube.corners[start - tube.start :][:common] for tube in (first, second)]
    return float(overlap(*parts).mean()) * common / (max(ends) - min(first.start, second.start))


def _filled(frames: npt.NDArray[np.integer], corners: Doubles) -> Doubles:
    """Linearly interpolate boxes for the missing frames."""
    all_frames = np.arange(frames[0], frames[-1] + 1)
    return np.stack([np.interp(all_frames, frames, side) for side in corners.T], axis=1)


def true_tubes(
    truth: Boxes, person: npt.NDArray[np.integer], video: npt.NDArray[np.integer], frame: npt.NDArray[np.integer]
) -> list[Tube]:
    """Build ground-truth tubes. Like linked detections, they are split at long gaps.

    Args:
        truth: N boxes on K keyframes.
        person: (N,), person id of each box within its video.
        video: (K,), zero-based video index of each keyframe.
        frame: (K,), frame index of each keyframe.
    """
    videos = video[truth.keyframe]
    frames = frame[truth.keyframe]
    order = np.lexsort((frames, truth.label, person, videos))
    keys = np.stack([videos, person, truth.label])[:, order]
    pauses = np.diff(frames[order]) > MAX_GAP
    cuts = np.flatnonzero((keys[:, 1:] != keys[:, :-1]).any(axis=0) | pauses) + 1
    return [
        Tube(
            int(videos[rows[0]]),
            int(truth.label[rows[0]]),
            1.0,
            int(frames[rows[0]]),
            _filled(frames[rows], truth.corners[rows]),
        )
        for rows in np.split(order, cuts)
        if len(rows)
    ]


def _nms(detections: Boxes, num_classes: int) -> Boxes:
    """Apply NMS per frame and class, keeping at most ``MAX_BOXES``, in descending score order."""
    ranked = detections.take(np.argsort(-detections.score, kind="stable"))
    key = ranked.keyframe.astype(np.int64) * num_classes + ranked.label
    order = np.argsort(key, kind="stable")
    remaining = ranked.take(order)
    key = key[order]
    best = []
    # Vectorized over frames and classes: keep each group's top box and suppress those that overlap it.
    for _ in range(MAX_BOXES):
        if not len(remaining):
            break
        starts = np.flatnonzero(np.r_[True, key[1:] != key[:-1]])
        best.append(remaining.take(starts))
        top = np.repeat(starts, np.diff(np.r_[starts, len(remaining)]))
        keep = overlap(remaining.corners, remaining.corners[top]) <= TUBE_NMS_IOU
        keep[starts] = False
        remaining = remaining.take(keep)
        key = key[keep]
    return Boxes.concatenate(best)


def link(
    detections: Boxes, num_classes: int, video: npt.NDArray[np.integer], frame: npt.NDArray[np.integer]
) -> list[Tube]:
    """Link detections into tubes frame by frame, for all videos and classes at once.

    In each frame, tubes are extended in order of descending mean score. Each takes the highest-scoring free box that
    overlaps its last box enough, and unmatched boxes start new tubes. The original code links 6-frame tubelets. We link
    single-frame boxes, so a tube can skip frames, which are then interpolated.

    ``video`` and ``frame`` are as in ``true_tubes``. The keyframes must cover every frame of the videos.
    """
    boxes = _nms(detections, num_classes)
    frames = frame[boxes.keyframe]
    group = video[boxes.keyframe].astype(np.int64) * num_classes + boxes.label
    num_groups = int(group.max()) + 1 if len(boxes) else 0
    order = np.lexsort((group, frames))
    tube_of = np.full(len(boxes), -1)
    active = np.zeros(0, _ACTIVE_TUBE)
    num_tubes = 0
    for rows in np.split(order, np.flatnonzero(np.diff(frames[order])) + 1) if len(order) else []:
        now = frames[rows[0]]
        # Compare frame indices, because frames without detections also count toward the gap.
        active = active[now - frames[active["last_box"]] <= MAX_GAP]
        active = active[np.argsort(-active["score_sum"] / active["num_boxes"], kind="stable")]

        # Candidate pairs of an active tube and a box of this frame.
        tube, box = pairs(group[active["last_box"]], group[rows], num_groups)
        ious = overlap(boxes.corners[active["last_box"][tube]], boxes.corners[rows[box]])
        chosen = np.flatnonzero(ious >= LINK_IOU)
        chosen = chosen[np.lexsort((-boxes.score[rows[box[chosen]]], tube[chosen]))]
        chosen = chosen[serve(tube[chosen], box[chosen], len(rows))]

        extended = tube[chosen]
        linked = rows[box[chosen]]
        tube_of[linked] = active["id"][extended]
        active["last_box"][extended] = linked
        active["score_sum"][extended] += boxes.score[linked]
        active["num_boxes"][extended] += 1

        new = rows[tube_of[rows] < 0]
        tube_of[new] = num_tubes + np.arange(len(new))
        started = np.rec.fromarrays([tube_of[new], new, boxes.score[new], np.ones(len(new))], _ACTIVE_TUBE)
        active = np.concatenate([active, started])
        num_tubes += len(new)
    return _tubes(boxes, tube_of, frames, video)


def _tubes(
    boxes: Boxes, tube_of: Positions, frames: npt.NDArray[np.integer], video: npt.NDArray[np.integer]
) -> list[Tube]:
    """Build the tubes that pass the length and score thresholds."""
    order = np.lexsort((frames, tube_of))
    tubes = []
    for rows in np.split(order, np.flatnonzero(np.diff(tube_of[order])) + 1):
        if not len(rows) or frames[rows[-1]] - frames[rows[0]] + 1 < MIN_TUBE_FRAMES:
            continue
        score = float(boxes.score[rows].mean())
        if score >= MIN_TUBE_SCORE:
            video_index = int(video[boxes.keyframe[rows[0]]])
            corners = _filled(frames[rows], boxes.corners[rows])
            tubes.append(Tube(video_index, int(boxes.label[rows[0]]), score, int(frames[rows[0]]), corners))
    return tubes


THRESHOLDS = {"0.2": (0.2,), "0.5": (0.5,), "0.75": (0.75,), "0.5:0.95": tuple(np.arange(50, 100, 5) / 100)}
"""IoU thresholds by name. AP is averaged where there are several."""


def _tube_nms(tubes: Sequence[Tube]) -> list[Tube]:
    """Apply tube NMS per video and class, returning the tubes in descending score order."""
    kept: dict[tuple[int, int], list[Tube]] = defaultdict(list)
    for tube in sorted(tubes, key=lambda tube: -tube.score):
        better = kept[tube.video, tube.label]
        if all(tube_iou(tube, other) <= TUBE_NMS_IOU for other in better):
            better.append(tube)
    return sorted((tube for members in kept.values() for tube in members), key=lambda tube: -tube.score)


def video_average_precisions(truth: Sequence[Tube], predicted: Sequence[Tube], num_classes: int) -> dict[str, Doubles]:
    """Compute per-class AP of the predicted tubes for each entry of :data:`THRESHOLDS`.

    Returns:
        Threshold name → float64 (num_classes,) in [0, 1]. NaN for a class without ground truth.
    """
    predicted = _tube_nms(predicted)
    truth_by_key: dict[tuple[int, int], list[int]] = defaultdict(list)
    for i, tube in enumerate(truth):
        truth_by_key[tube.video, tube.label].append(i)
    pairs = [
        (prediction, target, tube_iou(tube, truth[target]))
        for prediction, tube in enumerate(predicted)
        for target in truth_by_key.get((tube.video, tube.label), ())
    ]
    pairs.sort(key=lambda pair: (pair[0], -pair[2]))
    predictions = np.array([pair[0] for pair in pairs], np.intp)
    targets = np.array([pair[1] for pair in pairs], np.intp)
    ious = np.array([pair[2] for pair in pairs])
    label = np.array([tube.label for tube in predicted], np.int32)
    # The stable sort keeps each class in score order.
    by_class = np.argsort(label, kind="stable")
    video = np.array([tube.video for tube in predicted], np.int32)
    true_video = np.array([tube.video for tube in truth], np.int32)
    true_label = np.array([tube.label for tube in truth], np.int32)

    def at(threshold: float) -> Doubles:
        valid = ious >= threshold
        true_positive = np.zeros(len(predicted), np.bool_)
        true_positive[predictions[valid][serve(predictions[valid], targets[valid], len(truth))]] = True
        matches = MatchedDetections(
            video[by_class], label[by_class], true_positive[by_class], true_video, true_label, num_classes, "trapezoid"
        )
        return matches.average_precisions()

    return {name: np.mean(list(map(at, thresholds)), axis=0) for name, thresholds in THRESHOLDS.items()}
