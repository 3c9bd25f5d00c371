"""Flow: how a clip moves, as a decoder reads it from a network's features (D3D, sections 3.1 and 3.2)."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from pipeline_lib.artifacts.records import Record
from pipeline_lib.clips.index import ClipIndex
from pipeline_lib.clips.protocol_clips import ProtocolClips
from pipeline_lib.clips.sampling import DEFAULT_RATE
from pipeline_lib.models.flow_readout import FlowReadout, predicted_flow
from pipeline_lib.models.network import VideoNetwork
from pipeline_lib.tasks.flow.picture import Picture
from pipeline_lib.tasks.flow.pictures import NUM_PICTURED, pictures_of
from pipeline_lib.tasks.flow.scores import FlowPart, Sums
from pipeline_lib.tasks.flow.sums import error_sums
from pipeline_lib.tasks.flow.truth import TRUE_FLOW, TrueFlowClips
from pipeline_lib.tasks.outputs import Forward, VideoOutputs


class JudgedClip(NamedTuple):
    """The sums of a clip's errors, float64 (number of sums), and its picture if it is one of the first videos'."""

    sums: torch.Tensor
    picture: Picture | None


def _of_video(found: VideoOutputs) -> torch.Tensor:
    """The sums over a video's clips, one after the other, so that they do not depend on the batches."""
    total = torch.zeros(len(Sums._fields), dtype=torch.float64)
    for clip in found.outputs:
        total += clip.sums
    return total


def _pictured(found: VideoOutputs) -> Picture | None:
    """The picture of a video's first clip, with the places of its frames in the video."""
    picture: Picture | None = found.outputs[0].picture
    if picture is None:
        return None
    request = found.requests[0]
    # No video is so long that the clip would begin again.
    numbers = request.indices(request.start + (1 << 30))[picture.seconds.astype(np.int64)]
    return picture._replace(seconds=numbers.astype(np.float64))


class VideoFlowPart(FlowPart):
    """An unfinished file of flow errors; see ``PredictionPart``."""

    def append(self, id: str, found: VideoOutputs) -> None:
        """Keep the sums over one video's clips, and the pictures of the first videos."""
        self.add(id, len(found.outputs), _of_video(found).numpy(), _pictured(found))

    def finish(self, index: ClipIndex, _subset: str, record: Record) -> None:
        """Write the file."""
        pictured = index.first(NUM_PICTURED)
        rates = (rate or DEFAULT_RATE for rate in pictured.fps.tolist())
        self.write(index.ids, record, dict(zip(pictured.ids, rates, strict=True)))


class Flow:
    """See ``Task``."""

    name = "flow"

    def clips(self, index: ClipIndex, *arguments: Any, **options: Any) -> ProtocolClips:
        """The protocol's clips of each video; of generated videos with their true flow."""
        if index.generated is None:
            return ProtocolClips(index, *arguments, **options)
        return TrueFlowClips(index.generated, index, *arguments, **options)

    def forward(self, network: nn.Module, seen: str) -> Forward:
        """A ``JudgedClip`` of each clip, on the CPU."""
        assert isinstance(network, VideoNetwork)
        readout = network.ending
        assert isinstance(readout, FlowReadout)

        def judged(batch: dict[str, torch.Tensor]) -> list[JudgedClip]:
            polar, reference = predicted_flow(network, batch[seen]), batch["flow"] * readout.bound
            sums = error_sums(polar, reference, batch["flow_scale"], batch.get(TRUE_FLOW)).cpu()
            return list(map(JudgedClip, sums, pictures_of(polar, batch, reference)))

        return judged

    def check(self, known: Sequence[str], index: ClipIndex, origin: str) -> None:
        """Any video has flow."""

    def open_part(self, final: Path, origin: str, _classes: Sequence[str]) -> VideoFlowPart:
        """An unfinished file of errors."""
        return VideoFlowPart(final, origin)

    def sums(self, index: ClipIndex, found: Iterable[VideoOutputs]) -> dict[str, float]:
        """``loss`` (the flow loss) and ``endpoint_error`` (pixels of the stored frames), summed over videos."""
        total = dict.fromkeys(("loss", "endpoint_error"), 0.0)
        for one in sorted(found, key=lambda one: index.ids[one.row]):
            own = Sums(*_of_video(one).tolist())
            total["loss"] += own.loss / own.positions
            total["endpoint_error"] += own.raw / own.positions
        return total


TASK = Flow()
