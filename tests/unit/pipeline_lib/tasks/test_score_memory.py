"""Test that logits are streamed, so that no step holds those of a whole dataset in memory."""

import tracemalloc
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import scipy.stats  # noqa: F401 (an import inside would count)

from pipeline_lib.report.results import SplitReplicates
from pipeline_lib.report.tasks.classification import PRESENTATION
from pipeline_lib.tasks.classification.metrics import ClassificationMetrics
from pipeline_lib.tasks.classification.predictions import combine
from pipeline_lib.tasks.classification.scores import LabeledVideo, ScoreFile, finish_scores
from pipeline_lib.tasks.files import PartialPredictions

NUM_VIDEOS, NUM_CLIPS, NUM_CLASSES = 600, 40, 400
FILE_BYTES = 4 * NUM_VIDEOS * NUM_CLIPS * NUM_CLASSES
CLASSES = [f"class {number}" for number in range(NUM_CLASSES)]
VIDEOS = [LabeledVideo(f"v{row:05d}", "validation", (CLASSES[row % NUM_CLASSES],)) for row in range(NUM_VIDEOS)]


def peak_of(work: Callable[[], object]) -> int:
    """Return the peak memory that ``work`` allocates, in bytes."""
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    work()
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak - before


def make(path: Path, seed: int, num_videos: int = NUM_VIDEOS) -> None:
    random = np.random.default_rng(seed)
    starts, crops = np.arange(NUM_CLIPS) * 8, np.zeros(NUM_CLIPS, np.int8)
    with PartialPredictions(path, "origin") as part:
        for video in VIDEOS[:num_videos]:
            if video.id not in part.done:
                part.add(video.id, starts, crops, random.standard_normal((NUM_CLIPS, NUM_CLASSES)).astype("f4"))
        if num_videos == NUM_VIDEOS:
            finish_scores(part, VIDEOS, CLASSES, {"inputs": {}})


@pytest.mark.slow
def test_memory_does_not_grow_with_the_clips(tmp_path: Path) -> None:
    first, second = tmp_path / "first.h5", tmp_path / "second.h5"
    assert FILE_BYTES > 38e6
    assert peak_of(lambda: make(first, 1)) < FILE_BYTES / 8
    # Kill the job before its last video, and resume it.
    make(second, 2, NUM_VIDEOS - 1)
    assert peak_of(lambda: make(second, 3)) < FILE_BYTES / 8
    assert peak_of(lambda: ClassificationMetrics(ScoreFile(first)).summary()) < FILE_BYTES / 4
    assert peak_of(lambda: combine({"a": first, "b": second}, tmp_path / "both.h5", {})) < FILE_BYTES / 4
    assert peak_of(lambda: PRESENTATION.difference(SplitReplicates([first], [second]), {})) < FILE_BYTES / 4
