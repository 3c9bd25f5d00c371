"""D3D's distillation loss as a module that works in any training loop.

Stroud, Ross, Sun, Deng, Sukthankar, "D3D: Distilled 3D Networks for Video Action Recognition" (WACV 2020), section 4.
"""

from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline_lib.utils.errors import UserError

DISTANCES = ("mse", "mse_literal", "kl")


class DistillationLoss(nn.Module):
    """Compute D3D's distillation loss between the outputs of an RGB student and a flow teacher (equation 2).

    Multiply it by λ and add your classification loss to get equation 1. The paper uses λ = 1 for logits and λ = 100 for
    convolutional layers (section 5.6). The teacher's output is detached, and the loss is computed in float32.

    Args:
        distance: ``mse`` averages the squared differences over all elements, which is the scale that the paper's λ
            assumes. ``mse_literal`` is equation 2 as written: their sum divided by max(N − 1, 1) for N clips. ``kl``
            is T² · KL(teacher ‖ student) with a softmax over dimension 1, averaged over the other dimensions (Hinton
            et al. 2015, section 2). You can also pass a function of (student, teacher) that returns a scalar.
        temperature: T of ``kl``.
        pooled: Average (B, C, T, H, W) features over time and space first, as MARS does (Crasto et al. 2019).
        multi_label: Treat each of the (B, num_classes) logits as a sigmoid in ``kl``, and sum over the classes.
        global_batch_size: N of ``mse_literal``, if the outputs are those of a micro-batch.

    Raises:
        UserError: If the distance is unknown, or the temperature does not apply to it.

    Examples:
        >>> import torch
        >>> import torch.nn.functional as F
        >>> from flowdistill import DistillationLoss
        >>> distillation_loss = DistillationLoss()
        >>> logits, teacher_logits, labels = torch.zeros(4, 10), torch.ones(4, 10), torch.arange(4)
        >>> F.cross_entropy(logits, labels) + 1.0 * distillation_loss(logits, teacher_logits)
        tensor(3.3026)
    """

    def __init__(
        self,
        distance: str | Callable[[Tensor, Tensor], Tensor] = "mse",
        *,
        temperature: float = 1.0,
        pooled: bool = False,
        multi_label: bool = False,
        global_batch_size: int | None = None,
    ) -> None:
        super().__init__()
        if not callable(distance) and distance not in DISTANCES:
            raise UserError(f"distance must be a function or one of {', '.join(DISTANCES)}, but is {distance!r}.")
        if temperature <= 0:
            raise UserError(f"temperature must be positive, but is {temperature}.")
        if temperature != 1.0 and distance != "kl":
            raise UserError("temperature requires distance='kl'.")
        self.distance = distance
        self.temperature = temperature
        self.pooled = pooled
        self.multi_label = multi_label
        self.global_batch_size = global_batch_size

    def forward(self, student: Tensor, teacher: Tensor) -> Tensor:
        """Compute the loss of a batch.

        Args:
            student: Logits (B, num_classes) or features (B, C, …). A binary classifier may also give (B,).
            teacher: The teacher's output for the same clips. After pooling, it must have the same shape.

        Returns:
            A float32 scalar.

        Raises:
            UserError: If the shapes differ, or if ``kl`` would take a softmax over a single value.
        """
        student = self._prepare(student)
        teacher = self._prepare(teacher.detach())
        if student.shape != teacher.shape:
            raise UserError(
                f"the student's output has the shape {tuple(student.shape[1:])} for {len(student)} clips, but the "
                f"teacher's has {tuple(teacher.shape[1:])} for {len(teacher)}."
            )

        if callable(self.distance):
            return self.distance(student, teacher)
        if self.distance == "mse":
            return F.mse_loss(student, teacher)
        if self.distance == "mse_literal":
            num_clips = self.global_batch_size or len(student)
            per_clip = (student - teacher).square().sum() / len(student)
            return per_clip * num_clips / max(num_clips - 1, 1)
        if self.multi_label:
            return _binary_kl(student, teacher, self.temperature)
        if student.shape[1] == 1:
            raise UserError(
                "distance='kl' takes a softmax over dimension 1, which has a single value, so the loss would always "
                "be 0. Pass multi_label=True for the logit of a binary classifier, or use distance='mse'."
            )
        return _kl(student, teacher, self.temperature)

    def _prepare(self, output: Tensor) -> Tensor:
        output = output.float()
        if output.dim() < 2:
            return output.reshape(-1, 1)
        if self.pooled and output.dim() > 2:
            return output.mean(dim=tuple(range(2, output.dim())))
        return output


def _kl(student: Tensor, teacher: Tensor, temperature: float) -> Tensor:
    log_student = F.log_softmax(student / temperature, dim=1)
    log_teacher = F.log_softmax(teacher / temperature, dim=1)
    divergence = (log_teacher.exp() * (log_teacher - log_student)).sum(dim=1)
    return temperature**2 * divergence.mean()


def _binary_kl(student: Tensor, teacher: Tensor, temperature: float) -> Tensor:
    # A sigmoid is the softmax over its logit and 0.
    student_pairs = torch.stack([student, torch.zeros_like(student)], dim=1)
    teacher_pairs = torch.stack([teacher, torch.zeros_like(teacher)], dim=1)
    return student.shape[1] * _kl(student_pairs, teacher_pairs, temperature)
