"""Test every reason for rejecting a video on a real file."""

import json
import multiprocessing
import re
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.manifest.summarize import check_table
from pipeline_lib.video.ffmpeg import ffmpeg_executable

pytestmark = pytest.mark.media

REASONS = {
    "good": "",
    "videos/good": "duplicate video: .*good",
    "absent": "missing: .*absent.mp4",
    "empty": "empty: ",
    "page": "not a video: .*HTML",
    "image": "not a video: ",
    "sound": "no video stream: .*audio",
    "zeros": "undecodable: ",
    "cut": "truncated: ",
    "damaged": "damaged packet: ",
    "one_frame": r"too short: 1 .*\b8\b",
    "part_3.00_4.00": r"too short: .*\b3 s",
    "small": r"too small: .*40×20.*\b32\b",
    "endless": r"probing timed out: .*\b5 s",
    "other": "unknown label: fly",
}
LABELS = {"other": "fly"}


def _ffmpeg(*arguments: str) -> None:
    subprocess.run([ffmpeg_executable(), "-v", "error", "-y", *arguments], check=True)


def _make_files(folder: Path, media: Path) -> None:
    sample = media / "kinetics_sample/videos/train"
    copies = {
        "good": "aBsEiLiNg01_000000_000010",
        "part": "aBsEiLiNg01_000010_000020",
        "other": "aBsEiLiNg01_000020_000030",
        "empty": "ZeRoBytes05_000000_000010",
        "page": "hTmLpAgE_06_000020_000030",
        "sound": "aUdIoOnLy08_000000_000010",
        "cut": "tRuNcAtEd07_000010_000020",
        "damaged": "CoRrUpTeD04_000003_000013",
        "one_frame": "oNeFrAmE_09_000000_000010",
    }
    for name, source in copies.items():
        shutil.copyfile(sample / f"{source}.mp4", folder / f"{name}.mp4")
    # An intact index is followed by a video track of zeros.
    good = folder / "good.mp4"
    _ffmpeg("-i", str(good), "-an", "-c", "copy", "-movflags", "+faststart", str(folder / "zeros.mp4"))
    content = bytearray((folder / "zeros.mp4").read_bytes())
    begin = content.index(b"mdat") + 4
    content[begin:] = bytes(len(content) - begin)
    (folder / "zeros.mp4").write_bytes(content)
    _ffmpeg("-i", str(good), "-vf", "scale=40:20", "-an", str(folder / "small.mp4"))
    _ffmpeg("-i", str(good), "-frames:v", "1", "-f", "image2", "-c:v", "mjpeg", str(folder / "image.mp4"))
    # This video lasts half a second and is a few hundred kilobytes, but takes minutes to decode.
    seed = folder / "seed.mp4"
    _ffmpeg("-f", "lavfi", "-i", "color=black:size=4096x4096:rate=50000", "-frames:v", "2", "-c:v", "mpeg4", str(seed))
    _ffmpeg("-stream_loop", "10000", "-i", str(seed), "-c", "copy", str(folder / "endless.mp4"))
    seed.unlink()


@pytest.mark.slow
def test_every_reason_is_found_on_a_real_file(media: Path, tmp_path: Path) -> None:
    videos = tmp_path / "videos"
    videos.mkdir()
    _make_files(videos, media)
    rows = ["path,label,start,end"]
    for id in REASONS:
        name = id.removesuffix("_3.00_4.00")
        start, end = ("3", "4") if name == "part" else ("", "")
        rows.append(f"{name}.mp4,{LABELS.get(id, 'run')},{start},{end}")
    (tmp_path / "list.csv").write_text("\n".join(rows) + "\n")
    (tmp_path / "classes.txt").write_text("run\n")
    dataset = DatasetConfig(
        format="table",
        annotations={"train": str(tmp_path / "list.csv"), "labels": str(tmp_path / "classes.txt")},
        videos=[str(videos)],
        num_shards=1,
        validation_fraction=0.0,
        probe_timeout_seconds=5.0,
        max_reject_fraction=1.0,
    )
    output = tmp_path / "manifests/mine"
    earlier_processes = set(multiprocessing.active_children())
    summary = build_manifest(ManifestSpec(name="mine", dataset=dataset), output, 2)
    actual = {row["id"]: row for row in pq.read_table(output / "manifest.parquet").to_pylist()}
    assert set(actual) == set(REASONS)
    for id, reason in REASONS.items():
        row = actual[id]
        assert re.match(reason, row["reason"]) and bool(row["reason"]) == bool(reason), (id, row["reason"])
        status = "accepted" if not reason else "missing" if reason.startswith("missing") else "rejected"
        assert row["status"] == status, id
    expected = Counter(reason.partition(":")[0] for reason in REASONS.values() if reason)
    assert summary["reasons"] == dict(expected)
    # No decoder process is left, including the one that timed out.
    assert set(multiprocessing.active_children()) <= earlier_processes
    table = check_table(output)
    assert all(code in table for code in expected)
    # The next run retries only the video that timed out.
    dataset = dataset.model_copy(update={"probe_timeout_seconds": 1.0})
    build_manifest(ManifestSpec(name="mine", dataset=dataset), output, 2)
    assert json.loads((output / "summary.json.run.json").read_text())["figures"]["probed"] == 1
