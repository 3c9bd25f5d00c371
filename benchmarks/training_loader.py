"""CPU time that a dataloader worker spends on one D3D clip (RGB and flow, 64 × 224²).

Ours reads square 256 × 256 shards and decodes into reusable shared memory. The reference reads the same clips from
shards with a short side of 256, resizes them, and lets torch's DataLoader copy each batch to shared memory. Both run
in a real worker, in alternating rounds. The main process copies each batch once, as pinning does; its time is reported
separately.

It also reports the system calls and bytes that a sample of D3D and of MoDist reads, according to the kernel, next to
the bytes of the frames that the sample uses. Flow stands in for MoDist's flow edges.
"""

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import cv2
import numpy as np
import torch
from common import emit, log
from torch.utils.data import DataLoader

from flowdistill.frames.in_memory import read_file
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.objectives import MotionDistillation
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.columns import Column
from pipeline_lib.loading.dataset import Batch, ClipLoader, ClipReader, TrainingClips
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.in_memory import JpegFlow
from pipeline_lib.objectives.modist.views import PairedClips
from pipeline_lib.utils.platforms import keep_freed_memory
from pipeline_lib.video.shards import Shard, ShardPart

MEDIA = Path(os.environ.get("PIPELINE_MEDIA", Path(__file__).resolve().parents[2] / "shared" / "media"))
SAMPLING = SamplingConfig(num_frames=64, resize=(256, 256), crop=224)
MODIST_SAMPLING = SamplingConfig(
    num_frames=8, stride=8, pad_mode="clamp", short_side=(256, 256), crop=224, area=(0.3, 1.0), aspect=(0.5, 2.0)
)
NUM_COUNTED_SAMPLES = 48
BATCH_SIZE, WARMUP_BATCHES = 6, 6
# TV-L1 is slow on a CPU, so each video repeats this many frames of real flow.
NUM_FLOW_FRAMES = 8


class TimedClips(TrainingClips):
    """Adds the worker's CPU clock to each batch."""

    def __getitems__(self, samples: Sequence[int]) -> Batch:
        return super().__getitems__(samples) | {"clock": torch.tensor(time.process_time(), dtype=torch.float64)}


def pack(videos: list[Path], frame_format: FrameFormat, folder: Path) -> ClipIndex:
    paths, motion = (folder / "frames.h5", folder / "flow.h5"), Motion(method="tvl1")
    method = create_method(motion, torch.device("cpu"), 1)
    with ShardPart(paths[0], "benchmark") as frames, ShardPart(paths[1], "benchmark") as flow:
        for path in videos:
            (video,) = read_file(path, [frame_format], 1)
            positions, about = range(video.num_frames), (video.height, video.width, video.fps)
            frames.append(path.name, [video.jpeg(position) for position in positions], *about)
            looped = [video.num_frames // 2 + position % NUM_FLOW_FRAMES for position in positions]
            flow.append(
                path.name, [bytes(jpeg) for jpeg in JpegFlow(video, motion, method).read_frames(looped)], *about
            )
        for part in (frames, flow):
            part.finish({}, [path.name for path in videos])
    rows = Shard(paths[0]).videos
    first, num_frames, heights, widths, fps = (
        np.array([getattr(row, name) for row in rows])
        for name in ("first_frame", "num_frames", "height", "width", "fps")
    )
    ids, labels, shards = Column(row.id for row in rows), Column([0] for _ in rows), np.zeros(len(rows), int)
    columns = (shards, first, first, num_frames, heights, widths, fps)
    return ClipIndex(("any",), ids, labels, *columns, paths[:1], paths[1:], motion.bound, digest="")


def batches(index: ClipIndex, num_batches: int, stock: bool) -> Iterator[Batch]:
    clips = TimedClips(ClipReader(index, ("rgb", "flow")), SAMPLING, seed=0, horizontal_flip=True)
    samples = np.arange(num_batches * BATCH_SIZE).reshape(-1, BATCH_SIZE).tolist()
    if not stock:
        return iter(ClipLoader(clips, samples, num_workers=1))
    loader = DataLoader(clips, batch_sampler=samples, num_workers=1, collate_fn=dict)
    return ({name: tensor.clone() for name, tensor in batch.items()} for batch in loader)


def milliseconds_per_clip(index: ClipIndex, num_batches: int, stock: bool) -> tuple[float, float]:
    """Return the CPU time of the worker and of the main process."""
    loader = batches(index, WARMUP_BATCHES + num_batches, stock)
    clocks = np.array([(float(batch["clock"]), time.process_time()) for batch in loader])
    worker, main = 1000 * (clocks[-1] - clocks[WARMUP_BATCHES - 1]) / (num_batches * BATCH_SIZE)
    return float(worker), float(main)


def kernel_reads() -> np.ndarray:
    """Return the number of read calls of this process so far, and their bytes."""
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return np.array([int(counters["syscr"]), int(counters["rchar"])])


def used_bytes(clips: TrainingClips, sample: int) -> int:
    """Return the stored size of the distinct frames in a sample's clips."""
    index = clips.reader.index
    views = clips.requests(sample) if isinstance(clips, PairedClips) else [[clips.request(sample)]] * 2
    num_bytes = 0
    for path, requests in zip((*index.frames_paths, *index.motion_paths), views, strict=True):
        row = requests[0].video
        frames = np.unique([request.indices(int(index.video_frames[row])) for request in requests])
        num_bytes += sum(map(len, Shard(path).read_frames((index.frames_first[row] + frames).tolist())))
    return num_bytes


def per_sample(clips: TrainingClips) -> dict[str, float]:
    """Measure the reads and the CPU time of one sample, which this process loads as a worker would."""
    samples = range(NUM_COUNTED_SAMPLES)
    clips.reader.cache = None
    # The first sample opens the shards.
    clips[0]

    reads_before = kernel_reads()
    start = time.process_time()
    for sample in samples:
        clips[sample]
    seconds = time.process_time() - start
    num_reads, num_bytes = (kernel_reads() - reads_before).tolist()

    totals = {
        "reads": num_reads,
        "kilobytes_read": num_bytes / 1000,
        "kilobytes_used": sum(used_bytes(clips, sample) for sample in samples) / 1000,
        "ms": 1000 * seconds,
    }
    return {name: round(total / len(samples), 1) for name, total in totals.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--batches", type=int, default=8, help="measured batches per round")
    options = parser.parse_args()
    keep_freed_memory()
    torch.set_num_threads(1)
    cv2.setNumThreads(1)
    videos = sorted(path for path in (MEDIA / "clips").iterdir() if path.suffix in (".mp4", ".mkv", ".webm"))
    with tempfile.TemporaryDirectory() as folder:
        ours, reference = (
            pack(videos, FrameFormat(short_side=256, square=square, fps=25.0), Path(folder, str(square)))
            for square in (True, False)
        )
        size, reference_size = (
            sum(path.stat().st_size for path in (*index.frames_paths, *index.motion_paths))
            for index in (ours, reference)
        )
        modalities = ("rgb", "flow")
        modist = MotionDistillation(threshold=0.0)
        datasets = {
            "d3d": TrainingClips(ClipReader(ours, modalities), SAMPLING, 0, True),
            "modist": PairedClips(ClipReader(reference, modalities), MODIST_SAMPLING, 0, True, settings=modist),
        }
        sample_costs = {name: per_sample(clips) for name, clips in datasets.items()}
        log(f"per sample: {sample_costs}")

        rounds = []
        for _ in range(options.rounds):
            timed = (milliseconds_per_clip(index, options.batches, index is reference) for index in (ours, reference))
            rounds.append([round(value, 1) for pair in timed for value in pair])
            log("ms per clip (worker, main): {}, {}; reference {}, {}".format(*rounds[-1]))
    worker, receiver, reference_worker, reference_receiver = map(statistics.median, zip(*rounds, strict=True))
    conditions = {
        "per_sample": sample_costs,
        "main_process_ms": {"ours": receiver, "reference": reference_receiver},
        "shard_bytes_ratio": round(size / reference_size, 3),
        "reference_sizes": [
            f"{height}x{width}" for height, width in zip(reference.heights, reference.widths, strict=True)
        ],
    }
    emit("loader_worker_ms_per_rgb_and_flow_clip", worker, "ms", reference_worker, False, conditions)


if __name__ == "__main__":
    main()
