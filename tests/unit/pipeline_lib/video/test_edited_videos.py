"""Test that a video which was cut or joined without re-encoding is accepted, unless a part of the file is missing."""

import shlex
from pathlib import Path

import av
import pytest
from edited_videos import EditedVideo

from flowdistill.__main__ import main
from pipeline_lib.config.data import DatasetConfig, FrameFormat
from pipeline_lib.config.job_specs import FramesSpec, ManifestSpec
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.manifest.summarize import UNUSABLE, read_findings, with_details_command
from pipeline_lib.video.extract_frames import EncodedVideo, extract_video
from pipeline_lib.video.file_frames import read_formats
from pipeline_lib.video.probe import Probe, probe_file

FORMATS = [FrameFormat(short_side=40, fps=20), FrameFormat(short_side=64, fps=30, normalize_contrast=True)]
# These lose B-frames at their end, or begin with packets that refer to frames before the cut.
CUTS = [
    EditedVideo("h264", "mov", "seek", 0.36, 2.29, 29.97),
    EditedVideo("h264-8-b-frames", "mp4", "front-index", 1.5, 1.32, 29.97),
    EditedVideo("hevc-open-gop", "mp4", "same-clock", 1.05, 2.46, 29.97),
    EditedVideo("h264-8-b-frames", "mkv", "from-zero", 1.16, 1.91, 25),
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder in which the tests share their recordings."""
    return tmp_path_factory.mktemp("edited")


def extract(path: Path, probe: Probe, frame_format: FrameFormat) -> EncodedVideo:
    spec = FramesSpec(dataset="d", frame_format="f", frames=frame_format, on_decode_error="reject")
    return extract_video(probe.to_json() | {"path": str(path)}, spec)


def check_accepted_only_if_whole(path: Path) -> None:
    probe = probe_file(path, decode=True)
    assert probe.problem == probe_file(path, decode=False).problem == "", path.name
    assert len(extract(path, probe, FrameFormat()).frames) == probe.num_frames, path.name

    for frame_format, video in zip(FORMATS, read_formats(path, FORMATS), strict=True):
        stored = extract(path, probe, frame_format)
        assert (video.source.problem, video.fps) == ("", stored.fps), path.name
        assert video.read_frames(range(len(video))) == stored.frames, path.name

    # An odd length never ends between two packets of an MPEG stream, where nothing would show the loss.
    half = path.with_stem("half")
    half.write_bytes(path.read_bytes()[: path.stat().st_size // 2 | 1])
    assert probe_file(half, decode=True).problem, path.name


@pytest.mark.parametrize("video", CUTS, ids=str)
def test_a_cut_clip_is_accepted_at_the_rate_of_its_recording(folder: Path, video: EditedVideo) -> None:
    path = video.make(folder)
    check_accepted_only_if_whole(path)

    frame_format = FrameFormat(fps=12, decimate=True)
    decoded, from_headers = (extract(path, probe_file(path, decode), frame_format) for decode in (True, False))
    assert decoded.fps == pytest.approx(video.fps / 2, rel=0.02)
    assert decoded.frames == from_headers.frames


def test_clips_that_were_joined_with_overlapping_timestamps_are_accepted(folder: Path) -> None:
    video = EditedVideo("h264-8-b-frames", "mov", "head", 0, 1.45, 25, join="demuxer")
    check_accepted_only_if_whole(video.make(folder))


@pytest.mark.slow
def test_whatever_ffmpeg_decodes_without_an_error_is_accepted(folder: Path) -> None:
    paths = list(filter(None, (EditedVideo.sample(seed).make(folder) for seed in range(120))))
    assert len(paths) > 100
    for path in paths:
        check_accepted_only_if_whole(path)


def test_frames_that_the_decoder_skips_without_an_error_are_damage(folder: Path) -> None:
    path = EditedVideo("hevc-open-gop", "mp4", "head", 0, 3, 29.97).make(folder)
    with av.open(path) as container:
        keyframe = container.streams.video[0].index_entries[0]
        start, end = keyframe.pos + 4, keyframe.pos + keyframe.size
    content = bytearray(path.read_bytes())
    content[start:end] = bytes(end - start)
    path.write_bytes(content)

    assert probe_file(path, decode=True).problem.startswith("damaged")


def test_an_mp4_is_truncated_if_it_lacks_packets_of_its_index(folder: Path) -> None:
    path = CUTS[1].make(folder)
    with av.open(path) as container:
        end = container.streams.video[0].index_entries[-10].pos
    content = bytearray(path.read_bytes()[:end])
    # A box of size 0 extends to the end of the file, so the boxes look complete.
    position = content.index(b"mdat")
    content[position - 4 : position] = bytes(4)
    path.write_bytes(content)

    assert probe_file(path, decode=True).problem.startswith("truncated")


def test_the_warning_about_unusable_videos_suggests_a_command_that_lists_them(
    folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    content = CUTS[0].make(folder).read_bytes()
    (tmp_path / "whole.mov").write_bytes(content)
    (tmp_path / "half.mov").write_bytes(content[: len(content) // 2])
    (tmp_path / "list.csv").write_text("path,label\nwhole.mov,a\nhalf.mov,a\n")
    sources = {"annotations": {"train": str(tmp_path / "list.csv")}, "videos": [str(tmp_path)]}
    dataset = DatasetConfig(format="table", num_shards=1, validation_fraction=0.0, max_reject_fraction=0.9, **sources)
    build_manifest(ManifestSpec(name="d", dataset=dataset), tmp_path / "manifest", 1)
    moved = (tmp_path / "manifest").rename(tmp_path / "new place")

    (finding,) = (finding for finding in read_findings(moved) if finding.check == UNUSABLE)
    command = with_details_command(finding, moved).advice.split("`")[1]
    assert main(shlex.split(command)[1:]) == 0
    assert str(tmp_path / "half.mov") in capsys.readouterr().out
