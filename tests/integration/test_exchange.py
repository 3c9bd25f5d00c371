"""Test that the label files of several coders are read together, or refused if they disagree."""

import re
import shlex
import shutil
from pathlib import Path

import pandas as pd
import pytest
from study_files import code, coded_bouts, refit, scan_dataset, write_labels, write_recording

from flowdistill import UserError
from flowdistill.__main__ import main
from flowdistill.study.review.session import Session
from flowdistill.temporal.events import Recording

WALK = [("walk", 1, 3)]
LATER = [("walk", 5, 7)]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed, name in enumerate("abc"):
        write_recording(tmp_path / f"ann/videos/{name}.mp4", seed)
    monkeypatch.chdir(tmp_path / "ann")


def second_laptop(is_blind: bool = False) -> Session:
    return Session(shutil.copytree(Path.cwd(), Path.cwd().with_name("ben")) / "run", "Ben", is_blind)


def export(*options: str) -> None:
    Path("ben.csv").unlink(missing_ok=True)
    assert main(["review", "../ben/run", "-o", "ben.csv", *options]) == 0


def recordings() -> list[Recording]:
    return Session(Path("run")).codings.recordings()


@pytest.mark.parametrize("options", [(), ("--coder", "ben")])
def test_an_export_adds_a_blind_coder_with_the_coded_time_and_leaves_the_sheet_alone(options: tuple[str, ...]) -> None:
    sheet = "file,subject,treatment,subset\nvideos/a.mp4,s1,saline,test\nvideos/b.mp4,s2,drug,\n"
    Path("sheet.csv").write_text(sheet)
    refit("videos", sheet="sheet.csv")
    code(Session(Path("run"), "Ann"), "a.mp4", WALK)
    ben = second_laptop(is_blind=True)
    Path("../ben/sheet.csv").write_text("file,subject\nvideos/a.mp4,x\n")
    code(ben, "a.mp4", LATER, done=(0, 8))
    code(ben, "b.mp4", [])
    export(*options)
    Path("videos/a.mp4").rename("videos/renamed.mp4")

    refit(more_labels=["ben.csv"])
    refit()
    first, second, third = recordings()
    assert (first.subject, first.group, first.subset, first.coder) == ("s1", "s1", "test", "Ann")
    assert first.codings["Ben"].annotated == [(0, 8)] and first.codings["Ben"].is_blind
    assert [event[:3] for event in first.codings["Ben"].events] == LATER
    assert (second.annotated, second.unscored, third.annotated) == ([(0, 12)], {}, [])
    assert Path("sheet.csv").read_text() == sheet


def test_adding_a_second_coder_does_not_change_whose_labels_are_used() -> None:
    refit("videos", kind="recordings")
    code(second_laptop(), "a.mp4", LATER)
    code(Session(Path("run"), "Ann"), "a.mp4", WALK)
    export()
    refit(more_labels=["ben.csv"])
    assert coded_bouts("run")["a"] == WALK


def test_a_class_is_absent_only_for_the_coders_who_were_looking_for_it() -> None:
    refit(write_labels(Path("events.csv"), {"videos/a.mp4": WALK, "videos/b.mp4": None}))
    ben = second_laptop()
    ben.save([{"action": "define", "label": "sniff"}])
    code(ben, "b.mp4", [("rear", 1, 2)])
    Session(Path("run")).save([{"action": "define", "label": "groom"}])
    export()
    refit(more_labels=["ben.csv"])
    assert [sorted(one.unscored) for one in recordings()] == [["groom", "rear", "sniff"], ["groom"]]


@pytest.mark.parametrize("arguments", ["videos", "videos/ann.boris videos/ben.boris", "videos videos/ben.boris"])
def test_two_boris_projects_are_read_together(arguments: str) -> None:
    write_labels(Path("videos/ann.boris"), {"a.mp4": WALK, "b.mp4": None, "c.mp4": WALK})
    write_labels(Path("videos/ben.boris"), {"a.mp4": None, "b.mp4": LATER, "c.mp4": WALK})
    assert main(f"fit {arguments} -o run --dry-run --cores 1".split()) == 0
    assert coded_bouts("run") == {"a": WALK, "b": LATER, "c": WALK}
    assert all(len(one.codings) == 1 for one in recordings())


def test_files_that_disagree_are_both_named_until_their_coders_are() -> None:
    write_labels(Path("ann.boris"), {"videos/a.mp4": WALK})
    write_labels(Path("ben.csv"), {"videos/a.mp4": LATER})
    with pytest.raises(UserError, match=r"ann\.boris.*ben\.csv"):
        refit("ann.boris", more_labels=["ben.csv"])

    pd.read_csv("ben.csv").assign(coder="Ben").to_csv("ben.csv", index=False)
    refit("ann.boris", more_labels=["ben.csv"])
    assert list(recordings()[0].codings) == ["", "Ben"]


def test_one_coder_can_continue_a_recording_in_a_second_file() -> None:
    Path("1.csv").write_text("path,label,start,end\na.mp4,annotated,0,6\na.mp4,walk,5,6\n")
    Path("2.csv").write_text("path,label,start,end\na.mp4,annotated,6,12\na.mp4,walk,6,7\n")
    [recording] = scan_dataset(Path("1.csv"), more_labels=[Path("2.csv").absolute()]).recordings
    assert ([event[:3] for event in recording.events], recording.annotated) == (LATER, [(0, 12)])


@pytest.mark.parametrize(("seed", "num_recordings"), [(0, 1), (7, 2)])
def test_a_video_beside_another_label_file_is_the_same_recording_only_if_it_is_identical(
    seed: int, num_recordings: int
) -> None:
    write_recording("../ben/videos/a.mp4", seed)
    first, second = (write_labels(Path(folder, "study.boris"), {"videos/a.mp4": WALK}) for folder in (".", "../ben"))
    assert len(refit(first, more_labels=[second]).footage) == num_recordings


def test_exported_labels_do_not_go_to_another_video_of_the_same_name() -> None:
    refit("videos", kind="recordings")
    code(second_laptop(), "a.mp4", WALK)
    export("--coder", "Ben")
    write_recording("videos/a.mp4", 7)
    with pytest.raises(UserError, match=r"ben\.csv.*a\.mp4"):
        refit(more_labels=["ben.csv"])

    pd.read_csv("ben.csv").assign(path="videos/a.mp4", checksum="").to_csv("ben.csv", index=False)
    refit(more_labels=["ben.csv"])
    assert coded_bouts("run")["a"] == WALK


def test_a_video_that_was_converted_before_its_labels_arrived_can_be_accepted() -> None:
    refit("videos", kind="recordings")
    code(second_laptop(), "a.mp4", WALK)
    export()
    write_recording("videos/a.mp4", 0, width=96)
    refit()
    with pytest.raises(UserError, match=r"(?s)48x32.*96x64"):
        refit(more_labels=["ben.csv"])
    refit(more_labels=["ben.csv"], accept=["all"])
    assert coded_bouts("run")["a"] == WALK


def test_labels_are_exported_from_a_run_without_videos_or_cache() -> None:
    Path("sheet.csv").write_text("file\nvideos\n")
    refit("videos", sheet="sheet.csv")
    code(second_laptop(), "", [("walk", 11, 14)], done=(0, 20))
    shutil.rmtree("../ben/videos")
    shutil.rmtree("../ben/run/cache")
    Path("../ben/run/.last_fit.json").unlink()
    export("--coder", "Ben")
    refit(more_labels=["ben.csv"])
    assert coded_bouts("run") == {"a": [("walk", 11, 14)]}
    assert recordings()[0].annotated == [(0, 20)]


@pytest.mark.parametrize("scale", [1, 2])
def test_regions_of_the_same_name_must_have_the_same_box(scale: int) -> None:
    refit("videos", regions=["one=0,0,24,32", "two=24,0,24,32"])
    ben = second_laptop()
    ben.set_regions(next(iter(ben.labels.videos.values())), {"two": (0, 0, 24, 32), "one": (24, 0, 24, 32)}, True)
    code(ben, "a.mp4 (one)", WALK)
    export("--coder", "Ben")
    ann = Session(Path("run"), "Ann")
    code(ann, "a.mp4 (one)", LATER)
    Path("ann.csv").write_bytes(ann.merged_labels())
    if scale == 2:
        for seed, name in enumerate("abc"):
            write_recording(f"videos/{name}.mp4", seed, width=96)
        refit(accept=["all"], regions=["one=0,0,48,64", "two=48,0,48,64"])

    with pytest.raises(UserError, match=r"ben\.csv.*regions\.csv"):
        refit(more_labels=["ben.csv"])
    with pytest.raises(UserError, match=r"ann\.csv.*ben\.csv"):
        refit(more_labels=["ann.csv", "ben.csv"])

    pd.read_csv("ben.csv").assign(region="two").to_csv("ben.csv", index=False)
    refit(more_labels=["ann.csv", "ben.csv"])
    assert {one.region.left: one.coder for one in recordings() if one.events} == {0: "Ann", 24 * scale: "Ben"}


def test_tables_of_clips_complete_each_other_and_must_agree() -> None:
    Path("ann.csv").write_text("path,label\nvideos/a.mp4,x\nvideos/b.mp4,\n")
    Path("ben.csv").write_text("path,label\nC:/videos/a.mp4,x\nC:/videos/b.mp4,y\nC:/videos/c.mp4,z\n")
    more_labels = [Path("ben.csv").absolute()]
    videos = scan_dataset(Path("ann.csv"), more_labels=more_labels).videos
    assert {video.id: video.labels for video in videos} == {"videos/a": ("x",), "videos/b": ("y",), "videos/c": ("z",)}

    Path("ann.csv").write_text("path,label\nvideos/a.mp4,y\n")
    with pytest.raises(UserError, match=r"ann\.csv.*ben\.csv"):
        scan_dataset(Path("ann.csv"), more_labels=more_labels)
    with pytest.raises(UserError, match="subset"):
        scan_dataset(Path("ann.csv").rename("test.csv"), more_labels=more_labels)


@pytest.mark.parametrize("seed", [0, 7], ids=["another video of the study", "new content"])
def test_the_labels_of_an_added_file_stay_readable_while_its_video_awaits_a_decision(seed: int) -> None:
    write_labels(Path("ann.boris"), {"videos/a.mp4": WALK})
    write_labels(Path("ben.boris"), {"videos/b.mp4": LATER})
    refit("ann.boris", more_labels=["ben.boris"])
    before = Session(Path("run")).merged_labels()

    write_recording("videos/b.mp4", seed)
    assert Session(Path("run")).merged_labels() == before


def follow(error: pytest.ExceptionInfo[UserError], choice: int = 0) -> list[str]:
    """Run one of the commands that an error suggests, without training, and return the run's label files."""
    words = shlex.split(re.findall(r"`flowdistill fit (.*?)`", str(error.value))[choice])
    first, *others = words[: words.index("-o")]
    run, *reset = words[words.index("-o") + 1 :]
    return refit(first, run, reset=reset[1:], more_labels=others).dataset.label_files


@pytest.mark.parametrize("lost", ["a", "b"])
def test_a_copy_that_lacks_a_label_file_stops_and_its_remedy_keeps_the_other_files(lost: str) -> None:
    first, *others = (write_labels(Path(f"{name}.csv"), {f"videos/{name}.mp4": WALK}) for name in "abc")
    refit(first, more_labels=others)
    copy = shutil.copytree(Path.cwd(), Path.cwd().with_name("copy"))
    (copy / f"{lost}.csv").unlink()
    (copy / f"videos/{lost}.mp4").unlink()

    with pytest.raises(UserError, match=f"copy/{lost}.csv"):
        coded_bouts(copy / "run")
    with pytest.raises(UserError, match=f"copy/{lost}.csv") as error:
        refit(run=copy / "run")
    assert follow(error) == [str(copy / f"{name}.csv") for name in "abc" if name != lost]


@pytest.mark.parametrize(("choice", "bouts"), [(0, WALK), (1, LATER)])
def test_a_run_that_is_moved_next_to_other_labels_asks_which_are_meant(choice: int, bouts: list) -> None:
    refit(write_labels(Path("labels.csv"), {"videos/a.mp4": WALK}))
    write_recording("../other/videos/a.mp4", 0)
    write_labels(Path("../other/labels.csv"), {"videos/a.mp4": LATER})
    run = Path("run").rename("../other/run")

    with pytest.raises(UserError):
        coded_bouts(run)
    with pytest.raises(UserError) as error:
        refit(run=run)
    follow(error, choice)
    assert coded_bouts(run) == {"a": bouts}


@pytest.mark.parametrize(
    ("suffix", "coders"), [(".boris", ()), (".csv", ()), (".csv", ("Ann", "Ann")), (".csv", ("Ann", "Ben"))]
)
def test_one_file_per_behavior_keeps_all_labels(suffix: str, coders: tuple[str, ...]) -> None:
    rear = [("rear", 2, 6)]
    first = write_labels(Path(f"walk{suffix}"), {"videos/a.mp4": WALK, "videos/b.mp4": LATER})
    second = write_labels(Path(f"rear{suffix}"), {"videos/a.mp4": rear})
    for file, coder in zip([first, second], coders, strict=False):
        pd.read_csv(file).assign(coder=coder).to_csv(file, index=False)

    scan = scan_dataset(first, more_labels=[second.absolute()])
    assert [[event[:3] for event in one.events] for one in scan.recordings] == [WALK + rear, LATER]
    assert [one.unscored for one in scan.recordings] == [{}, {"rear": [(0, 12)]}]
    assert "rear in videos/b.mp4" in str(scan.notes.warnings) and "in videos/a.mp4" not in str(scan.notes.warnings)


def test_the_file_of_one_behavior_can_state_that_it_never_occurs_in_a_video() -> None:
    first = write_labels(Path("walk.csv"), {"videos/a.mp4": WALK, "videos/b.mp4": LATER})
    Path("rear.csv").write_text("path,label,start,end\nvideos/a.mp4,rear,4,6\nvideos/b.mp4,,,\n")
    _, recording = scan_dataset(first, more_labels=[Path("rear.csv").absolute()]).recordings
    assert ([event[:3] for event in recording.events], recording.unscored) == (LATER, {})


@pytest.mark.parametrize("table", ["path,label\n{},x", "path,label,start,end\n{},x,1,3"])
def test_a_file_without_videos_does_not_borrow_those_of_another_file(table: str) -> None:
    Path("videos/ann.csv").write_text(table.format("a.mp4"))
    Path("inbox").mkdir()
    Path("inbox/ben.csv").write_text(table.format("C:/day2/b.mp4"))
    with pytest.raises(UserError, match=r"ben\.csv.*--videos"):
        refit("videos/ann.csv", more_labels=["inbox/ben.csv"])
    assert len(refit("videos/ann.csv", more_labels=["inbox/ben.csv"], videos="videos").footage) == 2


@pytest.mark.parametrize(("folder", "path"), [("videos", "C:/Desktop/a.mp4"), ("projects", "C:/videos/a.mp4")])
def test_the_projects_in_a_folder_find_their_own_videos(folder: str, path: str) -> None:
    write_recording("a.mp4", 7)
    Path(folder).mkdir(exist_ok=True)
    write_labels(Path(folder, "study.boris"), {path: WALK})
    assert [one.name for one in scan_dataset(Path()).recordings if one.events] == ["videos/a.mp4"]


def test_a_path_does_not_follow_a_moved_namesake_in_a_subfolder() -> None:
    write_recording("a.mp4", 7)
    write_labels(Path("ann.csv"), {"C:/videos/a.mp4": WALK})
    refit("ann.csv", more_labels=[write_labels(Path("ben.csv"), {"a.mp4": LATER})])
    Path("a.mp4").rename("x.mp4")
    refit()
    assert coded_bouts("run") == {"a": WALK, "x": LATER}


@pytest.mark.parametrize("files", [("clips.csv", "events.csv"), ("events.csv", "clips.csv")])
def test_labeled_clips_do_not_become_background_beside_events(files: tuple[str, str]) -> None:
    Path("clips.csv").write_text("path,label\nvideos/b.mp4,walk\n")
    write_labels(Path("events.csv"), {"videos/a.mp4": WALK})
    with pytest.raises(UserError, match=r"events\.csv.*clips\.csv"):
        refit(files[0], more_labels=files[1:])


def test_a_clip_keeps_the_subset_and_the_group_that_any_table_gives_it() -> None:
    Path("ann.csv").write_text("path,label\nvideos/a.mp4,x\n")
    Path("videos/ben.csv").write_text("path,label,subset,group\na.mp4,x,test,rat\n")
    [clip] = scan_dataset(Path("ann.csv"), more_labels=[Path("videos/ben.csv").absolute()]).videos
    assert (clip.subsets, clip.group) == (("test",), "rat")
