"""Optical flow metrics computed from a file of flow errors.

End-point error (EPE) is the mean Euclidean distance between flow vectors (D3D, section 3.2), here in pixels of the
stored frames. The paper gives no unit; docs/experiments.md explains why this one is the most likely.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.metrics.intervals import Difference, difference_of_videos
from pipeline_lib.tasks.files import common_ids, manifest_hash
from pipeline_lib.tasks.flow_probe.scores import FlowScores

EPE_METRICS = {"raw": "end_point_error", "unit": "end_point_error_unit", "zeros": "end_point_error_zeros"}
"""Prediction variant (see ``Sums``) → metric name."""


def errors_of_runs(paths: Sequence[Path], names: Iterable[str]) -> tuple[list[str], np.ndarray]:
    """Return the common videos (see ``common_ids``) and their EPE, float64 (num_runs, num_videos), in pixels."""
    runs = [FlowScores(path) for path in paths]
    ids = common_ids(runs, names)
    return ids, np.stack([run.of_videos("raw", ids) for run in runs])


def mean_error(runs: Sequence[Sequence[Path]]) -> tuple[float, float, float]:
    """Return the mean EPE and its 95% CI over runs and videos, in pixels. ``runs`` lists the files of each split."""
    per_split = []
    for paths in runs:
        _, errors = errors_of_runs(paths, map(str, paths))
        per_split.append(difference_of_videos(errors, np.zeros((1, errors.shape[1])), paired=False))
    error = Difference.of_splits(per_split)
    return error.mean, error.low, error.high


def compute_metrics(predictions: Path) -> dict[str, Any]:
    """Compute the contents of ``metrics.json`` for a file of flow errors."""
    scores = FlowScores(predictions)
    metrics = {metric: float(scores.of_videos(name).mean()) for name, metric in EPE_METRICS.items()}
    # A CI needs at least two videos.
    if len(scores.ids) > 1:
        _, low, high = mean_error([[predictions]])
        metrics |= {"end_point_error_interval_low": low, "end_point_error_interval_high": high}
    metrics |= {
        "end_point_error_mean_flow": float(scores.of_videos("mean").mean()),
        "moving_fraction": scores.mean("moving"),
    }
    # Without moving positions these metrics are undefined, not 0.
    if scores.of("moving").any():
        metrics |= {f"moving_{metric}": scores.mean(f"moving_{name}", "moving") for name, metric in EPE_METRICS.items()}
    if scores.of("true_positions").any():
        names = {**EPE_METRICS, "reference": "end_point_error_reference"}
        metrics |= {f"true_{metric}": scores.mean(f"true_{name}", "true_positions") for name, metric in names.items()}
    return {
        "manifest": manifest_hash(scores.record),
        "num_videos": len(scores.ids),
        "num_clips": int(scores.clips.sum()),
        "metrics": {name: round(value, 6) for name, value in metrics.items()},
        "provenance": dict(scores.record),
    }
