"""Compare Grad-CAM with Captum and with its closed form, and test its error messages and overlays."""

import re
from dataclasses import replace
from pathlib import Path

import av
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from captum.attr import LayerGradCam
from known_models import color_meter
from small_networks import noise, small
from small_tree import CLASSES, CROP, HEIGHT, make_run, make_tree, training_spec, write_video

from flowdistill import Predictor, load_model
from flowdistill.__main__ import main
from flowdistill.flow.in_memory import read_video
from flowdistill.inference.adapters import ClipAdapter
from flowdistill.inference.gradcam import class_activation, spatial_layers
from flowdistill.inference.gradcam_figure import gradcam_filmstrip, overlay
from pipeline_lib.config.data import Motion
from pipeline_lib.config.objectives import Distillation, MotionDistillation
from pipeline_lib.models.base import HookedNetwork, StagedNetwork, VideoNetwork
from pipeline_lib.utils.errors import UserError


def frozen(name: str, **options: object) -> tuple[VideoNetwork, torch.Tensor]:
    """Return a frozen network in eval mode, as ``load`` does, and a batch of clips for it."""
    network = small(name, **options).eval().requires_grad_(False)
    # With the initial BatchNorm statistics, the activations shrink until the gradient vanishes.
    for module in network.modules():
        if isinstance(module, torch.nn.BatchNorm3d):
            module.running_var.fill_(1e-2)
    return network, noise(network, height=64, width=64)


def assert_equal_maps(actual: torch.Tensor | None, expected: torch.Tensor) -> None:
    """Assert that two nonzero maps are close, relative to the largest expected value."""
    largest = float(expected.detach().max())
    assert actual is not None and largest > 0
    torch.testing.assert_close(actual / largest, expected.detach() / largest, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(
    ("name", "endpoint"),
    [("s3dg_slim", "Mixed_4c"), ("s3d_paper", "Mixed_5c"), ("r2plus1d_18", "conv3_x"), ("modist_r18", "res4")],
)
def test_gradcam_matches_captum(name: str, endpoint: str) -> None:
    network, clip = frozen(name)
    assert isinstance(network, StagedNetwork)
    actual = class_activation(network, clip, endpoint, 3, "space_time")
    network.requires_grad_(True)
    oracle = LayerGradCam(network, network.stages[endpoint]).attribute(clip, 3, relu_attributions=True)
    assert_equal_maps(actual, oracle[:, 0])


@pytest.mark.parametrize("over", ["space", "space_time"])
def test_gradcam_equals_cam_for_average_pooling_and_a_linear_classifier(over: str) -> None:
    network, clip = frozen("r3d_18")
    last = network.endpoints[-2]
    with torch.no_grad():
        activation = network.forward_features(clip, [last])[last]
    weights = network.head.fc.weight[2]
    expected = F.relu(torch.einsum("c,bcthw->bthw", weights, activation)) / activation[0, 0].numel()
    actual = class_activation(network, clip, last, 2, over)
    assert_equal_maps(actual, expected)


def test_each_time_step_has_its_own_channel_weights() -> None:
    network, clip = frozen("s3dg_slim")
    endpoint = "Mixed_4c"
    actual = class_activation(network, clip, endpoint, 1, "space")
    # Recompute the gradient with plain autograd as an independent reference.
    kept: list[torch.Tensor] = []
    handle = network.stages[endpoint].register_forward_hook(lambda _module, _inputs, output: kept.append(output))
    logits = network(clip.requires_grad_())
    handle.remove()
    (gradient,) = torch.autograd.grad(logits[:, 1].sum(), kept[0])
    assert_equal_maps(actual, F.relu((gradient.mean((3, 4), keepdim=True) * kept[0]).sum(1)))
    alike = class_activation(network, clip, endpoint, 1, "space_time")
    assert actual is not None and alike is not None
    assert not torch.allclose(actual / actual.max(), alike / alike.max(), rtol=0.01)


@pytest.mark.parametrize(
    ("name", "endpoint"), [("torchvision/swin3d_t", "features.2"), ("torchvision/mvit_v2_s", "blocks.1")]
)
def test_transformer_tokens_are_reshaped_to_a_map(name: str, endpoint: str) -> None:
    network, clip = frozen(name)
    assert isinstance(network, HookedNetwork)
    actual = class_activation(network, clip, endpoint, 0, "space_time")
    kept: list[torch.Tensor] = []
    module = network.body.get_submodule(endpoint)
    handle = module.register_forward_hook(lambda _module, _inputs, output: kept.append(output))
    logits = network(clip.requires_grad_())
    handle.remove()
    raw, grid = kept[0] if isinstance(kept[0], tuple) else (kept[0], None)
    (gradient,) = torch.autograd.grad(logits[:, 0].sum(), raw)
    if grid is not None:
        # Drop the class token. The remaining tokens are in grid order.
        raw, gradient = (one[:, 1:].unflatten(1, grid) for one in (raw, gradient))
    assert_equal_maps(actual, F.relu((gradient.mean((1, 2, 3), keepdim=True) * raw).sum(-1)))


def test_a_layer_without_spatial_gradients_has_no_map() -> None:
    network, clip = frozen("torchvision/mvit_v2_s")
    # The classifier reads only the class token of the last block.
    assert class_activation(network, clip, network.endpoints[-2], 0, "space") is None


@pytest.mark.slow
def test_every_model_family_has_spatial_endpoints() -> None:
    for name in ("s3dg_slim", "r2d_18", "r2plus1d_18", "modist_r18", "s3dg_predicted_flow", "torchvision/swin3d_t"):
        network, clip = frozen(name)
        spatial = spatial_layers(network, clip.shape[2], 64)
        assert spatial and "logits" not in spatial
        assert class_activation(network, clip, [*spatial][-1], 0, "space") is not None, name


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build an output root with an RGB network and a flow network."""
    layout = make_tree(tmp_path_factory.mktemp("gradcam") / "output")
    make_run(layout, training_spec("student"))
    kind = Motion(method="farneback", bound=8.0)
    flow = training_spec("teacher", "flow")
    make_run(layout, flow.model_copy(update={"motion": "farneback", "motion_kind": kind}))
    return layout.root


@pytest.fixture(scope="module")
def video(media: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write the first second of a real clip as a small lossless video."""
    path = tmp_path_factory.mktemp("video") / "x.mkv"
    write_video(read_video(media / "clips/abseiling.mp4", HEIGHT, 24)[0], 24.0, path)
    return path


@pytest.mark.slow
@pytest.mark.media
def test_gradcam_returns_maps_with_the_matching_input_frames(root: Path, video: Path) -> None:
    student = load_model("student", root, device="cpu")
    actual = student.gradcam(video, "air drumming", "Mixed_3c", num_clips=2)
    assert actual.maps.shape == (2, 8, CROP, CROP) and actual.maps.dtype == np.float32
    assert actual.frames.shape == (2, 8, CROP, CROP, 3) and actual.maps.min() >= 0
    assert actual.heatmaps.max() == 1 and actual.class_name == CLASSES[1]
    # The returned frames are the network's input, so they reproduce the activation map.
    clip = torch.from_numpy(actual.frames).permute(0, 4, 1, 2, 3).float() / 127.5 - 1
    coarse = class_activation(student.adapter.trained.network, clip, "Mixed_3c", 1, "space")
    expected = F.interpolate(coarse[:, None], (8, CROP, CROP), mode="trilinear")[:, 0]
    assert_equal_maps(torch.from_numpy(actual.maps), expected)
    # The clips are the first and the last 8 of 24 frames.
    np.testing.assert_allclose(actual.seconds * 24, [range(8), range(16, 24)], atol=1e-6)
    student_maps = student.gradcam(video)
    # Mixed_3c is the deepest endpoint with at least 4×4 positions for a 32-pixel input.
    assert (student_maps.class_name, student_maps.probability) == student.predict(video, num_clips=1).topk(1)[0]
    assert student_maps.endpoint == "Mixed_3c"


@pytest.mark.slow
@pytest.mark.media
def test_images_and_videos_compare_two_networks(
    root: Path, video: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = [
        "visualize",
        "gradcam",
        "student",
        str(video),
        "--compare-to",
        "teacher",
        "--root",
        str(root),
    ]
    command += ["--device", "cpu", "--cores", "1"]
    command += ["--endpoint", "Mixed_3c", "--class", "air drumming", "--num-columns", "3"]
    assert main([*command, "--output", str(tmp_path / "cam.png")]) == 0
    output = capsys.readouterr().out
    assert "student at Mixed_3c: air drumming (" in output and "teacher at Mixed_3c: air drumming (" in output
    networks = [load_model(name, root, device="cpu") for name in ("student", "teacher")]
    cams = [network.gradcam(video, "air drumming", "Mixed_3c") for network in networks]
    # The Python API writes a byte-identical image.
    for name in ("again.png", "cam.svg", "cam.mp4"):
        gradcam_filmstrip(cams).write(tmp_path / name, 3)
    assert (tmp_path / "cam.png").read_bytes() == (tmp_path / "again.png").read_bytes()
    text = (tmp_path / "cam.svg").read_text(encoding="utf-8")
    for words in ("student, Mixed_3c", "teacher, Mixed_3c", "air drumming", "Grad-CAM"):
        assert words in text
    # There are three columns, with one row for the frames and one for each network.
    assert len(re.findall(r"<image", text)) == 9 + 1
    with av.open(str(tmp_path / "cam.mp4")) as container:
        frames = [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]
    assert len(frames) == 8 and frames[0].shape[1] > 2 * frames[0].shape[0]


def test_overlay_luminance_increases_with_the_activation() -> None:
    frame = np.full((4, 6, 3), (250, 10, 60), dtype=np.uint8)
    heatmap = np.linspace(0, 1, 24, dtype=np.float32).reshape(4, 6)
    shown = overlay(frame, heatmap).reshape(-1, 3).astype(float)
    # The order survives grayscale printing, measured as ITU-R BT.601 luminance.
    assert (np.diff(shown @ (0.299, 0.587, 0.114)) > 0).all()


@pytest.mark.slow
@pytest.mark.media
def test_invalid_classes_endpoints_and_untrained_classifiers_are_refused(root: Path, video: Path) -> None:
    student = load_model("student", root, device="cpu")
    refused = {
        ("juggling", None): "student.*juggling",
        (None, "logits"): "logits",
        (
            None,
            "Mixed_5c",
        ): r"Mixed_5c.*32×32.*Conv2d_1a_7x7, .*Mixed_4f",
        (None, "Mixed_9z"): "Mixed_9z",
    }
    for (name, endpoint), pattern in refused.items():
        with pytest.raises(UserError, match=pattern):
            student.gradcam(video, name, endpoint)
    # The second objective has a classifier, but never trains it.
    for objective in (MotionDistillation(), Distillation(endpoint="Mixed_4f", ce_weight=0.0)):
        config = student.adapter.trained.config.model_copy(update={"task": objective.task})
        pretrained = Predictor(ClipAdapter(replace(student.adapter.trained, config=config)))
        with pytest.raises(UserError, match=r"student.*classifier"):
            pretrained.gradcam(video)


def test_a_wrong_option_is_refused_before_anything_is_loaded(capsys: pytest.CaptureFixture[str]) -> None:
    for options, pattern in ((["--output", "x.gif"], "--output x.gif"), (["--clips", "0"], "--clips 0")):
        out = [] if "--output" in options else ["--output", "x.png"]
        assert main(["visualize", "gradcam", "student", "absent.mp4", *out, *options]) == 2
        assert pattern in capsys.readouterr().err


def colored_patches() -> np.ndarray:
    """Render 12 dark frames with a large green patch at the top left and a small blue one at the bottom right."""
    frames = np.full((12, 32, 32, 3), 100, np.uint8)
    frames[:, :16, :24, 1] = 255
    frames[:, 16:, 16:, 2] = 255
    return frames


@pytest.mark.parametrize(
    ("class_name", "endpoint", "label", "corners"),
    [(None, None, 1, [[1, 0], [0, 0]]), ("blue", "grid2", 2, [[0, 0], [0, 1]])],
)
@pytest.mark.parametrize("multi_label", [False, True])
def test_the_map_highlights_the_color_of_its_class(class_name, endpoint, label, corners, multi_label) -> None:
    meter = color_meter(multi_label=multi_label)
    frames = colored_patches()
    frames[6:] = 100
    cam = meter.gradcam(frames, class_name, endpoint, num_clips=2, fps=8)
    assert (cam.class_name, cam.endpoint) == (meter.classes[label], endpoint or "grid4")
    assert cam.probability == pytest.approx(meter.predict(frames, num_clips=2).probabilities[label])
    np.testing.assert_allclose(8 * cam.seconds, [range(4), range(8, 12)])

    assert cam.maps.shape == cam.frames.shape[:-1] == (2, 4, 32, 32)
    np.testing.assert_allclose(cam.heatmaps[0, :, ::31, ::31], [corners] * 4, atol=0.05)
    assert not cam.heatmaps[1].any() and cam.heatmaps[0, 0, 15:17].mean(axis=0).max() == pytest.approx(0.5, abs=0.05)


def test_an_absent_class_has_an_empty_map_and_padding_has_no_time() -> None:
    cam = color_meter({"pad_mode": "pad"}).gradcam(np.zeros((3, 32, 32, 3), np.uint8), "red", fps=8)
    assert not cam.heatmaps[:, :3].any()
    np.testing.assert_array_equal(8 * cam.seconds, [[0, 1, 2, np.nan]])


def test_a_clip_without_gradients_has_an_empty_map_unless_all_clips_lack_them() -> None:
    meter = color_meter()
    meter.model.stages["grid1"].register_forward_hook(lambda _, __, colors: colors.relu())
    frames = colored_patches()
    frames[6:] = 100
    assert meter.gradcam(frames, "green", num_clips=2).maps.any(axis=(1, 2, 3)).tolist() == [True, False]
    with pytest.raises(UserError, match="grid4, grid8"):
        meter.gradcam(frames, "red")


def test_an_unsuitable_class_layer_or_task_is_refused() -> None:
    for options, topic in (({"class_name": "gren"}, "green"), ({"endpoint": "grid1"}, "position.*grid8, grid4, grid2")):
        with pytest.raises(UserError, match=topic):
            color_meter().gradcam(colored_patches(), **options)
    with pytest.raises(UserError, match="classifier"):
        color_meter(task=None).gradcam(colored_patches())
