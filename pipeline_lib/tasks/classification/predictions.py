"""Text export of predicted classes, for inspection and for submission to evaluation servers."""

import csv
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from pipeline_lib.tasks.classification.metrics import mean_probabilities
from pipeline_lib.tasks.classification.scores import LabeledVideo, ScoreFile, Scores
from pipeline_lib.tasks.files import ExportOptions


def predicted(scores: Scores, top: int) -> Iterator[tuple[LabeledVideo, list[tuple[str, float]]]]:
    """Yield each video with its ``top`` (class, probability) pairs. Ties are broken by class index."""
    for rows, probabilities in mean_probabilities(scores):
        for video, row in zip(scores.videos[rows], probabilities, strict=True):
            order = np.argsort(-row, kind="stable")[:top]
            yield video, [(scores.classes[label], float(row[label])) for label in order]


def write_csv(predictions: Path, path: Path, wanted: ExportOptions) -> int:
    """Write ``id,rank,class,probability`` with ``top`` rows per video. Ranks start at 1."""
    scores = ScoreFile(predictions)
    with open(path, "w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("id", "rank", "class", "probability"))
        for video, classes in predicted(scores, wanted.top):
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
