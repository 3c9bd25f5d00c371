"""Test how a user's labels are found, read and summarized."""

import re
import shutil
from pathlib import Path

import pytest
from label_files import clips_csv, events_csv, manifest_of, read, summary, tree, write

from pipeline_lib.utils.errors import UserError

FOUR = ("walk/1.mp4", "walk/2.mp4", "run/3.mp4", "run/4.mp4")


@pytest.mark.slow
def test_an_unlabeled_clip_differs_from_a_clip_without_a_class(video_folder: Path, tmp_path: Path) -> None:
    table = write(video_folder / "a.csv", "path,label", "short.mp4,walk|run", "late.mp4,-", "variable.mkv,")
    manifest = manifest_of(read(table), tmp_path / "manifest")
    assert set(manifest["status"]) == {"accepted"}
    assert list(map(list, manifest["labels"])) == [[], ["walk", "run"], []]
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
    table = clips_csv(tmp_path, *lines)
    assert [video.labels for video in read(table).videos] == [("walk", "talk"), ("walk",)]
    assert "a.mp4" in summary(table)["Multi-label"]


@pytest.mark.parametrize(
    "label",
    ["walk, talk", "walk,sing", "Walk+Talk", "walk talk", "walk/talk", "walk and talk", "walk:talk", "walk 0.5 2.0"],
)
def test_a_label_that_may_be_a_list_is_one_class_with_a_warning_unless_it_is_named(label: str, tmp_path: Path) -> None:
    table = clips_csv(tmp_path, "path,label", "a.mp4,walk", "b.mp4,talk", f'c.mp4,"{label}"')
    assert label in read(table).classes and repr(label) in summary(table)["Warning"]
    assert not read(table, classes=[label, "*"]).listing.notes.messages()


def test_a_vector_is_not_read_as_labels(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="vector"):
        read(clips_csv(tmp_path, "path,label", "a.mp4,walk", 'c.mp4,"[0, 1, 0]"'))


@pytest.mark.parametrize("separator", [",", " "])
def test_class_lists_are_reported_even_if_no_class_occurs_alone(separator: str, tmp_path: Path) -> None:
    rows = (f'{first}{second}.mp4,"{first}{separator}{second}"' for first in "12" for second in "34")
    assert repr(f"1{separator}3") in summary(clips_csv(tmp_path, "path,label", *rows))["Warning"]


def test_suspicious_class_names_are_kept_with_a_warning(tmp_path: Path) -> None:
    names = ["A", "A+", "NA", "jump", "jump high", "lift it, then drop it"]
    table = clips_csv(tmp_path, "path,label", *(f'{row}.mp4,"{name}"' for row, name in enumerate(names)))
    assert read(table).classes == names
    assert re.findall("'(.*?)'", summary(table)["Warning"]) == ["NA", "lift it, then drop it"]


def test_columns_of_0_and_1_are_classes_only_if_there_are_several(tmp_path: Path) -> None:
    table = clips_csv(tmp_path, "path,label_0,label_1", "a.mp4,1,0", "b.mp4,0,1")
    assert [video.labels for video in read(table).videos] == [("label_0",), ("label_1",)]
    with pytest.raises(UserError, match="label=NAME"):
        read(write(table, "path,stroke,indoor", "a.mp4,serve,1", "b.mp4,lob,0"))


def test_clips_without_a_subset_are_trained_on(tmp_path: Path) -> None:
    labels = read(clips_csv(tmp_path, "path,label,subset", "a.mp4,walk,", "b.mp4,run,test"))
    assert [video.subsets for video in labels.videos] == [("train",), ("test",)]


def test_clips_of_one_file_share_a_group_however_its_path_is_spelled(tmp_path: Path) -> None:
    tree(tmp_path, "a.mp4", "b.mp4")
    table = events_csv(tmp_path, "a.mp4,walk,0,1", "./a.mp4,walk,1,2", f"{tmp_path}/a.mp4,talk,2,3", "b.mp4,talk,0,1")
    assert [video.group for video in read(table, "clips").videos] == ["a", "a", "a", "b"]


def test_duplicate_column_names_are_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="several columns"):
        read(clips_csv(tmp_path, "path,label,label", "a.mp4,walk,talk"))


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
    text = summary(clips_csv(tmp_path, "path,label", *rows))
    assert re.findall("'(.*?)'", text["Warning"]) == list(pair)
    assert f"{pair[1]} (2)" in text["Classes"]


@pytest.mark.parametrize("columns", ["start_time,end_time", "from,to", "onset,duration"])
def test_time_columns_with_unknown_names_are_refused(tmp_path: Path, columns: str) -> None:
    table = clips_csv(tmp_path, f"path,label,{columns}", "a.mp4,walk,0,4", "b.mp4,run,0,4")
    with pytest.raises(UserError, match=columns.replace(",", ", ")):
        read(table)
    assert read(table, columns={"start": "", "end": ""}).classes == ["run", "walk"]


def test_a_csv_finds_its_videos_anywhere(tmp_path: Path) -> None:
    videos = tree(tmp_path / "videos", *FOUR)
    table = write(tmp_path / "lists/labels.csv", "path,label", f"../videos/{FOUR[0]},walk", f"{videos / FOUR[2]},run")
    assert [video.path for video in read(table).videos] == [(videos / FOUR[index]).as_posix() for index in (0, 2)]
    table.write_text("path,label\none.mp4,geh\u00fcbt\n", encoding="cp1252")
    with pytest.raises(UserError, match="UTF-8"):
        read(table)


def test_videos_outside_the_class_folders_are_unlabeled_or_reported(tmp_path: Path) -> None:
    own = tree(tmp_path / "own", *FOUR, "loose.mp4", "2024/may/deep.mp4", "camera.seq", "notes.txt")
    text = summary(own)
    assert text["Subsets"] == "train (4); unlabeled (1)"
    assert [name in text["Warning"] for name in ("deep.mp4", "camera.seq", "notes.txt")] == [True, True, False]


def test_the_output_of_evaluate_is_not_taken_for_a_list_of_a_split(tmp_path: Path) -> None:
    table = clips_csv(tree(tmp_path, "evaluation.csv"), "path,label", "a.mp4,walk", "b.mp4,run")
    assert "evaluation.csv" in summary(table)["Warning"]
    tree(tmp_path, "evaluation.html")
    assert "Warning" not in summary(table)


def test_a_table_in_a_folder_is_never_read_but_always_mentioned(tmp_path: Path) -> None:
    tree(tmp_path, "videos/a.mp4", "labels.csv", "run/config.yaml", "run/held_out.csv")
    with pytest.raises(UserError, match=r"one class.*labels\.csv"):
        read(tmp_path)
    tree(tmp_path, "more/b.mp4")
    assert re.findall(r"\w+\.csv", summary(tmp_path)["Warning"]) == ["labels.csv"]


def test_the_file_of_a_labeling_tool_in_a_class_folder_is_mentioned(tmp_path: Path) -> None:
    assert "a.eaf" in summary(tree(tmp_path, "monday/a.mp4", "monday/a.eaf", "tuesday/b.mp4"))["Warning"]


@pytest.mark.slow
def test_a_clip_at_the_end_of_a_delayed_video_stream_is_usable(video_folder: Path) -> None:
    table = events_csv(video_folder, "late.mp4,a,11,13", "late.mp4,b,5,7", "late.mp4,b,14,15")
    manifest = manifest_of(read(table, "clips"), video_folder.parent / "manifest").set_index("start")
    assert manifest["status"].to_dict() == {5: "accepted", 11: "accepted", 14: "rejected"}


def test_the_classes_of_clips_are_renamed_merged_and_dropped(tmp_path: Path) -> None:
    table = clips_csv(tmp_path, "path,label", "a.mp4,0", "b.mp4,walk", "c.mp4,junk", "d.mp4,run")
    labels = read(table, classes=["0=walk", "junk=", "*"])
    assert [video.labels for video in labels.videos] == [("walk",), ("walk",), (), ("run",)]


@pytest.mark.parametrize("kind", ["clips", pytest.param("recordings", marks=pytest.mark.events)])
@pytest.mark.parametrize("prefix", ["", "videos/"])
def test_a_missing_video_is_not_replaced_by_its_namesake(
    original_videos: Path, tmp_path: Path, kind: str, prefix: str
) -> None:
    for name in ("cam.mp4", "door.mp4"):
        shutil.copyfile(original_videos / "short.mp4", write(tmp_path / "day2" / prefix / name))
    table = events_csv(tmp_path, f"{prefix}cam.mp4,walk,0,4", f"{prefix}door.mp4,fall,0,4")
    # All paths lack the same leading folder, so none of them singles out a missing video.
    assert len(read(table, kind).videos) == 2

    shutil.copyfile(original_videos / "short.mp4", write(tmp_path / prefix / "door.mp4"))
    with pytest.raises(UserError, match=f"no video {prefix}cam.mp4"):
        read(table, kind)
