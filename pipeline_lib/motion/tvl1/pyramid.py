"""TV-L1's image pyramid and iteration counts, shared by the CPU and GPU solvers.

Sizes, resizing and gradients follow OpenCV's CPU version (opencv_contrib, modules/optflow/src/tvl1flow.cpp). Mode
``fixed`` sets the iteration count after the coarsest level, so a GPU needs no synchronization.
"""

from typing import TypeVar

import numpy as np
import torch
import torch.nn.functional as F

from pipeline_lib.config.motions import TVL1Parameters

_Array = TypeVar("_Array", np.ndarray, torch.Tensor)

MIN_SIDE = 16
"""Minimum side of a pyramid level, as in OpenCV. Smaller frames are rejected."""

FLT_EPSILON = 1.1920929e-07
"""Gradient threshold for the data term (``std::numeric_limits<float>::epsilon()`` in OpenCV's tvl1flow.cpp)."""

CUBIC_A = -0.75
"""Coefficient of OpenCV's bicubic kernel.

OpenCV 5 samples float images at exact coordinates. OpenCV 4 rounded them to 1/32 px, which shifts the flow by about
0.02 px.
"""

MIN_ITERATIONS = 30
MAX_ITERATIONS = 60
"""Iterations per warp with ``iterations: auto``, for pairs with small and large motion."""

# A pair has large motion if more than this fraction of its pixels moves farther than _FAR full-resolution pixels.
_FAR = 4.0
_FAR_FRACTION = 0.01


def iteration_bounds(parameters: TVL1Parameters) -> tuple[int, int]:
    """Return the minimum and maximum number of iterations per warp."""
    if parameters.iterations == "auto":
        return MIN_ITERATIONS, MAX_ITERATIONS
    return parameters.iterations, parameters.iterations


def has_large_motion(u: _Array, num_levels: int, parameters: TVL1Parameters) -> _Array:
    """Return a mask (…) of the pairs in which over 1% of the pixels move more than 4 px.

    These need ``MAX_ITERATIONS`` at finer levels. More iterations barely change the flow of the other pairs.

    Args:
        u: (…, 2, h, w) flow at the coarsest level, in that level's pixels.
        num_levels: Number of pyramid levels.
        parameters: Supplies the scale between levels.
    """
    limit = _FAR * parameters.scale_step ** (num_levels - 1)
    far = (u * u).sum(axis=-3) > limit * limit  # type: ignore[call-overload]
    moving: _Array = far.sum(axis=(-2, -1)) > _FAR_FRACTION * u.shape[-2] * u.shape[-1]
    return moving


def level_sizes(height: int, width: int, parameters: TVL1Parameters) -> list[tuple[int, int]]:
    """Return (H, W) of each pyramid level, finest first, rounded like ``cv::resize(src, dst, Size(), 0.8, 0.8)``.

    Args:
        height: Frame height in pixels.
        width: Frame width in pixels.
        parameters: Supplies the scale between levels and their maximum number.

    Raises:
        ValueError: If a side is shorter than ``MIN_SIDE``.
    """
    if min(height, width) < MIN_SIDE:
        raise ValueError(f"frames of {width}×{height} px; TV-L1 needs at least {MIN_SIDE} px a side")
    sizes = [(height, width)]
    while len(sizes) < parameters.num_scales:
        # Python's round and OpenCV's saturate_cast<int> both round half to even.
        height = round(height * parameters.scale_step)
        width = round(width * parameters.scale_step)
        if min(height, width) < MIN_SIDE:
            break
        sizes.append((height, width))
    return sizes


def _linear_axis(size: int, target: int, scale: float, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the left index and right weight for each of ``target`` half-pixel centers, clamped at the borders."""
    # Use float64 like cv::resize. In float32, the weights of wide images are off by 1e-5.
    position = ((torch.arange(target, device=device, dtype=torch.float64) + 0.5) * scale - 0.5).float()
    left = torch.floor(position)
    weight = position - left
    weight = torch.where((left < 0) | (left >= size - 1), torch.zeros_like(weight), weight)
    return left.clamp_(0, size - 1).long(), weight


def resize_linear(images: torch.Tensor, size: tuple[int, int], scale: tuple[float, float]) -> torch.Tensor:
    """Resize images like ``cv::resize`` with INTER_LINEAR.

    Args:
        images: float32 (B, C, H, W).
        size: Output (height, width).
        scale: Source pixels per output pixel, (y, x).
    """
    height, width = images.shape[-2:]
    top, down = _linear_axis(height, size[0], scale[0], images.device)
    left, right = _linear_axis(width, size[1], scale[1], images.device)
    a = images[..., left]
    rows = a + (images[..., (left + 1).clamp_max(width - 1)] - a) * right
    b = rows[..., top, :]
    return b + (rows[..., (top + 1).clamp_max(height - 1), :] - b) * down[:, None]


def centered_gradient(images: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Compute the central differences of (B, 1, H, W) images along x and y, with replicate padding."""
    padded_x = F.pad(images, (1, 1, 0, 0), mode="replicate")
    padded_y = F.pad(images, (0, 0, 1, 1), mode="replicate")
    return 0.5 * (padded_x[..., 2:] - padded_x[..., :-2]), 0.5 * (padded_y[..., 2:, :] - padded_y[..., :-2, :])


def pyramid(frames: torch.Tensor, parameters: TVL1Parameters) -> list[torch.Tensor]:
    """Build an image pyramid, finest level first, of float32 (N, 3, H, W) intensity and x and y gradients."""
    height, width = frames.shape[-2:]
    images = frames.float()
    levels = []
    for index, size in enumerate(level_sizes(height, width, parameters)):
        if index:
            images = resize_linear(images, size, (1 / parameters.scale_step,) * 2)
        levels.append(torch.cat([images, *centered_gradient(images)], dim=1))
    return levels


def upsample_flow(u: torch.Tensor, level: torch.Tensor, parameters: TVL1Parameters) -> torch.Tensor:
    """Resize flow to a finer pyramid level.

    Args:
        u: (B, 2, h, w) flow in pixels.
        level: (N, 3, H, W), of which only the size is used.
        parameters: Vectors are divided by its nominal ``scale_step``, not by the size ratio.
    """
    height, width = level.shape[-2:]
    if u.shape[-2:] == (height, width):
        return u
    return resize_linear(u, (height, width), (u.shape[-2] / height, u.shape[-1] / width)) * (1 / parameters.scale_step)
