"""Optical flow prediction from backbone features with a decoder probe (D3D, sections 3.1 and 3.2)."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from pipeline_lib.artifacts.records import Record
from pipeline_lib.data.loading.eval_clips import ProtocolClips
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.data.loading.sampling import DEFAULT_FPS
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.tasks.flow_probe.head import FlowHead, predicted_flow
from pipeline_lib.tasks.flow_probe.sample import FlowSample
from pipeline_lib.tasks.flow_probe.scores import PartialFlowScores, Sums
from pipeline_lib.tasks.flow_probe.sums import error_sums
from pipeline_lib.tasks.flow_probe.truth import TRUE_FLOW, TrueFlowClips
from pipeline_lib.tasks.flow_probe.visualize import NUM_SAMPLES, flow_samples
from pipeline_lib.tasks.outputs import Forward, VideoOutputs


class ClipErrors(NamedTuple):
    """A clip's error sums, float64 (num_sums,), and its visualization sample if it has one."""

    sums: torch.Tensor
    sample: FlowSample | None


def _of_video(found: VideoOutputs) -> torch.Tensor:
    """Add up a video's clips sequentially, so that the result does not depend on batching."""
    total = torch.zeros(len(Sums._fields), dtype=torch.float64)
    for clip in found.outputs:
        total += clip.sums
    return total


def _first_sample(found: VideoOutputs) -> FlowSample | None:
    """Return the sample of a video's first clip, with frame indices relative to the video."""
    sample: FlowSample | None = found.outputs[0].sample
    if sample is None:
        return None
    request = found.requests[0]
    # Pass a huge video length so that the indices never wrap around.
    frame_indices = request.indices(request.start + (1 << 30))[sample.seconds.astype(np.int64)]
    return sample._replace(seconds=frame_indices.astype(np.float64))


class PartialVideoFlow(PartialFlowScores):
    """``PartialPredictions`` for files of flow errors."""

    def append(self, id: str, found: VideoOutputs) -> None:
        """Store one video's error sums and its visualization sample, if any."""
        self.add(id, len(found.outputs), _of_video(found).numpy(), _first_sample(found))

    def finish(self, index: ClipIndex, _subset: str, record: Record) -> None:
        """Write the final file."""
        sampled = index.first(NUM_SAMPLES)
        frame_rates = (fps or DEFAULT_FPS for fps in sampled.fps.tolist())
        self.write(index.ids, record, dict(zip(sampled.ids, frame_rates, strict=True)))


class Flow:
    """``Task`` for flow prediction."""

    name = "flow"

    def clips(self, index: ClipIndex, *arguments: Any, **options: Any) -> ProtocolClips:
        """Build the dataset of evaluation clips, with ground-truth flow for synthetic videos."""
        if index.synthetic is None:
            return ProtocolClips(index, *arguments, **options)
        return TrueFlowClips(index.synthetic, index, *arguments, **options)

    def forward(self, network: nn.Module, seen: str) -> Forward:
        """Return a function that computes a ``ClipErrors`` per clip, on the CPU."""
        assert isinstance(network, VideoNetwork)
        readout = network.aux_head
        assert isinstance(readout, FlowHead)

        def clip_errors(batch: dict[str, torch.Tensor]) -> list[ClipErrors]:
            polar, reference = predicted_flow(network, batch[seen]), batch["flow"] * readout.bound
            sums = error_sums(polar, reference, batch["flow_scale"], batch.get(TRUE_FLOW)).cpu()
            return list(map(ClipErrors, sums, flow_samples(polar, batch, reference)))

        return clip_errors

    def check(self, known: Sequence[str], index: ClipIndex, origin: str) -> None:
        """Accept any dataset, since flow needs no labels."""

    def open_partial(self, final: Path, origin: str, _classes: Sequence[str]) -> PartialVideoFlow:
        """Open or resume a partial file of flow errors."""
        return PartialVideoFlow(final, origin)

    def sums(self, index: ClipIndex, found: Iterable[VideoOutputs]) -> dict[str, float]:
        """Sum ``loss`` (the flow loss) and ``endpoint_error`` (in pixels of the stored frames) over videos."""
        total = dict.fromkeys(("loss", "endpoint_error"), 0.0)
        for outputs in sorted(found, key=lambda outputs: index.ids[outputs.row]):
            video_sums = Sums(*_of_video(outputs).tolist())
            total["loss"] += video_sums.loss / video_sums.positions
            total["endpoint_error"] += video_sums.raw / video_sums.positions
        return total


TASK = Flow()
