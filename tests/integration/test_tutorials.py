"""The tutorials on `fit` run as printed on real videos, with shortened trainings, and their outputs are right."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import av
import forkserver
import numpy as np
import pandas as pd
import pytest
from documents import REPOSITORY, blocks
from playwright.sync_api import sync_playwright
from tiny_backbones import tiny_backbone

from pipeline_lib import load_model
from pipeline_lib.__main__ import main

pytestmark = [pytest.mark.slow, pytest.mark.media, pytest.mark.timeout(1500)]

# Shortens the trainings of the config that `fit` writes.
FLOWDISTILL = """#!/bin/bash -e
if [ "$1" = fit ]; then {python} -m pipeline_lib "$@" --dry-run; echo "debug_scale: {scale}" >> run/config.yaml; fi
exec {python} -m pipeline_lib "$@"
"""


def follow(name: str, folder: Path, scale: float) -> dict:
    """Run a tutorial's blocks in a folder, and return the results of `fit`."""
    (folder / "bin").mkdir()
    (folder / "bin/flowdistill").write_text(FLOWDISTILL.format(python=forkserver.python(), scale=scale))
    (folder / "bin/flowdistill").chmod(0o755)
    environment = {"PATH": f"{folder / 'bin'}:{os.environ['PATH']}", "PYTHONPATH": os.pathsep.join(sys.path)}
    for block in (block for block in blocks(REPOSITORY / "docs" / name) if block.reason is None):
        command = ["bash", "-ec"] if block.language == "sh" else [sys.executable, "-c"]
        done = subprocess.run([*command, block.text], cwd=folder, env=os.environ | environment, capture_output=True)
        assert done.returncode == 0, f"{block}\n{done.stdout[-3000:].decode()}{done.stderr[-3000:].decode()}"
    return json.loads((folder / "run/output/fusions/model/results.json").read_text())


def test_own_clips(media: Path, tmp_path: Path) -> None:
    for label in ("brush_hair", "golf"):
        (tmp_path / "clips" / label).mkdir(parents=True)
        for path in sorted((media / "jhmdb/videos" / label).glob("*.mp4"))[::6][:6]:
            shutil.copy(path, tmp_path / "clips" / label)
    shutil.copy(path, tmp_path / "new.mp4")
    assert follow("fit.md", tmp_path, 0.2)["models"]["appearance + student"]["top1"] > 0.9
    best = pd.read_csv(tmp_path / "predictions.csv").query("rank == 1")
    assert list(best["label"]) == ["golf"] + ["brush_hair"] * 6 + ["golf"] * 6
    assert (tmp_path / "run/export/model.onnx").is_file()
    # Sliding windows also work without a temporal model.
    assert main(["predict", str(tmp_path / "run"), str(path), "--timeline", "-o", str(tmp_path / "events.csv")]) == 0
    assert list(pd.read_csv(tmp_path / "events.csv")["label"]) == ["golf"]


@pytest.fixture(scope="module")
def recordings(media: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("recordings")
    shutil.copytree(media / "falls", folder, dirs_exist_ok=True, copy_function=shutil.copyfile)
    shutil.copyfile(folder / "videos/subject2_fall_12.mp4", folder / "long.mp4")
    results = follow("timelines.md", folder, 0.25)
    assert results["num_evaluated"] == 23 and set(results["models"]) == {"student", "sliding windows"}
    return folder


def test_recordings_are_not_divided_and_every_frame_gets_probabilities(recordings: Path) -> None:
    manifest = pd.read_parquet(recordings / "run/output/manifests/videos/manifest.parquet")
    assert (manifest.filter(like="subset_").groupby(manifest["group"]).nunique() == 1).all(axis=None)
    with av.open(recordings / "long.mp4") as video:
        num_frames = sum(1 for _ in video.decode(video=0))
    frames, events = (pd.read_csv(recordings / name) for name in ("frames.csv", "predicted.csv"))
    assert len(frames) == num_frames and list(events) == ["video", "label", "start", "end", "score"]
    config = load_model(recordings / "run").config
    for label, threshold in zip(config.classes, config.thresholds, strict=True):
        inside = sum(
            frames["second"].between(row.start, row.end, "left") for row in events.itertuples() if row.label == label
        )
        is_clear = (frames[label] - threshold).abs() > 1e-4
        assert label == "background" or ((frames[label] >= threshold) == inside)[is_clear].all()
    assert np.load(recordings / "features/long.npy").shape == (-(-num_frames // 8), 128 + 128)


def test_features_are_finished_once_and_never_mixed(recordings: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(recordings)
    before, command = Path("features/long.npy").stat(), ["features", "run", "long.mp4", "--stride", "8", "-o"]
    assert main([*command, "features"]) == 0 and Path("features/long.npy").stat().st_mtime_ns == before.st_mtime_ns
    assert main([*command, "features", "--flow", "none"]) == 2
    Path("other").mkdir()
    # Uncompressed recordings of equal length have equal sizes.
    Path("other/long.mp4").write_bytes(Path("long.mp4").read_bytes()[::-1])
    os.utime("other/long.mp4", (0, 0))
    assert main(["features", "run", "other/long.mp4", "--stride", "8", "-o", "features"]) == 1
    assert main([*command, "transposed", "--layout", "ms-tcn", "--flow", "none"]) == 0
    np.testing.assert_allclose(np.load("transposed/long.npy").T, np.load("features/long.npy")[:, :128], atol=1e-4)


@pytest.mark.parametrize(
    "words",
    [
        "predict run long.mp4",
        "predict run long.mp4 --timeline -o events.csv",
        "predict run long.mp4 --timeline -o a.csv --probabilities videos/../a.csv",
        "export run",
        "features copy.safetensors long.mp4 -o copied",
    ],
)
def test_misuse_is_refused_and_keeps_the_labels(recordings: Path, monkeypatch: pytest.MonkeyPatch, words: str) -> None:
    monkeypatch.chdir(recordings)
    shutil.copyfile("run/output/fusions/model/model.safetensors", "copy.safetensors")
    assert main(words.split()) == 2 and Path("events.csv").read_text().startswith("path,")


def test_a_timm_backbone_gives_features(recordings: Path, tmp_path: Path) -> None:
    command = ["features", "timm/resnet18.a1_in1k", "-o", str(tmp_path)]
    # A run without any result does not claim the folder for its settings.
    assert main([*command, "missing.mp4"]) == 1
    assert main([*command, str(recordings / "long.mp4"), "--stride", "1000"]) == 0
    assert np.load(tmp_path / "long.npy").shape == (1, 512 + 128)


def test_new_overlaps_need_a_new_config_and_the_old_one_is_kept(media: Path, tmp_path: Path) -> None:
    first, second = sorted(media.glob("falls/videos/*.mp4"))[:2]
    events, run = tmp_path / "events.csv", tmp_path / "run"
    events.write_text(f"path,label,start,end\n{first},walk,0,1\n{second},walk,0,1\n")
    command = ["fit", str(events), "-o", str(run), "--backbone", "none", "--folds", "2", "--dry-run"]
    assert main(command) == 0
    events.write_text(f"{events.read_text()}{first},talk,0.5,1.5\n")
    (run / "config.yaml").write_text(edited := (run / "config.yaml").read_text() + "# An edit.\n")
    assert main(command) == 2
    assert main([*command, "--force"]) == 0
    assert "multi_label: true" in (run / "config.yaml").read_text() and (run / "config.1.yaml").read_text() == edited


def test_a_click_in_the_ethogram_seeks(recordings: Path) -> None:
    if not (chromium := shutil.which("chromium")):
        pytest.skip("no `chromium` on PATH, and pip cannot install one: apt-get install chromium")
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=chromium).new_page()
        page.goto((recordings / "timeline.html").as_uri())
        page.wait_for_function("document.querySelector('video').readyState > 0")
        row = page.locator(".ethogram svg").first
        row.click(position={"x": 0.75 * row.bounding_box()["width"], "y": 5})
        assert page.eval_on_selector("video", "video => video.currentTime / video.duration") == pytest.approx(
            0.75, abs=0.01
        )


def test_several_labels_per_clip_get_a_probability_each(media: Path, tmp_path: Path) -> None:
    rng, rows = np.random.default_rng(0), ["path,label,group"]
    for number in range(24):
        labels = ["red" if number % 2 else "blue", *["night"] * (number // 2 % 2)]
        color = np.array([200, 60, 60] if number % 2 else [60, 60, 200]) / (4 if "night" in labels else 1)
        with av.open(tmp_path / f"{number}.mp4", "w") as video:
            stream = video.add_stream("libx264", 10, width=64, height=64)
            for image in (color * rng.uniform(0.8, 1.2, (10, 64, 64, 1))).astype(np.uint8):
                video.mux(stream.encode(av.VideoFrame.from_ndarray(image)))
            video.mux(stream.encode())
        rows.append(f"{number}.mp4,{'|'.join(labels)},{number // 4}")
    (tmp_path / "labels.csv").write_text("\n".join(rows))
    run, backbone = str(tmp_path / "run"), str(tiny_backbone("vit", tmp_path / "vit"))
    command = ["fit", str(tmp_path / "labels.csv"), "-o", run, "--backbone", backbone, "--folds", "2"]
    assert main([*command, "--dry-run"]) == 0
    with open(tmp_path / "run/config.yaml", "a") as config:
        config.write("debug_scale: 0.2\n")
    assert main(command) == 0
    assert json.loads(Path(run, "output/fusions/model/results.json").read_text())["models"]["appearance"]["map"] > 0.95
    videos = [str(tmp_path / name) for name in ("3.mp4", "0.mp4")]
    assert main(["predict", run, *videos, "-o", str(tmp_path / "out.csv")]) == 0
    table = pd.read_csv(tmp_path / "out.csv")
    assert table.groupby("video", sort=False)["label"].agg(set).tolist() == [{"red", "night"}, {"blue"}]
    assert table["probability"][:2].sum() > 1.2
    assert main(["predict", run, *videos, "-o", str(tmp_path / "labels.csv")]) == 2
