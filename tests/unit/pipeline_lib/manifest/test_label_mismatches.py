"""Test that the manifest cross-checks its sources and accounts for every row and every file."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.datasets.schema import Finding, ListedVideo
from pipeline_lib.manifest.build import build_manifest, build_subset
from pipeline_lib.manifest.label_mismatches import check_labels
from pipeline_lib.manifest.summarize import read_findings
from pipeline_lib.utils.errors import UserError

CLASSES = ["archery", "bowling", "yoga"]


def write_video(path: Path, seconds: int = 1) -> None:
    random = np.random.RandomState(list(path.name.encode()))
    frames = [b"FRAME\n" + random.bytes(32 * 32 * 3 // 2) for _ in range(10 * seconds)]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"YUV4MPEG2 W32 H32 F10:1 Ip A1:1 C420jpeg\n" + b"".join(frames))


def youtube_id(subset: str, label: str, number: int = 0) -> str:
    return f"{subset[0]}{label[:4]}{number:06d}"


def clip(subset: str, label: str, number: int = 0) -> str:
    return f"{subset}/{label}/{youtube_id(subset, label, number)}_000000_000001.mp4"


def write_lines(name: str, lines: Sequence[str]) -> None:
    Path(name).write_text("\n".join(lines) + "\n")


def write_numbered(subset: str, order: Sequence[str], first: int = 0) -> None:
    lines = [f"{clip(subset, label, i)} {first + order.index(label)}" for label in CLASSES for i in range(2)]
    write_lines(f"{subset}.csv", lines)


@pytest.fixture(autouse=True)
def kinetics(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write a consistent copy of Kinetics with two clips per class and subset into the working folder."""
    monkeypatch.chdir(tmp_path)
    for subset in ("train", "val"):
        rows = ["label,youtube_id,time_start,time_end,split"]
        for label in CLASSES:
            for number in range(2):
                write_video(Path("k400", clip(subset, label, number)))
                rows.append(f"{label},{youtube_id(subset, label, number)},0,1,{subset}")
        write_lines(f"{subset}.csv", rows)


def warnings_of(folder: str) -> dict[str, Finding]:
    return {finding.check: finding for finding in read_findings(Path(folder)) if finding.level == "warning"}


def build(annotations: dict[str, str] | None = None, **changes: Any) -> dict[str, Finding]:
    """Build the manifest, and return its warnings by check."""
    lists = {"train": "train.csv", "validation": "val.csv", **(annotations or {})}
    values = {"format": "kinetics", "videos": ["k400"], "probe": "headers", "num_shards": 1, **changes}
    build_manifest(ManifestSpec(name="whole", dataset=DatasetConfig(annotations=lists, **values)), Path("whole"), 1)
    return warnings_of("whole")


def statuses() -> list[str]:
    return read_table(Path("whole/manifest.parquet"))["status"].to_pylist()


def test_a_consistent_dataset_has_no_warning() -> None:
    assert not build()


@settings(max_examples=60)
@given(st.permutations(range(4)), st.permutations(range(4)), st.booleans())
def test_class_numbers_are_refused_exactly_if_they_contradict_the_folders(train, validation, has_label_map) -> None:
    names = ["a", "b", "c", "d"]
    videos = []
    for subset, order in (("train", train), ("validation", validation)):
        for folder, number in zip(names, order, strict=True):
            label = names[number] if has_label_map else str(number)
            videos.append(ListedVideo(subset + folder, (label,), (subset,), (), path=f"/{subset}/{folder}/v.mp4"))

    is_consistent = train == validation and (not has_label_map or train == sorted(train))
    if is_consistent:
        assert not check_labels("mine", videos, None)
    else:
        with pytest.raises(UserError):
            check_labels("mine", videos, None)


@pytest.mark.parametrize("format", ["kinetics", "table"])
def test_numbered_lists_are_compared_with_the_folders_and_the_class_list(format: str) -> None:
    write_lines("names.txt", CLASSES)
    write_numbered("train", CLASSES)
    write_numbered("val", CLASSES[1:] + CLASSES[:1])
    for annotations in ({}, {"labels": "names.txt"}):
        with pytest.raises(UserError, match="archery"):
            build(annotations, format=format)

    for subset in ("train", "val"):
        write_numbered(subset, CLASSES, first=1)
    with pytest.raises(UserError, match="count from 1"):
        build({"labels": "names.txt"}, format=format)


def test_one_corrected_label_is_a_warning_and_is_kept() -> None:
    Path("val.csv").write_text(Path("val.csv").read_text().replace("archery,", "yoga,", 1))
    assert youtube_id("val", "archery") in build()["class_folders"].examples
    assert set(statuses()) == {"accepted"}


def test_swapped_lists_are_reported_by_their_rows_and_by_their_folders() -> None:
    warnings = build({"train": "val.csv", "validation": "train.csv"})
    assert warnings.keys() == {"annotations", "subset_folders"} and warnings["subset_folders"].num_videos == 12


def test_every_row_and_every_file_is_accounted_for() -> None:
    write_video(Path("k400/train/yoga/unlisted.mp4"))
    write_video(Path("k400", clip("train", "yoga")), seconds=5)
    write_video(Path("k400", clip("more", "yoga")))
    write_lines("more.csv", ["label,youtube_id,time_start,time_end", f"yoga,{youtube_id('more', 'yoga')},0,1"])
    write_lines("names.txt", ["chess", *CLASSES])
    ids = [path.stem for path in Path("k400").rglob("*_000001.mp4")]
    write_lines("ids.txt", [*ids, "misspelled"])

    warnings = build({"more": "more.csv", "labels": "names.txt"}, filter={"ids": "ids.txt"})
    expected = {
        "unlisted_files": "unlisted.mp4",
        "durations": youtube_id("train", "yoga"),
        "no_subset": youtube_id("more", "yoga"),
        "unused_classes": "chess",
        "unknown_ids": "misspelled",
    }
    assert warnings.keys() == expected.keys()
    assert all(example in warnings[check].examples for check, example in expected.items())


@pytest.mark.parametrize(("format", "name"), [("kinetics", ""), ("kinetics", "tarch000000.mp4"), ("table", "")])
def test_following_the_advice_about_an_intact_copy_makes_the_video_usable(format: str, name: str) -> None:
    if format == "table":
        for subset in ("train", "val"):
            write_numbered(subset, CLASSES)
    broken = Path("k400", clip("train", "archery"))
    copy = Path("k400/replacement", name or broken.name)
    copy.parent.mkdir()
    copy.write_bytes(broken.read_bytes())
    broken.write_bytes(b"")
    # A file that is named after the YouTube ID alone is not preferred to one with the whole name.
    assert str(copy) in build(format=format)["second_files"].examples and "rejected" in statuses()

    warnings = build(format=format, replacements=[str(copy.parent)])
    assert set(statuses()) == {"accepted"} and not warnings.keys() & {"second_files", "unlisted_files"}


def test_a_subset_with_one_side_of_a_leaking_split_reports_the_leak() -> None:
    Path("k400", clip("val", "yoga")).write_bytes(Path("k400", clip("train", "yoga")).read_bytes())
    write_video(Path("k400/unlisted.mp4"))
    assert "split" in build()
    part = DatasetConfig(subset_of="whole", num_shards=1, filter={"total": {"train": 0}})
    build_subset(ManifestSpec(name="part", dataset=part), Path("part"))
    assert warnings_of("part").keys() == {"split", "unlisted_files"}


@pytest.mark.parametrize("seed", range(2))
def test_sampling_usable_videos_skips_corrupt_files(seed: int) -> None:
    for path in sorted(Path("k400/train").rglob("*.mp4"))[seed : seed + 4]:
        path.write_bytes(b"<html>")
    build(filter={"total": {"train": 2, "validation": 1}, "each_split": True, "prefer_usable": True, "seed": seed})
    assert statuses() == ["accepted"] * 3
    # The sampled validation video was usable, so most of the others were never opened.
    assert Path("whole/.probes.jsonl").read_text().count("k400/val/") < 6


@settings(max_examples=60)
@given(
    st.lists(st.sampled_from(range(3)), min_size=6, max_size=6),
    st.sampled_from(["/data/{0}/{1}/{2}.mp4", "/data/{1}/{0}{2}/video.mp4", "/data/{0}/v_{1}_{2}.mp4"]),
    st.sampled_from([["sky diving", "golf", "long jump"], ["SkyDiving", "Golf", "Long-Jump"]]),
)
def test_any_wrong_label_is_reported_if_the_path_names_the_class(numbers, layout: str, spellings) -> None:
    names = ["sky diving", "golf", "long jump"]
    correct = [0, 0, 1, 1, 2, 2]
    videos = []
    for subset, labels in (("train", correct), ("validation", numbers)):
        for index, (actual, label) in enumerate(zip(correct, labels, strict=True)):
            path = layout.format(subset, spellings[actual], index)
            videos.append(ListedVideo(path, (names[label],), (subset,), (), path=path))
    try:
        is_reported = bool(check_labels("mine", videos, names))
    except UserError:
        is_reported = True
    assert is_reported == (numbers != correct)


@pytest.mark.parametrize(
    ("train", "validation", "names", "check"),
    [
        ("001122", "120120", None, "class_folders"),
        ("001111", "001111", None, "shared_numbers"),
        ("001122", "001122", ["cat", "dog", "emu"], "class_list"),
        ("001122", "001122", ["cat", "Cat", "yoga"], "annotations"),
    ],
)
def test_doubtful_class_numbers_are_reported(train: str, validation: str, names: list[str] | None, check: str) -> None:
    for subset, numbers in (("train", train), ("val", validation)):
        paths = [clip(subset, label, number) for label in CLASSES for number in range(2)]
        write_lines(f"{subset}.csv", [f"{path} {number}" for path, number in zip(paths, numbers, strict=True)])
    write_lines("names.txt", names or ())
    assert check in build({"labels": "names.txt"} if names else {})


@pytest.mark.parametrize("annotations", [{}, {"labels": "names.txt"}])
def test_one_list_that_counts_from_1_is_refused_without_class_folders(annotations: dict[str, str]) -> None:
    write_lines("names.txt", CLASSES)
    for first, subset in enumerate(("train", "val")):
        write_numbered(subset, CLASSES, first)
        Path(f"{subset}.csv").write_text(re.sub(r"(?m)^.*/", "", Path(f"{subset}.csv").read_text()))
    for path in list(Path("k400").rglob("*.mp4")):
        path.rename(Path("k400", path.name))
    with pytest.raises(UserError, match="subtract 1"):
        build(annotations)


def test_settings_and_times_that_do_not_fit_the_videos_are_reported() -> None:
    Path("val.csv").write_text(Path("val.csv").read_text().replace(",0,1,", ",0,10,", 1))
    short = Path("k400", clip("val", "archery"))
    short.rename(str(short).replace("000001.mp4", "000010.mp4"))
    assert build(fps=30).keys() == {"durations", "stated_fps"}

    for subset in ("train", "val"):
        write_numbered(subset, CLASSES)
    assert build(format="table", group_pattern="(tyoga|vyoga)")["ungrouped"].num_videos == 7
    assert "ungrouped" not in build(format="table", group_pattern="/([a-z]{5}[0-9]+)_")
