"""Boxes as columns, and their overlap."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline_lib.tasks.detection.boxes import Boxes, overlap


def boxes(*keyframes: int) -> Boxes:
    count = len(keyframes)
    corners = np.arange(4.0 * count).reshape(count, 4)
    return Boxes(np.array(keyframes, np.int32), corners, np.arange(count, dtype=np.int32), np.ones(count))


def test_boxes_joined_and_taken_apart_are_the_same_boxes() -> None:
    first, second = boxes(0, 0, 2), boxes(1)
    joined = Boxes.concatenate([first, second])
    assert joined.keyframe.tolist() == [0, 0, 2, 1]
    again = joined.take(np.arange(3))
    np.testing.assert_array_equal(again.corners, first.corners)
    assert len(joined.take(joined.keyframe == 1)) == 1
    assert len(Boxes.concatenate([])) == 0


def test_columns_of_unequal_length_are_no_boxes() -> None:
    whole = boxes(0, 1)
    with pytest.raises(ValueError, match="shapes"):
        Boxes(whole.keyframe, whole.corners[:1], whole.label, whole.score)


def test_half_a_box_overlaps_the_whole_by_one_half() -> None:
    whole = np.array([0.0, 0.0, 1.0, 1.0])
    others = np.array([[0.0, 0.0, 1.0, 0.5], [0.0, 0.0, 1.0, 1.0], [1.0, 0.0, 2.0, 1.0], [0.3, 0.3, 0.3, 0.5]])
    assert overlap(whole, others).tolist() == [0.5, 1.0, 0.0, 0.0]


@given(st.lists(st.integers(0, 60), min_size=8, max_size=8))
def test_inclusive_corners_overlap_as_continuous_ones_that_are_a_pixel_longer(values: list[int]) -> None:
    ends = np.sort(np.array(values, float).reshape(2, 2, 2), axis=1).reshape(2, 4)
    longer = ends + [0, 0, 1, 1]
    assert overlap(ends[0], ends[1], pixel=1.0) == overlap(longer[0], longer[1])
