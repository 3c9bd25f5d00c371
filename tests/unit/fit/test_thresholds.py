"""Compare the changed-pixels signal and its thresholds with SciPy, scikit-learn and closed forms."""

import numpy as np
import pytest
import torch
from scipy.ndimage import median_filter
from scipy.special import logit
from sklearn.metrics import cohen_kappa_score

from pipeline_lib.config.fit import EncoderOptions
from pipeline_lib.encoders.change import CUTOFFS, MEDIAN_LENGTHS, ChangeEncoder
from pipeline_lib.fit.familiarity import fit_radius
from pipeline_lib.fit.thresholds import fit_thresholds
from pipeline_lib.models import hmm


def test_the_signal_is_the_median_filtered_count_of_changed_pixels():
    pairs = np.random.default_rng(0).integers(0, 60, (16, 2, 12, 16), dtype=np.uint8)
    counts = (np.abs(pairs[:, 0].astype(int) - pairs[:, 1])[..., None] > CUTOFFS).sum(axis=(1, 2))
    expected = np.stack([median_filter(counts, (length, 1))[6:10] for length in MEDIAN_LENGTHS], axis=1)
    signals = ChangeEncoder(EncoderOptions(window=2))(torch.from_numpy(pairs))["counts"]
    np.testing.assert_allclose(signals.expm1(), expected.ravel(), atol=1e-3)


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


def test_each_class_is_blended_by_its_own_share():
    arguments = np.array([[0.4, 0.2, 0.2, 0.2]]), np.full((1, 4, 3), logit(0.8)), np.array([0, 0.5, 1])
    assert hmm.refine(*arguments, multi_label=True)[0] == pytest.approx([0.08, 0.2, 0.5, 0.8])
    assert hmm.refine(*arguments, multi_label=False)[0] * 1.5 == pytest.approx([0, 0.2, 0.5, 0.8])


def test_a_padded_batch_is_decoded_like_its_sequences():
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
