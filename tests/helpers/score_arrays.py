"""Score files as plain arrays, for tests."""

import tempfile
import uuid
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import h5py
import numpy as np
from scipy import special

from pipeline_lib.tasks.classification.scores import ClipScores, LabeledVideo, ScoreFile, write_scores


@cache
def _folder() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="scores-")


def whole(scores: ScoreFile) -> SimpleNamespace:
    """Read all clips with h5py alone, and add the ids of the videos and their mean probabilities."""
    with h5py.File(scores.path, locking=False) as file:
        video, starts, crops, logits = (file["clips"][name][:] for name in ("video", "start", "crop", "logits"))
    probabilities = special.softmax(logits.astype(float), axis=1)
    means = np.stack([probabilities[video == row].mean(axis=0) for row in range(len(scores.ids))])
    return SimpleNamespace(
        video=video, starts=starts, crops=crops, logits=logits, ids=list(scores.ids), video_probabilities=means
    )


def score_file(
    videos: Sequence[LabeledVideo], classes: Sequence[str], logits: np.ndarray, record: dict[str, Any]
) -> ScoreFile:
    """Write a temporary score file. The videos have equally many consecutive rows of ``logits``, 8 frames apart."""
    path = Path(_folder().name, f"{uuid.uuid4().hex}.h5")
    num_clips = len(logits) // len(videos)
    clips = [ClipScores(8 * np.arange(num_clips), np.zeros(num_clips), rows) for rows in np.split(logits, len(videos))]
    write_scores(path, videos, classes, np.full(len(videos), num_clips), clips, record)
    return ScoreFile(path)


def replaced(scores: ScoreFile, **changes: Any) -> ScoreFile:
    """Copy a ``score_file`` with different logits, videos, classes or record."""
    values = {
        "videos": scores.videos,
        "classes": scores.classes,
        "logits": whole(scores).logits,
        "record": scores.record,
    }
    return score_file(**values | changes)
