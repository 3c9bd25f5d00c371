"""Slow-only ResNets: MoDist's visual and motion pathways (MoDist, Table 1) and PySlowFast's Slow-R50.

The variants differ in temporal kernel sizes, stem stride, width, depth, and whether the motion pathway stacks its
frames as channels.
"""

import math

from torch import Tensor, nn

from pipeline_lib.config.model_options import SlowOptions
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork
from pipeline_lib.models.layers import (
    RESNET_BLOCKS,
    ConvNorm,
    PaddedMaxPool3d,
    Triple,
    batch_norm,
    init_frame_diff_,
    kaiming_init,
)


class ResidualBlock(nn.Module):
    """Bottleneck (T×1×1, 1×3×3, 1×1×1) or basic (T×3×3, 1×3×3) block, as in PySlowFast's ``resnet_helper.py``.

    T is ``t`` and must be odd. ``stride`` is spatial and applies to the bottleneck's 1×3×3 or the basic block's first
    convolution. ``dilation`` applies to the 3×3 kernels.
    """

    def __init__(self, in_channels: int, inner: int, t: int, stride: int, dilation: int, config: SlowOptions) -> None:
        super().__init__()

        def unit(c_in: int, c_out: int, kernel: Triple, step: int, activation: bool) -> ConvNorm:
            norm = batch_norm(c_out, eps=config.batch_norm_eps, momentum=config.batch_norm_momentum)
            stride = (1, step, step)
            return ConvNorm(c_in, c_out, kernel, stride, norm=norm, activation=activation, spatial_dilation=dilation)

        is_bottleneck = config.depth == 50
        self.out_channels = out_channels = 4 * inner if is_bottleneck else inner
        if is_bottleneck:
            self.a = unit(in_channels, inner, (t, 1, 1), 1, True)
            self.b = unit(inner, inner, (1, 3, 3), stride, True)
            self.c: nn.Module = unit(inner, out_channels, (1, 1, 1), 1, False)
        else:
            self.a = unit(in_channels, out_channels, (t, 3, 3), stride, True)
            self.b = unit(out_channels, out_channels, (1, 3, 3), 1, False)
            self.c = nn.Identity()
        if config.zero_init_final_norm:
            nn.init.zeros_(self.get_parameter("c.norm.weight" if is_bottleneck else "b.norm.weight"))
        needs_projection = in_channels != out_channels or stride != 1
        self.shortcut = unit(in_channels, out_channels, (1, 1, 1), stride, False) if needs_projection else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        residual = self.shortcut(x)
        out: Tensor = self.c(self.b(self.a(x)))
        return out.add_(residual).relu_()


def build(config: SlowOptions, num_classes: int, in_channels: int) -> StagedNetwork:
    """Build a visual or motion pathway with endpoints conv1, pool1 and res2 … res5.

    Args:
        config: The depth, the width, and each stage's temporal kernel size.
        num_classes: Number of logits.
        in_channels: 3 for RGB, 2 for flow.
    """
    norm = batch_norm(config.width, eps=config.batch_norm_eps, momentum=config.batch_norm_momentum)
    stem_channels = in_channels * (config.clip_frames or 1)
    kernel = (config.stem_kernel, 7, 7)
    stem = ConvNorm(stem_channels, config.width, kernel, (config.stem_temporal_stride, 2, 2), norm=norm)
    stages: dict[str, nn.Module] = {"conv1": stem, "pool1": PaddedMaxPool3d((1, 3, 3), (1, 2, 2))}

    channels = config.width
    for index, (num_blocks, t) in enumerate(zip(RESNET_BLOCKS[config.depth], config.temporal_kernels, strict=True)):
        dilation = 2 if config.dilated_res5 and index == 3 else 1
        stride = 2 if index > 0 and dilation == 1 else 1
        stages[f"res{index + 2}"] = blocks = nn.Sequential()
        for _ in range(num_blocks):
            block = ResidualBlock(channels, config.width * 2**index, t, stride, dilation, config)
            blocks.append(block)
            channels = block.out_channels
            stride = 1

    kaiming_init(stages.values())
    if config.stem_init == "differences":
        # The gain cancels the Kaiming std. With stride 2, this tap and the next never read padding on even-length
        # clips.
        init_frame_diff_(stem.conv.weight, config.stem_kernel // 2, math.sqrt(config.width * math.prod(kernel) / 2))

    head = PooledHead(channels, num_classes, config.dropout or 0.0, config.num_hidden)
    clip = ClipInput(in_channels, config.clip_frames)
    return StagedNetwork(stages, head, clip, num_classes, folds_time=config.frames == "stacked")
