"""Compare folds, sample weights and calibration with closed forms and plain loops."""

import numpy as np
import pytest
from scipy.optimize import minimize
from scipy.special import log_softmax, softmax
from sklearn.linear_model import Ridge
from sklearn.metrics import f1_score
from sklearn.metrics.pairwise import cosine_similarity, rbf_kernel
from sklearn.model_selection import GroupKFold
from synthetic_features import SPEC, SyntheticFeatures, labeled_videos

from flowdistill.fitting.classifiers import heads
from flowdistill.fitting.classifiers.calibration import (
    DEFAULT_WEIGHT,
    Calibrator,
    FusionWeights,
    choose_thresholds,
    fuse_heads,
)
from flowdistill.fitting.classifiers.cross_validation import (
    HeadKey,
    SplitModel,
    group_folds,
)
from flowdistill.fitting.classifiers.familiarity import fit_detectors, fit_neighbors
from flowdistill.fitting.classifiers.targets import NO_FOLD, evenly_spaced
from flowdistill.fitting.clips import inner_folds, split_videos
from flowdistill.runs.spec import HeadOptions
from pipeline_lib.utils.errors import TooFewLabels


def classes(labels) -> np.ndarray:
    return np.array(labels)[:, None] == np.unique(labels)


@pytest.mark.parametrize(("num_groups", "num_folds"), [(2, 2), (3, 3), (25, 10)])
def test_inner_folds_keep_groups_whole(num_groups, num_folds):
    groups = np.repeat(np.arange(num_groups), 4)
    folds = inner_folds(groups, classes([0, 0, 1, 1] * num_groups))
    assert set(folds) == set(range(num_folds))
    assert len(set(zip(groups, folds, strict=True))) == num_groups


def test_a_class_from_one_group_is_spread_over_the_folds_and_a_single_clip_is_never_held_out():
    folds = inner_folds(np.array([0, 1, 2, *[0] * 7]), classes([0, 0, 0, *[1] * 6, 2]))
    assert list(folds[3:]) == [0, 0, 1, 1, 2, 2, NO_FOLD]
    assert list(inner_folds(np.zeros(20), classes([0] * 10 + [1] * 10))) == [*range(10)] * 2


def test_a_large_dataset_holds_out_one_fifth_of_its_clips():
    rows = np.arange(heads.MAX_DUAL_SAMPLES + 100)
    folds = inner_folds(rows // 10, classes(rows % 2))
    assert set(folds) == {0, NO_FOLD}
    assert np.mean(folds == 0) == 0.2


@pytest.mark.parametrize(("balanced", "weights"), [(True, [2 / 3, 2 / 3, 2 / 3, 2, 0]), (False, [1, 1, 1, 1, 0])])
def test_class_weights_count_only_training_clips(balanced, weights):
    split = labeled_videos(classes([0, 0, 0, 1, 1])).split(np.arange(4), np.array([4]), balanced)
    assert split.head_weights == pytest.approx(weights)


@pytest.mark.parametrize(("test", "validation", "name"), [(0, 0, "folds"), (0, 1, "validation"), (2, 1, "test")])
def test_the_test_set_is_reported_before_the_validation_set_and_the_folds(test, validation, name):
    videos = labeled_videos(classes([0, 1] * 6))
    for number, size in ((SPEC.final_split, test), (SPEC.validation_split, validation)):
        videos.table[f"subset_{number}"] = ["validation"] * size + ["train"] * (12 - size)

    splits = split_videos(SPEC, videos)
    assert splits.held_out == name
    assert sum(split.held_out.sum() for split in splits.evaluated) == (test or validation or 12)
    assert splits.final.train.sum() == 12 - test
    assert len(splits.all) == 4 + (name == "validation")


def test_two_classes_are_needed_outside_the_test_set():
    videos = labeled_videos(classes([0, 0, 0, 0, 0, 1]))
    videos.table[f"subset_{SPEC.final_split}"] = ["train"] * 4 + ["validation"] * 2
    with pytest.raises(TooFewLabels):
        split_videos(SPEC, videos)


@pytest.mark.parametrize("shrinkage", [None, 5.0])
def test_calibration_minimizes_the_smoothed_and_weighted_cross_entropy(shrinkage):
    rng = np.random.default_rng(0)
    labels = rng.choice(3, 30, p=[0.6, 0.3, 0.1])
    sample_weights = rng.uniform(0.5, 2, 30)
    log_prior = np.log([0.6, 0.3, 0.1])
    scores = rng.normal(size=(30, 3, 3)) + np.array([[1.5], [0.5], [-1]]) * np.eye(3)[labels, None]
    weighted_targets = sample_weights[:, None] * np.where(np.eye(3)[labels], 32 / 33, 1 / 66)

    def loss(weights):
        logits = weights[:3] @ scores + weights[3] * log_prior
        return -(weighted_targets * log_softmax(logits, axis=1)).sum() + (shrinkage or 0) * 3 * weights[:3].var()

    expected = minimize(loss, np.ones(4), bounds=[(0, None)] * 4)
    calibrator = Calibrator(labels[:, None], sample_weights, log_prior[None])
    result = calibrator.fit(scores[:, :, None], shrinkage) if shrinkage else calibrator.fit(scores[:, :, None])
    assert [*result.weights, result.prior_weight, result.loss] == pytest.approx([*expected.x, expected.fun], abs=0.02)

    counts = weighted_targets.sum(axis=0)
    assert calibrator.prior_loss == pytest.approx(-counts @ np.log(counts / counts.sum()))


@pytest.mark.parametrize("signals", [(0,), (0, 1), (1, 1)])
def test_fused_probabilities_average_to_the_class_frequencies(signals):
    rng = np.random.default_rng(0)
    states = (np.arange(400) % 5 == 0).astype(int)[:, None]
    votes = dict(enumerate(rng.normal(size=(400, 1, 1, 2)) + signal * np.eye(2)[states, None] for signal in signals))
    fusion = fuse_heads(votes, Calibrator(states, np.ones(400), np.log([[0.6, 0.4]])))
    assert softmax(fusion.logits(votes, np.arange(400)), axis=2)[:, 0, 1].mean() == pytest.approx(0.2, abs=0.005)
    assert len(fusion.weights) == max(1, sum(signals))
    assert all(weights > 0 for weights in fusion.weights.values())


def test_without_held_out_samples_all_votes_count_equally():
    calibrator = Calibrator(np.zeros((0, 1), int), np.zeros(0), np.zeros((1, 2)))
    fusion = fuse_heads(dict.fromkeys("ab", np.zeros((0, 3, 1, 2))), calibrator)
    np.testing.assert_allclose(list(fusion.weights.values()), np.full((2, 3), DEFAULT_WEIGHT / 6))


def test_no_threshold_has_a_higher_f1_than_the_chosen_one():
    rng = np.random.default_rng(0)
    probabilities = rng.random((20, 6))
    labels = rng.random((20, 6)) < probabilities + np.array([-1, -0.3, 0, 0, 0.3, 1])
    thresholds = choose_thresholds(probabilities, labels)
    assert (thresholds[0], thresholds[-1]) == (0.5, probabilities[:, -1].min() / 2)
    for scores, column, threshold in zip(probabilities.T[1:], labels.T[1:], thresholds[1:], strict=True):
        candidates = f1_score(np.tile(column[:, None], 21), scores[:, None] >= [threshold, *scores], average=None)
        assert candidates[0] == pytest.approx(candidates.max())


@pytest.mark.parametrize("num_groups", [2, 3, 12])
def test_group_folds_match_scikit_learn(num_groups):
    groups = np.random.default_rng(0).integers(num_groups, size=50)
    for fold, (_, rows) in enumerate(GroupKFold(min(3, num_groups)).split(groups, groups=groups)):
        assert (group_folds(groups, 3)[rows] == fold).all()


def test_evenly_spaced_rows_include_both_ends_and_no_duplicates():
    assert list(evenly_spaced(np.arange(10, 19), 3)) == [10, 14, 18]
    assert list(evenly_spaced(np.arange(3), 9)) == [0, 1, 2]


@pytest.mark.parametrize("standardize", [False, True])
def test_random_features_approximate_an_rbf_kernel_of_the_normalized_features(standardize):
    features = np.random.default_rng(0).normal(3, [0.01, 0.02, 0.05], (30, 3))
    scale = features.std(axis=0) * 3**0.5 if standardize else features.var(axis=0).sum() ** 0.5
    waves = np.exp(1j * features @ heads.random_frequencies(features, standardize))
    kernel = (waves @ waves.conj().T).real / waves.shape[1]
    np.testing.assert_allclose(kernel, rbf_kernel(features / scale, gamma=0.5), atol=0.1)


def test_constant_features_get_no_weight():
    mean, scale = heads.normalization(np.full((5, 2), 7, np.float32), standardize=True)
    assert (list(mean), list(scale)) == ([7, 7], [0, 0])


@pytest.mark.parametrize("num_groups", [1, 2])
def test_familiarity_is_measured_against_other_groups(num_groups):
    groups = np.arange(40) % num_groups
    features = np.random.default_rng(0).normal(size=(40, 6)) + 4 * np.eye(6)[groups]
    sources = groups if num_groups > 1 else np.arange(40)
    nearest = [row[sources != source].max() for row, source in zip(cosine_similarity(features), sources, strict=True)]
    low, median = np.percentile(nearest, [1, 50])
    assert fit_neighbors(features, groups).threshold == pytest.approx(low - (median - low) / 4, abs=1e-5)


def test_the_first_block_is_solved_exactly_and_the_second_takes_a_damped_step(monkeypatch):
    monkeypatch.setattr(heads, "MAX_DUAL_SAMPLES", 4)
    monkeypatch.setattr(heads, "MAX_PRIMAL_FEATURES", 4)
    rng = np.random.default_rng(0)
    features = rng.normal(size=(30, 8)).astype(np.float32)
    targets = rng.normal(1, size=(30, 2)).astype(np.float32)
    weights = rng.uniform(0.2, 3, 30)
    folds = np.repeat([NO_FOLD, 0], [20, 10])
    head = heads.fit_ridge(heads.Problem(features.__getitem__, targets, weights, folds, 1), np.sum, standardize=False)

    inputs = np.column_stack([(features - features.mean(axis=0)) / features.var(axis=0).sum() ** 0.5, np.ones(30)])
    ridge = Ridge(heads.BLOCK_PENALTY, fit_intercept=False)
    first = ridge.fit(inputs[:20], targets[:20], weights[:20]).predict(inputs)
    step = ridge.fit(inputs[20:], (targets - first)[20:], weights[20:]).predict(inputs)
    np.testing.assert_allclose(head[0].scores(features), first, atol=1e-3)
    np.testing.assert_allclose(head[NO_FOLD].scores(features), first + step / (1 + 2 * 20 / 8), atol=1e-3)


def test_heavily_weighted_duplicates_do_not_break_the_cholesky_factorization():
    features = np.tile(np.random.default_rng(0).normal(size=(2, 5)).astype(np.float32), (20, 1))
    targets = np.tile(np.eye(2, dtype=np.float32), (20, 1))
    problem = heads.Problem(features.__getitem__, targets, np.full(40, 1e7), np.arange(40) // 20, 2)
    head = heads.fit_ridge(problem, np.sum, standardize=False)
    np.testing.assert_allclose(head[NO_FOLD].scores(features), targets, atol=0.01)


def test_a_fold_with_a_single_training_clip_is_left_out():
    videos = labeled_videos(classes([0, 1, 0]), groups=np.array([0, 0, 1]))
    assert [fold.train.sum() for fold in split_videos(SPEC, videos).folds] == [2]


def test_clips_without_a_class_are_stratified_like_a_class():
    present = np.arange(9)[:, None] < [3, 3]
    assert list(inner_folds(np.array([0, 1, 2, *[0] * 6]), present)[3:]) == [0, 0, 1, 1, 2, 2]


@pytest.mark.parametrize("group_size", [3, 20])
def test_each_used_encoder_gets_one_cosine_detector_and_each_measurement_a_radius(group_size):
    present = classes([0, 1] * 10)
    names = ["motion_zoom.plain", "motion.plain", "motion.mirrored", "appearance.global", "other.few", "scene.layout"]
    source = SyntheticFeatures(present, dict.fromkeys(names, (4, 2)))
    for name, feature in source.specs.items():
        head = HeadOptions(tolerance=50) if name == "scene.layout" else HeadOptions(familiarity=True)
        source.specs[name] = feature.model_copy(update={"head": head})
    videos = labeled_videos(present, group_size)
    split = videos.split(np.arange(18), np.arange(18, 20), class_weights=False)
    fusion = FusionWeights({HeadKey(source.specs[name]): np.ones(1) for name in names[2:5]}, np.zeros((1, 2)))

    detectors = {
        feature.name: one for feature, one in fit_detectors(SplitModel(videos.targets, split), fusion, source).items()
    }
    assert list(detectors) == ["motion.plain", *names[3:]]
    assert detectors["scene.layout"].threshold == -50

    # With a single group, the inner folds are used in place of groups.
    groups = videos.groups if group_size == 3 else split.inner_folds
    expected = fit_neighbors(source.features("motion.plain", [""] * 20)[:18], groups[:18])
    assert detectors["motion.plain"].threshold == expected.threshold


def test_identical_training_samples_stay_familiar_despite_rounding():
    assert 0.99 < fit_neighbors(np.ones((4, 3)), np.arange(4)).threshold < 1 - np.finfo(np.float16).eps / 2
