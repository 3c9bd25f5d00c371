"""Run action detection through Snakemake, from videos with boxes to two detectors, their ensemble and the report."""

import json
from pathlib import Path

import pytest
from small_project import copy_sources

pytestmark = pytest.mark.slow

SMALL = """
datasets:
  synthetic_boxes:
    synthetic: {num_train: 6, num_validation: 3, num_frames: 12, short_side: 48}
    num_shards: 1
frame_formats:
  short96_native: {short_side: 48, jpeg_quality: 90}
recipes:
  demo_boxes:
    schedule: {milestones: []}
    steps: 3
    global_batch_size: 4
    precise_bn_batches: 1
    sampling: {num_frames: 4, crop: 32, short_side: [40, 48]}
experiments:
  random_demo_boxes: &small {model: {options: {depth_multiplier: 0.0625}}}
  baseline_demo_boxes: {<<: *small, init_from: random}
  both_demo_boxes:
    description: Two detectors
    members: [random_demo_boxes, baseline_demo_boxes]
    protocols: [keyframes]
"""


def test_two_detectors_and_their_ensemble_are_trained_evaluated_and_reported(repository: Path, tmp_path: Path) -> None:
    project = copy_sources(repository, tmp_path / "project")
    (project.folder / "small.yaml").write_text(SMALL, encoding="utf-8")
    jobs = project.succeed("both_demo_boxes").jobs
    assert (jobs["finetune"], jobs["evaluate_run"], jobs["ensemble"]) == (2, 2, 1)
    metrics = json.loads((project.output / "evaluations/both_demo_boxes/1-0/keyframes/metrics.json").read_text())
    # Each of the three videos has keyframes at frames 2, 6 and 10, unless they are excluded.
    assert 7 <= metrics["num_clips"] <= 9 and metrics["num_boxes"] > 0
    assert set(metrics["evaluators"]) == {"pascal", "ava", "pyslowfast", "act"}
    page = (project.output / "report/both_demo_boxes.html").read_text(encoding="utf-8")
    assert "Frame-mAP" in page and page.count("<image href=") > 0
    # Changing the evaluator reruns only the evaluation.
    project.edit(
        "workflow/presets/protocols.yaml",
        "keyframes: {num_clips: all_frames}",
        "keyframes: {num_clips: all_frames, evaluator: act}",
    )
    planned = project.plan("both_demo_boxes").jobs
    assert planned["evaluate_run"] == 2 and not {"finetune", "extract_frames", "manifest"} & set(planned)
