"""Base classes of training objectives, which wrap a model for training and compute named losses."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, TypeAlias

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import Dataset

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.objectives import LabelLoss
from pipeline_lib.loading.dataset import BalancedVideos, Batch, ClipReader, TrainingClips
from pipeline_lib.loading.samples import loaded_modalities
from pipeline_lib.models.base import LOGITS, VideoNetwork
from pipeline_lib.utils.distributed import DistContext

Outputs: TypeAlias = dict[str, Tensor]
Forward: TypeAlias = Callable[[Tensor, tuple[str, ...]], Outputs]
"""Maps a clip (B, C, T, H, W) and endpoint names to features by name. ``logits`` has shape (B, num_classes)."""


class TrainModule(nn.Module):
    """Training wrapper that exposes ``forward_features`` as ``forward``, the only method that compile wraps."""

    def __init__(self, network: VideoNetwork) -> None:
        super().__init__()
        self.network = network

    def forward(self, clip: Tensor, names: tuple[str, ...]) -> Outputs:
        """Return features by endpoint name, skipping all layers after the deepest one."""
        return self.network.forward_features(clip, names)

    def begin_step(self) -> None:
        """Run before the first forward pass of every optimizer step."""

    def current_weights(self) -> dict[str, Tensor] | None:
        """Return the state dict that ``finished`` would give now, without changing the model.

        Checkpoints store it, so that they can be used as weights. It is None if the model is unusable until it ends.
        """
        return self.network.state_dict()

    def finished(self) -> nn.Module:
        """Return the model to export."""
        return self.network

    def end_step(self, ranks: DistContext) -> None:
        """Run after every optimizer step that was not skipped."""


class TrainingObjective(ABC):
    """Base class of training objectives.

    Attributes:
        settings: The spec's ``objective``. Subclasses annotate its type.
        modality: The model's input.
        modalities: What a batch must contain for the model, the teacher and the loss: ``rgb``, ``flow`` or both.
    """

    def __init__(self, spec: TrainingSpec) -> None:
        self.spec = spec
        self.settings: Any = spec.objective
        self.modality = spec.modality
        self.modalities = loaded_modalities(spec)

    def attach(self, network: VideoNetwork) -> TrainModule:
        """Wrap the model for training, adding any modules that the objective needs."""
        return TrainModule(network)

    @property
    def teacher_endpoints(self) -> tuple[str, ...]:
        """The teacher's layers that the loss reads, if there is a teacher."""
        return (LOGITS,)

    def calibrate(self, teacher: Forward, batches: Iterable[Outputs]) -> None:  # noqa: B027
        """Measure the constants that the loss needs from its teacher, before the first step.

        Args:
            teacher: The teacher, frozen and in eval mode.
            batches: A few training clips, one per batch. They are the same on every rank and after resuming.
        """

    def calibrate_model(self, module: TrainModule, batches: Iterable[Outputs]) -> None:  # noqa: B027
        """Set the buffers of the model that depend on the data, before the first step.

        Args:
            module: The result of ``attach``, with its initial weights.
            batches: A few hundred training clips, one per batch, which are loaded only if they are iterated. They are
                the same on every rank and after resuming.
        """

    def training_clips(self, reader: ClipReader, flip: bool, no_flip_labels: frozenset[int]) -> Dataset[Batch]:
        """Build the training dataset, which is indexed by global sample index.

        Args:
            reader: Reads clips of the training videos.
            flip: Whether to flip clips horizontally at random.
            no_flip_labels: Indices of the classes that a flip would change.
        """
        recipe = self.spec.recipe
        clips = TrainingClips(
            reader, recipe.sampling, self.spec.seed, flip, no_flip_labels, recipe.mixup, recipe.global_batch_size
        )
        if recipe.class_balanced:
            clips.balanced = BalancedVideos(self.spec.seed, reader.index.labels)
        if isinstance(self.settings, LabelLoss):
            clips.multi_label = self.settings.multi_label
            if self.settings.class_weights:
                clips.class_weights = balanced_weights(reader.index.labels, len(reader.index.classes))
        return clips

    def summarize_clips(self, clips: Dataset[Batch]) -> dict[str, Any]:  # noqa: ARG002
        """Log statistics of the result of ``training_clips``, and return them for the weights' metadata."""
        return {}

    def collapse_symptom(self, means: Mapping[str, float]) -> str | None:  # noqa: ARG002
        """Describe the collapse that the means of ``losses`` over many steps show, or return None."""
        return None

    @abstractmethod
    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:
        """Return named scalar losses. ``total`` is minimized and the others are only logged.

        Each is a mean over the clips, so that the gradient does not depend on how a batch is split.

        Args:
            student: The result of ``attach``.
            batch: A micro-batch from ``to_model_input``.
            teacher: The teacher, frozen and in eval mode, if the objective needs one.
        """


def balanced_weights(labels: Sequence[Sequence[int]], num_classes: int) -> Tensor:
    """Return weights (num_classes,) that give each class the same total, and average 1 over the videos' ``labels``."""
    counts = torch.tensor(list(chain.from_iterable(labels))).bincount(minlength=num_classes)
    return counts.sum() / (counts.count_nonzero() * counts.clamp(min=1))


def cross_entropy(logits: Tensor, batch: Outputs, label_smoothing: float = 0.0) -> Tensor:
    """Compute the mean cross-entropy of float32 (B, num_classes) logits and the batch's ``labels``.

    With mixup, this is λ · CE(labels) + (1 − λ) · CE(other_labels), where λ is the batch's ``lam``. Unlabeled clips,
    whose label is −1, contribute zero to the mean over all clips. A mean over the labeled ones would depend on how the
    batch is split into micro-batches.

    Args:
        logits: The model's output.
        batch: Holds int64 ``labels`` (B,) and optionally ``class_weights`` (num_classes,). The weights must average 1
            over the dataset: normalizing them per micro-batch would take most of a rare class's weight away.
        label_smoothing: Probability that is spread evenly over all classes.
    """

    def mean_loss(labels: Tensor) -> Tensor:
        losses = F.cross_entropy(logits, labels, ignore_index=-1, reduction="none", label_smoothing=label_smoothing)
        if "class_weights" in batch:
            # torch's `weight` also scales the smoothing, which would give a rare class most of every target.
            losses = batch["class_weights"][labels] * losses
        return losses.mean()

    return mixed_metric(mean_loss, batch)


def binary_cross_entropy(logits: Tensor, batch: Outputs, label_smoothing: float = 0.0) -> Tensor:
    """Compute each clip's binary cross-entropy (B,), summed over the classes to keep the scale of the cross-entropy.

    Args:
        logits: float32 (B, num_classes).
        batch: Holds float32 ``targets`` (B, num_classes), which are 1 for each of a video's labels.
        label_smoothing: How far the targets are moved toward 0.5, as a fraction.
    """
    targets = torch.lerp(batch["targets"], logits.new_full((), 0.5), label_smoothing)
    return F.binary_cross_entropy_with_logits(logits, targets, reduction="none").sum(dim=1)


def batch_top1(logits: Tensor, batch: Outputs) -> Tensor:
    """Compute top-1 accuracy. With mixup, the two labels are weighted by λ and 1 − λ."""
    return mixed_metric(lambda labels: top1(logits, labels), batch)


def mixed_metric(metric: Callable[[Tensor], Tensor], batch: Outputs) -> Tensor:
    """Apply a function of labels (B,) to a batch. With mixup, its two sets of labels are weighted by λ and 1 − λ."""
    value = metric(batch["labels"])
    if "lam" not in batch:
        return value
    return batch["lam"] * value + (1.0 - batch["lam"]) * metric(batch["other_labels"])


def top1(logits: Tensor, labels: Tensor) -> Tensor:
    """Compute top-1 accuracy as a scalar in [0, 1]."""
    return (logits.detach().argmax(dim=1) == labels).float().mean()
