"""Test that a report lists each model's inputs, and counts all phases in a student's cost."""

import json
from pathlib import Path

import pytest
from packed_set import make_packed_set, tiny_teacher, tiny_training

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.stage import sidecar_path
from pipeline_lib.config.job_specs import ReportedExperiment, ReportSpec
from pipeline_lib.models.io import save_weights
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.report.collect import Report
from pipeline_lib.report.results_table import cost_cells
from pipeline_lib.report.training_inputs import count_videos, read_phases, stem_failure, training_inputs


def test_a_students_cost_includes_both_phases_and_lists_teacher_and_flow_separately(tmp_path: Path) -> None:
    packed = make_packed_set(tmp_path, num_train=16, num_validation=4, lengths=(2,))
    layout = packed.layout
    teacher = tiny_teacher(packed, train_fraction=0.25)
    objective = {"name": "stem_distillation", "endpoints": ["Mixed_3b"]}
    stem = tiny_training(packed, experiment="stem", teacher=teacher, motion="exact", objective=objective)
    student = tiny_training(packed, experiment="student", init_from="stem/1-0", train_fraction=0.25)
    for spec, seconds in ((teacher, 20), (stem, 80), (student, 10), (student.model_copy(update={"seed": 1}), 18)):
        path = layout.weights(spec.experiment, 1, spec.seed)
        save_weights(path, {}, {"specification": spec.model_dump(mode="json")})
        write_checked_json(sidecar_path(path), {"seconds": seconds, "figures": {"cpu_seconds": seconds}})
    for shard in tmp_path.glob("**/motion/**/*.h5"):
        write_checked_json(sidecar_path(shard), {"seconds": 3})

    fields = {"description": "", "stage": "finetune", "dataset": packed.name, "modality": "rgb", "protocols": []}
    experiment = ReportedExperiment(name="student", splits=[1], seeds=[0, 1], **fields)
    report = Report(ReportSpec(name="demo", title="", experiments=[experiment]), layout)
    # Both seeds share the first phase, so the cost is 80 + 10 + 18 seconds.
    expected = {"training": "0:01:34", "teacher": "0:00:20", "flow": "0:00:06", "cost": "0.03 core h"}
    assert cost_cells(report, experiment).items() >= expected.items()

    phases = read_phases(layout, layout.weights("student", 1, 0))
    assert [count_videos(report, phase) for phase in phases] == [(0, 16), (4, 0)]
    assert training_inputs(report)["student"].method == "two-phase distillation"

    # Only the end of phase 1 decides whether it has failed, by a comparison with the mean on the same clips.
    for final_error, trivial_error, has_failed in (
        (0.89, 1, False),
        (1.16, 1, True),
        (1.16, 1.4, False),
        (0.8, 0.8, True),
    ):
        entries = []
        for step, error in enumerate([3.0, 0.5, final_error]):
            entries.append({"step": step, "Mixed_3b": error, "Mixed_3b_trivial": trivial_error, "total": 5.0})
        layout.training_log("stem", 1, 0).write_text("\n".join(map(json.dumps, entries)))
        assert bool(stem_failure(report, experiment)) == has_failed


@pytest.mark.parametrize(
    ("model", "expected"),
    [
        ("encoder", "motion_encoder"),
        ("untrained_encoder", "random"),
        ("baseline", "timm/resnet18.a1_in1k"),
    ],
)
def test_a_pretrained_model_is_never_reported_as_random(tmp_path: Path, model: str, expected: str) -> None:
    settings = {"controls": True, "model": {"name": "hub", "options": {"backbone": "timm/resnet18.a1_in1k"}}}
    plan = load_plan(Path(), (), {"output": str(tmp_path), "distillations": {"shapes": settings}}, requested=["demo"])
    name = f"distill_shapes_{model}"
    spec = plan.replicate(name).training.model_dump(mode="json")
    spec["recipe"]["steps"] = 1
    save_weights(plan.layout.weights(name, 1, 0), {}, {"specification": spec})

    experiment = plan.reported(name)
    report = Report(ReportSpec(name="demo", title="", experiments=[experiment]), plan.layout)
    assert experiment.init_from == expected
    assert (expected in training_inputs(report)[name].details[0]) == (expected != "random")
