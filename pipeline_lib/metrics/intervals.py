"""95% confidence intervals of metrics and of their differences.

Videos from one source have correlated errors, so whole groups are resampled. ``Estimate`` bootstraps one set of
predictions. ``Difference`` compares two experiments with a jackknife, over all of their splits and replicates.
"""

import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import numpy as np
from scipy.special import ndtri, stdtrit

NUM_RECOMPUTED = 200
"""Resamples of a metric that is computed again for each. That suffices for a standard error (Efron and Tibshirani, "An
Introduction to the Bootstrap", section 6.4)."""
MIN_GROUPS = 2.1
"""The smallest effective number of groups. Two often have equal gains by chance, and then show no variance."""
MIN_REPLICATES = 3
"""Two replicates say almost nothing about their variance: Student's interval would be ±12.7 standard errors."""

Statistic = Callable[[np.ndarray], float]
"""A metric as a function of how often each of N videos is counted, int (N,). NaN where it is undefined."""


def resamples(count: int, draws: int = NUM_RECOMPUTED) -> Iterator[np.ndarray]:
    """Yield the multiplicity of each of ``count`` items in each bootstrap resample, with a fixed seed."""
    generator = np.random.default_rng(0)
    for _ in range(draws):
        yield np.bincount(generator.integers(count, size=count), minlength=count)


def wilson_interval(num_correct: int, num_trials: int) -> tuple[float, float]:
    """Return the 95% Wilson score interval of a proportion."""
    # SciPy's `binomtest` gives the same interval, but importing it takes longer than a small evaluation.
    z = ndtri(0.975)
    num_wrong = num_trials - num_correct
    center = (num_correct + z**2 / 2) / (num_trials + z**2)
    half_width = z * math.sqrt(num_correct * num_wrong / num_trials + z**2 / 4) / (num_trials + z**2)
    return float(center - half_width) if num_correct else 0.0, float(center + half_width) if num_wrong else 1.0


def unseen_fraction(num_videos: int) -> float:
    """Return the 95% upper bound on the rate of an outcome that none of ``num_videos`` has (the rule of three).

    This is the minimum half-width of an interval. The bootstrap gives 0 if, say, two models never disagree.
    """
    return float(1 - 0.05 ** (1 / num_videos))


class Interval(NamedTuple):
    """A metric or a difference of metrics with its 95% CI, as fractions."""

    value: float
    low: float
    high: float

    @property
    def is_significant(self) -> bool:
        """Whether the interval excludes 0."""
        return self.low > 0 or self.high < 0

    def format(self, signed: bool = False) -> str:
        """Format the ends in percent, such as ``-0.1 to +2.4``. They are rounded outward, so they never coincide."""
        sign = "+" if signed else ""
        low = math.floor(1000 * self.low) / 10
        high = math.ceil(1000 * self.high) / 10
        return f"{low:{sign}.1f} to {high:{sign}.1f}"


@dataclass(frozen=True)
class Estimate:
    """A metric in [0, 1] with its bootstrap.

    Attributes:
        value: The metric on all videos.
        draws: Its values in the resamples, by the number of resampled units: the groups, and the single videos.
    """

    value: float
    draws: dict[int, np.ndarray]

    def interval(self, lowest: float = 0.0) -> Interval:
        """Return Student's interval with the bootstrap's standard error, cut to [``lowest``, 1].

        It is the wider of those over groups and over videos, since a few groups can agree by chance. Percentiles would
        not do for so few: they cannot reach beyond the best and the worst group.
        """
        margin = unseen_fraction(max(self.draws))
        for num_units, draws in self.draws.items():
            if num_units > 1:
                error = np.nanstd(draws) * math.sqrt(num_units / (num_units - 1))
                margin = max(margin, float(stdtrit(num_units - 1, 0.975) * error))
        return Interval(self.value, max(lowest, self.value - margin), min(1.0, self.value + margin))


def bootstrap(statistic: Statistic, groups: np.ndarray) -> Estimate:
    """Evaluate a metric on N videos and on resamples of them. ``groups`` (N,) names the source of each video."""
    names, group_of_video = np.unique(groups, return_inverse=True)
    # If each video is a group, the two are one entry.
    units = {len(names): group_of_video, len(groups): np.arange(len(groups))}
    draws = {}
    for num_units, unit_of_video in units.items():
        draws[num_units] = np.array([statistic(counts[unit_of_video]) for counts in resamples(num_units)])
    return Estimate(statistic(np.ones(len(groups), np.int64)), draws)


def paired_interval(first: Estimate, second: Estimate) -> Interval:
    """Return first − second of two models that were evaluated on the same videos, in the same order."""
    draws = {num_units: draws - second.draws[num_units] for num_units, draws in first.draws.items()}
    return Estimate(first.value - second.value, draws).interval(lowest=-1.0)


class ResampledGroups(NamedTuple):
    """The ID and the group of each of N videos. A video without a group is its own, named by its ID."""

    ids: Sequence[Hashable]
    groups: Sequence[Hashable]

    @classmethod
    def of(cls, ids: Sequence[str], groups: Mapping[str, str] | None = None) -> "ResampledGroups":
        """Look up ``ids`` in ``groups`` (ID → group)."""
        return cls(ids, [groups.get(id, id) for id in ids] if groups else ids)


def _indices(names: Iterable[Hashable]) -> np.ndarray:
    """Return the index of each name among the distinct names, in their order of appearance."""
    numbers: dict[Hashable, int] = {}
    return np.array([numbers.setdefault(name, len(numbers)) for name in names])


def _effective_count(shares: np.ndarray) -> float:
    """Return Kish's effective number of units, given their (N,) shares of a total."""
    return float(1 / np.square(shares).sum())


def _jackknife_margin(gains: np.ndarray, weights: np.ndarray, units: np.ndarray) -> float:
    """Return the half-width of the t interval of a weighted mean, from leaving out one unit at a time.

    Unlike the bootstrap, this stays reliable with few units of unequal size (MacKinnon, Nielsen and Webb,
    "Cluster-robust inference: a guide to empirical practice", Journal of Econometrics 2023).

    Args:
        gains: (N,) values.
        weights: (N,) weights that sum to 1.
        units: int (N,) index of each value's group or video.
    """
    totals = np.bincount(units, weights * gains)
    shares = np.bincount(units, weights)
    count = len(shares)
    if count == 1:
        return 0.0

    mean = totals.sum()
    left_out_means = (mean - totals) / (1 - shares)
    squares = np.square(left_out_means - mean)
    if not squares.any():
        return 0.0
    error = math.sqrt((count - 1) / count * squares.sum())

    # A few units may hold most of the weight, or most of the variance. The latter gives Satterthwaite's degrees of
    # freedom, in which the fourth power of a normal deviation estimates 3σ⁴.
    degrees = min(_effective_count(shares) - 1, 3 * _effective_count(squares / squares.sum()))
    return float(stdtrit(max(degrees, 1), 0.975)) * error


def _mcnemar_margin(contributions: np.ndarray) -> float:
    """Return the smallest significant sum of the videos' (N,) contributions to a difference, if their signs are random.

    For two accuracies, this is McNemar's test with continuity correction. It needs at least six disagreements.
    """
    variance = np.square(contributions).sum()
    if not variance:
        return 0.0
    step = variance / np.abs(contributions).sum()
    return float(ndtri(0.975) * math.sqrt(variance) + step)


@dataclass(frozen=True, eq=False)
class Difference:
    """Difference of two experiments' means over replicates (first − second) with its 95% CI, in the metric's unit.

    There are two sources of variance: the videos, and the replicates if there are at least ``MIN_REPLICATES``. Their
    margins are combined following Zou and Donner ("Construction of confidence intervals about effect measures",
    Statistics in Medicine 2008).

    Attributes:
        gains: (N,) difference on each video of each split.
        weights: (N,) weights of ``gains`` in the mean, which sum to 1.
        videos: the video and the group of each of ``gains``.
        num_first: replicates of the first experiment per split.
        num_second: replicates of the second experiment per split.
        paired: whether the replicates have the same seeds.
        error: standard error over replicates, or 0 with too few replicates.
        degrees: degrees of freedom of ``error``.
        num_splits: number of splits averaged.
        limit: largest possible magnitude of the difference, to which the CI is clipped; 1 for a metric in [0, 1].
    """

    gains: np.ndarray = field(repr=False)
    weights: np.ndarray = field(repr=False)
    videos: ResampledGroups = field(repr=False)
    num_first: int
    num_second: int
    paired: bool
    error: float
    degrees: float
    num_splits: int
    limit: float

    @classmethod
    def of_splits(cls, splits: "Sequence[Difference]") -> "Difference":
        """Average over a dataset's splits. A video or a group that several of them share counts once in the CI."""
        if len(splits) == 1:
            return splits[0]

        ids = [id for split in splits for id in split.videos.ids]
        groups = [group for split in splits for group in split.videos.groups]
        return cls(
            gains=np.concatenate([split.gains for split in splits]),
            weights=np.concatenate([split.weights for split in splits]) / len(splits),
            videos=ResampledGroups(ids, groups),
            num_first=min(split.num_first for split in splits),
            num_second=min(split.num_second for split in splits),
            paired=all(split.paired for split in splits),
            error=math.hypot(*(split.error for split in splits)) / len(splits),
            degrees=_welch_dof([(split.error**2, split.degrees) for split in splits]),
            num_splits=len(splits),
            limit=max(split.limit for split in splits),
        )

    @cached_property
    def mean(self) -> float:
        """The difference."""
        return math.fsum(self.weights * self.gains)

    @cached_property
    def _video_indices(self) -> np.ndarray:
        return _indices(zip(self.videos.groups, self.videos.ids, strict=True))

    @property
    def num_videos(self) -> int:
        """Number of distinct videos that both experiments were evaluated on."""
        return int(self._video_indices.max()) + 1

    @property
    def num_groups(self) -> int:
        """Number of groups of these videos."""
        return len(set(self.videos.groups))

    @cached_property
    def video_margin(self) -> float:
        """Half-width of the CI over the videos alone. Groups can only widen it, since a few can agree by chance."""
        groups = _indices(self.videos.groups)
        margin = max(_jackknife_margin(self.gains, self.weights, units) for units in (groups, self._video_indices))
        if math.isinf(self.limit):
            return margin

        # Accuracy and AP change in steps, so a small sample can show far less variance than there is.
        if self.num_groups > 1 and _effective_count(np.bincount(groups, self.weights)) < MIN_GROUPS:
            return math.inf
        contributions = np.bincount(self._video_indices, self.weights * self.gains)
        return max(margin, _mcnemar_margin(contributions), unseen_fraction(self.num_videos))

    @property
    def replicate_margin(self) -> float:
        """Half-width of the t interval over replicates alone."""
        return float(stdtrit(self.degrees, 0.975)) * self.error if self.degrees else 0.0

    @property
    def low(self) -> float:
        """Lower end of the 95% CI."""
        return max(-self.limit, self.mean - math.hypot(self.video_margin, self.replicate_margin))

    @property
    def high(self) -> float:
        """Upper end of the 95% CI."""
        return min(self.limit, self.mean + math.hypot(self.video_margin, self.replicate_margin))

    def over(self, unit: str = "video") -> str:
        """Describe the sources of variance that the CI covers. ``unit`` is what to call a sample."""
        fewer, more = sorted((self.num_first, self.num_second))
        videos = f"{unit}s"
        if self.num_groups < self.num_videos:
            videos = f"{self.num_groups} groups of {unit}s" if self.num_groups > 1 else f"the {unit}s of one group"
        if more < MIN_REPLICATES:
            sources = f"{videos} only; fewer than {MIN_REPLICATES} seeds"
        elif fewer >= MIN_REPLICATES:
            sources = f"training runs and {videos}"
        else:
            sources = f"{videos} and the {more} training runs of one; the other has fewer than {MIN_REPLICATES}"
        return sources if self.num_splits == 1 else f"{sources}; mean of {self.num_splits} splits"


def _welch_dof(variances: Sequence[tuple[float, float]]) -> float:
    """Return the Welch-Satterthwaite degrees of freedom for (squared standard error, degrees of freedom) pairs."""
    total = sum(variance for variance, _ in variances)
    denominator = sum(variance**2 / degrees for variance, degrees in variances if variance)
    return total**2 / denominator if denominator else float(sum(degrees for _, degrees in variances))


def percentile_interval(draws: np.ndarray | Sequence[float]) -> tuple[float, float]:
    """Return the 95% percentile interval of bootstrap resamples, ignoring NaNs."""
    low, high = np.nanquantile(draws, [(1 - 0.95) / 2, (1 + 0.95) / 2])
    return float(low), float(high)


def difference_of_videos(
    first: np.ndarray,
    second: np.ndarray,
    paired: bool = True,
    resampled: ResampledGroups | None = None,
    limit: float = math.inf,
) -> Difference:
    """Compute the difference of two experiments in a metric that is a mean over videos.

    Args:
        first: (R1, N), the metric of each replicate on each video.
        second: (R2, N), the same for the experiment that is subtracted.
        paired: Whether replicate k of both has the same seed.
        resampled: The videos and their groups. None stands for unrelated videos that no other split contains.
        limit: The largest possible magnitude of the difference, which is 1 for an accuracy.
    """
    num_videos = first.shape[1]
    if resampled is None:
        ids = [object() for _ in range(num_videos)]
        resampled = ResampledGroups(ids, ids)

    variances = []
    for replicates in [first - second] if paired else [first, second]:
        count = len(replicates)
        if count >= MIN_REPLICATES:
            variances.append((float(replicates.mean(axis=1).var(ddof=1)) / count, count - 1))

    return Difference(
        gains=first.mean(axis=0) - second.mean(axis=0),
        weights=np.full(num_videos, 1 / num_videos),
        videos=resampled,
        num_first=len(first),
        num_second=len(second),
        paired=paired,
        error=math.sqrt(sum(variance for variance, _ in variances)),
        degrees=_welch_dof(variances),
        num_splits=1,
        limit=limit,
    )


def pseudo_values(statistic: Statistic, videos: ResampledGroups) -> np.ndarray:
    """Express a metric such as mAP as a mean over videos, with Tukey's jackknife pseudo-values.

    Beyond ``NUM_RECOMPUTED`` videos, they are left out in blocks that follow the groups. The first video of a block
    then carries the effect of all of them, which preserves the variance.

    Returns:
        (N,) values for ``difference_of_videos``, whose mean is the metric.
    """
    num_videos = len(videos.ids)
    value = statistic(np.ones(num_videos, np.int64))
    by_group = np.argsort(_indices(videos.groups), kind="stable")

    effects = np.zeros(num_videos)
    for block in np.array_split(by_group, min(num_videos, NUM_RECOMPUTED)):
        counts = np.ones(num_videos, np.int64)
        counts[block] = 0
        effects[block[0]] = counts.sum() * np.nan_to_num(value - statistic(counts))
    return np.asarray(value + effects - effects.mean())
