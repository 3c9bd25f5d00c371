"""Test the columnar box format and IoU."""

import numpy as np

from pipeline_lib.tasks.detection.boxes import Boxes, overlap


def boxes(*keyframes: int) -> Boxes:
    count = len(keyframes)
    corners = np.arange(4.0 * count).reshape(count, 4)
    return Boxes(np.array(keyframes, np.int32), corners, np.arange(count, dtype=np.int32), np.ones(count))


def test_concatenating_and_splitting_boxes_round_trips() -> None:
    first, second = boxes(0, 0, 2), boxes(1)
    joined = Boxes.concatenate([first, second])
    assert joined.keyframe.tolist() == [0, 0, 2, 1]
    again = joined.take(np.arange(3))
    np.testing.assert_array_equal(again.corners, first.corners)
    assert len(joined.take(joined.keyframe == 1)) == 1


def test_half_a_box_has_an_iou_of_one_half() -> None:
    whole = np.array([0.0, 0.0, 1.0, 1.0])
    others = np.array([[0.0, 0.0, 1.0, 0.5], [0.0, 0.0, 1.0, 1.0], [1.0, 0.0, 2.0, 1.0], [0.3, 0.3, 0.3, 0.5]])
    assert overlap(whole, others).tolist() == [0.5, 1.0, 0.0, 0.0]
