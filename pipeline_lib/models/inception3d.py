"""Inception-3D models: I3D, I2D, S3D and S3D-G (S3D-G paper), and the non-local S3D-G (D3D supplement).

As in Figure 2 of S3D-G, K indexes the eleven spatiotemporal layers: 0 is the stem, 1 is ``Conv2d_2c_3x3`` and 2 … 10
are the nine Mixed blocks. Layers from ``first_temporal_layer`` to ``last_temporal_layer`` (inclusive) are 3D, the rest
are 2D.

Widths and endpoint names follow Inception v1 in TF-slim's ``research/slim/nets/s3dg.py``, as do the defaults: BatchNorm
with eps 1e-3, decay 0.999 and no scale, and truncated normal init with std 0.01. The temporal half of a separable
convolution has a bias, no BatchNorm and identity init (``i3d_utils.py``).
"""

from collections import OrderedDict

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline_lib.config.model_options import InceptionOptions, TemporalInit
from pipeline_lib.models.base import ClipInput, StagedNetwork
from pipeline_lib.models.layers import (
    ConvNorm,
    PaddedMaxPool3d,
    SelfGate,
    Triple,
    batch_norm,
    init_frame_diff_,
    is_cpu_inference,
)


class NonLocal(nn.Module):
    """Embedded Gaussian non-local block over space and time: x + W · softmax(θ(x)ᵀ φ(x)) g(x).

    Follows Wang et al., "Non-local Neural Networks", section 3.3, with the D3D supplement's two changes: no BatchNorm
    and no subsampling of φ and g. The inner width is half the input width. The output projection is zero-initialized so
    that the block starts as the identity (Wang et al., section 4.1, zero the BatchNorm scale instead). As in the
    original, attention scores are not scaled by 1/√channels.
    """

    def __init__(self, channels: int) -> None:
        super().__init__()
        inner = max(channels // 2, 1)
        self.theta = nn.Conv3d(channels, inner, 1)
        self.phi = nn.Conv3d(channels, inner, 1)
        self.g = nn.Conv3d(channels, inner, 1)
        self.output = nn.Conv3d(inner, channels, 1)
        for layer in (self.theta, self.phi, self.g):
            nn.init.normal_(layer.weight, std=0.01)
            nn.init.zeros_(layer.bias)  # type: ignore[arg-type]
        nn.init.zeros_(self.output.weight)
        nn.init.zeros_(self.output.bias)  # type: ignore[arg-type]

    def forward(self, x_BCTHW: Tensor) -> Tensor:
        query = self.theta(x_BCTHW).flatten(2).transpose(1, 2)
        key = self.phi(x_BCTHW).flatten(2).transpose(1, 2)
        value = self.g(x_BCTHW).flatten(2).transpose(1, 2)
        attended = F.scaled_dot_product_attention(query, key, value, scale=1.0)
        context = attended.transpose(1, 2).reshape(x_BCTHW.shape[0], -1, *x_BCTHW.shape[2:])
        output: Tensor = x_BCTHW + self.output(context)
        return output


# Widths: branch 0; branch 1 reduce, out; branch 2 reduce, out; branch 3.
MIXED: dict[str, tuple[int, int, int, int, int, int]] = {
    "Mixed_3b": (64, 96, 128, 16, 32, 32),
    "Mixed_3c": (128, 128, 192, 32, 96, 64),
    "Mixed_4b": (192, 96, 208, 16, 48, 64),
    "Mixed_4c": (160, 112, 224, 24, 64, 64),
    "Mixed_4d": (128, 128, 256, 24, 64, 64),
    "Mixed_4e": (112, 144, 288, 32, 64, 64),
    "Mixed_4f": (256, 160, 320, 32, 128, 128),
    "Mixed_5b": (256, 160, 320, 32, 128, 128),
    "Mixed_5c": (384, 192, 384, 48, 128, 128),
}
# Max pooling before a block: name, kernel and stride over (T, H, W).
POOLS: dict[str, tuple[str, Triple, Triple]] = {
    "Conv2d_2b_1x1": ("MaxPool_2a_3x3", (1, 3, 3), (1, 2, 2)),
    "Mixed_3b": ("MaxPool_3a_3x3", (1, 3, 3), (1, 2, 2)),
    "Mixed_4b": ("MaxPool_4a_3x3", (3, 3, 3), (2, 2, 2)),
    "Mixed_5b": ("MaxPool_5a_2x2", (2, 2, 2), (2, 2, 2)),
}
TEMPORAL_LAYERS: tuple[str, ...] = ("Conv2d_1a_7x7", "Conv2d_2c_3x3", *MIXED)
DIFFERENCES_GAIN = 100.0
"""Scale of the frame-difference stem init relative to TF-slim's init. Tuned on gestures."""


def _norm(channels: int, config: InceptionOptions) -> nn.BatchNorm3d:
    return batch_norm(
        channels, eps=config.batch_norm_eps, momentum=config.batch_norm_momentum, scale=config.learns_scale
    )


def _gate(channels: int, config: InceptionOptions) -> SelfGate:
    return SelfGate(channels, bias=config.gate_bias, pooling=config.gate_pooling)


class SpatioTemporalLayer(nn.Module):
    """A 2D, 3D or separable convolution (S3D-G, section 4.4) with optional feature gating (section 4.6).

    The gate follows the last ReLU, as in the released code. The paper does not specify the order.

    The kernel is t×k×k, so ``t=1`` makes the layer 2D. Only the stem has a ``stride`` (T, H, W). ``gated`` forces a
    gate. With ``gates: temporal_convolutions`` every separable layer has one.
    """

    def __init__(
        self,
        c_in: int,
        c_out: int,
        t: int,
        k: int,
        config: InceptionOptions,
        stride: Triple = (1, 1, 1),
        *,
        gated: bool = False,
    ) -> None:
        super().__init__()
        is_stem = stride != (1, 1, 1)
        norm = _norm(c_out, config)
        padding = config.padding_mode
        self.temporal: ConvNorm | None = None
        if t > 1 and (config.separable_stem if is_stem else config.convolution == "separable"):
            self.spatial = ConvNorm(c_in, c_out, (1, k, k), (1, *stride[1:]), norm=norm, padding=padding)
            temporal_norm = _norm(c_out, config) if config.variant == "torchvision" else None
            self.temporal = ConvNorm(c_out, c_out, (t, 1, 1), (stride[0], 1, 1), norm=temporal_norm, padding=padding)
            gated = gated or config.gates == "temporal_convolutions"
        else:
            self.spatial = ConvNorm(c_in, c_out, (t, k, k), stride, norm=norm, padding=padding)
        self.gate = _gate(c_out, config) if gated else None

    def forward(self, x: Tensor) -> Tensor:
        x = self.spatial(x)
        if self.temporal is not None:
            x = self.temporal(x)
        if self.gate is not None:
            x = self.gate(x)
        return x


def _branch(**layers: nn.Module) -> nn.Sequential:
    return nn.Sequential(OrderedDict(layers))


class Mixed(nn.Module):
    """Inception block with four parallel branches, concatenated along channels (S3D-G, Figure 3).

    ``t`` is the temporal kernel size: 3, or 1 in a 2D block.
    """

    def __init__(self, in_channels: int, widths: list[int], t: int, config: InceptionOptions) -> None:
        super().__init__()
        w0, w1_reduce, w1, w2_reduce, w2, w3 = widths
        separable = config.convolution == "separable"
        gated = config.gates == "branches"
        # Footnote 5: the two 1×1×1 branches may also be followed by a temporal convolution.
        t_pointwise = t if config.temporal_branches == 4 and separable else 1
        t2 = t if config.branch_2_kernel > 1 or separable else 1

        self.Branch_0 = _branch(Conv2d_0a_1x1=SpatioTemporalLayer(in_channels, w0, t_pointwise, 1, config, gated=gated))
        self.Branch_1 = _branch(
            Conv2d_0a_1x1=SpatioTemporalLayer(in_channels, w1_reduce, 1, 1, config),
            Conv2d_0b_3x3=SpatioTemporalLayer(w1_reduce, w1, t, 3, config, gated=gated),
        )
        self.Branch_2 = _branch(
            Conv2d_0a_1x1=SpatioTemporalLayer(in_channels, w2_reduce, 1, 1, config),
            Conv2d_0b_3x3=SpatioTemporalLayer(w2_reduce, w2, t2, config.branch_2_kernel, config, gated=gated),
        )
        self.Branch_3 = _branch(
            MaxPool_0a_3x3=PaddedMaxPool3d((t, 3, 3), (1, 1, 1), config.padding_mode),
            Conv2d_0b_1x1=SpatioTemporalLayer(in_channels, w3, t_pointwise, 1, config, gated=gated),
        )

        self.out_channels = w0 + w1 + w2 + w3
        self.gate = _gate(self.out_channels, config) if config.gates == "blocks" else None

    def forward(self, x: Tensor) -> Tensor:
        # If the kernels are in channels_last_3d, each branch would convert its input to that format separately.
        if is_cpu_inference(x) and self.Branch_0.get_parameter("Conv2d_0a_1x1.spatial.conv.weight").stride(-1) > 1:
            x = x.to(memory_format=torch.channels_last_3d)

        x = torch.cat([self.Branch_0(x), self.Branch_1(x), self.Branch_2(x), self.Branch_3(x)], 1)
        return x if self.gate is None else self.gate(x)


class InceptionHead(nn.Module):
    """Classifier head of TF-slim's ``s3dg.py``: t×7×7 average pooling (stride 1), dropout, 1×1×1 conv, global mean.

    The pooling window is clamped to the feature size to support small inputs.
    """

    def __init__(self, in_channels: int, num_classes: int, dropout: float, temporal_kernel: int) -> None:
        super().__init__()
        self.temporal_kernel = temporal_kernel
        self.dropout = nn.Dropout(dropout)
        self.conv = nn.Conv3d(in_channels, num_classes, 1)

    def forward(self, x_BCTHW: Tensor) -> Tensor:
        """Map features (B, C, T, H, W) to logits (B, num_classes)."""
        t, h, w = x_BCTHW.shape[2:]
        pooled = F.avg_pool3d(x_BCTHW, (min(self.temporal_kernel, t), min(7, h), min(7, w)), 1)
        logits: Tensor = self.conv(self.dropout(pooled)).mean((2, 3, 4))
        return logits


def initialize(network: nn.Module, temporal_init: TemporalInit) -> None:
    """Apply TF-slim's init (normal with std 0.01, truncated at 2 std), and ``temporal_init`` to temporal convs."""
    for name, module in network.named_modules():
        if not isinstance(module, nn.Conv3d):
            continue
        if name.endswith("temporal.conv") and module.bias is not None:
            if temporal_init == "identity":
                nn.init.dirac_(module.weight)
            else:
                nn.init.kaiming_normal_(module.weight)
        elif name.startswith("head"):
            nn.init.xavier_uniform_(module.weight)
        elif not name.startswith("stages.NonLocal"):
            nn.init.trunc_normal_(module.weight, std=0.01, a=-0.02, b=0.02)
        if module.bias is not None:
            nn.init.zeros_(module.bias)


def build(config: InceptionOptions, num_classes: int, in_channels: int) -> StagedNetwork:
    """Build an Inception-3D model with TF-slim's endpoint names.

    Args:
        config: Selects the variant (I2D, I3D, S3D or S3D-G), its width and its initialization.
        num_classes: Number of logits.
        in_channels: 3 for RGB, 2 for flow.
    """
    temporal = TEMPORAL_LAYERS[config.first_temporal_layer : config.last_temporal_layer + 1]
    stages: dict[str, nn.Module] = {}

    def add_pool_before(name: str) -> None:
        pool, kernel, stride = POOLS[name]
        if not config.temporal_stride:
            kernel = (1, *kernel[1:])
            stride = (1, *stride[1:])
        stages[pool] = PaddedMaxPool3d(kernel, stride, config.padding_mode)

    stem_time = config.stem_kernel if "Conv2d_1a_7x7" in temporal else 1
    stem_stride = (2 if config.temporal_stride else 1, 2, 2)
    stem_width = config.scaled(64)
    channels = config.scaled(192)
    stages["Conv2d_1a_7x7"] = stem = SpatioTemporalLayer(in_channels, stem_width, stem_time, 7, config, stem_stride)
    add_pool_before("Conv2d_2b_1x1")
    stages["Conv2d_2b_1x1"] = SpatioTemporalLayer(stem_width, stem_width, 1, 1, config)
    t = 3 if "Conv2d_2c_3x3" in temporal else 1
    gated = config.gates in ("branches", "blocks")
    stages["Conv2d_2c_3x3"] = SpatioTemporalLayer(stem_width, channels, t, 3, config, gated=gated)

    for name, widths in MIXED.items():
        if name in POOLS:
            add_pool_before(name)
        if config.non_local and name in ("Mixed_5b", "Mixed_5c"):
            stages[name.replace("Mixed", "NonLocal")] = NonLocal(channels)
        scaled_widths = [config.scaled(width) for width in widths]
        block = Mixed(channels, scaled_widths, 3 if name in temporal else 1, config)
        stages[name] = block
        channels = block.out_channels

    # Figure 2: average pooling spans two time steps if the last blocks are 3D, and one if they are 2D.
    head = InceptionHead(channels, num_classes, config.dropout or 0.0, 2 if "Mixed_5c" in temporal else 1)
    network = StagedNetwork(stages, head, ClipInput(in_channels), num_classes)
    initialize(network, config.temporal_init)
    if config.stem_init == "differences":
        # With stride 2 and 'SAME' padding, this tap and the next never read padding on even-length clips.
        init_frame_diff_(stem.spatial.conv.weight, stem_time // 2 - 1, DIFFERENCES_GAIN)
    return network
