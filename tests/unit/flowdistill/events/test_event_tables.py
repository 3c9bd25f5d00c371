"""Test how a table of events is read and summarized."""

import itertools
import re
import shutil
from pathlib import Path

import av
import numpy as np
import pytest
from ffmpeg_command import ffmpeg
from hypothesis import given, settings
from hypothesis import strategies as st
from label_files import events_csv, manifest_of, read, summary, write

from flowdistill.__main__ import main
from flowdistill.events.recording import Recording, active, known
from flowdistill.frames.reader import packet_timing
from flowdistill.inference.events import Event
from pipeline_lib.manifest.summarize import read_findings
from pipeline_lib.utils.errors import UserError


def assert_labels_the_white_frames(recording: Recording) -> None:
    """Decode the first seconds, and compare each frame with the label that a player would show in the middle of it."""
    with av.open(recording.file) as container:
        start = container.start_time / av.time_base
        for frame in itertools.islice(container.decode(video=0), 100):
            time = frame.time - start + 0.05
            labels = [event.label for event in recording.events if event.start <= time < event.end]
            assert labels == (["white"] if frame.to_ndarray(format="gray").mean() > 128 else []), time


@pytest.mark.slow
def test_every_run_of_fit_describes_the_current_labels(video_folder: Path, capfd: pytest.CaptureFixture[str]) -> None:
    rows = ["file,label,tmin,tmax,site", "short.mp4,white,2,4,north", "late.mp4,white,5,7,south"]
    run = video_folder / "run"
    command = ["fit", str(write(video_folder / "a.csv", *rows)), "-o", str(run), "--backbone", "none", "--dry-run"]
    command += ["--columns", "path=file,start=tmin,end=tmax", "--columns", "group=site"]
    assert main(command) == 0
    assert "white (2 events, 4.0 s)" in capfd.readouterr().out
    write(video_folder / "a.csv", *rows, "short.mp4,black,5,6,north")
    assert main(command) == 0
    screen = capfd.readouterr().out
    assert "black (1 event, 1.0 s)" in screen and "north (1)" in screen and "south (1)" in screen


def test_all_bad_events_are_reported_with_their_lines(video_folder: Path) -> None:
    rows = ("short.mp4,walk,8,14", "long.mp4,walk,0,4", "long.mp4,a,200,201")
    with pytest.raises(UserError) as error:
        read(events_csv(video_folder, *rows))
    assert re.findall(r"events\.csv:(\d): ", str(error.value)) == ["2", "4"]
    with pytest.raises(UserError, match="3 rows"):
        read(events_csv(video_folder, "short.mp4,walk,5,3", "short.mp4,walk,,", "short.mp4,walk,x,2"))


def test_unscored_time_does_not_hide_that_the_labels_stop_early(video_folder: Path) -> None:
    rows = ("long.mp4,walk,3,6", "long.mp4,run,13,17", "long.mp4,unscored:run,100,125")
    assert "after 17 s" in summary(events_csv(video_folder, *rows))["Warning"]


def test_a_stretch_without_events_is_normal_if_another_recording_has_a_longer_gap(video_folder: Path) -> None:
    shutil.copy(video_folder / "long.mp4", video_folder / "sparse.mp4")
    late = [f"long.mp4,walk,{start},{start + 3}" for start in range(50, 120, 10)]
    assert "before 50 s" in summary(events_csv(video_folder, *late))["Warning"]
    assert "Warning" not in summary(events_csv(video_folder, *late, "sparse.mp4,walk,5,9", "sparse.mp4,walk,100,110"))


def test_a_short_recording_and_one_that_is_listed_without_events_get_no_warning(video_folder: Path) -> None:
    assert "Warning" not in summary(events_csv(video_folder, "short.mp4,walk,2,8", "long.mp4,,,"))


def test_only_the_stated_spans_are_annotated(video_folder: Path) -> None:
    rows = ("long.mp4,walk,3,6", "long.mp4,walk,13,16", "long.mp4,walk,0:38,0:42", "short.mp4,,,")
    assert re.search(r"42 s.*125 s.*long\.mp4", summary(events_csv(video_folder, *rows))["Warning"])
    table = events_csv(video_folder, *rows, "long.mp4,annotated,0,40", "long.mp4,annotated,100,110")
    long, short = read(table).recordings
    assert (long.annotated, short.annotated) == ([(0, 40), (100, 110)], [(0, 10)])
    assert long.events[-1] == Event("walk", 38, 40)
    text = summary(table)
    assert "Warning" not in text
    assert text["Classes"] == "walk (3 events, 8.0 s); background (52.0 s)"
    assert "long.mp4 50 of 125 s" in text["Annotated"]


@pytest.mark.slow
@pytest.mark.parametrize("groups", [("", ""), ("short", "long")])
def test_groups_are_recommended_only_for_recordings_without_them(groups: tuple[str, str], video_folder: Path) -> None:
    rows = (f"short.mp4,walk,1,2,{groups[0]}", f"long.mp4,walk,1,2,{groups[1]}")
    output = video_folder.parent / "manifest"
    manifest_of(read(write(video_folder / "a.csv", "path,label,start,end,group", *rows)), output)
    split = read_findings(output)[0]
    assert (split.level == "warning") == ("`group`" in split.found) == (not any(groups))


def test_one_row_gives_the_subset_of_a_recording(video_folder: Path) -> None:
    table = write(
        video_folder / "a.csv", "path,label,start,end,subset", "short.mp4,walk,1,2,test", "short.mp4,walk,3,4,"
    )
    assert read(table).recordings[0].subset == "test"


def test_several_paths_to_one_file_are_one_recording(video_folder: Path) -> None:
    (video_folder / "link.mp4").symlink_to(video_folder / "short.mp4")
    paths = ("short.mp4", "./short.mp4", video_folder / "short.mp4", "link.mp4")
    table = events_csv(video_folder, *(f"{path},walk,{start},{start + 1}" for start, path in enumerate(paths)))
    (recording,) = read(table).recordings
    assert len(recording.events) == 4


@pytest.mark.parametrize("name", ["cam.mp4", "door.avi", "day1/door.mp4", "day1/cam.mov", "C:/day3/door.mp4"])
def test_events_are_never_assigned_to_the_wrong_video(original_videos: Path, tmp_path: Path, name: str) -> None:
    for file in ("day1/cam.mp4", "day1/cam.mov", "day2/cam.mp4", "day2/door.mp4"):
        shutil.copyfile(original_videos / "short.mp4", write(tmp_path / file))
    rows = ("C:\\study\\day1\\cam.mp4,walk,0,4", "/home/anna/day2/door.mp4,walk,0,4")
    recordings = read(events_csv(tmp_path, *rows)).recordings
    assert [recording.name for recording in recordings] == ["day1/cam.mp4", "day2/door.mp4"]
    with pytest.raises(UserError, match=re.escape(name.rpartition("/")[2])):
        read(events_csv(tmp_path, *rows, f"{name},fall,0,4"))


@pytest.mark.parametrize("start", [3, 110])
def test_a_long_stretch_before_the_first_event_is_reported(start: int, video_folder: Path) -> None:
    warning = summary(events_csv(video_folder, f"long.mp4,walk,{start},{start + 2}"))["Warning"]
    assert (f"before {start} s" in warning) == (start == 110)


def test_a_path_from_another_machine_and_the_bare_name_are_one_recording(video_folder: Path) -> None:
    labels = events_csv(video_folder, "C:/monday/short.mp4,walk,1,2", "short.mp4,walk,4,5")
    (recording,) = read(labels).recordings
    assert len(recording.events) == 2


def test_an_event_may_end_slightly_after_its_video(video_folder: Path) -> None:
    [recording] = read(events_csv(video_folder, "short.mp4,walk,8,10.5"), "recordings").recordings
    assert recording.events == [Event("walk", 8, 10)]
    with pytest.raises(UserError, match=r"11\.5"):
        read(events_csv(video_folder, "short.mp4,walk,8,11.5"), "recordings")


@pytest.mark.parametrize("last_end", [25, 120])
def test_only_the_time_after_the_last_event_counts_as_a_long_stretch(last_end: int, video_folder: Path) -> None:
    rows = [f"long.mp4,walk,{end - 2},{end}" for end in range(5, last_end + 1, 5)]
    warning = summary(events_csv(video_folder, *rows)).get("Warning", "")
    assert (f"after {last_end} s" in warning) == (last_end == 25)


def test_unscored_time_is_renamed_and_dropped_with_its_class(video_folder: Path) -> None:
    rows = ["walk,1,2", "run,3,4", "unscored:walk,5,6", "unscored:run,7,8"]
    path = events_csv(video_folder, *(f"short.mp4,{row}" for row in rows))
    [recording] = read(path, classes=["run=sprint", "walk="]).recordings
    assert (recording.events, recording.unscored) == ([Event("sprint", 3, 4)], {"sprint": [(7, 8)]})


SPANS = st.lists(
    st.tuples(st.integers(0, 9), st.integers(1, 4)).map(lambda pair: (pair[0], min(10, sum(pair)))), max_size=3
)
UNITS = {"s": str, "ms": lambda second: 1000 * second, "min": lambda second: second / 60, "mm:ss": "0:{:02d}".format}


@settings(max_examples=30, deadline=None)
@given(
    st.fixed_dictionaries(dict.fromkeys(["a", "b", "Annotated", "unscored:b"], SPANS)),
    st.sampled_from(list(UNITS)),
    st.randoms(),
)
def test_every_second_of_a_generated_table_has_the_label_that_its_rows_give_it(
    original_videos: Path, tmp_path_factory: pytest.TempPathFactory, spans: dict, unit: str, random
) -> None:
    convert = UNITS[unit]
    rows = [f"short.mp4,{label},{convert(start)},{convert(end)}" for label in spans for start, end in spans[label]]
    rows += ["short.mp4,,,", f"long.mp4,a|b,{convert(1)},{convert(2)}"]
    random.shuffle(rows)
    table = write(tmp_path_factory.mktemp("table") / "a.csv", f"path,label,from ({unit}),to ({unit})", *rows)

    labels = read(table, videos=str(original_videos), columns={"start": f"from ({unit})", "end": f"to ({unit})"})
    [recording] = [recording for recording in labels.recordings if recording.name == "short.mp4"]
    classes, times = ["background", "a", "b"], np.arange(10) + 0.5
    is_known = known(recording, classes, times)
    is_present = active(recording.events, classes, times)

    seconds = {label: {second for span in spans[label] for second in range(*span)} for label in spans}
    annotated = seconds["Annotated"] or set(range(10))
    for column, label in ((1, "a"), (2, "b")):
        unknown = seconds.get(f"unscored:{label}", set()) - seconds[label]
        assert set(np.flatnonzero(is_present[:, column])) == seconds[label] & annotated
        assert set(np.flatnonzero(is_known[:, column])) == annotated - unknown


def test_ignored_columns_are_reported_and_can_be_mapped(video_folder: Path) -> None:
    table = write(video_folder / "a.csv", "path,label,tmin,tmax,Site,set", "short.mp4,white,2,4,north,test")
    assert summary(table, start="tmin", end="tmax")["Ignored"].startswith("site, set")
    labels = read(table, columns={"start": "tmin", "end": "tmax", "group": "Site", "subset": "set"})
    assert (labels.videos[0].group, labels.videos[0].subsets) == ("north", ("test",))
    assert_labels_the_white_frames(labels.recordings[0])
    for wrong in ({"group": "place"}, {"place": "site"}):
        with pytest.raises(UserError, match="place"):
            read(table, columns=wrong)


def test_a_predicted_csv_is_read_on_the_clock_of_a_player(video_folder: Path) -> None:
    table = write(video_folder.parent / "out/a.csv", "path,label,start,end,score", "../videos/late.mp4,white,5,7,0.9")
    (recording,) = read(table).recordings
    assert recording.duration == pytest.approx(13, abs=0.2)
    assert_labels_the_white_frames(recording)


def test_a_raw_stream_is_found_and_keeps_its_frame_rate(original_videos: Path, tmp_path: Path) -> None:
    ffmpeg("-i", original_videos / "short.mp4", "-c", "copy", tmp_path / "a.h264")
    assert read(events_csv(tmp_path, "a.h264,white,2,4")).recordings[0].duration == pytest.approx(10)
    with av.open(tmp_path / "a.h264") as container:
        assert packet_timing(container, container.streams.video[0]).fps == 10


def test_point_events_are_read(video_folder: Path) -> None:
    table = events_csv(video_folder, "short.mp4,peck,0,0", "short.mp4,peck,2.5,0:02.5", "short.mp4,peck,10,10")
    assert read(table).recordings[0].events == [Event("peck", time, time) for time in (0, 2.5, 10)]


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        ("path,label,start,end gone.mp4,a,1,3", r"a\.csv:2.*gone\.mp4"),
        ("path,label,start,end broken.mp4,a,1,3", r"a\.csv:2.*broken\.mp4"),
        ("path,label,start,end short.mp4,a,10,10.5", "outside"),
        ("path,label,start,end short.mp4,annotated,3,3", "empty"),
        ("path,label,start,end short.mp4,annotated,0,9", "no events"),
        ("path,label,start short.mp4,a,1", "end is missing"),
        ("take,label,start,end short,a,1,3", "--columns path="),
        ("path,label,start,end,group short.mp4,a,1,3,x short.mp4,a,4,6,y", "x, y"),
        ("path,label,start,end,Rater short.mp4,a,1,3,Ann short.mp4,a,2,4,Ben", "Ann and Ben"),
        ("path,label,frame short.mp4,a,1 short.mp4,b,2", "one row per frame"),
        ("path,label,time short.mp4,a,1 short.mp4,b,2", "one row per frame"),
        ("path,label,start,end C:/monday/short.mp4,a,1,3 C:/tuesday/short.mp4,a,4,6", "both lead to"),
    ],
)
def test_a_table_that_would_give_wrong_labels_is_refused(video_folder: Path, lines: str, problem: str) -> None:
    write(video_folder / "broken.mp4")
    with pytest.raises(UserError, match=problem):
        read(write(video_folder / "a.csv", *lines.split()))


@pytest.mark.parametrize(("start", "end"), [("start_ms", "stop"), ("start_frame", "end_frame"), ("onset", "duration")])
def test_times_need_one_unit_that_is_not_frames(video_folder: Path, start: str, end: str) -> None:
    table = write(video_folder / "a.csv", f"path,label,{start},{end}", "short.mp4,a,2,4")
    with pytest.raises(UserError, match=r"a\.csv"):
        read(table, columns={"start": start, "end": end})


def test_events_at_the_very_start_are_suspected_to_be_in_minutes(video_folder: Path) -> None:
    def is_suspected(table: Path, **columns: str) -> bool:
        return "may not be seconds" in summary(table, **columns).get("Warning", "")

    for rows in ("long,a,0.5,0.75 long,a,1.5,2.19", "long,annotated,0,2 long,a,1,1.5 short,,,", "long,a,0.5,2"):
        assert is_suspected(events_csv(video_folder, *rows.split()))
        table = write(video_folder / "a.csv", "path,label,start_s,end_s", *rows.split())
        assert not is_suspected(table, start="start_s", end="end_s")
    for rows in ("long,a,2,2.22", "long,a,1,1.5 short,a,1,1.5"):
        assert not is_suspected(events_csv(video_folder, *rows.split()))


def test_only_repeated_overlapping_and_unwatched_events_get_a_warning(video_folder: Path) -> None:
    rows = "annotated,1,8 adjacent,1,2 adjacent,2,3 twice,3,4 twice,3,4 overlap,4,6 overlap,5,7 outside,8,9"
    labels = read(events_csv(video_folder, *(f"short,{row}" for row in rows.split())))
    assert [event[1:3] for event in labels.recordings[0].events] == [(1, 2), (2, 3), (3, 4), (4, 7)]
    examples = itertools.chain(*labels.listing.notes.warnings.values())
    assert {example.split()[0] for example in examples} == {"twice", "overlap", "outside"}


def test_only_overlaps_outside_the_test_set_make_a_model_multi_label(video_folder: Path) -> None:
    for subset, is_multi_label in (("train", True), ("test", False)):
        rows = (f"short.mp4,rise,2,6,{subset}", "short.mp4,fall,3,6,", "late.mp4,fall,4,6,")
        table = write(video_folder / "a.csv", "path,label,start,end,subset", *rows)
        assert ("Multi-label" in summary(table)) == is_multi_label
