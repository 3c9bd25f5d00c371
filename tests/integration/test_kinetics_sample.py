"""Run the main workflow on real video, from a small Kinetics tree with broken files to an evaluated D3D model."""

import json
import shutil
from collections import Counter
from pathlib import Path

import documents
import pandas as pd
import pytest
import yaml
from small_project import Project, copy_sources

pytestmark = pytest.mark.slow

OVERLAY = """
init_from: random
datasets:
  kinetics400:
    annotations: {{train: {media}/train.csv, validation: {media}/val.csv}}
    videos: [{media}/videos/train, {media}/videos/val]
    num_shards: 3
    probe: decode
frame_formats:
  square256_25fps: {{short_side: 64, square: false}}
targets:
  distill_k400: {{experiments: [d3d_k400]}}
protocols:
  memorized: {{num_clips: 3, subset: train}}
recipes:
  d3d:
    source: memorizes nine clips
    optimizer: {{name: adamw, weight_decay: 1.0e-7}}
    schedule: {{name: step, lr: 0.002, milestones: [60], gamma: 0.1}}
    steps: 80
    global_batch_size: 9
    micro_batch_size: 9
    batch_norm_momentum: 0.1
    precise_bn_batches: 8
    dropout: 0.0
    sampling: {{num_frames: 8, crop: 48, resize: null, short_side: [48, 48]}}
experiments:
  teacher_k400: {{model: {{options: {{depth_multiplier: 0.125}}}}, protocols: [all_frames_250, memorized]}}
  d3d_k400:
    model: {{options: {{depth_multiplier: 0.125}}}}
    protocols: [all_frames_250, memorized]
    # With λ = 1, the student copies the mistakes of a teacher that was trained on only nine clips.
    objective: {{distill_weight: 0.1}}
"""


@pytest.fixture(scope="module")
def kinetics(media: Path, repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Project:
    project = copy_sources(repository, tmp_path_factory.mktemp("kinetics") / "project")
    (project.folder / "small.yaml").write_text(OVERLAY.format(media=media / "kinetics_sample"))
    project.succeed("distill_k400")
    return project


@pytest.mark.media
def test_every_listed_clip_is_accepted_or_has_a_specific_reason(kinetics: Project) -> None:
    table = pd.read_parquet(kinetics.output / "manifests/kinetics400/manifest.parquet")
    assert Counter(table["status"]) == {"accepted": 12, "rejected": 6, "missing": 2}
    rejected = table[table["status"] == "rejected"]
    assert rejected["reason"].str.split(":").str[0].nunique() == 6, rejected["reason"].tolist()
    assert table[table["status"] == "missing"]["reason"].str.len().gt(0).all()
    summary = json.loads((kinetics.output / "manifests/kinetics400/summary.json").read_text())
    metrics = json.loads((kinetics.output / "evaluations/d3d_k400/1-0/all_frames_250/metrics.json").read_text())
    assert metrics["manifest"] == summary["digest"]
    assert metrics["num_videos"] == 3


@pytest.mark.media
@pytest.mark.parametrize("experiment", ["teacher_k400", "d3d_k400"])
def test_networks_memorize_their_training_clips(kinetics: Project, experiment: str) -> None:
    path = kinetics.output / "evaluations" / experiment / "1-0/memorized/metrics.json"
    metrics = json.loads(path.read_text())
    assert metrics["num_videos"] == 9
    # There are 400 classes. After 70 steps, five seeds of each network got all nine clips right, except for one teacher
    # that got six.
    assert metrics["metrics"]["video_top1"] >= 6 / 9 - 1e-6


@pytest.mark.media
def test_the_report_is_a_single_self_contained_file(kinetics: Project) -> None:
    text = (kinetics.output / "report/distill_k400.html").read_text()
    assert "d3d_k400" in text and "nOtOnDiSk10" in text
    assert 'src="http' not in text and 'href="http' not in text


@pytest.mark.media
def test_the_distilled_student_reads_no_flow(kinetics: Project, tmp_path: Path) -> None:
    copy = kinetics.copy(tmp_path / "project")
    scores = copy.output / "evaluations/d3d_k400/1-0/all_frames_250/scores.h5"
    original = scores.read_bytes()
    scores.unlink()
    shutil.rmtree(copy.output / "motion")
    assert copy.succeed(str(scores.relative_to(copy.folder))).jobs == {"evaluate_run": 1}
    assert scores.read_bytes() == original


PART = """
datasets:
  part: {subset_of: kinetics400, filter: {total: {train: 5}}}
experiments:
  part_of_kinetics:
    description: Five training videos of Kinetics
    stage: train_baseline
    dataset: part
    frame_format: square256_25fps
    model: {name: s3dg_slim, options: {depth_multiplier: 0.125}}
    recipe: d3d
    overrides: {steps: 2, schedule: {milestones: [1]}}
    protocols: [memorized]
"""


@pytest.mark.media
def test_a_subset_of_kinetics_reuses_the_extracted_frames(kinetics: Project, tmp_path: Path) -> None:
    copy = kinetics.copy(tmp_path / "project")
    overlay = yaml.safe_load((copy.folder / "small.yaml").read_text())
    documents.merge(overlay, yaml.safe_load(PART))
    (copy.folder / "small.yaml").write_text(yaml.safe_dump(overlay, sort_keys=False))
    outcome = copy.succeed("part_of_kinetics")
    assert "rule extract_frames" not in outcome.text and "rule extract_motion" not in outcome.text
    assert not (copy.output / "frames" / "part").exists()
    metrics = json.loads((copy.output / "evaluations/part_of_kinetics/1-0/memorized/metrics.json").read_text())
    summary = json.loads((copy.output / "manifests/part/summary.json").read_text())
    assert metrics["num_videos"] == summary["subsets"]["subset_1"]["train"]["accepted"] <= 5
    assert metrics["manifest"] == summary["digest"]


@pytest.mark.parametrize(
    ("overlay", "told"),
    [
        ("", "datasets.kinetics400.annotations.train"),
        (
            "datasets: {kinetics400: {annotations: {train: absent/train.csv, validation: v.csv}, videos: [nowhere]}}",
            "absent/train.csv",
        ),
    ],
)
def test_missing_data_is_reported_without_a_traceback(
    repository: Path, tmp_path: Path, overlay: str, told: str
) -> None:
    project = copy_sources(repository, tmp_path / "project")
    if overlay:
        (project.folder / "small.yaml").write_text(overlay)
    outcome = project.run("distill_k400")
    assert outcome.status != 0
    assert told in outcome.text
    assert "docs/" in outcome.text
    assert "Traceback" not in outcome.text


@pytest.mark.parametrize(
    ("overlay", "told"),
    [
        ("datasets: {kinetics400: {num_shard: 4}}", "num_shards"),
        ("experiments: {d3d_demo: {teacher: teacher_dem}}", "teacher_demo"),
        ("experiments: {teacher_demo: {init_from: d3d_demo}}", "teacher_demo"),
        (
            "{motions: {mine: {method: raft, parameters: {weights: absent/raft.pth}}}, "
            "experiments: {teacher_demo: {motion: mine}}}",
            "motions.mine: absent/raft.pth",
        ),
    ],
)
def test_an_invalid_configuration_is_reported_without_a_traceback(
    repository: Path, tmp_path: Path, overlay: str, told: str
) -> None:
    project = copy_sources(repository, tmp_path / "project")
    (project.folder / "small.yaml").write_text(overlay)
    outcome = project.run("demo_d3d")
    assert outcome.status != 0
    assert told in outcome.text
    assert "Traceback" not in outcome.text
