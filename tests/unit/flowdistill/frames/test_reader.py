"""Test missing time and orientation on encoded recordings."""

import subprocess
from pathlib import Path

import numpy as np
import pytest
from video_corpus import Video, corpus

from flowdistill.frames.reader import open_video, to_rgb
from flowdistill.frames.sliding_windows import VideoReader
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.video.decode import DecodingOptions, decode_video
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.probe import probe_file

DROP = r"select=not(between(t\,5\,8.95))"


def record(path: Path, options: str = "") -> Path:
    """Encode 16 s at 15 fps with sensor noise. A square moves to the right, and rests from 10 to 15 s."""
    random = np.random.default_rng(0)
    frames = random.uniform(50, 90, (48, 192)) + random.normal(0, 2, (240, 48, 192))
    for index, frame in enumerate(frames):
        left = index - np.clip(index - 150, 0, 75)
        frame[16:32, left : left + 16] += 140
    arguments = "-v error -f rawvideo -pix_fmt gray -s 192x48 -r 15 -i - -c:v libx264 -threads 1 -preset veryfast"
    arguments += f" -pix_fmt yuv420p -g 15 -fps_mode passthrough {options}"
    subprocess.run([ffmpeg_executable(), *arguments.split(), path], input=frames.astype(np.uint8).tobytes(), check=True)
    return path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        pytest.param("-crf 32", [], id="still animal"),
        pytest.param("-vf fps=1,fps=15", [], id="slow sensor"),
        pytest.param(r"-vf select=lt(t\,5)+not(mod(n+1\,3))", [], id="variable rate"),
        pytest.param(f"-vf {DROP}", [5, 9], id="dropped"),
        pytest.param(f"-vf {DROP},fps=15 -g 250", [5, 9], id="repeated, then a jump"),
        pytest.param("-vf trim=end=12,tpad=stop=60:stop_mode=clone -crf 10", [12, 16], id="repeated while still"),
    ],
)
def test_only_time_without_a_new_image_is_missing(tmp_path: Path, options: str, expected: list[float]) -> None:
    reader = open_video(str(record(tmp_path / "a.mkv", options)))
    assert len(list(reader.planes(15, 48))) == pytest.approx(240, abs=1)
    assert np.ravel(reader.missing).tolist() == pytest.approx(expected, abs=0.3)


def test_damaged_video_counts_as_missing_until_the_next_keyframe(tmp_path: Path) -> None:
    path = record(tmp_path / "a.mp4")
    data = np.fromfile(path, np.uint8)
    data[len(data) // 4 : len(data) // 2] = 0
    data.tofile(path)

    video = VideoReader(path, 1)
    assert len(list(video.frames(15, FrameFormat()))) == 240
    ((start, end),) = video.missing
    assert 3 < start < 5 and end in (8, 9, 10)
    assert video.problem == probe_file(path, decode=True).problem != ""


@pytest.mark.parametrize("display", ["-display_rotation 90", "-display_rotation 270 -display_hflip", "-display_vflip"])
def test_frames_are_upright_as_ffmpeg_shows_them(tmp_path: Path, display: str) -> None:
    path = tmp_path / "turned.mp4"
    source = record(tmp_path / "a.mp4", "-t 1")
    subprocess.run([ffmpeg_executable(), "-v", "error", *display.split(), "-i", source, "-c", "copy", path], check=True)
    arguments = ["-v", "error", "-vf", "format=gray", "-f", "rawvideo", "-"]
    expected = np.frombuffer(subprocess.check_output([ffmpeg_executable(), "-i", path, *arguments]), np.uint8)

    frames = [to_rgb(planes)[..., 0] for planes in open_video(str(path)).planes(15, 48)]
    shape = (15, 192, 48) if "rotation" in display else (15, 48, 192)
    np.testing.assert_allclose(np.array(frames, float), expected.reshape(shape), atol=1)


@pytest.mark.parametrize("fps", [7.5, 6.1])
def test_reading_ahead_in_a_thread_gives_the_frames_of_the_exported_reader(tmp_path: Path, fps: float) -> None:
    path = record(tmp_path / "a.mp4", "-frames:v 120")
    expected = [to_rgb(planes) for planes in open_video(str(path)).planes(fps, 48)]
    np.testing.assert_array_equal(list(VideoReader(path, 2).frames(fps, FrameFormat())), expected)


def hdr_video(transfer: str, primaries: str) -> Video:
    tags = f"setparams=colorspace=bt2020nc:color_primaries={primaries}:color_trc={transfer}"
    return Video(f"{transfer}-{primaries}.mov", ("-vf", f"format=yuv420p10le,{tags}", "-c:v", "libx264", "-qp", "0"))


@pytest.mark.parametrize(
    "video",
    [
        *(hdr_video(transfer, gamut) for transfer in ("smpte2084", "arib-std-b67") for gamut in ("bt2020", "smpte432")),
        *(pytest.param(video, marks=pytest.mark.slow) for video in corpus() if video.num_frames and not video.cut),
    ],
    ids=lambda video: video.name,
)
def test_the_recording_reader_matches_the_frames_of_the_training_workflow(tmp_path: Path, video: Video) -> None:
    path = video.make(tmp_path)
    reader = VideoReader(path, 1)
    frame_format = FrameFormat(short_side=32, fps=reader.fps)
    with decode_video(path, DecodingOptions.of(probe_file(path, decode=True).to_json(), frame_format)) as raw:
        expected = np.array([to_rgb(planes) for planes in raw], float)

    actual = np.array(list(reader.frames(reader.fps, frame_format)), float)

    # With a variable frame rate, the two readers may break ties between frames differently.
    if video.rate is None or reader.missing:
        actual, expected = actual[:1], expected[:1]
    assert actual.shape == expected.shape
    assert np.abs(actual - expected).mean(axis=(1, 2)).max() < 1.5
