"""Private memory of a decoding process of the loader at ten million videos, above that at a hundred.

The index is synthetic: rows as an index of real shards has them. Each process draws clips from all over the first
epoch, as a training's does; what it has then written for itself alone is what another process costs.
"""

import argparse
import multiprocessing
import os
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from common import emit, log

from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.columns import Column
from pipeline_lib.loading.dataset import ClipReader, TrainingClips
from pipeline_lib.loading.index import ClipIndex

NUM_SHARDS, DIGITS, DRAWN = 1024, 11, 20_000


def synthetic(num_videos: int) -> ClipIndex:
    rows = np.arange(num_videos, dtype=np.int64)
    paths = tuple(Path(f"/frames/{shard:04d}.h5") for shard in range(NUM_SHARDS))
    return ClipIndex(
        classes=tuple(f"class {label}" for label in range(400)),
        ids=Column(pc.utf8_lpad(pa.array(rows).cast(pa.string()), DIGITS, "0")),
        labels=Column(pa.ListArray.from_arrays(np.arange(num_videos + 1), rows % 400)),
        shards=(rows % NUM_SHARDS).astype(np.int32),
        frames_first=rows * 250,
        motion_first=rows * 250,
        video_frames=np.full(num_videos, 250, dtype=np.int64),
        heights=np.full(num_videos, 256, dtype=np.int32),
        widths=np.full(num_videos, 340, dtype=np.int32),
        fps=np.full(num_videos, 25.0),
        frames_paths=paths,
        motion_paths=paths,
        motion_bound=20.0,
        digest="",
    )


def _private(clips: TrainingClips, worker: int, told: "multiprocessing.Queue[float]") -> None:
    for sample in range(worker, len(clips.reader.index), max(1, len(clips.reader.index) // DRAWN)):
        clips.request(sample)
    # The kernel counts pages of a file that are not on the disk yet as those of the only process that maps it.
    os.sync()
    lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
    told.put(sum(int(line.split()[1]) for line in lines if line.startswith("Private_Dirty")) / 1024)


def private_megabytes(num_videos: int, method: str) -> float:
    """Of the hungrier of two processes that start one after the other."""
    sampling = SamplingConfig(num_frames=64, crop=224, short_side=(256, 256))
    clips = TrainingClips(ClipReader(synthetic(num_videos), ("rgb", "flow")), sampling, 0, True)
    context = multiprocessing.get_context(method)
    queue, sizes = context.Queue(), []
    for worker in range(2):
        process = context.Process(target=_private, args=(clips, worker, queue))
        process.start()
        sizes.append(queue.get())
        process.join()
    return max(sizes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--videos", type=int, default=10_000_000)
    options = parser.parse_args()
    more = {}
    for method in ("fork", "forkserver"):
        few, many = (private_megabytes(count, method) for count in (100, options.videos))
        more[method] = round(many - few, 1)
        log(f"{method}: {few:.1f} MB private at 100 videos, {many:.1f} MB at {options.videos:,}")
    emit(
        "loader_private_megabytes_per_worker",
        max(more.values()),
        "MB",
        None,
        higher_is_better=False,
        conditions={"videos": options.videos, "clips_drawn": DRAWN, "by_start_method": more},
    )


if __name__ == "__main__":
    main()
