"""Test frame extraction on real and generated videos."""

import json
import math
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest
import simplejpeg
from real_processes import run_command, start

from flowdistill.__main__ import main
from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.job_specs import FramesSpec
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video import extract_frames as extraction
from pipeline_lib.video.content import read_shard_list, write_shard_list
from pipeline_lib.video.decode import DecodingError, DecodingOptions, decode_video
from pipeline_lib.video.extract_frames import extract_frames, extract_video
from pipeline_lib.video.ffmpeg import ffmpeg_executable, ffmpeg_version
from pipeline_lib.video.shards import Shard


def _spec(on_decode_error: str = "reject", **changes: Any) -> FramesSpec:
    frames = FrameFormat(**({"short_side": 256} | changes))
    return FramesSpec(dataset="d", frame_format="f", frames=frames, on_decode_error=on_decode_error)


def _list(path: Path, files: list[Path], **more: Any) -> Path:
    digests = [file_digest(file) if file.is_file() else "" for file in files]
    videos = [
        {"id": f"{index:02d}", "path": str(file), "digest": digests[index]} | more for index, file in enumerate(files)
    ]
    write_shard_list(path, "d", "000", videos)
    return path


def _make(path: Path, *arguments: str, size: str = "96x64", seconds: float = 1.0, rate: str = "25") -> Path:
    source = ["-f", "lavfi", "-i", f"testsrc=size={size}:rate={rate}:duration={seconds}"]
    subprocess.run([ffmpeg_executable(), "-v", "error", "-y", *source, *arguments, str(path)], check=True)
    return path


def _decode(jpegs: Any) -> np.ndarray:
    return np.stack([simplejpeg.decode_jpeg(bytes(jpeg)) for jpeg in jpegs])


@pytest.mark.slow
@pytest.mark.media
@pytest.mark.parametrize(
    ("file", "shape"),
    [
        ("clips/abseiling.mp4", (125, 256, 452)),
        ("clips/airdrum.mp4", (150, 360, 204)),
        ("clips/flipping_a_pancake.mkv", (310, 240, 426)),
        ("broken/video_90.mov", (3, 454, 256)),
    ],
)
def test_real_clips_against_pyav(media: Path, file: str, shape: tuple[int, int, int]) -> None:
    """All frames are present, in order, rotated and downscaled as needed, with the same colors as in PyAV."""
    video = extract_video({"id": "v", "path": str(media / file)}, _spec(jpeg_quality=95))
    assert (len(video.frames), video.height, video.width) == shape
    with av.open(str(media / file)) as container:
        stream = container.streams.video[0]
        assert video.fps == float(stream.average_rate)
        expected = []
        for frame in container.decode(stream):
            turned = np.rot90(
                frame.to_ndarray(format="rgb24"), k=-round(frame.rotation / -90) % 4 if frame.rotation else 0
            )
            image = av.VideoFrame.from_ndarray(np.ascontiguousarray(turned), format="rgb24")
            expected.append(image.reformat(shape[2], shape[1], interpolation="BICUBIC").to_ndarray(format="rgb24"))
    error = np.abs(_decode(video.frames).astype(int) - np.stack(expected))
    assert error.mean() < 2.5 and error.mean(axis=(1, 2, 3)).max() < 4


def test_colors_match_the_source(tmp_path: Path) -> None:
    """Limited-range BT.709 is converted to JPEG's full-range BT.601, so pure colors stay pure."""
    for name, rgb in {"red": (255, 0, 0), "lime": (0, 255, 0), "blue": (0, 0, 255), "white": (255, 255, 255)}.items():
        for matrix in ("bt709", "smpte170m"):
            path = tmp_path / f"{name}_{matrix}.mp4"
            # swscale calls the SMPTE 170M matrix bt601.
            conversion = (
                f"scale=out_color_matrix={'bt709' if matrix == 'bt709' else 'bt601'}:out_range=tv,format=yuv420p"
            )
            source = ["-f", "lavfi", "-i", f"color={name}:size=64x48:rate=25:duration=0.2,format=rgb24"]
            coding = ["-vf", conversion, "-colorspace", matrix, "-color_range", "tv", "-c:v", "libx264", "-qp", "1"]
            subprocess.run([ffmpeg_executable(), "-v", "error", *source, *coding, str(path)], check=True)
            video = extract_video({"id": "v", "path": str(path)}, _spec(jpeg_quality=95))
            assert np.abs(_decode(video.frames).astype(int) - rgb).max() <= 6, path.name


@pytest.mark.parametrize("color_range", ["tv", "pc"])
def test_limited_and_full_range_both_become_full_range(tmp_path: Path, color_range: str) -> None:
    """Compare a lossless gray ramp, including levels below black and above white, with the BT.601 formula."""
    levels = np.arange(256, dtype=np.uint8)
    raw = tmp_path / "ramp.yuv"
    luma = np.tile(levels, (16, 1))
    raw.write_bytes(
        (luma.tobytes() + np.tile(levels[::2], (8, 1)).tobytes() + np.full((8, 128), 128, "u1").tobytes()) * 2
    )
    path = tmp_path / "ramp.mkv"
    source = ["-f", "rawvideo", "-pix_fmt", "yuv420p", "-color_range", color_range, "-s", "256x16", "-i", str(raw)]
    subprocess.run(
        [ffmpeg_executable(), "-v", "error", *source, "-c:v", "ffv1", "-color_range", color_range, str(path)],
        check=True,
    )
    with decode_video(path, DecodingOptions(256)) as frames:
        assert frames.full_range == (color_range == "pc")
        (y, u, v), _ = [tuple(plane.astype(int) for plane in planes) for planes in frames]
    chroma = levels[::2].astype(int)
    wanted_y, wanted_u = levels.astype(int), chroma
    if color_range == "tv":
        wanted_y = np.clip(np.rint((wanted_y - 16) * 255 / 219), 0, 255)
        wanted_u = np.clip(np.rint((wanted_u - 128) * 255 / 224 + 128), 0, 255)
    assert (y == wanted_y).all() and (u == wanted_u).all() and (v == 128).all()


@pytest.mark.parametrize(
    ("size", "side", "expected"),
    [
        ("97x65", 65, (65, 97)),
        ("97x65", 256, (65, 97)),
        ("97x65", 33, (33, 49)),
        ("65x97", 33, (49, 33)),
        ("64x64", 31, (31, 31)),
    ],
)
def test_odd_sizes(tmp_path: Path, size: str, side: int, expected: tuple[int, int]) -> None:
    path = _make(tmp_path / "a.avi", "-c:v", "ffv1", "-pix_fmt", "yuv444p", size=size, seconds=0.2)
    video = extract_video({"id": "v", "path": str(path)}, _spec(short_side=side))
    assert (video.height, video.width) == expected
    assert _decode(video.frames).shape == (5, *expected, 3)


@pytest.mark.parametrize("size", ["96x64", "40x90"])
def test_square_frames_are_the_resized_source(tmp_path: Path, size: str) -> None:
    path = _make(tmp_path / "v.mp4", "-pix_fmt", "yuv420p", size=size, seconds=0.2)
    video = extract_video({"id": "v", "path": str(path)}, _spec(short_side=64, square=True, jpeg_quality=100))
    with av.open(str(path)) as container:
        frames = [frame.reformat(64, 64, interpolation="BICUBIC") for frame in container.decode(video=0)]
    expected = np.stack([frame.to_ndarray(format="gray") for frame in frames])
    luma = np.stack([simplejpeg.decode_jpeg(jpeg, "GRAY")[..., 0] for jpeg in video.frames])
    assert np.abs(luma.astype(int) - expected).mean() < 2


def test_resampling_and_native_rate(tmp_path: Path) -> None:
    path = _make(tmp_path / "a.mp4", "-c:v", "mpeg4", rate="30", seconds=2)
    native = extract_video({"id": "v", "path": str(path)}, _spec())
    assert (len(native.frames), native.fps) == (60, 30.0)
    resampled = extract_video({"id": "v", "path": str(path)}, _spec(fps=12.5))
    assert (len(resampled.frames), resampled.fps) == (25, 12.5)
    first, last = _decode(native.frames)[[0, 58]].astype(int), _decode(resampled.frames)[[0, 24]].astype(int)
    assert np.abs(first - last).mean() < 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "codec"),
    [("a.mp4", "mpeg4"), ("a.mkv", "libx264"), ("a.ts", "libx264"), ("a.mpg", "mpeg2video"), ("a.flv", "flv")],
)
def test_an_interval_of_a_longer_file(tmp_path: Path, name: str, codec: str) -> None:
    path = _make(tmp_path / name, "-c:v", codec, "-g", "100", "-sc_threshold", "1000000000", seconds=20)
    whole = extract_video({"id": "v", "path": str(path)}, _spec())
    assert len(whole.frames) == 500
    for first, end in [(0.0, 1.0), (1.0, 3.0), (17.01, 18.5), (19.0, 25.0)]:
        part = extract_video({"id": "v", "path": str(path), "start": first, "end": end}, _spec())
        assert part.frames == whole.frames[math.ceil(first * 25) : math.ceil(end * 25)], (first, end)
    with pytest.raises(DecodingError, match=r"too short: .*30.*40"):
        extract_video({"id": "v", "path": str(path), "start": 30.0, "end": 40.0}, _spec())


def test_a_variable_rate_keeps_every_frame_once(tmp_path: Path) -> None:
    path = _make(
        tmp_path / "a.mkv", "-vf", "select='not(mod(n,3))+lt(n,10)'", "-fps_mode", "vfr", "-c:v", "mpeg4", seconds=2
    )
    with av.open(str(path)) as container:
        expected = sum(1 for _ in container.decode(video=0))
    assert len(extract_video({"id": "v", "path": str(path)}, _spec()).frames) == expected < 50


@pytest.mark.media
def test_bad_videos_are_rejected_with_a_reason_and_the_rest_are_kept(media: Path, tmp_path: Path) -> None:
    train = media / "kinetics_sample/videos/train"
    files = [
        train / "-AirDrum_02_000000_000010.mp4",
        train / "CoRrUpTeD04_000003_000013.mp4",
        train / "hTmLpAgE_06_000020_000030.mp4",
        train / "aUdIoOnLy08_000000_000010.mp4",
        tmp_path / "gone.mp4",
    ]
    shard_list, output = _list(tmp_path / "000.json", files), tmp_path / "out" / "000.h5"
    extract_frames(_spec(), shard_list, output, 2)
    shard = Shard(output)
    assert [video.id for video in shard.videos] == ["00"]
    assert {id: reason.split(":")[0] for id, reason in shard.rejected.items()} == {
        "01": "damaged packet",
        "02": "undecodable",
        "03": "undecodable",
        "04": "missing",
    }
    assert shard.record["versions"]["ffmpeg"] == ffmpeg_version()
    kept = tmp_path / "kept.h5"
    extract_frames(_spec("keep"), shard_list, kept, 2)
    assert [(video.id, video.num_frames) for video in Shard(kept).videos] == [("00", 38), ("01", 49)]


def test_same_bytes_with_any_number_of_workers(tmp_path: Path) -> None:
    files = [_make(tmp_path / f"{i}.mp4", "-c:v", "libx264", seconds=0.2 + 0.4 * (i % 3)) for i in range(5)]
    shard_list = _list(tmp_path / "000.json", files)
    contents = set()
    for workers in (1, 3, 16):
        output = tmp_path / f"{workers}" / "000.h5"
        extract_frames(_spec(), shard_list, output, workers)
        contents.add(output.read_bytes())
        stats = json.loads(output.with_name("000.h5.run.json").read_text())["figures"]
        assert (stats["videos"], stats["workers"]) == (5, workers)
    assert len(contents) == 1
    moved = tmp_path / "moved"
    moved.mkdir()
    again = _list(moved / "000.json", [file.rename(moved / file.name) for file in files])
    extract_frames(_spec(), again, tmp_path / "moved" / "000.h5", 2)
    assert (tmp_path / "moved" / "000.h5").read_bytes() in contents


def test_an_empty_shard_and_a_finished_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    output = tmp_path / "000.h5"
    extract_frames(_spec(), _list(tmp_path / "000.json", []), output, 2)
    assert Shard(output).videos == []

    def fail(*_: object) -> None:
        raise AssertionError("made again")

    monkeypatch.setattr(extraction, "ShardPart", fail)
    extract_frames(_spec(), tmp_path / "000.json", output, 2)
    with pytest.raises(AssertionError, match="made again"):
        extract_frames(_spec(short_side=100), tmp_path / "000.json", output, 2)
    with pytest.raises(UserError, match=r"absent\.json"):
        extract_frames(_spec(), tmp_path / "absent.json", output, 2)


@pytest.mark.slow
@pytest.mark.parametrize("waiting_bytes", [10**9, 1000])
def test_videos_are_yielded_in_order_until_the_buffer_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waiting_bytes: int
) -> None:
    files = [_make(tmp_path / "0.mp4", "-c:v", "libx264", size="1280x720", seconds=12)]
    files += [_make(tmp_path / f"{i}.mp4", "-c:v", "libx264", seconds=1) for i in range(1, 6)]
    monkeypatch.setattr(extraction, "_WAITING_BYTES", waiting_bytes)
    videos = read_shard_list(_list(tmp_path / "000.json", files))
    ids = [id for id, _ in extraction._extract_in_order(videos, _spec(), 2)]
    assert sorted(ids) == [video["id"] for video in videos]
    assert (ids == sorted(ids)) == (waiting_bytes > 1000)


@pytest.mark.slow
def test_a_killed_job_resumes_to_identical_bytes(tmp_path: Path) -> None:
    files = [_make(tmp_path / f"{i}.mp4", "-c:v", "libx264", size="640x360", seconds=3) for i in range(6)]
    shard_list = _list(tmp_path / "000.json", files)
    whole, output = tmp_path / "whole.h5", tmp_path / "killed" / "000.h5"
    extract_frames(_spec(), shard_list, whole, 1)
    words = ["job", "extract-frames", "--spec", _spec().model_dump_json(), "--threads", "1"]
    words += ["--videos", str(shard_list), "--output", str(output)]
    process = start(run_command, words, tmp_path / "killed.log")
    journal = output.parent / ".000.h5.part" / "journal"
    while process.is_alive() and not (journal.exists() and journal.read_bytes().count(b"\n") >= 2):
        time.sleep(0.005)
    os.killpg(process.pid, signal.SIGKILL)
    process.join()
    assert not output.exists(), "the kill came too late"
    finished = journal.read_bytes().count(b"\n")
    assert 2 <= finished < len(files)
    assert main(words) == 0
    stats = json.loads(output.with_name("000.h5.run.json").read_text())["figures"]
    assert stats["videos_resumed"] == finished
    assert stats["frames"] == 75 * (len(files) - finished)
    assert output.read_bytes() == whole.read_bytes()


def _with_ffmpeg(folder: Path, script: str, variable: str) -> tuple[str, str]:
    """Put this script on the PATH or in the variable, and return the selected ffmpeg and any message about it."""
    path = folder / "ffmpeg"
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    code = "from pipeline_lib.video import ffmpeg; print(ffmpeg.ffmpeg_executable(), ffmpeg.ffmpeg_version())"
    changes = {"PATH": f"{folder}:{os.environ['PATH']}", "IMAGEIO_FFMPEG_EXE": str(path)}
    environment = os.environ | {variable: changes[variable]}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    return done.stdout.partition(" ")[0], done.stderr


@pytest.mark.slow
def test_the_pinned_ffmpeg_is_used_unless_a_working_one_is_specified(tmp_path: Path) -> None:
    real = ffmpeg_executable()
    assert _with_ffmpeg(tmp_path, f'exec "{real}" "$@"', "PATH") == (real, "")
    assert _with_ffmpeg(tmp_path, f'exec "{real}" "$@"', "IMAGEIO_FFMPEG_EXE") == (str(tmp_path / "ffmpeg"), "")
    version = 'if [ "$1" = -version ]; then echo "ffmpeg version %s Copyright"; exit; fi; '
    faults = {
        version % "4.4.2-0ubuntu": "version 4.4.2-0ubuntu is older than 5.1",
        version % "5.1.6" + "echo 'Unrecognized option bsf' >&2; exit 1": "Unrecognized option bsf",
        # This ffmpeg ignores the video's color matrix.
        version % "6.1"
        + f'for word; do shift; set -- "$@" "$(echo "$word" | sed s/=bt709:/=bt470bg:/)"; done; exec "{real}" "$@"': (
            "version 6.1 produces wrong colors"
        ),
        "exit 3": "status 3",
    }
    for script, fault in faults.items():
        chosen, error = _with_ffmpeg(tmp_path, script, "IMAGEIO_FFMPEG_EXE")
        assert chosen == ""
        assert f"{tmp_path}/ffmpeg cannot be used: " in error and fault in error and "IMAGEIO_FFMPEG_EXE" in error


@pytest.mark.parametrize("side", [16, 32, 63])
def test_small_sizes_keep_the_luma_of_bt709(tmp_path: Path, side: int) -> None:
    """Compare flat colors in a large image with both matrices: ITU-R BT.709 item 3 and BT.601 item 2.5."""
    red, blue = {"bt709": (0.2126, 0.0722), "bt601": (0.299, 0.114)}.values()

    def matrix(kr: float, kb: float) -> np.ndarray:
        kg = 1 - kr - kb
        u, v = 2 * (1 - kb), 2 * (1 - kr)
        return np.array([[kr, kg, kb], [-kr / u, -kg / u, 0.5], [0.5, -kg / v, -kb / v]])

    change = matrix(*blue) @ np.linalg.inv(matrix(*red))
    for color in ((63, 102, 240), (173, 42, 26), (100, 128, 128), (235, 128, 128)):
        raw = tmp_path / "a.yuv"
        raw.write_bytes(
            b"".join(bytes([level]) * count for level, count in zip(color, (76800, 19200, 19200), strict=True))
        )
        path = tmp_path / "a.mkv"
        source = ["-f", "rawvideo", "-pix_fmt", "yuv420p", "-s", "320x240", "-i", str(raw)]
        coding = ["-vf", "setparams=colorspace=bt709:range=limited", "-c:v", "ffv1", str(path)]
        subprocess.run([ffmpeg_executable(), "-v", "error", "-y", *source, *coding], check=True)
        wanted = change @ [(color[0] - 16) / 219, (color[1] - 128) / 224, (color[2] - 128) / 224]
        with decode_video(path, DecodingOptions(side)) as frames:
            ((y, u, v),) = [tuple(plane.astype(int) for plane in planes) for planes in frames]
        assert np.abs(y - wanted[0] * 255).max() <= 1
        assert np.abs(u - (128 + 255 * wanted[1])).max() <= 1.5 and np.abs(v - (128 + 255 * wanted[2])).max() <= 1.5


def test_an_unavailable_disk_does_not_reject_the_last_video(tmp_path: Path) -> None:
    disk, output = tmp_path / "disk", tmp_path / "s.h5"
    disk.mkdir()
    videos = _list(tmp_path / "v.json", [disk / "a.mp4"])
    for _ in range(2):
        with pytest.raises(UserError, match="folder"):
            extract_frames(_spec(), videos, output, 1, max_failed_fraction=0.5)
        assert not output.exists()
        if disk.exists():
            disk.rmdir()
    disk.mkdir()
    _make(disk / "a.mp4")
    extract_frames(_spec(), videos, output, 1)
    assert [video.id for video in Shard(output).videos] == ["00"]


def test_a_shard_with_too_many_unusable_videos_fails_with_the_counts(tmp_path: Path) -> None:
    good, bad, gone = _make(tmp_path / "a.mp4"), tmp_path / "b.mp4", tmp_path / "c.mp4"
    bad.write_bytes(b"no video")
    videos = _list(tmp_path / "v.json", [good, bad, gone])
    with pytest.raises(UserError, match=r"2 of 3.*67%.*datasets\.d\.max_failed_fraction.*50%"):
        extract_frames(_spec(), videos, tmp_path / "s.h5", 2, max_failed_fraction=0.5)
    assert not (tmp_path / "s.h5").exists()
    _make(gone)
    extract_frames(_spec(), videos, tmp_path / "s.h5", 2, max_failed_fraction=0.5)
    shard = Shard(tmp_path / "s.h5")
    assert [video.id for video in shard.videos] == ["00", "02"] and list(shard.rejected) == ["01"]
    sidecar = json.loads((tmp_path / "s.h5.run.json").read_text())
    assert sidecar["figures"]["videos_resumed"] == 1
