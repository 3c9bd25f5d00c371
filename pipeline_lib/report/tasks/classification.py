"""Report content for classification: accuracies, confusion and mistakes."""

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from pipeline_lib.metrics.classification import accuracy_interval
from pipeline_lib.metrics.intervals import Difference, Interval, ResampledGroups, difference_of_videos
from pipeline_lib.report.results import (
    ClassDifference,
    EvaluatedReplicate,
    Groups,
    MetricColumn,
    Mistake,
    Presentation,
    ReportSection,
    Result,
    SplitReplicates,
    per_class,
)
from pipeline_lib.tasks.classification.metrics import ClassificationMetrics
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.tasks.files import common_ids
from pipeline_lib.utils.text import load_template

DATA_FILES = ("confusion.html.j2",)
"""Report templates next to this module, included in the code fingerprint."""
MAX_CONFUSION_CLASSES = 24
NUM_CONFUSED_PAIRS = 15


class ClassificationPresentation(Presentation):
    """``Presentation`` for classification."""

    columns = (
        MetricColumn("video_top1", "Video@1", "Video@1 averages the softmax over all clips."),
        MetricColumn("video_top5", "Video@5", top_k=5),
        MetricColumn("clip_top1", "Clip@1"),
        MetricColumn("mean_class_accuracy", "Mean class"),
        MetricColumn(
            "calibration_error", "Calib. error", "The calibration error is the ECE with 15 bins.", reported=False
        ),
    )
    class_metric = "accuracy"

    def interval(self, replicates: Sequence[EvaluatedReplicate], groups: Groups) -> Interval:
        """Compute the 95% CI of Video@1 from the pooled predictions of the splits."""
        correct = pd.concat([_metrics(ScoreFile(replicate.predictions)).videos["top1"] for replicate in replicates])
        interval, _ = accuracy_interval(correct.to_numpy(), np.array([groups.get(id, id) for id in correct.index]))
        return interval

    def chance(self, result: Result) -> float:
        """Return the accuracy of always guessing the most frequent class."""
        return float(per_class(result.of_splits).groupby("class")["num_videos"].sum().max() / result.num_videos)

    def difference(self, split: SplitReplicates, groups: Groups) -> Difference:
        """Compute the Video@1 difference."""
        replicates = [ScoreFile(path) for path in split.paths]
        ids = common_ids(replicates, split.names)
        correct = np.array([_metrics(replicate).videos["top1"].loc[ids] for replicate in replicates], float)
        resampled = ResampledGroups.of(ids, groups)
        return difference_of_videos(*split.separate(correct), split.paired, resampled, limit=1.0)

    def class_scores(self, result: Result) -> pd.DataFrame:
        """Pool each class's accuracy over the replicates."""
        totals = per_class(result.replicates).groupby("class").sum(numeric_only=True)
        table = per_class(result.of_splits).groupby("class", sort=False).agg(videos=("num_videos", "sum"))
        return table.assign(score=totals["num_correct"] / totals["num_videos"]).dropna()

    def class_differences(self, split: SplitReplicates) -> list[ClassDifference]:
        """Compare per-class accuracy."""
        replicates = [ScoreFile(path) for path in split.paths]
        ids = common_ids(replicates, split.names)
        videos = [replicates[0].videos[row] for row in replicates[0].rows(ids)]
        # Compare class names, because the two models may index classes differently.
        predicted = np.stack(
            [
                np.array(replicate.classes, object)[_metrics(replicate).videos["prediction"].loc[ids]]
                for replicate in replicates
            ]
        )
        entries = []
        for name in replicates[0].classes:
            rows = [row for row, video in enumerate(videos) if name in video.labels]
            if rows and name in replicates[-1].classes:
                ours, theirs = split.separate((predicted[:, rows] == name).astype(float))
                entries.append(ClassDifference(name, len(rows), ours.mean(), theirs.mean()))
        return entries

    def mistakes(self, predictions: Path) -> list[Mistake]:
        """List the videos whose top-1 class is none of their labels, by descending confidence and then by id."""
        scores = ScoreFile(predictions)
        results = _metrics(scores).videos.to_dict("records")
        mistakes = [
            Mistake(video.id, ", ".join(video.labels), scores.classes[result["prediction"]], result["confidence"])
            for video, result in zip(scores.videos, results, strict=True)
            if not result["top1"]
        ]
        return sorted(mistakes, key=lambda mistake: -mistake.confidence)

    def sections(self, results: Sequence[Result]) -> list[ReportSection]:
        """Render the confusion section."""
        template = load_template(__package__, DATA_FILES)
        return [ReportSection("confusion", "Confusion", template.render(confusions=list(map(_confusion, results))))]


def _metrics(scores: ScoreFile) -> ClassificationMetrics:
    """Evaluate a score file only once, although a report needs its metrics for every comparison and section."""
    return _cached_metrics(scores.path, scores.record["tables"])


@lru_cache(maxsize=32)
def _cached_metrics(path: Path, _content_digest: str) -> ClassificationMetrics:
    return ClassificationMetrics(ScoreFile(path))


def _confusion(result: Result) -> dict[str, Any]:
    """Build the ``rows`` of the first replicate's confusion matrix or, with many classes, its top ``pairs``."""
    scores = ScoreFile(result.replicates[0].predictions)
    classes = scores.classes
    matrix = _metrics(scores).confusion.copy()
    totals = matrix.sum(axis=1)
    rows = []
    pairs = []
    if len(classes) <= MAX_CONFUSION_CLASSES:
        rows = list(zip(classes, matrix, matrix / totals.clip(1)[:, None], strict=True))
    else:
        np.fill_diagonal(matrix, 0)
        for label, prediction in sorted(np.argwhere(matrix), key=lambda cell: -matrix[*cell])[:NUM_CONFUSED_PAIRS]:
            pairs.append((classes[label], classes[prediction], matrix[label, prediction], totals[label]))
    return {"result": result, "classes": classes, "rows": rows, "pairs": pairs}


PRESENTATION = ClassificationPresentation()
