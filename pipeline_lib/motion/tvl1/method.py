"""TV-L1 optical flow as a motion method, with Numba (CPU), Triton (GPU) and OpenCV backends."""

from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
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
        # Trigger JIT compilation now. It costs as much as thousands of small pairs and would skew the ETA.
        self.motion(np.zeros((2, MIN_SIDE, MIN_SIDE), np.uint8), frame_offset=1)

    def _solve(self, frames: np.ndarray, pairs: np.ndarray, out: np.ndarray) -> None:
        """Write the flow of the consecutive (N, 2) ``pairs`` of frame indices to ``out`` (N, 2, H, W)."""
        if self.settings.mode == "library":
            library = opencv_object(self.settings)
            for index, (first, second) in enumerate(pairs):
                out[index] = library.calc(frames[first], frames[second], None).transpose(2, 0, 1)  # type: ignore[call-overload]
            return
        height, width = frames.shape[1:]
        solver = TVL1(height, width, self.settings)
        pyramids: dict[int, list[np.ndarray]] = {}
        for index, (first, second) in enumerate(pairs):
            for frame in (first, second):
                if frame not in pyramids:
                    pyramids[frame] = solver.pyramid(frames[frame])
            out[index] = solver.flow(pyramids[first], pyramids[second])
            del pyramids[min(first, second)]

    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        """Compute the flow of each pair."""
        height, width = frames.shape[1:]
        level_sizes(height, width, self.settings)
        pairs = pair_indices(len(frames), frame_offset)
        fields = np.empty((len(pairs), 2, height, width), np.float32)
        num_threads = min(self.num_threads, len(pairs))
        solve = partial(self._solve, frames)
        with ThreadPoolExecutor(num_threads) as pool:
            list(pool.map(solve, np.array_split(pairs, num_threads), np.array_split(fields, num_threads)))
        return torch.from_numpy(fields)


class TVL1OnGPU(MotionMethod):
    """Batched TV-L1 in ``fixed`` mode on the GPU, building each frame's pyramid once."""

    versions = ("torch", "triton")

    def __init__(self, kind: Motion, device: torch.device) -> None:
        super().__init__(kind, device)
        # Imported lazily because CPU-only installs have no Triton.
        from pipeline_lib.motion.tvl1.gpu import CALLS_BEFORE_CAPTURE, BatchedTVL1

        self.warmup_calls = CALLS_BEFORE_CAPTURE + 1
        # One solver per shape. Their graphs hold memory, so only the four most recently used are kept.
        self._solver = lru_cache(maxsize=4)(partial(BatchedTVL1, parameters=self.settings, device=device))

    def pairs_per_call(self, height: int, width: int) -> int:
        """Return enough pairs to saturate the GPU: 64 at 340×256, scaled by area (about 100 bytes per pixel)."""
        return max(1, min(256, 64 * 340 * 256 // (height * width)))

    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        """Compute the flow of each pair."""
        height, width = frames.shape[1:]
        gray = torch.from_numpy(frames).to(self.device, non_blocking=True)[:, None]
        try:
            return self._solver(len(gray), height, width, frame_offset)(gray)
        except RuntimeError:
            # Free the cached graphs, so the caller can retry with a smaller batch after an OOM.
            self._solver.cache_clear()
            raise


def start_triton() -> None:
    """Initialize Triton's driver, which compiles its launcher once per user, or raise ``UserError``."""
    try:
        from triton.runtime import driver
    except ImportError as error:
        raise UserError(
            "TV-L1 on a GPU needs Triton. Run `pip install triton`, or set hardware.device: cpu (or --device cpu)."
        ) from error
    try:
        driver.active.get_current_device()
    except (RuntimeError, OSError, CalledProcessError) as error:
        raise UserError(
            f"TV-L1 on a GPU needs a C compiler and Python's headers, with which Triton starts its kernels ({error}). "
            "Install them (on Debian: gcc and python3-dev), or set hardware.device: cpu (or --device cpu)."
        ) from error


def create(kind: Motion, device: torch.device, num_threads: int) -> MotionMethod:
    """Create the TV-L1 method for the device.

    Args:
        kind: The motion's config.
        device: A GPU is used only in the mode ``fixed``.
        num_threads: Number of frame pairs that a CPU computes in parallel.

    Raises:
        UserError: On a GPU, if Triton or its C compiler is missing.
    """
    if device.type == "cuda" and kind.uses_gpu:
        start_triton()
        return TVL1OnGPU(kind, device)
    return TVL1OnCPU(kind, torch.device("cpu"), num_threads)
