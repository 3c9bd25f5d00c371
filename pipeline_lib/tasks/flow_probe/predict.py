"""Run the decoder of a flow probe on one video."""

import torch

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.registry import eval_modalities
from pipeline_lib.data.loading.dataset import ClipReader
from pipeline_lib.data.loading.eval_clips import ProtocolClips
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.data.loading.sampling import DEFAULT_FPS
from pipeline_lib.evaluation.evaluate import TrainedNetwork
from pipeline_lib.tasks.base import video_outputs
from pipeline_lib.tasks.flow_probe.head import FlowHead, predicted_flow
from pipeline_lib.tasks.flow_probe.scores import PredictedFlow
from pipeline_lib.tasks.flow_probe.task import first_frames, flow_on_grid, unlooped_indices
from pipeline_lib.utils.errors import UserError


def predict_flow(trained: TrainedNetwork, index: ClipIndex, protocol: EvalConfig) -> PredictedFlow:
    """Return the predicted and the reference flow for a one-video index and a one-clip protocol."""
    config = trained.config
    model = trained.network
    readout = getattr(model, "aux_head", None)
    if not isinstance(readout, FlowHead) or config.motion is None:
        raise UserError(
            f"{trained.name} has no flow decoder. Use a flow probe: an experiment with "
            "`objective: {name: flow_regression, ce_weight: 0.0}` (docs/experiments.md)."
        )

    def forward(batch: dict[str, torch.Tensor]) -> torch.Tensor:
        polar = predicted_flow(model, batch[config.modality])
        return torch.stack(flow_on_grid(polar, batch["flow"] * readout.bound, batch["flow_scale"]), 1).cpu()

    clips = ProtocolClips(index, protocol, trained.sampling, eval_modalities("flow", config.modality))
    (result,) = video_outputs(clips, trained.computed(forward), trained.device)
    predicted, reference = result.outputs[0].movedim(2, 1).numpy()
    (request,) = result.requests
    frames = ClipReader(index, ["rgb"]).read([request])["rgb"][0].numpy()
    steps = first_frames(len(frames), len(predicted))
    return PredictedFlow(
        experiment=trained.name,
        endpoint=readout.endpoint,
        method=config.motion.method,
        frames=frames[steps],
        seconds=unlooped_indices(request)[steps] / (index.video(0).fps or DEFAULT_FPS),
        predicted=predicted,
        reference=reference,
    )
