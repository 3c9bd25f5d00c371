"""Export and ensembling of score files.

An ensemble averages softmax scores (D3D, section 5.3) or logits. Its output is a score file whose logits give the
ensemble's scores under softmax. If all members were evaluated on the same clips, the clips are kept and Clip@1 is
defined. Otherwise (e.g. different clip lengths) there is one row per video, with start −1. Videos missing from any
member are dropped.
"""

import csv
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple, TextIO

import numpy as np
from scipy.special import log_softmax, softmax

from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.config.experiments import Averaged
from pipeline_lib.tasks.classification.scores import ClipScores, ScoreFile, same_clips, write_scores
from pipeline_lib.tasks.files import ExportOptions, common_ids
from pipeline_lib.utils.errors import UserError

_WEIGHT_PENALTY = 2.0
"""The pull toward equal weights. It is about as strong as the evidence of ten videos."""


def _log_mean_exp(values: np.ndarray, weights: Sequence[float] | None = None) -> np.ndarray:
    """Average probabilities over the first axis in log space, so that they do not underflow."""
    peak = values.max(axis=0)
    mean: np.ndarray = peak + np.log(np.average(np.exp(values - peak), axis=0, weights=weights))
    return mean


class Activation(NamedTuple):
    """How logits of shape (…, num_classes) become probabilities.

    Attributes:
        probabilities: Converts logits to probabilities.
        normalize: Removes any offset from the logits that does not affect the probabilities.
        mean: Maps normalized logits to the logits of their mean probability over the first axis. A second argument
            gives the weights.
    """

    probabilities: Callable[[np.ndarray], np.ndarray]
    normalize: Callable[[np.ndarray], np.ndarray]
    mean: Callable[..., np.ndarray]


SOFTMAX = Activation(partial(softmax, axis=-1), partial(log_softmax, axis=-1), _log_mean_exp)


def _whole_video(activation: Activation, clips: ClipScores) -> ClipScores:
    """Average the clips of a video into one row."""
    logits = activation.mean(activation.normalize(clips.logits.astype(np.float64)))
    return ClipScores(np.array([-1]), np.array([0]), logits[None])


def fit_weights(files: Mapping[str, Path], activation: Activation = SOFTMAX) -> list[float]:
    """Fit the weights of an ensemble's members by minimizing the Brier score of their mean probabilities.

    This is stacking with non-negative weights that sum to 1 (Breiman, "Stacked regressions", 1996).

    Args:
        files: The score file of each member, by name, for videos that are used neither for training nor for testing.
        activation: The members' output activation.
    """
    from scipy.optimize import minimize

    first, *_ = members = [ScoreFile(path) for path in files.values()]
    ids = common_ids(members, files)
    targets = np.array([np.isin(first.classes, first.videos[row].labels) for row in first.rows(ids)])
    errors = []
    for member in members:
        order = [member.classes.index(name) for name in first.classes]
        probabilities = [activation.probabilities(clips.logits).mean(axis=0)[order] for clips in member.clips(ids)]
        errors.append((np.array(probabilities, np.float64) - targets).ravel())

    # Since the weights sum to 1, a ridge penalty pulls them toward each other.
    gram = np.inner(errors, errors) + _WEIGHT_PENALTY * np.eye(len(members))
    solution = minimize(
        lambda weights: weights @ gram @ weights / gram.trace(),
        np.full(len(members), 1 / len(members)),
        bounds=[(0, 1)] * len(members),
        constraints={"type": "eq", "fun": lambda weights: weights.sum() - 1},
        tol=1e-9,
    )
    # Inference skips a member whose weight is exactly 0.
    rounded = solution.x.round(2)
    return [float(weight) for weight in rounded / rounded.sum()]


def combine(
    files: Mapping[str, Path],
    output: Path,
    record: Record,
    average: Averaged = "scores",
    activation: Activation = SOFTMAX,
    weights: Sequence[float] | None = None,
) -> None:
    """Average the score files of an ensemble: per clip if all have the same clips, otherwise per video.

    Args:
        files: The score file of each member, by name. A file listed under two names counts twice.
        output: The score file to write.
        record: The provenance to embed.
        average: Whether to average probabilities (``scores``) or ``logits``.
        activation: The members' output activation.
        weights: The weight of each member. By default, they are equal.
    """
    first, *others = members = [ScoreFile(path) for path in files.values()]
    ids = common_ids(members, files)
    for other in others:
        different = set(first.classes) ^ set(other.classes)
        if different:
            raise UserError(
                f"the ensemble's members {' and '.join(files)} have different classes, for example {min(different)!r}."
            )

    # Reorder each member's columns to match the first member's classes.
    orders = [np.fromiter(map(member.classes.index, first.classes), int) for member in members]
    rows = first.rows(ids)
    counts = first.counts[rows]
    streams = [member.clips(ids) for member in members]
    if not all(same_clips(first, other, ids) for other in others):
        counts = np.ones_like(counts)
        streams = [map(partial(_whole_video, activation), stream) for stream in streams]

    def average_video(*by_member: ClipScores) -> ClipScores:
        logits = np.stack(
            [
                activation.normalize(clips.logits.astype(np.float64))[:, order]
                for clips, order in zip(by_member, orders, strict=True)
            ]
        )
        mean = np.average(logits, axis=0, weights=weights) if average == "logits" else activation.mean(logits, weights)
        return by_member[0]._replace(logits=mean.astype(np.float32))

    videos = [first.videos[row] for row in rows]
    write_scores(output, videos, first.classes, counts, map(average_video, *streams), record)


def _top_classes(predictions: Path, top: int, activation: Activation = SOFTMAX) -> Iterator[tuple[str, int, str, str]]:
    """Yield (id, rank, class, probability) for the ``top`` classes of each video. Ties are broken by class index."""
    scores = ScoreFile(predictions)
    for id, clips in zip(scores.ids, scores.clips(scores.ids), strict=True):
        probabilities = activation.probabilities(clips.logits.astype(np.float64)).mean(axis=0)
        for rank, label in enumerate(np.argsort(-probabilities, kind="stable")[:top], 1):
            yield id, rank, scores.classes[label], f"{probabilities[label]:.6f}"


def write_csv(predictions: Path, file: TextIO, options: ExportOptions, activation: Activation = SOFTMAX) -> None:
    """Write ``id,rank,class,probability`` with ``top`` rows per video. Ranks start at 1."""
    writer = csv.writer(file)
    writer.writerow(("id", "rank", "class", "probability"))
    writer.writerows(_top_classes(predictions, options.top, activation))


def write_ssv1(predictions: Path, file: TextIO, _options: ExportOptions) -> None:
    """Write ``id;class`` per video, the annotation and submission format of Something-Something v1.

    The test server is offline, so the format follows ``…-v1-validation.csv``.
    """
    csv.writer(file, delimiter=";").writerows((id, name) for id, _, name, _ in _top_classes(predictions, 1))


EXPORT_FORMATS = {"csv": write_csv, "something": write_ssv1}
