"""CPU time that a dataloader worker spends on one D3D clip (RGB and flow, 64 × 224²).

Ours reads square 256 × 256 shards and decodes into reusable shared memory. The reference reads the same clips from
shards with a short side of 256, resizes them, and lets torch's DataLoader copy each batch to shared memory. Both run
in a real worker, in alternating rounds. The main process copies each batch once, as pinning does; its time is reported
separately.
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

from flowdistill.frames.in_memory import decode_file
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.columns import Column
from pipeline_lib.loading.dataset import Batch, ClipReader, TrainingClips, clip_loader
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.in_memory import JpegFlow
from pipeline_lib.utils.platforms import keep_freed_memory
from pipeline_lib.video.shards import Shard, ShardPart

MEDIA = Path(os.environ.get("PIPELINE_MEDIA", Path(__file__).resolve().parents[2] / "shared" / "media"))
SAMPLING = SamplingConfig(num_frames=64, resize=(256, 256), crop=224)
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
            video = decode_file(path, frame_format, 1)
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
        return clip_loader(clips, samples, num_workers=1)
    loader = DataLoader(clips, batch_sampler=samples, num_workers=1, collate_fn=dict)
    return ({name: tensor.clone() for name, tensor in batch.items()} for batch in loader)


def milliseconds_per_clip(index: ClipIndex, num_batches: int, stock: bool) -> tuple[float, float]:
    """Return the CPU time of the worker and of the main process."""
    loader = batches(index, WARMUP_BATCHES + num_batches, stock)
    clocks = np.array([(float(batch["clock"]), time.process_time()) for batch in loader])
    worker, main = 1000 * (clocks[-1] - clocks[WARMUP_BATCHES - 1]) / (num_batches * BATCH_SIZE)
    return float(worker), float(main)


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
        rounds = []
        for _ in range(options.rounds):
            timed = (milliseconds_per_clip(index, options.batches, index is reference) for index in (ours, reference))
            rounds.append([round(value, 1) for pair in timed for value in pair])
            log("ms per clip (worker, main): {}, {}; reference {}, {}".format(*rounds[-1]))
    worker, receiver, reference_worker, reference_receiver = map(statistics.median, zip(*rounds, strict=True))
    conditions = {
        "main_process_ms": {"ours": receiver, "reference": reference_receiver},
        "shard_bytes_ratio": round(size / reference_size, 3),
        "reference_sizes": [
            f"{height}x{width}" for height, width in zip(reference.heights, reference.widths, strict=True)
        ],
    }
    emit("loader_worker_ms_per_rgb_and_flow_clip", worker, "ms", reference_worker, False, conditions)


if __name__ == "__main__":
    main()
