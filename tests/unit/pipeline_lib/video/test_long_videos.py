"""Test ``max_seconds``, which keeps only the middle of a long video."""

import subprocess
from pathlib import Path

import pytest
from pydantic import ValidationError

from pipeline_lib.config.data import DatasetConfig, FrameFormat
from pipeline_lib.config.job_specs import FramesSpec, ManifestSpec
from pipeline_lib.datasets.schema import ListedVideo
from pipeline_lib.manifest.build import _mean_seconds, build_manifest
from pipeline_lib.video.content import read_shard_list
from pipeline_lib.video.extract_frames import extract_video
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.probe import Probe

FRAMES = FramesSpec(dataset="d", frame_format="f", frames=FrameFormat(short_side=64), on_decode_error="reject")


@pytest.mark.slow
@pytest.mark.parametrize("probe", ["decode", "headers"])
def test_only_the_middle_of_a_long_video_is_stored(tmp_path: Path, probe: str) -> None:
    folder = tmp_path / "videos/run"
    folder.mkdir(parents=True)
    for name, seconds in (("long", 12), ("short", 3)):
        source = ["-f", "lavfi", "-i", f"testsrc=size=96x64:rate=25:duration={seconds}", "-c:v", "mpeg4"]
        subprocess.run([ffmpeg_executable(), "-v", "error", *source, str(folder / f"{name}.mp4")], check=True)
    stored = {}
    for longest in (None, 4.0):
        dataset = DatasetConfig(
            format="folder", videos=[str(folder.parent)], num_shards=1, probe=probe, max_seconds=longest
        )
        manifest = tmp_path / f"{longest}"
        summary = build_manifest(ManifestSpec(name="d", dataset=dataset), manifest, 1)
        assert summary["mean_seconds"] == (12 + 3 if longest is None else 4 + 3) / 2
        videos = read_shard_list(manifest / "shards/000.json")
        stored[longest] = {video["id"]: extract_video(video, FRAMES).frames for video in videos}
    whole, middle = stored[None], stored[4.0]
    assert {id: len(frames) for id, frames in whole.items()} == {"run/long": 300, "run/short": 75}
    assert middle["run/long"] == whole["run/long"][100:200]
    assert middle["run/short"] == whole["run/short"]


def test_an_already_trimmed_video_keeps_its_file_duration() -> None:
    video = ListedVideo("a", ("run",), ("train",), ("a",), 902.0, 1798.0, trim=True, path="a.mp4")
    for seconds, expected in ((896.0, 896.0), (5400.0, 896.0)):
        assert _mean_seconds([video], {"a.mp4": Probe(seconds=seconds)}) == expected


def test_max_seconds_is_refused_where_it_cannot_be_applied() -> None:
    with pytest.raises(ValidationError, match="probe"):
        DatasetConfig(format="folder", probe="none", max_seconds=60)
    with pytest.raises(ValidationError, match="annotations"):
        DatasetConfig(format="ava", max_seconds=60)
    with pytest.raises(ValidationError, match="max_seconds"):
        DatasetConfig(format="rawframes", max_seconds=60)
