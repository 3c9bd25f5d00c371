"""TV-L1 optical flow as a motion method, with Numba (CPU), Triton (GPU) and OpenCV backends."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from itertools import pairwise
from subprocess import CalledProcessError

import cv2
import numpy as np
import torch

from pipeline_lib.config.data import Motion
from pipeline_lib.config.motions import TVL1Parameters
from pipeline_lib.motion.base import MotionMethod, pair_indices
from pipeline_lib.motion.tvl1.cpu import TVL1
from pipeline_lib.motion.tvl1.pyramid import MIN_SIDE, level_sizes
from pipeline_lib.utils.errors import UserError


def opencv_object(parameters: TVL1Parameters) -> "cv2.optflow.DualTVL1OpticalFlow":  # type: ignore[name-defined]
    """Create OpenCV's TV-L1 solver. Each image size needs its own instance."""
    return cv2.optflow.DualTVL1OpticalFlow_create(  # type: ignore[attr-defined,no-any-return]
        tau=parameters.tau,
        lambda_=parameters.lambda_,
        theta=parameters.theta,
        nscales=parameters.num_scales,
        warps=parameters.num_warps,
        epsilon=parameters.epsilon,
        innnerIterations=parameters.inner_iterations,
        outerIterations=parameters.outer_iterations,
        scaleStep=parameters.scale_step,
        medianFiltering=parameters.median_size,
    )


class TVL1OnCPU(MotionMethod):
    """TV-L1 on the CPU. Each thread handles consecutive pairs so that it can reuse their pyramids."""

    versions = ("numba", "numpy", "opencv-contrib-python-headless")

    def __init__(self, kind: Motion, device: torch.device, num_threads: int) -> None:
        super().__init__(kind, device, num_threads)
        self._pool = ThreadPoolExecutor(num_threads)
        self._local = threading.local()
        # Trigger JIT compilation now. It costs as much as thousands of small pairs and would skew the ETA.
        self.motion(np.zeros((2, MIN_SIDE, MIN_SIDE), np.uint8), frame_offset=1)

    def _run(self, frames: np.ndarray, pairs: list[tuple[int, int]], target: np.ndarray) -> None:
        """Write the flow of consecutive pairs to ``target`` (len(pairs), 2, H, W)."""
        if self.settings.mode == "library":
            solver = opencv_object(self.settings)
            for index, (first, second) in enumerate(pairs):
                target[index] = solver.calc(frames[first], frames[second], None).transpose(2, 0, 1)  # type: ignore[call-overload]
            return
        height, width = frames.shape[1:]
        if getattr(self._local, "shape", None) != (height, width):
            self._local.solver = TVL1(height, width, self.settings)
            self._local.shape = (height, width)
        numba_solver: TVL1 = self._local.solver
        pyramids: dict[int, list[np.ndarray]] = {}
        for index, (first, second) in enumerate(pairs):
            for frame in (first, second):
                if frame not in pyramids:
                    pyramids[frame] = numba_solver.pyramid(frames[frame])
            target[index] = numba_solver.flow(pyramids[first], pyramids[second])
            pyramids.pop(min(first, second), None)

    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        """Compute the flow of each pair."""
        height, width = frames.shape[1:3]
        level_sizes(height, width, self.settings)
        pairs = pair_indices(len(frames), frame_offset)
        fields = np.empty((len(pairs), 2, height, width), np.float32)
        bounds = np.linspace(0, len(pairs), min(self.num_threads, len(pairs)) + 1).astype(int).tolist()
        chunks = [(pairs[a:b], fields[a:b]) for a, b in pairwise(bounds)]
        list(self._pool.map(lambda chunk: self._run(frames, *chunk), chunks))
        return torch.from_numpy(fields)


class TVL1OnGPU(MotionMethod):
    """Batched TV-L1 in ``fixed`` mode on the GPU, building each frame's pyramid once."""

    versions = ("torch", "triton")

    def __init__(self, kind: Motion, device: torch.device, num_threads: int = 1) -> None:
        super().__init__(kind, device, num_threads)
        # Imported lazily because CPU-only installs have no Triton.
        from pipeline_lib.motion.tvl1.gpu import BatchedTVL1

        # One solver per shape. Their graphs hold memory, so only the four most recently used are kept.
        self._solver = lru_cache(maxsize=4)(partial(BatchedTVL1, parameters=self.settings, device=device))

    def pairs_per_call(self, height: int, width: int) -> int:
        """Return enough pairs to saturate the GPU: 64 at 340×256, scaled by area (about 100 bytes per pixel)."""
        return max(1, min(256, 64 * 340 * 256 // (height * width)))

    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        """Compute the flow of each pair."""
        height, width = frames.shape[1:3]
        level_sizes(height, width, self.settings)
        gray = torch.from_numpy(frames).to(self.device, non_blocking=True)[:, None]
        try:
            return self._solver(len(gray), height, width, frame_offset)(gray)
        except RuntimeError:
            # Free the cached graphs, so the caller can retry with a smaller batch after an OOM.
            self._solver.cache_clear()
            raise


def _start_triton() -> None:
    """Initialize Triton's driver, which compiles its launcher once per user, or raise ``UserError``."""
    try:
        from triton.runtime import driver
    except ImportError as error:
        raise UserError(
            "TV-L1 on a GPU needs Triton. Run `pip install triton`, or set hardware.device: cpu."
        ) from error
    try:
        driver.active.get_current_device()
    except (RuntimeError, CalledProcessError) as error:
        raise UserError(
            f"TV-L1 on a GPU needs a C compiler and Python's headers, with which Triton starts its kernels ({error}). "
            "Install them (on Debian: gcc and python3-dev), or set hardware.device: cpu."
        ) from error


def create(kind: Motion, device: torch.device, num_threads: int) -> MotionMethod:
    """Create the TV-L1 method for the device."""
    if device.type == "cuda" and kind.uses_gpu:
        _start_triton()
        return TVL1OnGPU(kind, device)
    return TVL1OnCPU(kind, torch.device("cpu"), num_threads)
