"""95% confidence intervals of metrics and of their differences.

Videos from one source have correlated errors, so the bootstrap resamples whole groups. ``Estimate`` is for one set of
predictions, and ``Difference`` adds the variation between replicates and averages over splits.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from scipy.special import ndtri, stdtrit

NUM_RESAMPLES = 10_000
"""Bootstrap resamples of a mean, which are cheap."""
NUM_RECOMPUTED = 200
"""Resamples of a metric that is computed again for each. That suffices for a standard error (Efron and Tibshirani, "An
Introduction to the Bootstrap", section 6.4)."""
MAX_CHUNK_ITEMS = 1 << 24
MIN_GROUPS = 3
"""With only two groups, equal gains are common by chance and would give a zero-width interval."""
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
    # Lazy import: scipy.stats takes seconds to load, and most commands only read stored metrics.
    from scipy.stats import binomtest

    interval = binomtest(num_correct, num_trials).proportion_ci(0.95, method="wilson")
    return float(interval.low), float(interval.high)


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


@dataclass(frozen=True)
class ResampledGroups:
    """Units of a cluster bootstrap. Videos from one source have correlated errors, so they form a group.

    Attributes:
        names: group names. An ungrouped video is its own group, named by its id.
        of_videos: int (N,), index of each video's group in ``names``.
    """

    names: tuple[str, ...]
    of_videos: np.ndarray

    @classmethod
    def of(cls, ids: Sequence[str], groups: Mapping[str, str] | None = None) -> "ResampledGroups":
        """Group ``ids`` by ``groups`` (id → group), or use single videos if there are fewer than ``MIN_GROUPS``."""
        names = [groups.get(id, id) for id in ids] if groups else ids
        if len(set(names)) < MIN_GROUPS:
            names = ids
        indices = {name: i for i, name in enumerate(dict.fromkeys(names))}
        return cls(tuple(indices), np.array([indices[name] for name in names], dtype=np.int64))


@dataclass(frozen=True)
class Difference:
    """Difference of two experiments' means over replicates (first − second) with its 95% CI, in the metric's unit.

    There are two sources of variance: videos, estimated by bootstrap, and replicates, estimated from their standard
    deviation if there are at least ``MIN_REPLICATES``. They are combined following Zou and Donner ("Construction of
    confidence intervals about effect measures", Statistics in Medicine 2008). Bootstrapping over so few replicates
    instead would give a false positive rate of about 20%.

    Attributes:
        mean: the difference.
        below: distance from the mean to the lower end of the bootstrap interval over videos, ≥ 0.
        above: distance from the mean to its upper end, ≥ 0.
        num_videos: number of videos evaluated by both, summed over splits.
        num_first: replicates of the first experiment per split.
        num_second: replicates of the second experiment per split.
        paired: whether the replicates have the same seeds.
        error: standard error over replicates, or 0 with too few replicates.
        degrees: degrees of freedom of ``error``.
        num_splits: number of splits averaged.
        group_dof: degrees of freedom of ``below`` and ``above``; infinite if single videos were resampled.
        resampled: names of the resampled groups, or empty if unknown.
        limit: largest possible magnitude of the difference, to which the CI is clipped; 1 for a metric in [0, 1].
    """

    mean: float
    below: float
    above: float
    num_videos: int
    num_first: int = 1
    num_second: int = 1
    paired: bool = True
    error: float = 0.0
    degrees: float = 0.0
    num_splits: int = 1
    group_dof: float = math.inf
    resampled: frozenset[str] = field(default=frozenset(), repr=False)
    limit: float = math.inf

    @classmethod
    def of_replicates(
        cls,
        first: np.ndarray,
        second: np.ndarray,
        draws: np.ndarray,
        num_videos: int,
        paired: bool = True,
        resampled: ResampledGroups | None = None,
        limit: float = math.inf,
    ) -> "Difference":
        """Compute the difference on one split.

        Args:
            first: (R1,), the metric of each replicate on all videos.
            second: (R2,), the same for the other experiment.
            draws: difference of the means over replicates in each bootstrap resample of the videos.
            num_videos: number of videos.
            paired: whether replicate k of both has the same seed (R1 = R2), so that seed effects cancel.
            resampled: bootstrap groups. None means single videos that no other split contains.
            limit: largest possible magnitude of the difference.
        """
        mean = float(first.mean() - second.mean())
        low, high = percentile_interval(draws)
        samples = [first - second] if paired else [first, second]
        variances = [
            (float(replicates.var(ddof=1)) / len(replicates), len(replicates) - 1)
            for replicates in samples
            if len(replicates) >= MIN_REPLICATES
        ]

        names = frozenset(resampled.names if resampled else ())
        degrees = len(names) - 1 if 0 < len(names) < num_videos else math.inf
        # Bessel's correction: the bootstrap variance divides by n groups instead of n − 1.
        unbiased = math.sqrt(1 + 1 / degrees)

        return cls(
            mean=mean,
            below=unbiased * max(0.0, mean - low),
            above=unbiased * max(0.0, high - mean),
            num_videos=num_videos,
            num_first=len(first),
            num_second=len(second),
            paired=paired,
            error=math.sqrt(sum(variance for variance, _ in variances)),
            degrees=_welch_dof(variances),
            group_dof=degrees,
            resampled=names,
            limit=limit,
        )

    @classmethod
    def of_splits(cls, splits: "Sequence[Difference]") -> "Difference":
        """Average over a dataset's splits, which are treated as fixed rather than sampled.

        Splits that share videos have correlated errors. We conservatively assume that a group has the same effect in
        every split that contains it.
        """
        if len(splits) == 1:
            return splits[0]

        names = [split.resampled for split in splits]
        correlation = np.eye(len(splits))
        for (i, first), (j, second) in itertools.permutations(enumerate(names), 2):
            correlation[i, j] = len(first & second) / math.sqrt(len(first) * len(second) or 1)

        degrees = _welch_dof([((split.below + split.above) ** 2, split.group_dof) for split in splits])
        below, above = np.array([[split.below, split.above] for split in splits]).T / len(splits)
        return cls(
            mean=float(np.mean([split.mean for split in splits])),
            below=math.sqrt(below @ correlation @ below),
            above=math.sqrt(above @ correlation @ above),
            num_videos=sum(split.num_videos for split in splits),
            num_first=min(split.num_first for split in splits),
            num_second=min(split.num_second for split in splits),
            paired=all(split.paired for split in splits),
            error=math.hypot(*(split.error for split in splits)) / len(splits),
            degrees=_welch_dof([(split.error**2, split.degrees) for split in splits]),
            num_splits=len(splits),
            # Splits that share all their groups have the degrees of freedom of a single split.
            group_dof=max(1.0, degrees * len(splits) / correlation.sum()),
            resampled=frozenset().union(*names),
            limit=max(split.limit for split in splits),
        )

    @property
    def _expansion(self) -> float:
        """Ratio of the t to the normal quantile, which widens the bootstrap interval when there are few groups.

        This is the expanded percentile interval of Hesterberg, "What teachers should know about the bootstrap", The
        American Statistician 2015.
        """
        degrees = self.group_dof
        return 1.0 if math.isinf(degrees) else float(stdtrit(degrees, 0.975) / ndtri(0.975))

    @property
    def replicate_margin(self) -> float:
        """Half-width of the t interval over replicates alone."""
        return float(stdtrit(self.degrees, 0.975)) * self.error if self.degrees else 0.0

    @property
    def low(self) -> float:
        """Lower end of the 95% CI."""
        return max(-self.limit, self.mean - math.hypot(self._expansion * self.below, self.replicate_margin))

    @property
    def high(self) -> float:
        """Upper end of the 95% CI."""
        return min(self.limit, self.mean + math.hypot(self._expansion * self.above, self.replicate_margin))

    @property
    def over(self) -> str:
        """Description of the sources of variance that the CI covers."""
        fewer, more = sorted((self.num_first, self.num_second))
        videos = "videos" if math.isinf(self.group_dof) else "groups of videos"
        if more < MIN_REPLICATES:
            sources = f"{videos} only; fewer than {MIN_REPLICATES} seeds"
        elif fewer >= MIN_REPLICATES:
            sources = f"training runs and {videos}"
        else:
            sources = f"{videos} and the {more} training runs of one; the other has fewer than {MIN_REPLICATES}"
        return sources if self.num_splits == 1 else f"{sources}; mean of {self.num_splits} splits"

    def as_data(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        names = ("mean", "low", "high", "num_videos", "num_first", "num_second", "paired", "num_splits")
        return {name: getattr(self, name) for name in names}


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
        resampled: The bootstrap groups. None resamples single videos.
        limit: The largest possible magnitude of the difference, which is 1 for an accuracy.
    """
    values = first.mean(axis=0) - second.mean(axis=0)
    draws = _resampled_means(values, np.arange(len(values)) if resampled is None else resampled.of_videos)
    return Difference.of_replicates(
        first.mean(axis=1), second.mean(axis=1), draws, len(values), paired, resampled, limit
    )


def _resampled_means(values: np.ndarray, of_videos: np.ndarray) -> np.ndarray:
    """Return (NUM_RESAMPLES,) cluster-bootstrap means of ``values``, with a fixed seed. Group ids are 0 … G − 1."""
    groups = np.stack([np.bincount(of_videos, values), np.bincount(of_videos)], axis=1)
    # Groups with the same sum and size are interchangeable, so keep only the distinct ones.
    distinct, counts = np.unique(groups, axis=0, return_counts=True)
    generator = np.random.default_rng(0)
    # Work in chunks to bound memory: a continuous metric has a distinct value per video.
    chunk_size = max(1, MAX_CHUNK_ITEMS // len(distinct))
    chunks = []
    for start in range(0, NUM_RESAMPLES, chunk_size):
        size = min(chunk_size, NUM_RESAMPLES - start)
        chunks.append(generator.multinomial(len(groups), counts / len(groups), size) @ distinct)
    totals = np.concatenate(chunks)
    means: np.ndarray = totals[:, 0] / totals[:, 1]
    return means
