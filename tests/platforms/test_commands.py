"""Test the commands for a user's own videos as they are used on a Windows laptop. Most tests run on any platform."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urljoin

import cv2
import numpy as np
import pandas as pd
import psutil
import pytest
from desktop import (
    feature_files,
    has_exited,
    in_terminal,
    only_on_windows,
    open_in_excel,
    press_ctrl_c,
    wait_until,
)
from small_fit import CLASSES, square_frames, start_fit, write_clips, write_video
from tiny_backbones import tiny_backbone

import flowdistill
from flowdistill.__main__ import main
from flowdistill.fitting.features.embed import Embedder
from flowdistill.runs.options import read_options, write_options

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.filterwarnings("ignore::flowdistill.DataWarning"),
]

FLOWDISTILL = Path(sysconfig.get_path("scripts"), "flowdistill")
# These names contain spaces and non-ASCII characters, some of which are not in the code page cp1252.
PROJECT = "Käfig 1 鼠"
LABELS = {"fall": "fällt", "rise": "上がる"}
EVENTS = [(CLASSES[index % 2], start, start + 3) for index, start in enumerate(range(3, 27, 6))]


def run(*words: str | Path) -> None:
    assert main(list(map(str, words))) == 0


def write_recording(path: Path, seed: int) -> None:
    """Write 28 seconds of a texture whose middle part moves up or down during ``EVENTS``."""
    texture = cv2.resize(np.random.default_rng(seed).integers(0, 255, (12, 16, 3), dtype=np.uint8), (96, 72))
    speeds = np.zeros(15 * 28, int)
    for label, start, end in EVENTS:
        speeds[15 * start : 15 * end] = 2 if label == "fall" else -2
    frames = np.stack([texture] * len(speeds))
    for frame, shift in zip(frames, speeds.cumsum(), strict=True):
        frame[:, 30:60] = np.roll(texture[:, 30:60], shift, axis=0)
    write_video(path, frames)


@pytest.fixture(scope="module")
def fitted(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("fitted") / PROJECT
    write_clips(folder / "clips", range(4))
    for label, name in LABELS.items():
        (folder / "clips" / label).rename(folder / "clips" / name)
        write_video(folder / "new" / f"{name}.mp4", square_frames(label, 9))
    run("fit", folder / "clips", "-o", folder / "run", "--backbone", "none", "--cores", "1")
    return folder


@pytest.fixture
def project(fitted: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Copy a project with the folders ``clips``, ``run`` and ``new``, and make it the working directory."""
    monkeypatch.chdir(shutil.copytree(fitted, tmp_path / PROJECT))
    return tmp_path / PROJECT


@pytest.fixture
def other_drive(request: pytest.FixtureRequest) -> Iterator[Path]:
    """Create a folder in the clone. Under Wine and on GitHub's runners, ``tmp_path`` is on a different drive."""
    with tempfile.TemporaryDirectory(dir=request.config.cache.mkdir("drive")) as folder:
        yield Path(folder)


def test_predict_expands_patterns_and_lists_without_a_shell(project: Path) -> None:
    # This is what `dir -Name > list.txt` writes in Windows PowerShell.
    Path("list.txt").write_text("\n".join(str(project / "new" / f"{name}.mp4") for name in LABELS.values()), "utf-16")
    for videos in (Path("new/*.mp4"), "new", "list.txt"):
        run("predict", "run", videos, "--top", "1", "-o", "predictions.csv")
        table = pd.read_csv("predictions.csv")
        assert list(table["label"]) == [Path(video).stem for video in table["video"]] == list(LABELS.values())
    assert b"\r\r" not in Path("predictions.csv").read_bytes()
    assert not list(project.glob(".predictions*"))


def test_characters_outside_a_legacy_code_page_are_escaped(project: Path) -> None:
    environment = os.environ | {"PYTHONIOENCODING": "cp1252"}
    output = subprocess.check_output([FLOWDISTILL, "predict", "run", "new"], env=environment).decode("cp1252")
    assert "fällt" in output and r"\u4e0a" in output


def test_the_python_api_refits_while_a_model_is_loaded(project: Path) -> None:
    model = flowdistill.load_model("run")
    features = feature_files(project / "run")
    Path("clips", LABELS["rise"]).rename("clips/up")
    result = flowdistill.fit("run", cores=1)

    video = Path("new", f"{LABELS['rise']}.mp4")
    assert result.model.predict(video).topk(1)[0][0] == "up"
    assert model.predict(video.read_bytes()).topk(1)[0][0] == LABELS["rise"]
    assert feature_files(project / "run") == features


@only_on_windows
@pytest.mark.parametrize(
    ("command", "table"), [("predict run new -o out.csv", "out.csv"), ("fit run --folds 2", "run/held_out.csv")]
)
def test_an_output_that_is_open_in_excel_is_reported_and_left_unchanged(
    project: Path, capsys: pytest.CaptureFixture, command: str, table: str
) -> None:
    Path(table).write_bytes(b"old")
    report = Path("run/report.html").read_bytes()
    with open_in_excel(Path(table)):
        assert main(command.split()) == 2
    assert Path(table).name in capsys.readouterr().err.splitlines()[-1]
    assert Path(table).read_bytes() == b"old" and Path("run/report.html").read_bytes() == report

    run(*command.split())
    assert set(pd.read_csv(table)["label"]) == set(LABELS.values())


def test_a_copy_on_another_drive_is_refitted_with_its_own_clips(project: Path, other_drive: Path) -> None:
    copy = shutil.copytree(project, other_drive / PROJECT)
    (copy / "clips" / LABELS["rise"]).rename(copy / "clips/up")
    assert set(flowdistill.fit(copy / "run", cores=1).predictions["label"]) == {LABELS["fall"], "up"}
    assert feature_files(copy / "run").keys() == feature_files(project / "run").keys()


@pytest.mark.events
def test_fit_finds_recordings_that_were_moved_to_another_drive(tmp_path: Path, other_drive: Path) -> None:
    labels, output = tmp_path / PROJECT / "events.csv", tmp_path / PROJECT / "run"
    videos = [tmp_path / PROJECT / "videos" / name for name in ("a 鼠.mp4", "b.mp4")]
    for seed, video in enumerate(videos):
        write_video(video, square_frames("fall", seed))
    rows = [(str(video.relative_to(labels.parent)), LABELS["fall"], 0.2, 0.4) for video in videos]
    pd.DataFrame(rows, columns=["path", "label", "start", "end"]).to_csv(labels, index=False)
    start_fit(labels, output)
    archive = other_drive / "Archiv 鼠"
    shutil.move(videos[0].parent, archive / "videos")
    assert main(["fit", str(output), "--dry-run"]) == 2

    start_fit(output, videos=archive)
    run("fit", output, "--dry-run")
    (archive / "videos/b.mp4").rename(archive / "videos/renamed.mp4")
    assert main(["fit", str(output), "--dry-run"]) == 2


def test_a_changed_plugin_in_a_run_needs_approval(project: Path) -> None:
    plugin = project / "run" / "lab_plugin.py"
    plugin.write_text("VERSION = 1\n")
    options = read_options(project / "run").model_copy(update={"plugins": [plugin.as_posix()]})
    write_options(project / "run", options)

    refused = subprocess.run([FLOWDISTILL, "trust", "run"], stdin=subprocess.DEVNULL, capture_output=True, check=False)
    assert refused.returncode == 2 and b"Traceback" not in refused.stderr
    assert main(["fit", "run", "--dry-run"]) == 2

    run("trust", "run", "--yes")
    run("predict", "run", "new")
    plugin.write_text("VERSION = 2\n")
    assert main(["fit", "run", "--dry-run"]) == 2


def test_a_clip_model_with_a_backbone_can_be_exported(project: Path) -> None:
    tiny_backbone("xclip", project / "my backbone")
    run("fit", "run", "--backbone", project / "my backbone", "--cores", "1")
    # The export compares the outputs of ONNX Runtime with those of PyTorch.
    run("export", "run")

    assert list(Path("run/export").glob("*.onnx"))
    model = flowdistill.load_model("run/export/model.safetensors")
    for name in LABELS.values():
        assert model.predict(f"new/{name}.mp4").topk(1)[0][0] == name


@pytest.mark.events
def test_recordings_can_be_stored_on_two_drives(project: Path, other_drive: Path) -> None:
    videos = [other_drive / PROJECT / "a.mp4", other_drive / PROJECT / "b.mp4", project.parent / "more" / "c 鼠.mp4"]
    for seed, video in enumerate([*videos, other_drive / "new.mp4"]):
        write_recording(video, seed)
    rows = [(str(video), LABELS[label], start, end) for video in videos for label, start, end in EVENTS]
    pd.DataFrame(rows, columns=["path", "label", "start", "end"]).to_csv("events.csv", index=False)
    backbone = tiny_backbone("xclip", project / "my backbone")
    run("fit", "events.csv", "-o", "detector", "--backbone", backbone)

    outputs = [f"--output=out/found.{suffix}" for suffix in ("csv", "vtt", "html")]
    run("predict", "detector", other_drive / "*.mp4", "--timeline", *outputs)
    events = pd.read_csv("out/found.csv").query("label != 'background'")
    assert list(events["label"]) == [LABELS[label] for label, _, _ in EVENTS]
    np.testing.assert_allclose(events[["start", "end"]], [times for _, *times in EVENTS], atol=0.8)
    link = re.search(r"""[^"';]*new\.mp4""", Path("out/found.html").read_text("utf-8").partition("<video")[2])[0]
    assert urljoin((project / "out/found.html").as_uri(), link) == (other_drive / "new.mp4").as_uri()

    for table in ("out/found.csv", "detector/held_out.csv"):
        assert b"\r\r" not in Path(table).read_bytes()
    run("export", "detector", "-o", other_drive / "export")


def test_ctrl_c_stops_fit_and_its_workers_and_a_script_can_resume_it(project: Path) -> None:
    for label, name in LABELS.items():
        for seed in range(10, 10 + Embedder.min_work_per_process):
            write_video(project / "clips" / name / f"{label}{seed}x.mp4", square_frames(label, seed))
    num_files = len(feature_files(project / "run"))

    with in_terminal([FLOWDISTILL, "fit", "run", "--cores", "2"], project) as process:
        wait_until(lambda: len(feature_files(project / "run")) > num_files or process.poll() is not None)
        children = psutil.Process(process.pid).children(recursive=True)
        press_ctrl_c(process)
        output = process.communicate(timeout=300)[0]
        wait_until(lambda: all(map(has_exited, children)), 60)
    assert process.returncode != 0 and "Traceback" not in output, output

    finished = feature_files(project / "run")
    # The script has no main guard, and on Windows its output is in cp1252.
    Path("script.py").write_text("import flowdistill\nflowdistill.fit('run', verbose=True)\n")
    subprocess.run([sys.executable, "script.py"], stdout=subprocess.PIPE, check=True)
    assert len(flowdistill.FitResult.load("run").predictions) == len(list(project.glob("clips/*/*")))
    assert finished.items() <= feature_files(project / "run").items()


def test_flow_stops_with_ctrl_c_resumes_and_replaces_a_changed_video(tmp_path: Path) -> None:
    videos, output = tmp_path / PROJECT / "videos", tmp_path / PROJECT / "flow"
    write_recording(videos / LABELS["rise"] / "long 鼠.mp4", 0)
    folder = output / LABELS["rise"] / "long 鼠"

    with in_terminal([FLOWDISTILL, "flow", videos, "-o", output, "--frames", "--cores", "1"], tmp_path) as process:
        wait_until(lambda: any(output.rglob("flow_x_00010.jpg")) or process.poll() is not None)
        children = psutil.Process(process.pid).children(recursive=True)
        press_ctrl_c(process)
        text = process.communicate(timeout=300)[0]
        wait_until(lambda: all(map(has_exited, children)), 60)
    assert process.returncode != 0 and "Traceback" not in text and not folder.exists(), text

    run("flow", videos, "-o", output, "--frames")
    assert len(list(folder.glob("*.jpg"))) == 3 * 15 * 28 - 2
    # Windows can rename neither an open file nor onto an existing folder, and its shells do not expand patterns.
    write_video(videos / LABELS["rise"] / "long 鼠.mp4", square_frames("rise", 0))
    run("flow", videos / "*" / "*.mp4", "-o", output, "--class-folder", "--format", "npy", "--frames", "--overwrite")
    assert list(folder.parent.iterdir()) == [folder] and len(list(folder.glob("*.jpg"))) == 12
    vertical = np.load(folder / "flow.npy")[:, 1]
    assert vertical.shape == (11, 72, 96) and np.quantile(vertical, 0.01) == pytest.approx(-2, abs=0.5)
