"""Copies of datasets as labs have them: with double suffixes, with other toolkits' lists, or incomplete."""

from pathlib import Path
from typing import Any

import pytest

from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.data.datasets.scan import scan_dataset
from pipeline_lib.data.manifest.build import build_manifest
from pipeline_lib.data.manifest.data_checks import UNMATCHED, read_findings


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


def test_a_trial_samples_the_videos_that_are_present(tmp_path: Path) -> None:
    files = [f"video{number:06d}.mp4" for number in range(5)]
    sample = {"total": {"validation": 4}, "prefer_present": True}
    rows = manifest(tmp_path, files, kinetics_list(500), format="kinetics", filter=sample)
    assert [row["status"] for row in rows] == ["accepted"] * 4


@pytest.mark.parametrize("format", ["table", "kinetics"])
@pytest.mark.parametrize("separator", [" ", ",", "\t"])
@pytest.mark.parametrize(
    ("folders", "class_list", "names"),
    [(("high jump/", "golf/"), {}, ("high jump", "golf")), (("", ""), {}, "01"), (("", ""), {"labels": "z\na"}, "za")],
)
def test_lists_of_paths_and_class_numbers(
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
