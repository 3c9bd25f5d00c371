"""Test which layers are temporal and their receptive fields, and compare the networks with the papers' tables."""

import pytest
import torch
import torchvision
from markers import slow_except
from small_networks import built, noise, small
from torch import nn

from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.batch_norm import set_momentum
from pipeline_lib.models.inception3d import MIXED, SpatioTemporalLayer


def temporal_layers(name: str) -> list[int]:
    """Return the indices K of the layers in Fig. 2 that have a temporal kernel."""
    with torch.device("meta"):
        network = built(name)
    indices = []
    for index, stage in enumerate(("Conv2d_1a_7x7", "Conv2d_2c_3x3", *MIXED)):
        kernels = [m.conv.kernel_size[0] for m in network.stages[stage].modules() if hasattr(m, "conv")]
        if max(kernels) > 1:
            indices.append(index)
    return indices


@pytest.mark.parametrize("k", slow_except(range(11), [4]))
@pytest.mark.parametrize("kind", ["i3d", "s3d"])
def test_layer_k_is_temporal_in_both_top_heavy_and_bottom_heavy_networks(kind: str, k: int) -> None:
    assert temporal_layers(f"top_heavy_{kind}_k{k}") == list(range(k, 11))
    assert temporal_layers(f"bottom_heavy_{kind}_k{k}") == list(range(k + 1))


def test_fast_s3d_has_its_top_two_layers_in_3d() -> None:
    assert temporal_layers("fast_s3d") == [9, 10]
    assert temporal_layers("i2d") == []


@pytest.mark.parametrize(("name", "branches"), [("s3d_slim", {1, 2}), ("s3d_paper", {0, 1, 2, 3})])
def test_temporal_convolutions_are_in_two_or_four_branches(name: str, branches: set[int]) -> None:
    with torch.device("meta"):
        mixed = built(name).stages["Mixed_4d"]
    actual = {
        int(path.split(".")[0][-1])
        for path, module in mixed.named_modules()
        if isinstance(module, SpatioTemporalLayer) and module.temporal is not None
    }
    assert actual == branches


@pytest.mark.parametrize(
    ("name", "lengths"),
    [
        ("r3d_18", [16, 16, 8, 4, 2]),
        ("f_r2d_18", [16] * 5),
        ("mc3_18", [16, 16, 16, 16, 16]),
        ("mc4_18", [16, 16, 8, 8, 8]),
        ("rmc3_18", [16, 16, 8, 4, 2]),
        ("rmc5_18", [16, 16, 16, 16, 8]),
    ],
)
def test_only_groups_with_temporal_convolutions_have_a_temporal_stride(name: str, lengths: list[int]) -> None:
    with torch.device("meta"):
        network = built(name).eval()
        actual = network.forward_features(torch.empty(1, 3, 16, 32, 32), network.endpoints[:-1])
    assert [x.shape[2] for x in actual.values()] == lengths


def test_modist_has_the_shapes_of_table_1() -> None:
    with torch.device("meta"):
        visual = built("modist_r50").eval()
        actual = visual.forward_features(torch.empty(1, 3, 8, 224, 224), ["conv1", "pool1", "res2", "res5"])
        assert [tuple(x.shape[1:]) for x in actual.values()] == [
            (64, 4, 112, 112),
            (64, 4, 56, 56),
            (256, 4, 56, 56),
            (2048, 4, 7, 7),
        ]
        motion = built("modist_motion_r50", 128).eval()
        actual = motion.forward_features(torch.empty(1, 3, 16, 224, 224), ["conv1", "res5", "logits"])
        assert [tuple(x.shape[1:]) for x in actual.values()] == [(8, 8, 112, 112), (256, 8, 7, 7), (128,)]
        assert built("modist_motion_r50_stacked").eval()(torch.empty(1, 3, 16, 64, 64)).shape == (1, 5)


def test_the_motion_pathway_is_an_eighth_of_resnet_50() -> None:
    """The reference is torchvision's ResNet-50 with every width divided by 8 (MoDist, section 3.3)."""
    stem_per_frame = 3 * 8 * 7 * 7
    expected = 256 * 128 + 128
    for name, parameter in torchvision.models.resnet50().named_parameters():
        if name == "conv1.weight":
            expected += parameter.numel() // 8
        elif parameter.dim() == 4:
            expected += parameter.numel() // 64
        elif not name.startswith("fc."):
            expected += parameter.numel() // 8
    with torch.device("meta"):
        motion = built("modist_motion_r50", 128)
        stacked = built("modist_motion_r50_stacked", 128)
    # The first convolution takes 5 frames as in the authors' DualNet, or all 16, instead of one.
    assert sum(parameter.numel() for parameter in motion.parameters()) == expected + 4 * stem_per_frame
    assert sum(parameter.numel() for parameter in stacked.parameters()) == expected + 15 * stem_per_frame


@pytest.mark.parametrize(("name", "num_frames"), [("modist_r50", 8), ("modist_motion_r50", 16)])
def test_every_frame_of_a_modist_clip_affects_the_output(name: str, num_frames: int) -> None:
    clip = torch.rand(1, 3, num_frames, 32, 32, requires_grad=True)
    small(name).eval()(clip).square().sum().backward()
    assert clip.grad.abs().sum(dim=(0, 1, 3, 4)).all()


@pytest.mark.parametrize("name", ["modist_r50", "modist_r18", "slow_r50", "modist_motion_r50"])
def test_residual_blocks_start_as_their_shortcuts(name: str) -> None:
    """With ZERO_INIT_FINAL_BN, the last BatchNorm of each block outputs 0, which leaves only the shortcut."""
    network = small(name).train()
    for stage in ("res2", "res3", "res4", "res5"):
        for block in network.stages[stage]:
            x = torch.rand(2, block.a.conv.in_channels, 3, 8, 8)
            shortcut = block.shortcut(x)
            assert torch.equal(block(x), shortcut.relu())
    scales = [m.weight for m in small(name, zero_init_final_norm=False).modules() if isinstance(m, nn.BatchNorm3d)]
    assert all(bool((scale == 1).all()) for scale in scales)


def test_a_projection_head_has_hidden_layers() -> None:
    network = small("modist_r18", num_hidden=2).eval()
    assert len(network.head.hidden) == 2
    assert network(torch.randn(1, 3, 4, 32, 32)).shape == (1, 5)


# Time


def reversal_difference(network: VideoNetwork, frames: int = 8) -> float:
    clip = torch.randn(1, 3, frames, 32, 32)
    with torch.no_grad():
        return float((network(clip) - network(clip.flip(2))).abs().max())


def with_statistics(network: VideoNetwork) -> VideoNetwork:
    """Set BatchNorm statistics from noise, so that an untrained network's logits depend on its input in eval mode."""
    set_momentum(network, 1.0)
    network.train()
    for _ in range(2):
        network(noise(network, height=32, width=32))
    return network.eval()


def test_networks_without_temporal_filters_are_invariant_to_time_reversal() -> None:
    assert reversal_difference(with_statistics(small("f_r2d_18"))) < 1e-5
    # Odd lengths are symmetric only without temporal strides and pooling (S3D-G, footnote 4).
    assert reversal_difference(with_statistics(small("i2d", temporal_stride=False)), 7) < 1e-5
    assert reversal_difference(with_statistics(small("i2d"))) > 1e-4


@pytest.mark.parametrize("name", ["s3d_paper", "r3d_18", "mc2_18", "slow_r50"])
def test_networks_with_temporal_filters_are_sensitive_to_time_reversal(name: str) -> None:
    options = {"zero_init_final_norm": False} if name == "slow_r50" else {}
    assert reversal_difference(with_statistics(small(name, dropout=0.0, **options))) > 1e-4


def test_r2d_has_no_time_axis_after_its_first_layer() -> None:
    network = small("r2d_18").eval()
    actual = network.forward_features(torch.randn(1, 3, 8, 32, 32), network.endpoints[:-1])
    assert {x.shape[2] for x in actual.values()} == {1}


@pytest.mark.parametrize(("name", "reach"), [("f_r2d_18", 0), ("mc2_18", 1)])
def test_the_temporal_receptive_field_matches_the_kernels(name: str, reach: int) -> None:
    network = with_statistics(small(name))
    clip = torch.randn(1, 3, 9, 32, 32)
    other = clip.clone()
    other[:, :, 4] = torch.randn(3, 32, 32)
    with torch.no_grad():
        first, second = (network.forward_features(c, ["conv5_x"])["conv5_x"] for c in (clip, other))
    changed = (first - second).abs().amax((0, 1, 3, 4)) > 0
    assert changed.nonzero().flatten().tolist() == list(range(4 - reach, 5 + reach))
