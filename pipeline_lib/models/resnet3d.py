"""Video ResNets from the R(2+1)D paper: R2D, f-R2D, MCx, rMCx, R3D and R(2+1)D, with 18 or 34 layers.

The variants differ in the convolution type of each stage (Figure 1). Blocks, widths and strides follow Table 1. The
stem has a spatial stride only. conv3_1, conv4_1 and conv5_1 downsample spatially, and also temporally unless the stage
is 2D (section 4.1: "downsampling becomes only spatial"). The (2+1)D midplanes and the BatchNorm settings (eps 1e-3,
momentum 0.1, i.e. 0.9 in Caffe2) follow the official code (facebookresearch/VMZ, c2/lib/models/builder/video_model.py).
"""

from typing import Any

from torch import Tensor, nn

from pipeline_lib.config.errors import parsed
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork
from pipeline_lib.models.layers import ConvNorm, Triple, batch_norm, kaiming_init
from pipeline_lib.models.options import Kind, ResNetOptions, WidthRule

BLOCKS = {18: (2, 2, 2, 2), 34: (3, 4, 6, 3)}
WIDTHS = (64, 128, 256, 512)
GROUPS = ("conv1", "conv2_x", "conv3_x", "conv4_x", "conv5_x")
# Midplanes between the stem's 1×7×7 and 3×1×1, as in facebookresearch/VMZ and torchvision. The formula would give 83.
STEM_MIDPLANES = 45


def get_midplanes(in_channels: int, out_channels: int, t: int = 3, d: int = 3) -> int:
    """Return the midplanes M at which a (2+1)D pair has about as many parameters as a t×d×d conv (section 3.5)."""
    return (t * d * d * in_channels * out_channels) // (d * d * in_channels + t * out_channels)


class Convolution(nn.Module):
    """A 2D, 3D or (2+1)D convolution with BatchNorm. (2+1)D has a ReLU between its two halves (section 3.5).

    ``kernel`` is the spatial kernel size; the temporal size is 3, or 1 for ``2d``. ``stride`` is (T, H, W), and its
    temporal part must be 1 for ``2d``. ``middle`` is the midplanes M for ``2plus1d``. ``activation`` adds a final ReLU.
    """

    def __init__(
        self,
        in_channels: int,
        out_channels: int,
        kernel: int,
        stride: Triple,
        *,
        kind: Kind,
        middle: int,
        activation: bool,
        eps: float,
        momentum: float,
    ) -> None:
        super().__init__()
        factorized = kind == "2plus1d"
        width = middle if factorized else out_channels
        self.spatial = ConvNorm(
            in_channels,
            width,
            (3 if kind == "3d" else 1, kernel, kernel),
            (1, *stride[1:]) if factorized else stride,
            norm=batch_norm(width, eps=eps, momentum=momentum),
            activation=factorized or activation,
        )
        self.temporal = (
            ConvNorm(
                width,
                out_channels,
                (3, 1, 1),
                (stride[0], 1, 1),
                norm=batch_norm(out_channels, eps=eps, momentum=momentum),
                activation=activation,
            )
            if factorized
            else None
        )

    def forward(self, x: Tensor) -> Tensor:
        """Apply the layer to features of shape (B, C, T, H, W)."""
        x = self.spatial(x)
        return x if self.temporal is None else self.temporal(x)


class BasicBlock(nn.Module):
    """Residual block relu(x + F(x)) (R(2+1)D, equation 1), with a projection shortcut if the shape changes."""

    def __init__(
        self,
        in_channels: int,
        out_channels: int,
        stride: Triple,
        *,
        kind: Kind,
        width_rule: WidthRule,
        eps: float,
        momentum: float,
    ) -> None:
        super().__init__()
        midplanes1 = get_midplanes(in_channels, out_channels)
        # torchvision reuses the first convolution's M. The paper computes M for each convolution.
        midplanes2 = midplanes1 if width_rule == "torchvision" else get_midplanes(out_channels, out_channels)

        def convolution(c_in: int, step: Triple, middle: int, activation: bool) -> Convolution:
            return Convolution(
                c_in,
                out_channels,
                3,
                step,
                kind=kind,
                middle=middle,
                activation=activation,
                eps=eps,
                momentum=momentum,
            )

        self.conv1 = convolution(in_channels, stride, midplanes1, True)
        self.conv2 = convolution(out_channels, (1, 1, 1), midplanes2, False)
        needs_projection = in_channels != out_channels or stride != (1, 1, 1)
        self.shortcut = (
            ConvNorm(
                in_channels,
                out_channels,
                (1, 1, 1),
                stride,
                norm=batch_norm(out_channels, eps=eps, momentum=momentum),
                activation=False,
            )
            if needs_projection
            else None
        )

    def forward(self, x: Tensor) -> Tensor:
        """Apply the block to features of shape (B, C, T, H, W)."""
        residual = x if self.shortcut is None else self.shortcut(x)
        out: Tensor = self.conv2(self.conv1(x))
        return out.add_(residual).relu_()


def build(num_classes: int, in_channels: int = 3, **options: Any) -> StagedNetwork:
    """Build a video ResNet with endpoints conv1 and conv2_x … conv5_x (Table 1).

    ``in_channels`` is 3 for RGB and 2 for flow. See ``ResNetOptions`` for ``options``.
    """
    config = parsed(ResNetOptions, options, "model.options")
    channels = in_channels * config.num_frames if config.fold_time else in_channels
    stages: dict[str, nn.Module] = {
        "conv1": Convolution(
            channels,
            config.width,
            7,
            (1, 2, 2),
            kind=config.kinds[0],
            middle=max(STEM_MIDPLANES * config.width // 64, 1),
            activation=True,
            eps=config.batch_norm_eps,
            momentum=config.batch_norm_momentum,
        )
    }
    channels = config.width
    for index, (kind, num_blocks) in enumerate(zip(config.kinds[1:], BLOCKS[config.depth], strict=True)):
        out_channels = WIDTHS[index] * config.width // 64
        step = 1 if index == 0 else 2
        stride = (1 if kind == "2d" else step, step, step)
        blocks: list[nn.Module] = []
        for _ in range(num_blocks):
            blocks.append(
                BasicBlock(
                    channels,
                    out_channels,
                    stride,
                    kind=kind,
                    width_rule=config.width_rule,
                    eps=config.batch_norm_eps,
                    momentum=config.batch_norm_momentum,
                )
            )
            channels, stride = out_channels, (1, 1, 1)
        stages[GROUPS[index + 1]] = nn.Sequential(*blocks)
    kaiming_init(stages.values())
    return StagedNetwork(
        stages,
        PooledHead(channels, num_classes, config.dropout or 0.0),
        ClipInput(in_channels, config.num_frames if config.fold_time else None),
        num_classes,
        folds_time=config.fold_time,
    )
