"""Compare the votes of steps on their neighbors with closed forms and plain loops."""

import itertools

import numpy as np
import pytest
from sklearn.linear_model import Ridge
from synthetic_features import SyntheticFeatures

from flowdistill.events import hmm
from flowdistill.events.votes import StepModel, StepTargets
from flowdistill.fitting.classifiers import heads
from flowdistill.fitting.classifiers.calibration import (
    FusionWeights,
)
from flowdistill.fitting.classifiers.cross_validation import (
    HeadKey,
    cross_validate,
    view_weights,
)
from flowdistill.fitting.classifiers.targets import NO_FOLD, UNKNOWN, Split


def classes(labels) -> np.ndarray:
    return np.array(labels)[:, None] == np.unique(labels)


def test_a_step_learns_the_labels_of_its_neighbors_only_within_its_video_and_training_set(monkeypatch):
    videos = np.array([0, 0, 0, 1, 1, 1])
    monkeypatch.setattr(hmm, "OFFSETS", (-1, 0, 1))
    targets = StepTargets(["a", "b"], videos, videos, np.arange(6)[:, None], 6)
    states = targets.voted_states(np.array([0, 1, 2, 4, 5]), is_visible=np.arange(6) != 3)
    expected = [[UNKNOWN, 0, 1], [0, 1, 2], [1, 2, UNKNOWN], [UNKNOWN, 4, 5], [4, 5, UNKNOWN]]
    assert states[..., 0].tolist() == expected


def test_the_logits_of_a_step_are_the_sum_of_the_votes_of_its_neighbors(monkeypatch):
    labels = np.random.default_rng(0).integers(3, size=120)
    videos = np.arange(120) // 20
    offsets = (-1, 0, 2)
    monkeypatch.setattr(hmm, "OFFSETS", offsets)
    targets = StepTargets([""] * 120, videos, videos, labels[:, None], 3)
    train = videos < 4
    split = Split(train, ~train, np.where(train, videos, NO_FOLD), train * 1.0, train * 1.0)
    # The label of a step is visible only in the features of the next step.
    source = SyntheticFeatures(classes(np.roll(labels, 1)), {"motion.plain": (8, 6)})
    model = cross_validate(targets, [split], source, StepModel)[split]
    fusion = model.fusion()

    tensors = {name: tensor.numpy() for name, tensor in model.tensors(fusion).items()}
    scores = source.features("motion.plain", targets.ids) @ tensors["motion.plain.weight"].T
    scores = scores.reshape(120, 3, 1, 3) + tensors["bias"]
    expected = np.zeros((120, 1, 3))
    for row, (index, offset) in itertools.product(range(120), enumerate(offsets)):
        expected[row] += scores[np.clip(row - offset, 20 * videos[row], 20 * videos[row] + 19), index]

    for rows in (np.arange(80, 100), np.arange(100, 120)):
        np.testing.assert_allclose(model.predict_votes(rows, fusion, source).sum(axis=1), expected[rows], atol=1e-3)
    assert np.mean(expected[80:, 0].argmax(axis=1) == labels[80:]) > 0.85
    np.testing.assert_allclose(np.exp(model.log_prior[0]), (np.bincount(labels[:80]) + 1) / 83)
    assert view_weights(fusion, source.specs) == {"motion": pytest.approx(np.sum(*fusion.weights.values()))}


def test_out_of_fold_votes_are_ridge_regressions_on_centered_labels_and_stay_in_their_fold(monkeypatch):
    monkeypatch.setattr(heads, "PENALTIES", (0.3,))
    rng = np.random.default_rng(0)
    labels = rng.integers(3, size=24)
    weights = rng.uniform(0.5, 2, 24)
    folds = np.arange(24) // 8
    monkeypatch.setattr(hmm, "OFFSETS", (0, 2))
    targets = StepTargets([""] * 24, np.zeros(24, int), folds, labels[:, None], 3)
    split = Split(np.ones(24, bool), np.zeros(24, bool), folds, weights, weights)
    source = SyntheticFeatures(classes(labels), {"motion.plain": (5, 6)})
    model = cross_validate(targets, [split], source, StepModel)[split]

    fusion = FusionWeights({HeadKey(source.specs["motion.plain"]): np.array([3, 0.5])}, np.array([[2, 4, 7]]))
    rows = np.arange(8, 16)
    (key,) = fusion.weights
    one_by_one = [FusionWeights({key: weights}, fusion.bias / 2) for weights in np.diag(fusion.weights[key])]
    votes = np.stack([model.logits(rows, one) for one in one_by_one], axis=1)

    features = source.features("motion.plain", targets.ids).astype(float)
    inputs = np.column_stack([(features - features.mean(axis=0)) / features.var(axis=0).sum() ** 0.5, np.ones(24)])
    ahead = np.eye(3)[labels[2:]]
    centered = np.vstack([ahead - np.average(ahead, axis=0, weights=weights[:-2]), np.zeros((2, 3))])
    ridge = Ridge(0.3, fit_intercept=False).fit(inputs, centered, weights * (folds != 1))
    expected = 0.5 * ridge.predict(inputs[np.maximum(rows - 2, 8)]) + [1, 2, 3.5]
    np.testing.assert_allclose(votes[:, 1, 0], expected, atol=1e-4)


@pytest.mark.parametrize("fold_size", [20, 120], ids=["all_folds", "one_fold"])
def test_the_penalty_is_chosen_on_folds_that_have_events(fold_size, monkeypatch):
    monkeypatch.setattr(heads, "PENALTIES", (1e6, 0.1))
    folds = np.arange(3).repeat(fold_size)
    labels = np.arange(len(folds)) % 2 * (folds > 0)
    monkeypatch.setattr(hmm, "OFFSETS", (-1, 0))
    targets = StepTargets([""] * len(folds), folds, folds, labels[:, None], 2)
    train = np.ones(len(folds), bool)
    split = Split(train, ~train, folds, train * 1.0, train * 1.0)
    source = SyntheticFeatures(classes(labels), {"motion.plain": (5, 9)})
    model = cross_validate(targets, [split], source, StepModel)[split]

    own_vote = FusionWeights({HeadKey(source.specs["motion.plain"]): np.array([0, 1])}, np.zeros((1, 2)))
    scores = model.logits(np.flatnonzero(train), own_vote)[:, 0, 1]
    assert np.abs(scores + labels.mean() - labels).mean() < 0.15
