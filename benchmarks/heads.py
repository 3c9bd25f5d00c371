"""Measure how the heads, fusion, intervals and report of `fit` grow with the number of videos.

    python benchmarks/heads.py [--videos 5000 20000] [--multi-label]

The features are synthetic, with eight kinds of the default model and their widths, and 400 classes. The reference is
the larger size's time if it grew linearly, so a ratio of 1 or more means at most linear growth. Generating the features
stands in for reading them. The default sizes take about 7 CPU minutes.
"""

import argparse
import resource
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from common import emit, log
from threadpoolctl import threadpool_limits

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests" / "helpers"))

from synthetic_features import SPEC, SyntheticFeatures, cross_validate

from flowdistill.fitting.clips import predictions_table, summarize
from flowdistill.fitting.report import clips_report
from flowdistill.runs.held_out import tabulate_predictions, write_clips
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import SUMMARY

NUM_CLASSES = 400
WIDTHS = {"motion": {"plain": 19_584, "mirrored": 19_584}, "appearance": {"global": 1280, "moving": 768}}


class StoredFeatures(SyntheticFeatures):
    """Synthetic features with images of the usual size, for the report."""

    def preview(self, *_: object) -> bytes:
        """Return as many bytes as a JPEG of eight frames has."""
        return bytes(22_000)

    thumbnail = preview


def measure(num_videos: int, multi_label: bool) -> dict[str, float]:
    """Cross-validate on synthetic features. Return the CPU seconds, the peak memory so far, and the metric."""
    rng = np.random.default_rng(0)
    present = np.zeros((num_videos, NUM_CLASSES), bool)
    for _ in range(3 if multi_label else 1):
        present[np.arange(num_videos), rng.integers(NUM_CLASSES, size=num_videos)] = True
    kinds = {}
    for encoder, widths in WIDTHS.items():
        for kind, width in widths.items():
            kinds[f"{encoder}.{kind}"] = kinds[f"{encoder}_zoom.{kind}"] = (width, 0.6 * width**0.25)

    start = time.process_time()
    features = StoredFeatures(present, kinds)
    validation = cross_validate(present, features)
    heads_seconds = time.process_time() - start
    results = summarize(validation)
    fusion_seconds = time.process_time() - start - heads_seconds
    predictions = predictions_table(validation)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        split = {"check": "split", "level": "info", "found": "", "num_videos": num_videos, "done": ""}
        write_checked_json(folder / SUMMARY, {"digest": "", "classes": results.classes, "findings": [split]})
        page = clips_report(results, predictions, features, SPEC.model_copy(update={"manifest": folder}))
        write_bytes(folder / "report.html", page.encode())
        write_clips(folder / "held_out.csv", tabulate_predictions(predictions, results.classes))
    return {
        "cpu_seconds": round(time.process_time() - start),
        "heads_cpu_seconds": round(heads_seconds),
        "fusion_and_intervals_cpu_seconds": round(fusion_seconds),
        "report_megabytes": round(len(page) / 1e6, 1),
        "peak_gib": round(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20, 2),
        results.metric: round(results.models[results.final][results.metric], 3),
    }


def main() -> None:
    """Measure two sizes, and print one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--videos", type=int, nargs=2, default=[5000, 20_000])
    parser.add_argument("--multi-label", action="store_true")
    arguments = parser.parse_args()
    small, large = sorted(arguments.videos)
    results = {}
    with threadpool_limits(1):
        for num_videos in (small, large):
            results[num_videos] = measure(num_videos, arguments.multi_label)
            log(f"{num_videos} videos: {results[num_videos]}")
    seconds = results[large]["cpu_seconds"]
    extrapolated = {}
    for key in ("cpu_seconds", "peak_gib"):
        per_video = (results[large][key] - results[small][key]) / (large - small)
        extrapolated[key] = round(results[large][key] + per_video * (100_000 - large), 1)
    conditions = results | {"multi_label": arguments.multi_label, "extrapolated_to_100000": extrapolated}
    linear = results[small]["cpu_seconds"] * large / small
    emit("heads", seconds, "CPU s", linear, higher_is_better=False, conditions=conditions)


if __name__ == "__main__":
    main()
