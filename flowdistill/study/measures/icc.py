"""Compute the intraclass correlation of two raters, name it, and test whether chance could explain it."""

import math
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from scipy.special import fdtri

from flowdistill.temporal.agreement_scores import Rating

CONFIDENCE = 0.95
_NUM_PERMUTATIONS = 2000
_LENGTH_TOLERANCE = 0.05
"""Lengths that differ by less than this fraction count as equal."""


class Icc(NamedTuple):
    """An intraclass correlation and its 95% confidence interval. Undefined values are NaN."""

    value: float = math.nan
    low: float = math.nan
    high: float = math.nan


def intraclass_correlation(first: np.ndarray, second: np.ndarray) -> Icc:
    """Compute ICC(2,1), the absolute agreement of two raters' measurements (N,) (Shrout and Fleiss 1979).

    The confidence interval is that of McGraw and Wong (1996, Psychol Methods 1:30, table 7), as in R's ``psych``.
    The result is NaN with fewer than three subjects, or if all values are equal.

    Examples:
        >>> icc = intraclass_correlation(np.array([9.0, 6, 8, 7, 10, 6]), np.array([8.0, 5, 8, 5, 9, 6]))
        >>> [round(value, 2) for value in icc]
        [0.81, 0.03, 0.97]
    """
    count = len(first)
    if count < 3:
        return Icc()

    # With two raters, the mean squares of the two-way ANOVA follow from the sums and the differences.
    subjects = (first + second).var(ddof=1) / 2
    raters = count * (first - second).mean() ** 2 / 2
    error = (first - second).var(ddof=1) / 2
    total = subjects + error + 2 * (raters - error) / count
    if total < 1e-12:
        return Icc()
    value = float((subjects - error) / total)
    if value > 1 - 1e-9:
        return Icc(1.0, 1.0, 1.0)

    # Satterthwaite's approximation gives the degrees of freedom of the variance that is not due to the subjects.
    rater_term = 2 * value / (count * (1 - value)) * raters
    error_term = (1 + 2 * value * (count - 1) / (count * (1 - value))) * error
    with np.errstate(all="ignore"):
        degrees_of_freedom = (rater_term + error_term) ** 2 / (rater_term**2 + error_term**2 / (count - 1))
        f_low = fdtri(count - 1, degrees_of_freedom, (1 + CONFIDENCE) / 2)
        f_high = fdtri(degrees_of_freedom, count - 1, (1 + CONFIDENCE) / 2)
        disagreement = 2 * raters + (count - 2) * error
        low = count * (subjects - f_low * error) / (f_low * disagreement + count * subjects)
        high = count * (f_high * subjects - error) / (disagreement + count * f_high * subjects)
    # For a negative ICC, the degrees of freedom can be so small that the approximation breaks down.
    return Icc(value, float(low), float(high)) if low <= value <= high else Icc(value)


def rating(icc: float) -> Rating:
    """Name an ICC as Koo and Li do (2016, J Chiropr Med 15:155).

    Examples:
        >>> [rating(icc) for icc in (0.49, 0.5, 0.75, 0.9, 0.91)]
        ['poor', 'moderate', 'good', 'good', 'excellent']
    """
    if icc > 0.9:
        return "excellent"
    if icc >= 0.75:
        return "good"
    return "moderate" if icc >= 0.5 else "poor"


def rating_range(low: float | None, high: float | None) -> str:
    """Name a confidence interval, which is what Koo and Li recommend to report. An undefined one has no name.

    Examples:
        >>> rating_range(0.6, 0.95), rating_range(0.8, 0.85)
        ('moderate to excellent', 'good')
    """
    if low is None or high is None:
        return ""
    return " to ".join(dict.fromkeys([rating(low), rating(high)]))


@lru_cache(maxsize=8)
def _permutations(count: int) -> np.ndarray:
    """Return random permutations, int (_NUM_PERMUTATIONS, count). The seed is fixed, so that verdicts are stable."""
    return np.random.default_rng(0).permuted(np.tile(np.arange(count), (_NUM_PERMUTATIONS, 1)), axis=1)


def exceeds_chance(totals: np.ndarray, seconds: np.ndarray) -> bool:
    """Test whether two raters agree on the subjects more than they would if one rater's subjects were shuffled.

    The F distribution behind the ICC's interval assumes normal values of equal variance. Rare behaviors and unequal
    lengths violate that, and one extreme subject can then produce a high ICC. This permutation test is one-sided at
    2.5%, like the lower end of that interval. It first removes whatever the lengths alone explain.

    Args:
        totals: Each rater's measure of each subject, float (N, 2), not divided by the time.
        seconds: The time that was compared for each subject, float (N,).
    """
    lengths = seconds / seconds.mean()
    if np.ptp(lengths) < _LENGTH_TOLERANCE:
        return _correlates(totals)

    # The spread of a total is constant for a scripted event, grows with the square root of the length for random
    # events, and grows with the length if subjects differ in their rates. The test has to pass in all three cases.
    design = np.column_stack([np.ones(len(lengths)), lengths])
    for exponent in (0, 0.5, 1):
        weights = lengths[:, None] ** -exponent
        coefficients = np.linalg.lstsq(weights * design, weights * totals, rcond=None)[0]
        if not _correlates(weights * (totals - design @ coefficients)):
            return False
    return True


def _correlates(values: np.ndarray) -> bool:
    """Run a permutation test for a positive correlation between the two columns of ``values`` (N, 2)."""
    first, second = (values - values.mean(axis=0)).round(6).T
    observed = first @ second
    shuffled = second[_permutations(len(second))] @ first
    return bool(np.mean(shuffled >= observed - 1e-9 * abs(observed)) <= (1 - CONFIDENCE) / 2)
