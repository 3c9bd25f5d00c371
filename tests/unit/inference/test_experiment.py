"""A trained experiment in Python: frames give what a file of these frames gives."""

import dataclasses
import io
import weakref
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from small_tree import CLASSES, HEIGHT, WIDTH, frames_of, make_run, make_tree, training_spec, write_video

from pipeline_lib import Predictor, load_model
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.inference.adapters import ClipAdapter
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.utils.errors import UserError

FRAMES = frames_of(3, 20, HEIGHT, WIDTH)


def trained(root: Path, name: str, modality: str = "rgb", sampling: dict[str, object] | None = None):
    layout = make_tree(root)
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


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cuda:1", "gpu", torch.device("cpu")])
def test_a_device_is_not_silently_taken_for_another(tmp_path: Path, device: object) -> None:
    trained(tmp_path / "output", "baseline")
    with pytest.raises(UserError, match="'auto', 'cpu' or 'cuda'"):
        load_model("baseline", tmp_path / "output", device=device)  # type: ignore[arg-type]


def test_frames_and_a_file_of_them_are_seen_alike(tmp_path: Path) -> None:
    experiment, _ = trained(tmp_path / "output", "baseline")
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
def test_features_are_the_networks_activations_of_the_center(tmp_path: Path) -> None:
    experiment, network = trained(tmp_path / "output", "baseline")
    actual = experiment.features(FRAMES, layer="logits", num_clips=3)
    assert actual.shape == (3, len(CLASSES)) and actual.dtype == torch.float32
    # Frames as high as the recipe's short side: a clip is a plain cut. JPEG changes them a little.
    top, left = round((HEIGHT - 32) / 2), round((WIDTH - 32) / 2)
    cut = torch.from_numpy(FRAMES[:8, top : top + 32, left : left + 32]).permute(3, 0, 1, 2)[None] / 127.5 - 1
    with torch.no_grad():
        expected = network(cut)
    torch.testing.assert_close(actual[:1], expected, atol=0.1 * float(expected.abs().max()), rtol=0)
    endpoint = experiment.model.endpoints[2]
    assert experiment.features(FRAMES, layer=endpoint).shape[:1] == (1,)
    assert experiment.features(FRAMES, layer=endpoint).ndim == 5
    last = experiment.features(FRAMES, layer=experiment.model.endpoints[-2], num_clips=2)
    torch.testing.assert_close(experiment.features(FRAMES, num_clips=2), last.mean(dim=(0, 2, 3, 4)))


@pytest.mark.slow
def test_an_array_of_frames_is_read_at_its_rate(tmp_path: Path) -> None:
    experiment, network = trained(tmp_path / "output", "baseline", sampling={"fps": 10.0})

    def expected(frames: list[int]) -> torch.Tensor:
        top, left = round((HEIGHT - 32) / 2), round((WIDTH - 32) / 2)
        cut = torch.from_numpy(FRAMES[frames, top : top + 32, left : left + 32]).permute(3, 0, 1, 2)[None] / 127.5 - 1
        with torch.no_grad():
            return network(cut)

    # Eight frames a tenth of a second apart: every second frame of 20 a second, every frame of an array of no rate.
    for rate, frames in ((20.0, [*range(2, 18, 2)]), (None, [*range(6, 14)])):
        actual = experiment.features(FRAMES, layer="logits", fps=rate)
        tolerance = 0.1 * float(actual.abs().max())
        torch.testing.assert_close(actual, expected(frames), atol=tolerance, rtol=0)
    write_video(FRAMES, 20.0, tmp_path / "x.mkv")
    from_file = experiment.predict(tmp_path / "x.mkv", num_clips=2)
    from_frames = experiment.predict(FRAMES, num_clips=2, fps=20.0)
    np.testing.assert_array_equal(from_frames.probabilities, from_file.probabilities)


@pytest.mark.slow
def test_a_flow_network_gets_its_flow(tmp_path: Path) -> None:
    experiment, _ = trained(tmp_path / "output", "teacher", "flow")
    # It is made on the device that the caller has chosen for the network.
    assert experiment.adapter.trained.device.type == "cpu"
    moving = experiment.features(FRAMES, layer="logits")
    still = experiment.features(np.repeat(FRAMES[:1], 20, axis=0), layer="logits")
    assert not torch.equal(moving, still)


@pytest.mark.parametrize("modality", ["rgb", "flow"])
def test_a_stream_is_evaluated_window_by_window_as_its_frames_are(tmp_path: Path, modality: str) -> None:
    # Names under which random networks are not sure of one class.
    experiment, _ = trained(tmp_path / "output", {"rgb": "b", "flow": "t"}[modality], modality)
    actual = list(experiment.stream(iter(FRAMES), every=6 / 25))
    # Clips of 8 frames.
    assert [one.second for one in actual] == [8 / 25, 14 / 25, 20 / 25] and actual[0].num_frames == 8
    for one in actual:
        end = round(25 * one.second)
        alone = experiment.predict(FRAMES[end - 8 : end], num_clips=1)
        np.testing.assert_array_equal(one.probabilities, alone.probabilities)
    assert np.ptp([one.probabilities for one in actual], axis=0).max() > 0.01
    # A short stream is evaluated at its end.
    (short,) = experiment.stream(iter(FRAMES[:3]))
    assert (short.second, short.num_frames) == (3 / 25, 3)
    assert [one.num_frames for one in experiment.stream(FRAMES, window=12 / 25)] == [12]


def test_a_stream_keeps_no_frame_that_it_has_left(tmp_path: Path) -> None:
    experiment, _ = trained(tmp_path / "output", "baseline")
    alive: list[weakref.ref[np.ndarray]] = []

    def camera() -> Iterator[np.ndarray]:
        for _ in range(200):
            frame = np.full((HEIGHT, WIDTH, 3), 7, dtype=np.uint8)
            alive.append(weakref.ref(frame))
            yield frame
            assert sum(one() is not None for one in alive) <= 3

    assert len(list(experiment.stream(camera(), every=4))) == 2


def test_a_stream_is_taken_at_the_rate_of_the_trainings_frames(tmp_path: Path) -> None:
    experiment, _ = trained(tmp_path / "output", "baseline")
    config = experiment.config.model_copy(update={"frame_format": FrameFormat(short_side=HEIGHT, fps=5.0)})
    slow = Predictor(ClipAdapter(dataclasses.replace(experiment.adapter.trained, config=config)))
    # Eight frames at 5 a second are the first sixteen at 10, every second of them.
    first = next(slow.stream(FRAMES, fps=10.0))
    expected = next(experiment.stream(FRAMES[0::2]))
    assert first.second == 1.6
    np.testing.assert_allclose(first.probabilities, expected.probabilities, atol=0.05)


def test_a_stream_that_cannot_be_evaluated_is_refused(tmp_path: Path) -> None:
    experiment, _ = trained(tmp_path / "output", "baseline")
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


def test_a_file_of_weights_is_enough(tmp_path: Path) -> None:
    experiment, _ = trained(tmp_path / "output", "baseline")
    (weights,) = (tmp_path / "output").rglob("weights.safetensors")
    alone = weights.rename(tmp_path / "mine.safetensors")
    again = load_model(alone)
    assert again.classes == experiment.classes
    with pytest.raises(UserError, match=r"absent\.safetensors is missing"):
        load_model(tmp_path / "absent.safetensors")
    (tmp_path / "d3d.pt").touch()
    with pytest.raises(UserError, match=r"d3d\.pt .* weights import SOURCE FILE"):
        load_model(tmp_path / "d3d.pt")


@pytest.mark.slow
def test_weights_alone_see_a_video_at_the_rate_of_their_training(tmp_path: Path) -> None:
    trained(tmp_path / "output", "baseline")
    (weights,) = (tmp_path / "output").rglob("weights.safetensors")
    write_video(FRAMES, 10.0, tmp_path / "x.mkv")
    tensors, metadata = load_weights(weights)
    for fps, num_frames in {None: len(FRAMES), 5.0: len(FRAMES) // 2}.items():
        metadata["config"]["frame_format"]["fps"] = fps
        save_weights(tmp_path / "mine.safetensors", tensors, metadata)
        predictor = load_model(tmp_path / "mine.safetensors", tmp_path / "elsewhere", device="cpu")
        assert predictor.predict(tmp_path / "x.mkv", num_clips=1).num_frames == num_frames


def test_what_is_no_video_is_refused(tmp_path: Path) -> None:
    experiment, _ = trained(tmp_path / "output", "baseline")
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
