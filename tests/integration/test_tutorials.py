"""Run the `fit` tutorials as written on real videos, and check their outputs."""

import json
import os
import re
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
from surroundings import require

from flowdistill import FitResult, load_model
from flowdistill.__main__ import main
from flowdistill.fitting.run_folder import open_run

pytestmark = [pytest.mark.slow, pytest.mark.media, pytest.mark.timeout(1500)]

FLOWDISTILL = """#!/bin/bash -e
exec {python} -m flowdistill "$@"
"""


def follow(name: str, folder: Path) -> dict:
    """Run a tutorial's blocks in a folder, and return the results of `fit`."""
    (folder / "bin").mkdir()
    (folder / "bin/flowdistill").write_text(FLOWDISTILL.format(python=forkserver.python()))
    (folder / "bin/flowdistill").chmod(0o755)
    environment = {"PATH": f"{folder / 'bin'}:{os.environ['PATH']}", "PYTHONPATH": os.pathsep.join(sys.path)}
    for block in (block for block in blocks(REPOSITORY / "docs" / name) if block.reason is None):
        command = ["bash", "-ec"] if block.language == "sh" else [sys.executable, "-c"]
        done = subprocess.run([*command, block.text], cwd=folder, env=os.environ | environment, capture_output=True)
        assert done.returncode == 0, f"{block}\n{done.stdout[-3000:].decode()}{done.stderr[-3000:].decode()}"
    return json.loads(FitResult.load(folder / "run").weights.with_name("results.json").read_text())


def test_the_clips_tutorial_works(media: Path, tmp_path: Path) -> None:
    for label in ("brush_hair", "golf"):
        (tmp_path / "clips" / label).mkdir(parents=True)
        for path in sorted((media / "jhmdb/videos" / label).glob("*.mp4"))[::6][:6]:
            shutil.copy(path, tmp_path / "clips" / label)
        (tmp_path / "new_clips" / label).mkdir(parents=True)
        shutil.copy(max((media / "jhmdb/videos" / label).glob("*.mp4")), tmp_path / "new_clips" / label)
    shutil.copy(path, tmp_path / "new.mp4")
    assert follow("fit.md", tmp_path)["models"]["appearance + motion"]["top1"] > 0.9
    assert len(pd.read_csv(tmp_path / "scores/evaluation.csv")) == 2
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
    results = follow("timelines.md", folder)
    assert results["num_evaluated"] == 23
    return folder


@pytest.mark.events
def test_recordings_are_not_divided_and_every_frame_gets_probabilities(recordings: Path) -> None:
    manifest = pd.read_parquet(open_run(recordings / "run").manifest / "manifest.parquet")
    assert (manifest.filter(like="subset_").groupby(manifest["group"]).nunique() == 1).all(axis=None)
    with av.open(recordings / "long.mp4") as video:
        num_frames = sum(1 for _ in video.decode(video=0))
    frames, events = (pd.read_csv(recordings / name) for name in ("frames.csv", "predicted.csv"))
    assert len(frames) == num_frames
    assert list(events) == ["path", "label", "start", "end", "score", "unfamiliar"]
    config = load_model(recordings / "run").config
    for label, threshold in zip(config.classes, config.thresholds, strict=True):
        inside = sum(
            frames["second"].between(row.start, row.end, "left") for row in events.itertuples() if row.label == label
        )
        is_clear = (frames[label] - threshold).abs() > 1e-4
        assert label == "background" or ((frames[label] >= threshold) == inside)[is_clear].all()
    width = sum({"activity": 266, "change": 80, "motion": 6528}[feature.encoder] for feature in config.features)
    assert np.load(recordings / "features/long.npy").shape == (-(-num_frames // 8), width)


@pytest.mark.events
def test_finished_features_are_reused_and_different_settings_are_never_mixed(
    recordings: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(recordings)
    before, command = Path("features/long.npy").stat(), ["features", "run", "long.mp4", "--stride", "8", "-o"]
    assert main([*command, "features"]) == 0 and Path("features/long.npy").stat().st_mtime_ns == before.st_mtime_ns
    assert main([*command, "features", "--window", "3"]) == 2
    Path("other").mkdir()
    # Uncompressed recordings of equal length have equal sizes.
    Path("other/long.mp4").write_bytes(Path("long.mp4").read_bytes()[::-1])
    os.utime("other/long.mp4", (0, 0))
    assert main(["features", "run", "other/long.mp4", "--stride", "8", "-o", "features"]) == 1
    assert main([*command, "transposed", "--layout", "ms-tcn"]) == 0
    np.testing.assert_allclose(np.load("transposed/long.npy").T, np.load("features/long.npy"), atol=1e-4)


@pytest.mark.parametrize(
    "words",
    [
        "predict run long.mp4",
        "predict run long.mp4 --timeline -o events.csv",
        "predict run long.mp4 --timeline -o a.csv --probabilities videos/../a.csv",
        "predict run long.mp4 --timeline -o long.mp4",
    ],
)
@pytest.mark.events
def test_misuse_is_refused_and_keeps_the_labels(recordings: Path, monkeypatch: pytest.MonkeyPatch, words: str) -> None:
    monkeypatch.chdir(recordings)
    assert main(words.split()) == 2 and Path("events.csv").read_text().startswith("path,")


@pytest.mark.events
def test_a_timm_backbone_gives_features(recordings: Path, tmp_path: Path) -> None:
    command = ["features", "timm/resnet18.a1_in1k", "-o", str(tmp_path)]
    # A run without results does not lock the folder to its settings.
    assert main([*command, "missing.mp4"]) == 1
    assert main([*command, str(recordings / "long.mp4"), "--stride", "1000"]) == 0
    assert np.load(tmp_path / "long.npy").shape == (1, 512 + 128)


CLICK = """<script>
const player = document.querySelector("video");
const firstRow = document.querySelector(".timeline svg");
const click = () => {
  const box = firstRow.getBoundingClientRect();
  firstRow.dispatchEvent(new MouseEvent("click", {clientX: box.left + 0.75 * box.width}));
  document.title = `position ${player.currentTime / player.duration}`;
};
player.readyState ? click() : player.addEventListener("loadedmetadata", click);
</script>"""


@pytest.mark.events
def test_a_click_in_the_timeline_seeks(recordings: Path) -> None:
    require("chromium")
    page = recordings / "clicked.html"
    page.write_text((recordings / "timeline.html").read_text("utf-8") + CLICK, "utf-8")

    options = ["--headless", "--no-sandbox", "--virtual-time-budget=10000", "--dump-dom"]
    document = subprocess.check_output(["chromium", *options, page.as_uri()], encoding="utf-8")
    (position,) = re.findall(r"<title>position (.*?)</title>", document)
    assert float(position) == pytest.approx(0.75, abs=0.01)
