"""Measure `flowdistill flow` end to end against a script with OpenCV's TV-L1, and its memory for a long video.

Both programs start a new interpreter, decode the same video, and write denseflow's JPEGs on all cores. The figure is
pairs per CPU second of the whole process tree, which other load on the machine hardly affects. The reference runs one
single-threaded solver per core, which uses less CPU time than OpenCV's own threads.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np
import psutil
from common import emit, log
from tvl1 import MEDIA

from pipeline_lib.utils.cpu import cores
from pipeline_lib.video.ffmpeg import ffmpeg_executable

REFERENCE = """
import sys
from concurrent.futures import ThreadPoolExecutor
import cv2
import numpy as np

video, output, num_threads = sys.argv[1:]
cv2.setNumThreads(1)
capture = cv2.VideoCapture(video)
frames = []
while (frame := capture.read()[1]) is not None:
    frames.append(cv2.cvtColor(frame, cv2.COLOR_BGR2GRAY))

def write(t):
    flow = cv2.optflow.DualTVL1OpticalFlow_create().calc(frames[t], frames[t + 1], None)
    images = np.rint((flow.clip(-20, 20) + 20) * 255 / 40).astype(np.uint8)
    cv2.imwrite(f"{output}/flow_x_{t:05d}.jpg", images[..., 0])
    cv2.imwrite(f"{output}/flow_y_{t:05d}.jpg", images[..., 1])

with ThreadPoolExecutor(int(num_threads)) as pool:
    list(pool.map(write, range(len(frames) - 1)))
"""


class Usage(NamedTuple):
    """What a command and its descendants have used."""

    seconds: float
    cpu_seconds: float
    peak_mib: float


def measure(command: Sequence[object]) -> Usage:
    """Run a command. Its process tree is sampled, because nobody waits for the fork server that probes videos."""
    start = time.perf_counter()
    before = psutil.Process().cpu_times()
    process = psutil.Popen(list(map(str, command)), stdout=sys.stderr)
    helpers: dict[int, float] = {}
    peak_bytes = 0
    while process.poll() is None:
        with suppress(psutil.Error):
            tree = [process, *process.children(recursive=True)]
            peak_bytes = max(peak_bytes, sum(member.memory_info().rss for member in tree))
            for child in process.children():
                if "multiprocessing" in " ".join(child.cmdline()):
                    helpers[child.pid] = sum(child.cpu_times()[:4])
        time.sleep(0.1)
    assert process.returncode == 0
    after = psutil.Process().cpu_times()
    waited = after.children_user + after.children_system - before.children_user - before.children_system
    return Usage(time.perf_counter() - start, waited + sum(helpers.values()), peak_bytes / 2**20)


def write_video(path: Path, source: Sequence[object], size: str, num_frames: int) -> Path:
    """Encode the first frames of an ffmpeg input at a given size."""
    command = [ffmpeg_executable(), "-v", "error", *source, "-s", size, "-frames:v", num_frames, "-an"]
    subprocess.run([*map(str, command), "-preset", "ultrafast", "-crf", "18", "-pix_fmt", "yuv420p", path], check=True)
    return path


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clip", type=Path, default=MEDIA / "clips" / "abseiling.mp4")
    parser.add_argument("--frames", type=int, default=125, help="the most frames to take from the clip")
    parser.add_argument("--long-frames", type=int, default=30_000, help="the length of the video for the memory test")
    options = parser.parse_args()
    pattern = ["-f", "lavfi", "-i", "testsrc2=size=340x256"]
    flow = [sys.executable, "-m", "flowdistill", "flow", "--device", "cpu"]

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        source = ["-i", options.clip] if options.clip.is_file() else pattern
        video = write_video(folder / "clip.mp4", source, "340x256", options.frames)
        log("compiling the kernels, as the first run after an installation does")
        measure([*flow, write_video(folder / "tiny.mp4", pattern, "32x32", 2), "-o", folder / "tiny"])

        ours = measure([*flow, video, "-o", folder / "ours"])
        log("running OpenCV")
        (folder / "opencv").mkdir()
        reference = measure([sys.executable, "-c", REFERENCE, video, folder / "opencv", cores()])

        names = sorted(path.name for path in (folder / "opencv").iterdir())
        assert names == sorted(path.name for path in (folder / "ours/clip").glob("*.jpg"))
        differences = []
        for image in names:
            first, second = (cv2.imread(str(folder / side / image), 0) for side in ("ours/clip", "opencv"))
            differences.append(cv2.absdiff(first, second).mean())

        # Memory depends on the method only through a constant, so the fastest one will do.
        peak_mib = {}
        for num_frames in (options.long_frames // 10, options.long_frames):
            video = write_video(
                folder / f"{num_frames}.mp4", ["-f", "lavfi", "-i", "testsrc2=size=160x120"], "160x120", num_frames
            )
            usage = measure([*flow, video, "-o", folder / "long", "--method", "frame_difference"])
            peak_mib[num_frames] = round(usage.peak_mib)

    num_pairs = len(names) // 2
    conditions = {
        "size": "340x256",
        "pairs": num_pairs,
        "cpu_seconds": {"flowdistill": round(ours.cpu_seconds, 1), "opencv": round(reference.cpu_seconds, 1)},
        "seconds": {"flowdistill": round(ours.seconds, 1), "opencv": round(reference.seconds, 1)},
        "mean_difference_in_levels": round(float(np.mean(differences)), 3),
        "peak_mib": round(ours.peak_mib),
        "peak_mib_by_frames": peak_mib,
    }
    rates = [round(num_pairs / usage.cpu_seconds, 3) for usage in (ours, reference)]
    emit("flow_command", rates[0], "pairs per CPU second", rates[1], conditions=conditions)


if __name__ == "__main__":
    main()
