"""Export and ensembling of score files.

An ensemble averages softmax scores (D3D, section 5.3) or logits. Its output is a score file whose logits give the
ensemble's scores under softmax. If all members were evaluated on the same clips, the clips are kept and Clip@1 is
defined. Otherwise (e.g. different clip lengths) there is one row per video, with start −1. Videos missing from any
member are dropped.
"""

import csv
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TextIO

import numpy as np
from scipy.special import log_softmax, softmax

from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.config.experiments import Averaged
from pipeline_lib.tasks.classification.scores import ClipScores, ScoreFile, same_clips, write_scores
from pipeline_lib.tasks.files import ExportOptions, common_ids
from pipeline_lib.utils.errors import UserError


def _log_mean_exp(values: np.ndarray) -> np.ndarray:
    """Average probabilities over the first axis in log space, so that they do not underflow."""
    peak = values.max(axis=0)
    mean: np.ndarray = peak + np.log(np.exp(values - peak).mean(axis=0))
    return mean


def _whole_video(clips: ClipScores) -> ClipScores:
    """Average the clips of a video into one row."""
    return ClipScores(
        np.array([-1]), np.array([0]), _log_mean_exp(log_softmax(clips.logits.astype(np.float64), axis=-1))[None]
    )


def combine(files: Mapping[str, Path], output: Path, record: Record, average: Averaged = "scores") -> None:
    """Average the score files of an ensemble: per clip if all have the same clips, otherwise per video.

    Args:
        files: The score file of each member, by name. A file listed under two names counts twice.
        output: The score file to write.
        record: The provenance to embed.
        average: Whether to average probabilities (``scores``) or ``logits``.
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
        streams = [map(_whole_video, stream) for stream in streams]

    def average_video(*by_member: ClipScores) -> ClipScores:
        log_probs = np.stack(
            [
                log_softmax(clips.logits.astype(np.float64), axis=-1)[:, order]
                for clips, order in zip(by_member, orders, strict=True)
            ]
        )
        # Log-probabilities equal logits up to a constant.
        mean = log_probs.mean(axis=0) if average == "logits" else _log_mean_exp(log_probs)
        return by_member[0]._replace(logits=mean.astype(np.float32))

    videos = [first.videos[row] for row in rows]
    write_scores(output, videos, first.classes, counts, map(average_video, *streams), record)


def _top_classes(predictions: Path, top: int) -> Iterator[tuple[str, int, str, str]]:
    """Yield (id, rank, class, probability) for the ``top`` classes of each video. Ties are broken by class index."""
    scores = ScoreFile(predictions)
    for id, clips in zip(scores.ids, scores.clips(scores.ids), strict=True):
        probabilities = softmax(clips.logits.astype(np.float64), axis=-1).mean(axis=0)
        for rank, label in enumerate(np.argsort(-probabilities, kind="stable")[:top], 1):
            yield id, rank, scores.classes[label], f"{probabilities[label]:.6f}"


def write_csv(predictions: Path, file: TextIO, options: ExportOptions) -> None:
    """Write ``id,rank,class,probability`` with ``top`` rows per video. Ranks start at 1."""
    writer = csv.writer(file)
    writer.writerow(("id", "rank", "class", "probability"))
    writer.writerows(_top_classes(predictions, options.top))


def write_ssv1(predictions: Path, file: TextIO, _options: ExportOptions) -> None:
    """Write ``id;class`` per video, the annotation and submission format of Something-Something v1.

    The test server is offline, so the format follows ``…-v1-validation.csv``.
    """
    csv.writer(file, delimiter=";").writerows((id, name) for id, _, name, _ in _top_classes(predictions, 1))


EXPORT_FORMATS = {"csv": write_csv, "something": write_ssv1}
