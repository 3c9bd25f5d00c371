"""Test individual layers against closed forms: gates, normalization, attention, padding and folded convolutions."""

from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.nn.functional as F
from hypothesis import example, given, settings
from hypothesis import strategies as st
from markers import slow_except
from small_networks import built, small

from pipeline_lib.models.batch_norm import set_momentum
from pipeline_lib.models.build import to_device
from pipeline_lib.models.inception3d import MIXED, SpatioTemporalLayer
from pipeline_lib.models.layers import PaddedConv3d, PaddedMaxPool3d, SelfGate, kaiming_init, same_padding
from pipeline_lib.utils.errors import UserError


def test_temporal_convolutions_start_as_the_identity() -> None:
    network = small("s3dg_slim")
    temporal = network.stages["Mixed_3b"].Branch_1.Conv2d_0b_3x3.temporal  # type: ignore[union-attr]
    x = torch.rand(1, temporal.conv.in_channels, 5, 4, 4)
    assert temporal.norm is None
    assert torch.allclose(temporal(x), x)


def test_random_temporal_init_mixes_frames_and_preserves_the_variance() -> None:
    torch.manual_seed(0)
    network = small("s3dg_slim", temporal_init="random")
    temporal = network.stages["Mixed_3b"].Branch_1.Conv2d_0b_3x3.temporal  # type: ignore[union-attr]
    x = torch.zeros(1, temporal.conv.in_channels, 5, 4, 4)
    x[:, :, 2] = torch.rand_like(x[:, :, 2])
    answer = temporal.conv(x)
    assert answer[:, :, 1:4].abs().amin((0, 1, 3, 4)).gt(0).all()
    assert answer[:, :, [0, 4]].abs().max() == 0
    # He et al. 2015: the variance of a weight is 2 / fan-in.
    assert 1.5 < temporal.conv.weight.var() * temporal.conv.weight[0].numel() < 2.5


@pytest.mark.parametrize("name", ["s3dg_slim", "i3d"])
def test_a_difference_stem_responds_to_motion_and_not_to_a_static_background(name: str) -> None:
    torch.manual_seed(0)
    stem = small(name, stem_init="differences").stages["Conv2d_1a_7x7"].spatial.conv  # type: ignore[union-attr]
    background, moving = torch.rand(1, 3, 1, 16, 16), torch.rand(1, 3, 8, 16, 16)
    assert torch.allclose(stem(moving + background), stem(moving), atol=1e-4)
    # 147 weights with σ = 1, truncated at 2σ (× 0.88), act on differences of variance 1/6. The border sees fewer
    # pixels.
    assert stem(moving)[..., 1:-2, 1:-2].std().item() == pytest.approx(0.88 * (147 / 6) ** 0.5, rel=0.1)


@pytest.mark.parametrize(("width", "kernel"), [(16, 3), (64, 5)])
def test_a_resnet_difference_stem_has_the_same_scale_at_every_width(width: int, kernel: int) -> None:
    torch.manual_seed(0)
    stem = small("modist_r18", stem_init="differences", width=width, stem_kernel=kernel).stages["conv1"].conv
    assert isinstance(stem, PaddedConv3d)
    background, moving = torch.rand(1, 3, 1, 16, 16), torch.rand(1, 3, 8, 16, 16)
    assert torch.allclose(stem(moving + background), stem(moving), atol=1e-4)
    assert stem(moving)[..., 2:-1, 2:-1].std().item() == pytest.approx((147 / 6) ** 0.5, rel=0.1)


@pytest.mark.parametrize(
    ("name", "options"), [("i2d", {}), ("s3dg_paper", {}), ("s3dg_slim", {"stem_kernel": 1}), ("slow_r50", {})]
)
def test_a_2d_stem_cannot_be_initialized_as_differences(name: str, options: dict[str, int]) -> None:
    with pytest.raises(UserError, match="stem_kernel"):
        small(name, stem_init="differences", **options)


def test_gates_scale_each_channel_by_a_scalar() -> None:
    layer = small("s3dg_slim").stages["Conv2d_2c_3x3"]
    gate = layer.gate
    torch.nn.init.normal_(gate.conv.weight)
    x = torch.rand(2, gate.conv.in_channels, 3, 4, 4)
    expected = torch.sigmoid(x.mean((2, 3, 4)) @ gate.conv.weight.flatten(1).T)
    assert torch.allclose(gate(x), x * expected[:, :, None, None, None])
    assert small("s3d_slim").stages["Conv2d_2c_3x3"].gate is None


@pytest.mark.parametrize(("pooling", "axes"), [("space_time", (2, 3, 4)), ("space", (3, 4)), ("time", (2,))])
def test_gates_average_over_space_time_or_both(pooling: str, axes: tuple[int, ...]) -> None:
    """Section 4.6: Y = σ(W pool(X) + b) ⊙ X, computed position by position."""
    gate = SelfGate(3, bias=True, pooling=pooling)  # type: ignore[arg-type]
    x = torch.randn(2, 3, 4, 5, 6)
    mean = x.mean(axes, keepdim=True).expand_as(x)
    scores = torch.einsum("dc,bcthw->bdthw", gate.conv.weight.flatten(1), mean) + gate.conv.bias.view(3, 1, 1, 1)  # type: ignore[union-attr]
    assert torch.allclose(gate(x), x * scores.sigmoid(), atol=1e-6)


def gated_layers(name: str, **options: Any) -> set[str]:
    """List the layers, pooling layers and blocks that end in a gate."""
    with torch.device("meta"):
        network = built(name, **options)
    return {
        path.removesuffix(".gate") for path, module in network.stages.named_modules() if isinstance(module, SelfGate)
    }


def test_the_papers_gates_follow_every_temporal_convolution() -> None:
    with torch.device("meta"):
        network = built("s3dg_paper")
    separable = {
        path
        for path, module in network.stages.named_modules()
        if isinstance(module, SpatioTemporalLayer) and module.temporal is not None
    }
    # The stem, Conv2d_2c_3x3, and four branches of nine blocks (footnote 5).
    assert len(separable) == 2 + 4 * 9
    assert gated_layers("s3dg_paper") == separable
    assert all(module.conv.bias is not None for module in network.modules() if isinstance(module, SelfGate))
    # Layers without a temporal convolution have no gate.
    assert len(gated_layers("s3dg_paper", first_temporal_layer=9)) == 4 * 2


def test_the_released_gates_end_every_branch_and_have_no_bias() -> None:
    actual = gated_layers("s3dg_slim")
    assert len(actual) == 1 + 4 * 9 and "Conv2d_2c_3x3" in actual and "Conv2d_1a_7x7" not in actual
    with torch.device("meta"):
        network = built("s3dg_slim")
    assert all(module.conv.bias is None for module in network.modules() if isinstance(module, SelfGate))


def test_gates_can_follow_whole_blocks() -> None:
    actual = gated_layers("s3d_paper", gates="blocks")
    assert actual == {"Conv2d_2c_3x3", *MIXED}
    network = small("s3d_paper", gates="blocks").eval()
    x = torch.randn(1, 3, 4, 32, 32)
    block = network.stages["Mixed_3b"]
    with torch.no_grad():
        found_before = network.forward_features(x, ["MaxPool_3a_3x3"])["MaxPool_3a_3x3"]
        gate, block.gate = block.gate, None  # type: ignore[assignment]
        plain = block(found_before)
        block.gate = gate
        assert torch.equal(block(found_before), gate(plain))  # type: ignore[operator]


def test_a_separable_stem_is_a_spatial_and_a_temporal_convolution() -> None:
    with torch.device("meta"):
        paper, slim = (built(name).stages["Conv2d_1a_7x7"] for name in ("s3d_paper", "s3d_slim"))
    assert (paper.spatial.conv.kernel_size, paper.temporal.conv.kernel_size) == ((1, 7, 7), (7, 1, 1))
    assert (paper.spatial.conv.stride, paper.temporal.conv.stride) == ((1, 2, 2), (2, 1, 1))
    assert slim.spatial.conv.kernel_size == (3, 7, 7) and slim.temporal is None


@pytest.mark.parametrize("k", slow_except(range(11), [4]))
@pytest.mark.parametrize("side", ["top", "bottom"])
def test_both_families_of_figure_4_have_the_same_temporal_kernel_sizes(side: str, k: int) -> None:
    with torch.device("meta"):
        networks = [built(f"{side}_heavy_{kind}_k{k}") for kind in ("i3d", "s3d")]
    spans = []
    for network in networks:
        layers = {
            stage: [m for m in network.stages[stage].modules() if isinstance(m, SpatioTemporalLayer)]
            for stage in network.stages
        }
        spans.append(
            {
                stage: max(
                    (c.conv.kernel_size[0] for m in stage_layers for c in (m.spatial, m.temporal) if c), default=1
                )
                for stage, stage_layers in layers.items()
            }
        )
    assert spans[0] == spans[1]
    assert spans[0]["Conv2d_1a_7x7"] == (7 if side == "bottom" or k == 0 else 1)


def test_normalization_without_scale_has_no_weight_to_train() -> None:
    network = small("s3dg_slim")
    norm = network.stages["Conv2d_1a_7x7"].spatial.norm  # type: ignore[union-attr]
    assert norm.eps == 1e-3
    assert norm.momentum == 0.001
    assert [name for name, _ in norm.named_parameters()] == ["bias"]
    assert "weight" not in norm.state_dict()
    set_momentum(network, 0.1)
    assert norm.momentum == 0.1


def test_a_non_local_block_starts_as_the_identity_and_has_a_global_receptive_field() -> None:
    block = small("nl_s3dg").stages["NonLocal_5b"]
    x = torch.randn(1, block.theta.in_channels, 2, 3, 3)
    assert torch.equal(block(x), x)
    torch.nn.init.normal_(block.output.weight)
    other = x.clone()
    other[..., 0, 0, 0] += 1
    assert ((block(x) - block(other)).abs().amax(1) > 0).all()


def test_a_non_local_block_is_attention_over_all_positions() -> None:
    block = small("nl_s3dg").stages["NonLocal_5b"].double()
    for layer in (block.theta, block.phi, block.g, block.output):
        torch.nn.init.normal_(layer.weight, std=0.2)
    x = torch.randn(1, block.theta.in_channels, 2, 2, 3, dtype=torch.float64)
    theta, phi, g = (layer(x)[0].flatten(1) for layer in (block.theta, block.phi, block.g))
    attention = torch.softmax(theta.T @ phi, 1)
    expected = x + block.output((g @ attention.T).reshape(1, -1, 2, 2, 3))
    assert torch.allclose(block(x), expected)


# Padding


@given(size=st.integers(1, 40), kernel=st.integers(1, 7), stride=st.integers(1, 3))
@settings(max_examples=200, deadline=None)
def test_same_padding_gives_ceil_of_size_over_stride(size: int, kernel: int, stride: int) -> None:
    before, after = same_padding(size, kernel, stride)
    assert (size + before + after - kernel) // stride + 1 == -(-size // stride) or kernel < stride
    assert 0 <= after - before <= 1


@given(size=st.integers(3, 12), kernel=st.sampled_from([2, 3, 5, 7]), stride=st.integers(1, 2))
@settings(max_examples=40, deadline=None)
def test_padding_follows_the_closed_form(size: int, kernel: int, stride: int) -> None:
    """Output i of TensorFlow's 'SAME' sums inputs i·stride − before … i·stride − before + kernel − 1."""
    before, _ = same_padding(size, kernel, stride)
    x = torch.arange(1.0, size + 1)
    starts = [i * stride - before for i in range(-(-size // stride))]
    windows = [[x[j].item() for j in range(s, s + kernel) if 0 <= j < size] for s in starts]
    clip = x.view(1, 1, 1, size, 1).expand(1, 1, 2, size, 3).contiguous()
    convolution = PaddedConv3d(1, 1, (1, kernel, 1), (1, stride, 1), padding="same")
    torch.nn.init.ones_(convolution.weight)
    assert convolution(clip)[0, 0, 0, :, 0].tolist() == pytest.approx([sum(w) for w in windows])
    pool = PaddedMaxPool3d((1, kernel, 1), (1, stride, 1), "same")
    assert pool(clip)[0, 0, 0, :, 0].tolist() == [max(w) for w in windows]


def test_the_padding_of_ported_weights_matters() -> None:
    """On an even input with stride 2, 'SAME' starts one pixel later than symmetric padding."""
    x = torch.zeros(1, 1, 1, 8, 8)
    x[..., 0, 0] = 1.0
    same, symmetric = (PaddedConv3d(1, 1, (1, 7, 7), (1, 2, 2), padding=p) for p in ("same", "symmetric"))
    with torch.no_grad():
        kernel = torch.arange(49.0).view(1, 1, 1, 7, 7)
        same.weight.copy_(kernel)
        symmetric.weight.copy_(kernel)
        assert same(x)[0, 0, 0, 0, 0] == 2 * 7 + 2
        assert symmetric(x)[0, 0, 0, 0, 0] == 3 * 7 + 3


def test_odd_strides_and_short_clips_match_explicit_padding() -> None:
    x = torch.randn(1, 2, 5, 9, 8)
    for kernel, stride in (((3, 3, 3), (2, 2, 2)), ((2, 2, 2), (2, 2, 2)), ((1, 3, 3), (1, 2, 2))):
        pads = [same_padding(n, k, s) for n, k, s in zip(x.shape[2:], kernel, stride, strict=True)]
        flat = [n for pair in reversed(pads) for n in pair]
        expected = F.max_pool3d(F.pad(x, flat, value=-torch.inf), kernel, stride)
        assert torch.equal(PaddedMaxPool3d(kernel, stride, "same")(x), expected)


@pytest.mark.parametrize(
    ("kernel", "stride", "padding"),
    [
        ((1, 1, 1), (1, 1, 1), "same"),
        ((3, 1, 1), (1, 1, 1), "same"),
        ((7, 1, 1), (2, 1, 1), "symmetric"),
        ((1, 3, 3), (1, 1, 1), "same"),
        ((1, 7, 7), (1, 2, 2), "symmetric"),
        ((1, 1, 1), (1, 2, 2), "symmetric"),
        ((3, 3, 3), (2, 2, 2), "symmetric"),
    ],
)
@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last_3d])
def test_folded_convolutions_match_conv3d(
    kernel: tuple[int, int, int], stride: tuple[int, int, int], padding: str, layout: torch.memory_format
) -> None:
    convolution = PaddedConv3d(4, 6, kernel, stride, bias=True, padding=padding)  # type: ignore[arg-type]
    x = torch.randn(2, 4, 5, 8, 9).to(memory_format=layout).requires_grad_()
    plain = x.detach().contiguous().requires_grad_()
    half = [k // 2 for k in kernel]
    expected = F.conv3d(plain, convolution.weight, convolution.bias, stride, half)
    actual = convolution(x)
    assert torch.allclose(actual, expected, atol=1e-5)
    for one, other in zip(
        torch.autograd.grad(actual.square().sum(), [x, convolution.weight]),
        torch.autograd.grad(expected.square().sum(), [plain, convolution.weight]),
        strict=True,
    ):
        assert torch.allclose(one, other, rtol=1e-3, atol=1e-4)


@settings(max_examples=100)
@given(
    kernel=st.sampled_from([3, 5, 7]),
    side=st.sampled_from([1, 3]),
    stride=st.integers(1, 3),
    num_frames=st.integers(1, 9),
    seed=st.integers(0, 99),
)
@example(kernel=7, side=1, stride=2, num_frames=6, seed=0)
@example(kernel=7, side=7, stride=2, num_frames=6, seed=0)
def test_gradients_on_short_clips_match_float64(
    kernel: int, side: int, stride: int, num_frames: int, seed: int
) -> None:
    """This includes clips so short that a kernel tap overlaps no frame.

    ``conv3d`` in float32 is not a valid reference, because oneDNN gets the two examples wrong on some CPUs.
    """
    torch.manual_seed(seed)
    convolution = PaddedConv3d(3, 4, (kernel, side, side), (stride, 1, 1), bias=True)
    x = torch.randn(2, 3, num_frames, 2, 3, requires_grad=True)
    wanted = [x, convolution.weight, convolution.bias]
    exact = [tensor.detach().double().requires_grad_() for tensor in wanted if tensor is not None]
    actual = convolution(x)
    expected = F.conv3d(exact[0], exact[1], exact[2], (stride, 1, 1), (kernel // 2, side // 2, side // 2))
    factor = torch.randn_like(actual)
    for one, other in zip(
        torch.autograd.grad(actual, wanted, factor), torch.autograd.grad(expected, exact, factor.double()), strict=True
    ):
        assert torch.allclose(one, other.float(), rtol=1e-4, atol=1e-5)


@st.composite
def pooling_inputs(draw) -> torch.Tensor:
    """Draw (B, C, T, H, W) with its axes in any order in memory, and with any strides for axes of length 1."""
    shape = [draw(st.integers(1, limit)) for limit in (2, 3, 7, 7, 7)]
    order = draw(st.sampled_from([(0, 1, 2, 3, 4), (0, 2, 3, 4, 1)]) | st.permutations(range(5)))
    x = torch.empty_permuted(shape, order).copy_(torch.randn(shape))
    if draw(st.booleans()):
        x[0, 0, 0, 0, 0] = draw(st.sampled_from([torch.nan, torch.inf, -torch.inf]))
    strides = [
        step if size > 1 or draw(st.booleans()) else shape[1] for size, step in zip(shape, x.stride(), strict=True)
    ]
    return x.as_strided(shape, strides)


@given(
    x=pooling_inputs(),
    kernel=st.tuples(*[st.integers(1, 3)] * 3).filter(lambda kernel: max(kernel) > 1),
    stride=st.tuples(*[st.integers(1, 2)] * 3),
    padding=st.sampled_from(["same", "symmetric"]),
)
@settings(max_examples=500)
def test_pooling_without_gradients_has_the_values_and_strides_of_max_pool3d(x, kernel, stride, padding) -> None:
    pool = PaddedMaxPool3d(kernel, stride, padding)
    expected = pool(x)
    original = x.clone()
    with torch.no_grad():
        actual = pool(x)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, equal_nan=True)
    assert actual.stride() == expected.stride() or expected[0].numel() == 1
    actual.zero_()
    torch.testing.assert_close(x, original, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("name", ["i3d", "s3dg_slim", "torchvision/s3d"])
@pytest.mark.parametrize("is_channels_last", [False, True])
@pytest.mark.parametrize("shape", [(1, 3, 9, 56, 72), (2, 3, 2, 33, 32)])
def test_inference_gives_every_endpoint_bit_for_bit_without_max_pool3d(name, is_channels_last, shape) -> None:
    network = small(name).eval()
    kaiming_init([network])
    clip = torch.randn(shape)
    if is_channels_last:
        to_device(network, torch.device("cpu"))
        clip = clip.to(memory_format=torch.channels_last_3d)

    with torch.no_grad():
        with patch.object(F, "max_pool3d", side_effect=AssertionError):
            actual = network.forward_features(clip, network.endpoints)
        # Exports take the general path, and so give the reference.
        with patch.object(torch.jit, "is_tracing", return_value=True):
            expected = network.forward_features(clip, network.endpoints)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, check_stride=True)
