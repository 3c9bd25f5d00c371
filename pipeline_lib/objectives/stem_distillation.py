"""Phase 1 of two-phase distillation: teach an RGB stem to give a flow teacher's early features.

The student is a copy of the teacher with a new stem. All other layers stay frozen, BatchNorm statistics included, so
they can read the stem's output as soon as it matches. No labels are used.
"""

from collections.abc import Iterable
from typing import Self

import torch
import torch.nn.functional as F

from pipeline_lib.config.objectives import StemDistillation
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.objectives.base import Forward, Outputs, TrainingObjective, TrainModule


class TrainStem(TrainModule):
    """Training wrapper for a network in which only the stem is trainable."""

    def train(self, mode: bool = True) -> Self:
        """Set the mode of the stem. The frozen layers stay in eval mode."""
        for module in self.modules():
            module.training = mode and any(parameter.requires_grad for parameter in module.parameters())
        return self


class StemDistillationObjective(TrainingObjective):
    """The sum over ``endpoints`` of the mean squared error, each divided by the variance of the teacher's features."""

    settings: StemDistillation
    means: dict[str, float]
    variances: dict[str, float]

    @property
    def teacher_endpoints(self) -> tuple[str, ...]:
        """The layers whose features are matched."""
        return tuple(self.settings.endpoints)

    @property
    def teacher_modality(self) -> str:
        """The teacher's input: ``flow``, or ``rgb`` in a control experiment."""
        assert self.spec.teacher is not None
        return self.spec.teacher.modality

    def attach(self, network: VideoNetwork) -> TrainModule:
        """Freeze all layers after the earliest endpoint."""
        network.freeze_after(min(self.settings.endpoints, key=network.endpoints.index))
        if self.teacher_modality == self.modality:
            # The stem of an RGB teacher was copied too, which would leave nothing to learn.
            for module in network.modules():
                is_trainable = any(parameter.requires_grad for parameter in module.parameters(recurse=False))
                reset_parameters = getattr(module, "reset_parameters", None)
                if is_trainable and reset_parameters:
                    reset_parameters()
        return TrainStem(network)

    @torch.no_grad()
    def calibrate(self, teacher: Forward, batches: Iterable[Outputs]) -> None:
        """Estimate the variances once. Those of each micro-batch would make the gradient depend on its size."""
        moments: dict[str, list[torch.Tensor]] = {name: [] for name in self.teacher_endpoints}
        for batch in batches:
            for name, features in teacher(batch[self.teacher_modality], self.teacher_endpoints).items():
                moments[name].append(torch.stack(torch.var_mean(features, correction=0)))

        self.means = {}
        self.variances = {}
        for name, rows in moments.items():
            variances, means = torch.stack(rows).unbind(dim=1)
            total_variance = variances.mean() + means.var(correction=0)
            self.means[name] = float(means.mean())
            self.variances[name] = max(float(total_variance), 1e-6)

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """Return the relative error at each endpoint, and their sum as ``total``.

        ``NAME_trivial`` is the error of predicting the mean. It can be far from 1, because the variances are estimated
        from a few clips, and some clips move much more than others.

        Args:
            student: The teacher's copy with an RGB stem.
            batch: ``rgb`` and ``flow`` of the same clips, each (B, C, T, H, W).
            teacher: The frozen teacher, on which ``calibrate`` has been called.
        """
        assert teacher is not None
        endpoints = self.teacher_endpoints
        with torch.no_grad():
            targets = teacher(batch[self.teacher_modality], endpoints)

        errors = []
        logged = {}
        for name, features in student(batch["rgb"], endpoints).items():
            target = targets[name].float()
            errors.append(F.mse_loss(features.float(), target) / self.variances[name])
            logged[name] = errors[-1].detach()
            logged[f"{name}_trivial"] = (target - self.means[name]).square().mean() / self.variances[name]
        return {"total": torch.stack(errors).sum()} | logged


build = StemDistillationObjective
