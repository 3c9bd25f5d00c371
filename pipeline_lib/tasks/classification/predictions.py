"""Export and ensembling of score files.

An ensemble averages softmax scores (D3D, section 5.3) or logits. Its output is a score file whose logits give the
ensemble's scores under softmax. If all members were evaluated on the same clips, the clips are kept and Clip@1 is
defined. Otherwise (e.g. different clip lengths) there is one row per video, with start −1. Videos missing from any
member are dropped.
"""

import csv
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.config.experiments import Averaged
from pipeline_lib.metrics.classification import log_softmax
from pipeline_lib.tasks.classification.metrics import mean_probabilities
from pipeline_lib.tasks.classification.scores import (
    Clips,
    LabeledVideo,
    ScoreFile,
    Scores,
    on_common_videos,
    pieces,
    same_clips,
    write_scores,
)
from pipeline_lib.tasks.files import ExportOptions
from pipeline_lib.utils.errors import UserError


def _average_logs(logs: Sequence[np.ndarray], average: Averaged) -> np.ndarray:
    """Average log-probabilities as logits (equal up to a constant) or with a stable log-mean-exp."""
    stacked = np.stack(logs)
    if average == "logits":
        mean: np.ndarray = stacked.mean(axis=0, dtype=np.float64).astype(np.float32)
        return mean
    peak = stacked.max(axis=0)
    result: np.ndarray = (peak + np.log(np.exp(stacked - peak).mean(axis=0))).astype(np.float32)
    return result


def combine(files: Mapping[str, Path], output: Path, record: Record, average: Averaged = "scores") -> None:
    """Average the members' score files, chunk by chunk. A file listed under two names counts twice."""
    members = on_common_videos([ScoreFile(path) for path in files.values()], files)
    first, *others = members
    for other in others:
        different = set(first.classes) ^ set(other.classes)
        if different:
            raise UserError(
                f"the ensemble's members {' and '.join(files)} have different classes, for example {min(different)!r}."
            )
    # Reorder each member's columns to match the first member's classes.
    orders = [list(map(scores.classes.index, first.classes)) for scores in members]

    def of_clips() -> Iterator[Clips]:
        for chunks in zip(*map(pieces, members), strict=True):
            log_probs = [log_softmax(chunk.logits)[:, order] for chunk, order in zip(chunks, orders, strict=True)]
            yield chunks[0]._replace(logits=_average_logs(log_probs, average))

    def of_videos() -> Iterator[Clips]:
        tiny = np.finfo(np.float64).tiny
        # The members share videos but not clips, so average per video.
        for rows in zip(*map(_each_video, members), strict=True):
            log_probs = [
                log_softmax(np.log(np.maximum(row, tiny)))[None, order] for row, order in zip(rows, orders, strict=True)
            ]
            yield Clips(np.zeros(1, np.int32), np.full(1, -1), np.zeros(1, np.int8), _average_logs(log_probs, average))

    if all(same_clips(first, other) for other in others):
        write_scores(output, first.videos, first.classes, first.counts, of_clips(), record)
    else:
        write_scores(output, first.videos, first.classes, np.ones_like(first.counts), of_videos(), record)


def _each_video(scores: Scores) -> Iterator[np.ndarray]:
    """Yield each video's probabilities, float64 (num_classes,)."""
    for _, probabilities in mean_probabilities(scores):
        yield from probabilities


def predicted(scores: Scores, top: int) -> Iterator[tuple[LabeledVideo, list[tuple[str, float]]]]:
    """Yield each video with its ``top`` (class, probability) pairs. Ties are broken by class index."""
    for video, row in zip(scores.videos, _each_video(scores), strict=True):
        order = np.argsort(-row, kind="stable")[:top]
        yield video, [(scores.classes[label], float(row[label])) for label in order]


def write_csv(predictions: Path, path: Path, options: ExportOptions) -> int:
    """Write ``id,rank,class,probability`` with ``top`` rows per video. Ranks start at 1."""
    scores = ScoreFile(predictions)
    with open(path, "w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("id", "rank", "class", "probability"))
        for video, classes in predicted(scores, options.top):
            writer.writerows((video.id, rank, name, f"{prob:.6f}") for rank, (name, prob) in enumerate(classes, 1))
    return len(scores.videos)


def write_ssv1(predictions: Path, path: Path, _: ExportOptions) -> int:
    """Write ``id;class`` per video, the annotation and submission format of Something-Something v1.

    The test server is offline, so the format follows ``…-v1-validation.csv``.
    """
    scores = ScoreFile(predictions)
    with open(path, "w", encoding="utf-8", newline="") as file:
        csv.writer(file, delimiter=";", quoting=csv.QUOTE_MINIMAL).writerows(
            (video.id, classes[0][0]) for video, classes in predicted(scores, 1)
        )
    return len(scores.videos)


EXPORT_FORMATS = {"csv": write_csv, "something": write_ssv1}
"""Exporters by format name. Each returns the number of videos written."""
