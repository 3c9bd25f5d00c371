"""Test tube linking and video mAP against a naive linker that handles one video and class at a time."""

import numpy as np
import pytest

from pipeline_lib.tasks.detection.boxes import Boxes, overlap
from pipeline_lib.tasks.detection.tubes import Tube, link, true_tubes, tube_iou, video_average_precisions

FRAMES, VIDEOS, CLASSES = 20, 3, 2


def tube(start: int, length: int, score: float = 1.0, left: float = 0.0, video: int = 0, label: int = 0) -> Tube:
    return Tube(video, label, score, start, np.tile([left, 0.0, left + 0.5, 0.5], (length, 1)))


def walks(generator: np.random.Generator, noise: float) -> Boxes:
    """Generate three randomly walking boxes per frame and class, with some of them missing."""
    rows = []
    for video in range(VIDEOS):
        position = generator.uniform(0, 0.6, (3, 2))
        for frame in range(FRAMES):
            position = position + generator.normal(0, 0.02, position.shape)
            for label in range(CLASSES):
                for x, y in position[generator.random(3) < 0.75] + generator.normal(0, noise, 2):
                    score = generator.random() * (1.0 if label else 0.03)
                    rows.append((video * FRAMES + frame, x, y, x + 0.3, y + 0.3, label, score))
    table = np.array(rows)
    return Boxes(table[:, 0].astype(np.int32), table[:, 1:5], table[:, 5].astype(np.int32), table[:, 6])


def plainly_linked(boxes: Boxes) -> list[tuple[int, int, int, int, float]]:
    """Link tubes frame by frame as the released code does, and return their video, class, start, length and score."""
    tubes = []
    for video in range(VIDEOS):
        for label in range(CLASSES):
            done, current = [], []
            for frame in range(FRAMES):
                candidates = np.flatnonzero((boxes.keyframe == video * FRAMES + frame) & (boxes.label == label))
                candidates = candidates[np.argsort(-boxes.score[candidates])]
                left: list[int] = []
                for row in candidates:
                    if len(left) < 10 and all(overlap(boxes.corners[row], boxes.corners[one]) <= 0.3 for one in left):
                        left.append(int(row))
                current.sort(key=lambda rows: -np.mean([boxes.score[row] for _, row in rows]))
                for rows in list(current):
                    last, box = rows[-1]
                    near = [row for row in left if overlap(boxes.corners[row], boxes.corners[box]) >= 0.2]
                    if near:
                        best = max(near, key=lambda row: boxes.score[row])
                        rows.append((frame, best))
                        left.remove(best)
                    elif frame - last >= 5:
                        done.append(rows)
                        current.remove(rows)
                current += [[(frame, row)] for row in left]
            for rows in done + current:
                score = float(np.mean([boxes.score[row] for _, row in rows]))
                length = rows[-1][0] - rows[0][0] + 1
                if length >= 15 and score >= 0.01:
                    tubes.append((video, label, rows[0][0], length, round(score, 9)))
    return sorted(tubes)


def test_tubes_match_a_naive_linker() -> None:
    video, frame = np.repeat(np.arange(VIDEOS), FRAMES), np.tile(np.arange(FRAMES), VIDEOS)
    total = 0
    for seed in range(8):
        boxes = walks(np.random.default_rng(seed), 0.03)
        tubes = link(boxes, CLASSES, video, frame)
        plain = plainly_linked(boxes)
        assert plain == sorted(
            (one.video, one.label, one.start, len(one.corners), round(one.score, 9)) for one in tubes
        )
        total += len(plain)
    assert total > 30


def test_a_missed_frame_gets_an_interpolated_box() -> None:
    frames = [frame for frame in range(16) if frame != 7]
    corners = np.array([[frame / 100, 0.0, 0.5 + frame / 100, 0.5] for frame in frames])
    boxes = Boxes(np.array(frames, np.int32), corners, np.zeros(15, np.int32), np.ones(15))
    (actual,) = link(boxes, 1, np.zeros(16, int), np.arange(16))
    assert len(actual.corners) == 16 and actual.corners[7].tolist() == pytest.approx([0.07, 0, 0.57, 0.5])


def test_tube_iou_is_spatial_iou_times_temporal_iou() -> None:
    assert tube_iou(tube(0, 10), tube(5, 10)) == pytest.approx(5 / 15)
    assert tube_iou(tube(0, 10), tube(0, 10, left=0.25)) == pytest.approx(1 / 3)
    assert tube_iou(tube(0, 10), tube(10, 10)) == 0.0


def test_annotated_boxes_become_a_tube_per_person_and_action() -> None:
    keyframe = np.array([0, 1, 2, 0, 1, 2, 4], np.int32)
    label = np.array([0, 0, 0, 1, 1, 1, 0], np.int32)
    boxes = Boxes(keyframe, np.tile([0.0, 0.0, 0.5, 0.5], (7, 1)), label, np.ones(7))
    person = np.array([0, 0, 0, 0, 0, 0, 1])
    tubes = true_tubes(boxes, person, np.array([0, 0, 0, 1, 1]), np.array([3, 4, 5, 0, 1]))
    assert [(one.video, one.label, one.start, len(one.corners)) for one in tubes] == [
        (0, 0, 3, 3),
        (0, 1, 3, 3),
        (1, 0, 1, 1),
    ]


def test_an_action_that_stops_and_restarts_gives_two_tubes() -> None:
    frames = np.r_[0:20, 60:80]
    boxes = Boxes(frames.astype(np.int32), np.tile([0.1, 0.1, 0.5, 0.5], (40, 1)), np.zeros(40, np.int32), np.ones(40))
    position = np.zeros(80, np.int64), np.arange(80)
    truth = true_tubes(boxes, np.zeros(40, np.int64), *position)
    assert [(one.start, len(one.corners)) for one in truth] == [(0, 20), (60, 20)]
    assert video_average_precisions(truth, link(boxes, 1, *position), 1)["0.75"][0] == 1.0


def test_a_stricter_iou_threshold_lowers_average_precision() -> None:
    truth = [tube(0, 20), tube(0, 20, video=1), tube(0, 20, label=1)]
    # The second tube has an IoU of 0.6, the third duplicates the first, and the fourth is a false positive.
    actual = [tube(0, 20, 0.9), tube(0, 12, 0.8, video=1), tube(0, 19, 0.7), tube(0, 20, 0.95, video=2)]
    areas = video_average_precisions(truth, actual, 3)
    # One false positive precedes two true positives, so the trapezoids end at precisions of 0, 1/2 and 2/3.
    assert areas["0.2"][0] == areas["0.5"][0] == pytest.approx((1 / 4 + 7 / 12) / 2)
    assert areas["0.75"][0] == pytest.approx(1 / 8)
    assert areas["0.5:0.95"][0] == pytest.approx((3 * (1 / 4 + 7 / 12) / 2 + 7 / 8) / 10)
    assert areas["0.5"][1] == 0.0 and np.isnan(areas["0.5"][2])
