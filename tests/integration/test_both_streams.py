"""Combine a trained RGB and a trained flow network without further training, and use the pair as a teacher."""

import json
from pathlib import Path

import h5py
import numpy as np
import pytest
from small_project import Project

pytestmark = pytest.mark.slow

BOTH = """
  both:
    description: The spatial and the temporal stream together
    stage: train_teacher
    dataset: synthetic
    frame_format: short64_native
    modality: rgb+flow
    motion: tvl1_small
    model: {name: s3dg_slim, options: {depth_multiplier: 0.0625}}
    recipe: demo_rgb
    overrides: {steps: 0, schedule: {milestones: []}}
    init_from: baseline_demo
    flow_init_from: teacher_demo
    protocols: [two_clips]
  taught_by_both:
    description: Learns what both know
    stage: distill
    dataset: synthetic
    frame_format: short64_native
    model: {name: s3dg_slim, options: {depth_multiplier: 0.0625}}
    recipe: demo_rgb
    teacher: both
    objective: {name: distillation, distance: kl, temperature: 4.0}
    protocols: [two_clips]
"""


def logits(project: Project, name: str) -> np.ndarray:
    with h5py.File(project.output / f"evaluations/{name}/1-0/two_clips/scores.h5") as file:
        clip_logits: np.ndarray = file["clips/logits"][:]
    return clip_logits


def test_two_trained_streams_predict_and_teach_as_one_model(project: Project) -> None:
    with (project.folder / "small.yaml").open("a") as small:
        small.write(BOTH)
    outcome = project.succeed("taught_by_both", "output/evaluations/both/1-0/two_clips/metrics.json")
    assert outcome.jobs["load_weights"] == 1 and outcome.jobs["distill"] == 1
    assert not outcome.jobs["train_teacher"] and not outcome.jobs["train_baseline"]
    mean = (logits(project, "baseline_demo") + logits(project, "teacher_demo")) / 2
    np.testing.assert_allclose(logits(project, "both"), mean, atol=1e-4)
    lines = (project.output / "experiments/taught_by_both/1-0/metrics.jsonl").read_text().splitlines()
    distances = [entry["distillation"] for entry in map(json.loads, lines) if "distillation" in entry]
    assert distances and min(distances) > 0
    assert Path(project.output / "report/taught_by_both.html").is_file()
