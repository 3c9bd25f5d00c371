"""Test how a user's labels are found, read and summarized."""

import gzip
import itertools
import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import av
import numpy as np
import pandas as pd
import pytest
from ffmpeg_command import ffmpeg
from flowdistill.api.runs import open_run
from flowdistill.labels.formats import read_rows
from flowdistill.labels.listing import listed_recordings
from flowdistill.runs.dataset import FitDataset
from flowdistill.study.extension import StudyExtension
from flowdistill.temporal.regions import Region, parse_regions, write_regions
from pympi.Elan import Eaf
from study_files import scan_dataset

from flowdistill.__main__ import main
from flowdistill.fitting.labels.manifest import build_inventory
from flowdistill.fitting.labels.reading import read_dataset
from flowdistill.fitting.labels.recording import Recording, known
from flowdistill.fitting.labels.summary import describe_labels
from flowdistill.frames.reader import packet_timing
from flowdistill.inference.events import Event
from pipeline_lib.datasets.schema import LabelNotes
from pipeline_lib.manifest.summarize import read_findings
from pipeline_lib.utils.errors import UserError


@pytest.fixture(scope="module")
def originals(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Make videos at 10 fps, whose frames 20 to 39 are white and the others black."""
    folder = tmp_path_factory.mktemp("originals")
    for name, seconds in (("short", 10), ("long", 125)):
        source = f"color=s=32x32:r=10:d={seconds},drawbox=c=white:t=fill:enable='between(n,20,39)'"
        ffmpeg("-f", "lavfi", "-i", source, "-preset", "veryfast", folder / f"{name}.mp4")
    sound = ("-f", "lavfi", "-t", 13, "-i", "anullsrc=r=8000:cl=mono")
    ffmpeg(*sound, "-itsoffset", 3, "-i", folder / "short.mp4", "-c:v", "copy", folder / "late.mp4")
    # The frame rate halves after the first second.
    slower = ("-vf", "setpts='if(lt(N,10),PTS,2*PTS-1/TB)'", "-fps_mode", "passthrough")
    ffmpeg("-i", folder / "short.mp4", *slower, folder / "variable.mkv")
    return folder


@pytest.fixture
def folder(originals: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(originals, tmp_path / "videos"))


def inventory(dataset: FitDataset, folder: Path) -> None:
    build_inventory(
        dataset.model_copy(update={"cross_validation": dataset.cross_validation or 2}),
        folder,
        folder / "probes.jsonl",
        num_workers=1,
        source=StudyExtension(),
    )


def write(path: Path, *lines: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines) + "\n")
    return path


def events_csv(folder: Path, *rows: str) -> Path:
    return write(folder / "events.csv", "path,label,start,end", *rows)


def summary(path: Path, **columns: str) -> dict[str, str]:
    """Return the text that `fit` prints, by the title of each line."""
    lines: dict[str, str] = {}
    for entry in re.split(r"\n(?! )", describe_labels(scan_dataset(path, columns=columns), path)):
        title, _, text = entry.partition(":")
        lines[title] = " ".join([lines.get(title, ""), *text.split()]).strip()
    return lines


def assert_labels_the_white_frames(recording: Recording) -> None:
    """Decode the first seconds, and compare each frame with the label that a player would show in the middle of it."""
    with av.open(recording.file) as container:
        start = container.start_time / av.time_base
        for frame in itertools.islice(container.decode(video=0), 100):
            time = frame.time - start + 0.05
            labels = [event.label for event in recording.events if event.start <= time < event.end]
            assert labels == (["white"] if frame.to_ndarray(format="gray").mean() > 128 else []), time


# Clips


def tree(folder: Path, *names: str) -> Path:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("no video")
    folder.mkdir(exist_ok=True)
    return folder


FOUR = ("walk/1.mp4", "walk/2.mp4", "run/3.mp4", "run/4.mp4")


def test_a_csv_finds_its_videos_anywhere_and_may_give_several_labels(tmp_path: Path) -> None:
    videos, table = tree(tmp_path / "videos", *FOUR), tree(tmp_path / "lists") / "labels.csv"
    table.write_text(f"path,label\n../videos/{FOUR[0]},walk\n{videos / FOUR[2]},run\n")
    assert scan_dataset(table).dataset.videos == [str(table.parent), str(videos)]
    table.write_text(f"path,label\n../videos/{FOUR[0]},walk|run\n")
    assert scan_dataset(table).multi_label_reason
    table.write_text("path,label\none.mp4,geh\u00fcbt\n", encoding="cp1252")
    with pytest.raises(UserError, match="UTF-8"):
        scan_dataset(table)


def test_a_malformed_csv_never_falls_back_to_folder_names(tmp_path: Path) -> None:
    """The folders are named after people here, so they would be the wrong classes."""
    names = [f"{person}/{number}.mp4" for person in ("anna", "ben") for number in range(4)]
    folder = tree(tmp_path / "own", *names)
    table = folder / "labels.csv"
    rows = "".join(f"{name},{'run' if name < 'b' else 'walk'}\n" for name in names)
    for text in (f"Path,Label\n{rows}", f"path,label\n{rows}".replace("/", "\\")):
        table.write_text(text)
        assert scan_dataset(folder).classes == ["run", "walk"]
    for text, told in (
        (f"path,label\n{rows}".replace("run", "run, fast"), "more cells than columns"),
        (f"path,label\n{rows}".replace("/", "/old/"), r"labels\.csv.*anna/old/0\.mp4"),
    ):
        table.write_text(text)
        with pytest.raises(UserError, match=told):
            scan_dataset(folder)
    # A table that does not list the videos is ignored.
    table.write_text("filepath,labels\nanna,30\n")
    assert scan_dataset(folder).classes == ["anna", "ben"]


def test_the_csv_of_another_folder_is_ignored(tmp_path: Path) -> None:
    names = [f"{label}/{number}.mp4" for label in ("left", "right") for number in range(4)]
    folder = tree(tmp_path / "gestures", *names)
    rows = "".join(f"{number}.mp4,{'calm' if number % 2 else 'fight'}\n" for number in range(4))
    (tmp_path / "fights.csv").write_text(f"path,label\n{rows}")
    assert scan_dataset(folder).classes == ["left", "right"]
    # A CSV that belongs to this folder is used, because it can have more columns, such as groups.
    lines = "".join(f"{name};{name.partition('/')[0]};{name[-5]}\n" for name in names)
    (tmp_path / "gestures.csv").write_text(f"path;label;group\n{lines}")
    assert scan_dataset(folder).dataset.annotations == {"train": str(tmp_path / "gestures.csv")}
    (tmp_path / "link").symlink_to(tmp_path)
    absolute = "".join(f"{tmp_path}/link/gestures/{name},{name.partition('/')[0]}\n" for name in names)
    (tmp_path / "gestures.csv").write_text(f"path,label\n{absolute}")
    assert len(scan_dataset(tmp_path / "link" / "gestures").videos) == 8


@pytest.mark.slow
def test_a_folder_without_labels_reaches_the_manifest(folder: Path, tmp_path: Path) -> None:
    (folder / "long.mp4").unlink()
    scan = scan_dataset(folder)
    assert (scan.classes, len(scan.videos), scan.multi_label_reason) == ([], 3, "")
    dataset = scan.dataset.model_copy(update={"cross_validation": 3})
    inventory(dataset, tmp_path / "manifests/a")
    manifest = pd.read_parquet(tmp_path / "manifests/a/manifest.parquet")
    assert manifest[["subset_1", "status"]].to_numpy().tolist() == [["unlabeled", "accepted"]] * 3


def test_videos_beside_class_folders_or_deep_in_a_folder_without_any_are_unlabeled(tmp_path: Path) -> None:
    write(tmp_path / "own/2024/may/a.mp4")
    write(tmp_path / "own/2025/may/b.mp4")
    assert summary(tmp_path / "own")["Subsets"] == "unlabeled (2)"
    write(tmp_path / "own/walk/c.mp4")
    write(tmp_path / "own/d.mp4")
    videos = scan_dataset(tmp_path / "own").videos
    assert [(video.labels, video.subsets) for video in videos] == [(("walk",), ("train",)), ((), ("unlabeled",))]
    assert "2024/may/a.mp4" in summary(tmp_path / "own")["Warning"]


@pytest.mark.slow
def test_an_unlabeled_clip_differs_from_a_clip_without_a_class(folder: Path, tmp_path: Path) -> None:
    scan = scan_dataset(write(folder / "a.csv", "path,label", "short.mp4,walk", "late.mp4,-", "variable.mkv,"))
    assert scan.multi_label_reason
    dataset = scan.dataset.model_copy(update={"cross_validation": 2})
    inventory(dataset, tmp_path / "manifests/a")
    manifest = pd.read_parquet(tmp_path / "manifests/a/manifest.parquet")
    assert set(manifest["status"]) == {"accepted"}
    assert list(map(list, manifest["labels"])) == [[], ["walk"], []]
    assert list(manifest["subset_4"]) == ["train", "train", "unlabeled"]


@pytest.mark.parametrize(
    "lines",
    [
        ("path,label", "a.mp4,walk|talk", "b.mp4,walk"),
        ("path,label", "a.mp4,walk; talk", "b.mp4,walk"),
        ("path,labels", "a.mp4,\"['walk', 'talk']\"", "b.mp4,['walk']"),
        ("file,class", "a.mp4,\"('walk', 'talk')\"", "b.mp4,\"('walk',)\""),
        ("path,label", "a.mp4,['walk' 'talk']", 'b.mp4, "{walk}"'),
        ("path,label", "a.mp4,walk", "b.mp4,walk", "./a.mp4,talk"),
        ("path,label,start,end", "a.mp4,walk|talk,,", "b.mp4,walk,,"),
        ("path,label1,label2", "a.mp4,walk,talk", "b.mp4,walk,"),
        ("path,walk,talk,note", "a.mp4,1,1,x", "b.mp4,1,0,y"),
    ],
)
def test_several_labels_are_read(lines: tuple[str, ...], tmp_path: Path) -> None:
    table = write(tmp_path / "a.csv", *lines)
    assert [video.labels for video in scan_dataset(table).videos] == [("walk", "talk"), ("walk",)]
    assert "a.mp4" in summary(table)["Multi-label"]


@pytest.mark.parametrize(
    "label",
    ["walk, talk", "walk,sing", "Walk+Talk", "walk talk", "walk/talk", "walk and talk", "walk:talk", "[0, 1, 0]"],
)
def test_other_lists_of_labels_are_refused(label: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=re.escape(label)):
        scan_dataset(write(tmp_path / "a.csv", "path,label", "a.mp4,walk", "b.mp4,talk", f'c.mp4,"{label}"'))


@pytest.mark.parametrize("separator", [",", " "])
def test_class_lists_are_refused_even_if_no_class_occurs_alone(separator: str, tmp_path: Path) -> None:
    rows = (f'{first}{second}.mp4,"{first}{separator}{second}"' for first in "12" for second in "34")
    with pytest.raises(UserError, match="list of classes"):
        scan_dataset(write(tmp_path / "a.csv", "path,label", *rows))


def test_suspicious_class_names_are_kept_with_a_warning(tmp_path: Path) -> None:
    names = ["A", "A+", "NA", "jump", "jump high", "lift it, then drop it"]
    table = write(tmp_path / "a.csv", "path,label", *(f'{row}.mp4,"{name}"' for row, name in enumerate(names)))
    assert scan_dataset(table).classes == names
    assert re.findall("'(.*?)'", summary(table)["Warning"]) == ["NA", "lift it, then drop it"]


def test_columns_of_0_and_1_are_classes_only_if_there_are_several(tmp_path: Path) -> None:
    table = write(tmp_path / "a.csv", "path,label_0,label_1", "a.mp4,1,0", "b.mp4,0,1")
    assert [video.labels for video in scan_dataset(table).videos] == [("label_0",), ("label_1",)]
    with pytest.raises(UserError, match="label=NAME"):
        scan_dataset(write(table, "path,stroke,indoor", "a.mp4,serve,1", "b.mp4,lob,0"))


def test_clips_without_a_subset_are_trained_on(tmp_path: Path) -> None:
    scan = scan_dataset(write(tmp_path / "a.csv", "path,label,subset", "a.mp4,walk,", "b.mp4,walk,test"))
    assert [video.subsets for video in scan.videos] == [("train",), ("test",)]


def test_clips_of_one_file_share_a_group_however_its_path_is_spelled(tmp_path: Path) -> None:
    table = events_csv(tmp_path, "a.mp4,walk,0,1", "./a.mp4,walk,1,2", f"{tmp_path}/a.mp4,talk,2,3", "b.mp4,talk,0,1")
    assert [video.group for video in scan_dataset(table, "clips").videos] == ["a", "a", "a", "b"]


def test_duplicate_column_names_are_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="several columns"):
        scan_dataset(write(tmp_path / "a.csv", "path,label,label", "a.mp4,walk,talk"))


@pytest.mark.parametrize("pair", [("Rise", "rise"), ("fall down", "fall_down"), ("0", "0.0"), ("01", "1")])
def test_two_spellings_of_a_class_are_reported(pair: tuple[str, str], tmp_path: Path) -> None:
    rows = (
        f"a.mp4,{pair[0]}",
        f"b.mp4,{pair[1]}",
        f"c.mp4,{pair[1]}",
        "d.mp4,1.5",
        "e.mp4,15",
        "f.mp4,a1_11",
        "g.mp4,a11_1",
    )
    text = summary(write(tmp_path / "a.csv", "path,label", *rows))
    assert re.findall("'(.*?)'", text["Warning"]) == list(pair)
    assert f"{pair[1]} (2)" in text["Classes"]


def test_ignored_columns_are_reported_and_can_be_mapped(folder: Path) -> None:
    table = write(folder / "a.csv", "path,label,tmin,tmax,Site,set", "short.mp4,white,2,4,north,test")
    assert summary(table)["Ignored"].startswith("tmin, tmax, site, set")
    columns = {"start": "tmin", "end": "tmax", "group": "Site", "subset": "set"}
    assert "Ignored" not in summary(table, **columns)
    for kind in ("clips", "recordings"):
        # The config alone must be enough to read the table again.
        scan = read_dataset(scan_dataset(table, kind, columns).dataset, StudyExtension())
        assert (scan.videos[0].group, scan.videos[0].subsets) == ("north", ("test",))
    assert_labels_the_white_frames(scan.recordings[0])
    for wrong in ({"group": "place"}, {"place": "site"}):
        with pytest.raises(UserError, match="place"):
            scan_dataset(table, columns=wrong)


@pytest.mark.slow
def test_every_run_of_fit_describes_the_current_labels(folder: Path, capfd: pytest.CaptureFixture[str]) -> None:
    rows = ["file,label,tmin,tmax,site", "short.mp4,white,2,4,north", "late.mp4,white,5,7,south"]
    run = folder / "run"
    command = ["fit", str(write(folder / "a.csv", *rows)), "-o", str(run), "--backbone", "none", "--dry-run"]
    command += ["--columns", "path=file,start=tmin,end=tmax", "--columns", "group=site"]
    assert main(command) == 0
    assert "white (2 events, 4.0 s)" in capfd.readouterr().out
    write(folder / "a.csv", *rows, "short.mp4,black,5,6,north")
    assert main(command) == 0
    assert "black (1 event, 1.0 s)" in capfd.readouterr().out
    assert set(pd.read_parquet(open_run(run).manifest / "manifest.parquet")["group"]) == {"north", "south"}


@pytest.mark.parametrize("columns", ["start_time,end_time", "from,to", "onset,duration"])
def test_time_columns_with_unknown_names_are_refused(tmp_path: Path, columns: str) -> None:
    table = write(tmp_path / "a.csv", f"path,label,{columns}", "a.mp4,walk,0,4")
    with pytest.raises(UserError, match=columns.replace(",", ", ")):
        scan_dataset(table)
    assert scan_dataset(table, columns={"start": "", "end": ""}).classes == ["walk"]


@pytest.mark.parametrize(("name", "expected"), [("a.xlsx", r"\.xlsx"), ("a.json", "Label Studio"), ("a.eaf", "ELAN")])
def test_a_file_in_another_format_is_identified_in_the_error(name: str, expected: str, folder: Path) -> None:
    with pytest.raises(UserError, match=expected):
        scan_dataset(write(folder / name, '{"images": []}'))


def test_other_tables_in_a_folder_are_reported_but_do_not_replace_its_classes(tmp_path: Path) -> None:
    write(tmp_path / "own/walk/a.mp4")
    write(tmp_path / "own/walk/a.csv", "frame,x,visible", "0,0.5,1")
    write(tmp_path / "own/info.csv", "path,seconds,has_sound", "walk/a.mp4,2.5,1")
    write(tmp_path / "own/predicted.csv", "video,label,probability", "walk/a.mp4,run,0.9")
    write(tmp_path / "own/scores.xlsx")
    text = summary(tmp_path / "own")
    assert text["Classes"] == "walk (1)"
    assert "info.csv; predicted.csv; scores.xlsx; a.csv" in text["Warning"]


# Events


def test_all_bad_events_are_reported_with_their_lines(folder: Path) -> None:
    rows = ("gone.mp4,walk,1,2", "gone.mp4,walk,3,4", "short.mp4,walk,8,14", "long.mp4,walk,0,4", "long.mp4,a,200,201")
    with pytest.raises(UserError) as error:
        scan_dataset(events_csv(folder, *rows))
    assert re.findall(r"events\.csv:(\d): ", str(error.value)) == ["2", "4", "6"]
    with pytest.raises(UserError, match="3 rows"):
        scan_dataset(events_csv(folder, "short.mp4,walk,5,3", "short.mp4,walk,,", "short.mp4,walk,x,2"))


def test_unscored_time_does_not_hide_that_the_labels_stop_early(folder: Path) -> None:
    rows = ("long.mp4,walk,3,6", "long.mp4,run,13,17", "long.mp4,unscored:run,100,125")
    assert "after 17 s" in summary(events_csv(folder, *rows))["Warning"]


def test_a_stretch_without_events_is_normal_if_another_recording_has_a_longer_gap(folder: Path) -> None:
    shutil.copy(folder / "long.mp4", folder / "sparse.mp4")
    late = [f"long.mp4,walk,{start},{start + 3}" for start in range(50, 120, 10)]
    assert "before 50 s" in summary(events_csv(folder, *late))["Warning"]
    assert "Warning" not in summary(events_csv(folder, *late, "sparse.mp4,walk,5,9", "sparse.mp4,walk,100,110"))


def test_a_short_recording_and_one_that_is_listed_without_events_get_no_warning(folder: Path) -> None:
    assert "Warning" not in summary(events_csv(folder, "short.mp4,walk,2,8", "long.mp4,,,"))


def test_a_trial_that_no_row_mentions_gets_a_warning(folder: Path) -> None:
    sheet = write(
        folder.parent / "sheet.csv", "file,start,end,observation", "videos/long.mp4,0,60,a", "videos/long.mp4,60,120,b"
    )
    assert len(scan_dataset(events_csv(folder, "long.mp4,walk,5,55"), sheet=sheet).notes.warnings) == 1


def test_only_the_stated_spans_are_annotated(folder: Path) -> None:
    rows = ("long.mp4,walk,3,6", "long.mp4,walk,13,16", "long.mp4,walk,0:38,0:42", "short.mp4,,,")
    assert re.search(r"42 s.*125 s.*long\.mp4", summary(events_csv(folder, *rows))["Warning"])
    table = events_csv(folder, *rows, "long.mp4,annotated,0,40", "long.mp4,annotated,100,110")
    long, short = scan_dataset(table).recordings
    assert (long.annotated, short.annotated) == ([(0, 40), (100, 110)], [(0, 10)])
    assert long.events[-1] == Event("walk", 38, 40)
    text = summary(table)
    assert "Warning" not in text
    assert text["Classes"] == "walk (3 events, 8.0 s); background (52.0 s)"
    assert "long.mp4 50 of 125 s" in text["Annotated"]


@pytest.mark.parametrize("layout", ["column", "boris"])
def test_the_events_of_two_coders_are_never_merged(folder: Path, layout: str) -> None:
    if layout == "column":
        rows = ("short.mp4,annotated,0,10,", "short.mp4,white,2,4,Zoe", "short.mp4,white,3,6,Ann")
        path = write(folder / "a.csv", "path,label,start,end,Coder", *rows)
    else:
        path = project(folder, observation(["short.mp4"], 2, 4), observation(["short.mp4"], 3, 6))

    [recording] = scan_dataset(path).recordings
    first, second = recording.codings.values()
    assert recording.events == first.events == [Event("white", 2, 4)]
    assert second.events == [Event("white", 3, 6)]


def test_raters_duplicates_and_overlaps_are_reported(folder: Path) -> None:
    header = "path,label,start,end,rater"
    rows = ("short.mp4,rise,2,4,A", "short.mp4,fall,4,6,A", "short.mp4,Background,6,7,A")
    text = summary(write(folder / "a.csv", header, *rows, rows[0]))
    assert "Multi-label" not in text
    assert "rise in short.mp4" in text["Warning"]
    assert "'Background' and 'background'" in text["Warning"]
    table = write(folder / "a.csv", header, *rows[:2], "short.mp4,rise,2.3,4.3,B")
    assert scan_dataset(table).recordings[0].events == [Event("rise", 2, 4), Event("fall", 4, 6)]
    text = summary(table)
    assert "--train-on" in text["Warning"]
    assert "Multi-label" not in text
    write(table, header, *rows[:2], "short.mp4,rise,2.3,5.5,A")
    assert re.search(r"rise.*fall.* 4 s.*short\.mp4", summary(table)["Multi-label"])
    write(table, "path,label,start,end,subset", "short.mp4,rise,2,6,test", "short.mp4,fall,3,6,", "late.mp4,fall,4,6,")
    assert "Multi-label" not in summary(table)


@pytest.mark.slow
@pytest.mark.parametrize("groups", [("", ""), ("short", "long")])
def test_groups_are_recommended_only_for_recordings_without_them(groups: tuple[str, str], folder: Path) -> None:
    rows = (f"short.mp4,walk,1,2,{groups[0]}", f"long.mp4,walk,1,2,{groups[1]}")
    dataset = scan_dataset(write(folder / "a.csv", "path,label,start,end,group", *rows)).dataset
    dataset = dataset.model_copy(update={"cross_validation": 2, "probe": "headers"})
    output = folder.parent / "manifests/a"
    inventory(dataset, output)
    split = read_findings(output)[0]
    assert (split.level == "warning") == ("`group`" in split.found) == (not any(groups))


def test_one_row_gives_the_subset_of_a_recording(folder: Path) -> None:
    table = write(folder / "a.csv", "path,label,start,end,subset", "short.mp4,walk,1,2,test", "short.mp4,walk,3,4,")
    for source in (table, folder):
        assert scan_dataset(source).recordings[0].subset == "test"


@pytest.mark.slow
def test_a_clip_at_the_end_of_a_delayed_video_stream_is_usable(folder: Path) -> None:
    dataset = scan_dataset(
        events_csv(folder, "late.mp4,a,11,13", "late.mp4,b,5,7", "late.mp4,b,14,15"), "clips"
    ).dataset
    inventory(dataset, folder.parent / "manifests/a")
    manifest = pd.read_parquet(folder.parent / "manifests/a/manifest.parquet").set_index("start")
    assert manifest["status"].to_dict() == {5: "accepted", 11: "accepted", 14: "rejected"}


def test_several_paths_to_one_file_are_one_recording(folder: Path) -> None:
    (folder / "link.mp4").symlink_to(folder / "short.mp4")
    paths = ("short.mp4", "./short.mp4", folder / "short.mp4", "link.mp4")
    table = events_csv(folder, *(f"{path},walk,{start},{start + 1}" for start, path in enumerate(paths)))
    (recording,) = scan_dataset(table).recordings
    assert len(recording.events) == 4


@pytest.mark.parametrize("name", ["cam.mp4", "door.avi", "day1/door.mp4", "day1/cam.mov", "C:/day3/door.mp4"])
def test_events_are_never_assigned_to_the_wrong_video(originals: Path, tmp_path: Path, name: str) -> None:
    for file in ("day1/cam.mp4", "day1/cam.mov", "day2/cam.mp4", "day2/door.mp4"):
        shutil.copyfile(originals / "short.mp4", write(tmp_path / file))
    rows = ("C:\\study\\day1\\cam.mp4,walk,0,4", "/home/anna/day2/door.mp4,walk,0,4")
    recordings = scan_dataset(events_csv(tmp_path, *rows)).recordings
    assert [recording.name for recording in recordings] == ["day1/cam.mp4", "day2/door.mp4"]
    with pytest.raises(UserError, match=r"events\.csv:4: "):
        scan_dataset(events_csv(tmp_path, *rows, f"{name},fall,0,4"))


def test_a_predicted_csv_is_read_as_it_is(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder.parent)
    table = write(folder.parent / "out/a.csv", "video,label,start,end,score", "videos/late.mp4,white,5,7,0.9")
    (recording,) = scan_dataset(table).recordings
    assert recording.seconds == pytest.approx(13, abs=0.2)
    assert_labels_the_white_frames(recording)


@pytest.mark.parametrize("video", ["late.mp4", pytest.param("variable.mkv", marks=pytest.mark.slow)])
@pytest.mark.parametrize("layout", ["ranges", "names", "every_fifth", "one_hot"])
def test_frame_numbers_become_player_time(folder: Path, video: str, layout: str) -> None:
    frames = pd.DataFrame({"path": video, "frame": range(100), "label": ""})
    frames.loc[20:39, "label"] = "white"
    source = folder / "a.csv"
    if layout == "ranges":
        write(source, "path,label,first_frame,last_frame", f"{video},white,20,39")
    elif layout == "one_hot":
        # As DeepEthogram writes it: one file per video, and -1 for frames without a label.
        is_white = frames["label"] == "white"
        flags = pd.DataFrame({"background": ~is_white, "white": is_white}).astype(int)
        flags.loc[80:] = -1
        flags.to_csv(folder / f"{Path(video).stem}_labels.csv")
        source = folder
    else:
        frames[:: 5 if layout == "every_fifth" else 1].to_csv(source, index=False)
    (recording,) = scan_dataset(source).recordings
    assert_labels_the_white_frames(recording)
    if layout == "one_hot":
        assert recording.annotated[0] == pytest.approx((3, 11) if video == "late.mp4" else (0, 15), abs=0.01)


FRAME_ROWS = [f"short,{frame},white" for frame in range(20)]


@pytest.mark.parametrize("rows", [["take,label,start,end", "short,white,2,4"], ["take,frame,label", *FRAME_ROWS]])
def test_the_error_for_an_unrecognized_path_column_names_the_option_that_fixes_it(folder: Path, rows: list) -> None:
    table = write(folder / "a.csv", *rows)
    with pytest.raises(UserError, match="--columns path="):
        scan_dataset(table)


def test_scattered_frames_are_refused(folder: Path) -> None:
    rows = (f"short.mp4,{frame},white" for frame in (3, 20, 71, 90))
    with pytest.raises(UserError, match="scattered"):
        scan_dataset(write(folder / "a.csv", "path,frame,label", *rows))


def test_a_folder_of_elan_files_is_read(folder: Path) -> None:
    for name, origin, start in (("test/a", 500, 4500), ("train/b", 0, 2000)):
        video = "late.mp4" if origin else "short.mp4"
        document = Eaf()
        document.add_linked_file(f"file:///C:/my%20study/{video}", mimetype="video/mp4", time_origin=origin or None)
        for tier, text in (("color", "white"), ("Animal", "ant")):
            document.add_tier(tier)
            document.add_annotation(tier, start, start + 2000, text)
        document.to_file(write(folder / f"{name}.eaf"))
    recordings = scan_dataset(folder, columns={"group": "animal"}).recordings
    assert [(recording.group, recording.subset) for recording in recordings] == [("ant", "test"), ("ant", "train")]
    for recording in recordings:
        assert_labels_the_white_frames(recording)


def test_label_studio_counts_frames_from_one_at_its_own_rate(folder: Path) -> None:
    def task(video: str, start: int, end: int, **data: object) -> dict:
        value = {"ranges": [{"start": start, "end": end}], "timelinelabels": ["white"]}
        annotations = [{"result": [{"type": "timelinelabels", "value": value}]}]
        return {"data": {"video": video, **data}, "annotations": annotations}

    tasks = [task("/data/upload/3/0a1b2c3d-short.mp4", 21, 40), task("/data/local-files/?d=x%2Flate.mp4", 51, 70)]
    tasks.append(task("https://example.org/long.mp4?token=1", 49, 96, fps=24, group="ant"))
    tasks.append({"data": {"video": "variable.mkv"}, "annotations": []})
    export = write(folder / "export.json", json.dumps(tasks))
    *annotated, unlabeled = scan_dataset(export).recordings
    for recording in annotated:
        assert_labels_the_white_frames(recording)
    assert (annotated[2].group, unlabeled.annotated) == ("ant", [])
    assert "frameRate" in summary(export)["Warning"]
    regions = [{"type": "labels", "value": {"start": 2, "end": 4, "labels": ["white"]}}, {"type": "choices"}]
    write(export, json.dumps([{"data": {"video": "short.mp4"}, "annotations": [{"result": regions}]}]))
    assert_labels_the_white_frames(scan_dataset(export).recordings[0])
    assert "choices" in summary(export)["Warning"]


# BORIS


def observation(files: list[str], *times: float, **settings: object) -> dict:
    """Return an observation of `white` with a time offset of 100 s."""
    events = [[time + 100, "", "white", "", ""] for time in times]
    lengths = {file: 10 if "short" in file else 125 for file in files}
    entry = {"type": "MEDIA", "file": {"1": files}, "media_info": {"length": lengths}, "events": events}
    return entry | {"time offset": 100} | {key.replace("_", " "): value for key, value in settings.items()}


def project(folder: Path, *observations: dict) -> Path:
    behaviors = {"0": {"code": "white", "type": "State event"}, "1": {"code": "peck", "type": "Point event"}}
    content = {"behaviors_conf": behaviors, "observations": dict(enumerate(observations))}
    return write(folder / "a.boris", json.dumps(content))


def test_boris_times_count_from_the_offset_and_across_consecutive_files(folder: Path) -> None:
    files = ["C:\\videos\\short.mp4", "C:\\videos\\long.mp4"]
    header = "Observation id\tSource\tTime offset (s)\tMedia duration (s)\tBehavior\tBehavior type"
    prefix = f"0\tplayer #1:{';'.join(files)}|player #2:b.mp4\t100\t10.000;125.000|9"
    rows = [f"{prefix}\twhite\tSTATE\t108\t113", f"{prefix}\tpeck\tPOINT\t105\t105"]
    aggregated = write(folder / "a.tsv", f"{header}\tStart (s)\tStop (s)", *rows)
    rows = [f"{prefix}\twhite\tSTART\t108", f"{prefix}\tpeck\tPOINT\t109", f"{prefix}\twhite\tSTOP\t113"]
    tabular = write(folder / "b.tsv", f"{header}\tTime", *rows)
    for path in (project(folder, observation(files, 8, 13)), aggregated, tabular):
        first, second = scan_dataset(path, classes=["white"]).recordings
        assert (first.events, second.events) == ([Event("white", 8, 10)], [Event("white", 0, 3)])
        assert first.group == second.group == "0"
    assert Event("peck", 9, 9) in scan_dataset(tabular).recordings[0].events
    assert Event("peck", 5, 5) in scan_dataset(aggregated).recordings[0].events
    with pytest.raises(UserError, match="never stops"):
        scan_dataset(project(folder, observation(files, 8)))
    with pytest.raises(UserError, match="unpaired"):
        scan_dataset(write(tabular, f"{header}\tTime", rows[2], rows[0]))


def test_time_outside_the_intervals_of_boris_observations_is_not_annotated(folder: Path) -> None:
    both = observation(["short.mp4", "long.mp4"], 2, 4, 20, 22, observation_time_interval=[15, 35])
    path = project(folder, both, observation(["long.mp4"], 110, 112, observation_time_interval=[100, 0]))
    short, long = scan_dataset(path).recordings
    assert (short.annotated, short.events) == ([], [])
    assert long.annotated == [(5, 25), (100, 125)]
    assert long.events == [Event("white", 10, 12), Event("white", 110, 112)]
    assert "white at 2 s in short.mp4" in summary(path)["Warning"]
    for interval in ([8, 2], [60, 120]):
        with pytest.raises(UserError, match="observation '0'"):
            scan_dataset(project(folder, observation(["short.mp4"], 1, 2, observation_time_interval=interval)))


def test_groups_and_subsets_are_read_from_boris(folder: Path) -> None:
    entry = observation(["short.mp4"], 2, 4) | {"independent_variables": {"Group": "cow", "subset": "test"}}
    header = "Observation id,Source,group,subset,Behavior,Behavior type,Start (s),Stop (s)"
    export = write(folder / "a.csv", header, "a,player #1:short.mp4,cow,test,white,STATE,2,4")
    for path in (project(folder, entry), export):
        (recording,) = scan_dataset(path).recordings
        assert (recording.group, recording.subset) == ("cow", "test")
        assert_labels_the_white_frames(recording)
        assert ("offset" in summary(path).get("Warning", "")) == (path == export)


def test_boris_7_exports_are_read(folder: Path) -> None:
    preamble = ("Observation id,a,,,", ",,,,", "", "Time offset (s),5.0", "variable,value,,,", "group,cow,,,", "Note")
    rows = ("7.000,short.mp4,10.0,white,START", "9.000,short.mp4,10.0,white,STOP")
    tabular = write(folder / "a.csv", *preamble, "Time,Media file path,Total length,Behavior,Status", *rows)
    (recording,) = scan_dataset(tabular).recordings
    assert recording.group == "cow"
    assert_labels_the_white_frames(recording)
    # The times count from the start of an earlier file, which this export does not name.
    header = "Observation id,Media file,Total length,Behavior,Behavior type,Start (s),Stop (s)"
    with pytest.raises(UserError, match=r"\.boris"):
        scan_dataset(write(folder / "a.csv", header, "a,long.mp4,135.0,white,STATE,12,14"))


def test_boris_subjects_become_regions_and_modifiers_classes(folder: Path) -> None:
    events = [[101, "ant", "white", "dim|None"], [102, "bee", "white", ""], [103, "ant", "white", "dim|None"]]
    events += [[104, "bee", "white", ""], [105, "bee", "peck", ""]]
    path = project(folder, observation(["short.mp4"], events=events))
    assert all(word in summary(path)["Warning"] for word in ("ant; bee", "dim"))
    assert "ant_white" in scan_dataset(path, columns={"label": "subject+behavior"}).classes

    assert "dim" not in summary(path, label="behavior+modifier")["Warning"]

    regions = regions_csv(folder, "ant=0,0,16,32", "bee=16,0,16,32")
    ant, bee = scan_dataset(path, columns={"label": "behavior+modifier"}, regions=regions).recordings
    assert ant.events == [Event("white_dim", 1, 3)]
    assert bee.events == [Event("white", 2, 4), Event("peck", 5, 5)]


# Regions, unscored classes and the choice of classes


def regions_csv(folder: Path, *options: str) -> Path:
    write_regions(folder.parent / "regions.csv", parse_regions(options))
    return folder.parent / "regions.csv"


def through_manifest(dataset: FitDataset, folder: Path) -> dict[str, Recording]:
    dataset = dataset.model_copy(update={"cross_validation": 2, "probe": "headers"})
    inventory(dataset, folder.parent / "manifests/a")
    return listed_recordings(folder.parent / "manifests/a")


def test_each_region_is_a_recording_and_those_of_a_video_share_a_group(folder: Path) -> None:
    own = write(folder.parent / "own.csv", "path,region,left,top,width,height", "videos/late.mp4,c,4,4,20,20")
    regions = regions_csv(folder, "a=0,0,16,32", "b=16,0,16,32", str(own))
    rows = ("short.mp4,walk,1,2,a", "short.mp4,run,1,3,b", "long.mp4,run,5,6,b", "late.mp4,walk,5,6,")
    table = write(folder / "a.csv", "path,label,start,end,region", *rows)

    recordings = through_manifest(scan_dataset(table, regions=regions).dataset, folder)

    assert list(recordings) == ["late@c", "long@a", "long@b", "short@a", "short@b"]
    assert recordings["short@b"].region == Region("b", 16, 0, 16, 32)
    assert recordings["short@b"].events == [Event("run", 1, 3)]
    assert recordings["short@a"].group == recordings["short@b"].group != recordings["long@b"].group
    assert recordings["long@a"].annotated == []


@pytest.mark.parametrize(
    ("cell", "options"),
    [("a", []), ("a", ["b=0,0,16,16"]), ("a", ["a=20,0,16,16"]), ("", ["a=0,0,16,16", "b=16,0,16,16"])],
)
def test_an_event_needs_a_region_that_exists(folder: Path, cell: str, options: list[str]) -> None:
    table = write(folder / "a.csv", "path,label,start,end,region", f"short.mp4,walk,1,2,{cell}")
    with pytest.raises(UserError, match="region"):
        scan_dataset(table, regions=regions_csv(folder, *options))


@pytest.mark.parametrize("cell", [None, "-1", "NA", ""])
def test_a_class_that_was_not_scored_is_unknown(folder: Path, cell: str | None) -> None:
    frames = pd.DataFrame({"walk": np.arange(100) < 20, "freeze": np.arange(100) >= 80}).astype(int)
    frames.to_csv(folder / "long.csv", index_label="frame")
    (frames[["walk"]] if cell is None else frames.assign(freeze=cell)).to_csv(folder / "short.csv")

    scan = scan_dataset(folder)
    long, short = through_manifest(scan.dataset, folder).values() if cell is None else scan.recordings

    classes, times = ["background", "freeze", "walk"], np.array([1.0, 9.0, 11.0])
    assert short.events == [Event("walk", 0, 2)]
    assert scan.multi_label_reason
    assert known(short, classes, times).tolist() == [[1, 0, 1], [0, 0, 1], [0, 0, 0]]
    assert known(long, classes, times).tolist() == [[1, 1, 1], [1, 1, 1], [0, 0, 0]]


def test_elan_tiers_as_classes_with_a_missing_tier_and_an_empty_file(folder: Path) -> None:
    for name, tiers in (("late", ()), ("long", ("walk", "run")), ("short", ("walk",))):
        document = Eaf()
        document.add_linked_file(f"file:///C:/{name}.mp4", mimetype="video/mp4")
        for second, tier in enumerate(tiers):
            document.add_tier(tier)
            document.add_annotation(tier, 1000 * second, 1000 * second + 500, "x")
        document.to_file(folder / f"{name}.eaf")
    assert all(word in summary(folder)["Warning"] for word in ("run,walk", "late.eaf"))

    late, long, short = scan_dataset(folder, classes=["walk", "run=sprint"]).recordings
    assert late.annotated == []
    assert long.events == [Event("walk", 0, 0.5), Event("sprint", 1, 1.5)]
    assert (long.unscored, short.unscored) == ({}, {"sprint": [(0, 10)]})


def test_classes_are_chosen_among_pose_features(folder: Path) -> None:
    is_white = (np.arange(100) // 20 == 1).astype(int)
    pd.DataFrame({"nose_x": 0.3, "nose_p": 1, "white": is_white}).to_csv(folder / "short.csv")
    assert all(word in summary(folder / "short.csv")["Warning"] for word in ("nose_p", "0.0%"))
    assert_labels_the_white_frames(scan_dataset(folder, classes=["white"]).recordings[0])
    for wrong in ("black", "nose_x"):
        with pytest.raises(UserError, match=wrong):
            scan_dataset(folder / "short.csv", classes=["white", wrong])


def test_the_classes_of_clips_are_renamed_merged_and_dropped(tmp_path: Path) -> None:
    table = write(tmp_path / "a.csv", "path,label", "a.mp4,0", "b.mp4,walk", "c.mp4,junk", "d.mp4,run")
    scan = scan_dataset(table, classes=["0=walk", "junk=", "*"])
    assert [video.labels for video in scan.videos] == [("walk",), ("walk",), (), ("run",)]
    assert not scan.multi_label_reason


def test_label_studio_choices_label_clips_with_or_without_the_upload_prefix(tmp_path: Path) -> None:
    tree(tmp_path, "calm.mp4", "0a1b2c3d-wild.mp4")
    tasks = []
    for name in ("calm", "wild"):
        result = [{"type": "choices", "value": {"choices": [name]}}]
        tasks.append({"data": {"video": f"/data/upload/3/0a1b2c3d-{name}.mp4"}, "annotations": [{"result": result}]})
    videos = scan_dataset(write(tmp_path / "a.json", json.dumps(tasks))).videos
    assert {video.id: video.labels for video in videos} == {"calm": ("calm",), "0a1b2c3d-wild": ("wild",)}


def test_point_events_are_read(folder: Path) -> None:
    times = write(folder / "a.csv", "path,label,time", "short.mp4,peck,0", "short.mp4,peck,0:02.5")
    for table in (times, events_csv(folder, "short.mp4,peck,0,0", "short.mp4,peck,2.5,2.5")):
        assert scan_dataset(table).recordings[0].events == [Event("peck", 0, 0), Event("peck", 2.5, 2.5)]


@pytest.mark.slow
def test_long_unlabeled_videos_are_recordings_unless_the_user_says_otherwise(folder: Path) -> None:
    assert len(scan_dataset(folder, "recordings").recordings) == 4
    own = tree(folder.parent / "own", "broken.mp4", "camera.seq", "notes.txt")
    shutil.copy(folder / "long.mp4", own)
    assert not scan_dataset(own, "clips").recordings
    assert list(through_manifest(scan_dataset(own).dataset, own)) == ["long"]
    warning = summary(own)["Warning"]
    assert [name in warning for name in ("broken.mp4", "camera.seq", "notes.txt")] == [True, True, False]


def test_a_raw_stream_is_found_and_keeps_its_frame_rate(originals: Path, tmp_path: Path) -> None:
    ffmpeg("-i", originals / "short.mp4", "-c", "copy", tmp_path / "a.h264")
    assert scan_dataset(tmp_path, "recordings").recordings[0].seconds == pytest.approx(10)
    with av.open(tmp_path / "a.h264") as container:
        assert packet_timing(container, container.streams.video[0]).fps == 10


@pytest.mark.parametrize("start", [3, 110])
def test_a_long_stretch_before_the_first_event_is_reported(start: int, folder: Path) -> None:
    warning = summary(events_csv(folder, f"long.mp4,walk,{start},{start + 2}"))["Warning"]
    assert (f"before {start} s" in warning) == (start == 110)


def test_label_studio_regions_that_are_not_labels_over_time_give_no_events(folder: Path) -> None:
    regions = [
        {"type": "labels", "value": {"start": 2, "end": 4, "labels": ["white"]}},
        {"type": "textarea", "value": {"start": 2, "end": 4, "text": ["a note"]}},
    ]
    tasks = [{"data": {"video": "short.mp4"}, "annotations": [{"result": regions}]}]
    assert scan_dataset(write(folder / "export.json", json.dumps(tasks))).recordings[0].events == [Event("white", 2, 4)]


def test_frames_without_timestamps_are_counted_at_the_frame_rate(folder: Path) -> None:
    ffmpeg("-i", folder / "short.mp4", "-c", "copy", folder / "raw.h264")
    rows = [f"raw.h264,{frame},{'white' if 20 <= frame < 40 else ''}" for frame in range(100)]
    (recording,) = scan_dataset(write(folder / "frames.csv", "path,frame,label", *rows)).recordings
    assert [event[1:3] for event in recording.events] == [pytest.approx((2, 4))]


def test_a_path_from_another_machine_and_the_bare_name_are_one_recording(folder: Path) -> None:
    labels = events_csv(folder, "C:/monday/short.mp4,walk,1,2", "short.mp4,walk,4,5")
    (recording,) = scan_dataset(labels).recordings
    assert len(recording.events) == 2


def test_regions_of_a_missing_video_are_reported(folder: Path, tmp_path: Path) -> None:
    regions = tmp_path / "regions.csv"
    write_regions(regions, {name: [Region("all", 0, 0, 32, 32)] for name in ("short.mp4", "typo.mp4")})
    labels = events_csv(folder, "short.mp4,walk,1,5")
    assert "typo.mp4" in describe_labels(scan_dataset(labels, regions=regions), labels)


def test_an_empty_file_of_one_rater_does_not_cancel_the_labels_of_another(folder: Path) -> None:
    document = Eaf()
    document.add_linked_file("file:///C:/short.mp4", mimetype="video/mp4")
    document.to_file(folder / "empty.eaf")
    document.add_annotation("default", 1000, 2000, "walk")
    document.to_file(folder / "coded.eaf")

    (recording,) = [recording for recording in scan_dataset(folder).recordings if recording.annotated]
    assert (recording.annotated, recording.events) == ([(0, 10)], [Event("walk", 1, 2)])


def test_an_event_may_end_slightly_after_its_video(folder: Path) -> None:
    [recording] = scan_dataset(events_csv(folder, "short.mp4,walk,8,10.5"), "recordings").recordings
    assert recording.events == [Event("walk", 8, 10)]
    with pytest.raises(UserError, match=r"11\.5"):
        scan_dataset(events_csv(folder, "short.mp4,walk,8,11.5"), "recordings")


@pytest.mark.parametrize("last_end", [25, 120])
def test_only_the_time_after_the_last_event_counts_as_a_long_stretch(last_end: int, folder: Path) -> None:
    rows = [f"long.mp4,walk,{end - 2},{end}" for end in range(5, last_end + 1, 5)]
    warning = summary(events_csv(folder, *rows)).get("Warning", "")
    assert (f"after {last_end} s" in warning) == (last_end == 25)


def test_elan_times_follow_the_first_of_several_videos(folder: Path) -> None:
    document = Eaf()
    for video, origin in (("short", 500), ("long", 3000)):
        document.add_linked_file(f"file:///C:/{video}.mp4", mimetype="video/mp4", time_origin=origin)
    document.add_tier("color")
    document.add_annotation("color", 1500, 3500, "white")
    document.to_file(folder / "a.eaf")

    [recording] = scan_dataset(folder / "a.eaf").recordings
    assert (Path(recording.file).stem, recording.events) == ("short", [Event("white", 2, 4)])


def test_unscored_time_is_renamed_and_dropped_with_its_class(folder: Path) -> None:
    rows = ["walk,1,2", "run,3,4", "unscored:walk,5,6", "unscored:run,7,8"]
    path = events_csv(folder, *(f"short.mp4,{row}" for row in rows))
    [recording] = scan_dataset(path, classes=["run=sprint", "walk="]).recordings
    assert (recording.events, recording.unscored) == ([Event("sprint", 3, 4)], {"sprint": [(7, 8)]})


def test_start_and_stop_rows_are_refused_but_other_columns_may_say_on_and_off(folder: Path) -> None:
    def read(notes: list[str]) -> list[Event]:
        rows = [f"long.mp4,peck,{number**2},{note}" for number, note in enumerate(notes, 1)]
        return scan_dataset(write(folder / "events.csv", "path,label,time,lamp", *rows)).recordings[0].events

    pecks = [Event("peck", number**2, number**2) for number in range(1, 11)]
    assert read(["on"] * 5 + ["off"] * 5) == pecks
    assert read(["on", "dim"] * 5) == pecks
    with pytest.raises(UserError, match="lamp"):
        read(["start", "stop"] * 5)


def test_a_table_of_frames_without_background_must_not_skip_a_frame(folder: Path) -> None:
    rows = [f"short.mp4,{frame},{'walk' if frame < 50 else 'run'}" for frame in range(100)]
    [recording] = scan_dataset(write(folder / "frames.csv", "path,frame,label", *rows)).recordings
    assert recording.events == [Event("walk", 0, 5), Event("run", 5, 10)]

    del rows[30]
    with pytest.raises(UserError, match=r"frames\.csv"):
        scan_dataset(write(folder / "frames.csv", "path,frame,label", *rows))


# Limits of times, trials and warnings


Read = Callable[..., tuple[list[Recording], list[str]]]


def warned_about(notes: LabelNotes) -> list[str]:
    return [example for examples in notes.warnings.values() for example in examples]


@pytest.fixture
def read(originals: Path, tmp_path: Path) -> Read:
    """Read labels and a sheet, with lines separated by spaces. Return the recordings and the subjects of warnings."""

    def read(
        labels: str | Path, sheet: str = "file", header: str = "path,label,start,end", **settings: object
    ) -> tuple:
        path = labels if isinstance(labels, Path) else write(tmp_path / "a.csv", header, *labels.split())
        files = {"annotations": {"train": str(path)}, "sheet": str(write(tmp_path / "sheet.csv", *sheet.split()))}
        dataset = FitDataset(format="events", window=2, videos=[str(originals), str(tmp_path)], **files, **settings)
        notes = LabelNotes()
        return StudyExtension().recordings(dataset, notes).recordings, warned_about(notes)

    return read


def test_events_must_start_within_their_own_file(read: Read) -> None:
    sheet = "file long.mp4|short.mp4"
    [recording], _ = read("long,a,126,127 short,b,9,11 short,c,10,10", sheet)
    assert recording.events == [Event("a", 126, 127), Event("b", 134, 135), Event("c", 135, 135)]
    for row in (
        "short,a,9,11.5",
        "short,a,10,10.5",
        "short,a,10.5,10.5",
        "short,annotated,3,3",
        "short,annotated,3,12",
    ):
        with pytest.raises(UserError, match=r"a\.csv:2"):
            read(row, sheet)
    with pytest.raises(UserError, match=r"a\.csv:2"):
        read("short,a,11,12", "file late.mp4|short.mp4|long.mp4")


def test_brief_events_at_the_very_start_are_suspected_to_be_in_minutes(read: Read) -> None:
    for rows in ("long,a,0.5,0.75 long,a,1.5,2.19", "long,annotated,0,2 long,a,1,1.5 short,,,"):
        with pytest.raises(UserError, match="start_s"):
            read(rows)
        assert read(rows, header="path,label,start_s,end_s")[0][0].events
    for rows in ("long,a,0.5,1.5", "long,a,0.5,2", "long,a,2,2.22", "long,a,1,1.5 short,a,1,1.5"):
        assert read(rows)[0][0].events


@pytest.mark.parametrize(("video", "num_frames", "slack"), [("short", 100, 2), ("long", 1250, 6)])
def test_the_number_of_unnumbered_rows_must_roughly_match_the_frame_count(
    read: Read, video: str, num_frames: int, slack: int
) -> None:
    def read_frames(count: int) -> list[Event]:
        return read(f"{video},1 " * 5 + f"{video},0 " * (count - 5), header="path,a")[0][0].events

    assert read_frames(num_frames + slack) == [Event("a", 0, 0.5)]
    with pytest.raises(UserError, match=f"{num_frames} frames"):
        read_frames(num_frames - slack - 1)


def test_frame_numbers_follow_a_variable_frame_rate(read: Read) -> None:
    [recording], _ = read("variable,a,0,4 variable,a,20,98", header="path,label,first_frame,last_frame")
    assert recording.events == [Event("a", 0, 0.5), Event("a", 3, 18.8)]


def test_only_repeated_overlapping_and_unwatched_events_get_a_warning(read: Read) -> None:
    rows = [
        "annotated,1,8",
        "adjacent,1,2",
        "adjacent,2,3",
        "twice,3,4",
        "twice,3,4",
        "overlap,4,6",
        "overlap,5,7",
        "outside,8,9",
    ]
    [recording], warnings = read(" ".join(f"short,{row}" for row in rows))
    assert [event[1:3] for event in recording.events] == [(1, 2), (2, 3), (3, 4), (4, 7)]
    assert [warning.split()[0] for warning in warnings] == ["twice", "overlap", "outside"]


@pytest.mark.parametrize(
    ("trial", "rows", "num_warnings"),
    [
        ("20,42", "long,a,30,32", 0),
        ("20,43", "long,a,30.5,32.5", 2),
        ("20,90", "long,a,50,60", 0),
        ("20,90", "long,a,51,59", 2),
        ("20,120", " ".join(f"long,a,{start},{start + 4}" for start in range(40, 100, 8)), 0),
        ("21,119", " ".join(f"long,a,{start},{start + 4}" for start in range(42, 96, 8)), 2),
        ("20,120", "long,a,21,22 long,background,22,119", 0),
        ("20,120", "long,a,21,22 long,annotated,20,120", 0),
        ("20,50", "long,,,", 0),
        ("20,51", "long,,,", 1),
    ],
)
def test_a_stretch_without_events_is_judged_by_the_trial_and_its_bouts(
    read: Read, trial: str, rows: str, num_warnings: int
) -> None:
    assert len(read(rows, f"file,start,end long,{trial}")[1]) == num_warnings


def test_each_trial_gets_its_own_events_annotated_time_and_subset(read: Read) -> None:
    sheet = (
        "file,start,end,Subset,dose,weight short,2,4,train,5,30 short,4,6,test,5,30 short,7,9,,5,30 long,,,test,5,30"
    )
    recordings, warnings = read("short,annotated,0,6 short,early,1,2 short,a,4,4 short,late,6,7", sheet)
    assert [one.events for one in recordings] == [[], [Event("a", 4, 4)], [], []]
    assert [one.annotated for one in recordings] == [[(2, 4)], [(4, 6)], [], []]
    assert [one.subset for one in recordings] == ["train", "test", "", "test"]
    assert [warning.split()[0] for warning in warnings] == ["early", "late"]


def test_a_trial_without_events_is_background_and_a_video_without_a_row_is_reported(read: Read) -> None:
    (_, quiet, unlisted), warnings = read("short,a,1,3 late,a,4,6", "file,start,end,dose short,,4,5 short,4,,5")
    assert (quiet.events, quiet.annotated) == ([], [(4, 10)])
    assert (unlisted.observation.columns, warnings) == ({"dose": ""}, ["late.mp4"])


def test_groups_must_not_divide_a_recording_and_should_not_divide_a_subject(read: Read) -> None:
    header = "path,label,start,end,group"
    sheet = "file,subject short,rat late,rat long,rat"
    for group, warnings in [("x", ["rat"]), ("y", []), ("z", ["rat"])]:
        assert read(f"short,a,1,3,y late,a,4,6,{group}", sheet, header)[1] == warnings
    with pytest.raises(UserError, match="x, y"):
        read("short,a,1,3,x short,a,4,6,y", header=header)


def test_the_sheet_says_in_which_region_a_boris_subject_is_at_each_time(read: Read, tmp_path: Path) -> None:
    events = [[101, "ant", "peck", ""], [102, "bee", "peck", ""], [107, "ant", "peck", ""]]
    path = project(tmp_path, observation(["short.mp4"], events=events))
    regions = regions_csv(path, "left=0,0,16,32", "right=16,0,16,32")
    sheet = "file,region,subject,start,end short,left,ant,,5 short,right,bee,,5 short,right,ant,5,"
    recordings, warnings = read(path, sheet, regions=str(regions))
    assert [[event.start for event in one.events] for one in recordings] == [[1], [2], [7]]
    assert not warnings

    # A single region takes the events of one subject, but not those of two.
    regions = regions_csv(path, "left=0,0,16,32")
    with pytest.raises(UserError, match="ant"):
        read(path, regions=str(regions))
    path = project(tmp_path, observation(["short.mp4"], events=events[:1]))
    assert read(path, regions=str(regions))[0][0].events == [Event("peck", 1, 1)]
    assert not read(path)[1]


def test_a_broken_video_is_an_error_only_if_it_has_labels(read: Read, tmp_path: Path) -> None:
    write(tmp_path / "broken.mp4")
    [_], [warning] = read("broken,,,,unlabeled short,a,1,3,", header="path,label,start,end,subset")
    assert "broken.mp4" in warning
    with pytest.raises(UserError, match=r"a\.csv:2.*broken\.mp4"):
        read("broken,a,1,3")


def test_boris_events_on_a_cut_belong_to_one_file(tmp_path: Path) -> None:
    entry = observation(["short1", "short2", "short3"], -1, 2, 8, 10, 20, 23, observation_time_interval=[10, 20])
    entry["events"] = [[110, "No focal subject", "peck", ""], *entry["events"][::-1]]
    path = tmp_path / "a.boris.gz"
    path.write_bytes(gzip.compress(project(tmp_path, entry).read_bytes()))

    rows = read_rows(path, {"label": "subject+behavior"}, LabelNotes())
    assert [row.span for row in rows if not row.is_event] == [None, (0, 10), None]
    assert [(row.path, row.label, *row.span) for row in rows if row.is_event] == [
        ("short1", "white", -1, 2),
        ("short1", "white", 8, 10),
        ("short2", "peck", 0, 0),
        ("short3", "white", 0, 3),
    ]


def test_boris_playlists_that_share_a_file_share_a_session(tmp_path: Path) -> None:
    path = project(tmp_path, *(observation(list(files), 2, 4) for files in ("ab", "bc", "a", "de", "f")))
    groups = {(row.path, row.session) for row in read_rows(path, {}, LabelNotes())}
    assert sorted(groups) == [("a", "1"), ("b", "1"), ("c", "1"), ("d", "3"), ("e", "3"), ("f", "")]


def test_skipped_and_unreadable_boris_observations_are_reported(tmp_path: Path) -> None:
    plain = {"type": "MEDIA", "file": {"1": ["a"]}, "events": [[2, "", "typo", ""], [3, "ant", "peck", ""]]}
    path = project(tmp_path, observation(["a"], 2, 4, type="LIVE"), observation(["a"]), plain)
    notes = LabelNotes()
    rows = read_rows(path, {"region": "Subject", "label": "modifiers"}, notes)
    assert [(row.label, row.span, row.subject) for row in rows] == [
        ("", None, ""),
        ("annotated", (0, np.inf), ""),
        ("peck", (3, 3), "ant"),
    ]
    assert warned_about(notes) == ["typo", "0"]

    assert read_rows(path, {"label": "subject+behavior+modifier"}, notes)[2].label == "ant_peck"
    with pytest.raises(UserError, match="--columns"):
        read_rows(path, {"label": "comment"}, notes)
    with pytest.raises(UserError, match="offset"):
        read_rows(project(tmp_path, plain | {"media_info": {"offset": {"1": 2}}}), {}, notes)


def test_a_boris_export_needs_its_files_and_their_durations(tmp_path: Path) -> None:
    header = "Observation id,Source,Media duration (s),Behavior,Modifier #1,Behavior type,Start (s),Stop (s)"
    path = write(tmp_path / "a.csv", header, "live,LIVE,,peck,,POINT,3,NA", "x,a;b;c,4;7;9,peck,hard,POINT,13,NA")
    rows = read_rows(path, {"label": "behavior+modifier"}, LabelNotes())
    assert [(row.path, row.label, row.span) for row in rows if row.is_event] == [("c", "peck_hard", (2, 2))]
    for lines in [
        (header, "x,a;b,11,peck,,POINT,3,3"),
        ("Observation id,Behavior,Time", "x,peck,3"),
        ("Observation id,x",),
    ]:
        with pytest.raises(UserError, match=r"\.boris"):
            read_rows(write(path, *lines), {}, LabelNotes())


def test_label_studio_gives_coders_and_the_leaves_of_a_taxonomy(tmp_path: Path) -> None:
    def read_task(data: dict, *annotations: dict) -> list[tuple[str, str]]:
        path = write(tmp_path / "a.json", json.dumps([{"data": data, "annotations": annotations}]))
        return [(row.label, row.rater) for row in read_rows(path, {}, LabelNotes()) if row.label]

    video = {"video": "a.mp4"}
    coded = {"result": [{"type": "taxonomy", "value": {"taxonomy": [["active", "moving", "walk"]]}}]}
    annotations = [coded | {"completed_by": user} for user in (7, {"email": "ann@lab"}, None)]
    rows = read_task(video, *annotations, coded | {"was_cancelled": True})
    assert rows == [("walk", "user 7"), ("walk", "ann@lab"), ("walk", "")]
    assert read_task(video) == []
    with pytest.raises(UserError, match="path=NAME"):
        read_task({"movie": "a.mp4"}, coded)
    with pytest.raises(UserError, match="TimelineLabels"):
        read_task(video, {"result": [{"type": "videorectangle"}]})


def test_elan_reads_the_independent_tiers_or_the_chosen_one(tmp_path: Path) -> None:
    path = tmp_path / "a.eaf"
    document = Eaf()
    document.add_linked_file("file:///C:/sound.wav")
    document.add_annotation("default", 1500, 3500, "walk")
    document.add_tier("comment", parent="default")
    document.add_annotation("comment", 1500, 2500, "limps")
    document.to_file(path)
    with pytest.raises(UserError, match="Linked Files"):
        read_rows(path, {}, LabelNotes())

    for name in ("top", "side"):
        document.add_linked_file(f"file:///C:/{name}.mp4", f"./my%20videos/{name}.mp4", "video/mp4")
    document.to_file(path)
    for columns, expected in [({}, ("walk", (1.5, 3.5))), ({"label": "comment"}, ("limps", (1.5, 2.5)))]:
        notes = LabelNotes()
        [row] = read_rows(path, columns, notes)
        assert (row.label, row.span) == expected
        assert (Path(row.path), row.ethogram, notes.warnings) == (tmp_path / "my videos/top.mp4", None, {})


def test_label_studio_keeps_fractions_of_a_second(read: Read, tmp_path: Path) -> None:
    result = [{"type": "timelinelabels", "value": {"ranges": [{"start": 12, "end": 27}], "timelinelabels": ["a"]}}]
    for data, span in [({"fps": 20}, (0.55, 1.35)), ({}, (1.1, 2.7))]:
        task = {"data": {"video": "short.mp4", **data}, "annotations": [{"result": result}]}
        [recording], _ = read(write(tmp_path / "a.json", json.dumps([task])))
        assert recording.events == [Event("a", *span)]
