"""Test the importers for custom boxes, JHMDB's puppet masks and UCF101-24's corrected annotations."""

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
from scipy.io import savemat

from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.datasets.annotation_files import listed_inputs, named_sources, read_listing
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


def test_a_puppet_mask_becomes_its_bounding_box(tmp_path: Path, planned: Any) -> None:
    mask = np.zeros((240, 320, 3), np.uint8)
    mask[24:120, 32:160, 0] = 4
    mask[239, 319, 2] = 1
    (tmp_path / "elsewhere/a").mkdir(parents=True)
    (tmp_path / "masks").mkdir()
    (tmp_path / "masks/catch").symlink_to(tmp_path / "elsewhere")
    savemat(tmp_path / "masks/catch/a/puppet_mask.mat", {"part_mask": mask})
    (tmp_path / "splits").mkdir()
    (tmp_path / "splits/catch_test_split1.txt").write_text("a.avi 1\nb.avi 2\n")
    annotations: dict[str, str | None] = {name: str(tmp_path / name) for name in ("masks", "splits")}
    dataset = DatasetConfig(format="jhmdb", annotations=annotations)
    listing = read_listing(dataset)
    assert listing.boxes == [
        Box("catch/a", 0.0, 0.1, 0.1, 0.5, 0.5, "catch", 0),
        Box("catch/a", 2.0, 319 / 320, 239 / 240, 1.0, 1.0, "catch", 0),
    ]
    assert listing.keyframes == [Keyframe("catch/a", 1.0, "empty")]
    assert [video.reason.partition(":")[0] for video in listing.videos] == ["", "missing mask"]
    # The plan compares these to detect a changed mask.
    files = planned({"datasets": {"mine": dataset.model_dump(mode="json")}}).annotation_files("mine")
    sources = named_sources(list(map(Path, files)))
    assert {name: file_digest(path) for name, path in sources.items()} == listed_inputs(listing)


@pytest.mark.slow
def test_uint8_coordinates_of_ucf101_24_do_not_overflow(tmp_path: Path) -> None:
    tube = {"label": 2, "sf": 1, "ef": 3, "boxes": np.array([[201, 25, 100, 96], [1, 1, 32, 24]], np.uint8)}
    videos = {"Biking/v_Biking_g01_c01": {"numf": 4, "label": 2, "annotations": [tube]}}
    (tmp_path / "pyannot.pkl").write_bytes(pickle.dumps(videos, protocol=2))
    (tmp_path / "trainlist01.txt").write_text("Biking/v_Biking_g01_c01.avi 3\n")
    (tmp_path / "testlist01.txt").write_text("")
    annotations: dict[str, str | None] = {"boxes": str(tmp_path / "pyannot.pkl")}
    with pytest.raises(UserError, match=r"annotations\.splits"):
        read_listing(DatasetConfig(format="ucf101_24", annotations=annotations))
    listing = read_listing(DatasetConfig(format="ucf101_24", annotations=annotations | {"splits": str(tmp_path)}))
    assert listing.boxes == [
        Box("Biking/v_Biking_g01_c01", 1.0, 200 / 320, 24 / 240, 300 / 320, 120 / 240, "Biking", 0),
        Box("Biking/v_Biking_g01_c01", 2.0, 0.0, 0.0, 0.1, 0.1, "Biking", 0),
    ]
    assert [(video.id, video.subsets) for video in listing.videos] == [("Biking/v_Biking_g01_c01", ("train",))]
    assert len(listing.keyframes) == 4 and len(listing.classes or ()) == 24


def test_exclusion_overrides_other_rows_of_a_keyframe_and_duplicate_rows_count_once(tmp_path: Path) -> None:
    lines = ["path,time,x1,y1,x2,y2,label,status", "a.mp4,1,.1,.1,.5,.5,run,", "a.mp4,1,.1,.1,.5,.5,run,"]
    lines += ["a.mp4,2,.1,.1,.5,.5,run,", "a.mp4,2,,,,,,excluded", "a.mp4,2,,,,,,"]
    (tmp_path / "boxes.csv").write_text("\n".join(lines) + "\n")
    listing = read_listing(DatasetConfig(format="boxes", annotations={"train": str(tmp_path / "boxes.csv")}))
    assert all_keyframes(listing) == [Keyframe("a", 1.0, "labeled"), Keyframe("a", 2.0, "excluded")]
    assert [(box.time, box.label) for box in listing.boxes] == [(1.0, "run")]
