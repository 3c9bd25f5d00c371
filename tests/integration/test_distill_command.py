"""Run ``flowdistill distill`` on real clips, as docs/distill.md does."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import forkserver
import pandas as pd
import pytest
import torch
import torchvision
from fake_gpus import pretend_gpus
from simulated_gpu import environment

from pipeline_lib.models.io import load_weights

pytestmark = pytest.mark.slow


@pytest.fixture
def folder(media: Path, tmp_path: Path) -> Path:
    """Return a folder with ten clips in ``clips/CLASS``, which ``clips.csv`` lists too."""
    table = pd.read_csv(media / "grid_lips" / "labels.csv")
    table = table[table["label"].isin(["one", "two"])].groupby("label").head(5)
    paths = [path.replace("videos/", "clips/") for path in table["path"]]
    for source, path in zip(table["path"], paths, strict=True):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(media / "grid_lips" / source, tmp_path / path)
    table.assign(path=paths, subset=2 * [*4 * ["train"], "test"]).to_csv(tmp_path / "clips.csv", index=False)
    return tmp_path


def distill(folder: Path, *words: str, python: str | None = None, **variables: str) -> str:
    variables.setdefault("PYTHONPATH", str(Path(__file__).parents[2]))
    command = [python or forkserver.python(), "-m", "flowdistill", "distill", *words, "--cores", "2"]
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    return done.stderr + done.stdout


def weights_files(folder: Path) -> dict[str, int]:
    paths = folder.glob("run/output/experiments/*/1-0/weights.safetensors")
    return {path.parts[-3].removeprefix("distill_mine_"): path.stat().st_mtime_ns for path in paths}


def test_a_table_gives_the_comparison_and_a_second_weight_trains_only_a_student(folder: Path) -> None:
    words = [
        "clips.csv",
        "-o",
        "run",
        "--set",
        "distillations.mine.overrides.steps=10",
        "--set",
        "datasets.mine.num_shards=1",
    ]
    text = distill(folder, *words, "--preset", "small")
    first = weights_files(folder)
    assert set(first) == {"teacher", "baseline", "d3d_distill_weight_1"}
    assert "2 test" in text and "flowdistill fit" in text and "distill_mine_two_stream" in text
    assert (folder / "run/output/evaluations/distill_mine_baseline/1-0/twelve_views_test/metrics.json").is_file()
    assert (folder / "run/output/report/distill_mine.html").is_file()

    text = distill(folder, *words, "--distill-weight", "1,10")
    second = weights_files(folder)
    assert first.items() < second.items() and set(second) - set(first) == {"d3d_distill_weight_10"}
    assert "distill_mine_d3d_distill_weight_10" in text


def test_the_gpu_preset_runs_as_a_trial_from_a_checkpoint_file(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint = torchvision.models.video.r2plus1d_18().state_dict()
    torch.save(checkpoint, folder / "kinetics.pth")
    pretend_gpus(folder, monkeypatch, "0, GPU-a")

    # The simulated GPU computes on the CPU, and interprets TV-L1's kernels, which other tests cover.
    smaller = ["motion=farneback", "protocols=[one_clip]", "overrides.sampling.num_frames=4"]
    settings = [f"--set=distillations.mine.{setting}" for setting in smaller]
    words = ["clips", "-o", "run", "--init-from", "kinetics.pth", "--set", "trial=true", *settings]
    assert "Preset: gpu" in distill(folder, *words, python=sys.executable, **environment(1))

    kernel = checkpoint["stem.0.weight"]
    expected = {"baseline": kernel, "teacher": kernel.mean(dim=1, keepdim=True).expand(-1, 2, -1, -1, -1)}
    for name, initial in expected.items():
        replicate = folder / "run/output_trial/experiments" / f"distill_mine_{name}" / "1-0"
        trained = load_weights(replicate / "weights.safetensors")[0]["stages.conv1.spatial.conv.weight"]
        torch.testing.assert_close(trained, initial, rtol=0, atol=1e-3)
        sidecar = json.loads((replicate / "weights.safetensors.run.json").read_text())
        assert sidecar["figures"]["device"] == "cuda:0"
