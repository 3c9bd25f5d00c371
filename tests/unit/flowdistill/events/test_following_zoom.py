"""Check that the zoom of recordings enlarges and follows a small subject without cropping out any motion."""

import numpy as np
import pytest

from flowdistill.events.config import WindowOptions
from flowdistill.events.encoders.motion import WindowMotionEncoder
from flowdistill.events.windows import sliding_views
from flowdistill.frames.views import MIN_ZOOM_SIDE, View

FPS = 14
VIEWS = {"whole": View("pairs"), "zoom": View("pairs", zoom=True), "color": View("frames", zoom=True, side=96)}


def shaking(seconds: int, *corners: tuple[int, int]) -> np.ndarray:
    """Draw a shaking bright square at each (top, left) position."""
    frames = np.full((seconds * FPS, 192, 256, 3), 80, np.uint8)
    for index, frame in enumerate(frames):
        for top, left in corners:
            shifted = left + 4 * (index % 2)
            frame[top : top + 16, shifted : shifted + 16] = 250
    return frames


def windows(*parts: np.ndarray) -> list[dict[str, np.ndarray]]:
    return list(sliding_views(np.concatenate(parts), FPS, 2.0, VIEWS))


def magnification(window: dict[str, np.ndarray], view: str = "zoom") -> float:
    return np.sqrt((window[view] > 165).mean() / (window["whole"] > 165).mean())


@pytest.mark.parametrize("view", ["zoom", "color"])
def test_a_small_subject_is_enlarged_and_stays_enlarged_at_rest(view):
    frames = shaking(2, (120, 200))
    for window in windows(frames, frames[-1:].repeat(30 * FPS, axis=0))[::20]:
        assert magnification(window, view) == pytest.approx(1 / MIN_ZOOM_SIDE, rel=0.05)


def test_a_subject_that_jumps_is_never_lost_and_is_centered_again():
    views = windows(shaking(10, (120, 200)), shaking(25, (50, 60)))
    assert all((window["zoom"] > 165).any(axis=(2, 3)).mean() > 0.9 for window in views)

    rows, columns = np.nonzero(views[-1]["zoom"].max(axis=(0, 1)) > 165)
    assert (rows.mean(), columns.mean()) == pytest.approx((48, 64), abs=3)


@pytest.mark.parametrize("corners", [[], [(60, 20), (120, 220)]])
def test_a_still_scene_and_distant_actors_get_the_whole_frame(corners):
    for window in windows(shaking(3, *corners)):
        np.testing.assert_array_equal(window["zoom"], window["whole"])


def test_overlapping_windows_share_their_crops():
    views = windows(shaking(2, (120, 200)), shaking(2, (100, 120)))
    zooms = np.stack([window["zoom"] for window in views])
    np.testing.assert_array_equal(zooms[:-1, 4:], zooms[1:, :-4])


def test_the_motion_encoder_sees_a_small_subject_enlarged():
    (view,) = WindowMotionEncoder(WindowOptions(window=2.0)).views
    window = next(sliding_views(shaking(2, (120, 200)), FPS, 2.0, VIEWS | {"motion": view}))
    assert magnification(window, "motion") > 2
