"""Run self-supervised pretraining through Snakemake: motion strengths, two pathways, linear probes and retrieval."""

import json
import shutil
from pathlib import Path

import pytest
from small_project import copy_sources

from pipeline_lib.artifacts.stage import read_sidecar

pytestmark = pytest.mark.slow

SMALL = """
motions:
  flow_back5: {method: tvl1, frame_offset: -5, bound: 60.0, parameters: {num_warps: 3, iterations: 20}}
datasets:
  synthetic_long:
    synthetic: {family: motions, num_train: 12, num_validation: 8, num_frames: 18, short_side: 48, seed: 3}
    num_shards: 1
frame_formats:
  short64_native: {short_side: 48, jpeg_quality: 90}
recipes:
  demo_modist:
    schedule: {warmup_steps: 1}
    steps: 4
    global_batch_size: 4
    precise_bn_batches: 2
    sampling: {crop: 32, short_side: [40, 48]}
  demo_linear: {steps: 4, global_batch_size: 4, sampling: {crop: 32, short_side: [40, 40]}}
experiments:
  modist_demo: {model: {options: {width: 8}}, objective: {motion_network: {options: {width: 8}}}}
  rgb_only_demo: {model: {options: {width: 8}}}
  modist_demo_linear: {model: {options: {width: 8}}}
  rgb_only_demo_linear: {model: {options: {width: 8}}}
  random_demo_linear: {model: {options: {width: 8}}}
"""


def test_the_pretraining_demo_runs_and_an_edit_reruns_only_affected_jobs(repository: Path, tmp_path: Path) -> None:
    project = copy_sources(repository, tmp_path / "project")
    (project.folder / "small.yaml").write_text(SMALL, encoding="utf-8")
    jobs = project.succeed("demo_modist").jobs
    assert (jobs["pretrain"], jobs["finetune"], jobs["evaluate_run"], jobs["retrieve"]) == (2, 3, 3, 3)
    assert (jobs["motion_strength"], jobs["extract_motion"]) == (1, 1)
    page = (project.output / "report/demo_modist.html").read_text(encoding="utf-8")
    for name in ("modist", "rgb_only", "random"):
        folder = project.output / f"evaluations/{name}_demo_linear/1-0/two_clips"
        metrics = json.loads((folder / "retrieval.json").read_text())["metrics"]
        assert set(metrics) == {"recall_at_1", "recall_at_5", "recall_at_10", "knn_top1"}
        assert f"{name}_demo_linear" in page
    assert "Nearest neighbors" in page and "k-NN" in page

    # Each experiment is also a target, and its dependencies already exist.
    project.succeed("random_demo_linear")
    # The threshold γ affects only training, not the table of motion strengths.
    project.edit("workflow/experiments/modist.yaml", "    bank_size:", "    threshold: 0.1\n    bank_size:")
    planned = project.plan("demo_modist").jobs
    assert (planned["pretrain"], planned["finetune"], planned["retrieve"]) == (1, 1, 1)
    assert not {"motion_strength", "extract_motion", "extract_frames", "generate_videos"} & set(planned)

    # Motion representations that derive from the same flow are computed in one pass.
    shutil.rmtree(project.output / "motion")
    edges, flow = (
        f"output/motion/synthetic_long/short64_native/{kind}/000.h5" for kind in ("flow_edges_small", "flow_back5")
    )
    project.succeed(flow, edges, options=("--set-threads", "extract_motion=2"))
    pairs = [read_sidecar(project.folder / path)["figures"]["pairs"] for path in (edges, flow)]
    # An object that stops for one frame looks like a duplicate frame, which has no pair of its own.
    assert pairs == [pytest.approx(20 * 13, abs=2), 0]
