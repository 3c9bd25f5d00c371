"""Run the Snakemake target that trains the bundled motion encoder."""

import json
from pathlib import Path

import pytest
import torch
from small_project import copy_sources

from pipeline_lib.models.motion_encoder import load_motion_features

pytestmark = pytest.mark.slow

SMALL = """
datasets:
  dead_leaves: {synthetic: {num_train: 16, num_frames: 8, short_side: 48}, num_shards: 1}
recipes:
  motion_encoder: {steps: 60, log_every: 20, schedule: {warmup_steps: 5}, sampling: {crop: 48, short_side: [48, 48]}}
experiments:
  motion_encoder_dead_leaves: {objective: {codebook_clips: 8}}
"""


def test_the_target_learns_flow_and_fits_codebooks(repository: Path, tmp_path: Path) -> None:
    project = copy_sources(repository, tmp_path / "project")
    (project.folder / "small.yaml").write_text(SMALL, encoding="utf-8")
    project.succeed("motion_encoder")
    folder = project.output / "experiments/motion_encoder_dead_leaves/1-0"
    last_step = json.loads((folder / "metrics.jsonl").read_text().splitlines()[-1])
    assert last_step["unexplained"] < 0.8
    features = load_motion_features(folder / "weights.safetensors")
    assert all(codebook.means.std() > 0.1 for codebook in features.codebooks)
    assert features(torch.randint(256, (16, 2, 96, 128), dtype=torch.uint8))["plain"].isfinite().all()
