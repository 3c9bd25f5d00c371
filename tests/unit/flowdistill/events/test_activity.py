"""Test the activity signals of recordings: the background model, the temporal alignment and the encoder."""

import numpy as np
import pytest
import torch

from flowdistill.events.encoders.activity import ActivityEncoder
from flowdistill.events.windows import CONTEXT_BEFORE, activity_signals, sliding_views
from flowdistill.frames.views import View
from flowdistill.runs.spec import EncoderOptions

ROOM = np.random.default_rng(0).integers(70, 90, (48, 64), dtype=np.uint8)
SUBJECT_SIZE = np.sqrt(12 * 6 / ROOM.size)
VIEWS = {"activity": View("activity"), "motion": View("pairs")}


def scene(left: int, room: np.ndarray = ROOM) -> np.ndarray:
    """Draw a subject of 12 × 6 pixels."""
    image = room.copy()
    image[18:30, left : left + 6] = 220
    return image


def walk(count: int, room: np.ndarray = ROOM) -> list[np.ndarray]:
    return [scene(index % 58, room) for index in range(count)]


def signals(images: list[np.ndarray]) -> np.ndarray:
    return np.stack(list(activity_signals(images)))


def test_the_signals_are_the_moments_of_the_subject_and_ignore_mirroring():
    images = walk(110)
    row = signals(images)[58 + 45]

    deviations = [np.arange(12).std() / 32, np.arange(6).std() / 32]
    np.testing.assert_allclose(row[:5], [SUBJECT_SIZE, *deviations, 0.5, np.sqrt(SUBJECT_SIZE / 32)], rtol=0.02)
    np.testing.assert_allclose(signals([image[:, ::-1] for image in images])[58 + 45], row, atol=1e-4)


def test_a_subject_that_rests_for_three_minutes_stays_foreground():
    last = signals(walk(250) + [scene(20)] * 8 * 180)[-1]
    assert last[0] == pytest.approx(SUBJECT_SIZE, rel=0.02)
    assert not last[7:].any()


def test_a_change_of_exposure_is_not_foreground():
    images = walk(100) + [image // 2 for image in walk(10)]
    np.testing.assert_allclose(signals(images)[100:, 0], SUBJECT_SIZE, rtol=0.02)


def test_a_local_lighting_change_becomes_background_within_twenty_seconds():
    lit = ROOM.copy()
    lit[:, :24] += 60
    sizes = signals([ROOM] * 250 + [lit] * 8 * 20)[:, 0]
    assert sizes[250] > 0.5 and sizes[-1] == 0


@pytest.mark.parametrize("num_frames", [2, 9, 12, 30])
def test_short_recordings_keep_all_their_windows(num_frames):
    frames = np.zeros((num_frames, 48, 64, 3), np.uint8)
    without_activity = list(sliding_views(frames, 16, 2.0, {"motion": View("pairs")}))
    assert len(list(sliding_views(frames, 16, 2.0, VIEWS))) == len(without_activity) > 0


def test_a_window_is_aligned_with_its_activity_and_arrives_after_the_stated_delay():
    images = [ROOM] * 16 * 5 + [scene(20)] * 16 * 10
    frames = iter([np.dstack([image] * 3) for image in images])
    windows = sliding_views(frames, 16, 2.0, VIEWS)

    sizes = [next(windows)["activity"][CONTEXT_BEFORE, 0] for _ in range(11)]
    np.testing.assert_allclose(sizes, [0] * 10 + [SUBJECT_SIZE], rtol=0.02)
    seconds_read = (len(images) - len(list(frames))) / 16
    assert seconds_read - 5.25 == pytest.approx(2.3 * 2.0, abs=0.1)


def test_the_encoder_averages_before_and_after_the_step():
    ramp = torch.arange(-33.0, 9.0)[:, None].expand(-1, 14)
    context = ActivityEncoder(EncoderOptions(window=2.0))(ramp)["context"].reshape(-1, 14)[:, 0]
    assert context[:7].tolist() == pytest.approx([0, -1, 1, 2, -2, 2, 4])
    assert context[-3:].tolist() == pytest.approx([-17, 4.5, 21.5])
