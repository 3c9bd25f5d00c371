"""Supervised classification with cross-entropy."""

import copy
from collections.abc import Iterable
from typing import Self

import torch
from torch import nn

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

# Added to each feature's variance, as a fraction of the mean variance, so that a rarely active feature is not amplified
# without limit. Unlike BatchNorm's epsilon, it does not depend on the scale of the features.
_RELATIVE_EPS = 0.01


class Standardize(nn.Module):
    """Standardize features (B, C) with a fixed mean and standard deviation. It is the identity until ``fit``.

    The batch statistics of MAE's linear probe would be too noisy in micro-batches of a few video clips.
    """

    mean: torch.Tensor
    std: torch.Tensor

    def __init__(self, num_features: int) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(num_features))
        self.register_buffer("std", torch.ones(num_features))

    def fit(self, features: torch.Tensor) -> None:
        """Measure the statistics of float32 features (N, C)."""
        variance, mean = torch.var_mean(features, dim=0, correction=0)
        std = torch.sqrt(variance + _RELATIVE_EPS * variance.mean())
        self.mean.copy_(mean)
        # The deviation is 0 only if a collapsed backbone gives all clips the same features.
        self.std.copy_(torch.where(std > 0, std, 1.0))

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        """Return (features − mean) / std."""
        return (features - self.mean) / self.std


class LinearProbe(TrainModule):
    """Linear probe: a trainable classifier on a frozen backbone in eval mode."""

    def __init__(self, network: VideoNetwork, normalize_features: bool) -> None:
        super().__init__(network)
        network.requires_grad_(False)
        network.head.requires_grad_(True)
        if normalize_features:
            head = network.head
            assert isinstance(head, PooledHead) and not head.hidden
            head.fc = nn.Sequential(Standardize(head.fc.in_features), head.fc)  # type: ignore[assignment]

    @torch.no_grad()
    def fit_normalization(self, clips: Iterable[torch.Tensor]) -> None:
        """Measure the mean and standard deviation of the backbone's features on batches of clips (B, C, T, H, W)."""
        standardize = self.network.get_submodule("head.fc.0")
        assert isinstance(standardize, Standardize)
        features = []
        was_training = self.training
        self.eval()
        with standardize.register_forward_pre_hook(lambda _, inputs: features.append(inputs[0])):
            for clip in clips:
                self(clip, (LOGITS,))
        self.train(was_training)
        standardize.fit(torch.cat(features).float())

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
    standardize, linear = fc
    assert isinstance(standardize, Standardize) and isinstance(linear, nn.Linear)
    with torch.no_grad():
        linear.weight.div_(standardize.std)
        linear.bias.sub_(linear.weight @ standardize.mean)
    head.fc = linear


class ClassificationObjective(TrainingObjective):
    """Cross-entropy between the model's logits and the labels."""

    settings: Classification

    def attach(self, network: VideoNetwork) -> TrainModule:
        """Wrap the model, freezing its backbone if ``freeze_backbone`` is set."""
        if not self.settings.freeze_backbone:
            return TrainModule(network)
        return LinearProbe(network, self.settings.normalize_features)

    def calibrate_model(self, module: TrainModule, batches: Iterable[Outputs]) -> None:
        """Measure the statistics of a linear probe's features, if it normalizes them."""
        if self.settings.normalize_features:
            assert isinstance(module, LinearProbe)
            module.fit_normalization(input_clip(batch, self.modality) for batch in batches)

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
