"""Batched TV-L1 in PyTorch with OpenCV's stopping rule, and what the CPU and GPU kernels share with it.

Follows OpenCV's CPU version step by step (opencv_contrib, modules/optflow/src/tvl1flow.cpp, with γ = 0), including its
resizing, zero-padded bicubic ``remap`` and median filter. Each pair is checked for convergence after every iteration.
The kernels' mode ``fixed`` instead sets the iteration count after the coarsest level, which needs no synchronization.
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

    ``u`` is the (…, 2, h, w) flow at the coarsest level, in that level's pixels, and the result is bool (…). Doubling
    the iterations barely changes the flow of the other pairs (docs/flow.md).
    """
    limit = _FAR * parameters.scale_step ** (num_levels - 1)
    far = (u * u).sum(axis=-3) > limit * limit  # type: ignore[call-overload]
    moving: _Array = far.sum(axis=(-2, -1)) > _FAR_FRACTION * u.shape[-2] * u.shape[-1]
    return moving


def level_sizes(height: int, width: int, parameters: TVL1Parameters) -> list[tuple[int, int]]:
    """Return (H, W) of each pyramid level, finest first, rounded like ``cv::resize(src, dst, Size(), 0.8, 0.8)``."""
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


def cubic_weights(offset: torch.Tensor) -> list[torch.Tensor]:
    """Return the weights of taps −1 … 2 for offsets in [0, 1), as OpenCV's ``interpolateCubic``."""
    a, x, y = CUBIC_A, offset, 1 - offset
    w0 = ((a * (x + 1) - 5 * a) * (x + 1) + 8 * a) * (x + 1) - 4 * a
    w1 = ((a + 2) * x - (a + 3)) * x * x + 1
    w2 = ((a + 2) * y - (a + 3)) * y * y + 1
    return [w0, w1, w2, 1 - w0 - w1 - w2]


def _linear_axis(size: int, target: int, scale: float, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the left index and right weight for each of ``target`` half-pixel centers, clamped at the borders."""
    # Use float64 like cv::resize. In float32, the weights of wide images are off by 1e-5.
    position = ((torch.arange(target, device=device, dtype=torch.float64) + 0.5) * scale - 0.5).float()
    left = torch.floor(position)
    weight = position - left
    weight = torch.where((left < 0) | (left >= size - 1), torch.zeros_like(weight), weight)
    return left.clamp_(0, size - 1).long(), weight


def resize_linear(images: torch.Tensor, size: tuple[int, int], scale: tuple[float, float]) -> torch.Tensor:
    """Resize (B, C, H, W) like ``cv::resize`` (INTER_LINEAR). ``scale`` is source pixels per output pixel (y, x)."""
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


def warp_cubic(images: torch.Tensor, u: torch.Tensor) -> torch.Tensor:
    """Sample (B, C, H, W) images displaced by (B, 2, H, W) flow, like zero-padded ``cv::remap`` with INTER_CUBIC."""
    batch, channels, height, width = images.shape
    xs = torch.arange(width, device=images.device, dtype=torch.float32) + u[:, 0]
    ys = torch.arange(height, device=images.device, dtype=torch.float32)[:, None] + u[:, 1]
    # The clamp keeps the indices small. It does not change the result, since everything outside is zero.
    xs, ys = xs.clamp(-8, width + 8), ys.clamp(-8, height + 8)
    left, top = torch.floor(xs), torch.floor(ys)
    wx, wy = cubic_weights(xs - left), cubic_weights(ys - top)
    x0, y0 = left.long(), top.long()
    flat = images.reshape(batch, channels, -1)
    result = torch.zeros_like(images)
    for j in range(4):
        y = y0 + (j - 1)
        for i in range(4):
            x = x0 + (i - 1)
            inside = (x >= 0) & (x < width) & (y >= 0) & (y < height)
            index = (y.clamp(0, height - 1) * width + x.clamp(0, width - 1)).reshape(batch, 1, -1)
            values = flat.gather(2, index.expand(-1, channels, -1)).reshape(batch, channels, height, width)
            result += values * (wy[j] * wx[i] * inside)[:, None]
    return result


def median_5x5(u: torch.Tensor) -> torch.Tensor:
    """Apply a 5×5 median filter to (B, C, H, W) with replicate padding, like ``cv::medianBlur``."""
    height, width = u.shape[-2:]
    padded = F.pad(u, (2, 2, 2, 2), mode="replicate")
    shifted = [padded[..., j : j + height, i : i + width] for j in range(5) for i in range(5)]
    return torch.stack(shifted).median(dim=0).values


def _divergence(px: torch.Tensor, py: torch.Tensor) -> torch.Tensor:
    """Compute px(x, y) − px(x−1, y) + py(x, y) − py(x, y−1), with zero padding."""
    return px - F.pad(px, (1, 0))[..., :-1] + py - F.pad(py, (0, 0, 1, 0))[..., :-1, :]


def _forward_gradient(u: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Compute forward differences, which are 0 in the last column and row."""
    return F.pad(u[..., 1:] - u[..., :-1], (0, 1)), F.pad(u[..., 1:, :] - u[..., :-1, :], (0, 0, 0, 1))


class _Warped:
    """Per-warp constants: the warped gradients, their squared norm and the constant part of ρ."""

    def __init__(self, first: torch.Tensor, second: torch.Tensor, u: torch.Tensor) -> None:
        warped = warp_cubic(second, u)
        self.gradient = warped[:, 1:3]
        self.norm = (self.gradient**2).sum(1, keepdim=True)
        self.rho = warped[:, :1] - (self.gradient * u).sum(1, keepdim=True) - first


def _iterate(
    warped: _Warped, u: torch.Tensor, px: torch.Tensor, py: torch.Tensor, parameters: TVL1Parameters
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Run one primal-dual step and return the new u, px and py, each (B, 2, H, W)."""
    limit = parameters.lambda_ * parameters.theta
    rho = warped.rho + (warped.gradient * u).sum(1, keepdim=True)
    bound = limit * warped.norm
    inner = torch.where(warped.norm > FLT_EPSILON, -rho / warped.norm.clamp_min(FLT_EPSILON), torch.zeros_like(rho))
    step = torch.where(rho < -bound, torch.full_like(rho, limit), torch.where(rho > bound, -limit, inner))
    new_u = u + step * warped.gradient + parameters.theta * _divergence(px, py)
    ux, uy = _forward_gradient(new_u)
    dual_step = parameters.tau / parameters.theta
    scale = 1 / (1 + dual_step * torch.hypot(ux, uy))
    return new_u, (px + dual_step * ux) * scale, (py + dual_step * uy) * scale


def _solve_level(first: torch.Tensor, second: torch.Tensor, u: torch.Tensor, p: TVL1Parameters) -> torch.Tensor:
    """Run all warps of one level, stopping early for each pair that has converged."""
    px, py = torch.zeros_like(u), torch.zeros_like(u)
    threshold = p.epsilon**2 * first.shape[-2] * first.shape[-1]
    for _ in range(p.num_warps):
        warped = _Warped(first, second, u)
        active = torch.ones(len(u), 1, 1, 1, dtype=torch.bool, device=u.device)
        for _ in range(p.outer_iterations):
            if not bool(active.any()):
                break
            if p.median_size > 1:
                u = torch.where(active, median_5x5(u), u)
            for _ in range(p.inner_iterations):
                new_u, new_px, new_py = _iterate(warped, u, px, py, p)
                error = ((new_u - u) ** 2).sum((1, 2, 3), keepdim=True)
                u = torch.where(active, new_u, u)
                px, py = torch.where(active, new_px, px), torch.where(active, new_py, py)
                active = active & (error > threshold)
                if not bool(active.any()):
                    break
    return u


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
    """Resize (B, 2, h, w) flow to a pyramid level, scaling vectors by the nominal factor, not the size ratio."""
    height, width = level.shape[-2:]
    if u.shape[-2:] == (height, width):
        return u
    return resize_linear(u, (height, width), (u.shape[-2] / height, u.shape[-1] / width)) * (1 / parameters.scale_step)


def tvl1_from_pyramids(
    first: list[torch.Tensor], second: list[torch.Tensor], parameters: TVL1Parameters
) -> torch.Tensor:
    """Compute float32 (B, 2, H, W) flow, as (u, v) in pixels, from the pyramids of B source and B target frames."""
    u = torch.zeros_like(first[-1][:, :2])
    for source, target in zip(reversed(first), reversed(second), strict=True):
        u = _solve_level(source[:, :1], target, upsample_flow(u, source, parameters), parameters)
    return u
