"""Compare the silhouette signals with the geometry of drawn scenes, and test the views of short windows."""

import cmath

import numpy as np
import pytest
import torch
from arena import OBJECT_RADIUS, OBJECTS, draw, nose, wander

from flowdistill.encoders.base import Encoders
from flowdistill.frames.silhouettes import SIGNALS, TEMPORAL_SIGNALS, silhouette_signals
from flowdistill.frames.views import SILHOUETTE_CONTEXT, View, sliding_views
from flowdistill.runs.spec import EncoderOptions

FPS = 2.0
WALK = [[(25 + 18 * step + 95j, 0.0)] for step in range(6)]


def last_signals(frames: list[np.ndarray]) -> dict[str, float]:
    *_, last = silhouette_signals(frames, FPS)
    return dict(zip(SIGNALS, last.tolist(), strict=True))


def after_a_walk(mice: list, **options) -> dict[str, float]:
    """Return the signals of a frame, in a recording whose first frame already shows a mouse."""
    return last_signals([draw(others, **options) for others in (*WALK, mice)])


@pytest.mark.parametrize("seed", range(12))
def test_the_nose_and_its_distance_from_an_object_are_found_wherever_the_camera_points(seed):
    rng = np.random.default_rng(seed)
    target = OBJECTS[seed % 2]
    direction = rng.uniform(1.2, 1.9)
    mouse = (target + cmath.rect(rng.uniform(27, 32), direction), direction + np.pi + rng.uniform(-0.5, 0.5))
    shift = complex(*rng.integers(-6, 7, 2))
    signals = after_a_walk([mouse], shift=shift, texture=12 * (seed % 3 == 0))

    assert signals["num_subjects"] == 1
    assert abs(complex(signals["front_x"], signals["front_y"]) - nose(mouse) - shift) < 2.5
    assert abs(complex(signals["heading_x"], signals["heading_y"]) - cmath.rect(1, mouse[1])) < 0.15
    assert abs(complex(signals["object_x"], signals["object_y"]) - target - shift) < 1
    assert signals["front_to_object"] == pytest.approx(abs(nose(mouse) - target) - OBJECT_RADIUS, abs=3)
    assert signals["body_faces_object"] == pytest.approx(np.cos(cmath.phase(target - nose(mouse)) - mouse[1]), abs=0.15)


def test_two_subjects_are_ordered_by_their_distance_from_an_object():
    exploring = (110 + 66j, -np.pi / 2)
    following = (70 + 85j, 0.0)
    signals = after_a_walk([following, exploring])

    assert signals["num_subjects"] == 2
    assert (signals["front_x"], signals["second_front_x"]) == pytest.approx((110, nose(following).real), abs=2.5)
    assert signals["front_to_front"] == pytest.approx(abs(nose(exploring) - nose(following)), abs=3)
    assert signals["front_to_back"] == pytest.approx(abs(nose(following) - (110 + 76j)), abs=4)
    assert signals["alignment"] == pytest.approx(0, abs=0.15)


def test_the_place_that_a_subject_has_left_is_not_a_second_subject():
    signals = last_signals([draw([(40 + 90j, 0.0)]), draw([(110 + 90j, 0.0)])])
    assert signals["num_subjects"] == 1
    assert signals["x"] == pytest.approx(110, abs=2)


def test_a_subject_that_rests_for_two_minutes_is_still_found():
    frames = [draw(mice) for mice in WALK * 3] + [draw([(80 + 70j, 0.0)])] * round(120 * FPS)
    signals = last_signals(frames)
    assert (signals["x"], signals["speed"]) == pytest.approx((80, 0), abs=2)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["fade_in", "exposure", "new_camera_position"])
def test_the_background_recovers_from_a_change_of_the_whole_image(change):
    walk = [draw(mice, texture=25) for mice in WALK]
    before = {"fade_in": walk[0] * 0, "exposure": walk[0] // 2, "new_camera_position": walk[0][::-1, ::-1]}[change]
    signals = last_signals([before] * 60 + walk * 6 + [draw([(80 + 70j, 0.0)], texture=25)])
    assert signals["num_subjects"] == 1
    assert signals["front_x"] == pytest.approx(94, abs=2.5)


@pytest.mark.parametrize("shape", [(2, 2), (16, 16), (3, 900), (700, 4), (270, 480)])
def test_signals_are_finite_for_any_frame_size(shape):
    frames = np.random.default_rng(0).integers(0, 256, (4, *shape, 3), np.uint8)
    frames[:2] = 0
    assert np.isfinite(np.array(list(silhouette_signals(frames, FPS)), np.float16)).all()


def test_the_local_flow_follows_a_small_movement():
    rows, columns = np.mgrid[:120, :160]
    spots = [200 - 150 * np.exp(-((columns - 70) ** 2 + (rows - y) ** 2) / 30) for y in (50, 51)]
    signals = last_signals([np.dstack([spot] * 3).astype(np.uint8) for spot in spots])
    assert (signals["change_flow_x"], signals["change_flow_y"]) == pytest.approx((0, 1), abs=0.1)


def test_the_view_and_the_features_of_a_step_describe_that_step():
    frames = [draw([])] * 16 + [draw([(80 + 80j, 0.0)])] * 8 + [draw([])] * 16
    encoders = Encoders(["silhouettes"], EncoderOptions(window=2.0), torch.device("cpu"))
    windows = list(sliding_views(frames, 16, 2.0, encoders.views))
    features = np.array([row["silhouettes.context"] for row in encoders.encode_windows(windows)])

    column = SIGNALS.index("num_subjects")
    num_own = SIGNALS.index("foreground")
    own, neighbors, slope, mean = features[:, [column, *(num_own + column + len(TEMPORAL_SIGNALS) * np.arange(3))]].T
    assert own.tolist() == [0, 0, 1, 0, 0]
    assert (neighbors.tolist(), slope.tolist()) == ([0, 0.5, 0, 0.5, 0], [0, 1, 0, -1, 0])
    np.testing.assert_allclose(mean, 1 / (2 * SILHOUETTE_CONTEXT + 1), atol=1e-3)


def test_the_measurements_for_familiarity_show_a_lost_subject_a_moved_camera_and_the_touched_object():
    encoders = Encoders(["silhouettes"], EncoderOptions(window=2.0), torch.device("cpu"))

    def measure(mice: list, **options) -> dict[str, np.ndarray]:
        *_, signals = silhouette_signals([*map(draw, WALK), draw(mice, **options)], FPS)
        return next(encoders.encode_windows([{"silhouettes": np.tile(signals, (2 * SILHOUETTE_CONTEXT + 1, 1))}]))

    exploring = measure([(OBJECTS[1] + 24j, -np.pi / 2)])
    resting = measure([(100 + 90j, 0.0)])
    np.testing.assert_allclose(exploring["silhouettes.object"], [110 / 200, 40 / 200, 1], atol=0.01)
    np.testing.assert_allclose(resting["silhouettes.object"], [110 / 200, 40 / 200, 0], atol=0.01)

    others = [exploring, measure([]), measure([(100 + 90j, 0.0)], shift=12 + 12j)]
    distances = [np.linalg.norm(other["silhouettes.subject"] - resting["silhouettes.subject"]) for other in others]
    assert list(np.greater(distances, encoders.modules["silhouettes"].outputs["subject"].tolerance)) == [0, 1, 1]


@pytest.mark.parametrize("num_frames", [2, 3, 8, 17, 31, 46])
@pytest.mark.parametrize("window", [0.25, 0.5, 1.0])
def test_short_windows_share_the_views_of_long_ones(window, num_frames):
    frames = wander(0, num_frames)[0][:, ::4, ::4]
    long_views = [views["a"] for views in sliding_views(frames, 15, 2.0, {"a": View("pairs", zoom=True)})]
    alone = [views["b"] for views in sliding_views(frames, 15, window, {"b": View("change")})]
    both = {"a": View("pairs", zoom=True, min_window=2.0), "b": View("change")}
    windows = list(sliding_views(frames, 15, window, both))

    np.testing.assert_array_equal([views["b"] for views in windows], alone)
    for step, views in enumerate(windows):
        np.testing.assert_array_equal(views["a"], long_views[min(int(step * window / 2), len(long_views) - 1)])
    assert len({id(views["a"]) for views in windows}) <= len(long_views)
