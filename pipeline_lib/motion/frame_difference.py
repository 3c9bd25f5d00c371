"""Frame differences, the simplest motion representation in MoDist's Table 3b."""

import numpy as np
import torch

from pipeline_lib.config.data import Motion
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.motions import FrameDifferenceParameters
from pipeline_lib.motion.quantize import Quantization


class FrameDifference:
    """Computes frame[t + gap] − frame[t] on grayscale frames."""

    color = False
    versions: tuple[str, ...] = ()

    def __init__(self, kind: Motion) -> None:
        parsed(FrameDifferenceParameters, kind.parameters, f"motion method {kind.method}: parameters")
        self.parameters: dict[str, object] = {}
        self.quantization = Quantization(kind.channels, kind.bound, unit="gray")

    def pairs_per_call(self, height: int, width: int) -> int:
        """Return 256 regardless of frame size."""
        del height, width
        return 256

    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        """Compute single-channel differences in [−255, 255]. See ``methods.MotionMethod``."""
        gray = torch.from_numpy(frames).float()[:, None]
        later_minus_earlier = gray[abs(frame_offset) :] - gray[: -abs(frame_offset)]
        return later_minus_earlier if frame_offset > 0 else -later_minus_earlier


def create(kind: Motion, device: torch.device, num_threads: int) -> FrameDifference:
    """Create the method on the CPU, since initializing a GPU would take longer than the subtraction."""
    del device, num_threads
    return FrameDifference(kind)
