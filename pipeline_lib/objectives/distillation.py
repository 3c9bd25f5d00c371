"""D3D distillation: cross-entropy + λ · distance between the student and a frozen teacher.

Stroud, Ross, Sun, Deng, Sukthankar, "D3D: Distilled 3D Networks for Video Action Recognition" (WACV 2020), section 4,
equations 1 and 2. The teacher (temporal stream) takes optical flow and the student (spatial stream) takes the
corresponding RGB frames.
"""

from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.objectives import Distillation
from pipeline_lib.config.registry import PLUGINS, streams
from pipeline_lib.loading.batches import input_clip
from pipeline_lib.loading.dataset import ClipReader, TrainingClips
from pipeline_lib.loading.teacher_requests import resampled_request
from pipeline_lib.models.base import LOGITS, VideoNetwork
from pipeline_lib.models.build import build_network
from pipeline_lib.objectives.base import (
    Forward,
    Outputs,
    TrainingObjective,
    TrainModule,
    batch_top1,
    binary_cross_entropy,
    cross_entropy,
    mixed_metric,
)
from pipeline_lib.objectives.distillation_loss import DistillationLoss
from pipeline_lib.utils.errors import UserError


def resampling(size: int, target: int) -> Tensor:
    """Return a (target, size) matrix that downsamples by average pooling or upsamples by linear interpolation."""
    identity = torch.eye(size)[None]
    if target < size:
        matrix = F.adaptive_avg_pool1d(identity, target)[0].T
    else:
        matrix = F.interpolate(identity, target, mode="linear", align_corners=False)[0].T
    # NCCL cannot broadcast non-contiguous buffers.
    return matrix.contiguous()


class FeatureAdapter(nn.Module):
    """Adapter from the student's feature ``shape`` (C, T, H, W) to the teacher's: a 1×1×1 convolution and resampling.

    Resampling uses one matmul per axis, because trilinear interpolation's backward pass is nondeterministic on GPU.
    """

    def __init__(self, shape: tuple[int, ...], target: tuple[int, ...]) -> None:
        super().__init__()
        self.convolution = nn.Conv3d(shape[0], target[0], 1)
        for axis, size, target_size in zip("thw", shape[1:], target[1:], strict=True):
            matrix = None if size == target_size else resampling(size, target_size)
            self.register_buffer(axis, matrix, persistent=False)

    def forward(self, features_BCTHW: Tensor) -> Tensor:
        """Map (B, C, T, H, W) to (B, C', T', H', W')."""
        x: Tensor = self.convolution(features_BCTHW)
        for axis, equation in (("t", "bcthw,st->bcshw"), ("h", "bcthw,sh->bctsw"), ("w", "bcthw,sw->bcths")):
            matrix = getattr(self, axis)
            if matrix is not None:
                x = torch.einsum(equation, x, matrix)
        return x


class AdaptedModule(TrainModule):
    """Training wrapper with a trainable adapter on one endpoint. The adapter is not exported."""

    def __init__(self, network: VideoNetwork, endpoint: str, adapter: FeatureAdapter) -> None:
        super().__init__(network)
        self.endpoint = endpoint
        self.adapter = adapter

    def forward(self, clip: Tensor, names: tuple[str, ...]) -> Outputs:
        """Return features by endpoint name, with the distilled endpoint adapted to the teacher's shape."""
        outputs = super().forward(clip, names)
        return {name: self.adapter(x) if name == self.endpoint else x for name, x in outputs.items()}


class DistillationObjective(TrainingObjective):
    """D3D's equation 1: L = ce_weight · cross-entropy + λ · L_distill, between one endpoint of each model.

    A teacher of another modality gets the student's time window and crop at the size and stride that it was trained
    on. ``target`` is its feature shape (C, T, H, W), or None without an adapter.
    """

    settings: Distillation

    def __init__(self, spec: TrainingSpec) -> None:
        super().__init__(spec)
        assert spec.teacher is not None
        self.teacher_modality = spec.teacher.modality
        self.clip = (spec.recipe.sampling.num_frames, spec.recipe.sampling.crop)
        self.teacher_sampling = spec.teacher.recipe.sampling
        # A teacher of features may have been trained on other classes, or on none.
        knows_classes = spec.teacher.objective.predicts_logits and spec.teacher.dataset == spec.dataset
        self.logs_teacher_accuracy = not self.settings.multi_label and (self.settings.distills_logits or knows_classes)
        self.labeled_fraction = 1.0
        self.target = None
        if self.settings.endpoint != LOGITS and self.settings.adapter == "auto":
            with torch.device("meta"):
                teacher = build_network(spec.teacher.model, 1, self.teacher_modality)
            layer = self.settings.teacher_layer_name
            sampling = self.teacher_sampling
            self.target = teacher.endpoint_shapes([layer], sampling.num_frames, sampling.crop)[layer]

        settings = self.settings
        plugin = PLUGINS["distance"].get(settings.distance)
        self.distillation_loss = DistillationLoss(
            settings.distance if plugin is None else plugin.function,
            temperature=settings.temperature,
            pooled=settings.pooled,
            multi_label=settings.multi_label and settings.distills_logits,
            global_batch_size=spec.recipe.global_batch_size,
        )

    @property
    def teacher_endpoints(self) -> tuple[str, ...]:
        """The teacher's layer that is distilled."""
        return (self.settings.teacher_layer_name,)

    def attach(self, network: VideoNetwork) -> TrainModule:
        """Wrap the student, adding an adapter if its feature shape differs from the teacher's."""
        settings = self.settings
        if self.target is None:
            return TrainModule(network)
        shape = network.endpoint_shapes([settings.endpoint], *self.clip)[settings.endpoint]
        # With ``pooled``, both features are globally averaged, so only the channels must match.
        target = (self.target[0], *shape[1:]) if settings.pooled else self.target
        if shape == target:
            return TrainModule(network)
        return AdaptedModule(network, settings.endpoint, FeatureAdapter(shape, target))

    def training_clips(self, reader: ClipReader, flip: bool, no_flip_labels: frozenset[int]) -> TrainingClips:
        """Build the training dataset, and record which fraction of the videos is labeled."""
        if self.settings.unlabeled:
            num_labeled = sum(1 for labels in reader.index.labels if labels)
            self.labeled_fraction = max(num_labeled, 1) / len(reader.index)
        clips = super().training_clips(reader, flip, no_flip_labels)
        assert isinstance(clips, TrainingClips)
        if self.modality not in streams(self.teacher_modality):
            clips.resampled = {self.teacher_modality: partial(resampled_request, sampling=self.teacher_sampling)}
        return clips

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """Return ``total``, ``action`` (cross-entropy), ``distillation`` (before weighting by λ) and the accuracies.

        ``top1`` is the student's accuracy on the batch, and ``teacher_top1`` is the teacher's. With ``unlabeled``, a
        clip without a label counts as a mistake, and ``labeled`` is the fraction of the clips that have one.

        Args:
            student: The model to train, with its adapter if it has one.
            batch: ``labels`` (B,), and the same clips (B, C, T, H, W) in the student's and the teacher's modality.
                With ``multi_label`` it also holds ``targets`` (B, num_classes), and there are no accuracies.
            teacher: The frozen teacher.

        Raises:
            UserError: If the two endpoints differ in shape.
        """
        assert teacher is not None
        settings = self.settings
        outputs = student(batch[self.modality], tuple(dict.fromkeys((settings.endpoint, LOGITS))))
        teacher_endpoint = settings.teacher_layer_name
        teacher_names = (teacher_endpoint, LOGITS) if self.logs_teacher_accuracy else (teacher_endpoint,)
        with torch.no_grad():
            targets = teacher(input_clip(batch, self.teacher_modality), tuple(dict.fromkeys(teacher_names)))

        try:
            distill_loss = self.distillation_loss(outputs[settings.endpoint], targets[teacher_endpoint])
        except UserError as error:
            raise UserError(
                f"objective.endpoint: cannot distill the teacher's {teacher_endpoint} into {settings.endpoint}: "
                f"{error} Set objective.adapter: auto, or choose other endpoints."
            ) from error

        logits = outputs[LOGITS].float()
        if settings.multi_label:
            is_labeled = batch["labels"] >= 0
            ce_loss = (is_labeled * binary_cross_entropy(logits, batch, settings.label_smoothing)).mean()
        else:
            ce_loss = cross_entropy(logits, batch, settings.label_smoothing)
        metrics = {} if settings.multi_label else {"top1": batch_top1(logits, batch)}
        if self.logs_teacher_accuracy:
            metrics["teacher_top1"] = batch_top1(targets[LOGITS], batch)
        if settings.unlabeled:
            # Rescaling estimates the mean over the labeled videos, so adding unlabeled ones does not change λ's role.
            ce_loss = ce_loss / self.labeled_fraction
            metrics["labeled"] = mixed_metric(lambda labels: (labels >= 0).float().mean(), batch)

        return {
            "total": settings.ce_weight * ce_loss + settings.distill_weight * distill_loss,
            "action": ce_loss.detach(),
            "distillation": distill_loss.detach(),
            **metrics,
        }


build = DistillationObjective
