"""Test that boxes are transformed with their pixels, and that clips are centered on their keyframes."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline_lib.config.proposals import BoxJitter
from pipeline_lib.loading.jpeg import cut
from pipeline_lib.loading.keyframes import People, window
from pipeline_lib.loading.sampling import ClipRequest
from pipeline_lib.tasks.detection.clips import boxes_in_clip, jitter_boxes, proposal_targets


def request(**changes: object) -> ClipRequest:
    return ClipRequest(**{"video": 0, "start": 0, "num_frames": 1, "crop": 40, "short_side": 60, **changes})  # type: ignore[arg-type]


def test_a_clip_is_centered_on_its_keyframe_as_in_pyslowfast() -> None:
    # In a 30 fps video trimmed at 900 s, second 902 is frame 60. The clip has 8 frames at a stride of 8.
    assert window(60, 8, 8, 27030) == (28, 36, 44, 52, 60, 68, 76, 84)
    assert window(0, 4, 2, 5) == (0, 0, 0, 2) and window(4, 4, 2, 5) == (0, 2, 4, 4)
    assert window(10, 5, 1, 100) == (8, 9, 10, 11, 12)
    assert window(7, 1, 3, 9) == (7,)


@given(frame=st.integers(0, 99), num_frames=st.integers(1, 40), stride=st.floats(0.3, 9), length=st.integers(100, 200))
def test_the_keyframe_is_the_middle_of_its_clip(frame: int, num_frames: int, stride: float, length: int) -> None:
    frames = window(frame, num_frames, stride, length)
    assert len(frames) == num_frames and frames[num_frames // 2] == frame
    assert list(frames) == sorted(frames) and frames[0] >= 0 and frames[-1] < length


@pytest.mark.parametrize("rectangle", [None, (5, 20, 50, 80)])
@given(vertical=st.floats(0, 1), horizontal=st.floats(0, 1), flip=st.booleans(), seed=st.integers(0, 99))
def test_a_box_covers_the_same_pixels_after_resize_crop_and_flip(
    rectangle: tuple[int, int, int, int] | None, vertical: float, horizontal: float, flip: bool, seed: int
) -> None:
    random = np.random.default_rng(seed)
    height, width = 90, 160
    left, right = sorted(random.choice(np.arange(0, width + 1, 8), 2, replace=False).tolist())
    top, bottom = sorted(random.choice(np.arange(0, height + 1, 6), 2, replace=False).tolist())
    image = np.zeros((height, width, 1), np.uint8)
    image[top:bottom, left:right] = 255
    asked = request(vertical=vertical, horizontal=horizontal, flip=flip, rectangle=rectangle)
    pixels = cut(image, asked).reshape(40, 40) > 127
    pixels = pixels[:, ::-1] if flip else pixels
    corners = np.array([[left / width, top / height, right / width, bottom / height]])
    placed, is_there = boxes_in_clip(corners, asked, height, width)
    if not is_there[0]:
        # Less than a pixel is left along one side.
        assert min(pixels.any(axis=0).sum(), pixels.any(axis=1).sum()) <= 1
        return
    rows, columns = np.flatnonzero(pixels.any(axis=1)), np.flatnonzero(pixels.any(axis=0))
    actual = [columns[0], rows[0], columns[-1] + 1, rows[-1] + 1] if len(rows) and len(columns) else placed[0]
    assert np.abs(placed[0] - actual).max() <= 1.0


def test_flipping_mirrors_boxes_and_boxes_outside_the_crop_are_dropped() -> None:
    corners = np.array([[0.4, 0.4, 0.6, 0.9], [0.0, 0.0, 0.05, 0.1]])
    whole = request(whole=(60, 107), crop=0)
    placed, is_there = boxes_in_clip(corners, whole, 90, 160)
    assert np.allclose(placed[0], [0.4 * 107, 24, 0.6 * 107, 54]) and is_there.all()
    mirrored, _ = boxes_in_clip(corners, request(whole=(60, 107), crop=0, flip=True), 90, 160)
    assert np.allclose(107 - mirrored[:, [2, 0]], placed[:, [0, 2]])
    assert boxes_in_clip(corners, request(), 90, 160)[1].tolist() == [True, False]


def test_box_jitter_has_the_same_range_as_in_alphaction() -> None:
    corners = np.tile([0.3, 0.4, 0.5, 0.8], (4000, 1))
    moved = jitter_boxes(corners, BoxJitter(), np.random.default_rng(0)) - corners
    # Sides move up to 20% of the width outward and 10% inward, and 10% of the height outward and 5% inward.
    assert np.allclose(moved.min(axis=0), [-0.04, -0.04, -0.02, -0.02], atol=1e-3)
    assert np.allclose(moved.max(axis=0), [0.02, 0.02, 0.04, 0.04], atol=1e-3)
    assert np.abs(np.corrcoef(moved.T) - np.eye(4)).max() < 0.1
    at_the_edge = jitter_boxes(np.tile([0.0, 0.0, 1.0, 1.0], (9, 1)), BoxJitter(), np.random.default_rng(0))
    assert at_the_edge.min() == 0.0 and at_the_edge.max() == 1.0


def test_a_proposal_gets_the_labels_of_the_person_it_overlaps() -> None:
    people = People(np.array([[0.0, 0.0, 0.4, 0.4], [0.5, 0.5, 1.0, 1.0]]), np.eye(2, dtype=np.float32))
    # The proposals cover 95% and 80% of the second person, exactly the first person, and nobody.
    proposed = np.array([[0.5, 0.5, 1.0, 0.975], [0.5, 0.5, 1.0, 0.9], [0.0, 0.0, 0.4, 0.4], [0.4, 0.0, 0.6, 0.2]])
    assert proposal_targets(people, proposed, 0.9).tolist() == [[0, 1], [0, 0], [1, 0], [0, 0]]
    assert proposal_targets(People(np.zeros((0, 4)), np.zeros((0, 2), np.float32)), proposed, 0.9).sum() == 0
