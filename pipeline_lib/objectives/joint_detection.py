"""End-to-end action detection with a Faster R-CNN that proposes its own boxes."""

from typing import cast

import torch
from torch import Tensor
from torchvision.ops import box_iou

from pipeline_lib.loading.batches import input_clip
from pipeline_lib.loading.sampling import ANCHORS, generator
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.batch_norm import freeze_bn_stats
from pipeline_lib.objectives.base import Forward, Outputs, TrainModule
from pipeline_lib.objectives.detection import OnKeyframes, box_losses
from pipeline_lib.tasks.detection.rcnn_head import IMAGE_ENDPOINT, RCNNHead, sample_boxes, smooth_l1_box
from pipeline_lib.tasks.detection.roi_head import box_scores, boxes_per_clip, to_rois, top1_correct

BOX_WEIGHT = 2.0
"""Box loss weight in both stages. The objectness and action losses have weight 1 (TF-OD's AVA config)."""
PERSON_IOU = 0.5
"""Minimum IoU with a ground-truth box for a proposal to be positive (TF-OD, ``create_target_assigner``)."""
PROPOSALS = 64
"""Proposals sampled per keyframe for the loss (protos/faster_rcnn.proto)."""
ROI_POS_FRACTION = 0.25
"""Maximum fraction of them that is positive."""


def match_proposals(proposed: Tensor, people: Tensor) -> Tensor:
    """Match proposals (N, 4) to ground-truth boxes (P, 4). Return int64 indices (N,), with −1 for background."""
    if not len(people) or not len(proposed):
        return torch.full((len(proposed),), -1, dtype=torch.int64, device=proposed.device)
    iou, matches = box_iou(people, proposed).max(dim=0)
    return torch.where(iou < PERSON_IOU, -1, matches)


class RCNNModule(TrainModule):
    """Training wrapper for a model with a ``RCNNHead``.

    ``forward`` maps a batch to the losses of both stages. Anchor and proposal sampling is a function of ``seed`` and
    the global sample index.
    """

    def __init__(self, network: VideoNetwork, seed: int, modality: str) -> None:
        super().__init__(network)
        self.seed = seed
        self.modality = modality
        network.freeze_after(self.head.endpoint)
        self.head.image_network.freeze_after(IMAGE_ENDPOINT)
        # Only the image backbone's statistics are always frozen. The video backbone follows the recipe.
        freeze_bn_stats(self.head.image_network)

    @property
    def head(self) -> RCNNHead:
        """The detection head."""
        return cast(RCNNHead, self.network.aux_head)

    def forward(self, batch: Tensor | Outputs, names: tuple[str, ...] = ()) -> Outputs:
        """Compute the losses of a ``TrainingKeyframes`` batch. See ``JointDetectionObjective.losses``."""
        assert isinstance(batch, dict) and not names
        clip = input_clip(batch, self.modality)
        head = self.head
        counts = boxes_per_clip(batch["boxes"], len(clip))
        gt_boxes = torch.split(batch["boxes"][:, 1:], counts)
        seeds = [generator(self.seed, ANCHORS, sample).integers(2**62, size=2) for sample in batch["samples"].tolist()]

        features = super().forward(clip, (head.endpoint,))[head.endpoint]
        targets = [
            {"boxes": clip_boxes, "seed": torch.tensor(anchor_seed)}
            for clip_boxes, (anchor_seed, _) in zip(gt_boxes, seeds, strict=True)
        ]
        proposals, rpn_losses = head.propose(clip, targets)

        # As in TF-OD, losses are averaged over each keyframe's proposals, then over keyframes.
        boxes = []
        target_boxes = []
        actions = []
        weights = []
        for clip_boxes, clip_gt, clip_labels, (_, proposal_seed) in zip(
            proposals, gt_boxes, torch.split(batch["targets"], counts), seeds, strict=True
        ):
            matches = match_proposals(clip_boxes, clip_gt)
            mask = sample_boxes((matches >= 0).float(), PROPOSALS, ROI_POS_FRACTION, int(proposal_seed))
            clip_boxes = clip_boxes[mask]
            matches = matches[mask]
            # Background proposals have index −1, which selects the all-zero row appended to the targets.
            boxes.append(clip_boxes)
            target_boxes.append(torch.cat([clip_gt, clip_gt.new_zeros(1, 4)])[matches])
            actions.append(torch.cat([clip_labels, clip_labels.new_zeros(1, clip_labels.shape[1])])[matches])
            weights.append(clip_boxes.new_full((len(clip_boxes),), 1.0 / (max(len(clip_boxes), 1) * len(clip))))

        return self._box_losses(features, boxes, torch.cat(target_boxes), torch.cat(actions), torch.cat(weights)) | {
            "objectness": rpn_losses["loss_objectness"],
            "proposals": rpn_losses["loss_rpn_box_reg"],
        }

    def _box_losses(
        self, features: Tensor, boxes: list[Tensor], target_boxes: Tensor, actions: Tensor, weights: Tensor
    ) -> Outputs:
        """Compute ``actions``, ``boxes`` and ``top1`` as weighted sums over the sampled proposals."""
        head = self.head
        settings = head.settings
        logits, deltas = head.predict_boxes(features, to_rois(boxes))
        class_loss = box_losses(logits, actions, settings.activation)
        if settings.activation == "sigmoid":
            # TF-OD sums over classes.
            class_loss = class_loss * actions.shape[1]

        is_positive = target_boxes[:, 2] > target_boxes[:, 0]
        if not settings.class_agnostic_boxes:
            # Only regress the box of each person's first action (TF-OD, ``_loss_box_classifier``).
            is_positive &= actions.any(dim=1)
            deltas = deltas.take_along_dim(actions.argmax(dim=1)[:, None, None], dim=1)
        positive_boxes = torch.cat(boxes)[is_positive]
        (target_deltas,) = head.box_coder.encode([target_boxes[is_positive]], [positive_boxes])

        scores = box_scores(logits.detach(), settings.activation)
        return {
            "actions": (class_loss * weights).sum(),
            "boxes": (smooth_l1_box(deltas[is_positive, 0], target_deltas) * weights[is_positive]).sum(),
            "top1": (top1_correct(scores, actions) * weights).sum(),
        }


class JointDetectionObjective(OnKeyframes):
    """The four Faster R-CNN losses, each averaged over the keyframes of a step."""

    def attach(self, network: VideoNetwork) -> TrainModule:
        """Attach a ``RCNNHead`` and wrap the model."""
        return RCNNModule(self.with_head(network, RCNNHead), self.spec.seed, self.modality)

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """Return ``total``, its four terms and ``top1``.

        The RPN losses are ``objectness`` and ``proposals`` (box regression). The second-stage losses are ``actions``
        and ``boxes``. ``top1`` is the accuracy on the sampled proposals, including background.

        Args:
            student: The ``RCNNModule``.
            batch: Clips, ground-truth ``boxes`` (N, 5) as (clip, x1, y1, x2, y2) in pixels, their ``targets`` (N,
                num_classes), and the global ``samples`` indices (B,).
            teacher: Must be None.
        """
        assert teacher is None
        inputs = {name: batch[name] for name in (*self.modalities, "boxes", "targets", "samples")}
        terms = student(inputs, ())  # type: ignore[arg-type]
        box_loss = BOX_WEIGHT * (terms["proposals"] + terms["boxes"])
        return {"total": terms["objectness"] + terms["actions"] + box_loss} | {
            name: value.detach() for name, value in terms.items()
        }


build = JointDetectionObjective
