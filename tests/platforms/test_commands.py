"""Test the commands for a user's own videos as they are used on a Windows laptop. Most tests run on any platform."""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urljoin
from urllib.request import ProxyHandler, Request, build_opener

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
    printed_url,
    wait_until,
)
from flowdistill.fitting.history import saved_models
from flowdistill.fitting.status import read_fit_status
from flowdistill.study.review.server import create_app
from flowdistill.study.review.session import Session
from small_fit import CLASSES, square_frames, write_clips, write_video
from study_files import coded_bouts, refit
from tiny_backbones import tiny_backbone

import flowdistill
from flowdistill.__main__ import main
from flowdistill.fitting.features.extract import MIN_WORK_PER_PROCESS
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


@only_on_windows
def test_no_label_is_lost_while_another_program_has_the_codings_open(project: Path) -> None:
    session = Session(project / "run")
    client = create_app(session, "token").test_client()
    edits = [{"action": "label", "video": video, "label": "跳ぶ"} for video in session.labels.videos]

    assert client.post("/token/edits", json=edits[:1]).status_code == 200
    assert client.post("/token/edits", json=[{"action": "label", "video": edits[1]["video"], "label": "x"}]).json
    saved = session.store.records
    with open_in_excel(project / "run/codings/study.json"):
        refused = client.post("/token/edits", json=[{"action": "rename", "label": "x", "name": "跳ぶ"}])
        assert refused.status_code == 423 and "study.json" in refused.text
        assert Session(project / "run").store.records == saved
    assert client.post("/token/edits", json=edits[1:2]).status_code == 200
    assert [record.labels for record in Session(project / "run").store.video_records] == [("跳ぶ",), ("跳ぶ",)]


def test_labels_are_exported_from_a_copy_on_another_drive(project: Path, other_drive: Path) -> None:
    copy = shutil.copytree(project, other_drive / PROJECT)
    exported = copy / "ラベル.csv"
    run("review", copy / "run", "-o", exported)
    run("resolve", "run")
    shutil.copy(exported, project)
    run("fit", "run", exported.name, "--dry-run")

    pd.read_csv(exported).assign(label="other").to_csv(project / exported.name, index=False)
    assert main(["fit", "run", exported.name, "--dry-run"]) == 2


def test_fit_finds_recordings_that_were_moved_to_another_drive(tmp_path: Path, other_drive: Path) -> None:
    labels, study = tmp_path / PROJECT / "events.csv", tmp_path / PROJECT / "run"
    videos = [tmp_path / PROJECT / "videos" / name for name in ("a 鼠.mp4", "b.mp4")]
    for seed, video in enumerate(videos):
        write_video(video, square_frames("fall", seed))
    rows = [(str(video.relative_to(labels.parent)), LABELS["fall"], 0.2, 0.4) for video in videos]
    pd.DataFrame(rows, columns=["path", "label", "start", "end"]).to_csv(labels, index=False)
    run("fit", labels, "-o", study, "--dry-run")
    archive = Path(shutil.move(videos[0].parent, other_drive / "Archiv 鼠"))
    (archive / "b.mp4").rename(archive / "renamed.mp4")
    original = labels.read_bytes()

    refit(run=study, videos=str(archive))
    assert coded_bouts(study) == {name: [(LABELS["fall"], 0.2, 0.4)] for name in ("a 鼠", "renamed")}

    write_video(archive / "renamed.mp4", square_frames("fall", 7))
    assert main(["fit", str(study), "--dry-run"]) == 2
    refit(run=study, accept=[str(archive / "renamed.mp4")])
    run("fit", study, "--dry-run")
    assert labels.read_bytes() == original


def test_a_changed_plugin_in_a_run_needs_approval(project: Path) -> None:
    plugin = project / "run" / "lab_plugin.py"
    plugin.write_text("VERSION = 1\n")
    options = read_options(project / "run").model_copy(update={"plugins": [plugin.as_posix()]})
    write_options(project / "run", options)

    refused = subprocess.run([FLOWDISTILL, "trust", "run"], stdin=subprocess.DEVNULL, capture_output=True, check=False)
    assert refused.returncode == 2 and b"Traceback" not in refused.stderr
    assert main(["fit", "run", "--dry-run"]) == 2

    run("trust", "run", "--yes")
    run("review", "run", "-o", "labels.csv")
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


def test_recordings_can_be_stored_on_two_drives(project: Path, other_drive: Path) -> None:
    videos = [other_drive / PROJECT / "a.mp4", other_drive / PROJECT / "b.mp4", project.parent / "more" / "c 鼠.mp4"]
    for seed, video in enumerate([*videos, other_drive / "new.mp4"]):
        write_recording(video, seed)
    rows = [(str(video), LABELS[label], start, end) for video in videos for label, start, end in EVENTS]
    pd.DataFrame(rows, columns=["path", "label", "start", "end"]).to_csv("events.csv", index=False)
    sheet = {"file": [*videos, other_drive / "new.mp4"], "subject": ["m1", "m2", "m3", "m4"]}
    pd.DataFrame(sheet).to_csv("sheet.csv", index=False)
    backbone = tiny_backbone("xclip", project / "my backbone")
    run("fit", "events.csv", "-o", "study", "--backbone", backbone, "--region", "all=0,0,96,72", "--sheet", "sheet.csv")

    outputs = [f"--output=out/found.{suffix}" for suffix in ("csv", "boris", "vtt", "html", "mp4")]
    run("predict", "study", other_drive / "*.mp4", "--timeline", *outputs, "--summary", "out/summary.csv")
    events = pd.read_csv("out/found.csv").query("label != 'background'")
    assert list(events["label"]) == [LABELS[label] for label, _, _ in EVENTS]
    np.testing.assert_allclose(events[["start", "end"]], [times for _, *times in EVENTS], atol=0.8)
    assert set(events["subject"]) == {"m4"}
    link = re.search(r"""[^"';]*new\.mp4""", Path("out/found.html").read_text("utf-8").partition("<video")[2])[0]
    assert urljoin((project / "out/found.html").as_uri(), link) == (other_drive / "new.mp4").as_uri()

    run("review", "study", "--results", "-o", "out/results.csv")
    for table in ("out/summary.csv", "out/results.csv"):
        assert set(pd.read_csv(table)["bouts"]) == {2}
        assert b"\r\r" not in Path(table).read_bytes()
    run("export", "study", "-o", other_drive / "export")


def test_ctrl_c_stops_fit_and_its_workers_and_a_script_can_resume_it(project: Path) -> None:
    for label, name in LABELS.items():
        for seed in range(10, 10 + MIN_WORK_PER_PROCESS["clips"]):
            write_video(project / "clips" / name / f"{label}{seed}x.mp4", square_frames(label, seed))
    num_files = len(feature_files(project / "run"))

    with in_terminal([FLOWDISTILL, "fit", "run", "--cores", "2"], project) as process:
        wait_until(lambda: len(feature_files(project / "run")) > num_files or process.poll() is not None)
        children = psutil.Process(process.pid).children(recursive=True)
        press_ctrl_c(process)
        output = process.communicate(timeout=300)[0]
        wait_until(lambda: all(map(has_exited, children)), 60)
    assert process.returncode != 0 and "Traceback" not in output, output
    assert read_fit_status(project / "run").phase == "interrupted", output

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

    with in_terminal([FLOWDISTILL, "flow", videos, "-o", output, "--frames", "--threads", "1"], tmp_path) as process:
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


def test_review_can_cancel_and_restart_training_and_exits_on_ctrl_c(project: Path) -> None:
    write_video(project / "clips" / LABELS["fall"] / "added.mp4", square_frames("fall", 10))
    with in_terminal([FLOWDISTILL, "review", "run", "--no-browser"], project) as server:
        url = printed_url(server)
        client = build_opener(ProxyHandler({}))

        def request(method: str, route: str) -> Any:
            with client.open(Request(url + route, method=method)) as response:
                return json.load(response)

        others = set(psutil.Process(server.pid).children(recursive=True))
        request("POST", "retrain")
        wait_until(lambda: request("GET", "retrain")["log"])
        fit_processes = set(psutil.Process(server.pid).children(recursive=True)) - others
        assert fit_processes and request("POST", "cancel")["phase"] == "interrupted"
        wait_until(lambda: all(map(has_exited, fit_processes)), 60)
        assert list(saved_models(project / "run")) == [1]

        request("POST", "retrain")
        wait_until(lambda: not request("GET", "retrain")["is_running"], 1200)
        assert list(saved_models(project / "run")) == [1, 2], request("GET", "retrain")["log"]

        press_ctrl_c(server)
        assert "Traceback" not in server.communicate(timeout=300)[0]
