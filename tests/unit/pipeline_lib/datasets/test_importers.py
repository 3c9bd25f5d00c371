"""Test the importers on official lists and on files written in the official formats."""

import json
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline_lib.config.data import DatasetConfig, Filter
from pipeline_lib.datasets.annotation_files import read_listing
from pipeline_lib.datasets.matching import apply_filter
from pipeline_lib.datasets.schema import ListedVideo, reject_unusable
from pipeline_lib.datasets.split import assign_folds, fold_subsets
from pipeline_lib.utils.errors import UserError


@pytest.mark.media
@pytest.mark.parametrize(
    ("file", "count", "classes"), [("kinetics-400_val.csv", 19906, 400), ("kinetics-600_val.csv", 30000, 600)]
)
def test_official_kinetics_lists(media: Path, file: str, count: int, classes: int) -> None:
    path = str(media / "annotations" / file)
    listing = read_listing(DatasetConfig(format="kinetics", annotations={"validation": path}))
    assert len(listing.videos) == count
    assert len({video.labels for video in listing.videos}) == classes
    assert {video.subsets for video in listing.videos} == {("validation",)}
    assert all(len(video.id) == 11 + 14 for video in listing.videos)
    if count == 19906:
        assert listing.videos[0] == ListedVideo(
            "0wR5jVB-WPk_000417_000427",
            ("abseiling",),
            ("validation",),
            ("0wR5jVB-WPk_000417_000427", "0wR5jVB-WPk"),
            417.0,
            427.0,
        )


@pytest.mark.media
def test_official_ucf101_splits(media: Path) -> None:
    dataset = DatasetConfig(format="ucf101", annotations={"splits": str(media / "annotations/ucf101")}, num_splits=3)
    listing = read_listing(dataset)
    # The counts are from UCF101's README: 13,320 videos, split 9,537 / 3,783 in the first split.
    assert len(listing.videos) == 13320 and len(listing.classes or []) == 101
    counts = [Counter(video.subsets[split] for video in listing.videos) for split in range(3)]
    assert counts[0] == {"train": 9537, "validation": 3783}
    assert counts[1] == {"train": 9586, "validation": 3734}
    assert counts[2] == {"train": 9624, "validation": 3696}
    for split in range(3):
        sides: dict[str, set[str]] = {}
        for video in listing.videos:
            sides.setdefault(video.group, set()).add(video.subsets[split])
        assert all(len(side) == 1 for side in sides.values()), "a group is in both subsets"


@pytest.mark.media
def test_official_hmdb51_splits(media: Path) -> None:
    dataset = DatasetConfig(format="hmdb51", annotations={"splits": str(media / "annotations/hmdb51")}, num_splits=3)
    listing = read_listing(dataset)
    # Every split has 70 training and 30 test videos for each of the 51 classes.
    assert len(listing.classes or []) == 51 and len(listing.videos) == 6766
    for split in range(3):
        counts = Counter(video.subsets[split] for video in listing.videos)
        assert counts["train"] == 3570 and counts["validation"] == 1530 and counts[""] == 1666


@pytest.mark.slow
@pytest.mark.media
@pytest.mark.parametrize(
    ("name", "files", "num_groups"),
    [("hmdb51", {"splits": "annotations/hmdb51"}, 2291), ("jhmdb", {"boxes": "jhmdb/annotations/JHMDB-GT.pkl"}, 410)],
)
def test_clips_of_one_class_and_movie_form_a_group_that_no_official_split_divides(
    name: str, files: dict[str, str], num_groups: int, media: Path
) -> None:
    annotations = {key: str(media / path) for key, path in files.items()}
    videos = read_listing(DatasetConfig(format=name, annotations=annotations, num_splits=3)).videos
    assert len({video.group for video in videos}) == num_groups and all(video.group for video in videos)
    for split in range(3):
        sides = {(video.group, video.subsets[split]) for video in videos if video.subsets[split]}
        assert len(sides) == len(dict(sides))


def test_kinetics_crawler_json(tmp_path: Path) -> None:
    path = tmp_path / "train.json"
    entry = {"annotations": {"label": "abseiling", "segment": [5.0, 15.0]}, "duration": 10.0, "subset": "train"}
    path.write_text(json.dumps({"-abcDEF_123": entry}))
    listing = read_listing(DatasetConfig(format="kinetics", annotations={"train": str(path)}))
    assert listing.videos == [
        ListedVideo(
            "-abcDEF_123_000005_000015",
            ("abseiling",),
            ("train",),
            ("-abcDEF_123_000005_000015", "-abcDEF_123"),
            5.0,
            15.0,
        )
    ]
    path.write_text('{"-abcDEF_123": {"label": "abseiling"}}')
    with pytest.raises(UserError, match=r"train\.json"):
        read_listing(DatasetConfig(format="kinetics", annotations={"train": str(path)}))


def test_kinetics_csv_errors_name_file_line_and_column(tmp_path: Path) -> None:
    path = tmp_path / "train.csv"
    dataset = DatasetConfig(format="kinetics", annotations={"train": str(path)})
    path.write_text("label,youtube_id,time_start,time_end,split\nabseiling,aaaaaaaaaaa,zero,10,train\n")
    with pytest.raises(UserError, match=r"train\.csv:2: time_start.*'zero'"):
        read_listing(dataset)
    path.write_text("label,id\nabseiling,aaaaaaaaaaa\n")
    with pytest.raises(UserError, match=r"youtube_id, time_start, time_end.*label, id"):
        read_listing(dataset)
    path.write_bytes(b"\xff\xfe\x00\x01")
    with pytest.raises(UserError, match=r"train\.csv"):
        read_listing(dataset)


def test_table_with_subsets_groups_and_several_labels(tmp_path: Path) -> None:
    path = tmp_path / "list.csv"
    path.write_text("path,label,subset,group\na/1.mp4,run|jump,train,g1\nb/2.mp4,run,test,g2\n")
    listing = read_listing(DatasetConfig(format="table", annotations={"all": str(path)}))
    assert listing.videos[0] == ListedVideo("a/1", ("run", "jump"), ("train",), ("a/1.mp4",), group="g1")
    assert listing.videos[1].subsets == ("test",)
    path.write_text("path,label,subset\na/1.mp4,run,later\n")
    with pytest.raises(UserError, match=r"list\.csv:2: subset.*'later'"):
        read_listing(DatasetConfig(format="table", annotations={"all": str(path)}))


def test_several_splits_refuse_a_single_subset_column(tmp_path: Path) -> None:
    """Ignoring the column would divide all videos into folds and train on the test videos."""
    path = tmp_path / "list.csv"
    for column in ("subset", "split", "subset_1"):
        path.write_text(f"path,label,{column}\n1.mp4,run,train\n2.mp4,run,test\n")
        with pytest.raises(UserError, match=rf"list\.csv: .*{column}"):
            read_listing(DatasetConfig(format="table", annotations={"all": str(path)}, num_splits=2))


def test_a_segment_gets_the_same_subset_as_its_whole_file(tmp_path: Path) -> None:
    path = tmp_path / "list.csv"
    path.write_text("path,label,start,end\n" + "".join(f"{i}.mp4,run,,\n{i}.mp4,run,1,3\n" for i in range(20)))
    lists: dict[str, set[str]] = {}
    for video in read_listing(DatasetConfig(format="table", annotations={"all": str(path)})).videos:
        lists.setdefault(video.names[0], set()).add(video.subsets[0])
    assert len(lists) == 20 and all(len(subsets) == 1 for subsets in lists.values())


def test_a_class_with_a_comma_must_be_quoted(tmp_path: Path) -> None:
    """Without quotes, two classes would both be read as `open (e.g.`."""
    path = tmp_path / "list.csv"
    dataset = DatasetConfig(format="table", annotations={"train": str(path)}, validation_fraction=0.0)
    path.write_text("path,label\n1.mp4,run,\n2.mp4,open (e.g., a door)\n3.mp4,open (e.g., a window)\n")
    with pytest.raises(UserError, match=r"list\.csv:3: .*a door\)"):
        read_listing(dataset)
    path.write_text('path,label\n1.mp4,run,\n2.mp4,"open (e.g., a door)"\n')
    assert [video.labels for video in read_listing(dataset).videos] == [("run",), ("open (e.g., a door)",)]


def test_one_table_per_subset(tmp_path: Path) -> None:
    for name in ("train", "validation"):
        (tmp_path / f"{name}.csv").write_text(f"path,label\n{name}_0.mp4,up\n{name}_1.mp4,down\n")
    annotations: dict[str, str | None] = {name: str(tmp_path / f"{name}.csv") for name in ("train", "validation")}
    listing = read_listing(DatasetConfig(format="table", annotations=annotations))
    assert [(video.id, video.subsets) for video in listing.videos] == [
        ("train_0", ("train",)),
        ("train_1", ("train",)),
        ("validation_0", ("validation",)),
        ("validation_1", ("validation",)),
    ]


def test_folder_with_and_without_lists(tmp_path: Path) -> None:
    for name in ("run/1.mp4", "run/2.mkv", "run/._1.mp4", "run/notes.txt", "jump/3.webm", "jump/4.avi"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    listing = read_listing(DatasetConfig(format="folder", videos=[str(tmp_path)], validation_fraction=0.5))
    assert {(video.id, video.labels[0]) for video in listing.videos} == {
        ("run/1", "run"),
        ("run/2", "run"),
        ("jump/3", "jump"),
        ("jump/4", "jump"),
    }
    assert Counter(video.subsets + video.labels for video in listing.videos) == {
        (subset, label): 1 for subset in ("train", "validation") for label in ("run", "jump")
    }
    divided = tmp_path / "divided"
    for name in ("train/run/1.mp4", "val/run/2.mp4"):
        (divided / name).parent.mkdir(parents=True)
        (divided / name).touch()
    listing = read_listing(DatasetConfig(format="folder", videos=[str(divided)]))
    assert {(video.id, video.subsets) for video in listing.videos} == {
        ("train/run/1", ("train",)),
        ("val/run/2", ("validation",)),
    }


def divide(videos: list[ListedVideo], fraction: float) -> list[ListedVideo]:
    num_folds = len(videos[0].subsets)
    folds = assign_folds(videos, num_folds, fraction)
    return [video._replace(subsets=fold_subsets(folds[video.id], num_folds)) for video in videos]


def test_a_random_validation_split_keeps_groups_together_and_ignores_row_order() -> None:
    videos = [ListedVideo(f"{i}", ("ab"[i % 2],), ("",), (f"{i}",), group=f"g{i // 4}") for i in range(80)]
    drawn = {video.id: video.subsets[0] for video in divide(videos, 0.25)}
    assert drawn == {video.id: video.subsets[0] for video in divide(videos[::-1], 0.25)}
    for group in range(20):
        assert len({drawn[f"{i}"] for i in range(4 * group, 4 * group + 4)}) == 1
    assert 0.15 < list(drawn.values()).count("validation") / 80 < 0.35


@given(st.lists(st.sets(st.integers(0, 5), min_size=2), min_size=2, max_size=8))
def test_every_class_keeps_at_least_one_group_in_training(sources_of_class: list[set[int]]) -> None:
    """Each group is a person who performs only a few of the classes."""
    videos = [
        ListedVideo(f"{label}/{person}", (str(label),), ("",), ("",), group=f"person{person}")
        for label, people in enumerate(sources_of_class)
        for person in people
    ]
    learned = {video.labels for video in divide(videos, 0.2) if video.subsets == ("train",)}
    assert len(learned) == len(sources_of_class)


def test_several_splits_are_folds_that_keep_sources_together_and_classes_balanced() -> None:
    videos = [ListedVideo(f"{i}", ("abc"[i % 3],), ("",) * 5, (f"{i}",), group=f"g{i // 6}") for i in range(150)]
    drawn = {video.id: video.subsets for video in divide(videos, 0.2)}
    assert drawn == {video.id: video.subsets for video in divide(videos[::-1], 0.2)}
    assert all(subsets.count("validation") == 1 for subsets in drawn.values())
    for video in videos:
        assert drawn[video.id] == drawn[next(other.id for other in videos if other.group == video.group)]
    held = Counter((video.labels, drawn[video.id].index("validation")) for video in videos)
    assert set(held.values()) == {10}


def test_duplicates_and_unknown_labels_are_rejected_with_a_reason() -> None:
    def video(id: str, label: str) -> ListedVideo:
        return ListedVideo(id, (label,) if label else (), ("train",), (id,))

    rows = reject_unusable(
        [video("a", "run"), video("a", "jump"), video("b", "fly"), video("c", "")], 1, ["run", "jump"]
    )
    assert [(row.id, row.reason.partition(":")[0]) for row in rows] == [
        ("a", ""),
        ("a#2", "duplicate video"),
        ("b", "unknown label"),
        ("c", "unknown label"),
    ]
    assert "train" in rows[1].reason and "run" in rows[1].reason
    assert "fly" in rows[2].reason
    with pytest.raises(UserError, match=r"\['train'\].*\b3\b"):
        reject_unusable([video("a", "run")], 3, None)


def test_segments_of_a_file_are_separate_videos(tmp_path: Path) -> None:
    path = tmp_path / "list.csv"
    path.write_text("path,label,start,end\na/1.mp4,run,0,2.5\na/1.mp4,jump,2.5,4\nb/2.mp4,run,,\n")
    listing = read_listing(DatasetConfig(format="table", annotations={"train": str(path)}, validation_fraction=0.0))
    assert listing.videos == [
        ListedVideo("a/1_0.00_2.50", ("run",), ("train",), ("a/1.mp4",), 0.0, 2.5, "a/1", trim=True),
        ListedVideo("a/1_2.50_4.00", ("jump",), ("train",), ("a/1.mp4",), 2.5, 4.0, "a/1", trim=True),
        ListedVideo("b/2", ("run",), ("train",), ("b/2.mp4",)),
    ]
    # A random split keeps the segments of a file in the same subset.
    halves = read_listing(
        DatasetConfig(format="table", annotations={"train": str(path)}, validation_fraction=0.5)
    ).videos
    assert len({video.subsets for video in halves if video.id.startswith("a/")}) == 1
    path.write_text("path,label,start,end\na.mp4,run,1:02:03.5,62:10\na.mp4,run,0:07,8\n")
    movies = read_listing(
        DatasetConfig(format="table", annotations={"train": str(path)}, validation_fraction=0.0)
    ).videos
    assert [(movie.start, movie.end) for movie in movies] == [(3723.5, 3730.0), (7.0, 8.0)]
    for interval, told in (
        ("zero,3", "start is 'zero'"),
        ("1:75,99", "start.*'1:75'"),
        ("2,", "end"),
        ("3,3", ".*3.*3"),
    ):
        path.write_text(f"path,label,start,end\na/1.mp4,run,{interval}\n")
        with pytest.raises(UserError, match=rf"list\.csv:2: {told}"):
            read_listing(DatasetConfig(format="table", annotations={"train": str(path)}))


def test_the_optional_class_list_is_not_read_as_a_video_list(tmp_path: Path) -> None:
    (tmp_path / "classes.txt").write_text("run\njump\n")
    (tmp_path / "train.csv").write_text("label,youtube_id,time_start,time_end,split\nfly,aaaaaaaaaaa,0,10,train\n")
    annotations = {"train": str(tmp_path / "train.csv"), "labels": str(tmp_path / "classes.txt")}
    listing = read_listing(DatasetConfig(format="kinetics", annotations=annotations))
    assert listing.classes == ["run", "jump"] and set(listing.sources) == {"train.csv", "classes.txt"}
    assert reject_unusable(listing.videos, 1, listing.classes)[0].reason == "unknown label: fly"
    (tmp_path / "classes.txt").write_text("\n")
    with pytest.raises(UserError, match=r"classes\.txt"):
        read_listing(DatasetConfig(format="kinetics", annotations=annotations))


def test_lists_with_the_same_file_name_are_distinguished(tmp_path: Path) -> None:
    annotations: dict[str, str | None] = {}
    for name in ("train", "validation"):
        (tmp_path / name).mkdir()
        annotations[name] = str(tmp_path / name / "list.csv")
        (tmp_path / name / "list.csv").write_text(f"path,label\n{name}.mp4,run\n")
    listing = read_listing(DatasetConfig(format="table", annotations=annotations))
    assert list(listing.sources) == ["train/list.csv", "validation/list.csv"]


def test_an_unknown_subset_name_is_refused_instead_of_split(tmp_path: Path) -> None:
    for name, count in (("train", 8), ("held", 4)):
        rows = "".join(f"{name}{number}.mp4;{'ab'[number % 2]}\n" for number in range(count))
        (tmp_path / f"{name}.csv").write_text(f"path;label\n{rows}")

    def listed(key: str) -> list[str]:
        lists = {"train": str(tmp_path / "train.csv"), key: str(tmp_path / "held.csv")}
        return [video.subsets[0] for video in read_listing(DatasetConfig(format="table", annotations=lists)).videos]

    assert listed("eval") == listed("validation") == ["train"] * 8 + ["validation"] * 4
    with pytest.raises(UserError, match=r"annotations\.valdation: .*validation"):
        listed("valdation")


def test_a_full_id_in_a_filter_matches_only_that_video(tmp_path: Path) -> None:
    (tmp_path / "ids.txt").write_text("jump/clip_1\naaaaaaaaaaa\n")
    ids = ["jump/clip_1", "jump/clip_10", "aaaaaaaaaaa_000001_000011", "aaaaaaaaaaa_000011_000021", "b"]
    videos = [ListedVideo(id, ("x",), ("train",), (id,)) for id in ids]
    kept = apply_filter(videos, Filter(ids=str(tmp_path / "ids.txt")))
    assert [video.id for video in kept] == [ids[0], ids[2], ids[3]]


@pytest.mark.parametrize(
    ("format", "header", "good", "bad"),
    [
        ("table", "path,label,start,end", "a.mp4,run,1,2", ["a.mp4,run,x,2", ",run,1,2", "a.mp4,run,1,2,more"]),
        ("kinetics", "label,youtube_id,time_start,time_end", "run,a,1,2", ["run,,1,2", "run,a,x,2", "run,a,1,2,3"]),
        ("boxes", "path,time,x1,y1,x2,y2,label", "a.mp4,1,0,0,1,1,run", ["a.mp4,-1,0,0,1,1,run"] * 3),
        ("rawframes", "a 12 0", "b 12 0", ["c", "d 12", "e x 0"]),
    ],
)
def test_one_error_reports_all_bad_rows(tmp_path: Path, format: str, header: str, good: str, bad: list[str]) -> None:
    (tmp_path / "train.csv").write_text("\n".join([header, *[good, *bad] * 4]))
    with pytest.raises(UserError) as caught:
        read_listing(DatasetConfig(format=format, annotations={"train": str(tmp_path / "train.csv")}))
    first, *examples, last = str(caught.value).splitlines()
    assert first.startswith("12 rows") and last.endswith("and 2 more")
    assert [int(example.split(":")[1]) for example in examples] == [3, 4, 5, 7, 8, 9, 11, 12, 13, 15]
