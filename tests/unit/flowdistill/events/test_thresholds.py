"""Compare the changed-pixels signal and its thresholds with SciPy, scikit-learn and closed forms."""

import numpy as np
import pytest
import torch
from scipy.ndimage import median_filter
from scipy.special import logit
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import cohen_kappa_score

from flowdistill.events import hmm
from flowdistill.events.encoders.change import MEDIAN_LENGTHS, ChangeEncoder
from flowdistill.events.thresholds import fit_thresholds
from flowdistill.events.windows import sliding_views
from flowdistill.fitting.classifiers.familiarity import fit_radius
from flowdistill.frames.views import View
from flowdistill.runs.spec import EncoderOptions


def test_the_signal_is_the_median_filtered_count_of_changed_pixels():
    frames = np.random.default_rng(0).integers(0, 60, (30, 96, 128, 1), dtype=np.uint8).repeat(3, axis=3)
    views = list(sliding_views(frames, 8, 2.0, {"pairs": View("pairs"), "change": View("change")}))[3]
    pairs = views["pairs"]
    # The thresholds of saved models apply to these cutoffs.
    cutoffs = (4, 8, 16, 32)
    counts = (np.abs(pairs[:, 0].astype(int) - pairs[:, 1])[..., None] > cutoffs).sum(axis=(1, 2))
    expected = np.stack([median_filter(counts, (length, 1))[6:10] for length in MEDIAN_LENGTHS], axis=1)
    signals = ChangeEncoder(EncoderOptions(window=2))(torch.from_numpy(views["change"]))["counts"]
    np.testing.assert_allclose(signals.expm1(), expected.ravel(), rtol=1e-5)


@pytest.mark.parametrize("is_above", [False, True])
def test_a_threshold_maximizes_kappa_on_the_known_labels(is_above):
    rng = np.random.default_rng(0)
    signals = rng.integers(0, 5, (200, 2)).astype(np.float32)
    labels = (signals[:, 1] + rng.normal(size=200) > 3) == is_above
    labels[100:] = ~labels[100:]
    linear, kappas = fit_thresholds(signals, labels[:, None], np.arange(200)[:, None] < 100)

    best = max(cohen_kappa_score(labels[:100], (signals[:100, 1] > cut) == is_above) for cut in range(4))
    assert kappas[0] == pytest.approx(best)
    assert cohen_kappa_score(labels[:100], linear.scores(signals[:100])[:, 0] > 0) == pytest.approx(best)


def test_each_class_is_blended_with_its_own_threshold_weight():
    arguments = np.array([[0.4, 0.2, 0.2, 0.2]]), np.full((1, 4, 3), logit(0.8)), np.array([0, 0.5, 1])
    assert hmm.refine(*arguments, multi_label=True)[0] == pytest.approx([0.08, 0.2, 0.5, 0.8])
    assert hmm.refine(*arguments, multi_label=False)[0] * 1.5 == pytest.approx([0, 0.2, 0.5, 0.8])


def test_decoding_a_padded_batch_equals_decoding_each_sequence():
    rng = np.random.default_rng(0)
    parameters = 0.8 * np.eye(4) + 0.2 * rng.dirichlet(np.ones(4), (2, 4)), rng.dirichlet(np.ones(4), 2), 2
    logits = rng.normal(size=(10, 2, 3, 4))
    logits[6:, :, 1] = 0
    alone = hmm.posterior(logits[:6, :, 1], *parameters)
    np.testing.assert_allclose(hmm.posterior(logits, *parameters)[:6, :, 1], alone)


@pytest.mark.parametrize(("distance", "radius"), [(0.1, 1), (1.2, 1.5), (9, 2)])
def test_the_familiar_radius_follows_the_distance_between_groups_within_limits(distance, radius):
    groups = np.arange(10) % 2
    assert fit_radius(distance * groups[:, None], groups, tolerance=1).threshold == pytest.approx(-radius)


def test_a_threshold_is_placed_in_the_middle_of_the_widest_gap():
    signals = np.array([[2, 1, 3], [2, 2, 3], [3, 5, 1], [3, 7, 1], [3, 6, 1]], np.float32)
    is_still = np.arange(5) < 2
    labels = np.column_stack([np.ones(5, bool), np.zeros(5, bool), is_still, ~is_still])
    thresholds = fit_thresholds(signals, labels, np.ones_like(labels))

    weight, bias = thresholds.linear
    # Each signal is the lower edge of its bin, so the gap starts one bin after 2.
    assert -bias[2:] / weight[1, 2:] == pytest.approx([3.53, 3.53], abs=0.04)
    assert list(thresholds.detects_stillness) == [False, False, True, False]
    np.testing.assert_array_equal(thresholds.linear.scores(signals) > 5, labels)
    np.testing.assert_array_equal(thresholds.linear.scores(signals) < -5, ~labels)


@pytest.mark.parametrize("slope", [-0.7, 3])
def test_the_slope_is_that_of_a_logistic_regression_through_the_threshold(slope):
    rng = np.random.default_rng(0)
    signals = rng.uniform(1, 6, (200, 1)).astype(np.float32)
    labels = slope * (signals - 3) > rng.logistic(size=(200, 1))
    thresholds = fit_thresholds(signals, labels, np.ones_like(labels))

    recalibrated = LogisticRegression(C=1e6, fit_intercept=False).fit(thresholds.linear.scores(signals), labels[:, 0])
    assert recalibrated.coef_.item() == pytest.approx(1, abs=0.01)
    assert thresholds.detects_stillness == (slope < 0)
