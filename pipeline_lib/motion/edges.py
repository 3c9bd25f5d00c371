"""Flow edges, a direction-invariant map of motion boundaries (MoDist, sections 3.2 and 4.1).

MoDist applies a Sobel filter to the magnitude of the flow from frame t to t − 5 and clamps the result to [0, 10]. Its
flow comes from RAFT trained on synthetic data only. Use ``source`` to select another flow method.
"""

import numpy as np
import torch
import torch.nn.functional as F

from pipeline_lib.config.data import Motion
from pipeline_lib.motion.base import MotionMethod, create_method
from pipeline_lib.motion.quantize import Quantization


def sobel_magnitude(image: torch.Tensor) -> torch.Tensor:
    """Compute the 3×3 Sobel gradient magnitude √(Gx² + Gy²) of (N, 1, H, W) images, with replicate padding."""
    # Avoid conv2d, which may run in TF32 (10-bit mantissa) on a GPU.
    padded = F.pad(image, (1, 1, 1, 1), mode="replicate")
    columns = padded[..., :-2, :] + 2 * padded[..., 1:-1, :] + padded[..., 2:, :]
    rows = padded[..., :-2] + 2 * padded[..., 1:-1] + padded[..., 2:]
    return torch.hypot(columns[..., 2:] - columns[..., :-2], rows[..., 2:, :] - rows[..., :-2, :])


class FlowEdges:
    """Single-channel flow edges of the flow from ``source``, clamped to ``kind.bound`` (10 in MoDist) when stored."""

    def __init__(self, kind: Motion, source: MotionMethod) -> None:
        self.source = source
        self.color, self.versions = source.color, source.versions
        self.parameters: dict[str, object] = kind.parameters | {"source_parameters": source.parameters}
        self.quantization = Quantization(kind.channels, kind.bound, zero=0, scale=255, unit="px/px")

    def pairs_per_call(self, height: int, width: int) -> int:
        """Delegate to the flow method."""
        return self.source.pairs_per_call(height, width)

    def from_flow(self, flow: torch.Tensor) -> torch.Tensor:
        """Compute non-negative, unclamped (N, 1, H, W) edges from (N, 2, H, W) flow."""
        return sobel_magnitude(torch.linalg.vector_norm(flow, dim=1, keepdim=True))

    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        """See ``methods.MotionMethod``."""
        return self.from_flow(self.source.motion(frames, frame_offset))


def derive(kind: Motion, source: MotionMethod) -> FlowEdges:
    """Create flow edges on top of an existing flow method."""
    return FlowEdges(kind, source)


def create(kind: Motion, device: torch.device, num_threads: int) -> FlowEdges:
    """Create flow edges and their underlying flow method."""
    assert kind.flow is not None  # always set for flow edges
    return FlowEdges(kind, create_method(kind.flow, device, num_threads))
