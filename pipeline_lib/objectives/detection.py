"""Action detection on given person boxes."""

from typing import cast

import torch
import torch.nn.functional as F

from pipeline_lib.config.detection import Detection
from pipeline_lib.loading.batches import input_clip
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.models.base import LOGITS, VideoNetwork
from pipeline_lib.objectives.base import Forward, Outputs, TrainingObjective, TrainModule
from pipeline_lib.tasks.detection.clips import TrainingKeyframes
from pipeline_lib.tasks.detection.roi_head import RoIHead, box_scores, roi_head_of, top1_correct


class RoIModule(TrainModule):
    """Training wrapper for a model with a ``RoIHead``."""

    def __init__(self, network: VideoNetwork) -> None:
        network.freeze_after(roi_head_of(network).endpoint)
        super().__init__(network)

    def forward(self, clip: torch.Tensor, names: tuple[str, ...], boxes: torch.Tensor | None = None) -> Outputs:
        """Return the requested features, and the action ``logits`` (N, C) of each box.

        Args:
            clip: (B, channels, T, H, W) in [−1, 1].
            names: Further endpoints to return.
            boxes: (N, 5) as (clip, x1, y1, x2, y2) in input pixels.
        """
        head = roi_head_of(self.network)
        outputs = super().forward(clip, (*names, head.endpoint))
        return outputs | {LOGITS: head(outputs[head.endpoint], boxes)}


def box_losses(logits: torch.Tensor, targets: torch.Tensor, activation: str) -> torch.Tensor:
    """Compute the per-box classification loss, float32 (N,).

    Args:
        logits: Shape (N, C), or (N, C + 1) for ``softmax``, with the background class last.
        targets: Multi-hot labels (N, C).
        activation: ``sigmoid`` averages binary cross-entropy over classes, like PySlowFast's ``bce``. ``softmax`` uses
            cross-entropy with the target split evenly among a box's labels.
    """
    if activation == "sigmoid":
        return F.binary_cross_entropy_with_logits(logits, targets, reduction="none").mean(dim=1)
    with_background = torch.cat([targets, (targets.sum(dim=1, keepdim=True) == 0).to(targets)], dim=1)
    return F.cross_entropy(logits, with_background / with_background.sum(dim=1, keepdim=True), reduction="none")


class OnKeyframes(TrainingObjective):
    """Base of the objectives that train on keyframes with boxes."""

    settings: Detection

    def with_head(self, network: VideoNetwork, head: type[RoIHead]) -> VideoNetwork:
        """Replace the network's classifier with a new box head."""
        network.aux_head = head(network, self.settings, network.num_classes, self.spec.recipe.dropout)
        # Otherwise an untrained clip classifier would be saved.
        network.remove_classifier()
        return network

    def training_clips(self, reader: ClipReader, flip: bool, no_flip_labels: frozenset[int]) -> TrainingKeyframes:
        """Build the dataset of clips around keyframes."""
        spec = self.spec
        return TrainingKeyframes(
            reader,
            spec.recipe.sampling,
            spec.seed,
            flip,
            no_flip_labels,
            global_batch_size=spec.recipe.global_batch_size,
            boxes=self.settings.learned_boxes,
            whole_frames=self.settings.uses_whole_frames,
        )


class DetectionObjective(OnKeyframes):
    """Classification loss averaged over all boxes in the global batch.

    Each micro-batch divides its summed loss by its number of clips times the step's mean boxes per clip. The trainer's
    average over clips then equals the mean over boxes, however the batch is split.
    """

    def attach(self, network: VideoNetwork) -> TrainModule:
        """Attach a ``RoIHead`` and wrap the model."""
        return RoIModule(self.with_head(network, RoIHead))

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """Return the ``total`` loss and the per-box ``top1`` accuracy.

        Args:
            student: The ``RoIModule``.
            batch: Clips, ``boxes`` (N, 5), their ``targets`` (N, num_classes), and the normalizer ``boxes_per_clip``.
            teacher: Must be None.
        """
        assert teacher is None
        targets = batch["targets"]
        clip = input_clip(batch, self.modality)
        logits = cast(RoIModule, student)(clip, (), batch["boxes"])[LOGITS]

        normalizer = len(clip) * batch["boxes_per_clip"].to(logits)
        scores = box_scores(logits.detach(), self.settings.activation)
        return {
            "total": box_losses(logits, targets, self.settings.activation).sum() / normalizer,
            "top1": top1_correct(scores, targets).sum() / normalizer,
        }


build = DetectionObjective
