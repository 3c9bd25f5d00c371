"""Test the flow command on real videos: visualizations, comparisons and errors."""

import subprocess
from fractions import Fraction
from pathlib import Path

import av
import cv2
import numpy as np
import pytest
import torch

from flowdistill.__main__ import main
from flowdistill.flow.in_memory import read_video
from pipeline_lib.config.data import Motion
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.differences import FrameDifference
from pipeline_lib.motion.visualize import compute, side_by_side, write_video
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.ffmpeg import ffmpeg_executable

CLIP = Path("clips") / "flipping_a_pancake.mkv"
SMALL = ["--short-side", "64", "--max-frames", "5"]


@pytest.mark.slow
@pytest.mark.media
@pytest.mark.parametrize("method", ["tvl1", "farneback", "frame_difference"])
def test_the_video_shows_frames_next_to_color_coded_flow(media: Path, tmp_path: Path, method: str) -> None:
    out = tmp_path / "flow.mp4"
    assert main(["visualize", "flow", str(media / CLIP), "--method", method, "--output", str(out), *SMALL]) == 0
    with av.open(str(out)) as container:
        frames = [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)]
    assert len(frames) == 4 and frames[0].shape[0] == 64 and frames[0].shape[1] > 128
    left = frames[0][:, : frames[0].shape[1] // 2].astype(int)
    capture = cv2.VideoCapture(str(media / CLIP))
    source = cv2.resize(capture.read()[1][..., ::-1], left.shape[1::-1], interpolation=cv2.INTER_AREA).astype(int)
    assert np.abs(left - source).mean() < 12


@pytest.mark.slow
@pytest.mark.parametrize("rate", ["25/2", "30000/1001", "1/2"])
def test_the_video_has_the_same_duration_as_its_source(tmp_path: Path, rate: str) -> None:
    images = np.zeros((6, 64, 64, 3), np.uint8)
    write_video(tmp_path / "video.mp4", iter(images), float(Fraction(rate)))
    with av.open(str(tmp_path / "video.mp4")) as container:
        assert container.streams.video[0].average_rate == Fraction(rate)


@pytest.mark.slow
@pytest.mark.media
def test_compare_prints_and_plots_errors(media: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "compare.png"
    words = [
        "visualize",
        "compare-flow",
        str(media / CLIP),
        "--methods",
        "tvl1:library,tvl1:opencv,farneback",
        "--output",
        str(out),
    ]
    assert main([*words, *SMALL]) == 0
    lines = capsys.readouterr().out.splitlines()
    means = [float(line.split("mean ")[1].split(" px")[0]) for line in lines[:2]]
    assert means[0] < 0.05 < means[1]
    image = cv2.imread(str(out))
    assert image.shape[0] == 128 and image[64:, : image.shape[1] // 4].max() == 0


@pytest.mark.slow
@pytest.mark.media
def test_compare_shows_any_motion_type_next_to_flow(
    media: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "inputs.png"
    methods = "frame_difference,farneback,flow_edges"
    words = ["visualize", "compare-flow", str(media / CLIP), "--methods", methods, "--output", str(out), *SMALL]
    assert main([*words, "--parameters", '{"flow_edges": {"source": "farneback"}}']) == 0
    told = capsys.readouterr().out
    assert "frame_difference: mean" in told and "flow_edges: mean" in told and "against" not in told
    # The row has the frame and three panels. The frame difference is gray, and flow is in color.
    panels = np.split(cv2.imread(str(out)).astype(int), 4, axis=1)
    assert panels[0].shape[0] == 64
    colorful = [np.ptp(panel, axis=2).max() > 30 for panel in panels]
    assert colorful == [True, False, True, False]
    assert abs(np.median(panels[1]) - 128) < 10 and np.median(panels[3]) < 64


@pytest.mark.slow
@pytest.mark.media
def test_errors_are_reported_without_tracebacks(
    media: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    clip = str(media / CLIP)
    cases = [
        (["visualize", "flow", clip], "--output"),
        (["visualize", "flow", str(tmp_path / "none.mp4"), "--output", str(tmp_path / "a.mp4")], "none.mp4"),
        (["visualize", "flow", clip, "--frame-offset", "0", "--output", str(tmp_path / "a.mp4")], "--frame-offset"),
        (
            ["visualize", "flow", clip, "--parameters", '{"lamda": 1}', "--output", str(tmp_path / "a.mp4"), *SMALL],
            "`lambda`",
        ),
        (["visualize", "compare-flow", clip, "--methods", "tvl1,trl1"], "--methods"),
        (["visualize", "compare-flow", "none.mp4", "--output", str(tmp_path / "a.jpg")], ".png"),
        (
            ["visualize", "flow", clip, "--frame-offset", "9", "--output", str(tmp_path / "a.mp4"), *SMALL],
            "offset of 9 needs 10",
        ),
        (["visualize", "flow", clip, "--short-side", "0", "--output", str(tmp_path / "a.mp4")], "--short-side"),
        (["visualize", "flow", clip, "--cores", "-2", "--output", str(tmp_path / "a.mp4")], "--cores"),
        (["visualize", "compare-flow", clip, "--parameters", '{"iterations": 20}', *SMALL], "by method"),
        (["visualize", "compare-flow", clip, "--parameters", '{"tvl1": 20}', *SMALL], "by method"),
    ]
    for words, expected in cases:
        assert main(words) == 2
        assert expected in capsys.readouterr().err


@pytest.mark.slow
def test_a_video_that_changes_resolution_keeps_its_initial_size(tmp_path: Path) -> None:
    """This happens in broadcasts and concatenated recordings."""
    parts = []
    for size in ("64x48", "80x40"):
        part = tmp_path / f"{size}.ts"
        source = ["-f", "lavfi", "-i", f"testsrc2=size={size}:rate=25", "-frames:v", "6"]
        subprocess.run([str(ffmpeg_executable()), "-v", "error", *source, "-c:v", "mpeg2video", str(part)], check=True)
        parts.append(part.read_bytes())
    video = tmp_path / "joined.ts"
    video.write_bytes(b"".join(parts))
    frames, _ = read_video(video, 48, 100)
    assert len(frames) > 6 and frames.shape[1:] == (48, 64, 3)


@pytest.mark.slow
def test_zero_motion_stays_gray_in_a_frame_difference_video() -> None:
    fields = np.zeros((3, 1, 16, 16), np.float32)
    fields[1, 0, 0, 0], fields[2, 0, 0, 0] = -9.0, 9.0
    images = side_by_side(np.zeros((4, 16, 16, 3), np.uint8), fields, 1)
    assert [int(image[-1, -1, 0]) for image in images] == [128, 128, 128]


def test_gpu_out_of_memory_gives_a_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def motion(*_: object) -> torch.Tensor:
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(FrameDifference, "motion", motion)
    method = create_method(Motion(method="frame_difference"), torch.device("cpu"), 1)
    with pytest.raises(UserError, match=r"40×30.*--device cpu"):
        compute(method, np.zeros((3, 30, 40, 3), np.uint8), 1)
