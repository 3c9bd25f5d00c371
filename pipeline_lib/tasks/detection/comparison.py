"""Comparison of detectors on the same videos: difference in frame-mAP and in per-class AP."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from pipeline_lib.tasks.detection.average_precision import mean_average_precision
from pipeline_lib.tasks.detection.metrics import Evaluation
from pipeline_lib.tasks.differences import Difference, ResampledGroups
from pipeline_lib.tasks.files import manifest_hash
from pipeline_lib.tasks.plotting import COLORS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import Result, TaskResults, runs_by_split
from pipeline_lib.utils.errors import UserError

NUM_BOOTSTRAP = 200
"""Fewer bootstrap resamples than for accuracy, because each one recomputes AP over all detections."""


class Compared(NamedTuple):
    """An evaluation and, per keyframe, the index of its video among the compared videos (−1 if excluded)."""

    evaluation: Evaluation
    place: np.ndarray

    def weights(self, counts: np.ndarray) -> np.ndarray:
        """Expand per-video bootstrap counts to per-keyframe weights."""
        weights: np.ndarray = np.append(counts, 0)[self.place]
        return weights


def _compared(paths: Sequence[Path], names: tuple[str, str]) -> tuple[list[Compared], list[str]]:
    """Load the evaluations and their common video ids. Raise ``UserError`` if they are not comparable."""
    evaluations = [Evaluation.of(path) for path in paths]
    pair, first = f"{names[0]} and {names[1]}", evaluations[0]
    for other in evaluations[1:]:
        if manifest_hash(other.file.record) != manifest_hash(first.file.record):
            raise UserError(f"{pair} were evaluated on different manifests: evaluate them again.")
        if other.names != first.names:
            raise UserError(f"{pair} are evaluated on different classes.")
        rules = [run.protocol.evaluator for run in (first, other)]
        if rules[0] != rules[1]:
            raise UserError(
                f"{pair} use different evaluators, `{rules[0]}` and `{rules[1]}`, which alone can change frame-mAP by "
                "several points: use one protocol."
            )
    times = [{video.id: video.times.tolist() for video in run.file.videos} for run in evaluations]
    common = sorted(set.intersection(*map(set, times)))
    if not common:
        raise UserError(f"{pair} have no video in common.")
    if any(run_times[id] != times[0][id] for run_times in times for id in common):
        raise UserError(f"{pair} are evaluated on different keyframes: use one protocol.")
    id_to_index = {id: index for index, id in enumerate(common)}
    indices = [np.array([id_to_index.get(video.id, -1) for video in run.file.videos]) for run in evaluations]
    compared = [Compared(run, index[run.video_of_keyframe]) for run, index in zip(evaluations, indices, strict=True)]
    return compared, common


def _resample(random: np.random.Generator, count: int) -> np.ndarray:
    """Return the multiplicity of each item in one bootstrap resample."""
    return np.bincount(random.integers(count, size=count), minlength=count)


def difference(
    first: Sequence[Path],
    second: Sequence[Path],
    names: tuple[str, str],
    paired: bool,
    groups: Mapping[str, str] | None = None,
    num_draws: int = NUM_BOOTSTRAP,
) -> Difference:
    """Compute the frame-mAP difference (first − second) on the common videos, averaged over runs, with a 95% CI.

    mAP is not a mean over videos, so it is recomputed for every bootstrap resample of the videos.

    Args:
        first: detection files of one experiment, one per run.
        second: detection files of the other experiment.
        names: experiment names, for error messages.
        paired: whether run k of both experiments has the same seed.
        groups: video id → group. Videos in a group are resampled together.
        num_draws: number of bootstrap resamples.
    """
    compared, ids = _compared([*first, *second], names)
    resampled = ResampledGroups.of(ids, groups)
    matches = [run.evaluation.match() for run in compared]
    rng = np.random.default_rng(0)

    def means(counts: np.ndarray) -> np.ndarray:
        pairs = zip(matches, compared, strict=True)
        return np.array([mean_average_precision(match.average_precisions(run.weights(counts))) for match, run in pairs])

    maps = np.stack([means(_resample(rng, len(resampled.names))[resampled.of_videos]) for _ in range(num_draws)])
    draws = maps[:, : len(first)].mean(axis=1) - maps[:, len(first) :].mean(axis=1)
    runs = means(np.ones(len(ids), np.int64))
    return Difference.of_runs(runs[: len(first)], runs[len(first) :], draws, len(ids), paired, resampled)


@dataclass(frozen=True)
class ClassDifference:
    """AP of one class in two experiments, in [0, 1], and its number of ground-truth boxes."""

    name: str
    num_boxes: int
    first: float
    second: float

    @property
    def difference(self) -> float:
        """AP of the first minus that of the second."""
        return self.first - self.second


def class_differences(
    first: Sequence[Path], second: Sequence[Path], names: tuple[str, str] = ("the first", "the second")
) -> list[ClassDifference]:
    """Compare per-class AP, averaged over runs, sorted from largest gain to largest loss.

    Classes without ground truth in the common videos are omitted. Errors are as in ``difference``.
    """
    compared, ids = _compared([*first, *second], names)
    weights = [run.weights(np.ones(len(ids), np.int64)) for run in compared]
    aps = np.array(
        [run.evaluation.match().average_precisions(weight) for run, weight in zip(compared, weights, strict=True)]
    )
    first_aps, second_aps = aps[: len(first)].mean(axis=0), aps[len(first) :].mean(axis=0)
    reference = compared[0].evaluation
    counts = np.bincount(
        reference.truth.label[weights[0][reference.truth.keyframe] > 0], minlength=len(reference.names)
    )
    rows = zip(reference.names, counts.tolist(), first_aps.tolist(), second_aps.tolist(), strict=True)
    differences = [ClassDifference(*row) for row in rows if row[1]]
    return sorted(differences, key=lambda row: (-row.difference, row.name))


MAX_BARS = 30


def _differences(first: Result, second: Result) -> list[ClassDifference]:
    """Compare per-class AP, averaged over the common splits. Empty if the results are not comparable."""
    by_class: dict[str, list[ClassDifference]] = {}
    for runs in runs_by_split(first, second):
        first_paths, second_paths = ([run.predictions for run in group] for group in runs)
        try:
            for row in class_differences(first_paths, second_paths, (first.name, second.name)):
                by_class.setdefault(row.name, []).append(row)
        except UserError:
            # The differences table reports the reason.
            return []
    rows = [
        ClassDifference(
            name,
            sum(row.num_boxes for row in group),
            fmean(row.first for row in group),
            fmean(row.second for row in group),
        )
        for name, group in by_class.items()
    ]
    return sorted(rows, key=lambda row: (-row.difference, row.name))


def action_differences(shown: TaskResults) -> Sequence[RenderedPlot]:
    """Plot per-class AP differences as bars, limited to the largest gains and losses."""
    plots = []
    for first, second in shown.pairs:
        rows = _differences(first, second)
        if not any(row.difference for row in rows):
            continue
        half = MAX_BARS // 2
        rows = rows if len(rows) <= MAX_BARS else rows[:half] + rows[-half:]
        values = [100 * row.difference for row in rows]
        with mpl.rc_context(STYLE):
            figure = Figure(figsize=(7.8, 0.8 + 0.27 * len(rows)), layout="constrained")
            axes = figure.subplots()
            axes.grid(axis="x")
            axes.set_axisbelow(True)
            axes.barh(range(len(rows)), values, color=[COLORS[2] if value > 0 else COLORS[5] for value in values])
            axes.set_yticks(range(len(rows)), [f"{row.name} ({row.num_boxes})" for row in rows])
            axes.set_ylim(len(rows) - 0.5, -0.5)
            axes.tick_params(axis="y", length=0)
            axes.set_xlabel("difference in average precision, points")
        label = f"{first.name} − {second.name}"
        caption = f"{label}, average precision per class (number of boxes in parentheses)."
        plots.append(RenderedPlot(figure, f"Average precision per class: {label}", caption))
    return plots


PLOTS = (Plot("action-differences", "actions", "two detectors evaluated on the same keyframes", action_differences),)
