"""Paste the commands that a report and the messages suggest into a shell, for a target in the user's own file."""

import html
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest

pytestmark = pytest.mark.slow

CONFIG = """
datasets:
  mine:
    format: synthetic
    synthetic: {family: directions, num_train: 12, num_validation: 6, num_frames: 8, short_side: 48}
    num_shards: 1
experiments:
  rgb:
    description: RGB baseline
    stage: train_baseline
    dataset: mine
    frame_format: short48_native
    model: {name: torchvision/r3d_18, options: {width: 8}}
    recipe: demo_rgb
    overrides:
      steps: 2
      global_batch_size: 4
      precise_bn_batches: 0
      schedule: {warmup_steps: 0}
      sampling: {num_frames: 4, crop: 44, short_side: [48, 48]}
    protocols: [two_clips]
targets:
  again: {description: The same experiment, experiments: [rgb]}
select: [rgb, again]
"""
OPTIONS = "--configfile 'my config.yaml' --set 'output=my results' --set 'experiments.rgb.seeds=[3]'"


def paste(command: str, status: int = 0) -> str:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(["bash", "-c", command], env=os.environ | {"PATH": path}, capture_output=True, text=True)
    assert done.returncode == status, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def suggested(message: str) -> list[str]:
    return re.findall("`(flowdistill [^`]*)`", message)


def test_every_suggested_command_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    config = Path("my config.yaml")
    config.write_text(CONFIG)
    (run,) = suggested(paste(f"flowdistill results report {OPTIONS}", status=2))
    paste(run)

    page = Path("my results/report/rgb+again.html").read_text(encoding="utf-8")
    commands = dict.fromkeys(map(html.unescape, re.findall("<code>(flowdistill [^<]*)</code>", page)))
    assert {command.split()[1] for command in commands} == {"predict", "export", "results", "provenance"}
    for command in commands:
        assert "stale" not in paste(command)
    (metrics,) = Path("my results/evaluations/rgb").rglob("metrics.json")
    expected = 100 * json.loads(metrics.read_text())["metrics"]["video_top1"]
    assert pd.read_csv("results.csv")["video_top1"].tolist() == [pytest.approx(expected, abs=0.01)]
    paste(f"flowdistill estimate report {OPTIONS}")

    config.write_text(CONFIG.replace("steps: 2", "steps: 3"))
    warning = paste(f"flowdistill results report {OPTIONS} --output results.csv")
    assert "stale" in warning
    run, status = suggested(warning)
    assert "stale" in paste(status)
    assert "train_baseline" in paste(f"{run} --dry-run")
