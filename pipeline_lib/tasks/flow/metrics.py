"""Figures of one evaluation of flow, computed from its file of errors.

The end-point error is the mean distance of two flow vectors (D3D, section 3.2), here in pixels of the stored frames.
The paper prints no unit; docs/probes.md says why it is most likely this one.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.errors import UserError
from pipeline_lib.tasks.differences import Difference, ResampledGroups, difference_of_videos
from pipeline_lib.tasks.files import judged_manifest
from pipeline_lib.tasks.flow.scores import FlowScores, common_ids

READINGS = {"raw": "end_point_error", "unit": "end_point_error_unit", "zeros": "end_point_error_zeros"}
"""How a prediction is read → its figure."""


def errors_of_runs(runs: Sequence[FlowScores], ids: Sequence[str]) -> np.ndarray:
    """The mean error of each video in each run, float64 (num_runs, num_videos), pixels."""
    return np.stack([one.of_videos("raw", ids) for one in runs])


def mean_error(runs: Sequence[Sequence[Path]]) -> tuple[float, float, float]:
    """The end-point error of an experiment, and its 95 % interval over runs and videos, pixels.

    Args:
        runs: the files of each split.
    """
    found = []
    for paths in runs:
        scores = [FlowScores(path) for path in paths]
        errors = errors_of_runs(scores, common_ids(scores))
        found.append(difference_of_videos(errors, np.zeros((1, errors.shape[1])), paired=False))
    error = Difference.of_splits(found)
    return error.mean, error.low, error.high


def error_difference(
    first: Sequence[Path], second: Sequence[Path], paired: bool, groups: Mapping[str, str] | None = None
) -> Difference:
    """The end-point error of the first minus that of the second on common videos, each the mean over its runs, pixels.

    ``groups``: id → group; the videos of a group are drawn together.

    Raises:
        UserError: the files are of different manifests, or have no video in common.
    """
    both = [FlowScores(path) for path in (*first, *second)]
    ids = common_ids(both)
    errors = errors_of_runs(both, ids)
    return difference_of_videos(errors[: len(first)], errors[len(first) :], paired, ResampledGroups.of(ids, groups))


def figures(predictions: Path) -> dict[str, Any]:
    """The content of ``metrics.json`` for a file of errors.

    Raises:
        UserError: the file cannot be read, or holds no video.
    """
    scores = FlowScores(predictions)
    if not scores.ids:
        raise UserError("a file of flow errors without videos has no figures: no video of the subset was usable.")
    found = {figure: float(scores.of_videos(name).mean()) for name, figure in READINGS.items()}
    # A single video says nothing of others.
    if len(scores.ids) > 1:
        _, low, high = mean_error([[predictions]])
        found |= {"end_point_error_interval_low": low, "end_point_error_interval_high": high}
    found |= {
        "end_point_error_mean_flow": float(scores.of_videos("mean").mean()),
        "moving_fraction": scores.mean("moving"),
    }
    # Where nothing moves there is no error, which is not an error of 0.
    if scores.of("moving").any():
        found |= {f"moving_{figure}": scores.mean(f"moving_{name}", "moving") for name, figure in READINGS.items()}
    if scores.of("true_positions").any():
        names = {**READINGS, "reference": "end_point_error_reference"}
        found |= {f"true_{figure}": scores.mean(f"true_{name}", "true_positions") for name, figure in names.items()}
    return {
        "manifest": judged_manifest(scores.record),
        "num_videos": len(scores.ids),
        "num_clips": int(scores.clips.sum()),
        "metrics": {name: round(value, 6) for name, value in found.items()},
        "provenance": dict(scores.record),
    }
