"""Test that ``init_from`` takes a checkpoint file for either stream."""

from pathlib import Path

import pytest
import torch
import torchvision
from torch import nn

from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.build import build_model
from pipeline_lib.models.initialize import initialize
from pipeline_lib.models.pretrained.importer import convert_file, import_file
from pipeline_lib.models.pretrained.sources import TORCHVISION_VIDEO
from pipeline_lib.utils.errors import UserError

NARROW = ModelConfig(name="r3d_18", options={"width": 2})


def started_from(file: Path, model: ModelConfig, in_channels: int) -> nn.Module:
    converted = file.with_name("converted.safetensors")
    import_file(file, converted, model)
    network = build_model(model, 3, in_channels).eval()
    assert all(name.startswith("head.") for name in initialize(network, converted))
    return network


@pytest.mark.parametrize("name", ["r3d_18", "r2plus1d_18", "r2d_18"])
def test_the_flow_stream_responds_to_uniform_input_as_the_rgb_stream_does_to_gray(name: str, tmp_path: Path) -> None:
    model = ModelConfig(name=name, options={"width": 2})
    source = build_model(model, 5, 3).eval()
    torch.save({"state_dict": source.state_dict()}, tmp_path / "own.pt")

    rgb = started_from(tmp_path / "own.pt", model, 3)
    flow = started_from(tmp_path / "own.pt", model, 2)

    # The mean kernel over two equal channels gives 2/3 of the sum over three.
    gray = torch.randn(1, 1, source.input.num_frames or 4, 16, 16)
    expected = source.forward_features(gray.repeat(1, 3, 1, 1, 1), ["conv2_x"])
    torch.testing.assert_close(rgb.forward_features(gray.repeat(1, 3, 1, 1, 1), ["conv2_x"]), expected)
    features = flow.forward_features(1.5 * gray.repeat(1, 2, 1, 1, 1), ["conv2_x"])
    torch.testing.assert_close(features, expected, rtol=1e-3, atol=1e-3)


def test_a_network_of_frame_pairs_passes_on_everything_but_its_stem(tmp_path: Path) -> None:
    model = ModelConfig(name="motion_net_small")
    source = build_model(model, 3, 3).state_dict()
    torch.save(source, tmp_path / "own.pt")
    import_file(tmp_path / "own.pt", tmp_path / "own.safetensors", model)

    flow = build_model(model, 3, 2)
    initialize(flow, tmp_path / "own.safetensors")
    assert all(flow.state_dict()[name].equal(source[name]) for name in source if name.startswith("stages.block"))


def test_a_checkpoint_that_does_not_fit_is_refused_with_its_tensors(tmp_path: Path) -> None:
    state = build_model(NARROW, 5, 3).state_dict()
    missing, misshaped, *_ = (name for name in state if name.startswith("stages.conv3_x") and "conv.weight" in name)
    del state[missing]
    state[misshaped] = torch.zeros(1, 2, 3)
    state["surplus.weight"] = torch.zeros(1)
    torch.save(state, tmp_path / "own.pt")

    with pytest.raises(UserError) as refusal:
        convert_file(tmp_path / "own.pt", NARROW)
    assert all(name in str(refusal.value) for name in (missing, misshaped, "surplus.weight", "own.pt"))


def test_weights_of_this_library_are_checked_against_the_model_too(tmp_path: Path) -> None:
    torch.save(build_model(NARROW, 5, 3).state_dict(), tmp_path / "own.pt")
    import_file(tmp_path / "own.pt", tmp_path / "ours.safetensors", NARROW)

    started_from(tmp_path / "ours.safetensors", NARROW, 2)
    with pytest.raises(UserError, match=r"stages\.conv1\.spatial\.conv\.weight"):
        convert_file(tmp_path / "ours.safetensors", ModelConfig(name="r3d_18", options={"width": 4}))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["r2plus1d_18", "mc3_18"])
def test_a_torchvision_checkpoint_gives_torchvisions_features(name: str, tmp_path: Path) -> None:
    theirs = torchvision.models.get_model(name, num_classes=7).eval()
    theirs.fc = nn.Sequential(nn.Dropout(), theirs.fc)
    wrapper = nn.ModuleDict({"model": nn.DataParallel(theirs), "criterion": nn.CrossEntropyLoss(torch.ones(7))})
    torch.save(wrapper.state_dict(), tmp_path / "finetuned-20240115.pth")
    ours = started_from(tmp_path / "finetuned-20240115.pth", ModelConfig(name=f"torchvision/{name}"), 3)

    clip = torch.rand(1, 3, 4, 32, 32)
    mean, std = torch.tensor(TORCHVISION_VIDEO)[..., None, None, None]
    expected = theirs.layer1(theirs.stem((clip - mean) / std))
    features = ours.forward_features(2 * clip - 1, ["conv2_x"])["conv2_x"]
    torch.testing.assert_close(features, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.slow
def test_an_image_checkpoint_is_inflated(tmp_path: Path) -> None:
    theirs = torchvision.models.resnet18()
    torch.save(theirs.state_dict(), tmp_path / "image.pth")
    flow = started_from(tmp_path / "image.pth", ModelConfig(name="r3d_18"), 2)

    kernel = flow.state_dict()["stages.conv1.spatial.conv.weight"]
    torch.testing.assert_close(kernel.sum(dim=2)[:, 0], theirs.conv1.weight.mean(dim=1))
