"""Test that the authors' released checkpoints are imported directly."""

import base64
import hashlib
import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from loopback_server import Resource, loopback_server
from packed_set import make_packed_set, tiny_teacher, tiny_training
from released_checkpoints import save_tensorflow, tensorflow_variables
from small_networks import built, weights_of

from flowdistill import load_model
from flowdistill.__main__ import main
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.config.experiments import checkpoint_file
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.io import load_weights
from pipeline_lib.models.pretrained.importer import (
    classes,
    convert,
    convert_file,
    find_published_model,
    import_checkpoint,
    read_checkpoint,
)
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.training.train import train
from pipeline_lib.utils.errors import UserError

# The index that TensorFlow 2.22.0 (tf.compat.v1.train.Saver) wrote for VARIABLES. The data file is their raw bytes.
INDEX = (
    "AAAGCAEaAggBAAsLZ2xvYmFsX3N0ZXAICRIAKAg1yR7agwAPEW5ldC9jb252L2JpYXNlcwgBEgQSAggEIAgoEDWTjesyCQcid2VpZ2h0cwgBEhQS"
    "AggBEgIIBRICCAUSAggCEgIIBCAYKKAGNTLaMkcAAAAAAQAAAACvf08vAAAAAAEAAAAAwPKhsAABAm8AeQAAAAABAAAAAHVSMdt+CIsBDgAAAAAA"
    "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAV/uAiyR1R9s="
)
VARIABLES = {
    "global_step": np.array(140_000, np.int64),
    "net/conv/biases": np.arange(4, dtype=np.float32),
    "net/conv/weights": np.arange(200, dtype=np.float32).reshape(1, 5, 5, 2, 4),
}
NARROW = {"depth_multiplier": 0.0625, "min_depth": 4}


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    (tmp_path / "model.ckpt.index").write_bytes(base64.b64decode(INDEX))
    (tmp_path / "model.ckpt.data-00000-of-00001").write_bytes(b"".join(array.tobytes() for array in VARIABLES.values()))
    return tmp_path


def fingerprint(variables: dict[str, Any]) -> str:
    """Hash names and shapes. The expected values in this file were computed from the publishers' files or code."""
    listing = "".join(f"{name} {tuple(value.shape)}\n" for name, value in sorted(variables.items()))
    return hashlib.sha256(listing.encode()).hexdigest()[:16]


def random_weights(model: str, num_classes: int, in_channels: int = 3, **options: Any) -> dict[str, torch.Tensor]:
    with torch.device("meta"):
        network = built(model, num_classes, in_channels, **options)
    return {name: torch.rand(tensor.shape) / tensor[0].numel() for name, tensor in weights_of(network).items()}


def assert_imported(state: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> None:
    assert all(torch.equal(state[name], tensor) for name, tensor in expected.items())
    assert (state["input_scale"] == 1).all() and (state["input_shift"] == 0).all()


@pytest.mark.parametrize("name", ["", "model.ckpt", "model.ckpt.index", "model.ckpt.data-00000-of-00001"])
def test_a_tensorflow_checkpoint_is_read_from_any_of_its_paths(checkpoint: Path, name: str) -> None:
    tensors = read_checkpoint(checkpoint_file(checkpoint / name))
    assert tensors.keys() == VARIABLES.keys()
    assert all(np.array_equal(tensors[key].numpy(), array) for key, array in VARIABLES.items())


@pytest.mark.parametrize("name", ["model.ckpt.index", "model.ckpt.data-00000-of-00001"])
def test_a_truncated_file_is_named(checkpoint: Path, name: str) -> None:
    (checkpoint / name).write_bytes((checkpoint / name).read_bytes()[:-1])
    with pytest.raises(UserError, match=name):
        read_checkpoint(checkpoint_file(checkpoint))


@pytest.mark.parametrize("name", ["model.ckpt.index", "model.ckpt.data-00000-of-00001"])
def test_no_changed_byte_gives_other_tensors(checkpoint: Path, name: str) -> None:
    content = (checkpoint / name).read_bytes()
    for position in range(len(content)):
        changed = bytearray(content)
        changed[position] ^= 1 << position % 8
        (checkpoint / name).write_bytes(changed)
        try:
            tensors = read_checkpoint(checkpoint_file(checkpoint))
        except UserError as error:
            assert name in str(error)
        else:
            # Only bytes that are never read may change, such as the padding of the footer.
            assert name.endswith(".index") and tensors.keys() == VARIABLES.keys()
            assert all(np.array_equal(tensors[key].numpy(), array) for key, array in VARIABLES.items())


@pytest.mark.parametrize("name", ["", "model.ckpt", "model.ckpt.index", "model.ckpt.data-00000-of-00001"])
def test_init_from_takes_every_path_that_the_importer_takes(name: str, planned: Any, tmp_path: Path) -> None:
    expected = random_weights("s3dg_slim", 4, **NARROW)
    folder = save_tensorflow(tmp_path / "ckpt", tensorflow_variables(expected))
    state, _ = convert_file(folder / name, ModelConfig(name="s3dg_slim", options=NARROW))
    assert_imported(state, expected)

    def first_weights(path: Path) -> str:
        plan = planned({"experiments": {"baseline_demo": {"init_from": str(path)}}})
        return plan.replicate("baseline_demo").first_weights

    other = save_tensorflow(tmp_path / "other", tensorflow_variables(random_weights("s3dg_slim", 4, **NARROW)))
    assert first_weights(folder / name) == first_weights(folder) != first_weights(other / name)


def test_every_published_video_model_records_its_input_and_protocol() -> None:
    for source in SOURCES.values():
        config = source.config()
        assert source.two_dimensional or (config.sampling and config.protocol), source.about
        if source.flow_weights:
            flow = SOURCES[source.flow_weights]
            assert (flow.modality, flow.model, flow.clip) == ("flow", source.model, source.clip)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "scope", "num_classes", "in_channels", "released"),
    [
        ("rgb_imagenet", "RGB/inception_i3d/", 400, 3, "6b69d09999f038da"),
        ("flow_imagenet", "Flow/inception_i3d/", 400, 2, "cf532a28237fe39e"),
        ("rgb_scratch_kin600", "", 600, 3, "4a348b9bcf3abf66"),
    ],
)
def test_deepminds_i3d_is_downloaded_and_imported(
    name: str,
    scope: str,
    num_classes: int,
    in_channels: int,
    released: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    expected = random_weights("i3d", num_classes, in_channels)
    variables = tensorflow_variables(expected, scope)
    if not scope:
        variables |= {
            f"{key}/Momentum": np.zeros_like(value) for key, value in variables.items() if "moving" not in key
        }
    assert fingerprint(variables) == released
    files = {
        f"/{name}/{file.name}": Resource(file.read_bytes())
        for file in save_tensorflow(tmp_path / name, variables).iterdir()
    }
    source = f"deepmind/i3d_{name}"
    with loopback_server(files) as server:
        monkeypatch.setitem(SOURCES, source, replace(SOURCES[source], url=f"{server.url}/{name}/model.ckpt.index"))
        assert main(["weights", "import", source, "--root", str(tmp_path)]) == 0
    state, metadata = load_weights(tmp_path / "imported" / f"{source}.safetensors")
    assert_imported(state, expected)
    assert len(metadata["config"]["classes"]) == num_classes


@pytest.mark.parametrize("name", [name for name in SOURCES if name.endswith(("600", "600_rgb", "600_flow"))])
def test_weights_for_kinetics600_have_its_class_names(name: str, media: Path) -> None:
    official = pd.read_csv(media / "annotations/kinetics-600_val.csv")
    assert classes(SOURCES[name]) == sorted(set(official["label"]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "in_channels", "released"), [("rgb", 3, "993371104cae1a0f"), ("flow", 2, "f1707220caaceaaa")]
)
def test_d3ds_s3dg_is_imported_from_its_folder(name: str, in_channels: int, released: str, tmp_path: Path) -> None:
    expected = random_weights("s3dg_slim", 400, in_channels)
    variables = tensorflow_variables(expected)
    assert fingerprint(variables) == released
    folder, source = save_tensorflow(tmp_path / name, variables), f"d3d/s3dg_kinetics_400_{name}"
    assert main(["weights", "import", source, str(folder), "--root", str(tmp_path)]) == 0
    state, metadata = load_weights(tmp_path / "imported" / f"{source}.safetensors")
    assert_imported(state, expected)
    assert (metadata["config"]["modality"], metadata["config"]["sampling"]["resize"]) == (name, [256, 256])


@pytest.mark.parametrize(("in_channels", "name"), [(2, "rgb"), (3, "flow")])
def test_a_checkpoint_for_the_wrong_modality_is_refused(in_channels: int, name: str, tmp_path: Path) -> None:
    """The authors once released a flow model under an RGB model's name (princeton-vl/d3dhelper, issue 1)."""
    folder = save_tensorflow(
        tmp_path / "ckpt", tensorflow_variables(random_weights("s3dg_slim", 4, in_channels, **NARROW))
    )
    with pytest.raises(UserError, match="2 channels"):
        import_checkpoint(f"d3d/s3dg_kinetics_400_{name}", folder, tmp_path / "out.safetensors", options=NARROW)


@pytest.mark.slow
def test_a_released_flow_model_predicts_from_frames(tmp_path: Path) -> None:
    folder = save_tensorflow(tmp_path / "ckpt", tensorflow_variables(random_weights("s3dg_slim", 400, 2, **NARROW)))
    import_checkpoint("d3d/s3dg_kinetics_400_flow", folder, tmp_path / "out.safetensors", options=NARROW)
    predictor = load_model(tmp_path / "out.safetensors", device="cpu")
    assert len(predictor.predict(np.zeros((2, 48, 64, 3), np.uint8), num_clips=1).topk(5)) == 5


@pytest.mark.slow
def test_a_released_flow_model_works_as_a_teacher_unchanged(tmp_path: Path) -> None:
    packed = make_packed_set(tmp_path / "output")
    layout, source = packed.layout, "d3d/s3dg_kinetics_400_flow"
    expected = random_weights("s3dg_slim", len(read_summary(layout.summary(packed.name)).classes), 2, **NARROW)
    folder = save_tensorflow(tmp_path / "ckpt", tensorflow_variables(expected))
    import_checkpoint(source, folder, layout.imported(source), options=NARROW)
    teacher = tiny_teacher(packed, init_from=f"imported/{source}", recipe={"steps": 0})
    student = tiny_training(
        packed, teacher=teacher, motion="exact", objective={"name": "distillation"}, recipe={"steps": 1}
    )
    for spec in (teacher, student):
        assert train(spec, layout.root, layout.experiment(spec.experiment, "1", "0"), num_workers=0) == 0
    assert_imported(load_weights(layout.weights(teacher.experiment, "1", "0"))[0], expected)


def to_piergiaj(name: str) -> str:
    if name.startswith("head."):
        return name.replace("head.conv", "logits.conv3d")
    stage, *path, _, kind, leaf = name.removeprefix("stages.").split(".")
    branch = [] if not path else ["b0" if path[0] == "Branch_0" else f"b{path[0][-1]}{path[1][8]}"]
    return ".".join([stage.replace("Conv2d", "Conv3d"), *branch, {"conv": "conv3d", "norm": "bn"}[kind], leaf])


@pytest.mark.slow
def test_the_pytorch_port_of_i3d_is_imported() -> None:
    expected = random_weights("i3d", 400, 2, norm_scale=True)
    theirs = {to_piergiaj(name): tensor for name, tensor in expected.items()}
    assert fingerprint(theirs) == "01fb7222f4fe6a5f"
    state, config = convert(SOURCES["piergiaj/i3d"], theirs)
    assert_imported(state, expected)
    assert config.modality == "flow"
    assert find_published_model(theirs) == "i3d"


def to_vmz(name: str) -> str:
    if name.startswith("head."):
        return f"last_out_L400_{name.rpartition('.')[2][0]}"
    *path, half, kind, leaf = name.removeprefix("stages.").split(".")
    suffix = "w" if kind == "conv" else {"weight": "s", "bias": "b", "running_mean": "rm", "running_var": "riv"}[leaf]
    middle = "_middle" * (half == "spatial")
    if path == ["conv1"]:
        return f"conv1{middle}{'_spatbn_relu' * (kind == 'norm')}_{suffix}"
    block = {"conv2_x": 0, "conv3_x": 3, "conv4_x": 7, "conv5_x": 13}[path[0]] + int(path[1])
    if half == "shortcut":
        return f"shortcut_projection_{block}{'_spatbn' * (kind == 'norm')}_{suffix}"
    return f"comp_{block}_{'conv' if kind == 'conv' else 'spatbn'}_{path[2][-1]}{middle}_{suffix}"


@pytest.mark.slow
def test_vmzs_r2plus1d_is_imported(tmp_path: Path) -> None:
    expected = random_weights("r2plus1d_34", 400)
    blobs = {to_vmz(name): tensor.numpy() for name, tensor in expected.items()}
    assert fingerprint(blobs) == "57ea9fcf5e179bcf"
    (tmp_path / "r2.5d_d34_l32.pkl").write_bytes(pickle.dumps({"blobs": blobs}, 4))
    state, _ = convert(SOURCES["vmz/r2plus1d_34"], read_checkpoint(tmp_path / "r2.5d_d34_l32.pkl"))
    assert all(torch.equal(state[name], tensor) for name, tensor in expected.items())
