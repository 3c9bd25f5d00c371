"""Constants, pyramid sizes and iteration counts shared by all TV-L1 implementations."""

from typing import TypeVar

import numpy as np
import torch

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

MIN_ITERATIONS, MAX_ITERATIONS = 30, 60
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
    """Return which pairs need ``MAX_ITERATIONS`` at finer levels: those where over 1% of pixels move over 4 px.

    Doubling the iterations barely changes the flow of the other pairs (docs/flow.md).

    Args:
        u: (…, 2, h, w) flow at the coarsest level, in that level's pixels.
        num_levels: Number of pyramid levels.
        parameters: Provides ``scale_step``.

    Returns:
        bool (…).
    """
    limit = _FAR * parameters.scale_step ** (num_levels - 1)
    far = (u * u).sum(axis=-3) > limit * limit  # type: ignore[call-overload]
    moving: _Array = far.sum(axis=(-2, -1)) > _FAR_FRACTION * u.shape[-2] * u.shape[-1]
    return moving


def level_sizes(height: int, width: int, parameters: TVL1Parameters) -> list[tuple[int, int]]:
    """Return the (H, W) of each pyramid level, finest first, rounded like ``cv::resize(src, dst, Size(), 0.8, 0.8)``.

    Raises:
        ValueError: a side is below ``MIN_SIDE``.
    """
    if min(height, width) < MIN_SIDE:
        raise ValueError(f"frames of {width}×{height} px; TV-L1 needs at least {MIN_SIDE} px a side")
    sizes = [(height, width)]
    while len(sizes) < parameters.num_scales:
        # Python's round and OpenCV's saturate_cast<int> both round half to even.
        height, width = round(height * parameters.scale_step), round(width * parameters.scale_step)
        if min(height, width) < MIN_SIDE:
            break
        sizes.append((height, width))
    return sizes
