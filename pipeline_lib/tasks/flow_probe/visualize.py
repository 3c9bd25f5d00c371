"""Extraction of frames, reference flow and predicted flow from a batch for visualization."""

from collections.abc import Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from pipeline_lib.tasks.flow_probe.sample import FlowSample

NUM_SAMPLES = 3
"""The first clip of this many leading videos is kept for visualization."""


def first_frames(num_frames: int, num_steps: int) -> np.ndarray:
    """Return the clip index of the first frame of each decoder time step, int64 (num_steps,)."""
    return np.arange(num_steps) * num_frames // num_steps


def flow_on_grid(polar_B3THW: Tensor, reference_B2THW: Tensor, scale_B2: Tensor) -> tuple[Tensor, Tensor]:
    """Convert the prediction to (u, v) and average-pool the reference to the decoder's grid.

    Args:
        polar_B3THW: (magnitude, sin θ, cos θ) on the decoder's grid, in clip pixels.
        reference_B2THW: (u, v) on the clip's grid, in clip pixels.
        scale_B2: clip pixels per stored-frame pixel, along x and y.

    Returns:
        Predicted and reference flow, each float32 (B, 2, T', H', W') in pixels of the stored frames.
    """
    magnitude, sine, cosine = polar_B3THW.unbind(1)
    predicted = torch.stack([magnitude * cosine, magnitude * sine], 1)
    _, _, num_steps, height, width = predicted.shape
    reference = F.adaptive_avg_pool3d(reference_B2THW, (num_steps, height, width))
    scale = scale_B2.view(-1, 2, 1, 1, 1)
    return (predicted / scale).float(), (reference / scale).float()


def flow_samples(polar_B3THW: Tensor, batch: dict[str, Tensor], reference_B2THW: Tensor) -> list[FlowSample | None]:
    """Return a ``FlowSample`` for each clip of the first ``NUM_SAMPLES`` videos, and None for the other clips.

    At this point ``seconds`` holds frame indices within the clip.
    """
    rows: Sequence[int] = batch["videos"].tolist()
    indices = [index for index, row in enumerate(rows) if row < NUM_SAMPLES]
    samples: list[FlowSample | None] = [None] * len(rows)
    if not indices:
        return samples
    fields = flow_on_grid(polar_B3THW[indices], reference_B2THW[indices], batch["flow_scale"][indices])
    predicted, reference = (field.transpose(1, 2).cpu().numpy() for field in fields)
    frame_indices = first_frames(reference_B2THW.shape[2], predicted.shape[1])
    frames = np.empty((len(indices), 0, 0, 0, 3), np.uint8)
    if "rgb" in batch:
        clips = batch["rgb"][indices][:, :, torch.from_numpy(frame_indices)]
        frames = (clips + 1).mul(127.5).round().clamp(0, 255).to(torch.uint8).permute(0, 2, 3, 4, 1).cpu().numpy()
    for i, index in enumerate(indices):
        samples[index] = FlowSample(frames[i], frame_indices.astype(np.float64), predicted[i], reference[i])
    return samples
