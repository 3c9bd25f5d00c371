"""Batched TV-L1 in plain PyTorch, the definition that the CPU and GPU kernels are tested against.

Follows OpenCV's CPU version step by step (opencv_contrib, modules/optflow/src/tvl1flow.cpp, with γ = 0).
"""

import torch
import torch.nn.functional as F

from pipeline_lib.config.motions import TVL1Parameters
from pipeline_lib.motion.tvl1.pyramid import (
    CUBIC_A,
    FLT_EPSILON,
    has_large_motion,
    iteration_bounds,
    pyramid,
    upsample_flow,
)


def cubic_weights(offset: torch.Tensor) -> list[torch.Tensor]:
    """Return the weights of taps −1 … 2 for offsets in [0, 1), as OpenCV's ``interpolateCubic``."""
    a, x, y = CUBIC_A, offset, 1 - offset
    w0 = ((a * (x + 1) - 5 * a) * (x + 1) + 8 * a) * (x + 1) - 4 * a
    w1 = ((a + 2) * x - (a + 3)) * x * x + 1
    w2 = ((a + 2) * y - (a + 3)) * y * y + 1
    return [w0, w1, w2, 1 - w0 - w1 - w2]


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


def _level_opencv(first: torch.Tensor, second: torch.Tensor, u: torch.Tensor, p: TVL1Parameters) -> torch.Tensor:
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


def _level_fixed(
    first: torch.Tensor, second: torch.Tensor, u: torch.Tensor, p: TVL1Parameters, all_iterations: torch.Tensor
) -> torch.Tensor:
    """Run all warps of one level, with extra iterations where ``all_iterations`` (B, 1, 1, 1) is True."""
    min_iters, max_iters = iteration_bounds(p)
    px, py = torch.zeros_like(u), torch.zeros_like(u)
    for _ in range(p.num_warps):
        warped = _Warped(first, second, u)
        if p.median_size > 1:
            u = median_5x5(u)
        for _ in range(min_iters):
            u, px, py = _iterate(warped, u, px, py, p)
        for _ in range(max_iters - min_iters):
            new_u, new_px, new_py = _iterate(warped, u, px, py, p)
            u = torch.where(all_iterations, new_u, u)
            px, py = torch.where(all_iterations, new_px, px), torch.where(all_iterations, new_py, py)
    return u


def tvl1_from_pyramids(
    first: list[torch.Tensor], second: list[torch.Tensor], parameters: TVL1Parameters
) -> torch.Tensor:
    """Compute float32 (B, 2, H, W) flow, as (u, v) in pixels, from the pyramids of B source and B target frames."""
    u = torch.zeros_like(first[-1][:, :2])
    all_iterations = torch.ones(len(u), 1, 1, 1, dtype=torch.bool, device=u.device)
    for source, target in zip(reversed(first), reversed(second), strict=True):
        u = upsample_flow(u, source, parameters)
        if parameters.mode == "opencv":
            u = _level_opencv(source[:, :1], target, u, parameters)
            continue
        u = _level_fixed(source[:, :1], target, u, parameters, all_iterations)
        if source is first[-1]:
            all_iterations = has_large_motion(u, len(first), parameters).view(-1, 1, 1, 1)
    return u


def defined_tvl1(first: torch.Tensor, second: torch.Tensor, parameters: TVL1Parameters) -> torch.Tensor:
    """Compute reference TV-L1 flow (B, 2, H, W) from gray frames (B, 1, H, W)."""
    return tvl1_from_pyramids(pyramid(first, parameters), pyramid(second, parameters), parameters)
