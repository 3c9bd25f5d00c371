"""`flowdistill fit`, `predict` and `export` on real videos, through real Snakemake."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import forkserver
import numpy as np
import pandas as pd
import pytest
import yaml
from tiny_backbones import tiny_backbone

from pipeline_lib import load_model
from pipeline_lib.__main__ import main
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.models.io import load_weights

pytestmark = [pytest.mark.slow, pytest.mark.media, pytest.mark.timeout(1500)]


def flowdistill(folder: Path, *words: str) -> str:
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    command = [forkserver.python(), "-m", "pipeline_lib", *words]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout + done.stderr


def fit(folder: Path) -> str:
    return flowdistill(folder, "fit", "my videos", "-o", "my run", "--backbone", "vit")


@pytest.fixture(scope="module")
def fitted(media: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Fit three rodent behaviors with a test folder, unlabeled videos and short trainings."""
    folder, table = tmp_path_factory.mktemp("fit"), pd.read_csv(media / "rodents" / "rodents.csv")
    for label in ("grooming", "head_raising", "wall_supported_rearing"):
        paths = table[(table["label"] == label) & (table["group"] != "unnamed")]["path"][::3][:15]
        for subset, path in zip([f"train/{label}"] * 10 + [f"test/{label}"] * 4 + ["unlabeled"], paths, strict=True):
            (folder / "my videos" / subset).mkdir(parents=True, exist_ok=True)
            shutil.copy(media / "rodents" / path, folder / "my videos" / subset)
    tiny_backbone("vit", folder / "vit")
    flowdistill(folder, "fit", "my videos", "-o", "my run", "--backbone", "vit", "--dry-run")
    path = folder / "my run" / "config.yaml"
    header, config = path.read_text().partition("\n")[0], yaml.safe_load(path.read_text())
    config["recipes"]["frame_pairs"] |= {"epochs": 16, "global_batch_size": 8}
    config["recipes"]["frame_pairs"]["schedule"]["warmup_epochs"] = 1
    for name in ("stem", "student", "baseline"):
        config["experiments"][name]["overrides"] |= {"epochs": 8, "schedule": {"lr": 0.005}}
    path.write_text(f"{header}\n{yaml.safe_dump(config)}")
    fit(folder)
    return folder


def results(fitted: Path) -> dict:
    return json.loads((fitted / "my run/output/fusions/model/results.json").read_text())


def test_the_test_folder_is_evaluated_and_never_trained_on(fitted: Path) -> None:
    result = results(fitted)
    assert (result["held_out"], result["num_train"], len(result["models"])) == ("test", 30, 6)
    assert len(result["videos"]["id"]) == 12 and all(id.startswith("test/") for id in result["videos"]["id"])
    manifest = pd.read_parquet(fitted / "my run/output/manifests/videos/manifest.parquet").set_index("id")
    assert not (manifest.loc[result["videos"]["id"]].filter(like="subset_") == "train").any(axis=None)
    assert result["models"]["appearance + student"]["top1"] > 0.5


def test_phase_one_keeps_the_teachers_upper_layers_and_reads_unlabeled_videos(fitted: Path) -> None:
    experiments = fitted / "my run/output/experiments"
    teacher, stem = (load_weights(experiments / name / "4-0/weights.safetensors")[0] for name in ("teacher", "stem"))
    upper = [name for name in teacher if name.startswith(("stages.block", "head."))]
    assert upper and all(teacher[name].equal(stem[name]) for name in upper)
    steps = read_metadata(experiments / "stem/4-0/weights.safetensors")["specification"]["recipe"]["steps"]
    assert steps == 33


def test_predict_and_onnx_give_the_labels_of_the_evaluation(fitted: Path) -> None:
    import onnxruntime

    flowdistill(fitted, "predict", "my run", "my videos/test", "--top", "1", "-o", "predictions.csv")
    flowdistill(fitted, "export", "my run")
    table, videos = pd.read_csv(fitted / "predictions.csv"), results(fitted)["videos"]
    assert list(table) == ["video", "rank", "label", "probability"]
    assert list(table["label"]) == videos["appearance + student"]
    assert sorted(path.name for path in (fitted / "my run/export").iterdir()) == ["README.md", "model.onnx"]
    predictor, session = (
        load_model(fitted / "my run"),
        onnxruntime.InferenceSession(fitted / "my run/export/model.onnx"),
    )
    for video, label, probability in table[["video", "label", "probability"]].to_numpy():
        (probabilities,) = session.run(None, predictor.inputs(fitted / video))
        assert predictor.classes[np.argmax(probabilities)] == label
        assert probabilities.max() == pytest.approx(probability, abs=1e-4)
    branches = {"appearance": "appearance", "student": "motion"}
    used = [branches[name] for name, weight in results(fitted)["weights"].items() if weight]
    assert [node.name for node in session.get_inputs()] == used


@pytest.mark.parametrize(("num_frames", "fps", "warns"), [(16, 25, False), (2, 25, True), (16, 5, True)])
def test_too_few_or_too_slow_frames_get_a_warning(
    fitted: Path, num_frames: int, fps: int, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    load_model(fitted / "my run").predict(np.zeros((num_frames, 64, 64, 3), np.uint8), fps)
    assert ("unreliable" in caplog.text) == warns


def test_the_same_command_does_nothing_and_a_lost_model_comes_back_equal(fitted: Path) -> None:
    model = fitted / "my run/output/fusions/model/model.safetensors"
    before = model.read_bytes()
    assert "done " not in fit(fitted)
    model.unlink()
    assert fit(fitted).count("done ") == 1
    assert model.read_bytes() == before
    assert main(["verify", str(fitted / "my run/output")]) == 0


def test_other_options_do_not_silently_resume(fitted: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["fit", str(fitted / "my videos"), "-o", str(fitted / "my run"), "--backbone", "none"]) == 2
    assert "--force" in capsys.readouterr().err
    assert main(["predict", str(fitted / "my run"), str(fitted / "my videos"), "--clips", "3"]) == 2
    assert "--clips" in capsys.readouterr().err


def test_predict_and_export_replace_no_file_of_the_user(fitted: Path, tmp_path: Path) -> None:
    for name in ("earlier.csv", "README.md", "model.onnx"):
        (tmp_path / name).write_text("mine")
    assert main(["predict", str(fitted / "my run"), "typo.mp4", "-o", str(tmp_path / "earlier.csv")]) == 2
    assert main(["export", str(fitted / "my run"), "-o", str(tmp_path)]) == 2
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"] * 3
    (tmp_path / "README.md").unlink()
    assert main(["export", str(fitted / "my run"), "-o", str(tmp_path)]) == 2


def test_an_interrupted_prediction_keeps_the_earlier_file_and_its_own_rows(fitted: Path, tmp_path: Path) -> None:
    (tmp_path / "all.csv").write_text("mine")
    video = next((fitted / "my videos").rglob("*.mp4"))
    command = [
        sys.executable,
        "-m",
        "pipeline_lib",
        "predict",
        fitted / "my run",
        video,
        "typo.mp4",
        fitted / "my videos",
    ]
    with subprocess.Popen(
        [*command, "-o", tmp_path / "all.csv"],
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        # The message about the missing file shows that the first video is done.
        next(line for line in process.stderr if "typo.mp4" in line)
        process.send_signal(signal.SIGINT)
        process.communicate()
    assert process.returncode in (130, -signal.SIGINT) and (tmp_path / "all.csv").read_text() == "mine"
    assert pd.read_csv(tmp_path / "all.incomplete.csv")["video"][0] == str(video)
