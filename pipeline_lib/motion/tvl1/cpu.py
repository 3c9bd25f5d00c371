"""Numba implementation of TV-L1 for the CPU, one pair per thread. ``torch_solver`` is the reference."""

import math
from dataclasses import dataclass

import numpy as np

from pipeline_lib.config.motions import TVL1Parameters
from pipeline_lib.motion.tvl1.kernels import LEFT, MARGIN, iterate, median_5x5, pack_level, resize_level, warp_level
from pipeline_lib.motion.tvl1.parameters import has_large_motion, iteration_bounds, level_sizes


@dataclass(frozen=True)
class _Level:
    """Work buffers of one pyramid level. See ``kernels`` for the layout."""

    u: np.ndarray
    px: np.ndarray
    py: np.ndarray
    constants: np.ndarray
    filtered: np.ndarray
    columns: np.ndarray
    places: np.ndarray
    weights: np.ndarray
    samples: np.ndarray

    @property
    def flow(self) -> np.ndarray:
        """A (2, H, W) view of u without padding."""
        return self.u[:, :, : self.filtered.shape[1]]


def _aligned(*shape: int) -> np.ndarray:
    """Allocate float32 zeros with rows padded and aligned to 64-byte cache lines."""
    *rows, length = shape
    padded_shape = (*rows, -(-length // 16) * 16)
    memory = np.zeros(math.prod(padded_shape) + 16, np.float32)
    offset = -(memory.ctypes.data // 4) % 16
    return memory[offset : offset + math.prod(padded_shape)].reshape(padded_shape)


class TVL1:
    """TV-L1 solver for a fixed frame size. Not thread-safe."""

    def __init__(self, height: int, width: int, parameters: TVL1Parameters) -> None:
        self.sizes = level_sizes(height, width, parameters)
        self.parameters = parameters
        self._levels = [self._work(*size) for size in self.sizes]

    @staticmethod
    def _work(height: int, width: int) -> _Level:
        return _Level(
            u=_aligned(2, height, width + 1),
            px=_aligned(2, height, LEFT + width),
            py=_aligned(2, height + 1, width),
            constants=_aligned(4, height, width),
            filtered=np.zeros((height, width), np.float32),
            columns=np.zeros((5, width + 4), np.float32),
            places=np.zeros((2, width), np.int32),
            weights=np.zeros((8, width), np.float32),
            samples=np.zeros((width, 4), np.float32),
        )

    def pyramid(self, frame: np.ndarray) -> list[np.ndarray]:
        """Build the packed pyramid of an (H, W) grayscale frame in [0, 255], finest level first.

        The same pyramid can be used as either frame of a pair.
        """
        if frame.shape != self.sizes[0]:
            raise ValueError(f"a frame of shape {frame.shape}; wanted {self.sizes[0]}")
        image = np.ascontiguousarray(frame, dtype=np.float32)
        if not np.isfinite(image).all():
            raise ValueError("a frame with values that are not finite")
        scale = 1 / self.parameters.scale_step
        levels = []
        for index, (height, width) in enumerate(self.sizes):
            if index:
                smaller = np.empty((height, width), np.float32)
                resize_level(image, *image.shape, smaller, scale, scale, np.float32(1))
                image = smaller
            packed = np.zeros((height + 2 * MARGIN, width + 2 * MARGIN, 4), np.float32)
            pack_level(image, packed)
            levels.append(packed)
        return levels

    def flow(self, first: list[np.ndarray], second: list[np.ndarray]) -> np.ndarray:
        """Compute float32 (2, H, W) flow, as (u, v) in pixels, from the pyramids of two frames."""
        self._levels[-1].u[:] = 0
        min_iterations, iterations = iteration_bounds(self.parameters)
        coarsest = len(self.sizes) - 1
        for index in reversed(range(len(self.sizes))):
            self._solve(self._levels[index], first[index], second[index], iterations)
            if index == coarsest and not has_large_motion(self._levels[index].flow, len(self.sizes), self.parameters):
                iterations = min_iterations
            if index:
                self._enlarge(self._levels[index], self._levels[index - 1])
        return self._levels[0].flow.copy()

    def _enlarge(self, coarse: _Level, fine: _Level) -> None:
        """Upsample u to the next level, scaling vectors by the nominal pyramid factor, not the size ratio."""
        (height, width), (rows, columns) = coarse.filtered.shape, fine.filtered.shape
        factor = np.float32(1 / self.parameters.scale_step)
        for i in range(2):
            resize_level(coarse.u[i], height, width, fine.flow[i], height / rows, width / columns, factor)

    def _solve(self, level: _Level, first: np.ndarray, second: np.ndarray, iterations: int) -> None:
        """Run all warps of one level. The dual variable is reset per level, not per warp."""
        parameters = self.parameters
        level.px[:] = 0
        level.py[:] = 0
        height, width = level.filtered.shape
        threshold = parameters.epsilon**2 * height * width
        for _ in range(parameters.num_warps):
            warp_level(first, second, level.u, level.constants, level.places, level.weights, level.samples)
            if parameters.mode == "fixed":
                self._median(level)
                self._iterate(level, iterations)
                continue
            change = np.inf
            for _ in range(parameters.outer_iterations):
                if change <= threshold:
                    break
                self._median(level)
                for _ in range(parameters.inner_iterations):
                    change = self._iterate(level, 1)
                    if change <= threshold:
                        break

    def _median(self, level: _Level) -> None:
        if self.parameters.median_size == 1:
            return
        for i in range(2):
            component = level.flow[i]
            median_5x5(component, level.filtered, level.columns)
            component[:] = level.filtered

    def _iterate(self, level: _Level, count: int) -> float:
        parameters = self.parameters
        change: float = iterate(
            level.u,
            level.px,
            level.py,
            level.constants,
            *level.filtered.shape,
            count,
            np.float32(parameters.lambda_ * parameters.theta),
            np.float32(parameters.theta),
            np.float32(parameters.tau / parameters.theta),
        )
        return change
