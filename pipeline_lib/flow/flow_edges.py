"""Flow edges: where motion changes, whatever its direction (MoDist, sections 3.2 and 4.1).

These are the Sobel filter's responses to the magnitude of the flow from frame t to t − 5, clamped to [0, 10]. The flow
is that of RAFT trained on synthetic data only, or of another method here (``source``).
"""

import numpy as np
import torch
import torch.nn.functional as F

from pipeline_lib.configuration.data import Motion
from pipeline_lib.flow.methods import MotionMethod, create_method
from pipeline_lib.flow.quantization import Quantization


def sobel_magnitude(image: torch.Tensor) -> torch.Tensor:
    """√(Gx² + Gy²) of the 3×3 Sobel responses of (N, 1, H, W), borders repeated."""
    # Sums instead of a convolution, which a GPU computes with 10 bits of each value (TF32).
    wide = F.pad(image, (1, 1, 1, 1), mode="replicate")
    columns = wide[..., :-2, :] + 2 * wide[..., 1:-1, :] + wide[..., 2:, :]
    rows = wide[..., :-2] + 2 * wide[..., 1:-1] + wide[..., 2:]
    return torch.hypot(columns[..., 2:] - columns[..., :-2], rows[..., 2:, :] - rows[..., :-2, :])


class FlowEdges:
    """Flow edges as a motion method, one channel. The motion kind's bound (10 in MoDist) clamps them.

    Args:
        kind: the motion kind.
        source: the method that computes its flow.
    """

    def __init__(self, kind: Motion, source: MotionMethod) -> None:
        self.source = source
        self.color, self.versions = source.color, source.versions
        self.parameters: dict[str, object] = kind.parameters | {"source_parameters": source.parameters}
        self.quantization = Quantization(kind.channels, kind.bound, zero=0, scale=255, unit="px/px")

    def pairs_per_call(self, height: int, width: int) -> int:
        """The number that the flow method takes."""
        return self.source.pairs_per_call(height, width)

    def of_flow(self, flow: torch.Tensor) -> torch.Tensor:
        """See ``methods.DerivedMethod``; C = 1, values ≥ 0, clamped when they are quantized."""
        return sobel_magnitude(torch.linalg.vector_norm(flow, dim=1, keepdim=True))

    def motion(self, frames: np.ndarray, gap: int) -> torch.Tensor:
        """See ``methods.MotionMethod``."""
        return self.of_flow(self.source.motion(frames, gap))


def derive(kind: Motion, source: MotionMethod) -> FlowEdges:
    """See ``methods.with_flow_of``."""
    return FlowEdges(kind, source)


def create(kind: Motion, device: torch.device, num_threads: int) -> FlowEdges:
    """See ``methods``."""
    assert kind.flow is not None  # edges have one
    return FlowEdges(kind, create_method(kind.flow, device, num_threads))
