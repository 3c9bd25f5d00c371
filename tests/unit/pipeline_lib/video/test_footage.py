"""Test that timing is in seconds and frames look as they do in a player, for every kind of file and reader."""

import math
import os
import signal
import subprocess
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pytest
import torch
from decoded_videos import decode_file
from small_tree import CLASSES, make_run, training_spec

from flowdistill import Predictor
from flowdistill.__main__ import main
from flowdistill.flow.in_memory import read_video
from flowdistill.frames.in_memory import encode_frames
from flowdistill.frames.sliding_windows import VideoReader
from flowdistill.inference.adapters import ClipAdapter
from flowdistill.inference.video import open_stream, sliding_windows
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import DatasetConfig, FrameFormat, Motion
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.job_specs import FramesSpec, ManifestSpec, MotionSpec
from pipeline_lib.evaluation.evaluate import load_trained
from pipeline_lib.loading.sampling import stored_stride
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.manifest.summarize import read_findings
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.extract import decode_frame, extract_motion
from pipeline_lib.motion.in_memory import JpegFlow, memory_index
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video import probe as probing
from pipeline_lib.video.content import read_shard_list, write_shard_list
from pipeline_lib.video.extract_frames import extract_frames, extract_video
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.in_memory import JpegVideo
from pipeline_lib.video.probe import probe_file
from pipeline_lib.video.shards import Shard, unstack_channels
from pipeline_lib.video.timing import distinct_frames

H264 = "-c:v libx264 -preset ultrafast -crf 12 -pix_fmt yuv420p"
NATIVE = FrameFormat(short_side=64, jpeg_quality=95)
SLOW = pytest.mark.slow


def write(path: Path, frames: np.ndarray, fps: Any = 25, options: str = H264, pixels: str = "") -> Path:
    pixels = pixels or ("rgb24" if frames.ndim == 4 else "gray")
    source = f"-f rawvideo -pix_fmt {pixels} -s {frames.shape[2]}x{frames.shape[1]} -r {fps} -i -"
    command = [ffmpeg_executable(), *f"-v error -y {source} {options}".split(), str(path)]
    subprocess.run(command, input=frames.tobytes(), check=True)
    return path


def numbered(count: int) -> np.ndarray:
    """Return (count, 32, 96) frames whose twelve stripes are the bits of their index."""
    bits = (np.arange(count)[:, None] >> np.arange(12)) & 1
    return np.repeat(np.repeat(30 + 190 * bits, 8, 1)[:, None], 32, 1).astype(np.uint8)


def number(jpeg: bytes) -> int:
    return int((decode_frame(jpeg, color=False)[16, 4::8] > 128) @ (1 << np.arange(12)))


def panning(count: int, pixels: int = 2) -> np.ndarray:
    """Return (count, 64, 64) frames of a texture that moves to the left."""
    noise = cv2.GaussianBlur(np.random.default_rng(0).random((64, 64 + count * pixels)), (0, 0), 2)
    texture = cv2.normalize(noise, noise, 20, 240, cv2.NORM_MINMAX).astype(np.uint8)
    return np.stack([texture[:, t * pixels : t * pixels + 64] for t in range(count)])


def frames_spec(frame_format: FrameFormat) -> FramesSpec:
    return FramesSpec(dataset="d", frame_format="f", frames=frame_format, on_decode_error="reject")


def entry(path: Path, decode: bool = True) -> dict[str, Any]:
    probe = probe_file(path, decode)
    assert not probe.problem
    return probe.to_json() | {"id": "v", "path": str(path)}


def stored(path: Path, decode: bool = True, segment: Any = (), **changes: Any) -> JpegVideo:
    spec = frames_spec(NATIVE.model_copy(update=changes))
    video = extract_video(entry(path, decode) | dict(zip(("start", "end"), segment, strict=False)), spec)
    return JpegVideo.from_jpegs(video.frames, video.fps)


def numbers(video: JpegVideo) -> list[int]:
    return [number(video.jpeg(position)) for position in range(video.num_frames)]


def grays(video: JpegVideo) -> np.ndarray:
    return np.stack([decode_frame(video.jpeg(position), color=False) for position in range(video.num_frames)])


# Time


@pytest.mark.parametrize("decode", [True, pytest.param(False, marks=SLOW)])
@pytest.mark.parametrize(
    ("name", "fps"),
    [
        ("a.mp4", "1/900"),
        ("a.mkv", "30000/1001"),
        ("a.avi", "10"),
        ("a.ts", "60"),
        ("a.mkv", "1000"),
        ("a.mov", "4000"),
    ],
)
def test_resampling_takes_the_nearest_frames_and_adds_none(tmp_path: Path, name: str, fps: str, decode: bool) -> None:
    rate = float(Fraction(fps))
    count = max(30, round(rate / 8))
    path = write(tmp_path / name, numbered(count), fps)
    assert probe_file(path, decode).fps == pytest.approx(rate)
    video = stored(path, decode, fps=25.0)
    assert video.fps == pytest.approx(min(25, rate))
    expected = np.arange(0, count - 0.49, rate / video.fps - 1e-9)
    assert numbers(video)[: len(expected)] == pytest.approx(expected[: video.num_frames], abs=0.51)
    assert abs(video.num_frames - len(expected)) <= 1 and len(set(numbers(video))) == video.num_frames


@pytest.mark.parametrize("decode", [True, False])
@pytest.mark.parametrize(("claimed", "real"), [(25, 50), (50, 5)])
@SLOW
def test_the_rate_comes_from_the_timestamps(tmp_path: Path, claimed: int, real: int, decode: bool) -> None:
    path = write(tmp_path / "a.mkv", numbered(60), real, "-c:v ffv1")
    # Matroska's DefaultDuration, in nanoseconds.
    head, element, rest = path.read_bytes().partition(b"\x23\xe3\x83\x84")
    path.write_bytes(head + element + (10**9 // claimed).to_bytes(4, "big") + rest[4:])
    probe = probe_file(path, decode)
    assert (probe.fps, probe.stated_fps) == pytest.approx((real, claimed), rel=0.002)
    assert stored(path, decode, fps=25.0).num_frames == pytest.approx(min(60, 25 * 60 / real), abs=1)


@pytest.mark.parametrize("decode", [True, False])
@SLOW
def test_a_variable_rate_is_resampled_by_time_without_duplicates(tmp_path: Path, decode: bool) -> None:
    clock = "-vf settb=1/600,setpts='if(lt(N,60),N*10,600+(N-60)*40)' -fps_mode passthrough -enc_time_base 1/600"
    video = stored(write(tmp_path / "a.mp4", numbered(90), 60, f"{clock} {H264}"), decode, fps=25.0)
    assert video.fps == 15
    assert numbers(video)[:44] == pytest.approx([*range(0, 60, 4), *range(60, 89)], abs=1)
    assert len(set(numbers(video))) == video.num_frames


SOUND = "-f lavfi -i sine=duration=20 -ar 44100"
B_FRAMES = "-c:v libx264 -preset veryfast -pix_fmt yuv420p -bf 3 -sc_threshold 0"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("a.avi", "-c:v mpeg4 -q:v 2 -g 50"),
        *(
            pytest.param(name, f"{SOUND} {options}", marks=SLOW)
            for name, options in (
                *((f"a.{suffix}", f"{B_FRAMES} -g 100") for suffix in ("mp4", "mkv", "flv", "avi", "nut")),
                ("a.ts", f"{B_FRAMES} -g 500"),
                ("a.mpg", "-c:v mpeg2video -q:v 2 -bf 2"),
                ("a.wmv", "-c:v wmv2 -q:v 2"),
                ("a.webm", "-c:v libvpx -deadline realtime -c:a libvorbis"),
            )
        ),
    ],
)
def test_a_segment_starts_at_its_exact_frame(tmp_path: Path, name: str, options: str) -> None:
    fps = 30000 / 1001
    path = write(tmp_path / name, numbered(600), "30000/1001", options)
    assert probe_file(path, decode=True).fps == pytest.approx(fps, rel=0.001)
    for start, end in ((0.0, 0.5), (2 / fps, 20 / fps), (7.01, 7.49), (15.99, 16.5)):
        expected = list(range(math.ceil(start * fps - 1e-9), math.ceil(end * fps - 1e-9)))
        assert numbers(stored(path, segment=(start, end))) == expected
    assert numbers(stored(path, segment=(start, end), fps=fps / 3)) == expected[::3]


@pytest.mark.parametrize(
    ("changes", "repeats"),
    [
        ([1, 0, 40, 1, 1, 40, 0, 0, 40, 1, 1], [1, 2, 4, 5, 7, 8, 10, 11]),
        ([30, 30, 2, 30, 30], [3]),
        ([0] * 9 + [50] + [0] * 9 + [50] + [0] * 9, [t for t in range(30) if t % 10]),
        # The cases are a subject that pauses, and static scenes with a keyframe, without any change, and with a cut.
        ([30, 30, 0, 0, 0, 0, 30, 30], []),
        ([0, 0, 3, 0, 0], []),
        ([0, 0, 0], []),
        ([0] * 9 + [50] + [0] * 9, []),
    ],
)
def test_repeated_frames_are_distinguished_from_a_static_scene(changes: list[float], repeats: list[int]) -> None:
    assert sorted(set(range(len(changes) + 1)) - set(distinct_frames(changes).tolist())) == repeats


@pytest.mark.slow
@pytest.mark.parametrize(("repeats", "frame_offset"), [(3, 1), (3, -2), (1, 2)])
def test_a_low_frame_rate_camera_gives_the_true_speed_in_every_flow_field(
    tmp_path: Path, repeats: int, frame_offset: int
) -> None:
    """The camera records motion of 30 px/s at 10 fps, and the video may be exported at 30 fps."""
    path = write(tmp_path / "a.mp4", np.repeat(panning(8, 3), repeats, 0), 10 * repeats)
    assert probe_file(path, decode=True).num_repeats == 8 * (repeats - 1)
    frame_format = NATIVE.model_copy(update={"fps": 30.0})
    motion = Motion(method="farneback", frame_offset=frame_offset, bound=4.0)
    write_shard_list(tmp_path / "list.json", "d", "000", [entry(path)])
    extract_frames(frames_spec(frame_format), tmp_path / "list.json", tmp_path / "rgb.h5", 1)
    spec = MotionSpec(dataset="d", frame_format="f", motion="m", motion_kind=motion, device="cpu")
    extract_motion(spec, tmp_path / "rgb.h5", tmp_path / "flow.h5", 1)
    rows = Shard(tmp_path / "flow.h5").read_frames(range(8 * repeats))
    speeds = [(np.median(unstack_channels(decode_frame(row, False), 64)[0]) - 128) / 127 * 4 for row in rows]
    assert speeds == pytest.approx([-frame_offset] * len(rows), rel=0.1)
    video = decode_file(path, frame_format)
    assert JpegFlow(video, motion, create_method(motion, torch.device("cpu"), 1)).read_frames(range(len(rows))) == rows
    assert stored_stride(6, None, memory_index(video).video(0)) == 2 * repeats


@pytest.fixture(scope="module")
def predictor(tmp_path_factory: pytest.TempPathFactory) -> Predictor:
    """Return a model trained on frames at 25 fps."""
    layout, spec = Layout(tmp_path_factory.mktemp("footage")), training_spec("b")
    make_run(layout, spec)
    config = InferenceConfig.from_training(spec, CLASSES, NATIVE.model_dump() | {"fps": 25.0})
    return Predictor(ClipAdapter(replace(load_trained(layout.weights("b", "1", "0"), "cpu"), config=config)))


def test_every_prediction_path_resamples_to_the_training_frame_rate(predictor: Predictor, tmp_path: Path) -> None:
    fast = np.repeat(panning(24)[..., None], 3, 3)
    expected = predictor.predict(fast[::3], num_clips=1).probabilities
    assert not np.array_equal(predictor.predict(fast, num_clips=1).probabilities, expected)
    for prediction in (
        predictor.predict(write(tmp_path / "a.mkv", fast, 75, "-c:v ffv1"), num_clips=1),
        predictor.predict(fast, num_clips=1, fps=75),
        *predictor.stream(fast, num_clips=1, fps=75),
    ):
        np.testing.assert_array_equal(prediction.probabilities, expected)


# Pixels


@pytest.mark.parametrize(("size", "aspect"), [("90:72", "64/45"), ("128:36", "1/2")])
@pytest.mark.parametrize("is_rotated", [False, True])
@SLOW
def test_non_square_pixels_are_stretched(tmp_path: Path, size: str, aspect: str, is_rotated: bool) -> None:
    frames = np.stack([cv2.circle(np.zeros((72, 128), np.uint8), (64, 36), 24, 255, -1)] * 2)
    path = write(tmp_path / "a.mp4", frames, options=f"-vf scale={size},setsar={aspect} {H264}")
    if is_rotated:
        turn = ["-display_rotation", "90", "-i", str(path), "-c", "copy", str(path := tmp_path / "b.mp4")]
        subprocess.run([ffmpeg_executable(), "-v", "error", *turn], check=True)
    probe, disk = probe_file(path, decode=False), grays(stored(path, short_side=256))[0] > 128
    assert disk.shape == (probe.height, probe.width) == ((128, 72) if is_rotated else (72, 128))
    assert (disk.sum(0).max(), disk.sum(1).max()) == pytest.approx((49, 49), abs=2)
    assert sorted(grays(stored(path, short_side=36))[0].shape) == [36, 64]


@pytest.mark.parametrize("transfer", ["smpte2084", "arib-std-b67"])
def test_hdr_has_the_colors_of_the_same_scene_in_sdr(tmp_path: Path, transfer: str) -> None:
    """The signals follow ITU-R BT.2100, with white at 203 cd/m² (BT.2408) and the matrix of BT.2087."""
    colors = np.array([(200, 40, 40), (40, 200, 40), (40, 40, 200), (128, 128, 128), (255, 255, 255), (400, 400, 400)])
    to_2020 = np.array([[0.6274, 0.3293, 0.0433], [0.0691, 0.9195, 0.0114], [0.0164, 0.0880, 0.8956]])
    nits = 203 * (colors / 255) ** 2.4 @ to_2020.T
    y = (nits / 10000) ** 0.1593017578125
    levels = ((0.8359375 + 18.8515625 * y) / (1 + 18.6875 * y)) ** 78.84375
    if transfer == "arib-std-b67":
        e = nits / 1000 * (nits / 1000 @ [0.2627, 0.6780, 0.0593])[:, None] ** (-0.2 / 1.2)
        levels = np.where(e <= 1 / 12, np.sqrt(3 * e), 0.17883277 * np.log(np.abs(12 * e - 0.28466892)) + 0.55991073)
    frames = np.tile(np.repeat(levels * 65535, 32, 0), (2, 32, 1, 1)).astype("<u2")
    tags = f"setparams=colorspace=bt2020nc:color_primaries=bt2020:color_trc={transfer}"
    options = f"-vf scale=out_color_matrix=bt2020:out_range=tv,format=yuv420p10le,{tags} -c:v libx264 -qp 0"
    shown = stored(write(tmp_path / "a.mov", frames, 25, options, "rgb48le"), decode=False)[0][16, 16::32]
    np.testing.assert_allclose(shown[:4], colors[:4], atol=8)
    assert 240 <= shown[4].min() <= shown[4].max() < shown[5].min()

    recording = next(VideoReader(tmp_path / "a.mov", 1).frames(25, NATIVE))
    np.testing.assert_allclose(recording[16, 16::32], shown, atol=2)


@pytest.mark.parametrize(
    ("bits", "name", "pixels"),
    [(10, "a.avi", "gray16le"), (12, "a.mkv", "rgb48le"), (16, "a.avi", "gray16le"), (14, "%05d.png", "gray16le")],
)
@SLOW
def test_low_bit_depths_stored_in_16_bits_look_like_8_bit_video(
    tmp_path: Path, bits: int, name: str, pixels: str
) -> None:
    # The bit depth cannot be inferred from the first frame.
    frames = panning(4) // np.array([8, 1, 1, 1], np.uint8)[:, None, None]
    deep = (frames.astype(int) << (bits - 8)).astype("<u2")
    deep = np.repeat(deep[..., None], 3, 3) if pixels == "rgb48le" else deep
    path = write(tmp_path / name, deep, 25, "" if "%" in name else "-c:v ffv1", pixels)
    video = stored(tmp_path if "%" in name else path, decode=False)
    assert np.abs(grays(video).astype(int) - frames).mean() < 2


def test_low_contrast_frames_get_a_warning_that_suggests_a_setting(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A thermal camera records hundredths of a kelvin."""
    frames = panning(4)
    path = write(tmp_path / "a.avi", (29315 + frames * 6.5).astype("<u2"), 25, "-c:v ffv1", "gray16le")
    normalized = NATIVE.model_copy(update={"normalize_contrast": True})
    shown = read_video(path, NATIVE.short_side, normalize_contrast=True)[0][..., 0]
    assert np.ptp(shown) > 240 and np.corrcoef(shown.ravel(), frames.ravel())[0, 1] > 0.98 and not caplog.records
    assert np.ptp(grays(encode_frames(np.repeat(frames[..., None] // 16, 3, 3), 25.0, normalized))) > 240
    assert np.ptp(read_video(path, NATIVE.short_side)[0]) < 16 and "normalize_contrast" in caplog.text


def test_interlaced_video_has_no_combing_artifacts(tmp_path: Path) -> None:
    path = write(tmp_path / "a.mkv", panning(8, 6), 50, "-vf interlace=lowpass=0 -c:v ffv1")
    shown = grays(stored(path)).astype(int)
    assert np.abs(shown - panning(8, 6)[::2]).mean() < 6


@SLOW
def test_the_data_checks_report_unusual_footage(tmp_path: Path) -> None:
    (folder := tmp_path / "videos" / "a").mkdir(parents=True)
    write(folder / "plain.mp4", panning(9))
    write(folder / "fast.mp4", panning(9), 240)
    write(folder / "repeated.mp4", np.repeat(panning(3), 3, 0))
    write(folder / "dark.mp4", panning(9) // 16)
    write(folder / "wide.mp4", panning(9), options=f"-vf setsar=2,setparams=color_trc=arib-std-b67 {H264}")
    dataset = DatasetConfig(format="folder", videos=[str(folder.parent)], num_shards=1, validation_fraction=0.0)
    build_manifest(ManifestSpec(name="d", dataset=dataset), tmp_path / "manifest", 1)
    findings = {finding.check: finding for finding in read_findings(tmp_path / "manifest")}
    names = {
        "frame_rates": "fast",
        "duplicate_frames": "repeated",
        "flat_frames": "dark",
        "hdr": "wide",
        "pixel_aspect": "wide",
    }
    for check, name in names.items():
        assert findings[check].num_videos == 1 and name in findings[check].examples
    assert [findings["frame_rates"].given(options).level for options in ([], ["fps"])] == ["warning", "info"]
    videos = read_shard_list(tmp_path / "manifest/shards/000.json")
    assert [video["id"] for video in videos if video.get("hdr_transfer")] == ["a/wide"]


# Consistency between readers


@SLOW
def test_files_pipes_and_the_flow_command_read_the_same_frames(predictor: Predictor, tmp_path: Path) -> None:
    """The main stream is the second, has non-square pixels, and is faster than the model."""
    first = "-f lavfi -i color=red:size=32x32:duration=1 -map 1:v -map 0:v -disposition:v 0 -filter:v:1 setsar=2"
    path = write(tmp_path / "a.mkv", panning(60), 75, f"{first} -c:v ffv1")
    video = predictor.read(path)
    assert (video.num_frames, video.height, video.width) == (20, 64, 128)
    frames, fps = read_video(path, 64)
    assert fps == pytest.approx(75) and np.abs(frames[::3, ..., 1].astype(int) - grays(video)).mean() < 2
    with subprocess.Popen(["cat", str(path)], stdout=subprocess.PIPE) as pipe, open(path, "rb") as file:
        for source in (pipe.stdout, file, path):
            with open_stream(source, 0) as stream:
                (window,) = sliding_windows(stream, [predictor.config.frame_format], length=60, step=1)
            streamed = window.encode(predictor.config.frame_format)
            assert streamed.read_frames(range(20)) == video.read_frames(range(20)) and streamed.fps == 25


@SLOW
def test_the_flow_command_reads_all_frames_or_reports_why_not(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    path, output = write(tmp_path / "a.mp4", panning(300)[:, :32, :32]), tmp_path / "flow.mp4"
    command = ["visualize", "flow", str(path), "--method", "frame_difference", "--output", str(output)]
    for limit, count in (([], 299), (["--max-frames", "20"], 19)):
        assert main([*command, *limit]) == 0
        with av.open(str(output)) as container:
            assert container.streams.video[0].frames == count
    assert "20 of 300" in capfd.readouterr().err + caplog.text


@pytest.mark.usefixtures("forked_prober")
def test_a_decoder_crash_fails_only_one_video(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write(tmp_path / "a.mp4", panning(2))
    monkeypatch.setattr(probing, "_probe_container", lambda *_: os.kill(os.getpid(), signal.SIGKILL))
    with pytest.raises(UserError, match=r"a\.mp4.*crashed"):
        decode_file(path, NATIVE)
