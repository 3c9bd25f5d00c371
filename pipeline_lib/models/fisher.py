"""Fisher vectors of blocks of flow histograms.

J. Sánchez, F. Perronnin, T. Mensink and J. Verbeek, "Image classification with the Fisher vector: theory and practice",
IJCV 2013. The descriptors follow H. Wang and C. Schmid, "Action recognition with improved trajectories", ICCV 2013.

Cells are float (T, 24, H, W): for each of T frame pairs the histograms HOF, MBHx and MBHy, of 8 directions each.
Direction k is at k · 45° from the x axis (right) toward the y axis (down). All shapes may have leading batch axes.
"""

import itertools
import math
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

NUM_DIRECTIONS = 8
NUM_CHANNELS = 3 * NUM_DIRECTIONS
PCA_DIM = 48
NUM_COMPONENTS = 64
VECTOR_DIM = 2 * NUM_COMPONENTS * (PCA_DIM + 3)

# Mirroring negates x and u. That negates the first component of (u, v) and of ∇v, and the second one of ∇u.
_NEGATE_X = [4, 3, 2, 1, 0, 7, 6, 5]
_NEGATE_Y = [0, 7, 6, 5, 4, 3, 2, 1]
_MIRRORED_CHANNELS = [*_NEGATE_X, *(8 + k for k in _NEGATE_Y), *(16 + k for k in _NEGATE_X)]


def mirror(cells: Tensor) -> Tensor:
    """Return the cells of the horizontally flipped flow."""
    return cells.flip(-1)[..., _MIRRORED_CHANNELS, :, :]


class Blocks(NamedTuple):
    """N local descriptors of a clip.

    Attributes:
        histograms: (N, duration · side² · 24), L1-normalized and square-rooted (RootSIFT).
        positions: (N, 3) as t, y, x. The last two are in standard deviations from the center of the motion.
        weights: (N,), each block's fraction of the motion.
    """

    histograms: Tensor
    positions: Tensor
    weights: Tensor


def _standardized_axis(mass: Tensor) -> Tensor:
    """Return the coordinates of evenly spaced points, centered and scaled by their distribution ``mass``, (N,)."""
    mass = mass / mass.sum(dim=-1, keepdim=True)
    coordinates = torch.linspace(-1, 1, mass.shape[-1], device=mass.device)
    offsets = coordinates - (mass * coordinates).sum(dim=-1, keepdim=True)
    deviation = (mass * offsets.square()).sum(dim=-1, keepdim=True).sqrt()
    return offsets / deviation.clamp(min=0.08)


def _take_rows(matrix: Tensor, rows: Tensor) -> Tensor:
    return matrix.gather(-2, rows[..., None].expand(*rows.shape, matrix.shape[-1]))


class FisherVector(nn.Module):
    """Encode blocks of ``side`` × ``side`` cells that last for 2 · ``duration`` frame pairs.

    The buffers hold the codebook: a whitening PCA of the histograms, and a diagonal Gaussian mixture of its output and
    the position.
    """

    center: Tensor
    projection: Tensor
    priors: Tensor
    means: Tensor
    variances: Tensor

    def __init__(self, duration: int, side: int) -> None:
        super().__init__()
        self.duration = duration
        self.side = side
        block_dim = duration * side * side * NUM_CHANNELS
        self.register_buffer("center", torch.zeros(block_dim))
        self.register_buffer("projection", torch.zeros(block_dim, PCA_DIM))
        self.register_buffer("priors", torch.ones(NUM_COMPONENTS))
        self.register_buffer("means", torch.zeros(NUM_COMPONENTS, PCA_DIM + 3))
        self.register_buffer("variances", torch.ones(NUM_COMPONENTS, PCA_DIM + 3))

    def blocks(self, cells: Tensor) -> Blocks:
        """Return the half of a clip's overlapping blocks that move most."""
        steps = (cells[..., 0::2, :, :, :] + cells[..., 1::2, :, :, :]) / 2
        steps = steps.transpose(-3, -2).transpose(-2, -1).contiguous()
        length = steps.shape[-4] - self.duration + 1
        height = steps.shape[-3] - self.side + 1
        width = steps.shape[-2] - self.side + 1
        offsets = itertools.product(range(self.duration), range(self.side), range(self.side))
        shifted = [steps[..., t : t + length, y : y + height, x : x + width, :] for t, y, x in offsets]
        histograms = torch.cat(shifted, dim=-1).flatten(-4, -2)

        energy = cells.sum(dim=-3).square().mean(dim=-3) + 1e-9
        times = torch.linspace(-1.5, 1.5, length, device=cells.device)
        rows = _standardized_axis(energy.sum(dim=-1))
        columns = _standardized_axis(energy.sum(dim=-2))
        row_centers = (rows[..., :height] + rows[..., -height:]) / 2
        column_centers = (columns[..., :width] + columns[..., -width:]) / 2
        axes = (times[:, None, None], row_centers[..., None, :, None], column_centers[..., None, None, :])
        grid_shape = (*cells.shape[:-4], length, height, width)
        positions = torch.stack([axis.expand(grid_shape) for axis in axes], dim=-1).flatten(-4, -2)

        mass, kept = histograms.mean(dim=-1).topk(histograms.shape[-2] // 2)
        normalized = (_take_rows(histograms, kept) / (mass[..., None] + 1e-4)).sqrt()
        # The weights fall to zero at the cut, so it does not matter how a runtime breaks ties there.
        weights = mass - mass[..., -1:]
        return Blocks(normalized, _take_rows(positions, kept), weights / (weights.sum(dim=-1, keepdim=True) + 1e-6))

    def project(self, blocks: Blocks) -> Tensor:
        """Return the points (N, 51) that the mixture models."""
        return torch.cat([(blocks.histograms - self.center) @ self.projection, blocks.positions], dim=-1)

    def forward(self, cells: Tensor) -> Tensor:
        """Map cells to the power- and L2-normalized gradients of the means and deviations, (2 · 64 · 51,)."""
        blocks = self.blocks(cells)
        points = self.project(blocks)
        squares = points.square()
        precisions = 1 / self.variances
        bias = self.priors.log() - 0.5 * (self.means.square() * precisions + self.variances.log()).sum(dim=1)
        logits = points @ (self.means * precisions).T - 0.5 * (squares @ precisions.T) + bias
        # Without the floor, most posteriors would be denormal numbers, which are slow to multiply.
        logits = (logits - logits.amax(dim=-1, keepdim=True)).clamp(min=-30)
        posteriors = (logits.softmax(dim=-1) * blocks.weights[..., None]).transpose(-2, -1)

        # Sánchez et al., algorithm 1.
        s0 = posteriors.sum(dim=-1, keepdim=True)
        s1 = posteriors @ points
        s2 = posteriors @ squares
        mean_gradients = (s1 - s0 * self.means) * precisions.sqrt()
        scatter = s2 - 2 * s1 * self.means + s0 * self.means.square()
        deviation_gradients = (scatter * precisions - s0) / math.sqrt(2)
        gradients = torch.cat([mean_gradients, deviation_gradients], dim=-1) / self.priors[:, None].sqrt()
        return F.normalize((gradients.sign() * gradients.abs().sqrt()).flatten(-2), dim=-1)
