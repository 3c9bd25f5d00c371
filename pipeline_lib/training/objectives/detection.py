"""What the people in some boxes do, learned from annotated boxes."""

from typing import cast

import torch
import torch.nn.functional as F
from torch import nn

from pipeline_lib.clips.batches import seen_clip
from pipeline_lib.configuration.detectors import Detection
from pipeline_lib.configuration.specification import TrainingSpecification
from pipeline_lib.configuration.tasks import streams
from pipeline_lib.models.network import LOGITS, VideoNetwork
from pipeline_lib.models.roi_head import RoIHead, box_scores, head_of, recognized
from pipeline_lib.training.objectives.base import EndpointForward, Forward, Outputs
from pipeline_lib.training.objectives.distillation import check_endpoint


def with_head(network: nn.Module, specification: TrainingSpecification, head: type[RoIHead]) -> VideoNetwork:
    """Replace the network's classifier with a new box head.

    Raises:
        UserError: the network has no endpoint of the objective's name.
    """
    assert isinstance(network, VideoNetwork) and isinstance(specification.objective, Detection)
    check_endpoint(network, specification.objective.endpoint, "network")
    network.ending = head(network, specification.objective, network.num_classes, specification.recipe.dropout)
    # A classifier of whole clips would be saved untrained.
    network.end_in_features()
    return network


def train_until(network: VideoNetwork, endpoint: str) -> None:
    """Train the ending and what lies before an endpoint, but not what lies behind it."""
    trained = network.parameters_before(endpoint)
    for name, parameter in network.named_parameters():
        parameter.requires_grad_(name in trained or name.startswith("ending."))


class BoxForward(EndpointForward):
    """A network with a ``RoIHead``."""

    def __init__(self, network: VideoNetwork) -> None:
        train_until(network, head_of(network).endpoint)
        super().__init__(network)

    def forward(self, clip: torch.Tensor, names: tuple[str, ...], boxes: torch.Tensor | None = None) -> Outputs:
        """``logits`` (N, C) of the boxes (N, 5)."""
        head = head_of(self.network)
        outputs = super().forward(clip, (*names, head.endpoint))
        return outputs | {LOGITS: head(outputs[head.endpoint], boxes)}


def box_losses(logits: torch.Tensor, targets: torch.Tensor, activation: str) -> torch.Tensor:
    """The loss of each box, float32 (N,).

    Args:
        logits: (N, C); with ``softmax`` (N, C + 1), whose last class is that of somebody who does nothing.
        targets: (N, C), 1 for what somebody does.
        activation: ``sigmoid``: the mean of the binary cross-entropies, as PySlowFast's ``bce``; ``softmax``: the
            cross-entropy, shared by the labels of somebody who has several.
    """
    if activation == "sigmoid":
        return F.binary_cross_entropy_with_logits(logits, targets, reduction="none").mean(dim=1)
    whole = torch.cat([targets, (targets.sum(dim=1, keepdim=True) == 0).to(targets)], dim=1)
    return F.cross_entropy(logits, whole / whole.sum(dim=1, keepdim=True), reduction="none")


class DetectionObjective:
    """The mean loss over the boxes of a step's global batch.

    A micro-batch gives the sum over its boxes divided by its clips times the step's mean number of boxes per clip. The
    trainer takes the mean over clips, which makes it the mean over all boxes of the step: it does not matter how clips
    fall to micro-batches and processes.
    """

    views = None

    def __init__(self, specification: TrainingSpecification) -> None:
        assert isinstance(specification.objective, Detection)
        self.specification, self.settings = specification, specification.objective
        self.modality = specification.modality
        self.modalities = streams(self.modality)

    def attach(self, network: nn.Module) -> EndpointForward:
        """See ``with_head``."""
        return BoxForward(with_head(network, self.specification, RoIHead))

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """``total``, and ``top1``: the share of boxes that are recognized."""
        assert teacher is None
        targets = batch["targets"]
        clip = seen_clip(batch, self.modality)
        logits = cast(BoxForward, student)(clip, (), batch["boxes"])[LOGITS]
        per_box = len(clip) * batch["boxes_per_clip"].to(logits)
        scores = box_scores(logits.detach(), self.settings, targets.shape[1])
        return {
            "total": box_losses(logits, targets, self.settings.activation).sum() / per_box,
            "top1": recognized(scores, targets).sum() / per_box,
        }


def build(specification: TrainingSpecification) -> DetectionObjective:
    """The objective of a specification."""
    return DetectionObjective(specification)
