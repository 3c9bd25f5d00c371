"""Test that the presets of ``distill`` show known motion at its true speed, at every frame rate and zoom."""

import subprocess
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch
from decoded_videos import decode_file
from hypothesis import given
from hypothesis import strategies as st

from flowdistill.frames.in_memory import encode_frames
from flowdistill.frames.reader import open_video
from flowdistill.inference.video import Stream, sliding_windows
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.batches import normalize_flow, to_model_input
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.sampling import ClipRequest, num_uniform, random_request, video_requests
from pipeline_lib.motion.base import FramePairs, create_method
from pipeline_lib.motion.in_memory import JpegFlow, memory_index
from pipeline_lib.motion.quantize import Quantization
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.in_memory import JpegVideo

WORKFLOW = Path(__file__).parents[4] / "workflow"
CPU = torch.device("cpu")
RATES = [4, 10, 15, 24, 25, 29.97, 50, 60, 100]
# In both presets' recipes, a frame pair or two consecutive frames are 1/15 s apart, in which this is one pixel.
PIXELS_PER_SECOND = 15


def settings(name: str) -> tuple[FrameFormat, Motion, SamplingConfig]:
    preset = read_yaml(WORKFLOW / "presets/distillations.yaml")["distill_presets"][name]
    return (
        FrameFormat(**read_yaml(WORKFLOW / "presets/frame_formats.yaml")["frame_formats"][preset["frame_format"]]),
        Motion(**read_yaml(WORKFLOW / "presets/motions.yaml")["motions"][preset["motion"]]),
        SamplingConfig(**read_yaml(WORKFLOW / f"recipes/{preset['recipe']}.yaml")["sampling"]),
    )


def moving(image: np.ndarray, fps: float) -> np.ndarray:
    """Return 1.5 s of RGB frames, in which the rows 20 to 44 of a gray (64, 64) image move to the right."""
    frames = np.repeat(image[None], round(1.5 * fps), axis=0)
    for index, frame in enumerate(frames):
        shift = np.array([[1, 0, PIXELS_PER_SECOND * index / fps], [0, 1, 0]])
        frame[20:44] = cv2.warpAffine(image, shift, (64, 64), borderMode=cv2.BORDER_WRAP)[20:44]
    return np.repeat(frames[..., None], 3, axis=3)


def texture() -> np.ndarray:
    noise = cv2.GaussianBlur(np.random.default_rng(0).random((64, 64)), (0, 0), 2)
    return cv2.normalize(noise, noise, 0, 255, cv2.NORM_MINMAX).astype(np.uint8)


def wave() -> np.ndarray:
    return np.tile(128 + 120 * np.cos(2 * np.pi * np.arange(64) / 64), (64, 1)).astype(np.uint8)


def wave_positions(video: JpegVideo, requests: list[ClipRequest]) -> np.ndarray:
    """Read clips of whole frames, and measure from its phase how many pixels the wave has moved in each frame."""
    whole_frames = [replace(request, rectangle=(0, 0, 64, 64), crop=64) for request in requests]
    rows = ClipReader(memory_index(video), ["rgb"]).read(whole_frames)["rgb"].numpy()[:, :, 32, :, 1]
    return -np.angle(np.fft.rfft(rows)[..., 1]) * 64 / (2 * np.pi)


@pytest.mark.parametrize("preset", ["small", "gpu"])
@pytest.mark.parametrize("fps", RATES)
def test_rgb_clips_move_at_the_true_speed(preset: str, fps: float) -> None:
    frame_format, _, sampling = settings(preset)
    video = encode_frames(moving(wave(), fps), fps, frame_format)
    stored = memory_index(video).video(0)
    requests = video_requests(EvalConfig(num_clips=3), sampling, stored)
    requests.append(random_request(sampling, np.full(num_uniform(sampling), 0.999), stored, 0, 0, mirrored=False))

    positions = wave_positions(video, requests)

    steps = np.diff(positions.reshape(-1, 2) if sampling.frame_offset else positions)
    np.testing.assert_allclose(steps, 1, atol=0.1)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(("pad_mode", "end"), [("loop", [0, 0.8]), ("clamp", [5, 5]), ("pad", [0, 0])])
def test_interpolation_never_blends_across_the_end_of_a_video(pad_mode: str, end: list[float], reverse: bool) -> None:
    video = encode_frames(moving(wave(), 15)[:6], 15, FrameFormat(jpeg_quality=100))
    request = ClipRequest(0, 2, 5, 64, 64, stride=1.2, pad_mode=pad_mode, reverse=reverse, interpolate=True)

    (positions,) = wave_positions(video, [request])

    np.testing.assert_allclose(positions[::-1] if reverse else positions, [2, 3.2, 4.4, *end], atol=0.05)


@pytest.mark.parametrize("preset", ["small", pytest.param("gpu", marks=pytest.mark.slow)])
@pytest.mark.parametrize("fps", RATES)
def test_flow_has_the_true_speed_after_a_zoom_and_a_flip(preset: str, fps: float) -> None:
    frame_format, motion, sampling = settings(preset)
    video = encode_frames(moving(texture(), fps), fps, frame_format)
    index = memory_index(video, JpegFlow(video, motion, create_method(motion, CPU, 1)))
    (request,) = video_requests(EvalConfig(num_clips=1), sampling, index.video(0))

    batch = ClipReader(index, ["flow"]).read([replace(request, short_side=96, crop=96, flip=True)])
    flow = to_model_input(batch, CPU)["flow"][0].transpose(0, 1).numpy()

    pixels = Quantization.of(motion).dequantize(128 + 127 * flow)
    np.testing.assert_allclose(np.median(pixels[:, 0, 42:54], axis=(1, 2)), -1.5, rtol=0.15)


@given(
    flow=st.tuples(st.floats(-8, 8), st.floats(-8, 8)),
    scale=st.tuples(st.floats(-2, 2), st.floats(0.3, 2)),
    epsilon=st.floats(0.01, 10),
)
def test_resizing_compressed_flow_equals_compressing_resized_flow(flow: tuple, scale: tuple, epsilon: float) -> None:
    quantization = Quantization(("u", "v"), bound=12.0, compress=epsilon)
    stored = quantization.quantize(torch.tensor(flow).view(2, 1, 1))
    resized = torch.from_numpy(quantization.dequantize(stored.numpy())) * torch.tensor(scale).view(2, 1, 1)
    expected = quantization.normalize(quantization.quantize(resized).numpy())

    actual = normalize_flow(stored.view(1, 1, 1, 1, 2), torch.tensor([scale]), torch.tensor([[epsilon / 12]]))

    np.testing.assert_allclose(actual.flatten(), expected.flatten(), atol=0.51 / 127)


@pytest.mark.parametrize("preset", ["small", "gpu"])
def test_small_motion_survives_quantization(preset: str) -> None:
    quantization = replace(Quantization.of(settings(preset)[1]), subtract_median=False)
    stored = quantization.quantize(torch.full((2, 1, 1), 0.02))
    np.testing.assert_allclose(quantization.dequantize(stored.numpy()), 0.02, atol=0.005)


def test_the_flow_of_a_slow_video_comes_from_the_frames_that_the_student_sees() -> None:
    pairs = FramePairs.of(moving(texture(), 15)[..., 0], frame_offset=2, speed=0.5)
    assert pairs.offset == 1
    assert (pairs.scales == 1).all()


@pytest.mark.parametrize(("fps", "step"), [(25, 1), (29.97, 2), (50, 3)])
def test_files_streams_and_arrays_keep_the_same_evenly_spaced_frames(tmp_path: Path, fps: float, step: int) -> None:
    frame_format = settings("gpu")[0]
    frames = moving(texture(), fps)
    path = tmp_path / "video.mkv"
    options = f"-v error -f rawvideo -pix_fmt rgb24 -s 64x64 -r {fps} -i - -c:v ffv1".split()
    subprocess.run([ffmpeg_executable(), *options, path], input=frames.tobytes(), check=True)

    (window,) = sliding_windows(Stream(open_video(str(path))), [frame_format], length=1000, step=1000)

    expected = list(encode_frames(frames[::step], fps, FrameFormat()))
    for video in (
        decode_file(path, frame_format),
        window.encode(frame_format),
        encode_frames(frames, fps, frame_format),
    ):
        assert video.fps == pytest.approx(fps / step, rel=1e-3)
        np.testing.assert_array_equal(list(video), expected)
