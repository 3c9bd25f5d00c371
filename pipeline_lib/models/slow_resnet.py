"""Slow-only ResNets: MoDist's visual and motion pathways (MoDist, Table 1) and PySlowFast's Slow-R50.

The variants differ in temporal kernel sizes, stem stride, width, depth, and whether the motion pathway stacks its
frames or processes them independently.
"""

import math
from typing import Any

from torch import Tensor, nn

from pipeline_lib.config.errors import parsed
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork
from pipeline_lib.models.layers import (
    ConvNorm,
    PaddedMaxPool3d,
    Triple,
    batch_norm,
    init_frame_diff_,
    kaiming_init,
)
from pipeline_lib.models.options import SlowOptions

BLOCKS = {18: (2, 2, 2, 2), 34: (3, 4, 6, 3), 50: (3, 4, 6, 3)}
EXPANSION = {18: 1, 34: 1, 50: 4}


class ResidualBlock(nn.Module):
    """Bottleneck (T×1×1, 1×3×3, 1×1×1) or basic (T×3×3, 1×3×3) block, as in PySlowFast's ``resnet_helper.py``.

    T is ``temporal_kernel`` and must be odd. ``stride`` is spatial and applies to the bottleneck's 1×3×3 or the basic
    block's first convolution. ``dilation`` applies to the 3×3 kernels. ``zero_init_final_norm`` zeroes the scale of the
    last BatchNorm (PySlowFast's ``transform_final_bn``).
    """

    def __init__(
        self,
        in_channels: int,
        inner: int,
        out_channels: int,
        temporal_kernel: int,
        stride: int,
        *,
        bottleneck: bool,
        zero_init_final_norm: bool,
        eps: float,
        momentum: float,
        dilation: int = 1,
    ) -> None:
        super().__init__()

        def unit(c_in: int, c_out: int, kernel: Triple, step: int, activation: bool) -> ConvNorm:
            norm = batch_norm(c_out, eps=eps, momentum=momentum)
            stride = (1, step, step)
            return ConvNorm(c_in, c_out, kernel, stride, norm=norm, activation=activation, spatial_dilation=dilation)

        t = temporal_kernel
        if bottleneck:
            self.a = unit(in_channels, inner, (t, 1, 1), 1, True)
            self.b = unit(inner, inner, (1, 3, 3), stride, True)
            self.c: ConvNorm | None = unit(inner, out_channels, (1, 1, 1), 1, False)
        else:
            self.a = unit(in_channels, out_channels, (t, 3, 3), stride, True)
            self.b = unit(out_channels, out_channels, (1, 3, 3), 1, False)
            self.c = None
        last = self.b if self.c is None else self.c
        if zero_init_final_norm and last.norm is not None:
            nn.init.zeros_(last.norm.weight)
        needs_projection = in_channels != out_channels or stride != 1
        self.shortcut = unit(in_channels, out_channels, (1, 1, 1), stride, False) if needs_projection else None

    def forward(self, x: Tensor) -> Tensor:
        """Apply the block to features of shape (B, C, T, H, W)."""
        residual = x if self.shortcut is None else self.shortcut(x)
        out: Tensor = self.b(self.a(x))
        if self.c is not None:
            out = self.c(out)
        return out.add_(residual).relu_()


def build(num_classes: int, in_channels: int = 3, **options: Any) -> StagedNetwork:
    """Build a visual or motion pathway with endpoints conv1, pool1 and res2 … res5.

    ``in_channels`` is 3 for RGB and 2 for flow. See ``SlowOptions`` for ``options``.
    """
    config = parsed(SlowOptions, options, "model.options")
    stacked = config.frames == "stacked"
    norm = batch_norm(config.width, eps=config.batch_norm_eps, momentum=config.batch_norm_momentum)
    stem_channels = in_channels * config.num_frames if stacked else in_channels
    kernel = (config.stem_kernel, 7, 7)
    stem = ConvNorm(stem_channels, config.width, kernel, (config.stem_temporal_stride, 2, 2), norm=norm)
    stages: dict[str, nn.Module] = {"conv1": stem, "pool1": PaddedMaxPool3d((1, 3, 3), (1, 2, 2))}
    channels = config.width
    for index, (num_blocks, temporal_kernel) in enumerate(
        zip(BLOCKS[config.depth], config.temporal_kernels, strict=True)
    ):
        inner = config.width * 2**index
        out_channels = inner * EXPANSION[config.depth]
        is_dilated = config.dilated_res5 and index == 3
        blocks: list[nn.Module] = []
        for block in range(num_blocks):
            blocks.append(
                ResidualBlock(
                    channels,
                    inner,
                    out_channels,
                    temporal_kernel,
                    2 if block == 0 and index > 0 and not is_dilated else 1,
                    bottleneck=config.depth == 50,
                    zero_init_final_norm=config.zero_init_final_norm,
                    eps=config.batch_norm_eps,
                    momentum=config.batch_norm_momentum,
                    dilation=2 if is_dilated else 1,
                )
            )
            channels = out_channels
        stages[f"res{index + 2}"] = nn.Sequential(*blocks)
    kaiming_init(stages.values())
    if config.stem_init == "differences":
        # The gain cancels the Kaiming std. With stride 2, this tap and the next never read padding on even-length
        # clips.
        init_frame_diff_(stem.conv.weight, config.stem_kernel // 2, math.sqrt(config.width * math.prod(kernel) / 2))
    return StagedNetwork(
        stages,
        PooledHead(channels, num_classes, config.dropout or 0.0, config.num_hidden),
        ClipInput(in_channels, config.num_frames if stacked else None),
        num_classes,
        folds_time=stacked,
    )
