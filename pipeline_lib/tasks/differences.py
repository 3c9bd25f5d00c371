"""The difference between two experiments, and how much of it may be chance."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from scipy.special import ndtri, stdtrit

NUM_RESAMPLES = 10_000
DRAWS_AT_ONCE = 1 << 24
LEAST_GROUPS = 3
"""Two groups often gain equally many videos by chance, which would give an interval without any width."""


@dataclass(frozen=True)
class ResampledGroups:
    """What a bootstrap draws: whole groups of videos, because videos of one source are recognized or mistaken together.

    Attributes:
        names: of the groups; a video without one is a group of its own, under its id.
        of_videos: int (N,), the place of each video's group among the names.
    """

    names: tuple[str, ...]
    of_videos: np.ndarray

    @classmethod
    def of(cls, ids: Sequence[str], groups: Mapping[str, str] | None = None) -> "ResampledGroups":
        """Those of some videos. With fewer than ``LEAST_GROUPS`` groups each video is drawn alone.

        Args:
            ids: of the videos.
            groups: id → group, of the videos that have one.
        """
        own = [groups.get(id, id) for id in ids] if groups else ids
        if len(set(own)) < LEAST_GROUPS:
            own = ids
        places = {name: place for place, name in enumerate(dict.fromkeys(own))}
        return cls(tuple(places), np.array([places[name] for name in own], dtype=np.int64))


@dataclass(frozen=True)
class Difference:
    """The mean over the runs of the first minus that of the second, with its 95 % interval, in the figure's unit.

    Videos and training runs are two sources of chance. What the videos do is known from a bootstrap, what the runs do
    from their standard deviation; the two are added as Zou and Donner do ("Construction of confidence intervals about
    effect measures", Statistics in Medicine 2008). A bootstrap over two or three runs would call a difference clear
    where there is none in one of five cases.

    Attributes:
        mean: the difference.
        below: from the mean to the lower end of the bootstrap's interval over the videos, ≥ 0.
        above: from the mean to its upper end, ≥ 0.
        num_videos: that both judged, of all splits.
        num_first: runs of the first, on a split.
        num_second: those of the second.
        paired: whether they have the same seeds.
        error: standard error of the mean over the runs; 0 where nothing is known of it: with one run each.
        degrees: of freedom of ``error``.
        num_splits: over which the difference is a mean.
        degrees_of_groups: of freedom of ``below`` and ``above``; infinite where single videos were drawn.
        resampled: the names of what the bootstrap drew; empty where they are not known.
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
    degrees_of_groups: float = math.inf
    resampled: frozenset[str] = field(default=frozenset(), repr=False)

    @classmethod
    def of_runs(
        cls,
        first: np.ndarray,
        second: np.ndarray,
        draws: np.ndarray,
        num_videos: int,
        paired: bool = True,
        resampled: ResampledGroups | None = None,
    ) -> "Difference":
        """That of two experiments on one split.

        Args:
            first: (R1,), the figure of each run on all videos.
            second: (R2,).
            draws: the difference of the means over the runs in a bootstrap's resamples of the videos.
            num_videos: N.
            paired: run k of both has the same seed (R1 = R2), so that what they share is no difference.
            resampled: what the bootstrap drew; None: single videos, which no other split has.
        """
        mean, (low, high) = float(first.mean() - second.mean()), interval(draws)
        samples = [first - second] if paired else [first, second]
        known = [(float(runs.var(ddof=1)) / len(runs), len(runs) - 1) for runs in samples if len(runs) > 1]
        names = frozenset(resampled.names if resampled else ())
        degrees = len(names) - 1 if 0 < len(names) < num_videos else math.inf
        # A bootstrap's variance divides by the number of groups, and the unbiased one by one less.
        unbiased = math.sqrt(1 + 1 / degrees)
        return cls(
            mean=mean,
            below=unbiased * max(0.0, mean - low),
            above=unbiased * max(0.0, high - mean),
            num_videos=num_videos,
            num_first=len(first),
            num_second=len(second),
            paired=paired,
            error=math.sqrt(sum(squared for squared, _ in known)),
            degrees=_degrees_of_sum(known),
            degrees_of_groups=degrees,
            resampled=names,
        )

    @classmethod
    def of_splits(cls, found: "Sequence[Difference]") -> "Difference":
        """The mean over the splits of a dataset, which are all that there are.

        Splits that judge some of the same videos err together. A group is taken to favor the first experiment
        equally in every split that has it, which is the most that it can do.
        """
        if len(found) == 1:
            return found[0]
        names = [one.resampled for one in found]
        correlation = np.array([[len(a & b) / math.sqrt(len(a) * len(b) or 1) for a in names] for b in names])
        np.fill_diagonal(correlation, 1.0)
        degrees = _degrees_of_sum([((one.below + one.above) ** 2, one.degrees_of_groups) for one in found])
        below, above = np.array([[one.below, one.above] for one in found]).T / len(found)
        return cls(
            mean=float(np.mean([one.mean for one in found])),
            below=math.sqrt(below @ correlation @ below),
            above=math.sqrt(above @ correlation @ above),
            num_videos=sum(one.num_videos for one in found),
            num_first=min(one.num_first for one in found),
            num_second=min(one.num_second for one in found),
            paired=all(one.paired for one in found),
            error=math.hypot(*(one.error for one in found)) / len(found),
            degrees=_degrees_of_sum([(one.error**2, one.degrees) for one in found]),
            num_splits=len(found),
            # Splits that share all their groups know no more than one of them.
            degrees_of_groups=max(1.0, degrees * len(found) / correlation.sum()),
            resampled=frozenset().union(*names),
        )

    @property
    def _expansion(self) -> float:
        """Student's quantile over the normal one, which is that of a bootstrap: few groups say little of others.

        Hesterberg, "What teachers should know about the bootstrap", The American Statistician 2015: the expanded
        percentile interval.
        """
        degrees = self.degrees_of_groups
        return 1.0 if math.isinf(degrees) else float(stdtrit(degrees, 0.975) / ndtri(0.975))

    @property
    def of_training(self) -> float:
        """Half the interval over the training runs alone: Student's quantile times their standard error."""
        return float(stdtrit(self.degrees, 0.975)) * self.error if self.degrees else 0.0

    @property
    def low(self) -> float:
        """The lower end of the 95 % interval."""
        return self.mean - math.hypot(self._expansion * self.below, self.of_training)

    @property
    def high(self) -> float:
        """Its upper end."""
        return self.mean + math.hypot(self._expansion * self.above, self.of_training)

    @property
    def over(self) -> str:
        """What the interval is over."""
        fewer, more = sorted((self.num_first, self.num_second))
        videos = "videos" if math.isinf(self.degrees_of_groups) else "groups of videos"
        if more == 1:
            found = f"{videos}; one training run each"
        elif fewer > 1:
            found = f"training runs and {videos}"
        else:
            found = f"{videos} and the {more} training runs of one; one run of the other"
        return found if self.num_splits == 1 else f"{found}; mean of {self.num_splits} splits"

    def as_data(self) -> dict[str, Any]:
        """Plain data for JSON."""
        names = ("mean", "low", "high", "num_videos", "num_first", "num_second", "paired", "num_splits")
        return {name: getattr(self, name) for name in names}


def _degrees_of_sum(known: Sequence[tuple[float, float]]) -> float:
    """Welch's and Satterthwaite's degrees of freedom of a sum of squared standard errors, each with its own.

    Of two runs beside five, or of splits on one of which runs differ most, less is known than all runs together say.
    """
    total = sum(squared for squared, _ in known)
    doubt = sum(squared**2 / degrees for squared, degrees in known if squared)
    return total**2 / doubt if doubt else float(sum(degrees for _, degrees in known))


def interval(draws: np.ndarray, confidence: float = 0.95) -> tuple[float, float]:
    """The percentile interval of a bootstrap's resamples; draws without a figure (NaN) are left out."""
    low, high = np.nanquantile(draws, [(1 - confidence) / 2, (1 + confidence) / 2])
    return float(low), float(high)


def difference_of_videos(
    first: np.ndarray, second: np.ndarray, paired: bool = True, resampled: ResampledGroups | None = None
) -> Difference:
    """mean(first) − mean(second), with its interval over videos and training runs.

    Args:
        first: (R1, N) one figure per run and video.
        second: (R2, N) on the same videos.
        paired: run k of both has the same seed.
        resampled: of these videos; None draws each alone.
    """
    values = first.mean(axis=0) - second.mean(axis=0)
    draws = _resampled_means(values, np.arange(len(values)) if resampled is None else resampled.of_videos)
    return Difference.of_runs(first.mean(axis=1), second.mean(axis=1), draws, len(values), paired, resampled)


def _resampled_means(values: np.ndarray, of_videos: np.ndarray) -> np.ndarray:
    """The mean over the videos in bootstrap resamples of their groups, (NUM_RESAMPLES,); the seed is fixed.

    Args:
        values: (N,) one per video.
        of_videos: int (N,), the number of each video's group, from 0 and without gaps.
    """
    groups = np.stack([np.bincount(of_videos, values), np.bincount(of_videos)], axis=1)
    # Groups of equal sum and size are alike, so that memory is needed for the distinct ones alone.
    distinct, counts = np.unique(groups, axis=0, return_counts=True)
    random, shares = np.random.default_rng(0), counts / len(groups)
    # Some resamples at a time: figures that are no mere right or wrong have a value for each video.
    at_once = max(1, DRAWS_AT_ONCE // len(distinct))
    totals = np.concatenate(
        [
            random.multinomial(len(groups), shares, size=min(at_once, NUM_RESAMPLES - done)) @ distinct
            for done in range(0, NUM_RESAMPLES, at_once)
        ]
    )
    means: np.ndarray = totals[:, 0] / totals[:, 1]
    return means
