"""Check the timing of event models, using hand-set weights whose logit is the time that a video shows."""

from dataclasses import replace

import numpy as np
import onnxruntime
import pytest
from clock_models import FRAMES, UNFAMILIAR_AFTER, WINDOW, assert_shows, store_features
from known_models import FPS, clock_frames, record

from flowdistill import UserError, load_model
from flowdistill.__main__ import main
from flowdistill.events import adapter as event_adapter
from flowdistill.events import hmm
from flowdistill.frames.sliding_windows import Timing
from flowdistill.inference import features
from flowdistill.inference.load import average_models
from flowdistill.inference.video import open_stream
from flowdistill.runs.layout import RunLayout
from pipeline_lib.models.io import load_weights, save_weights


def test_unsupported_options_are_refused(clock_model, tmp_path):
    detector = clock_model(finds_events=True)
    for topic, call in {
        "timeline": lambda: detector.predict(FRAMES[:4]),
        "too few": lambda: detector.features(FRAMES[:1]),
        "window": lambda: detector.stream(FRAMES, window=2),
        "every": lambda: detector.timeline("a.mp4", every=1),
        "clips or crops": lambda: detector.timeline("a.mp4", num_crops=3),
        "averaged": lambda: average_models([detector, detector]),
        "--window": lambda: features.Extractor([detector], 4, 2.0, False, 1),
        "PyTorch": lambda: detector.export(tmp_path / "export", pytorch=True),
    }.items():
        with pytest.raises(UserError, match=topic):
            call()


def test_predict_points_out_videos_that_are_shorter_than_the_context(clock_model, tmp_path, capsys):
    video = record(tmp_path / "a.mkv", FRAMES[:16])
    for finds_events in (False, True):
        assert main(["predict", str(clock_model(finds_events).path), str(video), "--timeline"]) == 0
        assert ("13.2 s" in capsys.readouterr().err) == finds_events


def test_a_model_that_needs_a_removed_part_has_to_be_fitted_again(clock_model):
    path = clock_model(finds_events=True).path
    tensors, metadata = load_weights(path)
    metadata["config"]["features"][0]["head"]["removed_option"] = True
    save_weights(path, tensors, {"config": metadata["config"], "provenance": {"stage": "fuse"}})
    with pytest.raises(UserError, match="flowdistill fit"):
        load_model(path)


@pytest.mark.parametrize(("every", "interval"), [(0.1, 0.4), (1.2, 1.2)])
def test_a_detector_streams_the_centers_of_its_steps(clock_model, every, interval, monkeypatch):
    # The stream must outlast the history.
    monkeypatch.setattr(event_adapter, "_HISTORY_STEPS", 12)
    predictions = list(clock_model(finds_events=True).stream(FRAMES, every=every))
    seconds = np.arange(0.2, 6.4, interval)
    assert [prediction.second for prediction in predictions] == pytest.approx(seconds)

    for prediction in predictions:
        shown = prediction.second
        assert (prediction.num_frames, prediction.unfamiliar) == (16, shown > UNFAMILIAR_AFTER)
        if WINDOW < shown < 6.4 - WINDOW:
            assert_shows(prediction.probabilities, shown)


def test_a_detector_has_the_documented_latency(clock_model):
    frames = iter(clock_frames(78))
    first = next(clock_model(finds_events=True).stream(frames))
    now = (78 - len(list(frames))) / FPS
    assert 0 <= now - (first.second + 2.5 * WINDOW + 1.5) < WINDOW / 4


def test_a_detector_marks_the_steps_in_a_gap_as_missing(clock_model, tmp_path):
    video = record(tmp_path / "a.mkv", FRAMES[:28], dropped=range(10, 18))
    predictions = clock_model(finds_events=True).stream(video, every=0.4)
    assert [prediction.second for prediction in predictions if prediction.missing] == pytest.approx([1, 1.4])


def test_windows_that_a_live_stream_skips_get_the_scores_of_the_next_one(clock_model, monkeypatch):
    monkeypatch.setattr(
        event_adapter, "newest", lambda windows, _: (item for item in windows if item[0] not in (4, 5, 6))
    )
    with open_stream(FRAMES[:48], FPS) as stream:
        adapter = clock_model(finds_events=True).adapter
        predictions = list(adapter.stream(replace(stream, is_live=True), 0.4))
    assert_shows([predictions[step].probabilities for step in (5, 6, 8)], [3.0, 3.0, 3.4])


@pytest.mark.parametrize(("training_fps", "is_reused"), [(6.0, False), (11.0, True), (15.0, False)])
def test_cached_windows_are_reused_only_at_the_rate_of_the_model(clock_model, training_fps, is_reused, tmp_path):
    model = clock_model(finds_events=True, fps=training_fps)
    video = record(tmp_path / "a.mkv", FRAMES[:12])
    store_features(model, video, [4, 4, 4], Timing(FPS, 0, 1.2))
    assert bool(model.timeline(video).events) == is_reused


def test_features_over_time_come_from_the_centered_window_or_the_nearest_step(clock_model, tmp_path, monkeypatch):
    monkeypatch.setattr(features, "BLOCK_SECONDS", 1)
    extractor = features.Extractor([clock_model(), clock_model(finds_events=True)], 6, None, False, 1)
    extractor.write(record(tmp_path / "a.mkv", FRAMES[:54]), tmp_path / "a.npy")
    windows, steps = np.load(tmp_path / "a.npy").T
    np.testing.assert_allclose(windows, [0.55, 0.9, 1.5, 2.1, 2.7, 3.3, 3.9, 4.5, 4.85], atol=0.04)
    np.testing.assert_allclose(steps[1:-1], [1.0, 1.4, 2.2, 2.6, 3.4, 3.8, 4.6], atol=0.04)


@pytest.mark.slow
def test_a_second_export_of_a_detector_reuses_the_traced_encoder(clock_model, tmp_path):
    model = clock_model(finds_events=True)
    model.adapter.layout = RunLayout(tmp_path / "run")
    model.adapter.layout.root.mkdir(parents=True)
    model.export(tmp_path / "first")
    assert (tmp_path / "first/preprocessing/hmm.py").is_file()
    model.model.encoders = None
    model.export(tmp_path / "second")
    assert len(model.adapter.layout.export_log().read_text().splitlines()) == 2

    session = onnxruntime.InferenceSession(tmp_path / "second/model.onnx")
    scores, familiarity = session.run(["scores", "familiarity"], {"probe": FRAMES[30:46, :2, :2]})
    assert_shows(hmm.decode(scores[None], **model.model.hmm), 3.8)
    assert familiarity == pytest.approx(UNFAMILIAR_AFTER - 3.8, abs=0.01)
