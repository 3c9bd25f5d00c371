"""Test confidence intervals for grouped videos and for splits that share videos."""

import numpy as np
import pytest
from scipy import stats

from pipeline_lib.metrics.classification import mean_average_precision
from pipeline_lib.metrics.intervals import (
    Difference,
    Estimate,
    Interval,
    ResampledGroups,
    bootstrap,
    difference_of_videos,
    paired_interval,
    pseudo_values,
)


def gained(gains: np.ndarray, sizes: np.ndarray | int, first: int = 0) -> Difference:
    """Return the difference between two runs in which all videos of group ``first + k`` gain ``gains[k]``."""
    numbers = np.repeat(np.arange(len(gains)), sizes)
    groups = {f"{first + number}_{index}": f"{first + number}" for index, number in enumerate(numbers)}
    values = gains[numbers][None]
    return difference_of_videos(values, np.zeros_like(values), resampled=ResampledGroups.of(list(groups), groups))


@pytest.mark.parametrize("num_groups", [6, 40])
def test_groups_of_identical_videos_give_a_t_interval_over_groups(num_groups: int) -> None:
    gains = stats.norm.ppf((np.arange(num_groups) + 0.5) / num_groups)
    actual = gained(gains, 25)
    expected = stats.ttest_1samp(gains, 0).confidence_interval(0.95)
    # A plain bootstrap over six groups would be 30% narrower.
    assert (actual.low, actual.high) == pytest.approx(tuple(expected), rel=1e-9)
    assert "groups" in actual.over()


@pytest.mark.slow
def test_groups_are_weighted_by_their_number_of_videos() -> None:
    random = np.random.default_rng(0)
    sizes = random.integers(1, 12, size=300)
    gains = random.normal(sizes / 4)
    actual = gained(gains, sizes)
    expected = stats.bootstrap(
        (gains, sizes), lambda a, b: np.average(a, weights=b), paired=True, method="percentile", random_state=1
    )
    assert actual.mean == pytest.approx(np.average(gains, weights=sizes))
    assert (actual.low, actual.high) == pytest.approx(tuple(expected.confidence_interval), abs=0.015)


def is_significant(difference: Difference) -> bool:
    return difference.low > 0 or difference.high < 0


def simulate(
    random: np.random.Generator,
    num_videos: int,
    num_groups: int,
    correlation: float,
    num_folds: int = 1,
    num_seeds: int = 1,
    multi_label: bool = False,
    lead: float = 0.0,
) -> Difference:
    """Compare two models on groups of unequal sizes, within which each model's errors have this correlation."""
    shares = random.dirichlet(np.ones(num_groups))
    groups = np.append(np.arange(num_groups), random.choice(num_groups, num_videos - num_groups, p=shares))
    skill = correlation**0.5 * random.normal(size=(2, 1, num_groups, 3))[:, :, groups]
    skill = 0.3 + skill + (1 - correlation) ** 0.5 * random.normal(size=(2, num_seeds, num_videos, 3))
    skill[0] += lead

    folds = []
    for fold in range(min(num_folds, num_groups)):
        rows = np.flatnonzero(groups % num_folds == fold)
        videos = ResampledGroups(rows.tolist(), groups[rows].tolist())
        values = (skill[:, :, rows, 0] > 0).astype(float)
        if multi_label:
            labels = random.random((len(rows), 3)) < 0.3
            labels[0, 0] = True
            for run in np.ndindex(2, num_seeds):
                scores = np.where(labels, 1, -1) * skill[run][rows]
                values[run] = pseudo_values(mean_average_precision(scores, labels), videos)
        folds.append(difference_of_videos(*values, resampled=videos, limit=1.0))
    return Difference.of_splits(folds)


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(5, 5), (20, 20), (60, 2), (60, 4), (500, 3), (120, 6), (200, 20), (500, 100)])
@pytest.mark.parametrize(("correlation", "num_folds", "num_seeds"), [(0, 1, 1), (0.5, 3, 1), (0.5, 1, 3), (1, 1, 1)])
def test_equally_accurate_models_rarely_differ_significantly(
    sizes: tuple[int, int], correlation: float, num_folds: int, num_seeds: int
) -> None:
    random = np.random.default_rng(0)
    verdicts = [is_significant(simulate(random, *sizes, correlation, num_folds, num_seeds)) for _ in range(1000)]
    assert np.mean(verdicts) <= 0.07


@pytest.mark.slow
@pytest.mark.parametrize(("num_videos", "num_groups", "num_folds"), [(6, 6, 1), (30, 30, 1), (40, 6, 3)])
def test_models_of_equal_map_rarely_differ_significantly(num_videos: int, num_groups: int, num_folds: int) -> None:
    random = np.random.default_rng(0)
    differences = [simulate(random, num_videos, num_groups, 0.5, num_folds, multi_label=True) for _ in range(300)]
    assert np.mean(list(map(is_significant, differences))) <= 0.07


@pytest.mark.parametrize("multi_label", [False, True])
def test_a_better_model_is_significantly_better(multi_label: bool) -> None:
    assert simulate(np.random.default_rng(0), 300, 30, 0.1, num_folds=3, multi_label=multi_label, lead=0.7).low > 0


@pytest.mark.parametrize("num_ties", [0, 3, 200])
def test_few_disagreements_get_the_verdict_of_the_exact_mcnemar_test(num_ties: int) -> None:
    for wins in range(1, 13):
        for losses in range(4):
            gains = np.repeat([[1.0, -1.0, 0.0]], [wins, losses, num_ties], axis=1)
            difference = difference_of_videos(gains.clip(0), (-gains).clip(0), limit=1.0)
            assert is_significant(difference) == (stats.binomtest(wins, wins + losses).pvalue < 0.05)


@pytest.mark.parametrize(("num_videos", "tolerance"), [(50, 1e-9), (3000, 0.15)])
def test_the_pseudo_values_of_a_mean_have_its_value_and_variance(num_videos: int, tolerance: float) -> None:
    values = np.random.default_rng(0).random(num_videos)
    videos = ResampledGroups(range(num_videos), range(num_videos))
    actual = pseudo_values(lambda counts: np.average(values, weights=counts), videos)
    assert actual.mean() == pytest.approx(values.mean())
    assert actual.std() == pytest.approx(values.std(), rel=tolerance)


def test_splits_with_the_same_videos_do_not_narrow_the_interval() -> None:
    gains = np.tile(np.random.default_rng(0).normal(size=100), 2)
    one = gained(gains, 3)
    for shared in (200, 100, 0):
        both = Difference.of_splits([one, gained(gains, 3, 200 - shared)])
        # The mean of two errors with equal variance and correlation r has (1 + r) / 2 of that variance.
        assert both.high - both.low == pytest.approx((one.high - one.low) * np.sqrt((1 + shared / 200) / 2), rel=0.01)
        assert both.num_groups == 400 - shared
    few = gained(gains[:4], 3)
    assert Difference.of_splits([few, few]).low == pytest.approx(few.low)
    assert Difference.of_splits([few, few]).num_videos == few.num_videos


def test_folds_of_one_group_each_give_a_t_interval_over_groups() -> None:
    gains = np.array([-1.0, 0.0, 0.5, 2.0])
    actual = Difference.of_splits([gained(gains[[fold]], 10 + fold, fold) for fold in range(4)])
    assert (actual.low, actual.high) == pytest.approx(tuple(stats.ttest_1samp(gains, 0).confidence_interval()))


@pytest.mark.slow
def test_a_split_with_few_groups_keeps_the_error_rate_of_the_combined_interval() -> None:
    random = np.random.default_rng(0)
    many = gained(np.linspace(-0.01, 0.01, 100), 1, 4)
    differences = [Difference.of_splits([gained(random.normal(size=4), 10), many]) for _ in range(1000)]
    assert np.mean(list(map(is_significant, differences))) <= 0.07


@pytest.mark.parametrize(("groups", "expected"), [("a", True), ("ab", False), ("abc", True)])
def test_two_groups_cannot_tell_models_apart(groups: str, expected: bool) -> None:
    videos = ResampledGroups(range(30), list(30 * groups)[:30])
    difference = difference_of_videos(np.ones((1, 30)), np.zeros((1, 30)), resampled=videos, limit=1.0)
    assert is_significant(difference) == expected


def accuracy(correct: np.ndarray, groups: np.ndarray) -> Estimate:
    return bootstrap(lambda weights: weights @ correct / weights.sum(), groups)


@pytest.mark.parametrize("num_groups", [4, 40])
def test_copies_of_a_source_give_a_t_interval_over_sources(num_groups: int) -> None:
    values = np.linspace(0.4, 0.6, num_groups)
    groups = np.repeat(np.arange(num_groups), 50)
    interval = accuracy(values[groups], groups).interval()
    expected = stats.ttest_1samp(values, 0).confidence_interval(0.95)
    assert interval.high - interval.low == pytest.approx(expected.high - expected.low, rel=0.12)


@pytest.mark.parametrize("num_videos", [10, 10_000])
def test_models_that_always_agree_may_still_differ(num_videos: int) -> None:
    estimate = accuracy(np.arange(num_videos) % 2, np.arange(num_videos) % 3)
    interval = paired_interval(estimate, estimate)
    assert not interval.is_significant
    assert stats.binom.pmf(0, num_videos, interval.high) == pytest.approx(0.05)
    low, high = map(float, interval.format(signed=True).split(" to "))
    assert low < 0 < high


def significant_fraction(sizes: list[int], spread: float, gain: float, num_trials: int) -> float:
    """Simulate two models whose accuracy varies by ``spread`` between groups, and count significant differences."""
    generator = np.random.default_rng(0)
    groups = np.repeat(np.arange(len(sizes)), sizes)
    num_significant = 0
    for _ in range(num_trials):
        estimates = []
        for mean in (0.6 + gain, 0.6):
            accuracies = generator.normal(mean, spread, len(sizes))
            estimates.append(accuracy(generator.random(len(groups)) < accuracies[groups], groups))
        num_significant += paired_interval(*estimates).is_significant
    return num_significant / num_trials


@pytest.mark.slow
@pytest.mark.parametrize(("sizes", "spread"), [([100] * 3, 0.2), ([20, 60, 220], 0.15), ([10] * 3, 0.0)])
def test_equal_models_rarely_differ_significantly_with_three_groups(sizes: list[int], spread: float) -> None:
    assert significant_fraction(sizes, spread, gain=0.0, num_trials=250) <= 0.08


@pytest.mark.slow
def test_a_true_gain_is_detected() -> None:
    assert significant_fraction([20] * 20, spread=0.05, gain=0.15, num_trials=30) >= 0.8


def test_interval_bounds_are_rounded_outward():
    interval = Interval(0.2, 0.1239, 0.3211)
    assert (interval.format(), interval.format(signed=True)) == ("12.3 to 32.2", "+12.3 to +32.2")


@pytest.mark.parametrize(("num_first", "num_second"), [(50, 26), (49, 48), (0, 3), (50, 50), (30, 20)])
def test_the_interval_of_a_gain_is_symmetric_even_next_to_a_perfect_score(num_first: int, num_second: int) -> None:
    # The second accuracy is an estimate too, so the true gain can exceed the room that it seems to leave.
    videos = np.arange(50)
    first, second = videos < num_first, videos < num_second
    gain = (num_first - num_second) / 50

    difference = difference_of_videos(first[None].astype(float), second[None].astype(float), limit=1.0)
    interval = paired_interval(accuracy(first, videos), accuracy(second, videos))
    for low, high in [(difference.low, difference.high), (interval.low, interval.high)]:
        assert high - gain == pytest.approx(gain - low) and high > gain
