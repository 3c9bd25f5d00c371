"""Test dataset copies as they occur in practice: with double suffixes, with other toolkits' lists, or incomplete."""

from pathlib import Path
from typing import Any

import pytest
from small_tree import frames_of, write_video
from study_files import scan_dataset

from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig, Filter
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.datasets.matching import apply_filter
from pipeline_lib.datasets.schema import ListedVideo
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.manifest.summarize import UNMATCHED, read_findings
from pipeline_lib.orchestration.plan import load_plan


def manifest(folder: Path, files: list[str], lists: dict[str, str], **settings: Any) -> list[dict[str, Any]]:
    for name in files:
        (folder / "data" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "data" / name).write_text(name)
    annotations = {key: str(folder / "data" / f"k400_{key}_list.txt") for key in lists}
    for key, text in lists.items():
        Path(annotations[key]).write_text(text)
    dataset = DatasetConfig(annotations=annotations, videos=[f"{folder}/data"], probe="none", num_shards=1, **settings)
    build_manifest(ManifestSpec(name="mine", dataset=dataset), folder / "manifest", 1)
    return read_table(folder / "manifest/manifest.parquet").to_pylist()


def kinetics_list(num_videos: int) -> dict[str, str]:
    rows = [f"golf,video{number:06d},0,10" for number in range(num_videos)]
    return {"validation": "\n".join(["label,youtube_id,time_start,time_end", *rows])}


def test_double_suffixes_match_and_other_names_are_reported(tmp_path: Path) -> None:
    files = ["video000000.mp4", "video000001.mp4.mkv", "video000002_000000_000010.MP4.webm", "v_video000003.mp4"]
    rows = manifest(tmp_path, files, kinetics_list(4), format="kinetics")
    assert [Path(row["path"]).name for row in rows] == [*files[:3], ""]
    (finding,) = [finding for finding in read_findings(tmp_path / "manifest") if finding.check == UNMATCHED]
    assert "video000003_000000_000010" in finding.found and files[3] in finding.found


@pytest.fixture(scope="module")
def trial() -> Filter:
    return load_plan(None, changes={"trial": True}, requested=[]).configuration.datasets["hmdb51"].filter


def test_a_trial_samples_the_videos_that_are_present(tmp_path: Path, trial: Filter) -> None:
    files = [f"video{number:06d}.mp4" for number in range(5)]
    rows = manifest(tmp_path, files, kinetics_list(500), format="kinetics", filter=trial)
    assert [row["status"] for row in rows] == ["accepted"] * 4


def test_a_trial_samples_the_videos_that_are_present_after_an_automatic_split(tmp_path: Path, trial: Filter) -> None:
    names = [f"{number}.mp4" for number in range(600)]
    table = "path,label\n" + "".join(f"{name},golf\n" for name in names)
    rows = manifest(tmp_path, names[:60], {"all": table}, format="table", filter=trial, max_reject_fraction=1.0)
    assert [row["status"] for row in rows] == ["accepted"] * 12


def test_a_trial_keeps_a_few_videos_in_every_subset_of_every_split(trial: Filter) -> None:
    # As in HMDB51, a video can be unused in one split and used in another.
    common = [("train", "train"), ("validation", "train"), ("", "train"), ("test", "test"), ("unlabeled", "unlabeled")]
    memberships = [*common * 200, ("train", "validation")]
    videos = [ListedVideo(str(number), ("golf",), subsets, ()) for number, subsets in enumerate(memberships)]
    kept = apply_filter(videos, trial)
    assert len(kept) < 32
    for split in (0, 1):
        assert {video.subsets[split] for video in kept} >= {"train", "validation", "test", "unlabeled"}


@pytest.mark.parametrize(
    "labels",
    [
        '{\n"\\"high jump\\"": 1,\n"golf": 0\n}',
        '{"high jump": "1", "golf": "0"}',
        '{"1": "high jump", "0": "golf"}',
        '["golf", "high jump"]',
        "id,name\n1,high jump\n0,golf",
    ],
)
def test_class_numbers_are_named_by_the_label_maps_of_other_toolkits(tmp_path: Path, labels: str) -> None:
    lists = {"validation": "a.mp4 0\nb.mp4 1", "labels": labels}
    rows = manifest(tmp_path, ["a.mp4", "b.mp4"], lists, format="kinetics")
    assert [row["labels"] for row in rows] == [["golf"], ["high jump"]]


def test_replacements_apply_to_a_list_of_paths(tmp_path: Path) -> None:
    files = [f"golf/video{number:06d}_000000_000010.mp4" for number in range(2)]
    (tmp_path / "fixed").mkdir()
    (tmp_path / "fixed/video000001.mp4").write_text("fixed")
    lists = {"validation": "".join(f"{name} 0\n" for name in files)}
    rows = manifest(tmp_path, files, lists, format="kinetics", replacements=[f"{tmp_path}/fixed"])
    assert [Path(row["path"]).parent.name for row in rows] == ["golf", "fixed"]


def test_a_whole_youtube_video_is_trimmed_to_the_segment_in_a_list_of_paths(tmp_path: Path) -> None:
    write_video(frames_of(1, 30, 48, 64), 5.0, tmp_path / "video000000.mkv")
    (tmp_path / "list.txt").write_text("golf/video000000_000002_000004.mp4 0")
    annotations = {"validation": f"{tmp_path}/list.txt"}
    dataset = DatasetConfig(format="kinetics", annotations=annotations, videos=[str(tmp_path)], num_shards=1)
    assert build_manifest(ManifestSpec(name="mine", dataset=dataset), tmp_path / "manifest", 1)["mean_seconds"] == 2


@pytest.mark.parametrize("format", ["table", "kinetics"])
@pytest.mark.parametrize("separator", [" ", ",", "\t"])
@pytest.mark.parametrize(
    ("folders", "class_list", "names"),
    [(("high jump/", "golf/"), {}, ("high jump", "golf")), (("", ""), {}, "01"), (("", ""), {"labels": "z\na"}, "za")],
)
def test_lists_of_paths_and_class_numbers_are_read(
    tmp_path: Path, format: str, separator: str, folders: tuple[str, str], class_list: dict[str, str], names: str
) -> None:
    files = [f"{folders[number % 2]}take {number}, cut.mp4" for number in range(6)]
    lines = [f"{name}{separator}{number % 2}\r\n" for number, name in enumerate(files)]
    lists = {"train": "".join(lines[:4]), "validation": "".join(lines[4:])}
    subsets = ["train"] * 4 + ["validation"] * 2

    rows = manifest(tmp_path, files, lists | class_list, format=format)
    rows.sort(key=lambda row: Path(row["path"]).name)
    assert [(*row["labels"], row["subset_1"]) for row in rows] == list(zip(names * 3, subsets, strict=True))
    assert [video.subsets[0] for video in scan_dataset(tmp_path / "data").videos] == subsets
