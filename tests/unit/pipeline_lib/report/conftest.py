"""Provide small artifacts for building reports."""

import pytest
from report_tree import PROTOCOL
from small_tree import make_run, make_tree, training_spec

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.job_specs import (
    EnsembleSpec,
    EvaluationSpec,
)
from pipeline_lib.evaluation.ensemble import evaluate_ensemble
from pipeline_lib.evaluation.evaluate import evaluate


@pytest.fixture(scope="session")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Layout:
    layout = make_tree(tmp_path_factory.mktemp("report") / "output", num_videos=16, motion=True)
    teacher = training_spec("teacher", "flow", stage="train_teacher")
    replicates = [
        teacher,
        training_spec("baseline"),
        training_spec("baseline", seed=1),
        training_spec("d3d", stage="distill", teacher=teacher),
    ]
    for training in replicates:
        make_run(layout, training)
        folder = layout.evaluation(training.experiment, "1", str(training.seed), "two_clips")
        spec = EvaluationSpec(training=training, protocol_name="two_clips", protocol=PROTOCOL)
        evaluate(spec, layout.root, folder, 1)
    ensemble = EnsembleSpec(
        experiment="rgb_flow",
        split=1,
        seed=0,
        members=["baseline/1-0", "teacher/1-0"],
        protocol_name="two_clips",
        protocol=PROTOCOL,
    )
    evaluate_ensemble(ensemble, layout.root, layout.evaluation("rgb_flow", "1", "0", "two_clips"))
    return layout
