"""Test the Python API of a trained experiment. An array of frames must give the same results as a video file."""

import dataclasses
import io
import math
import weakref
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
import torch
from known_models import FORMAT, clock_frames, color_meter
from scipy.special import expit, softmax
from small_tree import CLASSES, HEIGHT, WIDTH, frames_of, make_run, training_spec, write_video

from flowdistill import Predictor, load_model
from flowdistill.inference.adapters import ClipAdapter
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.utils.errors import UserError

FRAMES = frames_of(3, 20, HEIGHT, WIDTH)


def trained(root: Path, name: str, modality: str = "rgb", sampling: dict[str, object] | None = None):
    layout = Layout(root)
    spec = training_spec(name, modality)
    if sampling is not None:
        recipe = spec.recipe
        changed = recipe.model_copy(update={"sampling": recipe.sampling.model_copy(update=sampling)})
        spec = spec.model_copy(update={"recipe": changed})
    if modality == "flow":
        kind = Motion(method="farneback", bound=8.0)
        spec = spec.model_copy(update={"motion": "farneback", "motion_kind": kind})
    network = make_run(layout, spec)
    return load_model(name, root, device="cpu"), network


@pytest.fixture(scope="module")
def experiment(tmp_path_factory: pytest.TempPathFactory) -> Predictor:
    return trained(tmp_path_factory.mktemp("output"), "baseline")[0]


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cuda:1", "gpu", torch.device("cpu")])
def test_an_unknown_device_is_refused(tmp_path: Path, device: object) -> None:
    trained(tmp_path / "output", "baseline")
    with pytest.raises(UserError, match="'auto', 'cpu' or 'cuda'"):
        load_model("baseline", tmp_path / "output", device=device)  # type: ignore[arg-type]


def test_frames_and_a_video_file_give_the_same_prediction(experiment: Predictor, tmp_path: Path) -> None:
    assert "baseline" in repr(experiment) and isinstance(experiment.model, torch.nn.Module)
    write_video(FRAMES, 25.0, tmp_path / "x.mkv")
    from_frames = experiment.predict(FRAMES, num_clips=2)
    from_file = experiment.predict(tmp_path / "x.mkv", num_clips=2)
    np.testing.assert_array_equal(from_frames.probabilities, from_file.probabilities)
    assert from_frames.classes == CLASSES and from_frames.num_frames == 20 and from_frames.num_clips == 2
    assert from_frames.probabilities.sum() == pytest.approx(1)
    content = (tmp_path / "x.mkv").read_bytes()
    for video in (content, io.BytesIO(content)):
        np.testing.assert_array_equal(experiment.predict(video, num_clips=2).probabilities, from_file.probabilities)
    with pytest.raises(UserError, match=r"^the video: not a video"):
        experiment.predict(b"<html>not found</html>")


@pytest.mark.slow
def test_features_are_the_activations_of_the_center_crop(tmp_path: Path) -> None:
    experiment, network = trained(tmp_path / "output", "baseline")
    actual = experiment.features(FRAMES, layer="logits", num_clips=3)
    assert actual.shape == (3, len(CLASSES)) and actual.dtype == torch.float32
    # The frames already have the recipe's short side, so a clip is a plain crop, apart from JPEG artifacts.
    top, left = round((HEIGHT - 32) / 2), round((WIDTH - 32) / 2)
    cut = torch.from_numpy(FRAMES[:8, top : top + 32, left : left + 32]).permute(3, 0, 1, 2)[None] / 127.5 - 1
    with torch.no_grad():
        expected = network(cut)
    torch.testing.assert_close(actual[:1], expected, atol=0.1 * float(expected.abs().max()), rtol=0)
    endpoint = experiment.model.endpoints[2]
    assert experiment.features(FRAMES, layer=endpoint, num_clips=1).shape[:1] == (1,)
    assert experiment.features(FRAMES, layer=endpoint).ndim == 5
    last = experiment.features(FRAMES, layer=experiment.model.endpoints[-2], num_clips=2)
    torch.testing.assert_close(experiment.features(FRAMES, num_clips=2), last.mean(dim=(0, 2, 3, 4)))


@pytest.mark.slow
def test_an_array_of_frames_is_sampled_according_to_its_frame_rate(tmp_path: Path) -> None:
    experiment, network = trained(tmp_path / "output", "baseline", sampling={"fps": 10.0})

    def expected(frames: list[int]) -> torch.Tensor:
        top, left = round((HEIGHT - 32) / 2), round((WIDTH - 32) / 2)
        cut = torch.from_numpy(FRAMES[frames, top : top + 32, left : left + 32]).permute(3, 0, 1, 2)[None] / 127.5 - 1
        with torch.no_grad():
            return network(cut)

    # A clip has 8 frames at 10 fps: every second frame of a 20 fps array, or every frame if no rate is given.
    for rate, frames in ((20.0, [*range(2, 18, 2)]), (None, [*range(6, 14)])):
        actual = experiment.features(FRAMES, layer="logits", fps=rate, num_clips=1)
        tolerance = 0.1 * float(actual.abs().max())
        torch.testing.assert_close(actual, expected(frames), atol=tolerance, rtol=0)
    write_video(FRAMES, 20.0, tmp_path / "x.mkv")
    from_file = experiment.predict(tmp_path / "x.mkv", num_clips=2)
    from_frames = experiment.predict(FRAMES, num_clips=2, fps=20.0)
    np.testing.assert_array_equal(from_frames.probabilities, from_file.probabilities)


@pytest.mark.slow
def test_flow_is_computed_for_a_flow_network(tmp_path: Path) -> None:
    experiment, _ = trained(tmp_path / "output", "teacher", "flow")
    # Flow is computed on the device that the caller chose for the network.
    assert experiment.adapter.trained.device.type == "cpu"
    moving = experiment.features(FRAMES, layer="logits")
    still = experiment.features(np.repeat(FRAMES[:1], 20, axis=0), layer="logits")
    assert not torch.equal(moving, still)


@pytest.mark.parametrize("modality", ["rgb", "flow"])
def test_each_window_of_a_stream_equals_a_prediction_on_its_frames(tmp_path: Path, modality: str) -> None:
    # The names seed the weights. These ones give networks whose probabilities are not saturated.
    experiment, _ = trained(tmp_path / "output", {"rgb": "b", "flow": "t"}[modality], modality)
    actual = list(experiment.stream(iter(FRAMES), every=6 / 25))
    # Each clip has 8 frames.
    assert [one.second for one in actual] == [8 / 25, 14 / 25, 20 / 25] and actual[0].num_frames == 8
    for one in actual:
        end = round(25 * one.second)
        alone = experiment.predict(FRAMES[end - 8 : end])
        np.testing.assert_array_equal(one.probabilities, alone.probabilities)
    assert np.ptp([one.probabilities for one in actual], axis=0).max() > 0.01
    # A short stream is evaluated at its end.
    (short,) = experiment.stream(iter(FRAMES[:3]))
    assert (short.second, short.num_frames) == (3 / 25, 3)
    assert [one.num_frames for one in experiment.stream(FRAMES, window=12 / 25, every=1)] == [12, 12]


def test_a_stream_releases_past_frames(experiment: Predictor) -> None:
    alive: list[weakref.ref[np.ndarray]] = []

    def camera() -> Iterator[np.ndarray]:
        for _ in range(200):
            frame = np.full((HEIGHT, WIDTH, 3), 7, dtype=np.uint8)
            alive.append(weakref.ref(frame))
            yield frame
            assert sum(one() is not None for one in alive) <= 3

    assert len(list(experiment.stream(camera(), every=4))) == 3


def test_a_stream_is_resampled_to_the_training_frame_rate(experiment: Predictor) -> None:
    config = experiment.config.model_copy(update={"frame_format": FrameFormat(short_side=HEIGHT, fps=5.0)})
    slow = Predictor(ClipAdapter(dataclasses.replace(experiment.adapter.trained, config=config)))
    # Eight frames at 5 fps are every second frame of the first sixteen at 10 fps.
    first = next(slow.stream(FRAMES, fps=10.0))
    expected = next(experiment.stream(FRAMES[0::2]))
    assert first.second == 1.6
    np.testing.assert_allclose(first.probabilities, expected.probabilities, atol=0.05)


def test_invalid_stream_arguments_and_frames_are_refused(experiment: Predictor) -> None:
    for words, message in (
        ({"every": 0}, "every"),
        ({"window": 0}, "window"),
        ({"num_clips": 0}, "num_clips"),
        ({"fps": 0}, "fps"),
    ):
        with pytest.raises(UserError, match=message):
            experiment.stream(FRAMES, **words)
    with pytest.raises(UserError, match=r"float64 \(40, 52, 3\)"):
        next(experiment.stream(FRAMES / 255))
    with pytest.raises(UserError, match="frame 1"):
        next(experiment.stream([FRAMES[0], FRAMES[1][:20]]))


def test_a_model_loads_from_a_weights_file_alone(experiment: Predictor, tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").write_bytes(experiment.path.read_bytes())
    again = load_model(tmp_path)
    assert again.classes == experiment.classes
    with pytest.raises(UserError, match=r"absent\.safetensors is missing"):
        load_model(tmp_path / "absent.safetensors")
    (tmp_path / "d3d.pt").touch()
    with pytest.raises(UserError, match=r"d3d\.pt .* weights import SOURCE FILE"):
        load_model(tmp_path / "d3d.pt")


@pytest.mark.slow
def test_a_standalone_weights_file_resamples_video_to_its_training_frame_rate(tmp_path: Path) -> None:
    trained(tmp_path / "output", "baseline")
    (weights,) = (tmp_path / "output").rglob("weights.safetensors")
    write_video(FRAMES, 10.0, tmp_path / "x.mkv")
    tensors, metadata = load_weights(weights)
    for fps, num_frames in {None: len(FRAMES), 5.0: len(FRAMES) // 2}.items():
        metadata["config"]["frame_format"]["fps"] = fps
        save_weights(tmp_path / "mine.safetensors", tensors, metadata)
        predictor = load_model(tmp_path / "mine.safetensors", tmp_path / "elsewhere", device="cpu")
        assert predictor.predict(tmp_path / "x.mkv", num_clips=1).num_frames == num_frames


def test_invalid_videos_and_arguments_are_refused(experiment: Predictor) -> None:
    for words in ({"num_clips": 0}, {"num_clips": "all"}, {"num_crops": 2}):
        with pytest.raises(UserError, match="num_clips"):
            experiment.predict(FRAMES, **words)
    with pytest.raises(UserError, match="fps"):
        experiment.predict(FRAMES, fps=0)
    with pytest.raises(UserError, match="list"):
        experiment.predict(list(FRAMES))
    with pytest.raises(UserError, match=r"float64"):
        experiment.predict(FRAMES / 255)
    with pytest.raises(UserError, match="fps"):
        experiment.predict("video.mp4", fps=30)
    with pytest.raises(UserError, match="no such file"):
        experiment.predict("absent.mp4")
    with pytest.raises(UserError, match="Mixed_9z"):
        experiment.features(FRAMES, layer="Mixed_9z")


def test_features_and_probabilities_are_averaged_over_the_clips() -> None:
    colors = np.uint8([[200, 60, 120], [40, 90, 220]])
    frames = np.tile(colors[:, None, None], (1, 32, 48, 1)).repeat(4, axis=0)
    logits = colors / 127.5 - 1
    meter = color_meter()
    np.testing.assert_allclose(meter.features(frames, layer="logits", num_clips=2), logits, atol=0.02)
    np.testing.assert_allclose(meter.features(frames, num_clips=2), logits.mean(axis=0), atol=0.02)
    for multi_label, expected in {False: softmax(logits, axis=1), True: expit(logits)}.items():
        prediction = color_meter(multi_label=multi_label).predict(frames, num_clips=2)
        np.testing.assert_allclose(prediction.probabilities, expected.mean(axis=0), atol=0.005)


def test_a_model_without_a_protocol_takes_ten_clips_except_for_gradcam() -> None:
    meter, frames = color_meter(), clock_frames(20)
    assert meter.predict(frames).num_clips == 10
    assert len(meter.features(frames, layer="logits")) == 10
    assert len(meter.gradcam(frames).maps) == 1
    assert next(meter.stream(frames, window=0.6)).num_clips == 10


@pytest.mark.parametrize(
    ("training", "fps"),
    [({}, 25), ({"sampling": {"fps": 8.0}}, 8), ({"frame_format": FrameFormat(fps=6.0)}, 6)],
)
def test_frames_default_to_the_training_frame_rate(training: dict, fps: float) -> None:
    meter = color_meter(**training)
    assert meter.read(FRAMES).fps == fps
    # Windows and intervals are never shorter than one frame.
    predictions = meter.stream(FRAMES[:3], every=0.001, window=0.001)
    assert [fps * prediction.second for prediction in predictions] == pytest.approx([1, 2, 3])


@pytest.mark.parametrize(("fps", "warns"), [(3.7, True), (3.75, False), (60, False)])
def test_a_video_with_less_than_half_the_training_frame_rate_gets_a_warning(fps: float, warns: bool, caplog) -> None:
    resampled = FORMAT.model_copy(update={"fps": 30.0})
    color_meter().read(FRAMES, 0.4)
    color_meter({"spacing": "segments"}, frame_format=resampled).read(FRAMES, fps)
    assert not caplog.records
    color_meter({"stride": 4}, frame_format=resampled).read(FRAMES, fps)
    color_meter({"stride": 4, "fps": 30.0}).read(FRAMES, fps)
    assert len(caplog.records) == 2 * warns


def test_a_flow_probe_returns_the_times_of_the_middle_clip() -> None:
    head = ModelConfig(name="flow_regression", options={"endpoint": "grid8", "decoder": "simple"})
    probe = color_meter(task="flow", head=head, motion=Motion(method="farneback"))
    with pytest.raises(UserError, match="decoder"):
        probe.flow(FRAMES)

    import_module(probe.config.head_settings.aux_head).complete(probe.model, probe.config)
    flow = probe.flow(FRAMES, fps=8)
    assert flow.predicted.shape == flow.reference.shape == (4, 2, 8, 8)
    np.testing.assert_allclose(8 * flow.seconds, [8, 9, 10, 11])


def test_calls_that_the_model_does_not_support_are_refused() -> None:
    for topic, call in {
        "classifier": lambda: color_meter(task=None).predict(FRAMES),
        "num_clips": lambda: color_meter().flow(FRAMES, num_clips=2),
        "flow": lambda: color_meter(modality="flow").predict(FRAMES),
        "window": lambda: next(color_meter({"spacing": "segments"}).stream(FRAMES)),
        "frame 1": lambda: next(color_meter().stream([FRAMES[0, :32], FRAMES[1]])),
    }.items():
        with pytest.raises(UserError, match=topic):
            call()


@pytest.mark.parametrize("value", [-2, math.inf, math.nan])
def test_rates_and_durations_must_be_positive_and_finite(value: float) -> None:
    for name in ("fps", "every", "window"):
        with pytest.raises(UserError, match=name):
            color_meter().stream(FRAMES, **{name: value})


def test_a_wrong_path_is_distinguished_from_an_untrained_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for folder in (Path("empty"), Path("started"), Layout(Path("output")).experiment("started", 1, 0)):
        folder.mkdir(parents=True)
    problems = {"runs/a": "a is missing", "runs/z": "z is missing", "empty": "no model", "started": "1-0", "new": "1-0"}
    for name, problem in problems.items():
        with pytest.raises(UserError, match=problem):
            load_model(name)
    with pytest.raises(UserError, match="seed"):
        load_model("a.safetensors", seed=1)
