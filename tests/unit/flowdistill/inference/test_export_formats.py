"""Check that every export format reproduces the loaded model, in a process that cannot import this package."""

import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from known_models import color_meter
from small_networks import SMALL, built
from small_tree import HEIGHT, WIDTH, frames_of, make_run, training_spec, write_video
from tiny_backbones import FAMILIES, tiny_backbone
from torchvision.models.video import SwinTransformer3d

from flowdistill import load_model
from flowdistill.__main__ import main
from flowdistill.inference.native import export_native, run_script
from flowdistill.inference.predictor import Predictor
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config import model_registry
from pipeline_lib.config.data import Motion
from pipeline_lib.config.detection import Detection, JointDetection
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objective_registry import Objective
from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.models.build import build_network
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.utils.errors import UserError

PAIRS = {"spacing": "segments", "frame_offset": 2}
OUTSIDER = """
import atexit, gc, os, re, sys
sys.modules["pipeline_lib"] = sys.modules["flowdistill"] = None
# Scanning torch's objects for cycles, while importing it and again at exit, would take seconds.
gc.set_threshold(50_000)
atexit.register(gc.freeze)
import numpy, torch

torch.set_num_threads(1)
torch.set_grad_enabled(False)
for folder in sys.argv[1:]:
    os.chdir(folder)
    clips = torch.from_numpy(numpy.load("clips.npy"))
    outputs = []
    for block in re.findall(r"```python\\n(.*?)```", open("README.md", encoding="utf-8").read(), re.DOTALL)[1:]:
        names = {}
        exec(block, names)
        if "session" in names:
            outputs.append(names["session"].run(None, {"clip": clips.numpy()})[0])
        elif "classify" in names:
            outputs.append(names["classify"](names["load"](), (clips + 1) / 2))
        else:
            outputs.append(names["model"](clips))
    numpy.save("outputs.npy", numpy.stack(outputs))
"""


def trained(root: Path, name: str, options: dict[str, Any], modality: str = "rgb", **sampling: Any) -> Predictor:
    """Save and load a run whose weights all differ from the initial ones, and from those of the previous call."""
    spec = training_spec("student", modality)
    sampling = {"num_frames": 4, "crop": 32, "short_side": (32, 32)} | sampling
    changes = {
        "model": ModelConfig(name=name, options=options),
        "recipe": spec.recipe.model_copy(update={"sampling": SamplingConfig(**sampling)}),
        "motion_kind": Motion(method="dis"),
    }
    path = Layout(root).weights("student", 1, 0)
    if not path.exists():
        make_run(Layout(root), spec.model_copy(update=changes))
    tensors, metadata = load_weights(path)
    for key, tensor in tensors.items():
        if key.endswith("running_var"):
            tensor.uniform_(0.5, 1.5)
        elif tensor.is_floating_point() and not (name == "hub" and key.startswith("input_")):
            tensor.add_(0.01 * torch.randn_like(tensor))
    save_weights(path, tensors, metadata)
    return load_model(path, device="cpu")


def check_cards(exports: dict[Path, Predictor], num_formats: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run every code block of the model cards, and compare each format with the loaded model."""
    for folder, predictor in exports.items():
        monkeypatch.chdir(folder)
        card = Path("README.md").read_text("utf-8")
        assert "None" not in card
        write_video(frames_of(1, 12, HEIGHT, WIDTH), 25.0, folder / "video.mkv")
        names: dict[str, Any] = {}
        exec(re.findall(r"```python\n(.*?)```", card, re.DOTALL)[0].replace(".mp4", ".mkv"), names)
        assert names["model"].digest == predictor.digest

        shape = map(int, re.findall(r"shape \(B, ([\d, ]+)\)", card)[0].split(","))
        np.save("clips.npy", torch.rand(3, *shape).numpy() * 2 - 1)

    subprocess.run([sys.executable, "-c", OUTSIDER, *exports], check=True)
    for folder, predictor in exports.items():
        expected = predictor.model(torch.from_numpy(np.load(folder / "clips.npy"))).numpy()
        outputs = np.load(folder / "outputs.npy")
        assert len(outputs) == num_formats, folder
        assert np.abs(outputs - expected).max() < 1e-4 * np.abs(expected).max(), folder


def test_an_export_contains_the_loaded_weights_and_counts_a_pair_as_two_frames(tmp_path):
    loaded = trained(tmp_path, "motion_net_small", {"width": 2}, **PAIRS)
    trained(tmp_path, "motion_net_small", {"width": 2}, **PAIRS)
    loaded.export(tmp_path / "export", pytorch=False)
    assert load_model(tmp_path / "export").digest == loaded.digest
    assert "(B, 3, 8, 32, 32)" in (tmp_path / "export/README.md").read_text("utf-8")


@pytest.mark.slow
def test_an_export_contains_the_loaded_frame_pair_model_even_after_retraining(tmp_path, monkeypatch):
    loaded = trained(tmp_path, "motion_net_small", {"width": 2}, **PAIRS)
    assert trained(tmp_path, "motion_net_small", {"width": 2}, **PAIRS).digest != loaded.digest
    loaded.export(tmp_path / "export")
    check_cards({tmp_path / "export": loaded}, 2, monkeypatch)
    assert np.load("clips.npy").shape == (3, 3, 8, 32, 32)


@pytest.mark.slow
def test_a_failed_export_leaves_the_earlier_one_unchanged(tmp_path):
    folder = tmp_path / "export"
    trained(tmp_path, "motion_net_small", {"width": 2}, **PAIRS).export(folder, onnx=False, pytorch=False)
    before = {path: path.read_bytes() for path in folder.iterdir()}

    later = trained(tmp_path, "motion_net_small", {"width": 2}, **PAIRS)
    # ONNX traces through data-dependent control flow, but torch.export, which runs second, refuses it.
    later.model.head.register_forward_hook(lambda _, __, logits: logits if logits.abs().sum() > 0 else -logits)
    with pytest.raises(UserError, match="--no-pytorch"):
        later.export(folder)
    assert {path: path.read_bytes() for path in folder.iterdir()} == before
    assert "model.onnx" in later.export(folder, pytorch=False)


@pytest.mark.slow
def test_torchvision_loads_exported_torchvision_models(tmp_path, monkeypatch):
    mvit = {"depths": [1, 1], "width": 8, "num_frames": 4, "side": 32}
    swin = {"depths": [1, 1], "width": 8, "num_heads": [1, 2], "window": [2, 4, 4]}
    cases = [("r2plus1d_18", {}, "rgb", 4), ("s3d", {}, "flow", 8), ("mvit_v2_s", mvit, "rgb", 4)]
    exports = {}
    for name, options, modality, num_frames in [*cases, ("swin3d_t", swin, "rgb", 4)]:
        folder = tmp_path / name
        exports[folder] = trained(folder, f"torchvision/{name}", options, modality, num_frames=num_frames)
        assert "torchvision_model" in exports[folder].export(folder, onnx=False)
    check_cards(exports, 2, monkeypatch)


@pytest.mark.slow
def test_timm_and_transformers_load_hub_students(tmp_path, monkeypatch):
    folder = tmp_path / "timm"
    size = {"num_frames": 2, "crop": 224, "short_side": (224, 224)}
    exports = {folder: trained(folder, "hub", {"backbone": "timm/resnet18.a1_in1k"}, **size)}
    assert "timm_model" in exports[folder].export(folder, onnx=False)
    for family in FAMILIES:
        folder = tmp_path / family
        exports[folder] = trained(folder, "hub", {"backbone": tiny_backbone(family, folder / "pretrained")})
        assert "transformers_model" in exports[folder].export(folder, onnx=False)
    check_cards(exports, 2, monkeypatch)


@pytest.mark.slow
def test_a_two_stream_model_that_torchvision_cannot_build_is_still_exported_with_torch_export(tmp_path, monkeypatch):
    predictor = trained(tmp_path, "torchvision/r3d_18", {"width": 4}, "rgb+flow")
    assert "torchvision_model" not in predictor.export(tmp_path / "export")
    check_cards({tmp_path / "export": predictor}, 2, monkeypatch)


def with_head(root: Path, objective: Objective) -> Predictor:
    """Save and load a run that has a detection head or a flow decoder."""
    changes = {
        "model": ModelConfig(name="slow_r50", options={"depth": 18, "width": 4}),
        "motion_kind": Motion(method="dis"),
    }
    spec = training_spec("student", objective=objective).model_copy(update=changes)
    make_run(Layout(root), spec)
    path = Layout(root).weights("student", 1, 0)
    _, metadata = load_weights(path)

    network = build_network(spec.model, 3, "rgb")
    if not objective.has_classifier:
        network.remove_classifier()
    import_module(objective.aux_head).complete(network, InferenceConfig.from_metadata(metadata, path))
    save_weights(path, network.state_dict(), metadata)
    return load_model(path, device="cpu")


@pytest.mark.slow
def test_the_model_card_examples_of_detectors_and_flow_probes_run(tmp_path, monkeypatch):
    objectives = [
        Detection(endpoint="res4"),
        JointDetection(endpoint="res4", image_depth=18, image_width=4, image_init="random"),
        FlowRegression(endpoint="res2", decoder="simple", ce_weight=0.0),
    ]
    exports = {}
    for objective in objectives:
        folder = tmp_path / objective.name
        exports[folder] = with_head(folder, objective)
        exports[folder].export(folder, onnx=False)
    check_cards(exports, 1, monkeypatch)

    # The other detector's command would download a person detector.
    monkeypatch.chdir(tmp_path / "joint_detection")
    (command,) = re.findall(r"```sh\nflowdistill (.*)", Path("README.md").read_text("utf-8"))
    assert main(command.replace(".mp4", ".mkv").split()) == 0
    assert Path("video_boxes.csv").is_file()


@pytest.mark.slow
def test_imported_weights_are_exported_unchanged(tmp_path, monkeypatch):
    original = SwinTransformer3d([2, 4, 4], 4, [1, 1], [1, 1], [1, 2, 2]).state_dict()
    torch.save(original, tmp_path / "swin.pth")
    options = [f"--option={option}" for option in ("width=4", "depths=[1,1]", "num_heads=[1,1]", "window=[1,2,2]")]
    monkeypatch.chdir(tmp_path)
    assert main(["weights", "import", "torchvision/swin3d_t", "swin.pth", *options]) == 0

    predictor = load_model("torchvision/swin3d_t", device="cpu")
    predictor.export("export", onnx=False)
    torch.testing.assert_close(torch.load("export/torchvision_model/weights.pth"), original, rtol=0, atol=0)
    check_cards({tmp_path / "export": predictor}, 2, monkeypatch)


@pytest.mark.slow
def test_torchvision_s3d_pools_a_long_clip_like_the_trained_model(tmp_path):
    predictor = trained(tmp_path, "torchvision/s3d", {}, num_frames=24)
    script = run_script(export_native(predictor.adapter.trained, tmp_path).script)

    clip = torch.rand(1, 3, 24, 32, 32) * torch.linspace(0, 1, 24).view(24, 1, 1)
    with torch.no_grad():
        logits = script["classify"](script["load"](tmp_path), clip)
        torch.testing.assert_close(logits, predictor.model(2 * clip - 1))


def test_the_default_formats_reproduce_the_model_and_their_examples_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    formats = {"model.safetensors", "model.onnx", "model.pt2"}
    assert set(color_meter().export(".")) == {"README.md", "predict.py", "preprocessing", *formats}
    blocks = re.findall(r"```python\n(.*?)```", Path("README.md").read_text("utf-8"), re.DOTALL)
    names = run_script("\n".join(blocks[1:]))

    clips = torch.rand(5, 3, 4, 32, 32)
    for logits in (names["model"](clips), names["session"].run(None, {"clip": clips.numpy()})[0]):
        np.testing.assert_allclose(logits, clips.mean(dim=(2, 3, 4)), atol=1e-5)


def test_a_network_that_its_library_cannot_build_is_exported_with_a_warning(tmp_path, caplog):
    model = ModelConfig(name="torchvision/swin3d_t", options=SMALL[model_registry.SWIN])
    names = color_meter(model=model).export(tmp_path, onnx=False)
    assert "model.pt2" in names and "torchvision_model" not in names and "model.pt2" in caplog.text


@pytest.mark.parametrize(
    ("name", "options", "channels", "has_classifier"),
    [
        ("swin3d_t", SMALL[model_registry.SWIN], 2, True),
        ("swin3d_t", SMALL[model_registry.SWIN], 3, False),
        ("mvit_v2_s", SMALL[model_registry.MVIT], 3, True),
    ],
)
def test_the_torchvision_script_reproduces_the_model_and_its_normalization(
    name, options, channels, has_classifier, tmp_path
):
    torch.manual_seed(0)
    model = ModelConfig(name=f"torchvision/{name}", options=options)
    network = built(model.name, 3, channels, **options)
    normalization = {"input_scale": 2 + torch.rand(channels), "input_shift": torch.rand(channels)}
    network.load_state_dict(network.state_dict() | normalization)
    if not has_classifier:
        network.remove_classifier()
    predictor = color_meter(network=network, model=model, has_classifier=has_classifier)
    script = run_script(export_native(predictor.adapter.trained, tmp_path).script)

    clips = torch.rand(2, channels, 4, 32, 32)
    torch.testing.assert_close(script["classify"](script["load"](tmp_path), clips), network(2 * clips - 1))


@pytest.mark.slow
def test_a_hub_student_is_exported_in_transformers_format(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = ModelConfig(name="hub", options={"backbone": tiny_backbone("vit", tmp_path / "pretrained")})
    predictor = color_meter(network=build_network(model, 3, "rgb"), model=model)
    assert "transformers_model" in predictor.export(tmp_path, onnx=False)

    script = run_script(re.findall(r"```python\n(.*?)```", Path("README.md").read_text("utf-8"), re.DOTALL)[-1])
    clips = torch.rand(2, 3, 4, 32, 32)
    torch.testing.assert_close(script["classify"](script["load"](tmp_path), clips), predictor.model(2 * clips - 1))
