"""Check that everything but the study tool works after its folder has been deleted."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from small_fit import write_clips
from small_project import Project

pytestmark = pytest.mark.slow

BRIEF = "--set distillations.mine.overrides.steps=2 --set datasets.mine.num_shards=1"


def test_the_other_commands_work_without_the_study_tool(sources: Project, tmp_path: Path) -> None:
    folder = sources.copy(tmp_path / "project").folder
    shutil.rmtree(folder / "flowdistill" / "study")
    write_clips(folder / "clips", range(4))
    video = "clips/fall/fall00x.mp4"

    def flowdistill(arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "flowdistill", *arguments.split()]
        environment = os.environ | {"PYTHONPATH": str(folder)}
        return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)

    results = {
        "fit clips -o run --backbone none --cores 1": "run/model.safetensors",
        f"predict run {video} -o predictions.csv": "predictions.csv",
        f"predict run {video} --timeline -o timeline.csv": "timeline.csv",
        "export run -o exported": "exported/model.onnx",
        f"flow {video} -o flow": "flow/fall00x",
        "run output/manifests/synthetic/summary.json --configfile small.yaml": "output/manifests/synthetic",
        f"distill clips -o distilled --preset small --cores 2 {BRIEF}": "distilled/output/report/distill_mine.html",
    }
    for arguments, result in results.items():
        done = flowdistill(arguments)
        assert done.returncode == 0, done.stdout + done.stderr
        assert (folder / result).exists()

    # This also shows that the commands ran on the copy, and did not find the installed package.
    refusal = flowdistill("fit clips/fall -o recordings --kind recordings")
    assert refusal.returncode == 2 and "flowdistill.study" in refusal.stderr
