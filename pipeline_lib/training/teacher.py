"""Load the frozen teacher of a training, and check that it has something to teach.

``train`` imports this module by name, so editing it reruns only the trainings that have a teacher.
"""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import cast

import torch
from torch import Tensor, nn

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.loading.batches import input_clip, to_model_input
from pipeline_lib.models.base import LOGITS, VideoNetwork
from pipeline_lib.models.build import load_network, to_device
from pipeline_lib.models.initialize import match_classes, same_classes
from pipeline_lib.objectives.base import Forward, Outputs, TrainingObjective, TrainModule
from pipeline_lib.training.inputs import MicroBatches
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

MIN_VARIATION = 1e-3
"""Smallest standard deviation of an output across clips, relative to its magnitude. bfloat16 rounds away more."""
_TEACHER_CHECK_CLIPS = 4
_CALIBRATION_CLIPS = 32
# A shorter training only tests that the workflow runs, so a useless teacher must not stop it.
_SMOKE_TEST_STEPS = 50


def prepare_teacher(
    path: Path, objective: TrainingObjective, classes: Sequence[str], batches: MicroBatches, device: torch.device
) -> nn.Module:
    """Load and check a teacher, and calibrate the objective on its outputs.

    Args:
        path: The teacher's weights.
        objective: The student's objective.
        classes: The student's class names in logit order.
        batches: Supplies a few training clips.
        device: The device to run the teacher on.
    """
    teacher = _load_teacher(path, objective.spec, classes, device)
    check_teacher(teacher, objective, batches, device)
    objective.calibrate(teacher, (to_model_input(clip, device) for clip in batches.first_clips(_CALIBRATION_CLIPS)))
    return cast(nn.Module, torch.compile(teacher)) if objective.spec.hardware.compile else teacher


def _load_teacher(path: Path, spec: TrainingSpec, classes: Sequence[str], device: torch.device) -> nn.Module:
    """Load the teacher, frozen and in eval mode."""
    network, config = load_network(path)
    teacher_classes = config.classes or ()
    matches = match_classes(classes, teacher_classes)
    if len(matches) < len(classes):
        if spec.objective.distills_logits:
            raise UserError(
                f"experiment {spec.experiment}: its teacher {path} does not predict all {len(classes)} classes of "
                f"{spec.dataset}. Choose a teacher that does, or {spec.objective.feature_distillation_hint}."
            )
    elif not same_classes(teacher_classes, classes):
        return to_device(_ClassSubsetTeacher(network, list(matches.values())), device).eval()
    return to_device(TrainModule(network), device).eval()


class _ClassSubsetTeacher(TrainModule):
    """A teacher whose logits are restricted to the student's classes, in the student's order."""

    def __init__(self, network: VideoNetwork, indices: Sequence[int]) -> None:
        super().__init__(network)
        self.indices: torch.Tensor
        self.register_buffer("indices", torch.tensor(indices), persistent=False)

    def forward(self, clip: torch.Tensor, names: tuple[str, ...]) -> Outputs:
        """Return features by endpoint name, with ``logits`` of the shape (B, len(indices))."""
        outputs = super().forward(clip, names)
        return {name: x.index_select(1, self.indices) if name == LOGITS else x for name, x in outputs.items()}


def check_teacher(
    teacher: nn.Module, objective: TrainingObjective, batches: MicroBatches, device: torch.device
) -> None:
    """Check that the teacher's outputs depend on its input.

    Args:
        teacher: The teacher in eval mode.
        objective: Names the distilled endpoints.
        batches: Supplies a few training clips.
        device: The teacher's device.

    Raises:
        UserError: If an endpoint is constant. A smoke test of fewer than 50 steps only warns.
    """
    spec = objective.spec
    assert spec.teacher is not None
    inputs = [to_model_input(batch, device) for batch in batches.first_clips(_TEACHER_CHECK_CLIPS)]
    clips = torch.cat([input_clip(batch, spec.teacher.modality) for batch in inputs])

    for endpoint in objective.teacher_endpoints:
        if not ignores_input(teacher, endpoint, clips):
            continue
        message = (
            f"experiment {spec.experiment}: the output `{endpoint}` of its teacher {spec.teacher.experiment} does not "
            "depend on the input, so there is nothing to distill. Train the teacher for longer, or set its "
            "recipe.precise_bn_batches to 20 in case its BatchNorm statistics have not converged."
        )
        if spec.recipe.num_steps >= _SMOKE_TEST_STEPS:
            raise UserError(message)
        logger.warning(f"warning: {message}")


@torch.no_grad()
def ignores_input(model: Forward, endpoint: str, clips: Tensor) -> bool:
    """Return True if a model gives practically the same output for clips that differ.

    Args:
        model: A model in eval mode.
        endpoint: The layer whose output is compared.
        clips: At least two model inputs, (B, C, T, H, W).
    """
    outputs = torch.cat([model(clip[None], (endpoint,))[endpoint] for clip in clips])
    return _varies(clips) and not _varies(outputs)


def _varies(values: Tensor) -> bool:
    return float(values.std(dim=0).mean()) > MIN_VARIATION * float(values.abs().mean())
