"""Test the inflation of 2D image networks into initial weights for every video network and modality."""

import copy
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest
import timm
import torch
import torchvision
from slim_names import to_slim
from small_networks import built, weights_of
from torch import Tensor, nn

from flowdistill.__main__ import main
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.initialize import initialize
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.models.pretrained.importer import convert
from pipeline_lib.models.pretrained.sources import IMAGENET, SOURCES
from pipeline_lib.utils.errors import UserError


def randomized(network: nn.Module) -> nn.Module:
    for module in network.modules():
        if isinstance(module, nn.BatchNorm2d):
            module.running_mean.normal_(0, 0.2)  # type: ignore[union-attr]
            module.running_var.uniform_(0.5, 1.5)  # type: ignore[union-attr]
            nn.init.uniform_(module.weight, 0.5, 1.5)
    return network.eval()


def image_network(source: str) -> nn.Module:
    """Build the torchvision image network for a source, with random weights and BatchNorm statistics."""
    torch.manual_seed(0)
    more = {"init_weights": False} if source == "googlenet" else {}
    network: nn.Module = getattr(torchvision.models, source)(weights=None, num_classes=5, **more)
    if source == "googlenet":
        for module in network.modules():
            if isinstance(module, nn.Conv2d):
                # Use He initialization, so that activations neither vanish nor explode over 22 layers.
                nn.init.kaiming_normal_(module.weight, mode="fan_in", nonlinearity="relu")
    return randomized(network)


Imported = Callable[[str], tuple[nn.Module, Path]]


@pytest.fixture(scope="module")
def imported(tmp_path_factory: pytest.TempPathFactory) -> Imported:
    """Return a cached function that builds an image network and imports its weights."""
    folder = tmp_path_factory.mktemp("imported")

    @functools.cache
    def made(source: str) -> tuple[nn.Module, Path]:
        theirs = image_network(source)
        state, config = convert(SOURCES[f"torchvision/{source}"], theirs.state_dict())
        save_weights(folder / f"{source}.safetensors", state, {"config": config.model_dump(mode="json")})
        return theirs, folder / f"{source}.safetensors"

    return made


def started(name: str, path: Path, in_channels: int = 3, **options: Any) -> tuple[VideoNetwork, list[str]]:
    torch.manual_seed(1)
    network = built(name, in_channels=in_channels, **options)
    return network.eval(), initialize(network, path)


@pytest.fixture
def googlenet(imported: Imported) -> tuple[nn.Module, Path]:
    return imported("googlenet")


def test_importing_an_image_network_writes_one_2d_weights_file(googlenet: tuple[nn.Module, Path]) -> None:
    tensors, metadata = load_weights(googlenet[1])
    assert metadata["config"]["two_dimensional"] is True
    assert metadata["config"]["model"] == {"name": "i2d", "options": {"norm_scale": True}}
    network = built("i2d", norm_scale=True)
    missing, unexpected = network.load_state_dict(tensors, strict=False)
    assert not unexpected and all(name.startswith("head.") for name in missing)
    assert all(tensor.shape[2] == 1 for tensor in tensors.values() if tensor.dim() == 5)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["torchvision/googlenet", "torchvision/resnet18"])
def test_an_imported_image_network_is_not_tied_to_a_network_or_modality(
    source: str, imported: Imported, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    torch.save(imported(source.rpartition("/")[2])[0].state_dict(), tmp_path / "image.pth")
    command = ["weights", "import", source, str(tmp_path / "image.pth"), "--root", str(tmp_path)]
    assert main([*command, "--model", "slow_r50"]) == 2
    assert "leave out --model" in capsys.readouterr().err
    assert main(command) == 0
    assert read_metadata(Layout(tmp_path).imported(source))["config"]["two_dimensional"] is True


CAPTURED = {"Conv2d_2c_3x3": "conv3", "Mixed_3c": "inception3b", "Mixed_4f": "inception4e", "Mixed_5c": "inception5b"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options", "edge"),
    [
        ("fast_s3d", {}, None),
        ("s3d_paper", {}, None),
        ("s3dg_paper", {"gates": "none"}, None),
        # Full kernels see zero padding at the clip's ends, and pooling spreads that inward with each layer.
        ("s3d_slim", {}, (3, 5, 8)),
        ("i3d", {}, (3, 5, 8)),
    ],
)
def test_an_inflated_inception_matches_the_image_network_on_a_static_clip(
    name: str, options: dict[str, Any], edge: tuple[int, ...] | None, googlenet: tuple[nn.Module, Path]
) -> None:
    theirs, path = copy.deepcopy(googlenet[0]).double(), googlenet[1]
    ours, fresh = started(name, path, norm_scale=True, **options)
    ours = ours.double()
    assert all(tensor.startswith("head.") for tensor in fresh)
    # At 63 pixels, TensorFlow's padding equals the image network's.
    image = torch.randn(1, 3, 63, 63, dtype=torch.float64)
    features: dict[str, Tensor] = {}
    for ours_name, theirs_name in CAPTURED.items():
        theirs.get_submodule(theirs_name).register_forward_hook(
            lambda _m, _i, output, name=ours_name: features.__setitem__(name, output)
        )
    with torch.no_grad():
        theirs(image)
        clip = image.unsqueeze(2).expand(-1, -1, 17 if edge is None else 65, -1, -1)
        actual = ours.forward_features(clip, CAPTURED)
    for endpoint, left_out in zip(CAPTURED, (0, 0, 0, 0) if edge is None else edge, strict=False):
        x, expected = actual[endpoint], features[endpoint]
        middle = x[:, :, left_out : x.shape[2] - left_out]
        assert middle.shape[2] > 0
        difference = (middle - expected.unsqueeze(2)).abs().max() / expected.abs().max()
        assert difference <= 1e-6, endpoint


@pytest.mark.slow
def test_an_inflated_resnet_matches_the_image_network_on_every_frame(imported: Imported) -> None:
    theirs, path = imported("resnet50")
    theirs = copy.deepcopy(theirs).double()
    ours, fresh = started("slow_r50", path, temporal_kernels=[1, 1, 1, 1])
    assert fresh == ["head.fc.bias", "head.fc.weight"]
    ours.head.fc.load_state_dict(theirs.fc.state_dict())  # type: ignore[union-attr]
    image = torch.rand(1, 3, 64, 64, dtype=torch.float64)
    mean, std = (torch.tensor(v, dtype=torch.float64).view(3, 1, 1) for v in IMAGENET)
    with torch.no_grad():
        expected = theirs((image - mean) / std)
        actual = ours.double()((image * 2 - 1).unsqueeze(2).expand(-1, -1, 3, -1, -1))
    # The normalization constants are stored in float32.
    assert torch.allclose(actual, expected, rtol=1e-5, atol=1e-5 * float(expected.abs().max()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "name", "options"),
    [
        ("resnet18", "r3d_18", {}),
        ("resnet18", "r2plus1d_18", {}),
        ("resnet18", "torchvision/r2plus1d_18", {}),
        ("resnet18", "f_r2d_18", {}),
        ("resnet18", "mc4_18", {}),
        ("resnet18", "modist_r18", {}),
        ("resnet34", "r3d_34", {}),
        ("resnet50", "modist_r50", {}),
        ("googlenet", "i3d", {"norm_scale": True}),
        ("googlenet", "nl_s3dg", {"norm_scale": True}),
        ("googlenet", "s3dg_paper", {"norm_scale": True}),
        ("googlenet", "torchvision/s3d", {}),
    ],
)
@pytest.mark.parametrize("in_channels", [3, 2])
def test_one_file_initializes_every_network_of_the_family_for_rgb_and_flow(
    source: str, name: str, options: dict[str, Any], in_channels: int, imported: Imported
) -> None:
    theirs, path = imported(source)
    ours, fresh = started(name, path, in_channels, **options)
    assert all(n.startswith("head.") or ".gate." in n or ".NonLocal" in n for n in fresh)
    state = ours.state_dict()
    kernel = next(p for p in theirs.parameters() if p.dim() == 4).detach()
    stem = next(t for t in state.values() if t.dim() == 5)
    if in_channels == 2:
        # TSN's cross-modality initialization uses the mean over the color channels for both u and v.
        kernel = kernel.mean(1, keepdim=True).expand(-1, 2, -1, -1)
        assert torch.equal(state["input_scale"], torch.ones(2)) and torch.equal(state["input_shift"], torch.zeros(2))
    rows = min(len(stem), len(kernel))
    assert torch.allclose(stem[:rows].sum(2), kernel[:rows], atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("in_channels", [3, 2])
def test_frames_stacked_as_channels_each_get_the_image_filter(in_channels: int, imported: Imported) -> None:
    """On a static clip, R2D's first layer gives the same output as the image network's."""
    theirs, path = imported("resnet18")
    ours, _ = started("r2d_18", path, in_channels)
    image = torch.randn(1, in_channels, 32, 32)
    scaled = image * ours.input_scale.view(-1, 1, 1) + ours.input_shift.view(-1, 1, 1)
    kernel: Tensor = theirs.conv1.weight  # type: ignore[assignment, union-attr]
    if in_channels == 2:
        kernel = kernel.mean(1, keepdim=True).expand(-1, 2, -1, -1)
    with torch.no_grad():
        expected = nn.functional.conv2d(scaled, kernel, stride=2, padding=3)
        clip = scaled.unsqueeze(2).expand(-1, -1, 8, -1, -1)
        actual = ours.stages["conv1"].spatial.conv(clip.flatten(1, 2).unsqueeze(2))  # type: ignore[operator, union-attr]
    assert torch.allclose(actual.squeeze(2), expected, atol=1e-4 * float(expected.abs().max()))


@pytest.mark.slow
def test_gates_of_an_inflated_network_are_initialized_from_the_training_seed(googlenet: tuple[nn.Module, Path]) -> None:
    first, second = (started("s3dg_slim", googlenet[1], norm_scale=True) for _ in range(2))
    assert any(".gate." in name for name in first[1])
    for name, tensor in first[0].state_dict().items():
        assert torch.equal(tensor, second[0].state_dict()[name]), name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("s3dg_slim", {}, "norm_scale"),
        ("s3dg_slim", {"norm_scale": True, "depth_multiplier": 0.5}, "width"),
        ("r3d_18", {}, "family"),
    ],
)
def test_an_incompatible_image_network_is_refused(
    name: str, options: dict[str, Any], words: str, googlenet: tuple[nn.Module, Path]
) -> None:
    with pytest.raises(UserError, match=f"^init_from: .*{words}"):
        started(name, googlenet[1], **options)


@pytest.mark.slow
def test_slim_inception_initializes_only_networks_without_batch_norm_scale(tmp_path: Path) -> None:
    torch.manual_seed(0)
    expected = {key: torch.randn_like(tensor) for key, tensor in weights_of(built("i2d")).items()}
    # The 2D file has kernels (H, W, in, out).
    arrays = {
        to_slim(key): (tensor[:, :, 0].permute(2, 3, 1, 0) if tensor.dim() == 5 else tensor).contiguous().numpy()
        for key, tensor in expected.items()
        if not key.startswith("head.")
    }
    np.savez(tmp_path / "slim.npz", **arrays)
    command = ["weights", "import", "slim/inception_v1", str(tmp_path / "slim.npz"), "--root", str(tmp_path)]
    assert main(command) == 0
    path = Layout(tmp_path).imported("slim/inception_v1")
    network, _ = started("s3dg_slim", path, 2)
    stem = network.state_dict()["stages.Conv2d_1a_7x7.spatial.conv.weight"]
    kernel = expected["stages.Conv2d_1a_7x7.spatial.conv.weight"]
    assert torch.allclose(stem, kernel.mean(1, keepdim=True).expand(-1, 2, 3, -1, -1) / 3)
    with pytest.raises(UserError, match="norm_scale"):
        started("s3dg_slim", path, norm_scale=True)


@pytest.mark.slow
@pytest.mark.media
def test_inflated_imagenet_weights_match_timm_on_a_static_video(media: Path, tmp_path: Path) -> None:
    """Download and inflate real ImageNet weights, and compare them with timm's network on a real video frame."""
    assert main(["weights", "import", "timm/resnet18", "--root", str(tmp_path)]) == 0
    ours, _ = started("modist_r18", Layout(tmp_path).imported("timm/resnet18"))
    theirs = timm.create_model("resnet18.a1_in1k", pretrained=True).eval()
    with av.open(str(media / "jhmdb/videos/golf/Mike_Weir_golf_f_cm_np1_le_med_0.mp4")) as video:
        image = next(video.decode(video=0)).to_ndarray(format="rgb24")[8:232, 48:272]
    pixels = torch.from_numpy(image).permute(2, 0, 1)[None] / 255
    mean, std = (torch.tensor(values).view(3, 1, 1) for values in IMAGENET)
    with torch.no_grad():
        maps = theirs.forward_features((pixels - mean) / std)
        # Repeat the frame often enough that no temporal kernel reaches the padding from the middle of the clip.
        actual = ours.forward_features((2 * pixels - 1)[:, :, None].repeat(1, 1, 24, 1, 1), ["res5"])["res5"]
        classes = theirs.forward_head(maps).softmax(1)
    torch.testing.assert_close(actual[:, :, actual.shape[2] // 2], maps, rtol=1e-3, atol=1e-3)
    # The top class is "croquet ball" (ImageNet has no golfer), which shows that the weights are trained.
    assert classes.argmax() == 522
