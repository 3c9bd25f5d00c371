"""Test the importer for custom boxes."""

from pathlib import Path

import pyarrow.parquet as pq
import pytest

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.datasets.annotation_files import read_listing
from pipeline_lib.datasets.schema import Box, Keyframe, all_keyframes
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.utils.errors import UserError


def _own(tmp_path: Path, rows: str, header: str = "path,time,x1,y1,x2,y2,label") -> DatasetConfig:
    (tmp_path / "boxes.csv").write_text(f"{header}\n{rows}")
    return DatasetConfig(format="boxes", annotations={"train": str(tmp_path / "boxes.csv")}, probe="none")


def test_custom_boxes_may_be_fractions_or_pixels_with_any_number_of_labels(tmp_path: Path) -> None:
    rows = "a.mp4,1.5,0.1,0.2,0.5,0.6,run|talk\na.mp4,1.5,0.5,0.2,0.9,0.6,\na.mp4,2,,,,,\nb.mp4,0,,,,,\n"
    listing = read_listing(_own(tmp_path, rows))
    assert [(box.label, box.x1) for box in listing.boxes] == [("run", 0.1), ("talk", 0.1), ("", 0.5)]
    assert listing.keyframes == [Keyframe("a", 2.0, "empty"), Keyframe("b", 0.0, "empty")]
    pixels = read_listing(
        _own(tmp_path, "a.mp4,3,32,24,160,120,run,320,240\n", "path,frame,x1,y1,x2,y2,label,width,height")
    )
    assert pixels.boxes == [Box("a", 3.0, 0.1, 0.1, 0.5, 0.5, "run", -1)] and pixels.counts_frames
    # A video without any action is kept: it provides negatives for training and counts false positives.
    summary = build_manifest(ManifestSpec(name="own", dataset=_own(tmp_path, rows)), tmp_path / "m", 1)
    assert summary["status"] == {"accepted": 2} and summary["classes"] == ["run", "talk"]
    assert pq.read_table(tmp_path / "m/keyframes.parquet")["seconds"].to_pylist() == [1.5, 2.0, 0.0]


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ("a.mp4,1,32,24,160,120,run\n", r"boxes\.csv:2: .*width.*height"),
        ("a.mp4,1,0.5,0.2,0.5,0.6,run\n", "boxes.csv:2: .*box"),
        ("a.mp4,soon,0.5,0.2,0.6,0.6,run\n", "time.*'soon'"),
        ("a.mp4,-1,0.5,0.2,0.6,0.6,run\n", "boxes.csv:2: .*time"),
    ],
)
def test_an_invalid_custom_box_is_reported_with_its_line_number(tmp_path: Path, rows: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        read_listing(_own(tmp_path, rows))


def test_exclusion_overrides_other_rows_of_a_keyframe_and_duplicate_rows_count_once(tmp_path: Path) -> None:
    lines = ["path,time,x1,y1,x2,y2,label,status", "a.mp4,1,.1,.1,.5,.5,run,", "a.mp4,1,.1,.1,.5,.5,run,"]
    lines += ["a.mp4,2,.1,.1,.5,.5,run,", "a.mp4,2,,,,,,excluded", "a.mp4,2,,,,,,"]
    (tmp_path / "boxes.csv").write_text("\n".join(lines) + "\n")
    listing = read_listing(DatasetConfig(format="boxes", annotations={"train": str(tmp_path / "boxes.csv")}))
    assert all_keyframes(listing) == [Keyframe("a", 1.0, "labeled"), Keyframe("a", 2.0, "excluded")]
    assert [(box.time, box.label) for box in listing.boxes] == [(1.0, "run")]
