"""Missing time and regions in encoded recordings."""

import subprocess
from pathlib import Path

import numpy as np
import pytest

from pipeline_lib.config.data import FrameFormat
from pipeline_lib.data.video.ffmpeg import ffmpeg_executable
from pipeline_lib.data.video.reader import VideoError, open_video, to_rgb
from pipeline_lib.data.video.recording import VideoReader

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


def test_damage_is_missing_until_the_next_keyframe(tmp_path: Path) -> None:
    path = record(tmp_path / "a.mp4")
    data = np.fromfile(path, np.uint8)
    data[len(data) // 4 : len(data) // 2] = 0
    data.tofile(path)

    video = VideoReader(path, 1)
    assert len(list(video.frames(15, FrameFormat()))) == 240
    ((start, end),) = video.missing
    assert 3 < start < 5 and end in (8, 9, 10)


@pytest.mark.parametrize("display", ["-display_rotation 90", "-display_rotation 270 -display_hflip", "-display_vflip"])
def test_regions_are_cropped_from_the_upright_frame_before_scaling(tmp_path: Path, display: str) -> None:
    path = tmp_path / "turned.mp4"
    source = record(tmp_path / "a.mp4", "-t 1")
    subprocess.run([ffmpeg_executable(), "-v", "error", *display.split(), "-i", source, "-c", "copy", path], check=True)
    arguments = ["-v", "error", "-vf", "format=gray,crop=20:16:3:5", "-f", "rawvideo", "-"]
    expected = np.frombuffer(subprocess.check_output([ffmpeg_executable(), "-i", path, *arguments]), np.uint8)

    crops = [to_rgb(crop)[..., 0] for _, crop in open_video(str(path)).planes(15, 16, [None, (3, 5, 20, 16)])]
    np.testing.assert_allclose(np.array(crops, float), expected.reshape(15, 16, 20), atol=1)
    with pytest.raises(VideoError):
        next(open_video(str(path)).planes(15, 16, [(40, 40, 20, 20)]))
