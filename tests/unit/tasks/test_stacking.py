"""The appearance classifier, the fusion weights and the metrics of `fit`."""

import numpy as np
import pytest
from scipy.special import softmax
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import average_precision_score, f1_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from pipeline_lib.fit.stacking import (
    bootstrap_interval,
    choose_thresholds,
    fit_classifier,
    fusion_weights,
    mean_average_precision,
    metrics,
)

RNG = np.random.default_rng(0)
LABELS = RNG.integers(5, size=3000)


def evidence(signal: float) -> np.ndarray:
    """Sample scores whose exact log-likelihood ratios are ``signal`` times themselves."""
    return signal * np.eye(5)[LABELS] + RNG.normal(size=(len(LABELS), 5))


@pytest.mark.parametrize("present", [(0, 3), (0, 1, 3)])
def test_the_folded_classifier_equals_scikit_learns_pipeline(present: tuple[int, ...]) -> None:
    labels = RNG.choice(present, 60)
    features = 5 + RNG.normal(size=(60, 7)) * np.arange(1, 8) + labels[:, None]
    weight, bias = fit_classifier(features, labels, 4, 0.1, balanced=True)
    reference = make_pipeline(StandardScaler(), LogisticRegression(C=0.1, class_weight="balanced"))
    logits = features @ weight.T + bias
    expected = reference.fit(features, labels).predict_proba(features)
    np.testing.assert_allclose(softmax(logits[:, present], axis=1), expected, atol=1e-6)
    assert set(logits.argmax(axis=1)) <= set(present)


def test_independent_branches_get_their_bayes_weights() -> None:
    branches = {"appearance": evidence(2.0), "student": evidence(1.0), "noise": evidence(0.0)}
    weights = fusion_weights(branches, LABELS, balanced=False)
    assert weights.pop("noise") == 0
    assert weights == pytest.approx({"appearance": 2.0, "student": 1.0}, abs=0.15)


@pytest.mark.parametrize("signal", [0.0, -1.0])
def test_a_useless_or_misleading_branch_gets_weight_zero(signal: float) -> None:
    weights = fusion_weights({"appearance": evidence(signal), "student": evidence(1.5)}, LABELS, balanced=True)
    assert weights["appearance"] == 0 and weights["student"] == pytest.approx(1.5, abs=0.15)


def test_a_branch_without_mistakes_is_not_certain() -> None:
    weight = fusion_weights({"student": np.eye(2)[[0, 1] * 9]}, np.array([0, 1] * 9), balanced=True)["student"]
    assert softmax([weight, 0])[0] == pytest.approx(19 / 20, abs=1e-3)


def test_metrics_expose_a_model_that_predicts_the_majority() -> None:
    labels = np.repeat([0, 1], [90, 10])
    result = metrics(labels, np.zeros(100, int), labels, np.arange(100))[0]
    assert (result["top1"], result["balanced_accuracy"], result["macro_f1"]) == pytest.approx((0.9, 0.5, 9 / 19))
    assert metrics(labels, labels, labels, np.arange(100))[0]["interval"][0] == pytest.approx(0.963, abs=0.001)


def test_copies_of_one_source_do_not_narrow_the_interval() -> None:
    low, high = bootstrap_interval(lambda weights: weights[500:].sum() / weights.sum(), np.arange(1000) // 10)
    assert high - low == pytest.approx(2 * 1.96 * 0.5 / 100**0.5, rel=0.1)


def test_resampled_map_equals_scikit_learns_with_ties() -> None:
    labels, weights = RNG.random((200, 4)) < 0.3, RNG.integers(3, size=200)
    scores = (labels + RNG.normal(size=labels.shape)).round(1)
    expected = average_precision_score(labels, scores, sample_weight=weights)
    assert mean_average_precision(scores, labels)(weights) == pytest.approx(expected)


def test_each_threshold_has_the_highest_f1() -> None:
    labels = RNG.random((60, 3)) < [0.1, 0.5, 0.8]
    scores = 1 / (1 + np.exp(-2 * labels - RNG.normal(size=labels.shape)))
    for threshold, column, truth in zip(choose_thresholds(scores, labels), scores.T, labels.T, strict=True):
        assert f1_score(truth, column >= threshold) == pytest.approx(max(f1_score(truth, column >= t) for t in column))
