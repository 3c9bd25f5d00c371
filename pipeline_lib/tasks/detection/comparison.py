"""Compares detectors that judged the same videos: the difference of their mean average precisions, per class too."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from pipeline_lib.detection.average_precision import mean_average_precision
from pipeline_lib.errors import UserError
from pipeline_lib.tasks.detection.metrics import Evaluation
from pipeline_lib.tasks.differences import Difference, ResampledGroups
from pipeline_lib.tasks.files import judged_manifest

NUM_DRAWS = 200
"""Each draw ranks all detections anew, so that there are fewer than for accuracies."""


class Compared(NamedTuple):
    """An evaluation, and of each of its keyframes the video's number among those that are compared; −1 of others."""

    evaluation: Evaluation
    place: np.ndarray

    def weights(self, counts: np.ndarray) -> np.ndarray:
        """How often each keyframe counts, if the compared videos count so often."""
        found: np.ndarray = np.append(counts, 0)[self.place]
        return found


def _compared(paths: Sequence[Path], names: tuple[str, str]) -> tuple[list[Compared], list[str]]:
    """The evaluations of some files, and the videos that all have: one stage may have rejected what another could use.

    Raises:
        UserError: they are of different manifests, have no video in common, judge other keyframes or classes, or are
            judged by different rules.
    """
    found = [Evaluation.of(path) for path in paths]
    both, first = f"{names[0]} and {names[1]}", found[0]
    for other in found[1:]:
        if judged_manifest(other.file.record) != judged_manifest(first.file.record):
            raise UserError(f"{both} were evaluated on different manifests: evaluate them again.")
        if other.names != first.names:
            raise UserError(f"{both} judge different classes.")
        rules = [one.protocol.evaluator for one in (first, other)]
        if rules[0] != rules[1]:
            raise UserError(
                f"{both} are judged by the rules of different evaluators, `{rules[0]}` and `{rules[1]}`, which alone "
                "move a frame-mAP by points: use one protocol."
            )
    times = [{video.id: video.times.tolist() for video in one.file.videos} for one in found]
    common = sorted(set.intersection(*map(set, times)))
    if not common:
        raise UserError(f"{both} have no video in common.")
    if any(own[id] != times[0][id] for own in times for id in common):
        raise UserError(f"{both} judge different keyframes: use one protocol.")
    number = {id: place for place, id in enumerate(common)}
    places = [np.array([number.get(video.id, -1) for video in one.file.videos]) for one in found]
    compared = [Compared(one, place[one.video_of_keyframe]) for one, place in zip(found, places, strict=True)]
    return compared, common


def _drawn(random: np.random.Generator, count: int) -> np.ndarray:
    """How often each of some things is drawn, with replacement, as often as there are things."""
    return np.bincount(random.integers(count, size=count), minlength=count)


def difference(
    first: Sequence[Path],
    second: Sequence[Path],
    names: tuple[str, str],
    paired: bool,
    groups: Mapping[str, str] | None = None,
    num_draws: int = NUM_DRAWS,
) -> Difference:
    """Frame-mAP of the first minus that of the second on the videos that all have, with a 95 % interval.

    Each is the mean over its runs.

    In each draw videos are drawn with replacement. A mean average precision is no mean over videos, so that it is
    computed anew.

    Args:
        first: files of one experiment, one per run.
        second: those of the other.
        names: of the experiments, for messages.
        paired: run k of both has the same seed.
        groups: id → group; the videos of a group are drawn together.
        num_draws: of the bootstrap.

    Raises:
        UserError: the files cannot be compared (``_compared``).
    """
    compared, ids = _compared([*first, *second], names)
    resampled = ResampledGroups.of(ids, groups)
    judged = [one.evaluation.judged() for one in compared]
    random = np.random.default_rng(0)

    def means(counts: np.ndarray) -> np.ndarray:
        both = zip(judged, compared, strict=True)
        return np.array([mean_average_precision(own.average_precisions(one.weights(counts))) for own, one in both])

    drawn = np.stack([means(_drawn(random, len(resampled.names))[resampled.of_videos]) for _ in range(num_draws)])
    draws = drawn[:, : len(first)].mean(axis=1) - drawn[:, len(first) :].mean(axis=1)
    runs = means(np.ones(len(ids), np.int64))
    return Difference.of_runs(runs[: len(first)], runs[len(first) :], draws, len(ids), paired, resampled)


@dataclass(frozen=True)
class ClassDifference:
    """Average precisions of a class in two experiments, in [0, 1], and the number of its boxes."""

    name: str
    num_boxes: int
    first: float
    second: float

    @property
    def difference(self) -> float:
        """That of the first minus that of the second."""
        return self.first - self.second


def class_differences(
    first: Sequence[Path], second: Sequence[Path], names: tuple[str, str] = ("the first", "the second")
) -> list[ClassDifference]:
    """The classes that have truth in the videos that all have, from the largest gain to the largest loss.

    Average precisions are means over the runs.

    Raises:
        UserError: the files cannot be compared (``_compared``).
    """
    compared, ids = _compared([*first, *second], names)
    weights = [one.weights(np.ones(len(ids), np.int64)) for one in compared]
    values = np.array(
        [one.evaluation.judged().average_precisions(own) for one, own in zip(compared, weights, strict=True)]
    )
    ours, theirs = values[: len(first)].mean(axis=0), values[len(first) :].mean(axis=0)
    shown = compared[0].evaluation
    counts = np.bincount(shown.truth.label[weights[0][shown.truth.keyframe] > 0], minlength=len(shown.names))
    rows = zip(shown.names, counts.tolist(), ours.tolist(), theirs.tolist(), strict=True)
    found = [ClassDifference(*row) for row in rows if row[1]]
    return sorted(found, key=lambda row: (-row.difference, row.name))
