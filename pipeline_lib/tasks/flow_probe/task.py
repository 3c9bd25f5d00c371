"""Optical flow prediction from backbone features with a decoder probe (D3D, sections 3.1 and 3.2).

Error sums are stored instead of flow fields. They run over the positions of the decoder's grid, in pixels of the stored
frames. The reference is the precomputed flow (TV-L1 in D3D, its "pseudo ground truth"), average-pooled to that grid.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.sampling import DEFAULT_FPS
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.tasks.base import Forward, Task, VideoOutputs
from pipeline_lib.tasks.files import PartialPredictions
from pipeline_lib.tasks.flow_probe.head import (
    FlowHead,
    flow_length,
    polar_to_flow,
    pool_like,
    raw_flow,
    scale_magnitude,
    squared_error,
)
from pipeline_lib.tasks.flow_probe.scores import FlowSample, Sums, finish_errors

MOVING = 0.5
"""Reference flow magnitude above which a position counts as moving, in pixels of the stored frames."""


def error_sums(polar_B3THW: Tensor, reference_B2THW: Tensor, scale_B2: Tensor) -> Tensor:
    """Compute the error sums of each clip.

    Args:
        polar_B3THW: predicted (magnitude, sin θ, cos θ) on the decoder's grid, in clip pixels.
        reference_B2THW: (u, v) on the clip's grid, in clip pixels.
        scale_B2: clip pixels per stored-frame pixel, along x and y.

    Returns:
        float64 (B, num_sums), in the order of ``Sums``.
    """
    polar = polar_B3THW.double()
    reference = pool_like(reference_B2THW, polar)
    scale = scale_B2.double().view(-1, 2, 1, 1, 1)
    raw = raw_flow(polar) / scale
    unit = polar_to_flow(polar) / scale
    flow = reference / scale
    errors = {
        "raw": flow_length(raw - flow),
        "unit": flow_length(unit - flow),
        "zeros": flow_length(flow),
        "mean": flow_length(flow - flow.mean(dim=(2, 3, 4), keepdim=True)),
    }

    is_moving = errors["zeros"] > MOVING
    terms = {
        "positions": torch.ones_like(is_moving),
        "loss": squared_error(polar, reference).mean(dim=1),
        "moving": is_moving,
    }
    for name, error in errors.items():
        terms[name] = error
        terms[f"moving_{name}"] = error * is_moving

    return torch.stack([terms[name].double().sum(dim=(1, 2, 3)) for name in Sums._fields], dim=1)


NUM_SAMPLES = 3
"""The first clip of this many leading videos is kept for visualization."""


def flow_sample(polar_B3THW: Tensor, reference_B2THW: Tensor, batch: dict[str, Tensor], clip: int) -> FlowSample:
    """Convert one clip of a batch for visualization. At this point ``seconds`` holds frame indices within the clip.

    Args:
        polar_B3THW: Predicted (magnitude, sin θ, cos θ) on the decoder's grid, in clip pixels.
        reference_B2THW: (u, v) on the clip's grid, in clip pixels.
        batch: The model's input, with ``flow_scale`` and optionally ``rgb``.
        clip: Index in the batch.
    """
    scale = batch["flow_scale"][clip].view(2, 1, 1, 1)
    predicted, reference = (
        (flow[clip] / scale).float().transpose(0, 1).cpu().numpy()
        for flow in (raw_flow(polar_B3THW), pool_like(reference_B2THW, polar_B3THW))
    )
    # The first frame of each of the decoder's time steps.
    steps = np.arange(len(predicted)) * reference_B2THW.shape[2] // len(predicted)
    frames = np.empty((0, 0, 0, 3), np.uint8)
    if "rgb" in batch:
        pixels = (batch["rgb"][clip, :, steps] + 1) * 127.5
        frames = pixels.round().clamp(0, 255).byte().movedim(0, 3).cpu().numpy()
    return FlowSample(frames, steps, predicted, reference)


class ClipErrors(NamedTuple):
    """A clip's error sums, float64 (num_sums,), and its visualization sample if it has one."""

    sums: np.ndarray
    sample: FlowSample | None


class FlowTask(Task):
    """``Task`` for flow prediction."""

    name = "flow"
    val_metric = "endpoint_error"

    def forward(self, network: nn.Module, modality: str) -> Forward:
        """Return a function that computes a ``ClipErrors`` per clip, on the CPU."""
        assert isinstance(network, VideoNetwork)
        head = network.aux_head
        assert isinstance(head, FlowHead)

        def clip_errors(batch: dict[str, torch.Tensor]) -> list[ClipErrors]:
            features = network.forward_features(batch[modality], [head.endpoint])[head.endpoint]
            polar = scale_magnitude(head(features).float(), head.pixels)
            reference = batch["flow"] * head.bound
            sums = error_sums(polar, reference, batch["flow_scale"]).cpu().numpy()
            return [
                ClipErrors(sums[clip], flow_sample(polar, reference, batch, clip) if row < NUM_SAMPLES else None)
                for clip, row in enumerate(batch["videos"].tolist())
            ]

        return clip_errors

    def arrays(self, video: VideoOutputs) -> Sequence[np.ndarray]:
        """Return a video's error sums, its number of clips and the visualization sample of its first clip, if any."""
        arrays = [sum(clip.sums for clip in video.outputs), np.array([len(video.outputs)], np.int64)]
        sample = video.outputs[0].sample
        if sample is not None:
            # In an endless video, the indices keep increasing even where the clip loops over a short one.
            request = video.requests[0]
            frame_indices = request.indices(request.start + (1 << 30))[sample.seconds]
            arrays += sample._replace(seconds=frame_indices.astype(np.float64))
        return arrays

    def write(
        self, part: PartialPredictions, index: ClipIndex, _subset: str, _classes: Sequence[str], record: Record
    ) -> None:
        """Write the file of flow errors."""
        sampled = index.first(NUM_SAMPLES)
        frame_rates = (fps or DEFAULT_FPS for fps in sampled.fps.tolist())
        finish_errors(part, index.ids, record, dict(zip(sampled.ids, frame_rates, strict=True)))

    def validate(self, _index: ClipIndex, video: VideoOutputs) -> tuple[float, float]:
        """Compute the flow loss and the end-point error, in pixels of the stored frames."""
        sums = Sums(*sum(clip.sums for clip in video.outputs))
        return sums.loss / sums.positions, sums.raw / sums.positions


TASK = FlowTask()
