"""Classification metrics computed from a score file.

A video's score is the mean softmax of its clips (R(2+1)D, section 4.1: "average these 10 clip predictions"). A
multi-label video is correct if the prediction is any of its labels (Hit@k of Sports-1M). Mean class accuracy and the
confusion matrix count such a video once per label.
"""

from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from scipy.special import softmax

from pipeline_lib.metrics.classification import expected_calibration_error
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.utils.errors import UserError

# 15 equal-width bins, as in Guo et al., On Calibration of Modern Neural Networks, ICML 2017, section 5.
NUM_CALIBRATION_BINS = 15


class VideoResult(NamedTuple):
    """The result of one video. Ties between classes go to the lowest index.

    Attributes:
        prediction: The top-1 class.
        confidence: Its probability.
        top1: Whether it is one of the video's labels.
        top5: Whether a label is in the top 5.
        loss: Negative log-probability of the most probable label, in nats.
        num_correct_clips: Number of clips whose own top-1 class is a label.
    """

    prediction: int
    confidence: float
    top1: bool
    top5: bool
    loss: float
    num_correct_clips: int


def evaluate_video(logits: np.ndarray, labels: list[int]) -> VideoResult:
    """Evaluate the logits (num_clips, num_classes) of a video with these class indices."""
    probabilities = softmax(logits.astype(np.float64), axis=-1).mean(axis=0)
    ranking = np.argsort(-probabilities, kind="stable")[:5].tolist()
    return VideoResult(
        prediction=ranking[0],
        confidence=probabilities[ranking[0]],
        top1=ranking[0] in labels,
        top5=any(label in ranking for label in labels),
        loss=-np.log(max(probabilities[labels].max(), np.finfo(np.float64).tiny)),
        num_correct_clips=sum(label in labels for label in logits.argmax(axis=1).tolist()),
    )


class ClassificationMetrics:
    """Classification metrics, computed in one streaming pass that keeps a few values per video.

    Attributes:
        videos: The ``VideoResult`` of each video, indexed by id.
        confusion: int64 (num_classes, num_classes). Rows are labels, columns are predictions.
        has_clips: False if the file's rows are whole videos, as in an ensemble of different clips.
    """

    def __init__(self, scores: ScoreFile) -> None:
        unlabeled = [video.id for video in scores.videos if not video.labels]
        if unlabeled:
            raise UserError(f"{len(unlabeled)} evaluated videos have no label, the first of them {unlabeled[0]}.")
        self.scores = scores
        index = {name: label for label, name in enumerate(scores.classes)}
        self.confusion = np.zeros((len(index), len(index)), np.int64)
        results = []
        for video, clips in zip(scores.videos, scores.clips(scores.ids), strict=True):
            labels = [index[name] for name in video.labels]
            result = evaluate_video(clips.logits, labels)
            self.confusion[labels, result.prediction] += 1
            results.append(result)
        self.has_clips = clips.starts[0] >= 0
        self.videos = pd.DataFrame(results, index=list(scores.ids))

    def summary(self) -> dict[str, float]:
        """Return the metrics for ``metrics.json``. Accuracies are in [0, 1]."""
        videos = self.videos
        correct = videos["top1"].to_numpy()
        totals = self.confusion.sum(axis=1)
        metrics = {
            "video_top1": correct.mean(),
            "video_top5": videos["top5"].mean(),
            "mean_class_accuracy": np.mean(self.confusion.diagonal()[totals > 0] / totals[totals > 0]),
            "calibration_error": expected_calibration_error(
                videos["confidence"].to_numpy(), correct, NUM_CALIBRATION_BINS
            ),
            "negative_log_likelihood": videos["loss"].mean(),
        }
        if self.has_clips:
            metrics["clip_top1"] = videos["num_correct_clips"].sum() / self.scores.counts.sum()
        return metrics

    def class_table(self) -> list[dict[str, Any]]:
        """Return per-class accuracy as JSON-serializable rows, in logit order."""
        rows = []
        for label, name in enumerate(self.scores.classes):
            total = int(self.confusion[label].sum())
            correct = int(self.confusion[label, label])
            accuracy = round(correct / total, 6) if total else None
            rows.append({"class": name, "num_videos": total, "num_correct": correct, "accuracy": accuracy})
        return rows


def compute_metrics(predictions: Path) -> dict[str, Any]:
    """Compute the contents of ``metrics.json`` for a score file. Unlabeled subsets get only counts."""
    scores = ScoreFile(predictions)
    content = {"num_clips": int(scores.counts.sum()), "num_classes": len(scores.classes)}
    # Subsets with withheld labels are predicted for an external evaluation server.
    if not any(video.labels for video in scores.videos):
        return scores.summary({}) | content | {"per_class": []}
    evaluation = ClassificationMetrics(scores)
    return scores.summary(evaluation.summary()) | content | {"per_class": evaluation.class_table()}
