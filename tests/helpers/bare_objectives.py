"""Training objectives for tests that need no dataset."""

from typing import Any

from small_tree import training_spec

from pipeline_lib.config.data import Motion
from pipeline_lib.config.objective_registry import Objective
from pipeline_lib.training.train import build_objective


def objective_of(settings: Objective, modality: str = "rgb", bound: float = 1.0, motion: Motion | None = None) -> Any:
    """Build an objective, with a flow teacher if it needs one. ``motion`` defaults to TV-L1 clipped at ``bound``."""
    teacher = training_spec("teacher", "flow") if settings.needs_teacher else None
    spec = training_spec("student", modality, objective=settings, teacher=teacher)
    return build_objective(spec.model_copy(update={"motion_kind": motion or Motion(method="tvl1", bound=bound)}))
