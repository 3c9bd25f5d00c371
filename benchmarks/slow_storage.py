"""Measure how long the loader waits for strided clips on a file system that delays each read by 5 ms.

    pip install -e '.[fuse]'    # and fuse3, from your system's packages
    python benchmarks/slow_storage.py

A FUSE mount adds the delay to a local folder. The loader reads micro-batches of MoDist's pretraining from it, and the
reference makes one contiguous read per sample, of as many bytes. The goal is at most 3 times that reference. The page
cache is dropped before each measurement. Nothing is decoded, so the times are only those of the storage, and the
shards hold random bytes in frames of Kinetics' mean sizes.

It also reports smaller batches, and the time that one read after another would take. The mount needs an idle core.
"""

import argparse
import multiprocessing
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from common import emit, log
from training_loader import MODIST_SAMPLING, used_bytes

from pipeline_lib.config.objectives import MotionDistillation
from pipeline_lib.loading import dataset
from pipeline_lib.loading.columns import Column
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.objectives.modist.views import PairedClips
from pipeline_lib.video import shards
from pipeline_lib.video.shards import ShardPart

# FUSE would allow only 12 reads at a time, which is far fewer than a client of a shared file system can have.
MAX_PENDING_READS = 256
FRAME_BYTES = {"rgb": 13_000, "flow": 7_000}
VIDEO_FRAMES = 250
BATCH_SIZES = (32, 8, 1)


class DelayedReads:
    """A read-only view of a folder, in which each read takes ``delay_ms`` longer."""

    use_ns = True

    def __init__(self, folder: Path, delay_ms: float) -> None:
        self.folder = folder
        self.delay_ms = delay_ms

    def init_with_config(self, connection: Any, _config: Any) -> None:
        """Let the kernel send many reads at a time."""
        connection.max_background = MAX_PENDING_READS
        connection.congestion_threshold = MAX_PENDING_READS

    def getattr(self, path: str, _descriptor: int | None = None) -> dict[str, int]:
        """Return the type and size of a file."""
        status = (self.folder / path.lstrip("/")).stat()
        return {"st_mode": status.st_mode, "st_size": status.st_size, "st_nlink": status.st_nlink}

    def open(self, path: str, _flags: int) -> int:
        """Open the underlying file."""
        return os.open(self.folder / path.lstrip("/"), os.O_RDONLY)

    def read(self, _path: str, size: int, offset: int, descriptor: int) -> bytes:
        """Wait, and then read."""
        time.sleep(self.delay_ms / 1000)
        return os.pread(descriptor, size, offset)

    def release(self, _path: str, descriptor: int) -> int:
        """Close the underlying file."""
        os.close(descriptor)
        return 0


@contextmanager
def delayed_mount(folder: Path, mount: Path, delay_ms: float) -> Iterator[None]:
    """Serve ``folder`` at ``mount`` from another process."""
    # mfusepy would prefer libfuse 2, which lacks the option `max_threads`.
    os.environ.setdefault("FUSE_LIBRARY_NAME", "fuse3")
    import mfusepy

    class Operations(DelayedReads, mfusepy.Operations):
        """The delayed reads, with mfusepy's defaults for all other operations."""

    mount.mkdir()
    serve = partial(
        mfusepy.FUSE,
        Operations(folder, delay_ms),
        str(mount),
        foreground=True,
        ro=True,
        max_threads=MAX_PENDING_READS,
    )
    server = multiprocessing.get_context("fork").Process(target=serve)
    server.start()
    while not mount.is_mount():
        if not server.is_alive():
            raise SystemExit("The FUSE file system could not be mounted.")
        time.sleep(0.1)
    try:
        yield
    finally:
        subprocess.run(["fusermount3", "-u", "-z", mount], check=True)
        server.kill()


def write_shards(folder: Path, num_videos: int) -> None:
    """Write one shard per modality."""
    rng = np.random.default_rng(0)
    ids = [str(video) for video in range(num_videos)]
    for name, frame_bytes in FRAME_BYTES.items():
        frames = [rng.bytes(frame_bytes) for _ in range(VIDEO_FRAMES)]
        with ShardPart(folder / f"{name}.h5", "benchmark") as shard:
            for id in ids:
                shard.append(id, frames, 256, 340, 25.0)
            shard.finish({}, ids)


def modist_clips(folder: Path, num_videos: int) -> PairedClips:
    """Build MoDist's dataset on the shards in a folder."""
    zeros = np.zeros(num_videos, int)
    first_frames = VIDEO_FRAMES * np.arange(num_videos)
    index = ClipIndex(
        classes=("any",),
        ids=Column(map(str, range(num_videos))),
        labels=Column([0] for _ in range(num_videos)),
        shards=zeros,
        frames_first=first_frames,
        motion_first=first_frames,
        video_frames=zeros + VIDEO_FRAMES,
        heights=zeros + 256,
        widths=zeros + 340,
        fps=zeros + 25.0,
        frames_paths=(folder / "rgb.h5",),
        motion_paths=(folder / "flow.h5",),
        motion_bound=10.0,
        digest="",
    )
    settings = MotionDistillation(threshold=0.0)
    return PairedClips(ClipReader(index, ("rgb", "flow")), MODIST_SAMPLING, 0, True, settings=settings)


def cold_milliseconds(folder: Path, function: Callable[[], object]) -> float:
    """Drop the shards in a folder from the page cache, and time a function."""
    for name in FRAME_BYTES:
        with (folder / f"{name}.h5").open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    start = time.perf_counter()
    function()
    return 1000 * (time.perf_counter() - start)


def measure(mount: Path, batch_size: int, rounds: int) -> dict[str, float]:
    """Return the median milliseconds per sample of the loader, of serial reads and of the reference."""
    clips = modist_clips(mount, max(BATCH_SIZES))
    samples = range(batch_size)
    load = partial(clips.__getitems__, samples)
    # This also opens the shards.
    load()
    sizes = [used_bytes(clips, sample) for sample in samples]

    def load_serially() -> None:
        with mock.patch.object(dataset, "_READ_THREADS", 1), mock.patch.object(shards, "read_ahead"):
            load()

    def read_contiguously() -> None:
        with (mount / "rgb.h5").open("rb") as file:
            for sample, size in zip(samples, sizes, strict=True):
                os.pread(file.fileno(), size, clips.orders.video(sample) * VIDEO_FRAMES * FRAME_BYTES["rgb"])

    functions = {"loader": load, "serial": load_serially, "contiguous": read_contiguously}
    times: dict[str, list[float]] = {name: [] for name in functions}
    for _ in range(rounds):
        for name, function in functions.items():
            times[name].append(cold_milliseconds(mount, function) / batch_size)
    return {name: round(statistics.median(values), 1) for name, values in times.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--delay-ms", type=float, default=5.0, help="a longer delay suits a busy machine")
    options = parser.parse_args()

    results = {}
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary, "shards")
        mount = Path(temporary, "mount")
        write_shards(folder, max(BATCH_SIZES))
        without_decoding = mock.patch.multiple(dataset, decode_rgb=mock.DEFAULT, decode_motion=mock.DEFAULT)
        with delayed_mount(folder, mount, options.delay_ms), without_decoding:
            for batch_size in BATCH_SIZES:
                results[batch_size] = measure(mount, batch_size, options.rounds)
                log(f"ms per sample in batches of {batch_size}: {results[batch_size]}")

    times = results[BATCH_SIZES[0]]
    conditions = {"delay_ms": options.delay_ms, "by_batch_size": results, "load_average": os.getloadavg()[0]}
    emit("strided_sample_read_ms", times["loader"], "ms", times["contiguous"], False, conditions)


if __name__ == "__main__":
    main()
