"""Check the timing of models from ``fit``, using hand-set weights whose logit is the time that a video shows."""

import json
import math
import re
from dataclasses import replace

import numpy as np
import onnxruntime
import pytest
import torch
from known_models import FORMAT, FPS, clock_frames, record
from plugin_state import forget_plugins
from scipy.special import expit, logit

from flowdistill import HeadOptions, UserError, load_model
from flowdistill.__main__ import main
from flowdistill.encoders import rows
from flowdistill.encoders.base import encoder_record
from flowdistill.encoders.store import feature_attributes, recording_footage, stored_features
from flowdistill.frames.sliding_windows import Timing
from flowdistill.inference import adapters, features, hmm
from flowdistill.inference.encoder_plugins import load_encoder_plugins
from flowdistill.inference.fused_onnx import make_example
from flowdistill.inference.limits import VideoProperties
from flowdistill.inference.video import open_stream
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.spec import EncoderOptions, FeatureRequest, FeatureSpec, FusedConfig
from pipeline_lib.models.io import save_weights

PLUGIN = """
from flowdistill import FrozenEncoder, HeadOptions, View, register_encoder

@register_encoder("probe")
class Clock(FrozenEncoder):
    views = [View("frames", num_frames=16, side=2, normalize=False)]
    outputs = {"second": HeadOptions()}

    def forward(self, view):
        return {"second": (view.float().mean().view(1) - 18.5) / 30}
"""
FEATURE = FeatureSpec(encoder="probe", view="probe", output="second", head=HeadOptions(tolerance=1.0))
WINDOW = 1.6
# Over this span, the mean of a classifier's probabilities is close to the probability at the center.
SHORT_WINDOW = 0.8
ONSET = 3.0
UNFAMILIAR_AFTER = 4.4
FRAMES = clock_frames(64)

both_kinds = pytest.mark.parametrize("finds_events", [False, True])


@pytest.fixture
def clock_model(write_plugin, tmp_path, caplog):
    """Return a function that saves and loads a model whose class ``late`` has the logit ``second - ONSET``."""
    load_encoder_plugins([write_plugin("clock_encoder.py", PLUGIN)])
    caplog.set_level("WARNING", "flowdistill")

    def build(finds_events=False, **changes):
        if finds_events:
            # With uniform transitions and no votes from its neighbors, each step is classified independently.
            weight = torch.zeros(len(hmm.OFFSETS), 1, 4)
            weight[hmm.OFFSETS.index(0), :, 1:] = 1
            tensors = {"hmm.transitions": torch.full((1, 4, 4), 0.25), "hmm.initial": torch.full((1, 4), 0.25)}
            tensors["bias"] = -(ONSET + math.log(hmm.PHASES)) * weight
        else:
            weight = torch.tensor([[[0.0, -2.0], [0.0, 1.0]]] if "thresholds" in changes else [[[0.0, 1.0]]])
            tensors = {"bias": -ONSET * weight}
        tensors["probe.second.weight"] = weight.view(-1, 1)
        tensors["probe.second.references"] = torch.zeros(1, 1)
        tensors["probe.second.threshold"] = torch.tensor(-UNFAMILIAR_AFTER)

        config = FusedConfig(
            classes=("background", "late"),
            frame_format=FORMAT,
            encoders={"probe": encoder_record("probe", EncoderOptions(), FORMAT)},
            features=(FEATURE,),
            familiarity=(FEATURE,),
            window=WINDOW,
            fps=FPS,
            finds_events=finds_events,
        ).model_copy(update=changes)
        metadata = {"config": config.model_dump(mode="json"), "provenance": {"stage": "fuse"}}
        save_weights(tmp_path / "model.safetensors", tensors, metadata)
        return load_model(tmp_path, device="cpu")

    return build


def assert_shows(probabilities, seconds):
    np.testing.assert_allclose(logit(np.asarray(probabilities)[..., 1]) + ONSET, seconds, atol=0.04)


def store_features(model, video, seconds, timing):
    """Give a model a run in which the cached features of a video are ``seconds``, whatever the video shows."""
    model.adapter.layout = RunLayout(video.parent / "run")
    request = FeatureRequest(footage=recording_footage(str(video)), encoder=model.config.encoders["probe"])
    writer = rows.RowWriter(stored_features(model.adapter.layout, request).path)
    for second in seconds:
        writer.append({FEATURE.name: np.float16([second])})
    writer.finish(feature_attributes([FEATURE], timing))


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
    for branch in (None, "probe"):
        assert model.features(FRAMES[10:38], branch=branch).item() == pytest.approx(2.4, abs=0.08)


def test_unsupported_options_are_refused(clock_model, tmp_path):
    classifier, detector = clock_model(), clock_model(finds_events=True)
    for options in ({"branch": "motion"}, {"layer": "logits"}, {"num_clips": 1}, {"num_crops": 1}):
        with pytest.raises(UserError):
            classifier.features(FRAMES, **options)

    for topic, call in {
        "timeline": lambda: detector.predict(FRAMES[:4]),
        "too few": lambda: detector.features(FRAMES[:1]),
        "window": lambda: detector.stream(FRAMES, window=2),
        "stream": lambda: detector.timeline(list(FRAMES)),
        "--window": lambda: features.Extractor([detector], 4, 2.0, False, "cpu", 1),
        "PyTorch": lambda: detector.export(tmp_path / "export", pytorch=True),
        "backbone": lambda: load_model(tmp_path, backbone="other"),
        "split": lambda: load_model(tmp_path, split=2),
    }.items():
        with pytest.raises(UserError, match=topic):
            call()


@pytest.mark.parametrize(
    ("training", "check", "accepted", "unusual"),
    [
        ({"window": 2.0}, "seconds", [0.7, 5.6], [0.6, 5.7]),
        ({"training_clips": {"seconds": (1, 2, 8)}}, "seconds", [0.7, 11.2], [0.6, 11.3]),
        ({"aspect_ratios": (1.5, 2.0)}, "aspect_ratio", [1.2, 1.7, 2.5], [1.1, 2.6]),
        ({"fps": 9.0}, "fps", [None, 4.5, 60], [4.4]),
        ({"fps": 60.0}, "fps", [7], [6.9]),
    ],
)
def test_only_video_that_differs_greatly_from_training_gets_a_warning(clock_model, training, check, accepted, unusual):
    adapter = clock_model(**training).adapter
    for value in accepted + unusual:
        assert bool(adapter.limits.check(VideoProperties(**{check: value}))) == (value in unusual), value


def test_a_stream_warns_once_about_an_unusual_shape(clock_model, caplog):
    model = clock_model(aspect_ratios=(1.5, 2.0))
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


@pytest.mark.parametrize(("every", "interval"), [(0.1, 0.4), (1.2, 1.2)])
def test_a_detector_streams_the_centers_of_its_steps(clock_model, every, interval, monkeypatch):
    # The stream must outlast the history.
    monkeypatch.setattr(adapters, "_HISTORY_STEPS", 12)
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
    monkeypatch.setattr(adapters, "newest", lambda windows, _: (item for item in windows if item[0] not in (4, 5, 6)))
    with open_stream(FRAMES[:48], FPS) as stream:
        adapter = clock_model(finds_events=True).adapter
        predictions = list(adapter.stream(replace(stream, is_live=True), 0.4))
    assert_shows([predictions[step].probabilities for step in (5, 6, 8)], [3.0, 3.0, 3.4])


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


@pytest.mark.parametrize(("training_fps", "is_reused"), [(6.0, False), (11.0, True), (15.0, False)])
def test_cached_windows_are_reused_only_at_the_rate_of_the_model(clock_model, training_fps, is_reused, tmp_path):
    model = clock_model(finds_events=True, fps=training_fps)
    video = record(tmp_path / "a.mkv", FRAMES[:12])
    store_features(model, video, [4, 4, 4], Timing(FPS, 0, 1.2))
    assert bool(model.timeline(video).events) == is_reused


def test_a_feature_window_that_is_shorter_than_a_frame_still_has_one_frame(clock_model, tmp_path):
    extractor = features.Extractor([clock_model()], 4, 0.02, False, "cpu", 1)
    extractor.write(record(tmp_path / "a.mkv", FRAMES[:20]), tmp_path / "a.npy")
    np.testing.assert_allclose(np.load(tmp_path / "a.npy")[:, 0], [0.25, 0.65, 1.05, 1.45, 1.85], atol=0.04)


def test_features_over_time_come_from_the_centered_window_or_the_nearest_step(clock_model, tmp_path, monkeypatch):
    monkeypatch.setattr(features, "BLOCK_SECONDS", 1)
    extractor = features.Extractor([clock_model(), clock_model(finds_events=True)], 6, None, False, "cpu", 1)
    extractor.write(record(tmp_path / "a.mkv", FRAMES[:54]), tmp_path / "a.npy")
    windows, steps = np.load(tmp_path / "a.npy").T
    np.testing.assert_allclose(windows, [0.55, 0.9, 1.5, 2.1, 2.7, 3.3, 3.9, 4.5, 4.85], atol=0.04)
    np.testing.assert_allclose(steps[1:-1], [1.0, 1.4, 2.2, 2.6, 3.4, 3.8, 4.6], atol=0.04)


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


@pytest.mark.slow
def test_a_second_export_of_a_detector_reuses_the_traced_encoder(clock_model, tmp_path):
    model = clock_model(finds_events=True)
    model.adapter.layout = RunLayout(tmp_path / "run")
    model.adapter.layout.root.mkdir(parents=True)
    assert {"hmm.py", "repeats.py"} < set(model.export(tmp_path / "first"))
    model.model.encoders = None
    model.export(tmp_path / "second")
    assert len(model.adapter.layout.export_log().read_text().splitlines()) == 2

    session = onnxruntime.InferenceSession(tmp_path / "second/model.onnx")
    scores, familiarity = session.run(["scores", "familiarity"], {"probe": FRAMES[30:46, :2, :2]})
    assert_shows(hmm.decode(scores[None], **model.model.hmm), 3.8)
    assert familiarity == pytest.approx(UNFAMILIAR_AFTER - 3.8, abs=0.01)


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
