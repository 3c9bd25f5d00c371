"""Distill videos of mixed shapes, rates and lengths, and compare the deployed models with their evaluation."""

import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from ffmpeg_command import ffmpeg
from model_card import run_script
from scipy.special import expit, softmax
from tiny_backbones import SIDE, tiny_backbone

from flowdistill import ClipDataset, load_model
from flowdistill.inference import requirements
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.tasks.classification.scores import ScoreFile

pytestmark = pytest.mark.slow

# The width, height, frame rate and seconds of the videos. Each class has one of each in both subsets.
FORMATS = [(128, 72, 25, 2), (72, 128, 59.94, 0.6), (160, 136, 12, 1.5), (64, 64, 30, 3)]
SETTINGS = {
    "small": {"overrides": {"steps": 60}},
    # A tiny X-CLIP, which takes four small frames, with a narrow I3D as its teacher.
    "hub": {
        "model": {"name": "hub"},
        "init_from": "random",
        "protocols": ["one_clip"],
        "overrides": {
            "steps": 12,
            "schedule": {"warmup_steps": 1, "lr": 0.01},
            "sampling": {"num_frames": 4, "crop": SIDE, "short_side": [SIDE, SIDE + 4]},
        },
        "motion_overrides": {"steps": 60},
    },
    "gpu": {
        "model": {"name": "r2plus1d_18", "options": {"width": 4}},
        "init_from": "random",
        "overrides": {
            "steps": 12,
            "global_batch_size": 2,
            "micro_batch_size": 2,
            "sampling": {"crop": 112, "short_side": [128, 160]},
            "schedule": {"warmup_steps": 1, "lr": 0.01},
        },
        "motion_overrides": {"steps": 60},
    },
}


@pytest.fixture(scope="module")
def bare_python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create an environment with only the packages that the script asks for."""
    folder = tmp_path_factory.mktemp("environment")
    packages = shlex.split(requirements.INSTALL_COMMAND)[2:]
    uv = [sys.executable, "-m", "uv"]
    subprocess.run([*uv, "venv", "--python", sys.executable, folder], check=True)
    subprocess.run([*uv, "pip", "install", "--python", folder, *packages], check=True)
    return folder / "bin/python"


def make_videos(folder: Path, multi_label: bool) -> None:
    rows = []
    for subset in ("train", "validation"):
        (folder / subset).mkdir()
        for label, y in {"up": "5+24*t", "down": "80-24*t"}.items():
            for number, (width, height, fps, seconds) in enumerate(FORMATS):
                shakes = multi_label and number % 2
                x = "20+6*sin(9*t)" if shakes else "20"
                path = f"{subset}/{len(rows):02d}.mp4"
                texture = f"life=s=32x32:r={fps}:seed={len(rows)}:ratio=0.5:rule=S012345678/B"
                filters = f"scale=224:224,crop={width}:{height}:{x}:{y},format=yuv420p"
                ffmpeg("-f", "lavfi", "-i", texture, "-t", seconds, "-vf", filters, folder / path)
                rows.append({"path": path, "label": f"{label}|shake" if shakes else label, "subset": subset})
    pd.DataFrame(rows).to_csv(folder / "clips.csv", index=False)


def distill(folder: Path, settings: dict) -> None:
    if settings.get("model", {}).get("name") == "hub":
        backbone = tiny_backbone("xclip", folder / "xclip", depth=4)
        settings = settings | {"model": {"name": "hub", "options": {"backbone": str(backbone)}}}
    options = [f"--set=distillations.mine.{key}={value}" for key, value in settings.items()]
    options.append("--set=distill_presets.gpu.model.options={depth_multiplier: 0.0625, min_depth: 4}")
    command = ["distill", "clips.csv", "-o", "run", "--set=datasets.mine.num_shards=1", *options, "--cores", "1"]
    done = subprocess.run([sys.executable, "-m", "flowdistill", *command], cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("variant", "protocol", "multi_label"),
    [("small", "twelve_views", False), ("hub", "one_clip", False), ("gpu", "ten_clips", True)],
)
def test_deployed_models_reproduce_their_evaluation(variant, protocol, multi_label, bare_python, tmp_path) -> None:
    make_videos(tmp_path, multi_label)
    preset = "small" if variant == "small" else "gpu"
    distill(tmp_path, SETTINGS[variant] | {"preset": preset, "objective": {"multi_label": multi_label}})
    layout = Layout(tmp_path / "run/output")
    videos = sorted(tmp_path.glob("validation/*.mp4"))

    def probabilities(logits: np.ndarray) -> np.ndarray:
        return (expit(logits) if multi_label else softmax(logits, axis=-1)).mean(axis=0)

    def evaluated(name: str, protocol: str) -> np.ndarray:
        scores = ScoreFile(layout.scores(f"distill_mine_{name}", 1, 0, protocol))
        return np.stack([probabilities(clips.logits) for clips in scores.clips(scores.ids)])

    def check_predict(name: str, protocol: str) -> None:
        model = load_model(f"distill_mine_{name}", layout.root)
        predicted = [model.predict(video).probabilities for video in videos]
        np.testing.assert_allclose(predicted, evaluated(name, protocol), atol=1e-4)

    for name in ("student", "two_stream"):
        check_predict(name, protocol)

    load_model("distill_mine_student", layout.root).export(tmp_path / "export", pytorch=False)
    rows = pd.DataFrame(run_script(tmp_path / "export", tmp_path / "validation", "--top=3", python=bare_python))
    exported = rows.pivot(index="video", columns="label", values="probability").astype(float)
    np.testing.assert_allclose(exported, evaluated("student", protocol), atol=1e-3)
    assert np.ptp(exported.to_numpy(), axis=0).max() > 0.02

    teacher = load_model("distill_mine_teacher", layout.root)
    item = ClipDataset.from_model(teacher, "validation")[0]
    for views in (item["views"], teacher.preprocess(videos[0])):
        np.testing.assert_allclose(
            probabilities(teacher.model(views).numpy()), evaluated("teacher", protocol)[0], atol=1e-4
        )
    shapes = {"small": (3, 8, 48, 48), "hub": (3, 4, SIDE, SIDE), "gpu": (3, 16, 112, 112)}
    assert ClipDataset.from_model(teacher)[0]["rgb"].shape == shapes[variant]

    if preset == "small" and not multi_label:
        weights = {path: path.stat().st_mtime_ns for path in layout.root.glob("experiments/*/*/*.safetensors")}
        for changed in ("one_clip", protocol):
            distill(tmp_path, {"protocols": [changed]})
            for name in ("student", "baseline"):
                check_predict(name, changed)
        assert all(path.stat().st_mtime_ns == time for path, time in weights.items())
