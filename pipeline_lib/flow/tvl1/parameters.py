"""Parameters of TV-L1, the sizes of its pyramid and the number of its iterations, for every implementation here."""

from typing import TypeVar

import numpy as np
import torch

from pipeline_lib.configuration.motions import TVL1Parameters

_Array = TypeVar("_Array", np.ndarray, torch.Tensor)

MIN_SIDE = 16
"""OpenCV makes no pyramid level with a side below this; smaller frames are refused."""

FLT_EPSILON = 1.1920929e-07
"""A smaller gradient has no data term (``std::numeric_limits<float>::epsilon()`` in OpenCV's tvl1flow.cpp)."""

CUBIC_A = -0.75
"""The free parameter of OpenCV's cubic kernel. OpenCV 5 samples float images at exact coordinates; OpenCV 4 rounded
them to 1/32 px, which moves its flow by some 0.02 px."""

FEW_ITERATIONS, MANY_ITERATIONS = 30, 60
"""Iterations a warp with ``iterations: auto``, of a pair that moves slowly and of another."""

# Pixels of the frame, and the share of the pixels that may move farther.
_FAR = 4.0
_SHARE = 0.01


def iteration_bounds(parameters: TVL1Parameters) -> tuple[int, int]:
    """The least and the greatest number of iterations a warp that a pair may need."""
    if parameters.iterations == "auto":
        return FEW_ITERATIONS, MANY_ITERATIONS
    return parameters.iterations, parameters.iterations


def moves_far(u: _Array, num_levels: int, parameters: TVL1Parameters) -> _Array:
    """Which pairs need ``MANY_ITERATIONS`` below the coarsest level: those of which more than 1 % moves by over 4 px.

    The flow of the others hardly changes when their iterations are doubled (docs/flow.md).

    Args:
        u: flow (…, 2, h, w) of the coarsest level, in its own pixels.
        num_levels: of the pyramid.
        parameters: their ``scale_step`` says how much smaller that level is.

    Returns:
        bool (…).
    """
    limit = _FAR * parameters.scale_step ** (num_levels - 1)
    far = (u * u).sum(axis=-3) > limit * limit  # type: ignore[call-overload]
    moving: _Array = far.sum(axis=(-2, -1)) > _SHARE * u.shape[-2] * u.shape[-1]
    return moving


def level_sizes(height: int, width: int, parameters: TVL1Parameters) -> list[tuple[int, int]]:
    """(H, W) of the pyramid's levels, the finest first, as ``cv::resize(src, dst, Size(), 0.8, 0.8)`` rounds them.

    Raises:
        ValueError: a side is below ``MIN_SIDE``.
    """
    if min(height, width) < MIN_SIDE:
        raise ValueError(f"frames of {width}×{height} px; TV-L1 needs at least {MIN_SIDE} px a side")
    sizes = [(height, width)]
    while len(sizes) < parameters.num_scales:
        # Python's round is half to even, as OpenCV's saturate_cast<int> is.
        height, width = round(height * parameters.scale_step), round(width * parameters.scale_step)
        if min(height, width) < MIN_SIDE:
            break
        sizes.append((height, width))
    return sizes
