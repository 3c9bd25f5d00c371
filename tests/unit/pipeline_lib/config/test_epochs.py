"""Test recipes whose length is given in epochs."""

from typing import Any

import pytest

from pipeline_lib.orchestration.estimate import workload
from pipeline_lib.utils.errors import UserError

SCHEDULE = {"name": "step", "milestone_epochs": [5, 7.5], "warmup_steps": 0, "warmup_epochs": 1}
# The demo has 480 training videos in batches of 24: 20 steps per epoch.
IN_STEPS = {"steps": 200, "schedule": {"name": "step", "milestones": [100, 150], "warmup_steps": 20}}


def overlay(overrides: dict[str, Any], name: str = "baseline_demo") -> dict[str, Any]:
    return {"experiments": {name: {"overrides": overrides}}}


@pytest.mark.parametrize("debug_scale", [1.0, 0.3, 0.001])
def test_epochs_give_the_same_recipe_as_steps(planned: Any, debug_scale: float) -> None:
    in_epochs, in_steps = (
        planned(overlay(overrides), {"debug_scale": debug_scale}).replicate("baseline_demo").training
        for overrides in ({"epochs": 10, "schedule": SCHEDULE}, IN_STEPS)
    )
    assert in_epochs.subsets == ("train",)
    assert type(in_epochs).model_validate_json(in_epochs.model_dump_json()).identity == in_epochs.identity
    assert in_epochs.recipe.in_steps(480) == in_steps.recipe


@pytest.mark.parametrize("debug_scale", [1.0, 0.3])
def test_min_steps_stretches_the_whole_schedule_on_a_small_dataset_only(planned: Any, debug_scale: float) -> None:
    in_epochs, in_steps = (
        planned(overlay(overrides), {"debug_scale": debug_scale}).replicate("baseline_demo").recipe
        for overrides in ({"epochs": 10, "min_steps": 200, "schedule": SCHEDULE}, IN_STEPS)
    )
    assert in_epochs.in_steps(7) == in_steps
    assert in_epochs.in_steps(960).steps == 2 * in_steps.steps


def test_the_estimate_counts_the_training_videos(planned: Any, tmp_path: Any) -> None:
    in_epochs, in_steps = (
        workload(planned(overlay(overrides), {"output": str(tmp_path)}), "baseline_demo")
        for overrides in ({"epochs": 10}, {"steps": 200})
    )
    assert in_epochs == in_steps


@pytest.mark.parametrize(
    ("overrides", "key"),
    [
        ({"epochs": 10, "steps": 10}, "steps"),
        ({"steps": None}, "steps"),
        ({"epochs": 0}, "epochs"),
        ({"min_steps": 10}, "min_steps"),
        ({"epochs": 10, "schedule": {"name": "step", "milestones": [5]}}, "milestones"),
        ({"epochs": 5, "schedule": SCHEDULE}, "milestone_epochs"),
        ({"epochs": 10, "schedule": {"milestone_epochs": [5]}}, "milestone_epochs"),
        ({"epochs": 10, "schedule": {"warmup_epochs": 1}}, "warmup_epochs"),
        ({"schedule": SCHEDULE}, "milestone_epochs"),
    ],
)
def test_ambiguous_lengths_are_refused(planned: Any, overrides: dict[str, Any], key: str) -> None:
    with pytest.raises(UserError, match=rf"baseline_demo\.overrides.*{key}"):
        planned(overlay(overrides))


def test_detection_needs_steps(planned: Any) -> None:
    overrides = {"epochs": 2, "schedule": {"milestones": []}}
    with pytest.raises(UserError, match=r"overrides\.epochs"):
        planned(overlay(overrides, "d3d_demo_boxes"))
