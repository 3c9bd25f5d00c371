"""Predict optical flow from hidden features, as the main or an auxiliary loss (D3D, section 3.1)."""

from typing import Self

import torch
import torch.nn.functional as F
from torch import nn

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.models.base import LOGITS, VideoNetwork
from pipeline_lib.objectives.base import Forward, Outputs, TrainingObjective, TrainModule, top1
from pipeline_lib.tasks.flow_probe.head import (
    FlowHead,
    flow_length,
    polar_to_flow,
    pool_like,
    scale_magnitude,
    squared_error,
)
from pipeline_lib.utils.errors import UserError

PREDICTION = "predicted_flow"


class FlowModule(TrainModule):
    """Training wrapper that attaches a ``FlowHead`` as the model's ``aux_head``.

    When training on flow alone, the flow head is exported and the layers after the endpoint are frozen, since they
    never run. With a classification loss, the flow head is discarded after training. ``bound`` is the flow clipping
    bound in pixels.
    """

    def __init__(self, network: VideoNetwork, settings: FlowRegression, bound: float) -> None:
        super().__init__(network)
        self.settings = settings
        if settings.freeze_backbone:
            network.requires_grad_(False)
        elif settings.ce_weight == 0:
            network.freeze_after(settings.endpoint)
        network.aux_head = FlowHead(network, settings, bound)

    @property
    def readout(self) -> FlowHead:
        """The flow head."""
        readout = self.network.aux_head
        assert isinstance(readout, FlowHead)
        return readout

    def train(self, mode: bool = True) -> Self:
        """Set the mode, keeping a frozen backbone in eval mode so that its BatchNorm statistics stay fixed."""
        super().train(mode)
        if self.settings.freeze_backbone:
            self.network.eval()
            self.readout.train(mode)
        return self

    def forward(self, clip: torch.Tensor, names: tuple[str, ...]) -> Outputs:
        """Return the requested features and ``predicted_flow`` (B, 3, T', H', W') as (magnitude, sin θ, cos θ)."""
        outputs = super().forward(clip, (*names, self.readout.endpoint))
        return {**outputs, PREDICTION: self.readout(outputs[self.readout.endpoint])}

    def current_weights(self) -> dict[str, torch.Tensor]:
        """Return the state dict, with the flow head only if it will be evaluated."""
        weights = self.network.state_dict()
        if self.settings.aux_head is not None:
            return weights
        return {name: tensor for name, tensor in weights.items() if not name.startswith("aux_head.")}

    def finished(self) -> nn.Module:
        """Return the model, keeping the flow head only if it will be evaluated."""
        if self.settings.aux_head is None:
            del self.network.aux_head
        return self.network


def flow_loss(predicted: torch.Tensor, flow: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Compute the magnitude-weighted squared error of (magnitude, sin θ, cos θ) (D3D, section 3.1).

    Args:
        predicted: Polar flow (B, 3, T', H', W'), with the magnitude in the same unit as ``flow``.
        flow: Target (B, 2, T, H, W), which is average-pooled to the prediction's size.

    Returns:
        The loss averaged over all elements, and the mean endpoint error (EPE) in the unit of ``flow``.
    """
    predicted = predicted.float()
    target_flow = pool_like(flow, predicted)
    loss = squared_error(predicted, target_flow).mean()
    epe = flow_length(polar_to_flow(predicted.detach()) - target_flow).mean()
    return loss, epe


class FlowRegressionObjective(TrainingObjective):
    """Weighted sum ce_weight · cross-entropy + flow_weight · flow loss (the flow rows of D3D's Table 6).

    The input can be flow itself: D3D uses this to measure how much of it each layer retains (Table 1, row "Flow").
    The flow in a batch is normalized by the clipping ``bound``, in pixels.
    """

    settings: FlowRegression

    def __init__(self, spec: TrainingSpec) -> None:
        super().__init__(spec)
        motion = spec.motion_kind
        if motion is None and (self.settings.unit == "pixels" or self.settings.aux_head is not None):
            raise UserError("objective.unit: pixels need the motion kind's bound; the spec has no motion_kind")
        self.bound = 1.0 if motion is None else motion.bound
        # Pixels per unit of flow in the loss.
        self.pixels = 1.0 if self.settings.unit == "pixels" else self.bound

    def attach(self, network: VideoNetwork) -> TrainModule:
        """Attach a flow head and wrap the model."""
        return FlowModule(network, self.settings, self.bound)

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """Return ``total``, ``flow`` and ``endpoint_error``, plus ``action`` and ``top1`` if ``ce_weight`` is set.

        The flow loss and the endpoint error use ``settings.unit``.

        Args:
            student: The model with its flow head.
            batch: The input clips, their ``flow`` (B, 2, T, H, W) in [−1, 1], and ``labels`` (B,).
            teacher: Must be None.
        """
        assert teacher is None
        settings = self.settings
        outputs = student(batch[self.modality], (LOGITS,) if settings.ce_weight else ())
        predicted = outputs[PREDICTION].float()
        if settings.decoder == "none":
            # Flow predicted inside the model is normalized by the bound.
            predicted = scale_magnitude(predicted, self.bound / self.pixels)

        flow, epe = flow_loss(predicted, batch["flow"] * (self.bound / self.pixels))
        losses = {"total": settings.flow_weight * flow, "flow": flow.detach(), "endpoint_error": epe}
        if settings.ce_weight:
            logits = outputs[LOGITS].float()
            ce_loss = F.cross_entropy(logits, batch["labels"])
            losses["total"] = settings.ce_weight * ce_loss + losses["total"]
            losses |= {"action": ce_loss.detach(), "top1": top1(logits, batch["labels"])}
        return losses


build = FlowRegressionObjective
