"""Define how well a rater's bout counts, durations and latencies agree with hand coding. Weights files store this."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from pipeline_lib.utils.errors import listing

Measure = Literal["bouts", "duration", "latency"]
Rating = Literal["excellent", "good", "moderate", "poor"]
Verdict = Literal[Rating, "too similar", "too few subjects", "too few bouts", "not validated"]
Unit = Literal["subject", "group", "recording"]
"""What counts as an independent sample. A group is the user's unit of cross-validation, such as a day or a site."""
VERDICTS = (
    *("hand-coded", "accepted", "excellent", "good", "too similar", "too few subjects", "too few bouts"),
    *("not validated", "moderate", "poor", "incomplete"),
)
"""The verdicts of a table's rows, from the most to the least trustworthy."""
SPLIT_BY_TIME = -1
"""The fold of a recording that was predicted by models trained on its other parts, or on those of its group."""


@dataclass(frozen=True, kw_only=True)
class ErrorModel:
    """A nested random-effects model of a rater's error. The variances refer to an exposure of 1 (see ``intervals``).

    Attributes:
        seconds: The hand-coded time that the model was fitted on.
        coded_total: The sum of the measure according to the hand coding.
        rated_total: The sum of the measure according to the rater.
        noise: The variance between the time blocks of one observation.
        between_observations: The variance between the observations of one subject.
        between_subjects: The variance between subjects.
        of_bias: The sampling variance of the estimated bias.
        num_blocks: The number of time blocks.
        num_observations: The number of observations.
        num_subjects: The number of subjects.
        latency_margin: The absolute error in seconds that 90% of latencies stay within. None if there are too few.
    """

    seconds: float
    coded_total: float
    rated_total: float
    noise: float
    between_observations: float
    between_subjects: float
    of_bias: float
    num_blocks: int
    num_observations: int
    num_subjects: int
    latency_margin: float | None = None


@dataclass(frozen=True)
class Agreement:
    """The agreement of a second coder or a model with hand coding, for one measure of one class.

    Undefined statistics are None. Means and differences are in bouts or seconds per observation of average length.

    Attributes:
        label: The class.
        measure: The measure.
        verdict: The name of the ICC according to Koo and Li (2016), or the reason why it has none.
        advice: What to do next. It is empty if the agreement is good, or if the measure does not apply to the class.
        unit: What ``num_subjects`` counts.
        num_subjects: The number of subjects that the ICC, the bias and the limits of agreement are computed from.
        num_observations: The number of observations of these subjects.
        num_bouts: The number of hand-coded bouts. For the latency, only the first bout of an observation counts.
        seconds: The time in these observations that both raters have scored.
        kappa: Cohen's kappa of the class, moment by moment.
        icc: ICC(2,1) across subjects.
        icc_low: The lower end of its 95% confidence interval.
        icc_high: The upper end of its 95% confidence interval.
        coded_mean: The mean according to the hand coding.
        bias: The mean difference, which is positive if the rater reports more than the hand coding.
        loa_low: The lower 90% limit of agreement.
        loa_high: The upper 90% limit of agreement.
        error_model: Predicts the rater's error for new subjects. None if there is too little evidence.
    """

    label: str
    measure: Measure
    verdict: Verdict = "not validated"
    advice: str = ""
    unit: Unit = "subject"
    num_subjects: int = 0
    num_observations: int = 0
    num_bouts: int = 0
    seconds: float = 0.0
    kappa: float | None = None
    icc: float | None = None
    icc_low: float | None = None
    icc_high: float | None = None
    coded_mean: float | None = None
    bias: float | None = None
    loa_low: float | None = None
    loa_high: float | None = None
    error_model: ErrorModel | None = None


def list_measures(agreements: Iterable[Agreement]) -> str:
    """Name the measures by class, as in ``fall (bouts, duration) and sit (latency)``."""
    measures = defaultdict(list)
    for agreement in agreements:
        measures[agreement.label].append(agreement.measure)
    return listing(f"{label} ({', '.join(names)})" for label, names in measures.items())
