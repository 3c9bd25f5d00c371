"""Tubes: the boxes of one action from frame to frame, linked as the Action Tubelet Detector's release links them."""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from pipeline_lib.detection.boxes import Boxes, Doubles, overlap
from pipeline_lib.detection.matching import Positions, pairs, serve

# ``ACT.py`` of github.com/vkalogeiton/caffe, branch act-detector: BuildTubes and videoAP.
SAME_BOX = 0.3
"""Two detections of a class on a frame that overlap more are one, and so are two tubes."""
MOST_BOXES = 10
"""Detections of a class and frame that may enter a tube."""
SAME_OBJECT = 0.2
"""Smallest overlap of a tube's last box with its next one."""
MOST_MISSED = 5
"""Frames without a box after which a tube has ended."""
SMALLEST_SCORE, SHORTEST = 0.01, 15
"""Mean score and number of frames below which a tube is dropped."""


@dataclass(frozen=True)
class Tube:
    """A box in each frame of an interval of a video.

    Attributes:
        video: its number.
        label: position in the list of classes.
        score: mean over its detections.
        start: number of the first frame.
        corners: (T, 4), x1, y1, x2, y2 as shares of the frame.
    """

    video: int
    label: int
    score: float
    start: int
    corners: Doubles


def tube_overlap(first: Tube, second: Tube) -> float:
    """Mean IoU of the boxes in common frames, times the IoU of the two intervals."""
    start = max(first.start, second.start)
    ends = first.start + len(first.corners), second.start + len(second.corners)
    common = min(ends) - start
    if common <= 0:
        return 0.0
    parts = [one.corners[start - one.start :][:common] for one in (first, second)]
    return float(overlap(*parts).mean()) * common / (max(ends) - min(first.start, second.start))


def _filled(frames: npt.NDArray[np.integer], corners: Doubles) -> Doubles:
    """Boxes for all frames from the first to the last; those of missed frames lie between their neighbors."""
    every = np.arange(frames[0], frames[-1] + 1)
    return np.stack([np.interp(every, frames, side) for side in corners.T], axis=1)


def true_tubes(
    truth: Boxes, person: npt.NDArray[np.integer], video: npt.NDArray[np.integer], frame: npt.NDArray[np.integer]
) -> list[Tube]:
    """The tubes of annotated boxes. Somebody who stops and begins again has two, as linked detections have.

    Args:
        truth: boxes on K keyframes.
        person: (N,), equal for the boxes of one tube of a video.
        video: (K,), number of each keyframe's video, from 0.
        frame: (K,), number of each keyframe in its video.
    """
    videos, frames = video[truth.keyframe], frame[truth.keyframe]
    order = np.lexsort((frames, truth.label, person, videos))
    keys = np.stack([videos, person, truth.label])[:, order]
    pauses = np.diff(frames[order]) > MOST_MISSED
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


def _without_doubles(detections: Boxes, num_classes: int) -> Boxes:
    """Non-maximum suppression in each frame and class, of which at most ``MOST_BOXES`` stay; by falling scores."""
    ranked = detections.take(np.argsort(-detections.score, kind="stable"))
    place = ranked.keyframe.astype(np.int64) * num_classes + ranked.label
    order = np.argsort(place, kind="stable")
    left, place = ranked.take(order), place[order]
    best = []
    # All frames and classes at once: the best box of each stays, and what overlaps it goes.
    for _ in range(MOST_BOXES):
        if not len(left):
            break
        starts = np.flatnonzero(np.r_[True, place[1:] != place[:-1]])
        best.append(left.take(starts))
        its = np.repeat(starts, np.diff(np.r_[starts, len(left)]))
        other = overlap(left.corners, left.corners[its]) <= SAME_BOX
        other[starts] = False
        left, place = left.take(other), place[other]
    return Boxes.concatenate(best)


def link(
    detections: Boxes, num_classes: int, video: npt.NDArray[np.integer], frame: npt.NDArray[np.integer]
) -> list[Tube]:
    """Link detections to tubes, all videos and classes at once, from frame to frame.

    In each frame the tubes choose their next box, those with the highest mean score first: of the boxes that overlap
    their last one enough, the one with the highest score. A box that no tube takes starts a new one. The release links
    tubelets of 6 frames; these are boxes of single frames, so a tube can miss a frame, which then gets a box between
    its neighbors.

    Args:
        detections: on K keyframes, which are all frames of the videos.
        num_classes: C; labels lie below it.
        video: (K,), number of each keyframe's video, from 0.
        frame: (K,), number of each keyframe in its video.
    """
    boxes = _without_doubles(detections, num_classes)
    frames = frame[boxes.keyframe]
    group = video[boxes.keyframe].astype(np.int64) * num_classes + boxes.label
    num_groups = int(group.max()) + 1 if len(boxes) else 0
    order = np.lexsort((group, frames))
    tube_of = np.full(len(boxes), -1)
    # Of each open tube: its number, its last box, sum and number of its scores.
    number, last = np.zeros(0, np.intp), np.zeros(0, np.intp)
    total, count = np.zeros(0), np.zeros(0)
    num_tubes = 0
    for rows in np.split(order, np.flatnonzero(np.diff(frames[order])) + 1) if len(order) else []:
        now = frames[rows[0]]
        # A frame without any detection still ends tubes.
        ranking = np.flatnonzero(now - frames[last] <= MOST_MISSED)
        ranking = ranking[np.argsort(-(total / np.maximum(count, 1))[ranking], kind="stable")]
        number, last, total, count = number[ranking], last[ranking], total[ranking], count[ranking]
        tube, box = pairs(group[last], group[rows], num_groups)
        near = overlap(boxes.corners[last[tube]], boxes.corners[rows[box]]) >= SAME_OBJECT
        tube, box = tube[near], box[near]
        liking = np.lexsort((-boxes.score[rows[box]], tube))
        tube, box = tube[liking], box[liking]
        served = serve(tube, box, len(rows))
        tube, box = tube[served], rows[box[served]]
        tube_of[box] = number[tube]
        last[tube] = box
        total[tube] += boxes.score[box]
        count[tube] += 1
        new = rows[tube_of[rows] < 0]
        tube_of[new] = num_tubes + np.arange(len(new))
        number, last = np.r_[number, tube_of[new]], np.r_[last, new]
        total, count = np.r_[total, boxes.score[new]], np.r_[count, np.ones(len(new))]
        num_tubes += len(new)
    return _tubes(boxes, tube_of, frames, video)


def _tubes(
    boxes: Boxes, tube_of: Positions, frames: npt.NDArray[np.integer], video: npt.NDArray[np.integer]
) -> list[Tube]:
    """The tubes that are long and sure enough."""
    order = np.lexsort((frames, tube_of))
    found = []
    for rows in np.split(order, np.flatnonzero(np.diff(tube_of[order])) + 1):
        if not len(rows) or frames[rows[-1]] - frames[rows[0]] + 1 < SHORTEST:
            continue
        score = float(boxes.score[rows].mean())
        if score >= SMALLEST_SCORE:
            where = int(video[boxes.keyframe[rows[0]]])
            corners = _filled(frames[rows], boxes.corners[rows])
            found.append(Tube(where, int(boxes.label[rows[0]]), score, int(frames[rows[0]]), corners))
    return found
