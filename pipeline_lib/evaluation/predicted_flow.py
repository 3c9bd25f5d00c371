"""The flow of any video as a decoder reads it from a network's features, beside the flow that it learned from."""

from typing import Literal

import torch

from pipeline_lib.clips.dataset import ClipReader
from pipeline_lib.clips.index import ClipIndex
from pipeline_lib.clips.protocol_clips import ProtocolClips
from pipeline_lib.clips.sampling import DEFAULT_RATE
from pipeline_lib.configuration.experiments import Protocol
from pipeline_lib.errors import UserError
from pipeline_lib.evaluation.trained import TrainedNetwork
from pipeline_lib.models.flow_readout import FlowReadout, predicted_flow
from pipeline_lib.models.network import VideoNetwork
from pipeline_lib.tasks.flow.picture import PredictedFlow
from pipeline_lib.tasks.flow.pictures import first_frames, flow_on_grid
from pipeline_lib.tasks.outputs import video_outputs


def read_flow(trained: TrainedNetwork, index: ClipIndex, num_clips: Literal[1, "all_frames"] = 1) -> PredictedFlow:
    """The flow of the first video of an index.

    Args:
        trained: a network that keeps a decoder of flow.
        index: with the video's frames and flow.
        num_clips: the middle clip, or one of all frames.

    Raises:
        UserError: the network has no decoder.
    """
    config, network = trained.config, trained.network
    assert isinstance(network, VideoNetwork)
    readout = getattr(network, "ending", None)
    if not isinstance(readout, FlowReadout) or config.motion is None:
        raise UserError(
            f"{trained.name} has no decoder of flow. Take a flow probe: an experiment with `objective: "
            "{name: flow_regression, action_weight: 0.0}` (docs/probes.md)."
        )
    seen = config.modality

    def forward(batch: dict[str, torch.Tensor]) -> torch.Tensor:
        polar = predicted_flow(network, batch[seen])
        return torch.stack(flow_on_grid(polar, batch["flow"] * readout.bound, batch["flow_scale"]), 1).cpu()

    protocol = Protocol(num_clips=num_clips)
    clips = ProtocolClips(index, protocol, trained.sampling, list(dict.fromkeys((seen, "flow"))))
    (found,) = video_outputs(clips, trained.computed(forward), trained.device)
    predicted, reference = found.outputs[0].movedim(2, 1).numpy()
    (request,), video = clips.of(0), index.video(0)
    frames = ClipReader(index, ["rgb"]).read([request])["rgb"][0].numpy()
    firsts = first_frames(len(frames), len(predicted))
    # Times that rise, also where a clip is longer than its video and repeats it: pictures find their steps by them.
    numbers = request.indices(request.start + (1 << 30))[firsts]
    return PredictedFlow(
        experiment=trained.name,
        endpoint=readout.endpoint,
        method=config.motion.method,
        frames=frames[firsts],
        seconds=numbers / (video.fps or DEFAULT_RATE),
        predicted=predicted,
        reference=reference,
    )
