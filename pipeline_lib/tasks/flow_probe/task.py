"""Optical flow prediction from backbone features with a decoder probe (D3D, sections 3.1 and 3.2).

Error sums are stored instead of flow fields. They run over the positions of the decoder's grid, in pixels of the stored
frames. The reference is the precomputed flow (TV-L1 in D3D, its "pseudo ground truth"), average-pooled to that grid.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import cv2
import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.data.loading.dataset import Batch
from pipeline_lib.data.loading.decoding import cut
from pipeline_lib.data.loading.eval_clips import ClipId, ProtocolClips
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.data.loading.sampling import DEFAULT_FPS, PADDING, ClipRequest
from pipeline_lib.data.synthetic.videos import displacement, sample_scene
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.tasks.base import Forward, Task, VideoOutputs
from pipeline_lib.tasks.files import PartialPredictions
from pipeline_lib.tasks.flow_probe.head import FlowHead, polar_to_flow, predicted_flow, squared_error
from pipeline_lib.tasks.flow_probe.scores import FlowSample, Sums, finish_errors

MOVING = 0.5
"""Reference flow magnitude above which a position counts as moving, in pixels of the stored frames."""


def _length(flow_B2THW: Tensor) -> Tensor:
    return flow_B2THW.square().sum(dim=1).sqrt()


def error_sums(polar_B3THW: Tensor, reference_B2THW: Tensor, scale_B2: Tensor, true_B2THW: Tensor | None) -> Tensor:
    """Compute the error sums of each clip.

    Args:
        polar_B3THW: predicted (magnitude, sin θ, cos θ) on the decoder's grid, in clip pixels.
        reference_B2THW: (u, v) on the clip's grid, in clip pixels.
        scale_B2: clip pixels per stored-frame pixel, along x and y.
        true_B2THW: ground-truth (u, v) on the clip's grid, in pixels of the stored frames. NaN where unknown.

    Returns:
        float64 (B, num_sums), in the order of ``Sums``.
    """
    _, _, num_frames, height, width = polar_B3THW.shape
    grid = (num_frames, height, width)
    predicted = polar_B3THW.double()
    reference = F.adaptive_avg_pool3d(reference_B2THW, grid).double()
    scale = scale_B2.double().view(-1, 2, 1, 1, 1)
    magnitude, sine, cosine = predicted.unbind(1)
    raw = torch.stack([magnitude * cosine, magnitude * sine], 1) / scale
    unit = polar_to_flow(predicted) / scale
    flow = reference / scale
    errors = {
        "raw": _length(raw - flow),
        "unit": _length(unit - flow),
        "zeros": _length(flow),
        "mean": _length(flow - flow.mean(dim=(2, 3, 4), keepdim=True)),
    }
    ones = torch.ones_like(magnitude)
    is_moving = (errors["zeros"] > MOVING).double()
    terms = {"positions": ones, "loss": squared_error(predicted, reference).mean(dim=1), **errors, "moving": is_moving}
    terms |= {f"moving_{name}": errors[name] * is_moving for name in ("raw", "unit", "zeros")}
    estimates = {"raw": raw, "unit": unit, "zeros": torch.zeros_like(flow), "reference": flow}
    if true_B2THW is None:
        terms |= {f"true_{name}": torch.zeros_like(ones) for name in ("positions", *estimates)}
    else:
        true = F.adaptive_avg_pool3d(true_B2THW, grid).double()
        valid = true.isfinite().all(dim=1)
        terms["true_positions"] = valid.double()
        terms |= {
            f"true_{name}": torch.where(valid, _length(estimate - true), 0.0) for name, estimate in estimates.items()
        }
    return torch.stack([terms[name].sum(dim=(1, 2, 3)) for name in Sums._fields], dim=1)


TRUE_FLOW = "true_flow"
_ID = re.compile(r"(?P<subset>train|validation)_(?P<number>\d+)$")


def stored_flow(synthetic: SyntheticConfig, id: str, num_frames: int, height: int, width: int) -> np.ndarray | None:
    """Compute the ground-truth forward flow of a synthetic video at its stored resolution.

    The last frame repeats the previous flow, as in motion shards. Flow is defined everywhere, including at points that
    become occluded or leave the frame.

    Returns:
        float32 (num_frames, height, width, 2) in pixels of the stored frames, or None if ``id`` is not a synthetic
            video or the frames were stored at a different frame rate.
    """
    match = _ID.search(id)
    if match is None or num_frames != synthetic.num_frames or synthetic.family == "dead_leaves":
        return None
    scene = sample_scene(synthetic, match["subset"], int(match["number"]))
    fields = np.stack([displacement(scene, frame)[0] for frame in range(num_frames - 1)]).astype(np.float32)
    scale = np.array([width / scene.width, height / scene.height], np.float32)
    if (height, width) != (scene.height, scene.width):
        fields = np.stack([cv2.resize(field, (width, height), interpolation=cv2.INTER_AREA) for field in fields])
    flow: np.ndarray = np.concatenate([fields, fields[-1:]]) * scale
    return flow


class TrueFlowClips(ProtocolClips):
    """``ProtocolClips`` with ``true_flow``: float32 (B, 2, T, H, W) in stored-frame pixels, NaN if unknown."""

    def __init__(self, synthetic: SyntheticConfig, *arguments: object, **options: object) -> None:
        super().__init__(*arguments, **options)  # type: ignore[arg-type]
        self.synthetic = synthetic
        self._flow: tuple[int, np.ndarray | None] = (-1, None)

    def __getitems__(self, keys: Sequence[ClipId]) -> Batch:
        """Load a batch and add ``true_flow``."""
        batch = super().__getitems__(keys)
        clips = [self._true(self.of(row)[clip]) for row, clip in keys]
        batch[TRUE_FLOW] = torch.from_numpy(np.stack(clips)).permute(0, 4, 1, 2, 3)
        return batch

    def _true(self, request: ClipRequest) -> np.ndarray:
        """Return the ground-truth flow of one clip, (T, H, W, 2)."""
        row = request.video
        # Clips of a video are consecutive, so cache one video.
        if self._flow[0] != row:
            video = self.index.video(row)
            video_flow = stored_flow(self.synthetic, video.id, video.num_frames, video.height, video.width)
            self._flow = row, video_flow
        flow = self._flow[1]
        out = np.full((request.num_frames, *request.size, 2), np.nan, np.float32)
        if flow is not None:
            indices = request.indices(len(flow))
            for t, index in enumerate(indices[::-1] if request.reverse else indices):
                out[t] = 0.0 if index == PADDING else cut(flow[index], request)
        return out


NUM_SAMPLES = 3
"""The first clip of this many leading videos is kept for visualization."""


def first_frames(num_frames: int, num_steps: int) -> np.ndarray:
    """Return the clip index of the first frame of each decoder time step, int64 (num_steps,)."""
    return np.arange(num_steps) * num_frames // num_steps


def unlooped_indices(request: ClipRequest) -> np.ndarray:
    """Return a clip's frame indices, which keep increasing even where the clip loops over a short video."""
    return request.indices(request.start + (1 << 30))


def flow_on_grid(polar_B3THW: Tensor, reference_B2THW: Tensor, scale_B2: Tensor) -> tuple[Tensor, Tensor]:
    """Convert the prediction to (u, v) and average-pool the reference to the decoder's grid.

    The arguments are as in ``error_sums``. Both results are float32 (B, 2, T', H', W') in stored-frame pixels.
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


class ClipErrors(NamedTuple):
    """A clip's error sums, float64 (num_sums,), and its visualization sample if it has one."""

    sums: torch.Tensor
    sample: FlowSample | None


def _of_video(video: VideoOutputs) -> torch.Tensor:
    """Add up a video's clips sequentially, so that the result does not depend on batching."""
    total = torch.zeros(len(Sums._fields), dtype=torch.float64)
    for clip in video.outputs:
        total += clip.sums
    return total


class Flow(Task):
    """``Task`` for flow prediction."""

    name = "flow"

    def clips(self, index: ClipIndex, *arguments: Any, **options: Any) -> ProtocolClips:
        """Build the dataset of evaluation clips, with ground-truth flow for synthetic videos."""
        if index.synthetic is None:
            return ProtocolClips(index, *arguments, **options)
        return TrueFlowClips(index.synthetic, index, *arguments, **options)

    def forward(self, network: nn.Module, modality: str) -> Forward:
        """Return a function that computes a ``ClipErrors`` per clip, on the CPU."""
        assert isinstance(network, VideoNetwork)
        readout = network.aux_head
        assert isinstance(readout, FlowHead)

        def clip_errors(batch: dict[str, torch.Tensor]) -> list[ClipErrors]:
            polar = predicted_flow(network, batch[modality])
            reference = batch["flow"] * readout.bound
            sums = error_sums(polar, reference, batch["flow_scale"], batch.get(TRUE_FLOW)).cpu()
            return list(map(ClipErrors, sums, flow_samples(polar, batch, reference)))

        return clip_errors

    def arrays(self, video: VideoOutputs) -> Sequence[np.ndarray]:
        """Return a video's error sums, its number of clips and the visualization sample of its first clip, if any."""
        arrays = [_of_video(video).numpy(), np.array([len(video.outputs)], np.int64)]
        sample = video.outputs[0].sample
        if sample is not None:
            frame_indices = unlooped_indices(video.requests[0])[sample.seconds.astype(np.int64)]
            arrays += sample._replace(seconds=frame_indices.astype(np.float64))
        return arrays

    def write(
        self, part: PartialPredictions, index: ClipIndex, _subset: str, _classes: Sequence[str], record: Record
    ) -> None:
        """Write the file of flow errors."""
        sampled = index.first(NUM_SAMPLES)
        frame_rates = (fps or DEFAULT_FPS for fps in sampled.fps.tolist())
        finish_errors(part, index.ids, record, dict(zip(sampled.ids, frame_rates, strict=True)))

    def sums(self, index: ClipIndex, videos: Iterable[VideoOutputs]) -> dict[str, float]:
        """Sum ``loss`` (the flow loss) and ``endpoint_error`` (in pixels of the stored frames) over videos."""
        total = dict.fromkeys(("loss", "endpoint_error"), 0.0)
        for outputs in sorted(videos, key=lambda outputs: index.ids[outputs.row]):
            video_sums = Sums(*_of_video(outputs).tolist())
            total["loss"] += video_sums.loss / video_sums.positions
            total["endpoint_error"] += video_sums.raw / video_sums.positions
        return total


TASK = Flow()
