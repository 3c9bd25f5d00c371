"""Use a study sheet in `fit`, `predict` and `review`, on recordings with known bouts."""

import io
import shutil
import tempfile
from pathlib import Path

import av
import numpy as np
import pandas as pd
import pytest
from ffmpeg_command import ffmpeg
from hypothesis import given, settings
from hypothesis import strategies as st
from small_fit import square_frames, write_video
from study_files import scan_dataset

import flowdistill
from flowdistill.__main__ import main
from flowdistill.runs.trust import trust_file
from flowdistill.study.review.server import create_app
from flowdistill.study.review.session import Session

pytestmark = pytest.mark.slow

BOUTS = np.array([[2.4, 4.8], [8.0, 10.4]])
PADDING_SECONDS = 2.4


def trial_frames(seed: int) -> np.ndarray:
    """Render 12.8 s in which a square moves only during ``BOUTS``."""
    down = square_frames("fall", seed)
    bout = np.concatenate([down, down[::-1], down])
    return np.concatenate([down[[0] * 36], bout, down[[-1] * 48], bout[::-1], down[[0] * 36]])


def write_pieces(folder: Path, seed: int, cuts: list[int], num_padded: int = 36) -> list[Path]:
    """Write a trial in several files, after a different scene in which a square moves too."""
    padding = np.concatenate([square_frames("rise", 9)] * 3)[:num_padded]
    pieces = np.split(np.concatenate([padding, trial_frames(seed)]), cuts)
    return [write_video(folder / f"{index}.mp4", piece) for index, piece in enumerate(pieces)]


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("study")
    events = ["path,label,start,end"]
    for seed, name in enumerate("ab"):
        write_pieces(folder / name, seed, [90, 180])
        events += [f"{name},move,{start},{end}" for start, end in BOUTS + PADDING_SECONDS]
    (folder / "events.csv").write_text("\n".join(events))
    (folder / "sheet.csv").write_text("file,subject,start,treatment\na,rat1,2.4,drug\nb,rat2,2.4,saline\n")
    flowdistill.fit(folder / "events.csv", folder / "run", sheet=folder / "sheet.csv", window=2, cores=1)
    return folder


def test_predictions_count_from_the_trial_and_can_be_read_back(study: Path, tmp_path: Path) -> None:
    write_pieces(tmp_path / "new", 0, [77, 150])
    sheet, output, summary = (tmp_path / f"{name}.csv" for name in ("sheet", "events", "summary"))
    sheet.write_text("file,subject,start,treatment\nnew,rat3,2.4,drug\n")
    outputs = ["-o", output, "-o", tmp_path / "events.boris", "--summary", summary]

    assert main(list(map(str, ["predict", study / "run", "--timeline", "--sheet", sheet, *outputs]))) == 0

    events = pd.read_csv(output).query("label == 'move'")
    np.testing.assert_allclose(events[["onset", "offset"]], BOUTS, atol=0.5)
    (row,) = pd.read_csv(summary).itertuples()
    assert (row.subject, row.treatment, row.bouts) == ("rat3", "drug", 2)
    assert row.latency_seconds == pytest.approx(BOUTS[0, 0], abs=0.5)
    for labels in (output, tmp_path / "events.boris"):
        (recording,) = scan_dataset(labels, sheet=sheet).recordings
        times = [event[1:3] for event in recording.events]
        np.testing.assert_allclose(times, events[["onset", "offset"]] + PADDING_SECONDS, atol=0.002)


def test_predict_uses_the_sheet_of_the_run(study: Path, tmp_path: Path) -> None:
    assert main(["predict", str(study / "run"), str(study / "b"), "--timeline", "-o", str(tmp_path / "b.csv")]) == 0
    events = pd.read_csv(tmp_path / "b.csv").query("label == 'move'")
    assert events["treatment"].tolist() == ["saline", "saline"]


def test_cutting_padding_and_repeating_frames_leave_the_prediction_the_same(study: Path, tmp_path: Path) -> None:
    model = flowdistill.load_model(study / "run")
    expected = model.timeline(write_video(tmp_path / "whole.mp4", trial_frames(1))).events
    assert len(expected) == len(BOUTS)

    @settings(max_examples=8)
    @given(st.sets(st.sampled_from(range(11, 190, 11)), max_size=3), st.integers(0, 36), st.integers(1, 4))
    def check(cuts: set[int], num_padded: int, num_copies: int) -> None:
        files = write_pieces(Path(tempfile.mkdtemp(dir=tmp_path)), 1, sorted(cuts), num_padded)
        for file in files:
            ffmpeg("-i", file, "-vf", f"fps={15 * num_copies}", "-qp", 0, file.with_suffix(".mov"))
        trial = flowdistill.Observation(tuple(str(file.with_suffix(".mov")) for file in files), start=num_padded / 15)

        times = np.array([event[1:3] for event in model.timeline(trial).events]) - trial.start
        np.testing.assert_allclose(times, [event[1:3] for event in expected], atol=1 / 15)

    check()


def test_the_editor_plays_and_codes_across_files(study: Path, tmp_path: Path) -> None:
    shutil.copytree(study, tmp_path, dirs_exist_ok=True)
    # A copied run may not edit files outside its folder until the user approves that.
    trust_file(tmp_path / "run", tmp_path / "sheet.csv")
    session = Session(tmp_path / "run")
    video = next(iter(session.labels.videos.values()))

    response = create_app(session, "token").test_client().get(f"/token/previews/{video.handle}?offset=5.8&seconds=0.4")
    with av.open(io.BytesIO(response.data)) as preview:
        shown = [frame.to_ndarray(format="rgb24") for frame in preview.decode(video=0)]
    candidates = trial_frames(0)[48:60].astype(float)
    assert [np.abs(candidates - frame).sum(axis=(1, 2, 3)).argmin() for frame in shown] == list(range(3, 9))

    # A bout across the second cut stays on its frames when the recording is divided into two trials.
    session.save([{"action": "add", "video": video.handle, "label": "sniff", "start": 11.5, "end": 13}])
    rows = [["a", "rat1", "2.4", "8"], ["a", "rat3", "8", ""], ["b", "rat2", "", ""]]
    session.save_sheet(["file", "subject", "start", "end"], rows, session.sheet()["version"])
    first, second, _ = map(session.recording, session.labels.videos.values())
    assert [event["label"] for event in first["events"]] == ["move"]
    assert [(event["start"], event["end"]) for event in second["events"] if event["label"] == "sniff"] == [(11.5, 13)]
    assert not session.warnings()

    (tmp_path / "merged.csv").write_bytes(session.merged_labels())
    merged = scan_dataset(tmp_path / "merged.csv", sheet=tmp_path / "sheet.csv").recordings
    assert merged[1].events[-1][:3] == ("sniff", 11.5, 13)
