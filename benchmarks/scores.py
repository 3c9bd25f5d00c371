"""Peak memory of work on scores, above that of the imports, at the size of Sports-1M's validation.

Score files of two sizes are written, evaluated, combined and compared (as reports do), each in a process of its own.
Memory must not grow with the clips, only with the videos, so the peak at 226,000 videos follows from the difference
between the two sizes.
"""

import argparse
import json
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
from common import emit, log

from pipeline_lib.report.results import SplitReplicates, load_presentation
from pipeline_lib.tasks.classification.metrics import compute_metrics
from pipeline_lib.tasks.classification.predictions import combine
from pipeline_lib.tasks.classification.scores import LabeledVideo, finish_scores
from pipeline_lib.tasks.files import PartialPredictions

VIDEOS, CLASSES = 226_000, 487
WORKS = ("write", "evaluate", "combine", "compare")


def write(path: Path, num_videos: int, num_clips: int) -> None:
    classes = [f"class {label:03d}" for label in range(CLASSES)]
    random = np.random.default_rng(0)
    starts, crops = np.arange(num_clips) * 8, np.zeros(num_clips, np.int8)
    logits = random.standard_normal((num_clips + 64, CLASSES)).astype("f4")
    with PartialPredictions(path, "origin") as part:
        for row in range(num_videos):
            part.add(f"v{row:07d}", starts, crops, logits[row % 64 : row % 64 + num_clips])
        videos = [LabeledVideo(f"v{row:07d}", "validation", (classes[row % CLASSES],)) for row in range(num_videos)]
        finish_scores(part, videos, classes, {"inputs": {}})
        part.remove()


def work(name: str, folder: Path, num_videos: int, num_clips: int) -> None:
    """Do it, and print the peak above what the process had before, in MB."""
    import scipy.stats  # noqa: F401 (an import inside would count)
    import sklearn.metrics  # noqa: F401

    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    path = folder / f"{num_videos}.h5"
    if name == "write":
        write(path, num_videos, num_clips)
    elif name == "evaluate":
        compute_metrics(path)
    elif name == "combine":
        combine({"first": path, "second": path}, folder / f"both-{num_videos}.h5", {})
    else:
        presentation = load_presentation("classification")
        split = SplitReplicates([path], [folder / f"both-{num_videos}.h5"])
        presentation.difference(split, {})
        presentation.class_differences(split)
    print((resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--videos", type=int, nargs=2, default=(4_000, 20_000), help="the two sizes")
    parser.add_argument("--clips", type=int, default=10, help="of each video")
    parser.add_argument("--work", help="for a process of the benchmark")
    options = parser.parse_args()
    if options.work:
        name, place, num_videos, num_clips = json.loads(options.work)
        work(name, Path(place), num_videos, num_clips)
        return
    expected = {}
    with tempfile.TemporaryDirectory() as folder:
        for name in WORKS:
            peaks = []
            for num_videos in options.videos:
                told = json.dumps([name, folder, num_videos, options.clips])
                command = [sys.executable, __file__, "--work", told]
                done = subprocess.run(command, check=True, capture_output=True, text=True)
                peaks.append(float(done.stdout.splitlines()[-1]))
            few, many = options.videos
            slope = max(0.0, (peaks[1] - peaks[0]) / (many - few))
            expected[name] = round((peaks[1] + slope * (VIDEOS - many)) / 1024, 2)
            log(f"{name}: {peaks[0]:.0f} and {peaks[1]:.0f} MB at {few:,} and {many:,} videos")
    emit(
        "scores_peak_gibibytes_at_sports1m",
        max(expected.values()),
        "GiB",
        None,
        higher_is_better=False,
        conditions={"videos": VIDEOS, "classes": CLASSES, "measured_at": options.videos, "by_work": expected},
    )


if __name__ == "__main__":
    main()
