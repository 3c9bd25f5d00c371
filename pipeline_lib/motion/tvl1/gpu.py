"""Batched TV-L1 in ``fixed`` mode on the GPU: Triton kernels, captured in a CUDA graph.

Each call copies the frames into a static buffer. The first calls launch the kernels one by one, and later ones replay a
graph if one can be captured. Pyramids and gradients are computed once per frame, and pairs index them by offset.

``iterate_tiles`` keeps a tile and its halo in registers for several iterations, reading neighbors with ``tl.gather``.
Boundary errors spread by one pixel per iteration, so after n iterations the outer n pixels are discarded.

``active`` is int32 (B,). All other tensors are contiguous float32:

- u: (B, 2, H, W).
- p: (B, 4, H, W) as p11, p12, p21, p22.
- constants: (B, 4, H, W) as x gradient, y gradient, constant part of ρ, 1 / |gradient|².
- levels: (N, 3, H, W).
"""
# mypy: disable-error-code="untyped-decorator,no-untyped-def"

import logging
from dataclasses import dataclass
from functools import cache

import torch
import triton
import triton.language as tl

from pipeline_lib.config.motions import TVL1Parameters
from pipeline_lib.motion.tvl1.pyramid import (
    FLT_EPSILON,
    has_large_motion,
    iteration_bounds,
    pyramid,
    upsample_flow,
)
from pipeline_lib.utils.errors import gpu_is_full

logger = logging.getLogger(__name__)


@triton.jit
def _order(a, b):
    return tl.minimum(a, b), tl.maximum(a, b)


@triton.jit
def _sort5(a, b, c, d, e):
    a, b = _order(a, b)
    d, e = _order(d, e)
    c, e = _order(c, e)
    c, d = _order(c, d)
    b, e = _order(b, e)
    a, d = _order(a, d)
    a, c = _order(a, c)
    b, d = _order(b, d)
    b, c = _order(b, c)
    return a, b, c, d, e


@triton.jit
def _column(pointer, x, y, height, width, mask):
    """Load and sort five vertical neighbors in column x, with clamped indices."""
    column = pointer + tl.minimum(tl.maximum(x, 0), width - 1)
    a = tl.load(column + tl.maximum(y - 2, 0) * width, mask=mask, other=0.0)
    b = tl.load(column + tl.maximum(y - 1, 0) * width, mask=mask, other=0.0)
    c = tl.load(column + y * width, mask=mask, other=0.0)
    d = tl.load(column + tl.minimum(y + 1, height - 1) * width, mask=mask, other=0.0)
    e = tl.load(column + tl.minimum(y + 2, height - 1) * width, mask=mask, other=0.0)
    return _sort5(a, b, c, d, e)


@triton.jit
def _median(pointer, x, y, height, width, mask):
    """Compute the 5×5 median with replicated borders, using the sorting network of ``cpu.median_5x5``."""
    p0, p1, p2, p3, p4 = _column(pointer, x - 2, y, height, width, mask)
    q0, q1, q2, q3, q4 = _column(pointer, x - 1, y, height, width, mask)
    r0, r1, r2, r3, r4 = _column(pointer, x, y, height, width, mask)
    s0, s1, s2, s3, s4 = _column(pointer, x + 1, y, height, width, mask)
    t0, t1, t2, t3, t4 = _column(pointer, x + 2, y, height, width, mask)

    _a0, _a1, _a2, a3, a4 = _sort5(p0, q0, r0, s0, t0)
    _b0, _b1, b2, b3, b4 = _sort5(p1, q1, r1, s1, t1)
    _c0, c1, c2, c3, _c4 = _sort5(p2, q2, r2, s2, t2)
    d0, d1, d2, _d3, _d4 = _sort5(p3, q3, r3, s3, t3)
    e0, e1, _e2, _e3, _e4 = _sort5(p4, q4, r4, s4, t4)

    a3, c1 = _order(a3, c1)
    b4, e1 = _order(b4, e1)
    a4, d2 = _order(a4, d2)
    b2, d0 = _order(b2, d0)
    c1, d0 = _order(c1, d0)
    c3, e0 = _order(c3, e0)
    a4, b3 = _order(a4, b3)
    a4, b4 = _order(a4, b4)
    a4, c2 = _order(a4, c2)
    a4, c3 = _order(a4, c3)
    b3, b4 = _order(b3, b4)
    b4, d1 = _order(b4, d1)
    b3, b4 = _order(b3, b4)
    c2, c3 = _order(c2, c3)
    b3, c2 = _order(b3, c2)
    b4, c3 = _order(b4, c3)
    b4, c2 = _order(b4, c2)
    b4, d0 = _order(b4, d0)
    c2, d0 = _order(c2, d0)
    return c2


@triton.jit
def _cubic(x, tap: tl.constexpr):
    """Return OpenCV's bicubic weight (a = −0.75) of tap −1 … 2 (``tap`` 0 … 3) for an offset in [0, 1)."""
    distance = tl.abs(x + (1 - tap))
    if tap == 1 or tap == 2:
        weight = (1.25 * distance - 2.25) * distance * distance + 1.0
    else:
        weight = ((-0.75 * distance + 3.75) * distance - 6.0) * distance + 3.0
    return weight


@triton.jit
def prepare_warp(
    levels,
    u_in,
    u_out,
    constants,
    first_offset,
    second_offset,
    height,
    width,
    epsilon,
    FILTER: tl.constexpr,
    BLOCK: tl.constexpr,
):
    """Warp the second frames by u, compute the per-warp constants and filter u. Grid: (pixel blocks, pairs).

    Args:
        levels: Intensity and gradients of all frames, (N, 3, H, W).
        u_in: The current flow, (B, 2, H, W).
        u_out: Receives the filtered flow.
        constants: Receives the constants, (B, 4, H, W).
        first_offset: Pair i starts at frame i + ``first_offset``.
        second_offset: Pair i ends at frame i + ``second_offset``.
        height: H.
        width: W.
        epsilon: Lower bound of |gradient|².
        FILTER: Apply the 5×5 median. Otherwise u is copied.
        BLOCK: Pixels per program.
    """
    pair = tl.program_id(1).to(tl.int64)
    size = height * width
    index = tl.program_id(0) * BLOCK + tl.arange(0, BLOCK)
    mask = index < size
    x = index % width
    y = index // width
    u_pair = u_in + pair * 2 * size
    u1 = tl.load(u_pair + index, mask=mask, other=0.0)
    u2 = tl.load(u_pair + size + index, mask=mask, other=0.0)

    second = levels + (pair + second_offset) * 3 * size
    # Clamping is safe: beyond these bounds, all taps fall in the zero padding.
    xs = tl.minimum(tl.maximum(x + u1, -8.0), width + 8.0)
    ys = tl.minimum(tl.maximum(y + u2, -8.0), height + 8.0)
    x0 = tl.floor(xs)
    y0 = tl.floor(ys)
    fx = xs - x0
    fy = ys - y0
    column = x0.to(tl.int32)
    row = y0.to(tl.int32)

    value = tl.zeros([BLOCK], tl.float32)
    ix = tl.zeros([BLOCK], tl.float32)
    iy = tl.zeros([BLOCK], tl.float32)
    for j in tl.static_range(4):
        for i in tl.static_range(4):
            xx = column + (i - 1)
            yy = row + (j - 1)
            inside = mask & (xx >= 0) & (xx < width) & (yy >= 0) & (yy < height)
            weight = _cubic(fx, i) * _cubic(fy, j)
            tap_ptr = second + yy * width + xx
            value += weight * tl.load(tap_ptr, mask=inside, other=0.0)
            ix += weight * tl.load(tap_ptr + size, mask=inside, other=0.0)
            iy += weight * tl.load(tap_ptr + 2 * size, mask=inside, other=0.0)

    first = tl.load(levels + (pair + first_offset) * 3 * size + index, mask=mask, other=0.0)
    out = constants + pair * 4 * size + index
    tl.store(out, ix, mask=mask)
    tl.store(out + size, iy, mask=mask)
    tl.store(out + 2 * size, value - ix * u1 - iy * u2 - first, mask=mask)
    tl.store(out + 3 * size, 1.0 / tl.maximum(ix * ix + iy * iy, epsilon), mask=mask)

    if FILTER:
        u1 = _median(u_pair, x, y, height, width, mask)
        u2 = _median(u_pair + size, x, y, height, width, mask)
    out = u_out + pair * 2 * size + index
    tl.store(out, u1, mask=mask)
    tl.store(out + size, u2, mask=mask)


@triton.jit
def _dual(px, py, u, right, below, has_right, has_below, rate):
    """Apply the dual update to one flow component. Differences are 0 in the last column and row."""
    ux = tl.where(has_right, tl.gather(u, right, 1) - u, 0.0) * rate
    uy = tl.where(has_below, tl.gather(u, below, 0) - u, 0.0) * rate
    scale = 1.0 / (1.0 + tl.sqrt(ux * ux + uy * uy))
    return (px + ux) * scale, (py + uy) * scale


@triton.jit
def iterate_tiles(
    u_in,
    p_in,
    u_out,
    p_out,
    constants,
    active,
    height,
    width,
    limit,
    theta,
    rate,
    COUNT: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
):
    """Run primal-dual iterations on one tile. Grid: (x tiles, y tiles, pairs).

    Args:
        u_in: The flow, (B, 2, H, W).
        p_in: The dual variable, (B, 4, H, W).
        u_out: Receives the new flow.
        p_out: Receives the new dual variable.
        constants: (B, 4, H, W) from ``prepare_warp``.
        active: int32 (B,). Nothing is written for a pair with 0.
        height: H.
        width: W.
        limit: λθ, the largest step of the thresholding.
        theta: θ, the coupling of the data and smoothness terms.
        rate: τ / θ, the dual step size.
        COUNT: Number of iterations, and the width of the halo.
        ROWS: Tile height, including the halo.
        COLUMNS: Tile width, including the halo.
    """
    pair = tl.program_id(2).to(tl.int64)
    if tl.load(active + pair) == 0:
        return

    size = height * width
    row = tl.arange(0, ROWS)[:, None] + tl.zeros([1, COLUMNS], tl.int32)
    column = tl.arange(0, COLUMNS)[None, :] + tl.zeros([ROWS, 1], tl.int32)
    y = tl.program_id(1) * (ROWS - 2 * COUNT) - COUNT + row
    x = tl.program_id(0) * (COLUMNS - 2 * COUNT) - COUNT + column
    inside = (x >= 0) & (x < width) & (y >= 0) & (y < height)
    offsets = y * width + x

    constants_ptr = constants + pair * 4 * size + offsets
    ix = tl.load(constants_ptr, mask=inside, other=0.0)
    iy = tl.load(constants_ptr + size, mask=inside, other=0.0)
    rho_constant = tl.load(constants_ptr + 2 * size, mask=inside, other=0.0)
    inverse = tl.load(constants_ptr + 3 * size, mask=inside, other=0.0)
    u_offsets = pair * 2 * size + offsets
    u1 = tl.load(u_in + u_offsets, mask=inside, other=0.0)
    u2 = tl.load(u_in + size + u_offsets, mask=inside, other=0.0)
    dual = p_in + pair * 4 * size + offsets
    p11 = tl.load(dual, mask=inside, other=0.0)
    p12 = tl.load(dual + size, mask=inside, other=0.0)
    p21 = tl.load(dual + 2 * size, mask=inside, other=0.0)
    p22 = tl.load(dual + 3 * size, mask=inside, other=0.0)

    left = tl.maximum(column - 1, 0)
    right = tl.minimum(column + 1, COLUMNS - 1)
    above = tl.maximum(row - 1, 0)
    below = tl.minimum(row + 1, ROWS - 1)
    has_left = x > 0
    has_above = y > 0
    has_right = x < width - 1
    has_below = y < height - 1

    for _ in range(COUNT):
        rho = rho_constant + ix * u1 + iy * u2
        step = tl.minimum(tl.maximum(-rho * inverse, -limit), limit)
        divergence1 = p11 - tl.where(has_left, tl.gather(p11, left, 1), 0.0)
        divergence1 += p12 - tl.where(has_above, tl.gather(p12, above, 0), 0.0)
        divergence2 = p21 - tl.where(has_left, tl.gather(p21, left, 1), 0.0)
        divergence2 += p22 - tl.where(has_above, tl.gather(p22, above, 0), 0.0)
        u1 += step * ix + theta * divergence1
        u2 += step * iy + theta * divergence2
        p11, p12 = _dual(p11, p12, u1, right, below, has_right, has_below, rate)
        p21, p22 = _dual(p21, p22, u2, right, below, has_right, has_below, rate)

    interior = inside & (row >= COUNT) & (row < ROWS - COUNT) & (column >= COUNT) & (column < COLUMNS - COUNT)
    tl.store(u_out + u_offsets, u1, mask=interior)
    tl.store(u_out + size + u_offsets, u2, mask=interior)
    target = p_out + pair * 4 * size + offsets
    tl.store(target, p11, mask=interior)
    tl.store(target + size, p12, mask=interior)
    tl.store(target + 2 * size, p21, mask=interior)
    tl.store(target + 3 * size, p22, mask=interior)


@dataclass(frozen=True)
class Tile:
    """Kernel tiling configuration. Affects speed but not results.

    Attributes:
        rows: Tile height in pixels including the halo, a power of two.
        columns: Tile width in pixels including the halo, a power of two.
        iterations: Iterations fused per launch, which is also the halo width.
        num_warps: CUDA warps per tile. Their registers hold the tile's ten planes.
    """

    rows: int
    columns: int
    iterations: int
    num_warps: int


# Autotuning candidates. The first is the fallback: it fits in the registers of an A100 and an H100, and keeps 16
# warps per SM busy. Larger tiles waste less on the halo (66% of 64 × 64 is output, vs. 58% of 32 × 64) but spill
# registers. Smaller tiles give more blocks.
TILES = (Tile(32, 64, 5, 16), Tile(64, 64, 6, 16), Tile(64, 64, 6, 8), Tile(32, 64, 5, 8), Tile(32, 32, 4, 4))
BLOCK = 256
# Capturing costs the host more than a call without a graph, so it pays only for a shape that keeps coming back. These
# calls also compile the kernels, which is not allowed during capture.
CALLS_BEFORE_CAPTURE = 4
# The devices on which a capture has failed. It would fail again for any other shape.
_eager_devices: set[torch.device] = set()


def iterate(
    planes: tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor],
    constants: torch.Tensor,
    active: torch.Tensor,
    count: int,
    parameters: TVL1Parameters,
    tile: Tile,
) -> None:
    """Run primal-dual iterations in one kernel launch.

    Args:
        planes: The input flow (B, 2, H, W) and dual variable (B, 4, H, W), then their two output buffers.
        constants: (B, 4, H, W) from ``prepare_warp``.
        active: int32 (B,), 0 for the pairs to skip.
        count: Number of iterations, at most ``tile.iterations``.
        parameters: Supplies λ, θ and τ.
        tile: The tiling, which affects only the speed.
    """
    num_pairs, _, height, width = constants.shape
    grid = triton.cdiv(width, tile.columns - 2 * count), triton.cdiv(height, tile.rows - 2 * count), num_pairs
    iterate_tiles[grid](
        *planes,
        constants,
        active,
        height,
        width,
        parameters.lambda_ * parameters.theta,
        parameters.theta,
        parameters.tau / parameters.theta,
        COUNT=count,
        ROWS=tile.rows,
        COLUMNS=tile.columns,
        num_warps=tile.num_warps,
    )


@cache
def fastest_tile(device: torch.device) -> Tile:
    """Autotune the tiling on 16 pairs of 340 × 256. Takes a few seconds, once per process and device."""
    if device.type != "cuda":
        return TILES[0]
    parameters = TVL1Parameters()
    u, u_out = torch.zeros(2, 16, 2, 256, 340, device=device)
    p, p_out, constants = torch.zeros(3, 16, 4, 256, 340, device=device)
    active = torch.ones(16, dtype=torch.int32, device=device)

    def time_per_iteration(tile: Tile) -> float:
        start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
        for repeat in range(12):
            if repeat == 2:
                start.record()
            iterate((u, p, u_out, p_out), constants, active, tile.iterations, parameters, tile)
        end.record()
        end.synchronize()
        return float(start.elapsed_time(end)) / tile.iterations

    return min(TILES, key=time_per_iteration)


def _split_iterations(iterations: int, max_count: int, is_even: bool) -> list[int]:
    """Split ``iterations`` into near-equal chunks of at most ``max_count``, an even number of them if ``is_even``."""
    parts = triton.cdiv(iterations, max_count)
    if is_even:
        parts += parts % 2
    return [iterations // parts + (part < iterations % parts) for part in range(parts)]


class BatchedTVL1:
    """TV-L1 flow for all pairs (t, t + frame_offset) in a fixed number of consecutive frames of one size.

    The CPU works as ``device`` with TRITON_INTERPRET=1, without a graph. ``tile`` is autotuned by default.
    """

    def __init__(
        self,
        num_frames: int,
        height: int,
        width: int,
        frame_offset: int,
        parameters: TVL1Parameters,
        device: torch.device,
        tile: Tile | None = None,
    ) -> None:
        self._parameters = parameters
        self._tile = tile or fastest_tile(device)
        self._num_pairs = num_frames - abs(frame_offset)
        self._first = max(0, -frame_offset)
        self._second = max(0, frame_offset)
        self._frames = torch.zeros(num_frames, 1, height, width, dtype=torch.float32, device=device)
        self._graph: torch.cuda.CUDAGraph | None = None
        self._num_calls = 0

    def __call__(self, frames: torch.Tensor) -> torch.Tensor:
        """Compute float32 (num_pairs, 2, H, W) flow, in a new tensor, from (num_frames, 1, H, W) frames in [0, 255]."""
        self._frames.copy_(frames)
        self._num_calls += 1
        can_capture = self._frames.is_cuda and self._frames.device not in _eager_devices
        if can_capture and self._num_calls == CALLS_BEFORE_CAPTURE + 1:
            self._capture()
        if self._graph is None:
            return self._solve()
        self._graph.replay()
        return self._flow.clone()

    def _capture(self) -> None:
        """Try to capture the solver in a graph. Eager mode launches the same kernels, so a failure only costs speed."""
        graph = torch.cuda.CUDAGraph()
        try:
            # torch does not switch back from its capture stream after a failure, so the outer context does.
            # `thread_local` lets other threads keep allocating during capture.
            with (
                torch.cuda.stream(torch.cuda.current_stream()),
                torch.cuda.graph(graph, capture_error_mode="thread_local"),
            ):
                flow = self._solve()
        except RuntimeError as error:
            # Ending a failed capture raises a second error, which hides the cause.
            cause = error.__context__ or error
            if not gpu_is_full(cause):
                _eager_devices.add(self._frames.device)
            reason = str(cause).partition("\n")[0]
            logger.warning(f"warning: TV-L1 runs in eager mode, because its CUDA graph cannot be captured ({reason})")
        else:
            self._graph = graph
            self._flow = flow

    def _solve(self) -> torch.Tensor:
        """Solve coarse to fine on the frames in the static buffer."""
        levels = pyramid(self._frames, self._parameters)
        coarsest = levels[-1]
        u = torch.zeros(self._num_pairs, 2, *coarsest.shape[-2:], device=coarsest.device)
        all_pairs = torch.ones(self._num_pairs, dtype=torch.int32, device=coarsest.device)
        fast_pairs = all_pairs
        for level in reversed(levels):
            u = upsample_flow(u, level, self._parameters)
            u = self._level(level.contiguous(), u.contiguous(), all_pairs, fast_pairs)
            if level is coarsest:
                fast_pairs = has_large_motion(u, len(levels), self._parameters).to(torch.int32)
        return u

    def _level(
        self, level: torch.Tensor, u: torch.Tensor, all_pairs: torch.Tensor, fast_pairs: torch.Tensor
    ) -> torch.Tensor:
        """Run all warps of one level, with ping-pong buffers for u and p.

        The extra iterations use an even number of launches, so skipped pairs end up in the same buffer as the rest.
        """
        parameters = self._parameters
        height, width = level.shape[-2:]
        spare = torch.empty_like(u)
        p = torch.zeros(self._num_pairs, 4, height, width, device=u.device)
        spare_p = torch.empty_like(p)
        constants = torch.empty_like(p)

        min_iters, max_iters = iteration_bounds(parameters)
        launches = [(all_pairs, count) for count in _split_iterations(min_iters, self._tile.iterations, is_even=False)]
        extra_counts = _split_iterations(max_iters - min_iters, self._tile.iterations, is_even=True)
        launches += [(fast_pairs, count) for count in extra_counts]

        for _ in range(parameters.num_warps):
            prepare_warp[triton.cdiv(height * width, BLOCK), self._num_pairs](
                level,
                u,
                spare,
                constants,
                self._first,
                self._second,
                height,
                width,
                FLT_EPSILON,
                FILTER=parameters.median_size > 1,
                BLOCK=BLOCK,
            )
            u, spare = spare, u
            for active, count in launches:
                iterate((u, p, spare, spare_p), constants, active, count, parameters, self._tile)
                u, spare = spare, u
                p, spare_p = spare_p, p
        return u
