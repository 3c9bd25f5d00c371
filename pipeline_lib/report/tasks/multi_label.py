"""Report content for multi-label classification: mAP, F1 and the average precision of each class."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pandas as pd

from pipeline_lib.metrics import classification
from pipeline_lib.metrics.intervals import Difference, Interval, ResampledGroups, difference_of_videos, pseudo_values
from pipeline_lib.report.results import (
    ClassDifference,
    EvaluatedReplicate,
    Groups,
    MetricColumn,
    Presentation,
    Result,
    SplitReplicates,
    per_class,
)
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.tasks.files import common_ids
from pipeline_lib.tasks.multi_label.metrics import video_logits


class _Predictions(NamedTuple):
    """One model's float32 ``logits`` and the bool ``labels``, both (num_videos, num_classes)."""

    classes: tuple[str, ...]
    logits: np.ndarray
    labels: np.ndarray


def _read_common_videos(split: SplitReplicates) -> tuple[list[str], list[_Predictions]]:
    """Return the IDs of the videos that all replicates have evaluated, and each replicate's predictions for them."""
    files = [ScoreFile(path) for path in split.paths]
    ids = common_ids(files, split.names)
    return ids, [_Predictions(file.classes, *video_logits(file, ids)) for file in files]


class MultiLabelPresentation(Presentation):
    """``Presentation`` for multi-label classification."""

    columns = (
        MetricColumn("map", "mAP", "mAP averages the sigmoid over all clips."),
        MetricColumn("macro_f1", "Macro F1", "F1 counts a class as present above a probability of 0.5."),
        MetricColumn("micro_f1", "Micro F1"),
        MetricColumn("hit_at_1", "Hit@1", "Hit@1 is how often the top class is one of the labels."),
    )
    class_metric = "AP"

    def interval(self, replicates: Sequence[EvaluatedReplicate], groups: Groups) -> Interval:
        """Compute the 95% CI of the mAP from the pooled predictions of the splits."""
        files = [ScoreFile(replicate.predictions) for replicate in replicates]
        logits, labels = map(np.concatenate, zip(*(video_logits(file, file.ids) for file in files), strict=True))
        sources = np.array([groups.get(id, id) for file in files for id in file.ids])
        return classification.evaluate_predictions(logits, logits > 0, labels, sources).interval

    def chance(self, result: Result) -> float:
        """Return the mean prevalence, which is the mAP of constant scores."""
        return float(per_class(result.of_splits).groupby("class")["num_videos"].sum().mean() / result.num_videos)

    def difference(self, split: SplitReplicates, groups: Groups) -> Difference:
        """Compute the mAP difference, with a paired jackknife over groups of videos."""
        ids, replicates = _read_common_videos(split)
        statistics = [classification.mean_average_precision(logits, labels) for _, logits, labels in replicates]
        resampled = ResampledGroups.of(ids, groups)
        values = np.array([pseudo_values(statistic, resampled) for statistic in statistics])
        return difference_of_videos(*split.separate(values), split.paired, resampled, limit=1.0)

    def class_scores(self, result: Result) -> pd.DataFrame:
        """Average each class's AP over the replicates."""
        table = per_class(result.of_splits).groupby("class", sort=False).agg(videos=("num_videos", "sum"))
        return table.assign(score=per_class(result.replicates).groupby("class")["ap"].mean())

    def class_differences(self, split: SplitReplicates) -> list[ClassDifference]:
        """Compare the AP of each class that occurs in the common videos."""
        ids, replicates = _read_common_videos(split)
        tables = [classification.per_class(names, logits, logits > 0, labels) for names, logits, labels in replicates]
        entries = []
        for name, values in tables[0].items():
            first, second = split.separate(np.array([table[name]["ap"] for table in tables]))
            entries.append(ClassDifference(name, round(values["prevalence"] * len(ids)), first.mean(), second.mean()))
        return entries


PRESENTATION = MultiLabelPresentation()
