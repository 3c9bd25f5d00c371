"""Test the views of a video that are passed to the frozen encoders."""

import cv2
import numpy as np
import pytest

from flowdistill.frames.views import View, pair_positions, sample_views, tone_curve


def scene(pan: int = 0, clock_every: int = 0) -> np.ndarray:
    """Render two seconds in which a small red subject moves on the right of a gray texture."""
    rng = np.random.default_rng(0)
    texture = cv2.resize(rng.integers(0, 256, (20, 60), dtype=np.uint8), (480, 180), interpolation=cv2.INTER_CUBIC)
    frames = []
    for step in range(50):
        frame = cv2.cvtColor(texture[:, pan * step : pan * step + 320], cv2.COLOR_GRAY2RGB)
        cv2.circle(frame, (270, 70 + step), 9, (255, 0, 0), -1)
        if clock_every:
            cv2.rectangle(frame, (0, 0), (150, 26), (0, 0, 0), -1)
            cv2.putText(frame, f"12:00:{step // clock_every * 37:04d}", (4, 20), 0, 0.7, (255, 255, 255), 2)
        frames.append(frame)
    return np.stack(frames)


@pytest.mark.parametrize("options", [{}, {"clock_every": 25}, {"clock_every": 1}, {"pan": 2}])
def test_the_zoom_magnifies_the_subject_despite_a_clock_or_a_pan(options):
    views = sample_views(scene(**options), 25, {"whole": View("frames"), "zoom": View("frames", zoom=True)})
    whole, zoom = (np.mean(view[..., 0].astype(int) - view[..., 1] > 150, axis=(1, 2)) for view in views.values())
    assert (zoom > 3 * whole).all()


@pytest.mark.parametrize(("fps", "gap"), [(5, 1), (15, 1), (25, 2), (30, 2), (60, 4)])
def test_pairs_are_a_fixed_time_apart_and_span_the_video(fps, gap):
    positions = pair_positions(100, fps)
    assert (np.diff(positions) == gap).all()
    assert (positions.min(), positions.max()) == (0, 99)


def test_only_dark_or_flat_video_is_adjusted():
    ramp = np.tile(np.arange(256, dtype=np.uint8), (2, 4, 1))
    np.testing.assert_array_equal(tone_curve(ramp), np.arange(256))
    for faint in (ramp // 20, 120 + ramp // 20):
        adjusted = tone_curve(faint)[faint]
        assert np.ptp(adjusted) > 120
        assert len(np.unique(adjusted)) == len(np.unique(faint))


@pytest.mark.parametrize("shape", [(1, 8, 8), (3, 9, 700), (2, 300, 40)])
def test_still_and_oddly_shaped_videos_give_views_of_the_usual_shape(shape):
    wanted = {f"{kind} {zoom}": View(kind, zoom, 2, 32) for kind in ("pairs", "frames") for zoom in (False, True)}
    views = sample_views(np.zeros((*shape, 3), np.uint8), 30, wanted)
    assert [view.shape for view in views.values()] == [(16, 2, 96, 128)] * 2 + [(2, 32, 32, 3)] * 2
