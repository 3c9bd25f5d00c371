"""Optical flow metrics computed from a file of flow errors.

End-point error (EPE) is the mean Euclidean distance between flow vectors (D3D, section 3.2), here in pixels of the
stored frames. The paper gives no unit; docs/experiments.md explains why this one is the most likely.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.metrics.intervals import Difference, difference_of_videos
from pipeline_lib.tasks.files import common_ids
from pipeline_lib.tasks.flow_probe.scores import FlowScores

EPE_METRICS = {"raw": "end_point_error", "unit": "end_point_error_unit", "zeros": "end_point_error_zeros"}
"""Prediction variant (see ``Sums``) → metric name."""


def errors_of_replicates(paths: Sequence[Path], names: Iterable[str]) -> tuple[list[str], np.ndarray]:
    """Return the common videos (see ``common_ids``) and their EPE, float64 (num_replicates, num_videos), in pixels."""
    replicates = [FlowScores(path) for path in paths]
    ids = common_ids(replicates, names)
    return ids, np.stack([replicate.means["raw"].loc[ids].to_numpy() for replicate in replicates])


def mean_error(replicates: Sequence[Sequence[Path]]) -> tuple[float, float, float]:
    """Return the mean EPE and its 95% CI over replicates and videos, in pixels, given the files of each split."""
    per_split = []
    for paths in replicates:
        _, errors = errors_of_replicates(paths, map(str, paths))
        per_split.append(difference_of_videos(errors, np.zeros((1, errors.shape[1])), paired=False))
    error = Difference.of_splits(per_split)
    return error.mean, max(0.0, error.low), error.high


def compute_metrics(predictions: Path) -> dict[str, Any]:
    """Compute the contents of ``metrics.json`` for a file of flow errors."""
    scores = FlowScores(predictions)
    means = scores.means.mean()
    totals = scores.sums.sum()
    metrics = {"end_point_error_mean_flow": means["mean"], "moving_fraction": totals["moving"] / totals["positions"]}
    for name, metric in EPE_METRICS.items():
        metrics[metric] = means[name]
        # Without moving positions these metrics are undefined, not 0.
        if totals["moving"]:
            metrics[f"moving_{metric}"] = totals[f"moving_{name}"] / totals["moving"]
    # A CI needs at least two videos.
    if len(scores.ids) > 1:
        _, metrics["end_point_error_interval_low"], metrics["end_point_error_interval_high"] = mean_error(
            [[predictions]]
        )
    return scores.summary(metrics) | {"num_clips": int(scores.clips.sum())}
