"""Measure `flowdistill predict --timeline` on 1080p30 camera files, relative to decoding every frame with PyAV.

The videos show a disk that alternately walks and rests in a textured arena with sensor noise. They are encoded at the
bit rates of typical cameras. The model uses 2 s windows and no backbone. The figures cover the whole command,
including Python's start-up. The goal is at most 1.25 times the CPU time of PyAV, in less than 1.5 GB.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import av
import cv2
import numpy as np
from common import emit, log

from pipeline_lib.utils.cpu import visible_cores
from pipeline_lib.video.ffmpeg import ffmpeg_executable

FPS = 30
LOOP_SECONDS = 6
WALK_SECONDS = 3
FLOWDISTILL = [sys.executable, "-m", "flowdistill"]
FFMPEG = [ffmpeg_executable(), "-v", "error", "-y"]

HD_COLORS = "-pix_fmt yuv420p -colorspace bt709"
ENCODINGS = {
    "h264": f"-c:v libx264 -preset veryfast -g 60 -b:v 12M {HD_COLORS}",
    # Many surveillance cameras use no B-frames, so a decoder cannot skip any of their frames.
    "h264_no_b_frames": f"-c:v libx264 -preset veryfast -g 60 -bf 0 -b:v 12M {HD_COLORS}",
    "hevc": f"-c:v libx265 -preset ultrafast -x265-params log-level=none -g 60 -b:v 8M {HD_COLORS}",
    "mjpeg": "-c:v mjpeg -b:v 50M -pix_fmt yuvj422p",
}


def render_loop(path: Path, encoding: str, height: int) -> None:
    """Encode one cycle of walking and resting."""
    width = height * 16 // 9
    random = np.random.default_rng(0)
    arena = cv2.resize(random.integers(90, 170, (90, 160, 3), np.uint8), (width, height))

    source = f"-f rawvideo -pix_fmt rgb24 -s {width}x{height} -r {FPS} -i - -vf noise=c0s=6:c0f=t"
    with subprocess.Popen([*FFMPEG, *source.split(), *encoding.split(), path], stdin=subprocess.PIPE) as encoder:
        for index in range(FPS * LOOP_SECONDS):
            angle = 2 * np.pi * min(index / FPS / WALK_SECONDS, 1)
            center = round(width * (0.5 + 0.2 * np.cos(angle))), round(height * (0.5 + 0.3 * np.sin(angle)))
            encoder.stdin.write(cv2.circle(arena.copy(), center, height // 12, (30, 30, 30), -1))


def make_recording(folder: Path, name: str, encoding: str, height: int, seconds: int) -> Path:
    """Repeat a short loop without re-encoding it, because encoding would take longer than the benchmark."""
    loop = folder / f"{name}_loop.mov"
    if not loop.exists():
        render_loop(loop, encoding, height)

    path = folder / f"{name}.mov"
    repeats = str(seconds // LOOP_SECONDS - 1)
    subprocess.run([*FFMPEG, "-stream_loop", repeats, "-i", loop, "-c", "copy", path], check=True)
    return path


def fit_model(folder: Path) -> Path:
    """Fit a model on a small version of the scene, and return its run."""
    folder.mkdir(exist_ok=True)
    video = make_recording(folder, "small", "-pix_fmt yuv420p", height=180, seconds=90)
    rows = [f"{video.name},walk,{start},{start + WALK_SECONDS}" for start in range(0, 90, LOOP_SECONDS)]
    labels = folder / "events.csv"
    labels.write_text("\n".join(["path,label,start,end", *rows]), encoding="utf-8")

    run = folder / "run"
    subprocess.run([*FLOWDISTILL, "fit", labels, "-o", run, "--window", "2"], check=True, stdout=sys.stderr)
    return run


def decoding_seconds(video: Path) -> float:
    """Return the CPU time that PyAV needs to decode every frame in one thread, without converting any."""
    start = time.process_time()
    with av.open(video) as container:
        container.streams.video[0].codec_context.thread_count = 1
        for _ in container.decode(video=0):
            pass
    return time.process_time() - start


def measure(run: Path, video: Path, minutes: int) -> dict[str, float]:
    reference = decoding_seconds(video)

    with tempfile.TemporaryDirectory() as folder:
        command = [*FLOWDISTILL, "predict", run, video, "--timeline", "-o", Path(folder, "events.csv")]
        start = time.perf_counter()
        process = subprocess.Popen(command, stdout=sys.stderr)
        _, status, usage = os.wait4(process.pid, 0)
        elapsed = time.perf_counter() - start
    if status:
        sys.exit(f"predict failed on {video}")

    cpu_seconds = usage.ru_utime + usage.ru_stime
    return {
        "mbit_per_s": round(video.stat().st_size * 8e-6 / (60 * minutes), 1),
        "cpu_s_per_minute": round(cpu_seconds / minutes, 1),
        "pyav_cpu_s_per_minute": round(reference / minutes, 1),
        "multiple": round(cpu_seconds / reference, 2),
        "minutes_per_hour": round(elapsed / minutes, 1),
        "cpu_utilization": round(cpu_seconds / elapsed / visible_cores(), 2),
        "peak_memory_gb": round(usage.ru_maxrss * 1024e-9, 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=list(ENCODINGS), default=list(ENCODINGS))
    parser.add_argument("--minutes", type=int, default=5, help="duration of each recording")
    parser.add_argument("--folder", type=Path, help="an existing folder in which to keep the videos and the model")
    options = parser.parse_args()

    results = {}
    with tempfile.TemporaryDirectory() as temporary:
        folder = options.folder or Path(temporary)
        run = fit_model(folder / "training")
        for name in options.cases:
            video = make_recording(folder, name, ENCODINGS[name], 1080, 60 * options.minutes)
            results[name] = measure(run, video, options.minutes)
            log(f"{name}: {results[name]}")

    first = results[options.cases[0]]
    emit(
        "camera_timeline",
        first["cpu_s_per_minute"],
        "CPU s per minute of video",
        first["pyav_cpu_s_per_minute"],
        higher_is_better=False,
        conditions={"minutes": options.minutes, "cases": results},
    )


if __name__ == "__main__":
    main()
