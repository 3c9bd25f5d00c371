"""Who is where and does what, learned from annotated boxes by a detector that proposes its own."""

from typing import cast

import torch
from torch import Tensor, nn
from torchvision.models.detection._utils import BalancedPositiveNegativeSampler, Matcher
from torchvision.ops import box_iou

from pipeline_lib.clips.batches import seen_clip
from pipeline_lib.clips.sampling import ANCHORS, generator
from pipeline_lib.configuration.detectors import JointDetection
from pipeline_lib.configuration.specification import TrainingSpecification
from pipeline_lib.configuration.tasks import streams
from pipeline_lib.models.network import VideoNetwork
from pipeline_lib.models.region_proposals import (
    IMAGE_ENDPOINT,
    JointHead,
    box_distance,
    sampled,
    with_clip,
)
from pipeline_lib.models.roi_head import box_scores, boxes_per_clip, recognized
from pipeline_lib.training.batch_norm import fix_statistics
from pipeline_lib.training.objectives.base import EndpointForward, Forward, Outputs
from pipeline_lib.training.objectives.detection import box_losses, train_until, with_head

BOX_WEIGHT = 2.0
"""Of the losses of boxes in both stages; those of objectness and actions have 1 (TF-OD's configuration for AVA)."""
PERSON_IOU = 0.5
"""A proposal that overlaps somebody by as much shows what he does (TF-OD, ``create_target_assigner``)."""
PROPOSALS, PROPOSALS_ON_PEOPLE = 64, 0.25
"""Proposals of a keyframe that the losses read, and the largest share of them on people (protos/faster_rcnn.proto)."""


def matched(proposed: Tensor, people: Tensor) -> Tensor:
    """Whom each proposal (N, 4) shows: the position among ``people`` (P, 4), or −1 for background; int64 (N,)."""
    if not len(people) or not len(proposed):
        return torch.full((len(proposed),), -1, dtype=torch.int64, device=proposed.device)
    found: Tensor = Matcher(PERSON_IOU, PERSON_IOU, allow_low_quality_matches=False)(box_iou(people, proposed))
    return found


class JointForward(EndpointForward):
    """A network with a ``JointHead``; a batch goes in and its losses come out, because DDP wraps only one pass.

    Args:
        network: with its head.
        seed: the run's; anchors and proposals are drawn by it and by the number of the sample.
        modality: what the network sees.
    """

    def __init__(self, network: VideoNetwork, seed: int, modality: str) -> None:
        super().__init__(network)
        self.seed, self.modality = seed, modality
        train_until(network, self.head.endpoint)
        image_network = self.head.image_network
        used = image_network.parameters_before(IMAGE_ENDPOINT)
        for name, parameter in image_network.named_parameters():
            parameter.requires_grad_(name in used)
        # The video network's follow the recipe.
        fix_statistics(image_network)

    @property
    def head(self) -> JointHead:
        """The network's ending."""
        return cast(JointHead, self.network.ending)

    def forward(self, batch: Tensor | Outputs, names: tuple[str, ...] = ()) -> Outputs:
        """Losses of a batch as ``TrainingKeyframes`` gives it; see ``JointDetectionObjective.losses``."""
        assert isinstance(batch, dict) and not names
        clip, head = seen_clip(batch, self.modality), self.head
        counts = boxes_per_clip(batch["boxes"], len(clip))
        people = torch.split(batch["boxes"][:, 1:], counts)
        seeds = [generator(self.seed, ANCHORS, sample).integers(2**62, size=2) for sample in batch["samples"].tolist()]
        features = super().forward(clip, (head.endpoint,))[head.endpoint]
        targets = [{"boxes": own, "seed": torch.tensor(first)} for own, (first, _) in zip(people, seeds, strict=True)]
        proposed, found = head.propose(clip, targets)
        # TF-OD's losses are means over each keyframe's proposals, and then over keyframes.
        sampler = BalancedPositiveNegativeSampler(PROPOSALS, PROPOSALS_ON_PEOPLE)
        boxes, wanted, actions, shares = [], [], [], []
        for own, there, doing, (_, second) in zip(
            proposed, people, torch.split(batch["targets"], counts), seeds, strict=True
        ):
            person = matched(own, there)
            chosen = sampled((person >= 0).float(), sampler, int(second))
            own, person = own[chosen], person[chosen]
            # Of background nothing is read but that it does nothing: the row behind all people.
            boxes.append(own)
            wanted.append(torch.cat([there, there.new_zeros(1, 4)])[person])
            actions.append(torch.cat([doing, doing.new_zeros(1, doing.shape[1])])[person])
            shares.append(own.new_full((len(own),), 1.0 / (max(len(own), 1) * len(clip))))
        return self._box_losses(features, boxes, torch.cat(wanted), torch.cat(actions), torch.cat(shares)) | {
            "objectness": found["loss_objectness"],
            "proposals": found["loss_rpn_box_reg"],
        }

    def _box_losses(
        self, features: Tensor, boxes: list[Tensor], wanted: Tensor, actions: Tensor, shares: Tensor
    ) -> Outputs:
        """``actions``, ``boxes`` and ``top1`` of the drawn proposals, each of which counts by its share."""
        head, settings = self.head, self.head.settings
        logits, codes = head.judge(features, with_clip(boxes))
        surprise = box_losses(logits, actions, settings.activation)
        if settings.activation == "sigmoid":
            # TF-OD sums over the actions.
            surprise = surprise * actions.shape[1]
        on_people = wanted[:, 2] > wanted[:, 0]
        if not settings.class_agnostic_boxes:
            # The box of somebody's first action learns (TF-OD, ``_loss_box_classifier``).
            on_people &= actions.any(dim=1)
            codes = codes.take_along_dim(actions.argmax(dim=1)[:, None, None], dim=1)
        own = torch.cat(boxes)[on_people]
        (coded,) = head.box_coder.encode([wanted[on_people]], [own])
        scores = box_scores(logits.detach(), settings, actions.shape[1])
        return {
            "actions": (surprise * shares).sum(),
            "boxes": (box_distance(codes[on_people, 0], coded) * shares[on_people]).sum(),
            "top1": (recognized(scores, actions) * shares).sum(),
        }


class JointDetectionObjective:
    """The four losses of a Faster R-CNN, each the mean over the keyframes of a step."""

    views = None

    def __init__(self, specification: TrainingSpecification) -> None:
        assert isinstance(specification.objective, JointDetection)
        self.specification = specification
        self.modalities = streams(specification.modality)

    def attach(self, network: nn.Module) -> EndpointForward:
        """See ``with_head``."""
        seed, modality = self.specification.seed, self.specification.modality
        return JointForward(with_head(network, self.specification, JointHead), seed, modality)

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """``total`` and its terms.

        They are ``objectness`` and ``proposals`` (boxes) of the anchors, ``actions`` and ``boxes`` of the proposals.
        ``top1`` is the share of the drawn proposals that are recognized, background as nobody.
        """
        assert teacher is None
        wanted = {name: batch[name] for name in (*self.modalities, "boxes", "targets", "samples")}
        found = student(wanted, ())  # type: ignore[arg-type]
        boxes = BOX_WEIGHT * (found["proposals"] + found["boxes"])
        return {"total": found["objectness"] + found["actions"] + boxes} | {
            name: value.detach() for name, value in found.items()
        }


def build(specification: TrainingSpecification) -> JointDetectionObjective:
    """The objective of a specification."""
    return JointDetectionObjective(specification)
