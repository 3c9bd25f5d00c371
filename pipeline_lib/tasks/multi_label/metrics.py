"""Multi-label metrics computed from a score file.

A video's score for a class is the mean sigmoid of its clips, as in ``predict``. Average precision is not interpolated,
as in scikit-learn's ``average_precision_score``. Means over classes cover the classes that have a positive video.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from scipy.special import log_expit, logsumexp

from pipeline_lib.metrics.classification import f1_scores, mean_average_precision, per_class
from pipeline_lib.tasks.classification.scores import ScoreFile


def mean_logits(logits: np.ndarray, weights: Sequence[float] | None = None) -> np.ndarray:
    """Return the float64 logit of the mean sigmoid over the first axis. Confident scores do not round to a tie at 1."""
    logits = logits.astype(np.float64)
    scale = None if weights is None else np.expand_dims(weights, tuple(range(1, logits.ndim)))
    return np.asarray(logsumexp(log_expit(logits), axis=0, b=scale) - logsumexp(log_expit(-logits), axis=0, b=scale))


def binary_cross_entropy(logits: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Sum the binary cross-entropy of logits and bool labels, both (…, num_classes), over the classes, in nats."""
    return np.asarray(-log_expit(np.where(labels, logits, -logits)).sum(axis=-1))


def video_logits(scores: ScoreFile, ids: Sequence[str]) -> tuple[np.ndarray, np.ndarray]:
    """Return the float32 logits and the bool labels of videos, both (N, num_classes). ``ids`` must be sorted."""
    columns = {name: column for column, name in enumerate(scores.classes)}
    logits = np.empty((len(ids), len(columns)), np.float32)
    labels = np.zeros(logits.shape, bool)
    for position, (row, clips) in enumerate(zip(scores.rows(ids), scores.clips(ids), strict=True)):
        logits[position] = mean_logits(clips.logits)
        labels[position, [columns[name] for name in scores.videos[row].labels]] = True
    return logits, labels


def compute_metrics(predictions: Path) -> dict[str, Any]:
    """Compute the contents of ``metrics.json`` for a score file. Unlabeled subsets get only counts."""
    scores = ScoreFile(predictions)
    content = {"num_clips": int(scores.counts.sum()), "num_classes": len(scores.classes)}
    logits, labels = video_logits(scores, scores.ids)
    if not labels.any():
        return scores.summary({}) | content | {"per_class": []}

    decisions = logits > 0
    metrics = {
        "map": mean_average_precision(logits, labels)(np.ones(len(labels))),
        **f1_scores(decisions, labels),
        "hit_at_1": labels[np.arange(len(labels)), logits.argmax(axis=1)].mean(),
        "negative_log_likelihood": binary_cross_entropy(logits, labels).mean(),
    }

    num_videos = dict(zip(scores.classes, labels.sum(axis=0).tolist(), strict=True))
    rows = []
    for name, values in per_class(scores.classes, logits, decisions, labels).items():
        rounded = {key: round(values[key], 6) for key in ("ap", "f1")}
        rows.append({"class": name, "num_videos": num_videos[name], **rounded})
    return scores.summary(metrics) | content | {"per_class": rows}
