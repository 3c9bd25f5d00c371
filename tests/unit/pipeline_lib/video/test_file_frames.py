"""Test that inference decodes a file once, gets the frames of the frames stage, and survives its decoder."""

import multiprocessing
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from hostile_decoder import hostile_probe
from known_models import color_meter
from video_corpus import H264, Video, corpus

from flowdistill.frames import in_memory
from flowdistill.inference.limits import Limits
from flowdistill.inference.standalone import read_video
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.video import file_frames, probe_pool, single_pass
from pipeline_lib.video.file_frames import read_formats, read_with_ffmpeg
from pipeline_lib.video.probe import probe_file
from pipeline_lib.video.timing import VideoError

FORMATS = [FrameFormat(short_side=32, fps=10), FrameFormat(short_side=64, square=True, normalize_contrast=True)]
CORPUS = {video.name: video for video in corpus()}
HLG = "format=yuv420p10le,setparams=colorspace=bt2020nc:color_primaries=bt2020:color_trc=arib-std-b67"
HARD_TO_CONVERT = [
    Video("hdr.mov", ("-vf", HLG, "-c:v", "libx264")),
    Video("tilted.mp4", H264, again=[("-display_rotation", "30", "-i", "{}", "-c", "copy")]),
    Video("16-bits-from-black.mkv", ("-vf", "fade=in:0:5", "-c:v", "ffv1", "-pix_fmt", "gray16le")),
]


def check_equals_the_workflow(path: Path) -> None:
    probe = probe_file(path, decode=True)
    if not probe.usable or probe.problem.startswith("clock gap"):
        with pytest.raises(VideoError) as error:
            read_formats(path, FORMATS)
        assert str(error.value) == probe.problem
        return

    for frame_format, video in zip(FORMATS, read_formats(path, FORMATS), strict=True):
        assert (video.source.problem, video.source.fps) == (probe.problem, probe.fps)
        if not probe.problem:
            stored = read_with_ffmpeg(path, probe, frame_format, 1)
            assert video.fps == stored.fps
            assert video.read_frames(range(len(video))) == stored.read_frames(range(len(stored)))


@pytest.mark.parametrize(
    "video",
    [*HARD_TO_CONVERT, *(pytest.param(video, marks=pytest.mark.slow) for video in CORPUS.values())],
    ids=lambda video: video.name,
)
def test_inference_gets_the_frames_and_the_verdict_of_the_workflow(tmp_path: Path, video: Video) -> None:
    check_equals_the_workflow(video.make(tmp_path))


def test_a_change_of_size_gives_the_frames_of_the_workflow(tmp_path: Path) -> None:
    parts = [Video("a.h264", H264, size=size).make(tmp_path).read_bytes() for size in [(48, 64), (96, 64)]]
    check_equals_the_workflow(Video("b.h264", content=b"".join(parts)).make(tmp_path))


@pytest.mark.parametrize("name", ["edit-list.mp4", "clock-slower.mkv", "group-interlaced.ts"])
def test_all_formats_come_from_one_pass(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(file_frames, "decode_safely", lambda path, function: function(path, True))
    monkeypatch.setattr(file_frames, "read_with_ffmpeg", Mock(side_effect=AssertionError))
    with patch.object(single_pass, "StreamScan", wraps=single_pass.StreamScan) as scan:
        check_equals_the_workflow(CORPUS[name].make(tmp_path))
    assert scan.call_count == 1


def test_the_segments_of_a_file_share_its_probe_until_it_changes(tmp_path: Path) -> None:
    path = Video("a.mp4", H264).make(tmp_path)
    with patch.object(in_memory, "probe_safely", wraps=in_memory.probe_safely) as probe:
        for start in (0, 0.5):
            in_memory.read_file(path, FORMATS[:1], 1, (start, start + 0.5))
    assert probe.call_count == 1

    Video("a.mp4", H264, size=(32, 32)).make(tmp_path)
    assert in_memory.read_file(path, FORMATS[:1], 1, (0, 0.5))[0].source.width == 32


def test_the_exported_script_warns_about_damage(tmp_path: Path) -> None:
    _, properties = read_video(CORPUS["cut-0.75.webm"].make(tmp_path), FORMATS)
    assert Limits().check(properties).startswith("truncated")


@pytest.mark.parametrize("name", ["crash", pytest.param("hang", marks=pytest.mark.slow)])
def test_a_crash_or_a_hang_fails_only_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    with monkeypatch.context() as change:
        change.setattr(probe_pool, "_DECODING_SECONDS", 2.0 if name == "hang" else 60.0)
        change.setattr(probe_pool, "_decoding_pool", probe_pool._decoding_pool.__wrapped__)
        problem = probe_pool.decode_safely(tmp_path / name, hostile_probe).problem
    assert ("timed out" if name == "hang" else "crashed") in problem


@pytest.mark.slow
def test_a_worker_is_replaced_after_a_crash_and_not_shared_with_a_fork(tmp_path: Path) -> None:
    path = Video("a.mp4", H264).make(tmp_path)
    assert probe_pool.decode_safely(tmp_path / "crash", hostile_probe).problem
    assert len(read_formats(path, FORMATS)[0]) == 10

    for daemon in (False, True):
        context = multiprocessing.get_context("fork")
        child = context.Process(target=lambda: sys.exit(len(read_formats(path, FORMATS)[0])), daemon=daemon)
        child.start()
        child.join(120)
        assert child.exitcode == 10
    assert len(read_formats(path, FORMATS)[0]) == 10


def test_predict_and_features_warn_about_damage(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = CORPUS["cut-0.75.webm"].make(tmp_path)
    model = color_meter()
    assert model.predict(path, warn=False).warning.startswith("truncated")
    model.features(path)
    assert "truncated" in caplog.text
