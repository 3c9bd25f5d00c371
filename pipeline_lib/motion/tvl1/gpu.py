"""Batched TV-L1 in ``fixed`` mode on the GPU, captured in a CUDA graph.

Each call copies the frames into a static buffer. The first calls launch the kernels one by one, and later ones replay a
graph. Pyramids and gradients are computed once per frame, and pairs index them by offset.
"""

from dataclasses import dataclass

import torch

from pipeline_lib.config.motions import TVL1Parameters
from pipeline_lib.motion.tvl1.torch_solver import (
    FLT_EPSILON,
    has_large_motion,
    iteration_bounds,
    pyramid,
    resize_linear,
)
from pipeline_lib.motion.tvl1.triton_solver import iterate_tiles, prepare_warp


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


# Autotuning candidates. The first is the fallback: it fits in registers on every GPU (124 per thread on sm_90) and
# keeps 16 warps per SM busy. Larger tiles waste less on the halo (66% of 64 × 64 is output, vs. 58% of 32 × 64) but
# spill 20 bytes per thread with 16 warps and 40 with 8. Smaller tiles give more blocks.
TILES = (Tile(32, 64, 5, 16), Tile(64, 64, 6, 16), Tile(64, 64, 6, 8), Tile(32, 64, 5, 8), Tile(32, 32, 4, 4))
BLOCK = 256
# Capturing costs the host more than a call without a graph, so it pays only for a shape that keeps coming back. These
# calls also compile the kernels, which is not allowed during capture.
CALLS_BEFORE_CAPTURE = 4
_TILE_CACHE: dict[torch.device, Tile] = {}


def iterate(
    planes: tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor],
    constants: torch.Tensor,
    active: torch.Tensor,
    count: int,
    parameters: TVL1Parameters,
    tile: Tile,
) -> None:
    """Run ``count`` iterations on the active pairs.

    Args:
        planes: Input u and p, then output u and p. See ``triton_solver`` for shapes.
        constants: Per-warp constants from ``prepare_warp``.
        active: int32 (B,) mask. Pairs with 0 are skipped.
        count: Number of iterations, at most ``tile.iterations``.
        parameters: Provides tau, lambda and theta.
        tile: Tiling configuration.
    """
    num_pairs, _, height, width = constants.shape
    rows, columns = tile.rows - 2 * count, tile.columns - 2 * count
    iterate_tiles[(-(-width // columns), -(-height // rows), num_pairs)](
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


def fastest_tile(device: torch.device) -> Tile:
    """Autotune the tiling on 16 pairs of 340 × 256. Takes a few seconds, once per process and device."""
    if device.type != "cuda":
        return TILES[0]
    if device not in _TILE_CACHE:
        parameters = TVL1Parameters()
        u, u_out = torch.zeros(2, 16, 2, 256, 340, device=device)
        p, p_out, constants = torch.zeros(3, 16, 4, 256, 340, device=device)
        active = torch.ones(16, dtype=torch.int32, device=device)
        times = {}
        for tile in TILES:
            start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
            for repeat in range(12):
                if repeat == 2:
                    start.record()
                iterate((u, p, u_out, p_out), constants, active, tile.iterations, parameters, tile)
            end.record()
            end.synchronize()
            times[tile] = start.elapsed_time(end) / tile.iterations
        _TILE_CACHE[device] = min(times, key=lambda tile: times[tile])
    return _TILE_CACHE[device]


def _divided(iterations: int, most: int, is_even: bool) -> list[int]:
    """Split ``iterations`` into near-equal chunks of at most ``most``, an even number of them if ``is_even``."""
    parts = -(-iterations // most)
    parts += parts % 2 if is_even else 0
    return [iterations // parts + (part < iterations % parts) for part in range(parts)]


class BatchedTVL1:
    """TV-L1 flow for all pairs (t, t + gap) in a fixed number of consecutive frames.

    Args:
        num_frames: Number of frames per call.
        height: Frame height in pixels, ≥ 16.
        width: Frame width in pixels, ≥ 16.
        frame_offset: Frame offset.
        parameters: TV-L1 parameters with mode ``fixed``.
        device: CUDA device. The CPU works with TRITON_INTERPRET=1, without a graph.
        tile: Tiling configuration. Autotuned by default.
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
        self._first, self._second = max(0, -frame_offset), max(0, frame_offset)
        self._frames = torch.zeros(num_frames, 1, height, width, dtype=torch.float32, device=device)
        self._graph: torch.cuda.CUDAGraph | None = None
        self._num_calls = 0

    def __call__(self, frames: torch.Tensor) -> torch.Tensor:
        """Compute float32 (num_frames − abs(gap), 2, H, W) flow from (num_frames, 1, H, W) frames in [0, 255].

        The result is a new tensor that later calls do not overwrite.
        """
        self._frames.copy_(frames)
        self._num_calls += 1
        if self._graph is None and self._frames.is_cuda and self._num_calls > CALLS_BEFORE_CAPTURE:
            self._capture()
        if self._graph is None:
            return self._solve()
        self._graph.replay()
        return self._flow.clone()

    def _capture(self) -> None:
        self._graph = torch.cuda.CUDAGraph()
        try:
            # Let other threads keep allocating during capture.
            with torch.cuda.graph(self._graph, capture_error_mode="thread_local"):
                self._flow = self._solve()
        except RuntimeError as error:
            # After an OOM, ending the capture can raise a second error that masks it.
            if isinstance(error.__context__, torch.OutOfMemoryError):
                raise torch.OutOfMemoryError(str(error.__context__)) from error
            raise

    def _solve(self) -> torch.Tensor:
        """Solve coarse to fine on the frames in the static buffer."""
        levels = pyramid(self._frames, self._parameters)
        coarsest = levels[-1]
        u = torch.zeros(self._num_pairs, 2, *coarsest.shape[-2:], device=coarsest.device)
        all_pairs = torch.ones(self._num_pairs, dtype=torch.int32, device=coarsest.device)
        fast_pairs = all_pairs
        for level in reversed(levels):
            height, width = level.shape[-2:]
            if u.shape[-2:] != level.shape[-2:]:
                scale = (u.shape[-2] / height, u.shape[-1] / width)
                u = resize_linear(u, (height, width), scale) * (1 / self._parameters.scale_step)
            u = self._level(level.contiguous(), u.contiguous(), all_pairs, fast_pairs)
            if level is coarsest:
                fast_pairs = has_large_motion(u, len(levels), self._parameters).to(torch.int32)
        return u

    def _level(
        self, level: torch.Tensor, u: torch.Tensor, every: torch.Tensor, all_iterations: torch.Tensor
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
        launches = [(every, count) for count in _divided(min_iters, self._tile.iterations, is_even=False)]
        if max_iters > min_iters:
            launches += [
                (all_iterations, count)
                for count in _divided(max_iters - min_iters, self._tile.iterations, is_even=True)
            ]
        for _ in range(parameters.num_warps):
            prepare_warp[(-(-height * width // BLOCK), self._num_pairs)](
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
                u, spare, p, spare_p = spare, u, spare_p, p
        return u
