"""The held-out error of predicted bout counts, durations and latencies, as a model's weights file stores it."""

from dataclasses import dataclass
from typing import Literal

Measure = Literal["bouts", "duration", "latency"]


@dataclass(frozen=True)
class ErrorVariance:
    """The variance components of a one-way random-effects model of the error, per unit of exposure."""

    within_subjects: float
    between_subjects: float
    of_bias: float
    """The sampling variance of the estimated bias."""
    num_blocks: int
    """The number of time blocks that the components were estimated from."""


@dataclass(frozen=True)
class HeldOutError:
    """How well one measure of one class agrees with hand coding that the model was not trained on."""

    label: str
    measure: Measure
    verdict: Literal["reliable", "unreliable", "not validated"] = "not validated"
    advice: str = ""
    """What to code next. It is empty if the measure is reliable or does not apply to the class."""
    num_subjects: int = 0
    num_observations: int = 0
    num_bouts: int = 0
    """The number of hand-coded bouts. For the latency, only the first bout of each observation counts."""
    coded_seconds: float = 0.0
    """The hand-coded time that was compared."""
    coded_total: float = 0.0
    """The sum of the measure according to the hand coding."""
    predicted_total: float = 0.0
    """The sum of the measure according to the held-out predictions."""
    variance: ErrorVariance | None = None
    """The spread of the error in bout counts and durations. None if there is too little evidence."""
    latency_margin: float | None = None
    """The absolute error in seconds that 90% of latencies stay within. None if there is too little evidence."""
