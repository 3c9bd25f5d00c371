"""Fit, predict, stream and export an event model, on one partly annotated recording whose video starts late."""

import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pandas as pd
import pytest
from small_fit import flowdistill, write_video

from flowdistill import FitResult, load_model
from flowdistill.inference.video import open_stream
from pipeline_lib.video.ffmpeg import ffmpeg_executable

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

LATE = 2
EVENTS = [("rise" if index % 2 else "fall", start, start + 3) for index, start in enumerate(range(5, 85, 7))]
ANNOTATED_UNTIL = 74


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Fit on a texture that moves during ``EVENTS``, which are given in playback time."""
    folder = tmp_path_factory.mktemp("timelines")
    texture = cv2.resize(np.random.default_rng(0).integers(0, 255, (12, 16, 3), dtype=np.uint8), (96, 72))
    speeds = np.zeros(15 * 88, int)
    for label, start, end in EVENTS:
        speeds[15 * (start - LATE) : 15 * (end - LATE)] = -2 if label == "rise" else 2
    frames = np.stack([texture] * len(speeds))
    for frame, shift in zip(frames, speeds.cumsum(), strict=True):
        frame[:, 30:60] = np.roll(texture[:, 30:60], shift, axis=0)
    write_video(folder / "silent.mp4", frames)
    inputs = f"-v error -f lavfi -t 90 -i anullsrc=r=8000:cl=mono -itsoffset {LATE} -i silent.mp4 -c:v copy late.mp4"
    subprocess.run([ffmpeg_executable(), *inputs.split()], cwd=folder, check=True)
    rows = [*(event for event in EVENTS if event[2] < ANNOTATED_UNTIL), ("annotated", 0, ANNOTATED_UNTIL)]
    labels = pd.DataFrame(rows, columns=["label", "start", "end"]).assign(path="late.mp4")
    labels.to_csv(folder / "events.csv", index=False)
    flowdistill(folder, "fit", "events.csv", "-o", "run", "--backbone", "none")
    return folder


def assert_finds_the_events(path: Path) -> None:
    events = pd.read_csv(path).query("label != 'background'")
    assert list(events["label"]) == [label for label, _, _ in EVENTS]
    np.testing.assert_allclose(events[["start", "end"]], [times for _, *times in EVENTS], atol=0.6)


def test_one_recording_is_split_by_time_and_only_annotated_time_is_scored(folder: Path) -> None:
    results = json.loads(FitResult.load(folder / "run").weights.with_name("results.json").read_text())
    assert results["is_split_by_time"] and results["thresholds"]["0.5"]["events"] == 10
    assert results["models"]["timeline"]["f1_50"] > 0.9


def test_predictions_use_playback_time_and_are_valid_labels(folder: Path) -> None:
    outputs = "-o out/events.csv -o out/a.html -o out/a.vtt"
    flowdistill(folder, "predict", "run", "late.mp4", "--timeline", *outputs.split())
    assert_finds_the_events(folder / "out/events.csv")
    flowdistill(folder, "fit", "out/events.csv", "-o", "again", "--backbone", "none", "--dry-run")


def test_a_stream_and_the_script_of_the_export_agree_with_the_timeline(folder: Path) -> None:
    predictor = load_model(folder / "run", device="cpu")
    timeline = predictor.timeline(folder / "silent.mp4")
    assert not timeline.unfamiliar.any()
    expected = timeline.resample(2, 88).probabilities
    streamed = np.stack([step.probabilities for step in predictor.stream(folder / "silent.mp4", every=0.5)])
    assert np.abs(streamed - expected).mean() < 0.02
    assert predictor.features(folder / "silent.mp4").ndim == 1

    predictor.export(folder / "export")
    script = re.findall(r"```python\n(.*?)```", (folder / "export/README.md").read_text(), re.DOTALL)[1]

    def run_script(video: str) -> list[np.ndarray]:
        code = script.replace('print(timeline("video.mp4"))', f'numpy.savez("out.npz", *timeline("../{video}"))')
        subprocess.run([sys.executable, "-c", code], cwd=folder / "export", check=True)
        return list(np.load(folder / "export/out.npz").values())

    probabilities, unfamiliar = run_script("silent.mp4")
    assert np.abs(probabilities - timeline.resample(8, 88).probabilities).mean() < 0.02
    assert not unfamiliar.any()

    write_video(folder / "noise.mp4", np.random.RandomState(0).randint(0, 256, (90, 72, 96, 3), np.uint8))
    _, unfamiliar = run_script("noise.mp4")
    assert predictor.timeline(folder / "noise.mp4").unfamiliar.all()
    assert unfamiliar.all()


def test_a_gap_has_no_event(folder: Path) -> None:
    arguments = r"-v error -t 16 -i silent.mp4 -vf select=not(between(t\,9\,14)) -fps_mode passthrough -qp 0 gap.mp4"
    subprocess.run([ffmpeg_executable(), *arguments.split()], cwd=folder, check=True)
    predictor = load_model(folder / "run", device="cpu")

    timeline = predictor.timeline(folder / "gap.mp4")
    assert [event.label for event in timeline.events] == ["fall"]
    np.testing.assert_allclose(timeline.missing, [(9, 14)], atol=0.1)

    steps = list(predictor.stream(folder / "gap.mp4", every=1))
    assert steps[4].labels[0][0] == "fall"
    assert [int(step.second) for step in steps if step.missing] == [9, 10, 11, 12, 13]


def test_an_interrupted_timeline_resumes(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    predictor = load_model(folder / "run", device="cpu")
    expected = predictor.timeline(folder / "silent.mp4", cache=tmp_path)
    # This is what a kill during the second block leaves.
    for path in set(tmp_path.rglob("*.npz")) - set(tmp_path.rglob("*-0.npz")):
        path.unlink()
    calls = []
    classify = predictor.model.heads.classify
    monkeypatch.setattr(predictor.model.heads, "classify", lambda features: calls.append(1) or classify(features))
    resumed = predictor.timeline(folder / "silent.mp4", cache=tmp_path)
    assert len(calls) == 2 * 88 - 128
    np.testing.assert_array_equal(resumed.probabilities, expected.probabilities)


def test_a_live_stream_skips_windows_but_no_prediction(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    predictor = load_model(folder / "run", device="cpu")
    delivered = []

    def frames() -> Iterator[np.ndarray]:
        yield from [np.zeros((72, 96, 3), np.uint8)] * 15 * 20
        delivered.append(True)

    calls = []
    classify = predictor.model.heads.classify

    def slow_classify(features: dict) -> tuple:
        while not delivered:
            time.sleep(0.1)
        calls.append(1)
        return classify(features)

    monkeypatch.setattr(predictor.model.heads, "classify", slow_classify)
    with open_stream(frames(), 15) as stream:
        predictions = predictor.adapter.stream(replace(stream, is_live=True), 1)
        seconds = [prediction.second for prediction in predictions]
    assert seconds == [second + 0.25 for second in range(20)]
    assert len(calls) < 20


def test_a_refit_with_overlapping_labels_decodes_nothing(folder: Path) -> None:
    def stored() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in folder.glob("run/cache/features/*/*.npz")}

    before = stored()
    labels = pd.read_csv(folder / "events.csv")
    pd.concat([labels, labels.query("label != 'annotated'").assign(label="move")]).to_csv(
        folder / "events.csv", index=False
    )
    flowdistill(folder, "fit", "events.csv", "-o", "run", "--backbone", "none")
    assert before and stored() == before
    assert pd.read_csv(folder / "run/held_out.csv")["label"].value_counts()["move"] == len(EVENTS)
