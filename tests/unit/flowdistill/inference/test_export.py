"""Test the export command: safetensors, the model card, and parity between ONNX Runtime and PyTorch."""

import io
import json
import math
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
import torch
from known_models import color_meter
from small_tree import (
    CLASSES,
    HEIGHT,
    WIDTH,
    frames_of,
    make_run,
    make_tree,
    training_spec,
    with_tiny_model,
    write_video,
)

from flowdistill import load_model
from flowdistill.__main__ import main
from flowdistill.inference import export
from flowdistill.inference.export import same_pads, traceable, window_weights
from flowdistill.runs.model_names import locate_network
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objectives import MotionDistillation
from pipeline_lib.models.base import ClipInput
from pipeline_lib.models.build import build_network
from pipeline_lib.models.inception3d import InceptionHead
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.models.layers import PaddedConv3d, PaddedMaxPool3d
from pipeline_lib.utils.errors import UserError


def trained(root: Path, **sampling: object) -> torch.nn.Module:
    """Save a run with all the metadata that the trainer writes, and with one evaluation."""
    layout = Layout(root)
    spec = training_spec("d3d")
    recipe = spec.recipe
    recipe = recipe.model_copy(update={"sampling": recipe.sampling.model_copy(update=sampling)})
    spec = spec.model_copy(update={"recipe": recipe})
    network = make_run(layout, spec)
    metrics = layout.metrics("d3d", "1", "0", "ten_clips")
    metrics.parent.mkdir(parents=True)
    metrics.write_text(json.dumps({"num_videos": 6, "metrics": {"video_top1": 0.75}}))
    return network


@pytest.mark.slow
def test_an_export_contains_the_weights_a_model_card_and_a_verified_onnx_model(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    network = trained(tmp_path)
    assert main(["export", "d3d", "--root", str(tmp_path)]) == 0
    assert "model.onnx" in capsys.readouterr().out
    out = tmp_path / "exports" / "d3d" / "1-0"
    tensors, metadata = load_weights(out / "model.safetensors")
    assert metadata["config"]["classes"] == list(CLASSES)
    assert all(torch.equal(tensor, network.state_dict()[name]) for name, tensor in tensors.items())
    model_card = (out / "README.md").read_text()
    for words in ("s3dg_slim", "pixel / 127.5 − 1", "video_top1 0.75", '"lr": 0.1', *CLASSES):
        assert words in model_card
    session = onnxruntime.InferenceSession(str(out / "model.onnx"), providers=["CPUExecutionProvider"])
    sampling = training_spec("d3d").recipe.sampling
    clip = np.random.default_rng(0).uniform(-1, 1, (3, 3, sampling.num_frames, sampling.crop, sampling.crop))
    clip = clip.astype(np.float32)
    actual = session.run(["logits"], {"clip": clip})[0]
    with torch.no_grad():
        expected = network(torch.from_numpy(clip)).numpy()
    assert actual.shape == (3, len(CLASSES))
    np.testing.assert_allclose(actual, expected, atol=1e-3 * np.abs(expected).max())
    # The time and spatial axes are dynamic too, despite TensorFlow-style padding.
    assert session.get_inputs()[0].shape == ["batch", 3, "frames", "height", "width"]
    for shape in ((1, 3, 5, 45, 50), (2, 3, 21, 64, 39)):
        clip = np.random.default_rng(1).uniform(-1, 1, shape).astype(np.float32)
        with torch.no_grad():
            expected = network(torch.from_numpy(clip)).numpy()
        actual = session.run(["logits"], {"clip": clip})[0]
        np.testing.assert_allclose(actual, expected, atol=1e-3 * np.abs(expected).max())
    _run_the_model_cards_code(out)
    assert main(["export", "d3d", "--root", str(tmp_path), "--no-onnx", "--no-pytorch"]) == 0
    assert not (out / "model.onnx").exists()


def _run_the_model_cards_code(out: Path) -> None:
    blocks = re.findall(r"```python\n(.*?)```", (out / "README.md").read_text(), re.DOTALL)
    assert len(blocks) == 3
    write_video(frames_of(1, 12, HEIGHT, WIDTH), 25.0, out / "video.mkv")
    code = "\n".join(blocks).replace("video.mp4", "video.mkv")
    environment = {"PYTHONPATH": str(Path(__file__).parents[4]), "PATH": str(Path(sys.executable).parent)}
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=out, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert all(name in done.stdout for name in CLASSES) and "(1, 3)" in done.stdout


@pytest.mark.parametrize("size", [1, 2, 3, 6, 7, 8, 13])
def test_the_window_weights_of_a_traced_head_equal_average_pooling(size: int) -> None:
    values = torch.rand(1, 1, size, generator=torch.Generator().manual_seed(size))
    windows = torch.nn.functional.avg_pool1d(values, min(7, size), 1).mean()
    torch.testing.assert_close((values[0, 0] * window_weights(size, 7)).sum(), windows)


@pytest.mark.slow
def test_a_fixed_axis_is_reported_with_the_reason(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    layout = Layout(tmp_path)
    spec = training_spec("r2d")
    model = ModelConfig(name="r2d_18", options={"num_frames": 8, "width": 4})
    spec = spec.model_copy(update={"model": model})
    make_run(layout, spec)
    assert main(["export", "r2d", "--root", str(tmp_path)]) == 0
    assert "8 frames" in capsys.readouterr().err
    out = tmp_path / "exports" / "r2d" / "1-0"
    session = onnxruntime.InferenceSession(str(out / "model.onnx"), providers=["CPUExecutionProvider"])
    assert session.get_inputs()[0].shape == ["batch", 3, 8, "height", "width"]
    assert "exactly 8 frames" in (out / "README.md").read_text()


def test_the_model_card_names_data_and_teacher(tmp_path: Path) -> None:
    layout = make_tree(tmp_path)
    teacher = training_spec("temporal", "flow")
    spec = with_tiny_model(training_spec("student", stage="distill", teacher=teacher))
    make_run(layout, spec)
    weights = layout.weights("student", "1", "0")
    assert main(["export", "student", "--root", str(tmp_path), "--no-onnx", "--no-pytorch"]) == 0
    model_card = (tmp_path / "exports" / "student" / "1-0" / "README.md").read_text()
    digest = read_metadata(weights)["provenance"]["beside"]["manifests/tiny/summary.json"]
    assert f"- Data: `tiny`, 3 classes, manifest `{digest[:16]}`" in model_card
    assert re.search(
        r"^- Teacher: `temporal`.*`s3dg_slim`.*flow.*`tvl1`.*`tiny`.*weight \d+$", model_card, re.MULTILINE
    )


@pytest.mark.slow
def test_the_model_card_of_a_network_without_a_classifier_has_a_working_example(tmp_path: Path) -> None:
    layout = make_tree(tmp_path)
    plain = training_spec("pretrained")
    recipe = plain.recipe.model_copy(update={"sync_bn": True})
    changes = {"objective": MotionDistillation(losses=["visual"]), "recipe": recipe}
    spec = plain.model_copy(update=changes)
    network = build_network(spec.model, 3, "rgb")
    network.remove_classifier()
    make_run(layout, spec)
    weights = layout.weights("pretrained", "1", "0")
    save_weights(weights, network.state_dict(), read_metadata(weights))
    assert main(["export", "pretrained", "--root", str(tmp_path)]) == 0
    out = tmp_path / "exports" / "pretrained" / "1-0"
    model_card = (out / "README.md").read_text()
    assert "no classifier" in model_card
    (call,) = re.findall(r"^print\((model\..*)\)$", model_card, re.MULTILINE)
    actual = load_model(out / "model.safetensors")
    write_video(frames_of(1, 12, HEIGHT, WIDTH), 25.0, tmp_path / "video.mkv")
    assert eval(call.replace("video.mp4", str(tmp_path / "video.mkv")), {"model": actual})[0] > len(CLASSES)


@pytest.mark.slow
def test_the_model_card_needs_no_shards_if_the_weights_record_the_frame_format(tmp_path: Path) -> None:
    trained(tmp_path)
    weights = Layout(tmp_path).weights("d3d", "1", "0")
    tensors, metadata = load_weights(weights)
    frames = FrameFormat(short_side=HEIGHT, fps=8.0)
    metadata["config"]["frame_format"] = frames.model_dump(mode="json")
    save_weights(weights, tensors, metadata)
    assert main(["export", "d3d", "--root", str(tmp_path), "--no-onnx", "--no-pytorch"]) == 0
    model_card = (tmp_path / "exports" / "d3d" / "1-0" / "README.md").read_text()
    assert "8 fps" in model_card and 'load_model("model.safetensors")' in model_card


def test_an_untrained_network_cannot_be_exported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    make_run(Layout(tmp_path), with_tiny_model(training_spec("d3d")))
    assert main(["export", "s3dg_flow", "--root", str(tmp_path)]) == 2
    assert f"{tmp_path}: d3d/1-0" in capsys.readouterr().err


def test_the_error_for_an_ensemble_lists_its_members(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    write_checked_json(layout.metrics("both", 1, 0, "one"), {"metrics": {}, "members": ["rgb/1-0", "flow/1-0"]})
    with pytest.raises(UserError) as caught:
        locate_network("both", layout.root)
    assert "rgb/1-0, flow/1-0" in str(caught.value)


def test_a_weights_only_export_contains_the_weights_and_the_model_card(tmp_path: Path) -> None:
    trained(tmp_path)
    assert (
        main(
            ["export", "d3d", "--root", str(tmp_path), "--output", str(tmp_path / "there"), "--no-onnx", "--no-pytorch"]
        )
        == 0
    )
    assert sorted(path.name for path in (tmp_path / "there").iterdir()) == ["README.md", "model.safetensors"]
    model_card = (tmp_path / "there" / "README.md").read_text()
    assert all(fact in model_card for fact in ("40–40 px", "video_top1 0.75", "0.1.0", "(B, 3, 8, 32, 32)"))


def test_an_export_does_not_overwrite_an_unrelated_readme(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    make_run(Layout(tmp_path), with_tiny_model(training_spec("d3d")))
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "README.md").write_text("my project")
    command = [
        "export",
        "d3d",
        "--root",
        str(tmp_path),
        "--output",
        str(tmp_path / "mine"),
        "--no-onnx",
        "--no-pytorch",
    ]
    assert main(command) == 2 and str(tmp_path / "mine") in capsys.readouterr().err
    assert [path.read_text() for path in (tmp_path / "mine").iterdir()] == ["my project"]


@pytest.mark.slow
def test_the_model_card_describes_random_resized_crops(tmp_path: Path) -> None:
    trained(tmp_path)
    weights = Layout(tmp_path).weights("d3d", "1", "0")
    tensors, metadata = load_weights(weights)
    metadata["specification"]["recipe"]["sampling"] |= {"area": [0.3, 1.0], "aspect": [0.5, 2.0]}
    save_weights(weights, tensors, metadata)
    assert (
        main(
            ["export", "d3d", "--root", str(tmp_path), "--output", str(tmp_path / "there"), "--no-onnx", "--no-pytorch"]
        )
        == 0
    )
    model_card = (tmp_path / "there" / "README.md").read_text()
    assert "30–100 % of a frame" in model_card and "40–40 px" not in model_card


@pytest.mark.slow
def test_the_model_card_describes_frame_sampling_and_resizing(tmp_path: Path) -> None:
    def model_card(name: str, **sampling: object) -> str:
        trained(tmp_path / name, **sampling)
        assert main(["export", "d3d", "--root", str(tmp_path / name), "--no-onnx", "--no-pytorch"]) == 0
        return (tmp_path / name / "exports" / "d3d" / "1-0" / "README.md").read_text()

    plain = model_card("plain")
    assert all(fact in plain for fact in ("8 frames", "stride 1", "looped", "short side"))
    resized = model_card("r", short_side=None, resize=(36, 44), stride=8, fps=30.0, pad_mode="clamp")
    assert all(fact in resized for fact in ("stride 8", "30 fps", "last frame", "36 × 44 px"))
    assert "8 equal segments" in model_card("s", spacing="segments")
    described = read_metadata(Layout(tmp_path / "r").weights("d3d", "1", "0"))["config"]["sampling"]
    taken = {"stride": 8, "fps": 30.0, "pad_mode": "clamp", "spacing": "stride", "resize": [36, 44]}
    assert {key: described[key] for key in taken} == taken and described["short_side"] is None


@pytest.mark.parametrize(("kernel", "stride"), [(1, 1), (1, 2), (2, 2), (3, 1), (3, 2), (7, 2)])
def test_traced_padding_matches_tensorflow_same_padding(kernel: int, stride: int) -> None:
    for size in range(1, 12):
        total = max((math.ceil(size / stride) - 1) * stride + kernel - size, 0)
        assert same_pads([size, 5], [kernel, 1], [stride, 1]) == [0, 0, total // 2, math.ceil(total / 2)]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("padding", ["same", "symmetric"])
def test_traced_layers_are_correct_for_other_input_sizes(padding: str) -> None:
    torch.manual_seed(0)
    clips = torch.randn(2, 3, 6, 10, 17) - 2
    for layer in (
        PaddedConv3d(3, 4, (3, 5, 3), (2, 2, 1), bias=True, padding=padding),
        PaddedMaxPool3d((3, 3, 2), (1, 2, 2), padding),
        InceptionHead(3, 4, dropout=0, temporal_kernel=2),
    ):
        traced = io.BytesIO()
        options = {"input_names": ["clip"], "dynamic_axes": {"clip": [0, 2, 3, 4]}, "opset_version": 17}
        torch.onnx.export(traceable(layer), (torch.zeros(1, 3, 5, 5, 6),), traced, dynamo=False, **options)
        (outputs,) = onnxruntime.InferenceSession(traced.getvalue()).run(None, {"clip": clips.numpy()})
        torch.testing.assert_close(torch.from_numpy(outputs), layer(clips))


@pytest.mark.parametrize(
    ("needs", "baked_axis", "expected"),
    [
        (ClipInput(3), None, ["frames", "height", "width"]),
        (ClipInput(3, num_frames=17), None, [17, "height", "width"]),
        (ClipInput(3, side=32), None, ["frames", 32, 32]),
        (ClipInput(3), 2, [17, "height", "width"]),
        (ClipInput(3), 4, ["frames", 32, 32]),
    ],
)
def test_an_onnx_axis_is_dynamic_only_if_other_sizes_give_correct_results(
    needs, baked_axis, expected, tmp_path
) -> None:
    meter = color_meter({"num_frames": 17})
    meter.model.input = needs
    if baked_axis:
        # Tracing turns a Python integer into a constant.
        meter.model.register_forward_hook(lambda _, inputs, logits: logits / int(inputs[0].shape[baked_axis]))
    meter.export(tmp_path, pytorch=False)

    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    assert session.get_inputs()[0].shape == ["batch", 3, *expected]
    assert session.get_outputs()[0].shape[0] == "batch"
    assert json.loads(session.get_modelmeta().custom_metadata_map["classes"]) == list(meter.classes)
    static = " ".join(line for line in (tmp_path / "README.md").read_text("utf-8").splitlines() if "static" in line)
    assert all((axis in static) != (axis in expected) for axis in ("frames", "height"))


@pytest.mark.parametrize("scale", [1e-3, 1e3])
def test_exported_outputs_are_compared_relative_to_the_largest_one(scale: float) -> None:
    expected = scale * np.array([0.0, -4.0])
    export._check_outputs(expected + 1e-3 * scale, expected, "ONNX")
    for error in (0.1 * scale, np.nan):
        with pytest.raises(UserError, match="ONNX"):
            export._check_outputs(expected - [error, 0], expected, "ONNX")


def test_a_new_export_removes_the_formats_of_the_old_one_but_no_other_files(tmp_path: Path) -> None:
    folder = tmp_path / "exports/meter"
    color_meter().export(folder, onnx=False, pytorch=False)
    (folder / "timm_model").mkdir()
    for name in ("timm_model/config.json", "model.onnx", "notes.txt"):
        (folder / name).touch()
    names = color_meter().export(folder, onnx=False, pytorch=False)
    assert {path.name for path in folder.iterdir()} == {*names, "notes.txt"}

    (folder / "README.md").unlink()
    with pytest.raises(UserError, match=r"model\.safetensors"):
        color_meter().export(folder)
