"""Compare the heads with scikit-learn, and check that their cross-validation does not leak labels."""

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from scipy.special import softmax
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.utils.class_weight import compute_sample_weight
from synthetic_features import SPEC, SyntheticFeatures, cross_validate, labeled_videos

from flowdistill.encoders.fitted_model import FusedHeads
from flowdistill.fitting.classifiers import cross_validation, heads
from flowdistill.fitting.classifiers.calibration import Calibrator, choose_thresholds, fuse_heads
from flowdistill.fitting.classifiers.targets import NO_FOLD, UNKNOWN
from flowdistill.fitting.clips import ClipModels, predict_held_out, summarize
from flowdistill.runs.spec import FusedConfig, HeadOptions
from pipeline_lib.utils.errors import TooFewLabels, UserError


def problem(features: np.ndarray, labels: np.ndarray, folds: np.ndarray) -> heads.Problem:
    targets = np.eye(4, dtype=np.float32)[labels]
    weights = compute_sample_weight("balanced", labels)
    return heads.Problem(lambda rows: features[rows].astype(np.float32), targets, weights, folds, folds.max() + 1)


def one_hot(num_videos: int, num_classes: int, seed: int = 0) -> np.ndarray:
    return np.eye(num_classes, dtype=bool)[np.random.default_rng(seed).integers(num_classes, size=num_videos)]


@pytest.mark.parametrize(("max_dual_samples", "search_fold"), [(1000, None), (1000, 0), (50, None)])
def test_a_head_is_the_ridge_regression_with_the_lowest_held_out_loss(max_dual_samples, search_fold, monkeypatch):
    monkeypatch.setattr(heads, "MAX_DUAL_SAMPLES", max_dual_samples)
    rng = np.random.default_rng(0)
    labels = rng.choice(3, 100, p=[0.6, 0.3, 0.1])
    features = (rng.normal(5, [1, 10] * 10, (100, 20)) + labels[:, None]).astype(np.float32)
    folds = np.arange(100) // 25 if max_dual_samples > 100 else np.where(np.arange(100) < 25, 0, NO_FOLD)
    samples = problem(features, labels, folds)._replace(search_fold=search_fold)
    inputs = np.column_stack([StandardScaler().fit_transform(features) / 20**0.5, np.ones(100)])

    def ridge(train: np.ndarray) -> np.ndarray:
        model = Ridge(1.0, fit_intercept=False)
        return model.fit(inputs[train], samples.targets[train], samples.sample_weights[train]).predict(inputs)

    # This loss has its minimum at a penalty of 1.
    head = heads.fit_ridge(samples, lambda scores: np.abs(scores - ridge(folds != 0))[:25].sum(), standardize=True)
    np.testing.assert_allclose(head[NO_FOLD].scores(features), ridge(np.ones(100, bool)), atol=3e-3)
    for fold in range(samples.num_folds):
        np.testing.assert_allclose(head[fold].scores(features), ridge(folds != fold), atol=3e-3)


@pytest.mark.parametrize("classes", [[0, 2], [0, 1, 3]])
def test_a_logistic_head_matches_scikit_learn_on_standardized_features(classes):
    rng = np.random.default_rng(0)
    labels = rng.choice(classes, 80)
    features = rng.normal(5, [1, 4] * 3, (80, 6)) + labels[:, None]
    rows = np.arange(60)
    head = heads.fit_logistic(problem(features[rows], labels[rows], rows // 20))
    model = make_pipeline(StandardScaler(), LogisticRegression(C=100 / 6, class_weight="balanced"))
    expected = model.fit(features[rows], labels[rows]).predict_proba(features)
    logits = head[NO_FOLD].scores(features)[:, classes]
    np.testing.assert_allclose(softmax(logits, axis=1), expected, atol=0.1)
    assert set(head[NO_FOLD].scores(features).argmax(axis=1)) == set(classes)


def test_a_logistic_head_predicts_only_classes_from_outside_its_fold():
    labels = np.repeat([3, 1], 5)
    features = np.random.default_rng(0).normal(size=(10, 3)) + labels[:, None]
    head = heads.fit_logistic(problem(features, labels, np.repeat([0, 1], 5)))
    for fold, label in enumerate([1, 3]):
        assert (softmax(head[fold].scores(features), axis=1)[:, label] > 0.8).all()


@pytest.mark.parametrize("width", [100, 1000])
def test_the_blockwise_solver_approximates_the_exact_one_and_does_not_leak_held_out_labels(width, monkeypatch):
    present = one_hot(1600, 4)
    features = SyntheticFeatures(present, {"motion.plain": (width, 2.5)}).features("motion.plain", [""] * 1600)
    labels = present.argmax(axis=1)
    rows = np.argsort(labels[:400], kind="stable")
    folds = np.where(rows % 5 == 0, 0, NO_FOLD)
    unseen = np.arange(400, 1600)

    def fit(labels: np.ndarray) -> heads.Head:
        return heads.fit_ridge(problem(features[rows], labels[rows], folds), lambda scores: 0.0, standardize=False)

    def accuracy(head: heads.Head) -> float:
        return np.mean(head[NO_FOLD].scores(features[unseen]).argmax(axis=1) == labels[unseen])

    exact = accuracy(fit(labels))
    monkeypatch.setattr(heads, "MAX_DUAL_SAMPLES", 100)
    monkeypatch.setattr(heads, "MAX_PRIMAL_FEATURES", 16)
    monkeypatch.setattr(heads, "_BLOCK_SIZE", 40)
    head = fit(labels)
    assert accuracy(head) > exact - 0.04 > 0.5

    shuffled = labels.copy()
    shuffled[rows[folds == 0]] = np.roll(labels[rows[folds == 0]], 30)
    other = fit(shuffled)
    np.testing.assert_array_equal(other[0].weight, head[0].weight)
    assert accuracy(other) < accuracy(head)


def fused_weights(votes: np.ndarray, states: np.ndarray) -> dict[int, float]:
    calibrator = Calibrator(states, np.ones(len(states)), np.zeros(votes.shape[-2:]))
    fusion = fuse_heads(dict(enumerate(votes[:, :, None])), calibrator)
    return {key: weights.item() for key, weights in fusion.weights.items()}


@pytest.mark.parametrize("shape", [(1, 4), (4, 2)], ids=["single_label", "multi_label"])
def test_the_fusion_recovers_the_weights_that_generated_the_known_labels_and_drops_noise(shape):
    rng = np.random.default_rng(0)
    votes = rng.normal(size=(12, 5000, *shape))
    states = (2 * votes[0] + 0.5 * votes[1] + rng.gumbel(size=votes[0].shape)).argmax(axis=2)
    states[::3, 0] = UNKNOWN
    assert fused_weights(votes, states) == pytest.approx({0: 2, 1: 0.5}, abs=0.16)


def test_with_few_samples_similar_heads_get_similar_weights():
    rng = np.random.default_rng(0)
    states = rng.integers(3, size=(60, 1))
    votes = 1.5 * np.eye(3)[states] + rng.normal(size=(60, 1, 3)) + rng.normal(0, 0.2, (4, 60, 1, 3))
    weights = list(fused_weights(votes, states).values())
    assert len(weights) == 4
    assert max(weights) < 1.6 * min(weights)


@pytest.mark.parametrize("multi_label", [False, True])
def test_the_saved_heads_equal_the_evaluated_ones(multi_label):
    present = np.random.default_rng(0).random((90, 3)) < 0.3 if multi_label else one_hot(90, 3)
    source = SyntheticFeatures(present, {"motion.plain": (30, 3), "appearance.global": (10, 2), "other.few": (4, 2)})
    source.specs["other.few"] = source.specs["other.few"].model_copy(update={"head": HeadOptions(random_features=True)})
    videos = labeled_videos(present)
    split = videos.split(np.arange(80), np.arange(80, 90), class_weights=False)
    model = cross_validation.cross_validate(videos.targets, [split], source, cross_validation.SplitModel)[split]

    assert any(key.kind == "logistic" for key in model.fusion(["appearance"]).weights) != multi_label

    features = tuple(source.specs.values())
    thresholds = (0.5,) * 3 if multi_label else None
    config = FusedConfig(classes=videos.classes, frame_format={}, encoders={}, features=features, thresholds=thresholds)
    saved = FusedHeads(config, model.tensors(model.fusion()))
    for row, expected in enumerate(predict_held_out(videos, model).probabilities, 80):
        sample = {name: source.features(name, [""] * 90)[row] for name in source.specs}
        np.testing.assert_allclose(saved.classify(sample)["probabilities"], expected, atol=1e-4)


def test_a_class_that_was_not_scored_is_not_trained_as_absent():
    present = np.random.default_rng(0).random((200, 2)) < 0.5
    videos = labeled_videos(present)
    targets = videos.targets
    targets.states[:110, 1] = UNKNOWN
    split = videos.split(np.arange(150), np.arange(150, 200), class_weights=False)
    source = SyntheticFeatures(present, {"motion.plain": (10, 8)})
    model = cross_validation.cross_validate(targets, [split], source, cross_validation.SplitModel)[split]
    assert np.abs(predict_held_out(videos, model).probabilities - present[150:]).mean() < 0.04


@settings(max_examples=12, deadline=None, derandomize=True)
@given(st.lists(st.sets(st.integers(0, 3), min_size=1), min_size=1, max_size=5))
@example([{0}, {1}, {2}, {3}])
@example([set(range(10)), set(range(10))])
@example([{0, 1, 2, 3}, {0}, {1}, {0}, {2}, {3}])
def test_any_layout_of_groups_and_classes_gives_a_valid_model_or_a_clear_error(classes_by_group):
    pairs = sorted((label, group) for group, classes in enumerate(classes_by_group) for label in classes)
    labels, groups = np.repeat(pairs, 4, axis=0).T
    present = labels[:, None] == np.unique(labels)
    videos = labeled_videos(present, groups=groups)
    try:
        fitted = ClipModels.fit(SPEC, videos, SyntheticFeatures(present, {"motion.plain": (30, 20)}))
    except TooFewLabels:
        assert present.shape[1] == 1 or all(len(set(groups[column] % 3)) == 1 for column in present.T)
        return

    for split in fitted.splits.folds:
        predictions = predict_held_out(fitted.videos, fitted.models[split])
        was_trained = np.isin(labels[predictions.rows], labels[split.train])
        assert (predictions.probabilities[present[predictions.rows]][was_trained] > 0.5).all()


def test_thresholds_separate_the_classes():
    probabilities = np.array([[0.1, 0.9], [0.2, 0.9], [0.3, 0.9], [0.05, 0.9]])
    present = np.array([[0, 0], [1, 0], [1, 0], [0, 0]], bool)
    assert choose_thresholds(probabilities, present) == pytest.approx((0.15, 0.5))


def test_the_labels_of_a_fold_do_not_change_its_predictions():
    present = one_hot(90, 3)
    source = SyntheticFeatures(present, {"motion.plain": (30, 2), "appearance.global": (10, 1.5)})
    first = cross_validate(present, source)
    expected = predict_held_out(first.videos, first.models[first.splits.folds[0]])
    shuffled = present.copy()
    shuffled[expected.rows] = np.random.default_rng(0).permutation(present[expected.rows])
    second = cross_validate(shuffled, source)
    np.testing.assert_array_equal(
        predict_held_out(second.videos, second.models[second.splits.folds[0]]).probabilities, expected.probabilities
    )


@pytest.mark.slow
def test_accuracy_on_pure_noise_is_at_chance_level():
    correct = []
    for seed in range(40):
        present = one_hot(60, 3, seed)
        source = SyntheticFeatures(present, {f"motion.{kind}": (100, 0) for kind in "abcd"}, seed)
        predictions = cross_validate(present, source).predict()
        correct.append(predictions.decisions == present.argmax(axis=1)[predictions.rows])
    # The tolerance is two standard errors.
    assert np.mean(correct) == pytest.approx(1 / 3, abs=0.02)


@pytest.mark.slow
def test_an_informative_encoder_is_credited_and_an_uninformative_one_is_dropped():
    present = one_hot(150, 3)
    source = SyntheticFeatures(present, {"motion.plain": (30, 4), "appearance.global": (30, 0)})
    results = summarize(cross_validate(present, source))
    assert results.gain["interval"][0] > 0.3
    assert results.gain["mean"] == pytest.approx(results.score - results.models["appearance"]["top1"])
    assert [name for name, weight in results.weights.items() if weight] == ["motion"]
    assert results.interval[0] < results.score <= results.interval[1]
    assert "appearance" not in results.final
    assert results.models.keys() - {"appearance", "motion"} == {results.final}


def test_the_gain_from_a_plugin_is_not_attributed_to_motion():
    present = one_hot(150, 3)
    signals = {"motion.plain": (10, 0), "appearance.global": (10, 1), "other.few": (10, 8)}
    results = summarize(cross_validate(present, SyntheticFeatures(present, signals)))
    assert results.score - results.models["appearance"]["top1"] > 0.2
    assert abs(results.gain["mean"]) < 0.1


def test_a_multi_label_model_has_one_threshold_per_class():
    present = np.random.default_rng(0).random((150, 3)) < [0.5, 0.3, 0.15]
    source = SyntheticFeatures(present, {"motion.plain": (30, 6)})
    metrics = summarize(cross_validate(present, source)).models["motion"]
    assert metrics["map"] > 0.95
    assert metrics["macro_f1"] > 0.9


def test_four_labels_are_enough_unless_they_come_from_a_single_source():
    present = np.eye(3, dtype=bool)[[0, 1, 0, 2]]
    source = SyntheticFeatures(present, {"motion.plain": (30, 6)})
    assert summarize(cross_validate(present, source, group_size=1)).num_evaluated == 4
    with pytest.raises(UserError, match="sources"):
        cross_validate(present, source, group_size=4)


@pytest.mark.parametrize("num_videos", [0, 12])
def test_fewer_than_two_classes_are_a_user_error(num_videos):
    present = one_hot(num_videos, 1)
    with pytest.raises(UserError, match="two classes"):
        cross_validate(present, SyntheticFeatures(present, {"motion.mirrored": (8, 1.0)}))


@pytest.mark.filterwarnings("error")
def test_many_classes_with_two_videos_each_raise_no_warning():
    targets = np.eye(25, dtype=np.float32).repeat(2, axis=0)
    folds = np.arange(50) % 2

    head = heads.fit_logistic(heads.Problem(lambda rows: targets[rows], targets, np.ones(50), folds, 2))
    assert list(head[0].scores(targets[folds == 0]).argmax(axis=1)) == list(range(25))
