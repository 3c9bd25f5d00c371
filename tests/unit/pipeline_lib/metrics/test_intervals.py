"""Test confidence intervals for grouped videos and for splits that share videos."""

import numpy as np
import pytest
from scipy import stats

from pipeline_lib.metrics.intervals import (
    Difference,
    Estimate,
    Interval,
    ResampledGroups,
    bootstrap,
    difference_of_videos,
    paired_interval,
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
    assert (actual.low, actual.high) == pytest.approx(tuple(expected), rel=0.06)
    assert "groups" in actual.over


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


@pytest.mark.slow
@pytest.mark.parametrize(("num_groups", "num_splits"), [(5, 1), (4, 4), (30, 1)])
def test_equal_methods_rarely_differ_significantly_with_grouped_videos(num_groups: int, num_splits: int) -> None:
    random = np.random.default_rng(0)

    def is_clear() -> bool:
        actual = Difference.of_splits(
            [gained(random.normal(size=num_groups), 10, split * num_groups) for split in range(num_splits)]
        )
        return actual.low > 0 or actual.high < 0

    # A bootstrap over single videos would be wrong in half of the cases.
    assert np.mean([is_clear() for _ in range(150)]) <= 0.1


def test_splits_with_the_same_videos_do_not_narrow_the_interval() -> None:
    gains = np.random.default_rng(0).normal(size=200)
    one = gained(gains, 3)
    widths = {
        shared: (both := Difference.of_splits([one, gained(gains, 3, 200 - shared)])).high - both.low
        for shared in (200, 100, 0)
    }
    # The mean of two errors with equal variance and correlation r has (1 + r) / 2 of that variance.
    expected = {shared: (one.high - one.low) * np.sqrt((1 + shared / 200) / 2) for shared in widths}
    assert widths == pytest.approx(expected, rel=0.01)
    few = gained(gains[:4], 3)
    assert Difference.of_splits([few, few]).low == pytest.approx(few.low)


def test_a_split_with_few_groups_dominates_the_combined_interval() -> None:
    few, many = gained(np.array([-1.0, 0.0, 0.5, 2.0]), 10), gained(np.linspace(-0.01, 0.01, 500), 1, 4)
    both = Difference.of_splits([few, many])
    assert both.high - both.low == pytest.approx((few.high - few.low) / 2, rel=0.01)


def test_videos_are_resampled_individually_without_enough_groups() -> None:
    ids = ["a", "b", "c", "d"]
    some = ResampledGroups.of(ids, {"a": "video", "c": "video", "unevaluated": "other"})
    assert (some.names, some.of_videos.tolist()) == (("video", "b", "d"), [0, 1, 0, 2])
    values = np.array([[1.0, 0.0, 1.0, 0.0]])
    alone = difference_of_videos(values, 0 * values)
    for groups in (None, dict.fromkeys(ids, "video"), {"a": "video", "b": "video", "c": "other", "d": "other"}):
        actual = difference_of_videos(values, 0 * values, resampled=ResampledGroups.of(ids, groups))
        assert (actual.low, actual.high, actual.over) == (alone.low, alone.high, alone.over)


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


def test_the_bootstrap_over_few_groups_gets_bessels_correction() -> None:
    groups = ResampledGroups(tuple("abcd"), np.arange(8) // 2)
    difference = Difference.of_replicates(
        np.array([0.6]), np.array([0.5]), np.linspace(-1, 1, 201), 8, resampled=groups
    )
    assert (difference.below, difference.above) == pytest.approx(np.array([1.05, 0.85]) * (4 / 3) ** 0.5)


def test_one_sided_bootstrap_samples_add_no_margin_on_the_other_side() -> None:
    replicates = (np.array([0.6]), np.array([0.5]))
    assert Difference.of_replicates(*replicates, np.array([0.3, 0.4]), 8).low == pytest.approx(0.1)
    assert Difference.of_replicates(*replicates, np.array([-0.3, -0.4]), 8).high == pytest.approx(0.1)


def test_splits_combine_their_degrees_of_freedom_as_in_welchs_test():
    samples = [np.array([1.0, 4, 2, 9]), np.array([3.0, 1, 2, 5, 4, 3, 7])]
    splits = [Difference(0, 0.3 * stats.sem(one), 0.5 * stats.sem(one), 50, group_dof=len(one) - 1) for one in samples]
    assert Difference.of_splits(splits).group_dof == pytest.approx(stats.ttest_ind(*samples, equal_var=False).df)


def test_interval_bounds_are_rounded_outward():
    interval = Interval(0.2, 0.1239, 0.3211)
    assert (interval.format(), interval.format(signed=True)) == ("12.3 to 32.2", "+12.3 to +32.2")
