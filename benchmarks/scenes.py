"""CPU seconds to find the shared scenes among many videos, and the fraction of planted pairs that is found.

The reference is the matrix products of all pairs alone, extrapolated from one block: what no exact search can do
without. ``--videos 100000`` takes a few minutes.
"""

import argparse
import resource
import time

import numpy as np
from common import emit

from pipeline_lib.manifest.groups import SAME_SCENE, similar_pairs
from pipeline_lib.video.signatures import SIGNATURE

COSINE = 0.55
BLOCK_SIZE = 2048


def planted_scenes(num_videos: int) -> tuple[np.ndarray, np.ndarray]:
    """Return random int8 scenes, and the (M, 2) rows of the pairs whose cosine is about ``COSINE``."""
    generator = np.random.default_rng(0)
    scenes = generator.integers(-64, 65, (num_videos, *SIGNATURE["scene"].shape), np.int8)
    pairs = generator.permutation(num_videos)[: num_videos // 20 * 2].reshape(-1, 2)
    mixed = COSINE * scenes[pairs[:, 0]] + np.sqrt(1 - COSINE**2) * scenes[pairs[:, 1]]
    scenes[pairs[:, 1]] = np.rint(mixed)
    return scenes, pairs


def reference(scenes: np.ndarray) -> float:
    """Return the CPU seconds of the dot products of all pairs."""
    block = scenes[:BLOCK_SIZE].reshape(-1, scenes[0].size).astype(np.float32)
    other = block.copy()
    seconds = []
    for _ in range(5):
        start = time.process_time()
        block @ other.T
        seconds.append(time.process_time() - start)
    return min(seconds) * (len(scenes) / len(block)) ** 2 / 2


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--videos", type=int, default=20_000)
    options = parser.parse_args()
    scenes, planted = planted_scenes(options.videos)
    start = time.process_time()
    links = similar_pairs([scenes], SAME_SCENE)
    seconds = time.process_time() - start
    expected = set(map(frozenset, planted.tolist()))
    linked = set(map(frozenset, links.pairs.tolist()))
    emit(
        "shared_scenes",
        round(seconds, 1),
        "CPU s",
        round(reference(scenes), 1),
        higher_is_better=False,
        conditions={
            "reference": "the matrix products of all pairs",
            "videos": options.videos,
            "planted_pairs": len(expected),
            "recall": len(expected & linked) / len(expected),
            "other_pairs": len(linked - expected),
            "peak_memory_mib": round(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024),
        },
    )


if __name__ == "__main__":
    main()
