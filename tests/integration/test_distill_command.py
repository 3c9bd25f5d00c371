"""Run ``flowdistill distill`` on real clips, as docs/distill.md does."""

import io
import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import forkserver
import numpy as np
import pandas as pd
import pytest
import torch
import torchvision
from fake_gpus import pretend_gpus
from scipy.special import softmax
from simulated_gpu import environment

from pipeline_lib.artifacts.checksums import read_checked_json
from pipeline_lib.models.io import load_weights
from pipeline_lib.tasks.classification.scores import ScoreFile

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


def distill(folder: Path, *words: str, **options: str) -> str:
    return flowdistill(folder, "distill", *words, "--cores", "2", **options)


def flowdistill(folder: Path, *words: str, python: str | None = None, status: int = 0, **variables: str) -> str:
    variables.setdefault("PYTHONPATH", str(Path(__file__).parents[2]))
    command = [python or forkserver.python(), "-m", "flowdistill", *words]
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stdout[-4000:] + done.stderr[-4000:]
    return done.stderr + done.stdout


def weights_files(folder: Path) -> dict[str, int]:
    paths = folder.glob("run/output/experiments/*/1-0/weights.safetensors")
    return {path.parts[-3].removeprefix("distill_mine_"): path.stat().st_mtime_ns for path in paths}


def test_empty_folds_are_reported_once_and_before_any_training(folder: Path) -> None:
    table = pd.read_csv(folder / "clips.csv")[["path", "label"]]
    table.assign(group=list("abcabcabca")).to_csv(folder / "clips.csv", index=False)
    text = distill(folder, "clips.csv", "-o", "run", "--folds", "5", status=1)
    (error,) = [line for line in text.splitlines() if "no usable video" in line]
    assert "4, 5" in error and "--folds" in error
    assert not weights_files(folder)


def test_a_table_gives_a_student_that_is_deployed_moved_and_updated(folder: Path) -> None:
    text = distill(folder, "clips.csv", "-o", "run", "--epochs", "30", "--device", "cpu")
    first = weights_files(folder)
    assert set(first) == {"teacher", "baseline", "d3d_distill_weight_1", "stem", "two_phase", "encoder"}
    assert {path.name for path in folder.iterdir()} == {"clips", "clips.csv", "run"}
    assert "2 test" in text and (folder / "run/output/report/distill_mine.html").is_file()
    screen = text[text.rindex("Motion distillation") :].splitlines()
    assert len(screen) <= 24 and max(map(len, screen)) <= 100

    # The teacher has the smaller network, so it is slower only because its time includes the flow.
    timings = read_checked_json(folder / "run/output/timings/distill_mine.json")["networks"]
    assert timings["distill_mine_teacher"]["seconds"] > timings["distill_mine_baseline"]["seconds"] > 0

    predict, export, results, fit = (shlex.split(line)[1:] for line in screen if line.startswith("  flowdistill"))
    assert "stale" not in flowdistill(folder, *predict, "-o", "predictions.csv") + flowdistill(folder, *results)
    flowdistill(folder, *export)
    held_out = pd.read_csv(folder / "run/held_out.csv")
    videos = [os.path.normpath(folder / "run" / video) for video in held_out["video"]]
    exported = subprocess.check_output([sys.executable, "run/export/predict.py", *videos], cwd=folder, text=True)
    scores = ScoreFile(folder / "run/output/evaluations/distill_mine_student/1-0/twelve_views_test/scores.h5")
    expected = [softmax(clips.logits, axis=1).mean(axis=0) for clips in scores.clips(scores.ids)]
    for source, tolerance in ((folder / "predictions.csv", 0.001), (io.StringIO(exported), 0.01)):
        table = pd.read_csv(source).pivot(index="video", columns="label", values="probability")
        table = table.rename(index=lambda video: os.path.normpath(folder / video))
        np.testing.assert_allclose(table.loc[videos, list(scores.classes)], expected, atol=tolerance)
    np.testing.assert_allclose(held_out.filter(like="probability_"), expected, atol=1e-5)

    # On the held-out clips, `evaluate` reproduces the table for the student, its export and a single experiment.
    flowdistill(folder, "results", "run", "-o", "table.csv")
    reported = pd.read_csv(folder / "table.csv", index_col="name").filter(regex="video_top1($|_low|_high)") / 100
    for model, name in {"run": "student", "run/export": "student", "run/baseline": "baseline"}.items():
        flowdistill(folder, "evaluate", model, "run/held_out.csv", "-o", "scores")
        scored = json.loads((folder / "scores/evaluation.json").read_text())
        np.testing.assert_allclose([scored["metrics"]["top1"], *scored["interval"]], reported.loc[name], atol=1e-5)
    assert "was trained on" in flowdistill(folder, "evaluate", "run/baseline", "clips")
    other_videos = ["evaluate", "run/baseline", "--set", "datasets.mine.videos=[clips/one]"]
    assert "LABELS" in flowdistill(folder, *other_videos, status=2)

    # `fit` is tested on the same clips, and lists them in the same way.
    flowdistill(folder, *fit, "--backbone", "none")
    fitted = pd.read_csv(folder / "run/fit/held_out.csv")
    assert list(fitted) == list(held_out)
    assert sorted(os.path.normpath(folder / "run/fit" / video) for video in fitted["video"]) == sorted(videos)

    # A copy of the project is up to date until its own table changes.
    copy = shutil.copytree(folder, folder.with_name(f"{folder.name}_copy"))
    assert "stale" not in flowdistill(copy, "results", "distill_mine", "--configfile", "run/distill.yaml")
    distill(copy, "run")
    assert weights_files(copy) == first
    assert f"{folder}/" not in (copy / "run/output/report/distill_mine.html").read_text()
    (copy / "clips.csv").write_text((copy / "clips.csv").read_text().replace(",one,", ",uno,"))
    assert "stale" in flowdistill(copy, "results", "run")

    elsewhere = folder / "elsewhere"
    elsewhere.mkdir()
    (folder / "run").rename(elsewhere / "run")
    for command in ("status run", "estimate run", "verify run", "provenance run/d3d", "data check run", "gc run --yes"):
        assert "stale" not in flowdistill(elsewhere, *command.split())

    # The earlier options still apply, so only the new rows are trained.
    assert "d3d_10" in distill(elsewhere, "run", "--distill-weight", "1,10", "--controls")
    second = weights_files(elsewhere)
    assert first.items() < second.items()
    assert set(second) - set(first) == {"d3d_distill_weight_10", "undistilled", "untrained_encoder"}

    flowdistill(elsewhere, "results", "run", "-o", "results.csv")
    assert pd.read_csv(elsewhere / "results.csv", index_col="name").loc["student", "ms_per_video"] > 0
    assert "LABELS" in flowdistill(elsewhere, "evaluate", "run", status=2)

    config = elsewhere / "run/distill.yaml"
    saved = config.read_text()
    distill(elsewhere, "run", "--seeds", "1", "--dry-run")
    preview = distill(elsewhere, "run", "--epochs", "50", "--lr", "0.003", "--batch-size", "4", "--dry-run")
    rows = [line for line in preview.splitlines() if "recipe.epochs" in line]
    assert rows and max(map(len, rows)) <= 120
    assert config.read_text() == saved

    # Only the new manifest shows that one class is left. Changing the option back trains nothing.
    key = "datasets.mine.filter.largest_classes"
    assert key in distill(elsewhere, "run", "--set", f"{key}=1", status=1)
    distill(elsewhere, "run", "--set", f"{key}=null")
    assert weights_files(elsewhere) == second
    assert "stale" not in flowdistill(elsewhere, "status", "run")

    config.write_text(saved + "experiments: {distill_mine_teacher: {overrides: {dropout: 0.1}}}\n")
    assert "stale" in flowdistill(folder, "predict", "elsewhere/run", videos[0])
    assert "stale" not in flowdistill(folder, "predict", "elsewhere/run/baseline", videos[0])

    video = Path(videos[0]).rename(folder / "new.mp4")
    shutil.rmtree(folder / "clips")
    (folder / "clips.csv").unlink()
    flowdistill(folder, "predict", "elsewhere/run", str(video))
    assert "-o run" in distill(elsewhere, "run", status=2)


def test_the_suggested_fit_is_tested_on_the_same_segments_and_labels(folder: Path) -> None:
    table = pd.read_csv(folder / "clips.csv")[["path", "label", "subset"]]
    early = table.assign(start=0.0, end=0.32)
    late = table.assign(start=0.32, end=0.64, label=table["label"] + "|late")
    segments = pd.concat([early, late])
    segments.to_csv(folder / "clips.csv", index=False)

    multi_label = "--set=distillations.mine.objective.multi_label=true"
    text = distill(folder, "clips.csv", "-o", "run", "--epochs", "1", "--device", "cpu", multi_label)
    (fit,) = [shlex.split(line)[1:] for line in text.splitlines() if line.startswith("  flowdistill fit")]
    flowdistill(folder, *fit, "--backbone", "none")

    def clips(table: pd.DataFrame, start: Path) -> set[tuple]:
        videos = [os.path.normpath(start / video) for video in table["video"]]
        labels = [frozenset(label.split("|")) for label in table["label"]]
        return set(zip(videos, table["start"], table["end"], labels, strict=True))

    expected = clips(segments.query("subset == 'test'").rename(columns={"path": "video"}), folder)
    for run in (folder / "run", folder / "run/fit"):
        assert clips(pd.read_csv(run / "held_out.csv"), run) == expected


def test_only_options_that_pass_validation_are_saved(folder: Path) -> None:
    torch.save(torchvision.models.video.r2plus1d_18().state_dict(), folder / "kinetics.pth")
    words = ["clips", "-o", "run", "--preset", "small"]
    assert "--model torchvision/r2plus1d_18" in distill(folder, *words, "--init-from", "kinetics.pth", status=2)
    assert "--device cpu" in distill(folder, *words, "--device", "cuda", status=1, CUDA_VISIBLE_DEVICES="")
    text = (folder / "run/distill.yaml").read_text()
    assert "kinetics" not in text and "cuda" in text


def test_a_checkpoint_file_is_fine_tuned_as_a_trial_on_a_gpu(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint = torchvision.models.video.r2plus1d_18().state_dict()
    torch.save(checkpoint, folder / "kinetics.pth")
    pretend_gpus(folder, monkeypatch, "0, GPU-a")

    # The simulated GPU computes on the CPU, and interprets TV-L1's kernels, which other tests cover.
    smaller = ["motion=farneback", "protocols=[one_clip]", "overrides.sampling.num_frames=4"]
    smaller.append("model.name=torchvision/r2plus1d_18")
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
