"""A small network for motion, with a stem for optical flow or for the frame pairs that the flow comes from.

Both stems produce the same feature map, so a student can take over all other layers of a flow teacher. At the default
width it has 130,000 parameters and trains in a minute on one CPU core.
"""

import torch
from torch import Tensor, nn

from pipeline_lib.config.model_options import MotionNetOptions
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork, half_size


def _spatial(in_channels: int, out_channels: int, kernel: int, stride: int = 1) -> list[nn.Module]:
    padding = (kernel - 1) // 2
    conv = nn.Conv3d(
        in_channels, out_channels, (1, kernel, kernel), (1, stride, stride), (0, padding, padding), bias=False
    )
    return [conv, nn.BatchNorm3d(out_channels)]


def _temporal(in_channels: int, out_channels: int, stride: int) -> list[nn.Module]:
    conv = nn.Conv3d(in_channels, out_channels, (3, 1, 1), (stride, 1, 1), (1, 0, 0), bias=False)
    return [conv, nn.BatchNorm3d(out_channels)]


class HalfSize(nn.Module):
    """Average 2 × 2 pixels. ``AvgPool3d`` would copy the clip to another memory format and back."""

    def forward(self, clip_BCTHW: Tensor) -> Tensor:
        """Map (B, C, T, H, W) to (B, C, T, H // 2, W // 2)."""
        return half_size(clip_BCTHW)


class PairStem(nn.Module):
    """Estimate motion features from the mean and the difference of each frame pair."""

    def __init__(self, width: int) -> None:
        super().__init__()
        hidden = 4 * width
        self.encoder = nn.Sequential(
            *_spatial(6, 2 * width, 4, 2), nn.ReLU(inplace=True), *_spatial(2 * width, hidden, 3, 2), nn.ReLU(True)
        )
        self.local, norm = _spatial(hidden, hidden, 1)
        # Sees the whole frame, so it can subtract camera motion as the teacher's input does.
        self.context = nn.Conv3d(hidden, hidden, 1)
        self.decoder = nn.Sequential(norm, nn.ReLU(inplace=True), *_spatial(hidden, 3 * width, 3))

    def forward(self, clip_BCTHW: Tensor) -> Tensor:
        """Map (B, 3, 2T, H, W) to (B, 3 · width, T, H / 4, W / 4)."""
        first = clip_BCTHW[:, :, 0::2]
        second = clip_BCTHW[:, :, 1::2]
        x = self.encoder(torch.cat([first + second, 8 * (second - first)], dim=1))
        # Averaged with the channels last, so that the gradient has the memory format of the others.
        context = self.context(x.movedim(1, 4).mean(dim=(2, 3), keepdim=True).movedim(4, 1))
        features: Tensor = self.decoder(self.local(x) + context)
        return features


def build(config: MotionNetOptions, num_classes: int, in_channels: int) -> StagedNetwork:
    """Build a small motion classifier with the endpoints ``stem`` and ``block1`` … ``block4``.

    Args:
        config: The width and the dropout.
        num_classes: Number of logits.
        in_channels: 3 for RGB frame pairs, 2 for flow. Only the stem differs.
    """
    width = config.width
    takes_pairs = in_channels == 3
    stages = {
        "stem": PairStem(width) if takes_pairs else nn.Sequential(HalfSize(), *_spatial(in_channels, 3 * width, 4, 2)),
        # The stem's output is distilled before this ReLU, so it must not be in place.
        "block1": nn.Sequential(nn.ReLU(), *_spatial(3 * width, 6 * width, 3, 2), nn.ReLU(inplace=True)),
        "block2": nn.Sequential(*_temporal(6 * width, 8 * width, 2), nn.ReLU(inplace=True)),
        "block3": nn.Sequential(*_spatial(8 * width, 12 * width, 3, 2), nn.ReLU(inplace=True)),
        "block4": nn.Sequential(*_temporal(12 * width, 16 * width, 1), nn.ReLU(inplace=True)),
    }
    head = PooledHead(16 * width, num_classes, config.dropout or 0.0, std=0.05)
    return StagedNetwork(stages, head, ClipInput(in_channels, takes_pairs=takes_pairs), num_classes)
