"""Numba implementation of RAFT's correlation lookup for the CPU.

A lookup samples a pixel's correlation at (2r + 1)² points around its estimated target. All points have the same
subpixel offset, so (2r + 2)² values and four bilinear weights suffice. torchvision's ``CorrBlock.index_pyramid`` gives
the same result but interpolates each point separately.
"""

import numpy as np
import torch
import torch.nn.functional as F
from numba import njit


@njit(nogil=True, cache=True, fastmath=True, error_model="numpy")
def _look_up(level, points, scale, radius, out, offset):  # type: ignore[no-untyped-def]
    """Sample ``level`` (N, H, W) around ``points`` (N, 2) · scale into ``out[:, offset:]``, with zero padding.

    As in torchvision, the outer index runs along x.
    """
    num_points, height, width = level.shape
    side = 2 * radius + 1
    patch = np.empty((side + 1, side + 1), np.float32)
    one = np.float32(1)
    for n in range(num_points):
        # Clamping is safe: beyond these bounds, all samples fall in the zero padding.
        x = min(max(points[n, 0] * scale, np.float32(-radius - 2)), np.float32(width + radius + 1))
        y = min(max(points[n, 1] * scale, np.float32(-radius - 2)), np.float32(height + radius + 1))
        column, row = int(np.floor(x)), int(np.floor(y))
        fx, fy = x - np.float32(column), y - np.float32(row)
        left, top = column - radius, row - radius
        for j in range(side + 1):
            for i in range(side + 1):
                inside = 0 <= top + j < height and 0 <= left + i < width
                patch[i, j] = level[n, top + j, left + i] if inside else np.float32(0)
        a, b, c, d = (one - fx) * (one - fy), fx * (one - fy), (one - fx) * fy, fx * fy
        for i in range(side):
            for j in range(side):
                out[n, offset + i * side + j] = (
                    a * patch[i, j] + b * patch[i + 1, j] + c * patch[i, j + 1] + d * patch[i + 1, j + 1]
                )


class CorrelationPyramid:
    """Multi-scale all-pairs correlation volume of two feature maps.

    Args:
        first: Contiguous float32 (B, C, H, W) features of the first frame.
        second: Features of the second frame, in the same format.
        num_levels: Number of pyramid levels. Each one halves the resolution of ``second``.
        radius: Lookup radius in pixels of each level.
    """

    def __init__(self, first: torch.Tensor, second: torch.Tensor, num_levels: int, radius: int) -> None:
        self._radius = radius
        # Correlation is linear, so scale and pool the features instead of the volume.
        rows = (first / first.shape[1] ** 0.5).flatten(2).transpose(1, 2)
        self._levels = []
        for i in range(num_levels):
            if i:
                second = F.avg_pool2d(second, 2, 2)
            # Matmul as a 1×1 convolution, because oneDNN is twice as fast as MKL on AMD CPUs.
            parts = [F.conv2d(second[n : n + 1], row[:, :, None, None])[0] for n, row in enumerate(rows)]
            level = parts[0] if len(parts) == 1 else torch.cat(parts)
            self._levels.append(level.contiguous().numpy())

    def look_up(self, points: torch.Tensor) -> torch.Tensor:
        """Return channels-last (B, levels · (2r + 1)², H, W) correlations around (B, 2, H, W) points."""
        batch, _, height, width = points.shape
        flat = points.permute(0, 2, 3, 1).reshape(-1, 2).contiguous().numpy()
        window_size = (2 * self._radius + 1) ** 2
        out = np.empty((len(flat), window_size * len(self._levels)), np.float32)
        for i, level in enumerate(self._levels):
            _look_up(level, flat, np.float32(0.5**i), self._radius, out, i * window_size)
        return torch.from_numpy(out).view(batch, height, width, -1).permute(0, 3, 1, 2)
