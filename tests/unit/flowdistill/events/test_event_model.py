"""Fit event models on rendered recordings, and compare their predictions for new recordings with the ground truth."""

import json
import re
import subprocess
import sys
from dataclasses import fields
from pathlib import Path

import cv2
import numpy as np
import pandas as pd
import pytest
from small_fit import write_video

import flowdistill
from flowdistill.__main__ import main
from flowdistill.events.evaluation import EventEvaluation

# These datasets are tiny on purpose.
pytestmark = pytest.mark.filterwarnings("ignore::flowdistill.DataWarning")

FPS = 15
EVENTS = [(2.2, 4.8), (7.4, 9.6), (12.0, 15.2), (17.6, 19.8), (22.2, 24.6), (27.0, 29.4)]
NEW_EVENTS = [(2.2, 5.2), (8.8, 11.2)]
"""These boundaries are 0.2 s from the nearest edge of a step."""


def render(events: list[tuple[float, float]], seconds: int, speed_in_events: int = 0, room: int = 0) -> np.ndarray:
    """Render a noisy scene with a strip that moves down, except that it has ``speed_in_events`` during the events."""
    rng = np.random.default_rng(room)
    texture = cv2.resize(rng.integers(10, 245, (12, 16, 3), dtype=np.uint8), (96, 72))
    speeds = np.full(FPS * seconds, 2)
    for start, end in events:
        speeds[round(FPS * start) : round(FPS * end)] = speed_in_events

    frames = np.stack([texture] * len(speeds))
    for frame, shift in zip(frames, speeds.cumsum(), strict=True):
        frame[:, 36:60] = np.roll(texture[:, 36:60], shift, axis=0)
    return frames + rng.integers(0, 8, (*frames.shape[:3], 1), dtype=np.uint8)


def fit(folder: Path, speed_in_events: int) -> flowdistill.FitResult:
    write_video(folder / "train.mp4", render(EVENTS, 32, speed_in_events))
    write_video(folder / "new.mp4", render(NEW_EVENTS, 14, speed_in_events))
    labels = pd.DataFrame(EVENTS, columns=["start", "end"]).assign(path=str(folder / "train.mp4"), label="event")
    return flowdistill.fit(labels, folder / "run", folds=2, cores=1)


@pytest.fixture(scope="module")
def freezing(tmp_path_factory):
    return fit(tmp_path_factory.mktemp("freezing"), speed_in_events=0)


@pytest.fixture(scope="module")
def reversing(tmp_path_factory):
    return fit(tmp_path_factory.mktemp("reversing"), speed_in_events=-2)


def read_results(weights: Path) -> EventEvaluation:
    values = json.loads(weights.with_name("results.json").read_bytes())
    return EventEvaluation(**{field.name: values[field.name] for field in fields(EventEvaluation)})


def predicted_events(result: flowdistill.FitResult) -> list[tuple[float, float]]:
    timeline = result.model.timeline(result.run.parent / "new.mp4")
    assert not timeline.unfamiliar.any()
    return [(event.start, event.end) for event in timeline.events]


def test_freezing_is_detected_at_sub_step_resolution_without_running_a_network(freezing):
    np.testing.assert_allclose(predicted_events(freezing), NEW_EVENTS, atol=0.14)
    assert set(freezing.model.model.encoders.modules) == {"change", "scene"}
    assert read_results(freezing.weights).models["changed pixels"]["accuracy"] > 0.95


@pytest.mark.slow
def test_a_change_of_direction_is_found_by_the_heads_but_not_by_the_baseline(reversing):
    np.testing.assert_allclose(predicted_events(reversing), NEW_EVENTS, atol=0.5)
    assert "change" not in reversing.model.config.encoders
    assert read_results(reversing.weights).models["changed pixels"]["accuracy"] < 0.75


@pytest.mark.slow
def test_a_movement_that_the_heads_recognize_is_not_reduced_to_a_threshold(tmp_path):
    results = read_results(fit(tmp_path, speed_in_events=-4).weights)
    assert results.models["changed pixels"]["accuracy"] > 0.9
    assert results.threshold_weights == {"event": 0}


def test_a_stream_labels_each_step_at_its_center(freezing):
    predictions = list(freezing.model.stream(render([(2, 5)], 8), fps=FPS, every=0.5))
    frozen = [prediction.second for prediction in predictions if prediction.probabilities[1] > 0.5]
    assert frozen == [2.25, 2.75, 3.25, 3.75, 4.25, 4.75]
    assert not any(prediction.unfamiliar for prediction in predictions)


CHANGES = {
    "another_room": lambda frames: render([], 6, room=1),
    "night_mode": lambda frames: frames @ [[0.299], [0.587], [0.114]],
    "covered_lens": lambda frames: frames // 16,
    "slightly_darker": lambda frames: frames * 0.85,
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_only_the_time_after_a_large_change_of_scene_is_unfamiliar(freezing, change, tmp_path):
    frames = render([], 12)
    frames[6 * FPS :] = CHANGES[change](frames[6 * FPS :])
    write_video(tmp_path / "changed.mp4", frames)

    spans = freezing.model.timeline(tmp_path / "changed.mp4").unfamiliar_spans
    assert spans == ([] if change == "slightly_darker" else [pytest.approx((6, 12), abs=0.5)])


@pytest.mark.slow
def test_the_onnx_export_of_a_threshold_model_agrees_with_predict(freezing, tmp_path):
    frames = render(NEW_EVENTS, 20)
    frames[14 * FPS :] = CHANGES["night_mode"](frames[14 * FPS :])
    write_video(tmp_path / "video.mp4", frames)
    freezing.model.export(tmp_path)

    script = re.findall(r"```python\n(.*?)```", (tmp_path / "README.md").read_text("utf-8"), re.DOTALL)[1]
    script = script.replace("print(timeline(", 'numpy.savez("out.npz", *timeline(')
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True)
    probabilities, unfamiliar = np.load(tmp_path / "out.npz").values()

    expected = freezing.model.timeline(tmp_path / "video.mp4")
    times = (np.arange(len(probabilities)) + 0.5) / 8
    interpolated = np.interp(expected.times, times, probabilities[:, 1])
    np.testing.assert_allclose(interpolated, expected.probabilities[:, 1], atol=0.01)
    np.testing.assert_array_equal(unfamiliar, times > 14)


def test_unfamiliar_time_is_reported_in_seconds(freezing, tmp_path, caplog):
    caplog.set_level("WARNING")
    freezing.model.timeline(write_video(tmp_path / "same.mp4", render([], 3)))
    assert "same.mp4" not in caplog.text
    freezing.model.timeline(write_video(tmp_path / "dark.mp4", render([], 3) // 16))
    assert re.search(r"dark\.mp4\D+3\.0\D+3\.0 s", caplog.text)


def test_features_over_time_equal_the_training_features(freezing, tmp_path):
    video = write_video(tmp_path / "start.mp4", render(EVENTS, 32)[: 10 * FPS])
    assert main(["features", str(freezing.run), str(video), "--stride", "5", "-o", str(tmp_path / "out")]) == 0

    stored = flowdistill.RunFeatures(freezing.run)
    expected = np.hstack([stored[feature.name] for feature in freezing.model.config.features])
    # Rows last 1/3 s and steps 1/2 s, so the first and last row of each second each fall within a single step.
    written = np.delete(np.load(tmp_path / "out/start.npy"), np.s_[1::3], axis=0)
    np.testing.assert_array_equal(written[:12], expected[:12])
