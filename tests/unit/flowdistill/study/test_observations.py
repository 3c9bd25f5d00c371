"""Check that a trial is unchanged by splitting it into files, padding it, or repeating its frames."""

import shutil
import tempfile
from pathlib import Path

import cv2
import numpy as np
import pandas as pd
import pytest
from ffmpeg_command import ffmpeg
from hypothesis import example, given, settings
from hypothesis import strategies as st
from small_fit import write_video
from study_files import scan_dataset

from flowdistill.frames.joined_files import ObservationReader
from flowdistill.frames.repeats import fill_repeats
from flowdistill.labels.hints import likely_pieces
from flowdistill.labels.paths import VideoIndex
from flowdistill.study.sheet import (
    Entry,
    complete_sheet,
    entry_warnings,
    read_observations,
    read_sheet,
    rows_about,
    set_subject,
    sheet_entries,
    write_sheet,
)
from flowdistill.temporal.events import Event
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.regions import Region
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.utils.errors import UserError

FPS = 15
NUM_FRAMES = 90


def numbered_frames() -> np.ndarray:
    """Return frames with a bar in the column of their number."""
    frames = np.zeros((NUM_FRAMES, 32, NUM_FRAMES, 3), np.uint8)
    frames[np.arange(NUM_FRAMES), :, np.arange(NUM_FRAMES)] = 255
    return frames


def read_numbers(reader: ObservationReader, fps: float) -> list[int]:
    return [frame.sum(axis=(0, 2)).argmax() for frame in reader.frames(fps, FrameFormat())]


def write_lines(path: Path, *lines: str) -> Path:
    path.write_text("\n".join(lines) + "\n")
    return path


@pytest.fixture(scope="module")
def study(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write a 6 s video, and the same frames as three files whose names need a natural sort."""
    folder = tmp_path_factory.mktemp("study")
    write_video(folder / "whole.mp4", numbered_frames())
    for number, frames in enumerate(np.split(numbered_frames(), 3), 9):
        write_video(folder / "cam" / f"part{number}.mp4", frames)
    return folder


@pytest.mark.parametrize("num_examples", [3, pytest.param(30, marks=pytest.mark.slow)])
def test_a_trial_has_the_same_frames_wherever_its_files_are_cut(num_examples: int) -> None:
    @settings(max_examples=num_examples)
    @example({21, 49}, 23, 80, 2, ".mp4")
    @given(
        st.sets(st.sampled_from(range(7, NUM_FRAMES, 7)), max_size=3),
        st.integers(0, 50),
        st.integers(55, NUM_FRAMES),
        st.integers(1, 3),
        st.sampled_from([".mp4", ".mkv", ".avi", ".ts"]),
    )
    def check(cuts: set[int], first: int, last: int, step: int, suffix: str) -> None:
        with tempfile.TemporaryDirectory() as folder:
            pieces = np.split(numbered_frames(), sorted(cuts))
            files = [write_video(Path(folder, f"{index}{suffix}"), piece) for index, piece in enumerate(pieces)]
            reader = ObservationReader(files, 1, start=round(first / FPS, 3), end=round(last / FPS, 3))

            assert read_numbers(reader, FPS / step) == list(range(first, last, step))
            assert not reader.missing

    check()


@pytest.mark.parametrize("suffix", [".mp4", pytest.param(".mkv", marks=pytest.mark.slow)])
def test_seeking_to_a_trial_uses_playback_time(study: Path, tmp_path: Path, suffix: str) -> None:
    video = tmp_path / f"late{suffix}"
    sound = ("-f", "lavfi", "-t", 7, "-i", "anullsrc=r=48000:cl=mono")
    encoding = ("-g", 8, "-bf", 3, "-fps_mode", "passthrough", "-c:a", "flac")
    ffmpeg(*sound, "-itsoffset", 1, "-i", study / "whole.mp4", *encoding, video)
    assert read_numbers(ObservationReader([video], 1, start=5.4, end=6.4), FPS / 2) == list(range(66, 81, 2))


@pytest.mark.parametrize(
    "rows",
    [
        ["cam,,r1,0:01,5,drug"],
        ["cam/part*.mp4,,r1,1,5,drug"],
        ["part9|C:\\data\\cam\\part10.mp4|cam/part11.mp4,,r1,1,5,drug"],
        ["part9.mp4,a,r1,1,5,", "part10.mp4,a,r1,,,drug", "part11.mp4,a,,,,"],
    ],
)
def test_a_sheet_can_name_consecutive_files_in_several_ways(study: Path, rows: list[str]) -> None:
    (trial,) = read_observations(write_lines(study / "sheet.csv", "File,observation,Subject,start,end,Dose", *rows))
    assert [Path(file).stem for file in trial.files] == ["part9", "part10", "part11"]
    assert (trial.offsets, trial.start, trial.end) == ((0, 2, 4), 1, 5)
    assert (trial.subject, trial.columns) == ("r1", {"Dose": "drug"})


@pytest.mark.parametrize(
    "row",
    [
        "gone.mp4,,,r2,,",
        "cam,,left,r2,2,",
        "cam/part10.mp4,,right,r2,,",
        "whole.mp4,a,left,r2,,",
        "whole.mp4,,middle,r2,,",
        "whole.mp4,,left,r2,4,3",
        "whole.mp4,,left,r2,1,60",
        "whole.mp4,,left,r2,soon,",
    ],
)
def test_a_wrong_row_is_reported_with_its_line(study: Path, row: str) -> None:
    sheet = write_lines(study / "sheet.csv", "file,observation,region,subject,start,end", "cam,a,left,r1,0,3", "", row)
    with pytest.raises(UserError, match=r"^\S*sheet\.csv:4: "):
        read_observations(sheet, regions=[Region("left", 0, 0, 32, 32), Region("right", 32, 0, 32, 32)])


@pytest.mark.parametrize(
    "rows",
    [
        ["cam,walk,1.5,2.5", "cam,rear,3.5,5"],
        ["cam/part9.mp4,walk,1.5,2.5", "cam/part10.mp4,rear,1.5,3"],
        ["part9.mp4,walk,1.5,2", "part10.mp4,walk,0,0.5", "part10.mp4,rear,1.5,2", "part11.mp4,rear,0,1"],
    ],
)
def test_labels_of_pieces_are_joined_and_divided_among_trials(study: Path, rows: list[str]) -> None:
    sheet = write_lines(study / "sheet.csv", "file,subject,start,end", "cam,r1,1,3", "cam,r2,3,4.5", "whole.mp4,r3,,")
    labels = write_lines(study / "events.csv", "path,label,start,end", *rows)

    first, second, unlabeled = scan_dataset(labels, sheet=sheet).recordings

    assert (first.events, first.annotated, first.group) == ([Event("walk", 1.5, 2.5)], [(1, 3)], "r1")
    assert (second.events, second.annotated, second.group) == ([Event("rear", 3.5, 4.5)], [(3, 4.5)], "r2")
    assert not unlabeled.annotated


def test_a_piece_without_its_own_label_file_is_not_background(study: Path) -> None:
    pd.DataFrame({"walk": np.arange(30) >= 15}).to_csv(study / "cam/part9.csv")
    write_lines(study / "cam/part10.csv", "label,start,end", "walk,0,1")
    (study / "events.csv").unlink(missing_ok=True)

    (recording,) = scan_dataset(study / "cam", sheet=write_lines(study / "sheet.csv", "file", "cam")).recordings

    assert (recording.events, recording.annotated) == ([Event("walk", 1, 3)], [(0, 4)])


def moving_square(positions: np.ndarray) -> np.ndarray:
    """Render a textured square at the given columns, with a little sensor noise."""
    random = np.random.default_rng(0)
    frames = random.integers(60, 62, (len(positions), 64, 128, 3), np.uint8)
    square = cv2.resize(random.integers(140, 255, (5, 5, 3), np.uint8), (24, 24))
    for frame, left in zip(frames, positions, strict=True):
        frame[20:44, left : left + 24] = square
    return frames


@pytest.mark.parametrize("num_copies", [2, 3, 5])
def test_repeated_frames_are_replaced_by_the_motion_that_they_hide(num_copies: int) -> None:
    positions = 10 + np.arange(41)
    repeated = moving_square(positions)[::num_copies].repeat(num_copies, axis=0)[:41]

    restored = np.stack(list(fill_repeats(repeated, FPS)))

    left_edges = (restored[:, 24:40].mean(axis=(1, 3)) > 110).argmax(axis=1)
    assert np.abs(left_edges - positions)[:39].mean() < 0.3


@settings(max_examples=10)
@given(st.lists(st.tuples(st.integers(6, 12), st.integers(1, 12)), min_size=4, max_size=6))
def test_a_subject_that_stops_and_starts_is_left_alone(bouts: list[tuple[int, int]]) -> None:
    speeds = np.concatenate([[1] * moving + [0] * resting for moving, resting in bouts])
    frames = moving_square(speeds.cumsum())
    np.testing.assert_array_equal(list(fill_repeats(frames, FPS)), frames)


@pytest.fixture(scope="module")
def series(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Path]]:
    """Write the nine pieces of a recording, and two kinds of separate trials of the same length."""
    folder = tmp_path_factory.mktemp("series")
    frames = moving_square(np.arange(99))
    empty = np.full_like(frames[:2], 60)
    parts = {
        "pieces": np.split(frames, 9),
        # The subject appears at once, which is a larger change than that from one trial to the next.
        "sudden start": [np.concatenate([empty, part[2:]]) for part in np.split(frames, 9)],
        "empty arena": [np.concatenate([empty, part[4:], empty]) for part in np.split(frames, 9)],
    }
    return {
        kind: [write_video(folder / kind / f"{index}.mp4", part) for index, part in enumerate(videos)]
        for kind, videos in parts.items()
    }


def are_called_pieces(videos: list[Path], names: list[str], folder: Path) -> bool:
    """Copy videos under the given names, and return whether they get the hint if each lasts five minutes."""
    copies = [shutil.copy(video, folder / f"{name}.mp4") for video, name in zip(videos, names, strict=True)]
    return bool(likely_pieces(dict.fromkeys(map(str, copies), 300.0)))


@pytest.mark.parametrize(
    "names",
    [
        [f"cam{number}" for number in range(7, 16)],
        [f"part{number}_cam2" for number in range(9)],
        [f"2024-03-01_12-00-00_{number:03}" for number in range(9)],
        [f"GH{number:02}0007" for number in range(1, 10)],
        [f"minute{5 * number}" for number in range(9)],
        [f"frame{7500 * number}" for number in range(9)],
        [f"cam_{1700000000 + 300 * number}" for number in range(9)],
    ],
    ids=lambda names: names[1],
)
@pytest.mark.parametrize("kind", ["pieces", "sudden start", "empty arena"])
def test_numbered_files_are_pieces_only_if_the_image_continues(
    series: dict[str, list[Path]], names: list[str], kind: str, tmp_path: Path
) -> None:
    assert are_called_pieces(series[kind], names, tmp_path) == (kind == "pieces")


@pytest.mark.parametrize(
    "names",
    [
        [f"OFT_{number}" for number in (5, 6, 11, 12, 14, 23, 24, 38, 41)],
        [f"mouse{number}" for number in range(2, 20, 2)],
        [f"rat{number}_day{10 - number}" for number in range(1, 10)],
    ],
    ids=lambda names: names[1],
)
def test_trials_with_gaps_in_their_numbering_are_not_pieces(
    series: dict[str, list[Path]], names: list[str], tmp_path: Path
) -> None:
    assert not are_called_pieces(series["pieces"], names, tmp_path)


@pytest.mark.parametrize("layout", ["%Y%m%d_%H%M%S", "cam1_%Y-%m-%dT%H-%M-%S", "%H.%M.%S"])
@pytest.mark.parametrize("pause", [0, 1, 40, 3600])
def test_files_with_timestamps_are_pieces_only_without_a_pause(
    series: dict[str, list[Path]], layout: str, pause: int, tmp_path: Path
) -> None:
    starts = pd.date_range("2024-03-01 09:47:13", periods=9, freq=f"{300 + pause}s")
    assert are_called_pieces(series["empty arena"], list(starts.strftime(layout)), tmp_path) == (pause <= 1)


def test_a_later_file_with_a_lower_frame_rate_loses_no_frames(study: Path, tmp_path: Path) -> None:
    files = [tmp_path / f"{rate}.avi" for rate in (60, FPS)]
    for file in files:
        ffmpeg("-i", study / "cam" / "part9.mp4", "-r", file.stem, "-c:v", "mjpeg", file)
    assert read_numbers(ObservationReader(files, 1), 6)[12:] == [index * FPS // 6 for index in range(12)]


@pytest.mark.parametrize("column", ["Start (mm:ss)", "trial_start_sec", "StopSeconds", "end_time", "first frame"])
def test_a_column_that_looks_like_a_trial_time_is_never_ignored(study: Path, column: str) -> None:
    with pytest.raises(UserError, match=r"sheet\.csv:1: "):
        read_observations(write_lines(study / "sheet.csv", f"file,{column}", "whole.mp4,2"))


def test_other_columns_are_copied_and_na_is_not_a_subject(study: Path) -> None:
    sheet = write_lines(study / "sheet.csv", "file,subject,observation,start_weight,drug", "whole.mp4,NA,NA,31,NA")
    (trial,) = read_observations(sheet)
    assert (trial.subject, trial.name, trial.columns) == ("", "whole.mp4", {"start_weight": "31", "drug": "NA"})


def test_paths_are_relative_to_the_sheet_and_not_to_the_working_directory(
    study: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    video = write_video(tmp_path / "whole.mp4", numbered_frames())
    monkeypatch.chdir(study)
    (trial,) = read_observations(write_lines(tmp_path / "sheet.csv", "file,subject", "whole.mp4,r1"))
    assert video.samefile(trial.files[0])


ARENAS = [Region("left", 0, 0, 32, 32), Region("right", 32, 0, 32, 32)]


@pytest.fixture(scope="module")
def disk(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a folder of empty files, which is enough to resolve the paths in a sheet."""
    folder = tmp_path_factory.mktemp("disk")
    for name in (
        "a/cam/1.mp4",
        "a/cam/2.mp4",
        "a/cam/.3.mp4",
        "a/cam/4.txt",
        "b/cam/1.mp4",
        "c/5.mp4",
        "c/5.avi",
        "d/6.mp4",
    ):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    return folder


def entries(folder: Path, lines: str, regions: dict | None = None, **options: object) -> list[Entry]:
    return sheet_entries(read_sheet(write_lines(folder / "sheet.csv", *lines.split())), regions or {}, **options)


def test_a_sheet_elsewhere_finds_known_videos_by_the_end_of_their_paths(disk: Path, tmp_path: Path) -> None:
    known = [(disk / name).as_posix() for name in ("a/cam/1.mp4", "b/cam/1.mp4", "c/5.mp4")]
    cells = {
        "a/cam": ["a/cam/1.mp4", "a/cam/2.mp4"],
        "a/cam/*.mp4": ["a/cam/1.mp4", "a/cam/2.mp4"],
        "D:/old/b/cam/1.mp4": ["b/cam/1.mp4"],
        "5|../a/cam/1": ["c/5.mp4", "a/cam/1.mp4"],
    }
    for cell, names in cells.items():
        [entry] = entries(tmp_path, f"file {cell}", videos=known, root=disk.as_posix())
        assert list(map(Path, entry.observation.files)) == [disk / name for name in names]
        assert (entry.observation.name, entry.observation.start) == (names[0], 0)
        assert entry.aliases == ((cell.split("|")[0], names[0]) if len(names) > 1 else ())


@pytest.mark.parametrize(
    ("lines", "line"),
    [
        ("movie 6", 1),
        ("file,video 6,6", 1),
        ("file,Bouts 6,2", 1),
        ("file,subject ,rat", 2),
        ("file 5", 2),
        ("file [26].mp4", 2),
        ("file wrong/6.mp4", 2),
        ("file 6|d/6.mp4", 2),
        ("file,start 6,-0.5", 2),
        ("file,start,end 6,3,3", 2),
        ("file,start,end 6,3,2", 2),
        ("file,start 6,8 6,3", 2),
        ("file,observation,end 2,x, 6,x,9", 3),
        ("file,observation,dose 2,x,1 6,x,5", 3),
        ("file 2|6 2", 3),
    ],
)
def test_an_ambiguous_sheet_is_refused_at_its_line(disk: Path, lines: str, line: int) -> None:
    with pytest.raises(UserError, match=rf"^\S*sheet\.csv:{line}: "):
        entries(disk, lines)


def test_a_trial_is_named_after_its_start_only_if_its_video_has_several(disk: Path) -> None:
    found = entries(disk, "file,start,end,start_time 6,0.5,3,noon 6,3,,noon 2,4,,noon")
    assert [entry.observation.name for entry in found] == ["6 from 0.5 s", "6 from 3 s", "2"]


def test_a_subject_in_two_regions_and_two_spellings_of_a_value_get_warnings(disk: Path) -> None:
    def warnings(rows: str) -> list[str]:
        return entry_warnings(entries(disk, f"file,region,subject,dose {rows}", {"": ARENAS}))

    assert not warnings("6,left,rat1,low 6,right,rat2,low 2,,,high")
    shared, spelling = warnings("6,left,rat1,low 2,,rat2,Low")
    assert "sheet.csv:3" in shared
    assert "'Low' and 'low'" in spelling


def test_a_completed_sheet_has_a_row_for_the_subject_of_each_observation(disk: Path) -> None:
    lines = "Video;region;start;end;observation 5.mp4;;;; a/cam;left;;4; a/cam;left;4;; 6;left;;;x 5.avi;left;;;x"
    shared, _, early, late, joined = (entry.observation for entry in entries(disk, lines, {"": ARENAS}))
    new = [Observation(joined.files, ARENAS[1]), Observation(((disk / "b/cam/1.mp4").as_posix(),))]
    observations = [shared, early, late, joined, *new]

    sheet = complete_sheet(disk / "sheet.csv", observations)
    for observation, subject in zip(observations[1:], "äbcde", strict=True):
        set_subject(sheet, observation, subject, observations)
    assert [row["subject"] for row in sheet.rows] == ["", *"äbccde"]
    assert [(row["Video"], row["region"]) for row in sheet.rows[5:]] == [("6|5.avi", "right"), ("b/cam/1.mp4", "")]
    with pytest.raises(UserError, match=r"5\.mp4"):
        set_subject(sheet, shared, "f", observations)

    write_sheet(sheet)
    assert read_sheet(sheet.path) == sheet
    assert sheet.path.read_bytes().startswith("Video;region;".encode("utf-8-sig"))


def test_the_rows_about_a_video_include_its_other_pieces_but_no_missing_video(disk: Path) -> None:
    sheet = read_sheet(write_lines(disk / "sheet.csv", "file,observation", "gone,", "2,x", "5.mp4,", "6,x"))
    kept = rows_about(sheet, [str(disk / "d/6.mp4")], VideoIndex([str(disk)]))
    assert ([row["file"] for row in kept.rows], kept.lines) == (["2", "6"], [3, 5])


def test_a_requested_video_without_a_row_is_observed_as_a_whole(study: Path, caplog: pytest.LogCaptureFixture) -> None:
    sheet = write_lines(study / "sheet.csv", "file,start,dose", "part9,1,low", "part10,0.5,high")
    videos = [study / "cam/part10.mp4", study / "whole.mp4"]
    assert len(read_observations(sheet, videos[:1])) == 1
    assert not caplog.records

    found = read_observations(sheet, videos)
    assert [(one.start, one.columns) for one in found] == [(0.5, {"dose": "high"}), (0, {"dose": ""})]
    assert "whole.mp4" in caplog.text
    assert [one.region for one in read_observations(sheet, videos[1:], ARENAS)] == ARENAS
    with pytest.raises(UserError, match=r"gone\.csv"):
        read_observations(study / "gone.csv")
