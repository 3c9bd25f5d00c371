"""Test classification metrics against scikit-learn."""

import tracemalloc

import numpy as np
import pytest
from sklearn import metrics as reference

from pipeline_lib.metrics.classification import (
    accuracy_interval,
    evaluate_predictions,
    mean_average_precision,
    per_class,
)


def multi_label(num_videos: int, num_classes: int) -> tuple[np.ndarray, np.ndarray]:
    """Sample labels with no positives for the last class, and scores with many ties."""
    generator = np.random.default_rng(0)
    labels = generator.random((num_videos, num_classes)) < 0.2
    labels[:, -1] = False
    return (labels + generator.normal(size=labels.shape)).round(1), labels


def test_single_label_metrics_cover_the_classes_that_occur() -> None:
    generator = np.random.default_rng(0)
    labels = generator.choice([0, 1, 3], 200, p=[0.7, 0.2, 0.1])
    scores = np.eye(5)[labels] + generator.normal(size=(200, 5))
    decisions = scores.argmax(axis=1)
    options = {"labels": [0, 1, 3], "average": "macro"}
    assert evaluate_predictions(scores, decisions, labels, np.arange(200)).metrics == pytest.approx(
        {
            "top1": reference.accuracy_score(labels, decisions),
            "balanced_accuracy": reference.recall_score(labels, decisions, **options),
            "macro_f1": reference.f1_score(labels, decisions, **options),
        }
    )


def test_a_model_without_mistakes_gets_wilsons_interval() -> None:
    labels = np.arange(100) % 2
    result = evaluate_predictions(np.eye(2)[labels], labels, labels, np.arange(100))
    assert result.interval == pytest.approx((1.0, 0.963, 1.0), abs=0.001)


def test_multi_label_metrics_cover_the_classes_that_occur() -> None:
    scores, labels = multi_label(200, 4)
    decisions = scores > 0.5
    precisions = reference.average_precision_score(labels[:, :3], scores[:, :3], average=None)
    f1s = reference.f1_score(labels[:, :3], decisions[:, :3], average=None)
    micro_f1 = reference.f1_score(labels, decisions, average="micro")
    result = evaluate_predictions(scores, decisions, labels, np.arange(200) // 5)
    assert result.metrics == pytest.approx({"map": precisions.mean(), "macro_f1": f1s.mean(), "micro_f1": micro_f1})
    assert result.interval.low < precisions.mean() < result.interval.high
    table = per_class("abcd", scores, decisions, labels)
    assert [row["ap"] for row in table.values()] == pytest.approx(precisions)
    assert [row["f1"] for row in table.values()] == pytest.approx(f1s)


def test_resampled_map_equals_scikit_learns_with_ties() -> None:
    scores, labels = multi_label(200, 4)
    weights = np.random.default_rng(1).integers(3, size=200)
    expected = reference.average_precision_score(labels[:, :3], scores[:, :3], sample_weight=weights)
    assert mean_average_precision(scores, labels)(weights) == pytest.approx(expected)


def test_resampled_map_needs_about_the_memory_of_its_scores() -> None:
    scores, labels = multi_label(2000, 100)
    tracemalloc.start()
    mean_average_precision(scores, labels)(np.ones(2000, np.int64))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 1.5 * scores.nbytes


@pytest.mark.slow
@pytest.mark.parametrize(("num_groups", "group_size", "accuracy"), [(100, 1, 0.9), (30, 6, 0.9), (8, 15, 0.6)])
def test_the_interval_covers_the_true_accuracy(num_groups: int, group_size: int, accuracy: float) -> None:
    generator = np.random.default_rng(0)
    groups = np.arange(num_groups).repeat(group_size)
    is_covered = []
    for _ in range(300):
        # The videos of a group have a correlation of 0.2.
        rates = generator.beta(4 * accuracy, 4 * (1 - accuracy), num_groups)
        interval, _ = accuracy_interval(generator.random(len(groups)) < rates[groups], groups)
        is_covered.append(interval.low <= accuracy <= interval.high)
    # The standard error is 1.3 points. An interval that ignores these groups covers 69 to 81%.
    assert 0.91 <= np.mean(is_covered) <= 0.99
