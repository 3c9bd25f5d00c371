"""Test the `flowdistill fit` loop on synthetic videos: train, predict, export, correct labels and add videos."""

import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import chdir
from pathlib import Path

import numpy as np
import pandas as pd
import psutil
import pytest
from model_card import run_script
from sklearn.linear_model import RidgeClassifier
from small_fit import CLASSES, flowdistill, square_frames, start_fit, write_clips, write_video
from tiny_backbones import tiny_backbone

from flowdistill import FitResult, RunFeatures, fit, load_model
from flowdistill.__main__ import main
from flowdistill.runs.options import read_options

FIT = ("fit", "my clips", "-o", "my run", "--backbone", "none")
POOL_SCRIPT = """
import signal
import flowdistill
from flowdistill.fitting.features import extract

signal.signal(signal.SIGINT, signal.default_int_handler)
extract.Embedder.min_work_per_process = 1
extract.Embedder.embed = None  # This process must not compute any features itself.
"""


@pytest.fixture(scope="module")
def fitted(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("fit")
    write_clips(folder / "my clips", range(6))
    write_clips(folder / "new", range(6, 8))
    with chdir(folder):
        assert main(FIT) == 0
    return folder


@pytest.fixture
def copied(fitted: Path, tmp_path: Path) -> Path:
    shutil.copytree(fitted, tmp_path, dirs_exist_ok=True, symlinks=True)
    return tmp_path


def test_motion_alone_distinguishes_rising_from_falling(fitted: Path) -> None:
    held_out = pd.read_csv(fitted / "my run/held_out.csv")
    clips = [f"../{path.relative_to(fitted).as_posix()}" for path in fitted.glob("my clips/*/*.mp4")]
    assert sorted(held_out["video"]) == sorted(clips)
    assert list(held_out["label"]) == [Path(video).parent.name for video in held_out["video"]]
    assert list(held_out["prediction"]) == list(held_out["label"])
    probabilities = held_out[[f"probability_{name}" for name in CLASSES]].to_numpy()
    assert list(np.take(CLASSES, probabilities.argmax(axis=1))) == list(held_out["label"])
    assert "flowdistill export &#39;my run&#39;" in (fitted / "my run/report.html").read_text()


def test_noise_is_unfamiliar_but_a_training_clip_is_not(fitted: Path) -> None:
    model = load_model(fitted / "my run")
    noise = np.random.default_rng(0).integers(0, 256, (12, 72, 96, 3), np.uint8)
    assert model.predict(noise, fps=15).unfamiliar
    assert not model.predict(fitted / "my clips/rise/rise00x.mp4").unfamiliar


def test_a_refit_shows_the_checks_and_data_check_explains_a_broken_clip(
    copied: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(copied)
    Path("my clips/fall/fall00x.mp4").write_bytes(b"")
    assert main(["fit", "my run"]) == 0
    assert "11 videos in " in capsys.readouterr().out

    assert main(["data", "check", "my run", "--reason", "empty"]) == 0
    assert "fall00x.mp4" in capsys.readouterr().out
    assert main(["data", "check", "my clips"]) == 2
    assert "summary.json" not in capsys.readouterr().err


def predict_new_videos() -> pd.DataFrame:
    assert main(["predict", "my run", "new", "--top", "1", "-o", "predictions.csv"]) == 0
    return pd.read_csv("predictions.csv")


def test_predict_labels_new_videos(fitted: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(fitted)
    assert list(predict_new_videos()["label"]) == ["fall", "fall", "rise", "rise"]


@pytest.mark.slow
def test_predict_and_the_export_agree_on_new_videos(fitted: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(fitted)
    predictions = predict_new_videos()

    assert main(["export", "my run"]) == 0
    results = run_script(Path("my run/export"), *predictions["video"], "--top=1")
    assert [result["label"] for result in results] == list(predictions["label"])
    assert [float(result["probability"]) for result in results] == pytest.approx(predictions["probability"], abs=0.05)


@pytest.mark.slow
def test_a_second_export_gives_the_same_files_without_loading_the_encoders(
    copied: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(copied)
    assert main(["export", "my run"]) == 0

    again = load_model("my run")
    again.export("again")
    assert "encoders" not in vars(again.model)
    for name in ("model.onnx", "README.md"):
        assert Path("again", name).read_bytes() == Path("my run/export", name).read_bytes()


@pytest.mark.slow
def test_a_running_or_killed_refit_keeps_the_current_model(copied: Path) -> None:
    run = copied / "my run"
    before = (run / "model.safetensors").read_bytes()
    (copied / "my clips/fall").rename(copied / "my clips/drop")

    command = [sys.executable, "-m", "flowdistill", *FIT]
    with subprocess.Popen(command, cwd=copied, stderr=subprocess.PIPE, text=True, start_new_session=True) as refit:
        assert any("Training" in line for line in refit.stderr)
        os.killpg(refit.pid, signal.SIGKILL)
    assert (run / "model.safetensors").read_bytes() == before
    assert load_model(run).predict(copied / "my clips/drop/fall03x.mp4").topk(1)[0][0] == "fall"

    assert fit(run).model.classes == ("drop", "rise")


@pytest.mark.slow
def test_two_frames_per_clip_suffice(tmp_path: Path) -> None:
    for label, seed in itertools.product(CLASSES, range(6)):
        write_video(tmp_path / f"clips/{label}/{label}{seed}x.mp4", square_frames(label, seed)[4:6])

    result = fit(tmp_path / "clips", tmp_path / "run", backbone="none")
    assert len(result.predictions) == 12
    assert result.metrics["top1"] > 0.9


@pytest.mark.slow
def test_worker_processes_give_the_same_model_from_a_script_without_a_main_guard(fitted: Path, copied: Path) -> None:
    run = copied / "my run"
    shutil.rmtree(run / "cache")
    (copied / "script.py").write_text(f"{POOL_SCRIPT}flowdistill.fit('my run', cores=2)")
    subprocess.run([sys.executable, "script.py"], cwd=copied, check=True)
    assert (run / "model.safetensors").read_bytes() == (fitted / "my run/model.safetensors").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGKILL], ids=["ctrl_c", "kill"])
def test_a_stopped_pool_leaves_no_worker_and_resumes(copied: Path, stop: signal.Signals) -> None:
    def stored() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in run.glob("cache/features/*/*.npz")}

    run = copied / "my run"
    shutil.rmtree(run / "cache")
    with psutil.Popen(
        [sys.executable, "-c", f"{POOL_SCRIPT}flowdistill.fit('my run', cores=2)"], cwd=copied
    ) as process:
        while not stored():
            assert process.poll() is None
            time.sleep(0.02)
        workers = process.children(recursive=True)
        process.send_signal(stop)
    _, alive = psutil.wait_procs(workers, timeout=10)
    assert all(worker.status() == psutil.STATUS_ZOMBIE for worker in alive)

    finished = stored()
    before = (run / "model.safetensors").read_bytes()
    assert fit(run).weights.read_bytes() == before
    assert finished.items() < stored().items()


@pytest.mark.slow
def test_several_labels_per_clip_need_both_branches(tmp_path: Path) -> None:
    rows = ["path,label"]
    for seed in range(28):
        direction = CLASSES[seed % 2]
        frames = square_frames(direction, seed)
        labels = [direction]
        if seed // 2 % 2:
            frames[..., 1:] //= 3
            labels.append("red")
        write_video(tmp_path / f"{seed}x.mp4", frames)
        rows.append(f"{seed}x.mp4,{'|'.join(labels)}")
    (tmp_path / "labels.csv").write_text("\n".join(rows[:25]))
    flowdistill(tmp_path, "fit", "labels.csv", "-o", "run", "--backbone", tiny_backbone("vit", tmp_path / "vit"))
    results = json.loads((tmp_path / "run/results.json").read_text())
    assert results["models"]["appearance + motion"]["map"] > 0.95
    flowdistill(tmp_path, "predict", "run", "27x.mp4", "24x.mp4", "-o", "out.csv")
    table = pd.read_csv(tmp_path / "out.csv")
    assert table.groupby("video", sort=False)["label"].agg(set).tolist() == [{"red", "rise"}, {"fall"}]
    assert main(["predict", str(tmp_path / "run"), str(tmp_path / "0x.mp4"), "-o", str(tmp_path / "labels.csv")]) == 2


def test_a_run_is_refitted_with_its_stored_options(fitted: Path) -> None:
    before = (fitted / "my run/model.safetensors").read_bytes()
    result = fit(fitted / "my run")
    assert result.metrics["top1"] == 1 and len(result.predictions) == 12
    assert result.weights.read_bytes() == before


@pytest.mark.slow
def test_a_run_on_a_dataframe_can_be_moved_and_keeps_integer_classes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_clips(Path("clips"), range(4))
    labels = pd.DataFrame({"path": sorted(Path("clips").glob("*/*.mp4")), "label": [0, 0, 0, 0, 1, 1, 1, None]})
    start_fit(labels, "run", backbone="none", classes=np.arange(2))

    Path("run").rename("moved")
    assert fit("moved").model.classes == ("0", "1")


@pytest.mark.slow
def test_a_refit_warns_of_a_stale_export_and_gc_keeps_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_clips(Path("clips"), range(4))
    videos = sorted(Path("clips").glob("*/*.mp4"))
    labels = pd.DataFrame({"path": videos, "label": [video.parent.name for video in videos]})
    first = fit(labels, "run", backbone="none").model
    first.export("elsewhere", onnx=False)

    labels.assign(path=[video.absolute() for video in videos], label=labels["label"].str.upper()).to_csv(
        read_options(Path("run")).labels, index=False
    )
    printed = flowdistill(tmp_path, "fit", "run")
    assert "flowdistill export run -o elsewhere" in printed
    assert set(FitResult.load("run").predictions["label"]) == {"FALL", "RISE"}
    assert first.predict(videos[0]).topk(1)[0][0] == "fall"

    features = next(Path("run/cache/features").glob("*/*.npz"))
    unused, foreign = features.with_stem("0" * 32), features.with_name("my_features.npz")
    for path in (unused, foreign):
        shutil.copy(features, path)
    assert main(["gc", "run", "--yes"]) == 0
    assert foreign.exists() and not unused.exists()
    assert len(RunFeatures("run")["motion.plain"]) == 8


def test_stored_features_are_in_the_order_of_their_labels(fitted: Path) -> None:
    features = RunFeatures(fitted / "my run")
    labels = list(features.samples["label"])
    assert labels == [Path(video).parent.name for video in features.samples["video"]]
    inputs = features["motion.plain"]
    assert RidgeClassifier().fit(inputs[::2], labels[::2]).score(inputs[1::2], labels[1::2]) == 1


def test_features_over_time_match_the_clip_that_each_window_shows(fitted: Path, tmp_path: Path) -> None:
    clips = [square_frames(label, 0) for label in CLASSES]
    video = write_video(tmp_path / "joined.mp4", np.concatenate(clips))
    command = ["features", str(fitted / "my run"), str(video), "--stride", "12", "-o", str(tmp_path / "out")]
    assert main(command) == 0

    model = load_model(fitted / "my run")
    expected = [model.features(write_video(tmp_path / "clip.mp4", clip)).numpy() for clip in clips]
    np.testing.assert_allclose(np.load(tmp_path / "out/joined.npy"), expected, atol=1e-3)
    # Features of another window length must not be mixed with these.
    assert main([*command, "--window", "0.4"]) == 2
