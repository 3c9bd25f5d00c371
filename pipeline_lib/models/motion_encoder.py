"""The frozen motion features of ``flowdistill fit``: a small encoder of frame pairs, and Fisher vectors of its output.

The encoder regresses the HOF and MBH histograms of optical flow (Dalal et al., "Human detection using oriented
histograms of flow and appearance", ECCV 2006), so no flow is computed at inference. The target ``motion_encoder``
trains it on synthetic video without labels, and ``WEIGHTS`` is a copy of the result.
"""

from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline_lib.config.model_options import MotionEncoderOptions
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork, half_size
from pipeline_lib.models.fisher import NUM_CHANNELS, FisherVector, mirror
from pipeline_lib.models.io import load_weights
from pipeline_lib.utils.errors import UserError

WEIGHTS = Path(__file__).with_name("motion_encoder.safetensors")
"""The shipped weights and codebooks. Their metadata holds the training's specification and provenance."""

BLOCK_SHAPES = ((3, 2), (1, 3), (4, 1))
"""The duration and the side of the blocks of each Fisher vector."""


def _structure_tensor(mean: Tensor, change: Tensor) -> Tensor:
    """Compute the six products of the Lucas-Kanade equations, normalized by local contrast.

    Maps the mean and the difference of frame pairs, (N, 1, H, W) in gray levels, to (N, 6, H / 2, W / 2) in [-1, 1].
    """
    padded = F.pad(mean, (1, 1, 1, 1), mode="replicate")
    dx = (padded[..., 1:-1, 2:] - padded[..., 1:-1, :-2]) / 2
    dy = (padded[..., 2:, 1:-1] - padded[..., :-2, 1:-1]) / 2
    factors = ((dx, dx), (dy, dy), (change, change), (dx, change), (dy, change), (dx, dy))
    products = [half_size(first * second) for first, second in factors]
    energy = products[0] + products[1] + products[2]
    # The floor follows the frame's contrast, so that dark video is read like bright video, down to rounding noise.
    floor = 0.02 * energy.mean(dim=(2, 3), keepdim=True) + 0.5
    normalized = torch.cat(products, dim=1) / (energy + floor)
    return normalized.contiguous(memory_format=torch.channels_last)


def _norm_relu(channels: int) -> list[nn.Module]:
    return [nn.BatchNorm2d(channels), nn.ReLU(inplace=True)]


class PairEncoder(nn.Module):
    """Estimate the square roots of the flow histograms of frame pairs, from three scales."""

    def __init__(self) -> None:
        super().__init__()
        self.fine = nn.Conv2d(6, 32, 4, stride=2, padding=1, bias=False)
        self.medium = nn.Conv2d(6, 32, 3, padding=1, bias=False)
        self.down = nn.Sequential(*_norm_relu(32), nn.Conv2d(32, 64, 4, stride=2, padding=1, bias=False))
        self.coarse = nn.Conv2d(6, 64, 3, padding=1, bias=False)
        self.merge = nn.Sequential(*_norm_relu(64))
        self.local = nn.Conv2d(64, 64, 3, padding=1, bias=False)
        # Sees the whole frame, so it can subtract camera motion as the target does.
        self.context = nn.Linear(64, 64)
        self.residual = nn.Sequential(*_norm_relu(64), nn.Conv2d(64, 64, 3, padding=1, bias=False))
        self.output = nn.Sequential(*_norm_relu(64), nn.Conv2d(64, NUM_CHANNELS, 1))

    def forward(self, pairs: Tensor) -> Tensor:
        """Map float (N, 2, H, W) in gray levels from 0 to 255 to (N, 24, H // 8, W // 8)."""
        mean = (pairs[:, :1] + pairs[:, 1:]) / 2
        change = pairs[:, 1:] - pairs[:, :1]
        scales = []
        for _ in range(3):
            scales.append(_structure_tensor(mean, change))
            mean = half_size(mean)
            change = half_size(change)
        x = self.down(self.fine(scales[0]) + self.medium(scales[1]))
        x = self.merge(x + self.coarse(scales[2]))
        context = self.context(x.mean(dim=(2, 3)))
        x = x + self.residual(self.local(x) + context[..., None, None])
        # Start near the targets' mean and standard deviation.
        roots: Tensor = 0.1 * self.output(x) + 0.1
        return roots


class MotionFeatures(nn.Module):
    """Describe the motion in a clip of 16 gray frame pairs. The frames of a pair are 1/14 s apart.

    Examples:
        >>> features = load_motion_features()
        >>> features(torch.zeros(16, 2, 96, 128, dtype=torch.uint8))["plain"].shape
        torch.Size([19584])
    """

    def __init__(self) -> None:
        super().__init__()
        self.encoder = PairEncoder()
        self.codebooks = nn.ModuleList(FisherVector(duration, side) for duration, side in BLOCK_SHAPES)

    def cells(self, pairs: Tensor) -> Tensor:
        """Map uint8 (N, 2, 96, 128) to non-negative float32 histograms (N, 24, 12, 16). Pairs are independent."""
        roots: Tensor = self.encoder(pairs.float())
        return roots.relu().square()

    def describe(self, cells: Tensor, mirrored: bool = True) -> dict[str, Tensor]:
        """Map the cells of 16 pairs, or of another even number from 8, to float32 vectors (19584,).

        ``plain`` distinguishes left from right. ``mirrored`` adds the mirrored cells, so it is flip-invariant.
        Leaving it out halves the time.
        """
        plain = self._fisher_vectors(cells)
        if not mirrored:
            return {"plain": plain}
        return {"plain": plain, "mirrored": plain + self._fisher_vectors(mirror(cells))}

    def _fisher_vectors(self, cells: Tensor) -> Tensor:
        return torch.cat([codebook(cells) for codebook in self.codebooks], dim=-1)

    def forward(self, pairs: Tensor) -> dict[str, Tensor]:
        """Return ``describe(cells(pairs))`` of uint8 (16, 2, 96, 128)."""
        return self.describe(self.cells(pairs))


def gray_pairs(clip_BCTHW: Tensor) -> Tensor:
    """Convert RGB frame pairs (B, 3, 2T, H, W) in [-1, 1] to the encoder's input, (B · T, 2, H, W) in gray levels."""
    # Green is most of the luminance.
    gray = 127.5 * (clip_BCTHW[:, 1] + 1)
    return gray.reshape(-1, 2, *gray.shape[2:])


class CellStage(nn.Module):
    """Apply the encoder to the trainer's clips."""

    def __init__(self) -> None:
        super().__init__()
        self.features = MotionFeatures()

    def forward(self, clip_BCTHW: Tensor) -> Tensor:
        """Map (B, 3, 2T, H, W) in [-1, 1] to the square roots of the histograms, (B, 24, T, H // 8, W // 8)."""
        roots: Tensor = self.features.encoder(gray_pairs(clip_BCTHW))
        return torch.unflatten(roots, 0, (len(clip_BCTHW), -1)).transpose(1, 2)


def build(config: MotionEncoderOptions, num_classes: int, in_channels: int) -> StagedNetwork:
    """Build the encoder as a network for RGB frame pairs, with the endpoint ``cells``.

    Args:
        config: Supplies the classifier's dropout.
        num_classes: Number of logits.
        in_channels: Must be 3.
    """
    if in_channels != 3:
        raise UserError("motion_encoder estimates motion from RGB frames; set the modality to rgb")
    head = PooledHead(NUM_CHANNELS, num_classes, config.dropout or 0.0)
    return StagedNetwork({"cells": CellStage()}, head, ClipInput(in_channels, takes_pairs=True), num_classes)


def motion_features_of(network: nn.Module) -> MotionFeatures:
    """Return the encoder and the codebooks inside a network from ``build``."""
    features = network.get_submodule("stages.cells.features")
    assert isinstance(features, MotionFeatures)
    return features


def load_motion_features(path: Path = WEIGHTS) -> MotionFeatures:
    """Load the shipped motion features, or those of another training, frozen and in eval mode."""
    network = build(MotionEncoderOptions(), num_classes=1, in_channels=3)
    network.remove_classifier()
    if not network.input_scale.is_meta:
        network.load_state_dict(load_weights(path)[0])
    return motion_features_of(network).eval().requires_grad_(False)
