"""Test that the data checks count files as videos, and the parts that a table cuts from them as segments."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from flowdistill.fitting.labels import manifest as fit_manifest
from flowdistill.fitting.labels.reading import read_labels
from flowdistill.runs.options import FitOptions
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.manifest.build import build_manifest, build_subset
from pipeline_lib.manifest.summarize import check_table, findings_html, read_findings
from pipeline_lib.report.collect import read_dataset
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.ffmpeg import ffmpeg_executable

FILES = ("testsrc.mp4", "testsrc2.mp4", "mandelbrot.mp4")
# Even the segments of one file outnumber the files, so a count reveals which of the two it refers to.
SEGMENTS_PER_FILE = 8


@pytest.fixture(scope="module")
def videos(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("videos")
    for name in FILES:
        source = ["-f", "lavfi", "-i", f"{Path(name).stem}=size=64x64:rate=25", "-t", str(SEGMENTS_PER_FILE)]
        subprocess.run([ffmpeg_executable(), "-v", "error", *source, "-pix_fmt", "yuv420p", folder / name], check=True)
    return folder


def write_segments(table: Path, files: tuple[str, ...], leaks: bool = False) -> Path:
    """List each second as a segment. With ``leaks``, the second half of each file is held out."""
    lines = ["path,label,start,end,subset" if leaks else "path,label,start,end"]
    for name in files:
        for start in range(SEGMENTS_PER_FILE):
            cells = [name, ("run", "walk")[start % 2], str(start), str(start + 1)]
            if leaks:
                cells.append("train" if start < SEGMENTS_PER_FILE / 2 else "validation")
            lines.append(",".join(cells))
    table.write_text("\n".join(lines) + "\n")
    return table


def build(table: Path, videos: Path, output: Path, **keys: Any) -> DatasetConfig:
    dataset = DatasetConfig(format="table", annotations={"all": str(table)}, videos=[str(videos)], num_shards=1, **keys)
    build_manifest(ManifestSpec(name=output.name, dataset=dataset), output, 1)
    return dataset


def counts(text: str, unit: str) -> list[int]:
    """Find the numbers of phrases such as ``3 videos`` and ``3 usable videos``."""
    return [int(number) for number in re.findall(rf"\b(\d+)\s+(?:[a-z-]+\s+)?{unit}s?\b", text)]


def assert_units_are_right(text: str) -> None:
    assert all(count <= len(FILES) for count in counts(text, "video")), text
    assert min(counts(text, "segment")) > len(FILES), text


def assert_manifest_counts_segments(folder: Path) -> None:
    assert_units_are_right(check_table(folder))
    assert_units_are_right(findings_html(read_findings(folder)))


@pytest.mark.parametrize("leaks", [False, True])
@pytest.mark.parametrize("files", [FILES, (*FILES[:2], "missing.mp4")])
def test_a_dataset_and_its_subset_count_segments(
    videos: Path, tmp_path: Path, files: tuple[str, ...], leaks: bool
) -> None:
    layout = Layout(tmp_path)
    table = write_segments(tmp_path / "labels.csv", files, leaks)
    dataset = build(table, videos, layout.manifest_folder("whole"), max_reject_fraction=1)
    subset = dataset.model_copy(update={"subset_of": "whole"})
    build_subset(ManifestSpec(name="part", dataset=subset), layout.manifest_folder("part"))

    for name in ("whole", "part"):
        assert_manifest_counts_segments(layout.manifest_folder(name))
        assert read_dataset(layout, name, [], 1).has_segments


def test_a_second_copy_of_a_file_counts_as_one_video(videos: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(videos, tmp_path / "videos")
    (folder / "backup").mkdir()
    shutil.copy(folder / FILES[0], folder / "backup")
    build(write_segments(tmp_path / "labels.csv", FILES), folder, tmp_path / "manifest")

    findings = {finding.check: finding for finding in read_findings(tmp_path / "manifest")}
    assert counts(findings["second_files"].count, "video") == [1]


def test_fit_counts_segments(videos: Path, tmp_path: Path) -> None:
    table = write_segments(tmp_path / "labels.csv", FILES)
    labels = read_labels(FitOptions(labels=str(table), videos=str(videos), kind="clips"))
    fit_manifest.build_manifest(labels, 2, tmp_path / "manifest", tmp_path / "probes.jsonl", 1)
    assert_manifest_counts_segments(tmp_path / "manifest")


def test_the_error_for_too_many_unusable_rows_counts_segments(videos: Path, tmp_path: Path) -> None:
    table = write_segments(tmp_path / "labels.csv", (*FILES[:2], "missing.mp4"), leaks=True)
    with pytest.raises(UserError, match="max_reject_fraction") as error:
        build(table, videos, tmp_path / "manifest", max_reject_fraction=0.1)
    assert_units_are_right(str(error.value))


@pytest.mark.parametrize("max_seconds", [None, 2])
def test_whole_files_are_videos_even_if_their_length_is_limited(
    videos: Path, tmp_path: Path, max_seconds: float | None
) -> None:
    layout = Layout(tmp_path)
    table = tmp_path / "labels.csv"
    table.write_text(f"path,label\n{FILES[0]},run\n{FILES[1]},run\n{FILES[2]},walk\n")
    build(table, videos, layout.manifest_folder("whole"), max_seconds=max_seconds)

    text = check_table(layout.manifest_folder("whole"))
    assert len(FILES) in counts(text, "video")
    assert not counts(text, "segment")
    assert not read_dataset(layout, "whole", [], 1).has_segments


def test_unusual_footage_is_counted_once_per_file(videos: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(videos, tmp_path / "videos")
    stretch = ["-i", videos / FILES[0], "-vf", "setsar=2", "-y", folder / FILES[0]]
    subprocess.run([ffmpeg_executable(), "-v", "error", *stretch], check=True)
    build(write_segments(tmp_path / "labels.csv", FILES), folder, tmp_path / "manifest")

    findings = {finding.check: finding for finding in read_findings(tmp_path / "manifest")}
    assert findings["pixel_aspect"].count == "1 video"


def test_fit_and_the_workflow_name_a_segment_that_ends_after_its_file(videos: Path, tmp_path: Path) -> None:
    table = write_segments(tmp_path / "labels.csv", FILES)
    table.write_text(f"{table.read_text()}{FILES[0]},run,7,200\n")
    build(table, videos, tmp_path / "workflow")
    labels = read_labels(FitOptions(labels=str(table), videos=str(videos), kind="clips"))
    fit_manifest.build_manifest(labels, 2, tmp_path / "fit", tmp_path / "probes.jsonl", 1)

    for folder in ("workflow", "fit"):
        findings = {finding.check: finding for finding in read_findings(tmp_path / folder)}
        assert findings["durations"].count == "1 segment" and "200" in findings["durations"].examples
