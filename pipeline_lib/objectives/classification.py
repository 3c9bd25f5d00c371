"""Supervised classification with cross-entropy."""

import copy
from typing import Self

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from pipeline_lib.config.objectives import Classification
from pipeline_lib.loading.batches import input_clip
from pipeline_lib.models.base import LOGITS, PooledHead, VideoNetwork
from pipeline_lib.objectives.base import (
    Forward,
    Outputs,
    TrainingObjective,
    TrainModule,
    batch_top1,
    binary_cross_entropy,
    cross_entropy,
)


class LinearProbe(TrainModule):
    """Linear probe: a trainable classifier on a frozen backbone in eval mode."""

    def __init__(self, network: VideoNetwork, normalize_features: bool) -> None:
        super().__init__(network)
        network.requires_grad_(False)
        network.head.requires_grad_(True)
        if normalize_features:
            head = network.head
            assert isinstance(head, PooledHead) and not head.hidden
            width = head.fc.in_features
            # Use BatchNorm3d on 1×1×1 maps because only that class is converted to SyncBatchNorm.
            norm = nn.BatchNorm3d(width, affine=False)
            head.fc = nn.Sequential(nn.Unflatten(1, (width, 1, 1, 1)), norm, nn.Flatten(), head.fc)  # type: ignore[assignment]

    def train(self, mode: bool = True) -> Self:
        """Set the mode, keeping the backbone in eval mode so that its BatchNorm statistics stay fixed."""
        super().train(mode)
        self.network.eval()
        self.network.head.train(mode)
        return self

    def current_weights(self) -> dict[str, torch.Tensor]:
        """Return the state dict with feature normalization folded into a copy of the classifier."""
        weights = {name: tensor for name, tensor in self.network.state_dict().items() if not name.startswith("head.")}
        head = copy.deepcopy(self.network.head)
        _fold_normalization(head)
        return weights | head.state_dict(prefix="head.")

    def finished(self) -> nn.Module:
        """Return the model with feature normalization folded into the classifier."""
        _fold_normalization(self.network.head)
        return self.network


def _fold_normalization(head: nn.Module) -> None:
    """Fold a head's feature normalization, if it has one, into its linear layer: W′ = W / σ, b′ = b − W′μ."""
    fc = getattr(head, "fc", None)
    if not isinstance(fc, nn.Sequential):
        return
    _, norm, _, linear = fc
    assert isinstance(norm, _BatchNorm) and isinstance(linear, nn.Linear)
    assert norm.running_mean is not None and norm.running_var is not None
    with torch.no_grad():
        linear.weight.mul_(torch.rsqrt(norm.running_var + norm.eps))
        linear.bias.sub_(linear.weight @ norm.running_mean)
    head.fc = linear


class ClassificationObjective(TrainingObjective):
    """Cross-entropy between the model's logits and the labels."""

    settings: Classification

    def attach(self, network: VideoNetwork) -> TrainModule:
        """Wrap the model, freezing its backbone if ``freeze_backbone`` is set."""
        if not self.settings.freeze_backbone:
            return TrainModule(network)
        return LinearProbe(network, self.settings.normalize_features)

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """Return the cross-entropy as ``total``, and the ``top1`` accuracy.

        Args:
            student: The classifier.
            batch: Clips (B, C, T, H, W) with ``labels`` (B,), or with multi-label ``targets`` (B, num_classes), which
                give no ``top1``.
            teacher: Must be None.
        """
        assert teacher is None
        logits = student(input_clip(batch, self.modality), (LOGITS,))[LOGITS].float()
        if self.settings.multi_label:
            return {"total": binary_cross_entropy(logits, batch, self.settings.label_smoothing).mean()}
        loss = cross_entropy(logits, batch, self.settings.label_smoothing)
        return {"total": loss, "top1": batch_top1(logits, batch)}


build = ClassificationObjective
