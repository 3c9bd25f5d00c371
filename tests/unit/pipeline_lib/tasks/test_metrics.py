"""Test metrics against scikit-learn, SciPy and closed forms."""

import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import special, stats
from scipy.special import softmax
from score_arrays import replaced, score_file, whole
from sklearn import metrics as reference

from pipeline_lib.config.experiments import Averaged
from pipeline_lib.metrics.classification import expected_calibration_error
from pipeline_lib.metrics.intervals import Difference, difference_of_videos, wilson_interval
from pipeline_lib.report.results import SplitReplicates
from pipeline_lib.report.tasks.classification import PRESENTATION
from pipeline_lib.tasks.classification import predictions
from pipeline_lib.tasks.classification import scores as score_files
from pipeline_lib.tasks.classification.metrics import ClassificationMetrics, evaluate_video
from pipeline_lib.tasks.classification.scores import (
    LabeledVideo,
    ScoreFile,
    same_clips,
)
from pipeline_lib.utils.errors import UserError


def random_scores(
    seed: int, num_videos: int = 60, num_classes: int = 7, clips: int = 3, labels: str = "same", signal: float = 1.0
) -> ScoreFile:
    generator = np.random.default_rng(seed)
    names = tuple(f"class {index}" for index in range(num_classes))
    truth = np.random.default_rng(99 if labels == "same" else seed).integers(num_classes, size=num_videos)
    videos = tuple(LabeledVideo(f"v{row:04d}", "validation", (names[truth[row]],)) for row in range(num_videos))
    video = np.repeat(np.arange(num_videos, dtype=np.int32), clips)
    logits = generator.normal(size=(num_videos * clips, num_classes)).astype(np.float32) * 2
    logits[np.arange(len(video)), truth[video]] += signal
    return score_file(videos, names, logits, {"inputs": {"manifests/x/summary.json": "m" * 64}})


def combine(members: dict[str, ScoreFile], folder: Path, average: Averaged = "scores") -> ScoreFile:
    predictions.combine({name: scores.path for name, scores in members.items()}, folder / "scores.h5", {}, average)
    return ScoreFile(folder / "scores.h5")


def paired_difference(first: list[ScoreFile], second: list[ScoreFile], paired: bool = True) -> Difference:
    return PRESENTATION.difference(
        SplitReplicates([run.path for run in first], [run.path for run in second], paired), {}
    )


def test_intervals_of_accuracy_differences_stay_within_100_points() -> None:
    videos = tuple(LabeledVideo(f"v{row}", "validation", ("ab"[row // 4],)) for row in range(6))
    groups = {video.id: str(row // 2) for row, video in enumerate(videos)}
    always_a, always_b = (
        score_file(videos, ("a", "b"), np.tile(row, (6, 1)), {}) for row in np.eye(2, dtype=np.float32)
    )

    # The three groups gain 1, 1 and −1, for which Student's interval would be 0.33 ± 2.87.
    difference = PRESENTATION.difference(SplitReplicates([always_a.path], [always_b.path]), groups)
    for result in (difference, Difference.of_splits([difference, difference])):
        assert (result.low, result.mean, result.high) == pytest.approx((-1, 1 / 3, 1))


def truth_of(scores: ScoreFile) -> np.ndarray:
    return np.array([scores.classes.index(video.labels[0]) for video in scores.videos])


@settings(max_examples=25, deadline=None)
@given(seed=st.integers(0, 10_000), num_classes=st.integers(2, 12), clips=st.integers(1, 4))
def test_accuracies_equal_scikit_learn(seed: int, num_classes: int, clips: int) -> None:
    scores = random_scores(seed, num_classes=num_classes, clips=clips)
    evaluation = ClassificationMetrics(scores)
    truth = truth_of(scores)
    mean = special.softmax(whole(scores).logits.astype(float), axis=1).reshape(-1, clips, num_classes).mean(axis=1)
    labels = np.arange(num_classes)
    assert evaluation.summary()["video_top1"] == pytest.approx(reference.accuracy_score(truth, mean.argmax(axis=1)))
    if num_classes > 5:
        expected = reference.top_k_accuracy_score(truth, mean, k=5, labels=labels)
        assert evaluation.summary()["video_top5"] == pytest.approx(expected, abs=1e-6)
    assert evaluation.summary()["clip_top1"] == pytest.approx(
        reference.accuracy_score(np.repeat(truth, clips), whole(scores).logits.argmax(axis=1))
    )
    present = np.unique(truth)
    recall = reference.recall_score(truth, mean.argmax(axis=1), labels=present, average="macro", zero_division=0)
    assert evaluation.summary()["mean_class_accuracy"] == pytest.approx(recall, abs=1e-6)
    matrix = np.zeros((num_classes, num_classes), dtype=np.int64)
    np.add.at(matrix, (truth, mean.argmax(axis=1)), 1)
    np.testing.assert_array_equal(evaluation.confusion, matrix)
    assert evaluation.summary()["negative_log_likelihood"] == pytest.approx(
        reference.log_loss(truth, mean, labels=labels), rel=1e-6
    )


@pytest.mark.parametrize("block_size", [1, 7, 180, 1000])
def test_videos_are_read_whole_across_checksum_blocks(monkeypatch: pytest.MonkeyPatch, block_size: int) -> None:
    monkeypatch.setattr(score_files, "CLIPS_PER_CHECKSUM", block_size)
    scores = random_scores(1, clips=3)
    rows = [0, 2, 30, 59]
    logits = [clips.logits for clips in scores.clips(scores.ids[row] for row in rows)]
    np.testing.assert_array_equal(logits, whole(scores).logits.reshape(60, 3, -1)[rows])


def test_a_logit_ensemble_averages_logits_as_in_i3d(tmp_path: Path) -> None:
    first, second = random_scores(1, clips=2), random_scores(2, clips=2)
    actual = whole(combine({"a": first, "b": second}, tmp_path, "logits")).logits
    expected = special.softmax((whole(first).logits + whole(second).logits) / 2, axis=1)
    np.testing.assert_allclose(special.softmax(actual, axis=1), expected, rtol=1e-5)


def test_ties_are_broken_by_the_class_order() -> None:
    logits = np.array([[0.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0]])
    results = [evaluate_video(logits, [label]) for label in range(7)]
    assert [result.top1 for result in results] == [False, True, False, False, False, False, False]
    assert [result.top5 for result in results] == [False, True, True, True, True, True, False]


def test_the_video_score_averages_probabilities_not_logits() -> None:
    # Two clips mildly favor class 1 and one strongly favors class 0. Mean logits predict 0, and mean probabilities 1.
    scores = random_scores(0, num_videos=1, num_classes=2, clips=3)
    logits = np.array([[0, 2.0], [0, 2.0], [30.0, 0]], dtype=np.float32)
    scores = replaced(scores, logits=logits)
    assert logits.mean(axis=0).argmax() == 0
    assert ClassificationMetrics(scores).videos["prediction"].tolist() == [1]


def test_a_video_with_several_labels_is_correct_if_any_is_predicted() -> None:
    videos = (LabeledVideo("a", "validation", ("x", "y")), LabeledVideo("b", "validation", ("z",)))
    logits = np.array([[0, 5, 0], [0, 5, 0]], dtype=np.float32)
    scores = score_file(videos, ("x", "y", "z"), logits, {})
    evaluation = ClassificationMetrics(scores)
    assert evaluation.summary()["video_top1"] == 0.5
    assert [entry["accuracy"] for entry in evaluation.class_table()] == [0.0, 1.0, 0.0]
    assert evaluation.confusion.tolist() == [[0, 1, 0], [0, 1, 0], [0, 1, 0]]


@settings(max_examples=20, deadline=None)
@given(seed=st.integers(0, 10_000), bins=st.integers(1, 20))
def test_calibration_error_equals_its_definition(seed: int, bins: int) -> None:
    generator = np.random.default_rng(seed)
    confidence = generator.uniform(0, 1, size=200)
    correct = generator.uniform(size=200) < confidence
    expected = 0.0
    for index in range(bins):
        inside = (confidence > index / bins) & (confidence <= (index + 1) / bins)
        if inside.any():
            expected += inside.mean() * abs(correct[inside].mean() - confidence[inside].mean())
    assert expected_calibration_error(confidence, correct, bins) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize(("correct", "trials"), [(0, 10), (7, 10), (160, 160), (83, 160)])
def test_the_interval_contains_the_proportions_that_a_score_test_does_not_reject(correct: int, trials: int) -> None:
    low, high = wilson_interval(correct, trials)
    for bound in {low, high} - {0.0, 1.0}:
        distance = abs(correct / trials - bound) / np.sqrt(bound * (1 - bound) / trials)
        assert distance == pytest.approx(stats.norm.ppf(0.975))
    assert (low == 0.0) == (correct == 0) and (high == 1.0) == (correct == trials)


def test_the_interval_over_videos_matches_a_bootstrap_and_the_normal_interval() -> None:
    values = np.random.default_rng(1).choice([-1.0, 0.0, 1.0], p=[0.1, 0.6, 0.3], size=400)
    actual = difference_of_videos(np.maximum(values, 0)[None], np.maximum(-values, 0)[None])
    expected = stats.bootstrap((values,), np.mean, n_resamples=10_000, method="percentile", random_state=2)
    assert actual.low == pytest.approx(expected.confidence_interval.low, abs=0.008)
    assert actual.high == pytest.approx(expected.confidence_interval.high, abs=0.008)
    half = 1.96 * values.std() / np.sqrt(len(values))
    assert (actual.low, actual.high) == pytest.approx((values.mean() - half, values.mean() + half), abs=0.01)
    assert difference_of_videos(np.maximum(values, 0)[None], np.maximum(-values, 0)[None]).low == actual.low


def test_paired_difference_is_the_difference_of_the_accuracies() -> None:
    first, second = random_scores(1, signal=3.0), random_scores(2, signal=0.5)
    result = paired_difference([first], [second])
    assert result.mean == pytest.approx(
        ClassificationMetrics(first).summary()["video_top1"] - ClassificationMetrics(second).summary()["video_top1"]
    )
    assert result.low < result.mean < result.high
    assert result.low > 0
    same = paired_difference([first, second], [first, second])
    assert same.mean == 0 and same.low == -same.high


@pytest.mark.slow
def test_with_very_many_videos_the_interval_is_a_t_interval_over_runs() -> None:
    random = np.random.default_rng(0)
    ours = np.stack([random.random(200_000) < accuracy for accuracy in (0.2, 0.5, 0.8)]).astype(float)
    theirs = np.stack([random.random(200_000) < accuracy for accuracy in (0.1, 0.3, 0.6)]).astype(float)

    def ends(difference: Difference) -> tuple[float, float]:
        return difference.low, difference.high

    one = stats.ttest_1samp(ours.mean(axis=1), 0).confidence_interval(0.95)
    assert ends(difference_of_videos(ours, np.zeros((1, 200_000)), False)) == pytest.approx(tuple(one), abs=1e-3)
    paired = stats.ttest_rel(ours.mean(axis=1), theirs.mean(axis=1)).confidence_interval(0.95)
    assert ends(difference_of_videos(ours, theirs, True)) == pytest.approx(tuple(paired), abs=1e-3)
    for other in (theirs, theirs[[0, 1, 2, 2]]):
        apart = stats.ttest_ind(ours.mean(axis=1), other.mean(axis=1), equal_var=False).confidence_interval(0.95)
        assert ends(difference_of_videos(ours, other, False)) == pytest.approx(tuple(apart), abs=1e-3)
    alone = difference_of_videos(ours[:1], theirs[:1])
    assert alone.high - alone.low < 0.01


@pytest.mark.slow
@pytest.mark.parametrize(("runs", "videos", "splits"), [(3, 160, 1), (5, 2000, 1), (3, 54, 4)])
def test_equal_methods_rarely_differ_significantly(runs: int, videos: int, splits: int) -> None:
    random = np.random.default_rng(runs)

    def evaluated(easiness: np.ndarray) -> np.ndarray:
        # Accuracy also varies by about 5 points from run to run.
        probabilities = special.expit(easiness + random.normal(0, 0.5, size=(runs, 1)))
        return (random.random((runs, videos)) < probabilities).astype(float)

    def is_clear() -> bool:
        actual = []
        for _ in range(splits):
            easiness = random.normal(1.5, 1.5, size=videos)
            actual.append(difference_of_videos(evaluated(easiness), evaluated(easiness)))
        together = Difference.of_splits(actual)
        return together.low > 0 or together.high < 0

    # The interval has 95% coverage. A bootstrap over runs would miss in 10 to 29% of cases.
    assert np.mean([is_clear() for _ in range(200)]) <= 0.08


def test_two_seeds_give_the_interval_over_videos() -> None:
    """Two models at 98%, whose difference is +0.6 points with one seed and −1.3 with the other."""
    first, second = np.ones((2, 2, 160))
    first[0, :2] = second[0, :3] = first[1, 3:7] = second[1, 5:7] = 0
    two_seeds = difference_of_videos(first, second)
    pooled = difference_of_videos(first.mean(0)[None], second.mean(0)[None])
    assert (two_seeds.low, two_seeds.high) == pytest.approx((pooled.low, pooled.high))
    assert -0.02 < two_seeds.low < 0 < two_seeds.high < 0.02


def test_models_that_never_disagree_are_not_known_to_be_equal() -> None:
    scores = random_scores(1)
    result = paired_difference([scores], [scores])
    assert stats.binom.pmf(0, result.num_videos, [-result.low, result.high]) == pytest.approx(0.05)


def test_the_difference_is_that_of_the_means_over_all_runs() -> None:
    runs = [random_scores(seed, signal=signal) for seed, signal in ((1, 3.0), (2, 1.0), (3, 0.5))]
    result = paired_difference(runs[:1], runs[1:], paired=False)
    accuracies = [ClassificationMetrics(one).summary()["video_top1"] for one in runs]
    assert result.mean == pytest.approx(accuracies[0] - np.mean(accuracies[1:]))
    assert (result.num_first, result.num_second) == (1, 2)
    assert "videos only" in result.over()


def test_the_difference_over_splits_is_their_mean_with_an_interval_over_all_videos() -> None:
    random = np.random.default_rng(0)
    actual = []
    for _ in range(4):
        ours, theirs = (random.random((1, 400)) < 0.8).astype(float), (random.random((1, 400)) < 0.5).astype(float)
        actual.append(difference_of_videos(ours, theirs))
    together = Difference.of_splits(actual)
    assert together.mean == pytest.approx(np.mean([one.mean for one in actual]))
    assert (together.num_videos, together.num_splits) == (1600, 4)
    # Independent splits halve the width of the interval.
    width = np.mean([one.high - one.low for one in actual])
    assert together.high - together.low == pytest.approx(width / 2, rel=0.1)
    assert actual[0].over() in together.over() and "4 splits" in together.over()
    assert Difference.of_splits(actual[:1]) is actual[0]


def test_unequal_variances_across_splits_give_welchs_interval() -> None:
    random = np.random.default_rng(0)
    splits = [random.normal(0, spread, size=5) for spread in (0.09, 0.01)]
    splits = [runs - runs.mean() + 0.1 for runs in splits]
    # The videos add no variance, so the interval depends only on the runs.
    actual = [difference_of_videos(np.tile(runs[:, None], 100), np.zeros((5, 100))) for runs in splits]
    together = Difference.of_splits(actual)
    # The mean of two splits is half the difference between the first and the negated second.
    expected = stats.ttest_ind(splits[0], -splits[1], equal_var=False).confidence_interval(0.95)
    assert (together.low, together.high) == pytest.approx((expected.low / 2, expected.high / 2))


def test_pairing_is_narrower_than_independent_samples() -> None:
    # The two networks agree on nearly all videos, so pairing removes most of the variance.
    first = random_scores(3, num_videos=400, signal=1.0)
    logits = whole(first).logits.copy()
    logits[:30] = 0
    second = replaced(first, logits=logits)
    result = paired_difference([first], [second])
    accuracy = ClassificationMetrics(first).summary()["video_top1"]
    assert result.high - result.low < 2 * 1.96 * np.sqrt(2 * accuracy * (1 - accuracy) / 400) / 2


def test_different_manifests_are_refused(tmp_path: Path) -> None:
    first, second = random_scores(1), random_scores(2)
    other = replaced(second, record={"inputs": {"manifests/x/summary.json": "n" * 64}})
    with pytest.raises(UserError, match="manifests"):
        paired_difference([first], [other])
    with pytest.raises(UserError, match="manifests"):
        combine({"a": first, "b": other}, tmp_path)


def without(scores: ScoreFile, lacking: set[str]) -> ScoreFile:
    """Return the scores of the remaining videos, computed independently of the library."""
    kept = [row for row, video in enumerate(scores.videos) if video.id not in lacking]
    logits = whole(scores).logits[np.isin(whole(scores).video, kept)]
    return replaced(scores, videos=[scores.videos[row] for row in kept], logits=logits)


@pytest.mark.slow
@settings(max_examples=20, deadline=None)
@given(st.sets(st.integers(0, 59), max_size=30), st.sets(st.integers(0, 59), max_size=28))
def test_ensembles_and_differences_use_the_common_videos(first_lacks: set[int], second_lacks: set[int]) -> None:
    first, second = random_scores(1), random_scores(2)
    lacks = [{f"v{row:04d}" for row in rows} for rows in (first_lacks, second_lacks)]
    one, other = without(first, lacks[0]), without(second, lacks[1])
    common = [without(scores, lacks[0] | lacks[1]) for scores in (first, second)]
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "whole").mkdir()
        actual = combine({"a": one, "b": other}, Path(folder))
        expected = combine(dict(zip("ab", common, strict=True)), Path(folder) / "whole")
        assert actual.videos == expected.videos
        np.testing.assert_array_equal(whole(actual).logits, whole(expected).logits)
        np.testing.assert_array_equal(whole(actual).video, whole(expected).video)
    actual, expected = paired_difference([one], [other]), paired_difference(*([each] for each in common))
    for name in ("mean", "low", "high", "num_videos"):
        assert getattr(actual, name) == getattr(expected, name)


def test_no_common_video_is_an_error(tmp_path: Path) -> None:
    first, second = random_scores(1), random_scores(2)
    one = without(first, {f"v{row:04d}" for row in range(30)})
    other = without(second, {f"v{row:04d}" for row in range(30, 60)})
    with pytest.raises(UserError, match="common"):
        combine({"a": one, "b": other}, tmp_path)


def test_per_class_differences_add_up() -> None:
    first, second = random_scores(1, signal=3.0), random_scores(2, signal=0.5)
    rows = PRESENTATION.class_differences(SplitReplicates([first.path], [second.path]))
    weights = np.array([row.num_examples for row in rows])
    total = (np.array([row.difference for row in rows]) * weights).sum() / weights.sum()
    assert total == pytest.approx(
        ClassificationMetrics(first).summary()["video_top1"] - ClassificationMetrics(second).summary()["video_top1"]
    )
    table = {entry["class"]: entry["accuracy"] for entry in ClassificationMetrics(first).class_table()}
    assert all(table[row.name] == pytest.approx(row.first, abs=1e-6) for row in rows)


def test_ensemble_is_the_mean_of_softmax(tmp_path: Path) -> None:
    first, second = random_scores(1), random_scores(2)
    ensemble = combine({"a": first, "b": second}, tmp_path)
    expected = np.mean([special.softmax(whole(one).logits.astype(float), 1) for one in (first, second)], axis=0)
    np.testing.assert_allclose(softmax(whole(ensemble).logits.astype(np.float64), axis=-1), expected, atol=1e-6)
    assert same_clips(ensemble, first, first.ids)
    videos = (whole(first).video_probabilities + whole(second).video_probabilities) / 2
    np.testing.assert_allclose(whole(ensemble).video_probabilities, videos, atol=1e-6)


def test_ensemble_of_different_clips_and_class_orders(tmp_path: Path) -> None:
    first, second = random_scores(1, clips=3), random_scores(2, clips=2)
    order = np.argsort([5, 3, 0, 1, 6, 2, 4])
    classes = tuple(second.classes[i] for i in order)
    shuffled = replaced(second, classes=classes, logits=whole(second).logits[:, order])
    ensemble = combine({"a": first, "b": shuffled}, tmp_path)
    videos = (whole(first).video_probabilities + whole(second).video_probabilities) / 2
    np.testing.assert_allclose(whole(ensemble).video_probabilities, videos, atol=1e-6)
    assert whole(ensemble).starts.tolist() == [-1] * 60


def test_an_ensemble_of_confident_members_does_not_underflow(tmp_path: Path) -> None:
    first = random_scores(1, num_videos=1, num_classes=2, clips=1)
    sure = replaced(first, logits=np.array([[500.0, -500.0]], dtype=np.float32))
    ensemble = combine({"a": sure, "b": sure}, tmp_path)
    np.testing.assert_allclose(whole(ensemble).logits, [[0, -1000]])


def test_nan_scores_are_refused_instead_of_counted_as_correct() -> None:
    scores = random_scores(1)
    logits = whole(scores).logits.copy()
    logits[7] = np.nan
    with pytest.raises(UserError, match=r"v0002.*finite"):
        ClassificationMetrics(replaced(scores, logits=logits))


def test_an_ensemble_of_different_clips_has_no_clip_accuracy(tmp_path: Path) -> None:
    first, second = random_scores(1), random_scores(2, clips=2)
    (tmp_path / "same").mkdir()
    assert (
        "clip_top1" in ClassificationMetrics(combine({"a": first, "b": random_scores(2)}, tmp_path / "same")).summary()
    )
    summary = ClassificationMetrics(combine({"a": first, "b": second}, tmp_path)).summary()
    assert "clip_top1" not in summary and summary["video_top1"] > 0
