"""Check the timing of models from ``fit``, using hand-set weights whose logit is the time that a video shows."""

import json
import re

import numpy as np
import pytest
from clock_models import (
    FRAMES,
    ONSET,
    PLUGIN,
    SHORT_WINDOW,
    UNFAMILIAR_AFTER,
    assert_shows,
    store_features,
)
from known_models import FORMAT, FPS, clock_frames, record
from plugin_state import forget_plugins
from scipy.special import expit

from flowdistill import UserError, load_model
from flowdistill.__main__ import main
from flowdistill.encoders import rows
from flowdistill.encoders.base import encoder_record
from flowdistill.frames.sliding_windows import Timing
from flowdistill.inference import features
from flowdistill.inference.encoder_plugins import load_encoder_plugins
from flowdistill.inference.fused_onnx import make_example
from flowdistill.inference.limits import VideoProperties
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.spec import EncoderOptions

both_kinds = pytest.mark.parametrize("finds_events", [False, pytest.param(True, marks=pytest.mark.events)])


def test_a_clip_gets_a_warning_only_if_it_is_unfamiliar(clock_model, caplog):
    model = clock_model()
    familiar = model.predict(FRAMES[34:50])
    assert_shows(familiar.probabilities, 4.2)
    assert not familiar.unfamiliar and not caplog.records
    assert model.predict(FRAMES[38:54]).unfamiliar and caplog.records


def test_each_class_of_a_multi_label_model_has_its_own_sigmoid_and_threshold(clock_model, tmp_path):
    model = clock_model(thresholds=(0.1, expit(1)))
    prediction = model.predict(FRAMES[28:44])
    np.testing.assert_allclose(prediction.probabilities, expit([-1.2, 0.6]), atol=0.02)
    assert [name for name, _ in prediction.labels] == ["background"]
    (event,) = model.timeline(record(tmp_path / "a.mkv", FRAMES), window=SHORT_WINDOW).events
    assert event.start == ONSET + 1


def test_an_ensemble_of_identical_multi_label_models_predicts_what_each_does(clock_model, tmp_path, capsys):
    weights = str(clock_model(thresholds=(0.1, 0.1)).path)
    video = record(tmp_path / "a.mkv", FRAMES[28:44])
    assert main(["predict", weights, str(video), "--average-with", weights, "--average", "logits", "--json"]) == 0
    probabilities = [entry["probability"] for entry in json.loads(capsys.readouterr().out)["classes"]]
    np.testing.assert_allclose(probabilities, expit([0.6, -1.2]), atol=0.02)


@both_kinds
def test_the_features_of_a_video_describe_its_middle(clock_model, finds_events):
    model = clock_model(finds_events)
    assert model.features(FRAMES[10:38]).item() == pytest.approx(2.4, abs=0.08)


def test_unsupported_options_are_refused(clock_model, tmp_path):
    classifier = clock_model()
    for options in ({"layer": "logits"}, {"num_clips": 1}, {"num_crops": 1}):
        with pytest.raises(UserError):
            classifier.features(FRAMES, **options)

    for topic, call in {
        "stream": lambda: classifier.timeline(list(FRAMES)),
        "--threshold": lambda: classifier.check_threshold(0.3),
        "PyTorch": lambda: classifier.export(tmp_path / "export", pytorch=True),
        "backbone": lambda: load_model(tmp_path, backbone="other"),
        "split": lambda: load_model(tmp_path, split=2),
    }.items():
        with pytest.raises(UserError, match=topic):
            call()


@pytest.mark.parametrize(
    ("training", "check", "accepted", "unusual"),
    [
        ({"seconds": (1, 2, 8)}, "seconds", [0.7, 11.2], [0.6, 11.3]),
        ({"aspect_ratio": (1.5, 1.5, 2.0)}, "aspect_ratio", [1.2, 1.7, 2.5], [1.1, 2.6]),
        ({"fps": (9, 9, 9)}, "fps", [None, 4.5, 60], [4.4]),
        ({"fps": (60, 60, 60)}, "fps", [7], [6.9]),
    ],
)
def test_only_video_that_differs_greatly_from_training_gets_a_warning(clock_model, training, check, accepted, unusual):
    adapter = clock_model(training_clips=training).adapter
    for value in accepted + unusual:
        assert bool(adapter.limits.check(VideoProperties(**{check: value}))) == (value in unusual), value


def test_a_stream_warns_once_about_an_unusual_shape(clock_model, caplog):
    model = clock_model(training_clips={"aspect_ratio": (1.5, 1.5, 2.0)})
    list(model.stream(np.tile(FRAMES[:32], (1, 1, 2, 1))))
    (message,) = caplog.messages
    assert re.search(r"3\.00.*2\.50", message)


@both_kinds
def test_a_timeline_uses_playback_time(clock_model, finds_events, tmp_path, caplog):
    video = record(tmp_path / "a.mkv", FRAMES, delay=15)
    timeline = clock_model(finds_events).timeline(video, window=None if finds_events else SHORT_WINDOW)
    assert timeline.video == str(video)
    assert (timeline.start, timeline.seconds) == pytest.approx((1.5, 7.9))
    assert [event[:3] for event in timeline.events] == [("late", 1.5 + ONSET, 7.9)]
    assert timeline.unfamiliar_spans == [(1.5 + UNFAMILIAR_AFTER, 7.9)]
    assert re.search(r"a\.mkv\D+2\.0\D+6\.4 s", caplog.text)
    assert_shows(timeline.probabilities[24:38], timeline.times[24:38] - 1.5)


@both_kinds
def test_missing_time_has_no_events_and_is_not_unfamiliar(clock_model, finds_events, tmp_path, caplog):
    video = record(tmp_path / "a.mkv", clock_frames(78)[30:], dropped=range(32, 40), delay=15)
    timeline = clock_model(finds_events).timeline(video)
    assert timeline.missing == ((4.7, 5.5),) and "4.7" in caplog.text
    assert [event[1:3] for event in timeline.events] == [(1.5, 4.7), (5.5, 6.3)]
    assert not timeline.unfamiliar[32:40].any()
    if finds_events:
        # Without evidence the prior remains, in which three of the four states belong to the event.
        np.testing.assert_allclose(timeline.probabilities[30:42, 1], 0.75, atol=1e-5)
        assert timeline.probabilities[25, 1] > 0.9


def test_a_timeline_averages_all_windows_that_contain_a_moment_up_to_the_last_frame(clock_model, tmp_path):
    video = record(tmp_path / "a.mkv", FRAMES[:41])
    timeline = clock_model().timeline(video, window=1.6, every=1.6)
    # The windows are centered at 0.8, 2.4 and 3.3 s, and the last two overlap around 2.85 s.
    assert_shows(timeline.probabilities[[0, 28, 40]], [0.8, 2.85, 3.3])


def test_a_classifier_skips_stream_windows_with_more_than_a_quarter_missing(clock_model, tmp_path):
    video = record(tmp_path / "a.mkv", FRAMES[:45], dropped=range(17, 27))
    predictions = list(clock_model().stream(video, every=0.2, window=1.4))
    assert [prediction.second for prediction in predictions] == pytest.approx([*np.arange(1.4, 4.5, 0.2), 4.5])
    skipped = [prediction.second for prediction in predictions if prediction.missing]
    assert skipped == pytest.approx(np.arange(2.2, 3.7, 0.2))


@both_kinds
def test_an_interrupted_timeline_resumes(clock_model, finds_events, tmp_path, monkeypatch):
    monkeypatch.setattr(rows, "BLOCK_ROWS", 2)
    model = clock_model(finds_events)
    # Each video has seven windows.
    video = record(tmp_path / "a.mkv", FRAMES[: 28 if finds_events else 40])
    expected = model.timeline(video, cache=tmp_path).probabilities
    (stored,) = (rows.StoredRows(path) for path in tmp_path.glob("*/*.npz") if "-" not in path.name)
    for path in (stored.path, stored.block_path(2)):
        path.unlink()

    calls = []
    model.model.heads.register_forward_hook(lambda *_: calls.append(1))
    for _ in range(2):
        np.testing.assert_array_equal(model.timeline(video, cache=tmp_path).probabilities, expected)
        assert len(calls) == 3


def test_cached_windows_are_not_reused_for_other_settings_or_another_video(clock_model, tmp_path):
    model = clock_model()
    video = tmp_path / "a.mkv"
    for frames, options in [(FRAMES, {}), (FRAMES, {"window": 1}), (FRAMES, {"every": 1}), (FRAMES[:5:-1], {})]:
        if not video.exists() or frames is not FRAMES:
            record(video, frames)
        cached = model.timeline(video, cache=tmp_path / "cache", **options)
        np.testing.assert_array_equal(cached.probabilities, model.timeline(video, **options).probabilities)


def test_a_renamed_training_clip_is_classified_from_its_cached_features(clock_model, tmp_path):
    model = clock_model()
    video = record(tmp_path / "a.mkv", FRAMES[:16])
    store_features(model, video, [3.5], Timing(FPS, 0, 1.6))
    prediction = model.predict(video.rename(tmp_path / "b.mkv"))
    assert_shows(prediction.probabilities, 3.5)
    assert prediction.num_frames == 16


def test_a_feature_window_that_is_shorter_than_a_frame_still_has_one_frame(clock_model, tmp_path):
    extractor = features.Extractor([clock_model()], 4, 0.02, False, 1)
    extractor.write(record(tmp_path / "a.mkv", FRAMES[:20]), tmp_path / "a.npy")
    np.testing.assert_allclose(np.load(tmp_path / "a.npy")[:, 0], [0.25, 0.65, 1.05, 1.45, 1.85], atol=0.04)


def test_an_export_without_onnx_is_loadable_and_is_logged_in_its_run(clock_model, tmp_path):
    model = clock_model()
    model.adapter.layout = RunLayout(tmp_path / "run")
    model.adapter.layout.root.mkdir(parents=True)
    assert set(model.export(tmp_path / "shipped", onnx=False)) == {"README.md", "model.safetensors"}
    assert load_model(tmp_path / "shipped").digest == model.digest
    assert "shipped" in model.adapter.layout.export_log().read_text()


def test_the_tracing_example_is_cached_so_that_no_encoder_has_to_be_loaded(clock_model, tmp_path):
    adapter = clock_model().adapter
    expected = make_example(adapter, None)
    make_example(adapter, tmp_path)
    adapter.model.encoders = None
    np.testing.assert_equal(make_example(adapter, tmp_path), expected)


@pytest.mark.parametrize("is_saved", [False, True])
def test_editing_an_encoder_invalidates_saved_models_but_not_loaded_ones(clock_model, write_plugin, tmp_path, is_saved):
    code = f"{PLUGIN}    is_saved_with_model = {is_saved}\n"
    forget_plugins(tmp_path)
    load_encoder_plugins([write_plugin("clock_encoder.py", code)])
    model = clock_model()
    plugin = write_plugin("clock_encoder.py", code.replace("30", "60"))
    with pytest.raises(UserError, match="Restart"):
        load_model(model.path)
    forget_plugins(tmp_path)
    with pytest.raises(UserError, match="probe"):
        load_model(model.path, plugins=[plugin])
    assert_shows(model.predict(FRAMES[:16]).probabilities, 0.8)


@pytest.mark.parametrize("code", ["0" * 64, "f" * 64])
def test_a_model_from_different_library_code_loads_with_a_warning(clock_model, code, caplog):
    encoder = encoder_record("probe", EncoderOptions(), FORMAT)
    clock_model(encoders={"probe": encoder.model_copy(update={"code": code})})
    assert "probe" in caplog.text


def test_a_model_that_cannot_run_is_refused_with_a_suggested_fix(clock_model, tmp_path):
    with pytest.raises(UserError, match="flowdistill fit"):
        clock_model(window=None)

    appearance = encoder_record("probe", EncoderOptions(), FORMAT).model_copy(update={"identity": {"backbone": "0"}})
    with pytest.raises(UserError, match="--backbone"):
        clock_model(backbone="gone.safetensors", encoders={"appearance": appearance})
    with pytest.raises(UserError, match=r"other\.safetensors"):
        load_model(tmp_path, backbone="other.safetensors")
    with pytest.raises(UserError, match="int8"):
        load_model(tmp_path, device="cuda")
