"""Evaluate a second coder or a model against hand coding. ``compare_raters`` treats both in the same way.

The unit of analysis is the subject. Repeated observations of a subject are pooled, because they are not independent.
Counts and durations are compared as rates, because two raters would otherwise agree merely that more happens in a
longer recording. docs/measures.md explains the verdicts, and benchmarks/calibration.py checks them.
"""

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Literal, NamedTuple

import numpy as np
import pandas as pd

from flowdistill.study.measures.bouts import MEASURES, measure_bouts
from flowdistill.study.measures.ethogram import Ethogram, RaterPair, Track, unit_of
from flowdistill.study.measures.icc import exceeds_chance, intraclass_correlation, rating
from flowdistill.study.measures.intervals import fit_error_model, t_quantile
from flowdistill.temporal.agreement_scores import Agreement, Measure, Unit, Verdict
from flowdistill.temporal.events import Recording, Span, intersect_spans, total_seconds, unassisted
from flowdistill.temporal.segmentation import cohen_kappa
from pipeline_lib.utils.errors import counted

POINT_SECONDS = 1.0
"""For Cohen's kappa, a point event counts as present for this long."""
BLOCK_SECONDS = 60.0
MIN_BOUTS = 10
MIN_SUBJECTS = 3
"""The number of subjects with a bout that an ICC, limits of agreement and intervals need."""
MIN_RATED_SUBJECTS = 5
"""With fewer subjects, not even perfect agreement is significant in a permutation test, so the ICC gets no name."""
MIN_VARIATION = 0.1
"""Subjects are too similar for an ICC if the coefficient of variation of their hand-coded values is below this."""
MIN_RELATIVE_LENGTH = 0.2
"""A subject is left out of the ICC if less than this fraction of the median subject's time was compared."""
UNNAMED_CODER = "unnamed coder"
HAND_CODING = "hand coding"

RaterKind = Literal["coder", "predicted", "checked"]


class Raters(NamedTuple):
    """Two raters and the observations that both of them have scored.

    Attributes:
        reference: The name of the first rater.
        other: The name of the second rater.
        pairs: The two raters' ethograms for each observation.
        kind: Whether the second rater is a person, the model, or a simulated coder who checks the model's suggestions.
        is_blind: Whether one of the two worked in blind mode in every observation.
        obstacle: Why the pairs say nothing about new subjects, and what to do about it. Empty if they do.
    """

    reference: str
    other: str
    pairs: Sequence[RaterPair]
    kind: RaterKind = "coder"
    is_blind: bool = False
    obstacle: str = ""


class Comparison(NamedTuple):
    """The outcome of comparing two raters.

    Attributes:
        raters: The raters.
        agreements: The statistics of each class and measure.
        points: The values behind the statistics, with the columns ``label``, ``measure``, ``subject``, ``reference``
            and ``other``. None for the statistics in a weights file.
        blocks: The result of ``compare_measures`` in short time bins. None for the statistics in a weights file.
    """

    raters: Raters
    agreements: Sequence[Agreement]
    points: pd.DataFrame | None = None
    blocks: pd.DataFrame | None = None

    @property
    def name(self) -> str:
        """The names of both raters."""
        return f"{self.raters.reference} vs. {self.raters.other}"


def pair_coders(
    recordings: Sequence[Recording], classes: Sequence[str], missing: Sequence[Sequence[Span]] | None = None
) -> list[Raters]:
    """Find all pairs of coders who have coded the same recordings.

    Accepted suggestions are left out, and so is the time in which each recording's frames are ``missing``.
    """
    # The coder whose labels are used most often is the reference.
    num_used = Counter(recording.coder for recording in recordings if recording.codings)
    pairs = defaultdict(list)
    is_blind = defaultdict(list)
    for index, recording in enumerate(recordings):
        gaps = missing[index] if missing else ()
        names = sorted(recording.codings, key=lambda name: (-num_used[name], name))
        for coders in itertools.combinations(names, 2):
            ethograms = [Ethogram.from_recording(unassisted(recording.coded_by(name)), classes) for name in coders]
            pairs[coders].append(RaterPair(*(ethogram.without_time(gaps) for ethogram in ethograms)))
            is_blind[coders].append(any(recording.codings[name].is_blind for name in coders))

    raters = []
    for coders in sorted(pairs):
        reference, other = (name or UNNAMED_CODER for name in coders)
        raters.append(Raters(reference, other, pairs[coders], "coder", all(is_blind[coders])))
    return raters


def compare_measures(pairs: Sequence[RaterPair], bin_seconds: float | None = None) -> pd.DataFrame:
    """Measure both raters' bouts side by side. Both ethograms of a pair must have the same classes and span.

    Returns:
        The columns ``pair_index``, ``label`` and ``observed_seconds``, those of the sheet, the references' measures,
        and the other raters' measures as ``other_{column}``. Rows that either rater has not observed are left out.
    """
    reference = measure_bouts([pair.reference for pair in pairs], bin_seconds)
    other = measure_bouts([pair.other for pair in pairs], bin_seconds)

    names = [*MEASURES.values(), "latency_interrupted"]
    kept = [*itertools.takewhile("label".__ne__, reference.columns), "label", "observed_seconds", *names]
    table = pd.concat([reference[kept], other[names].add_prefix("other_")], axis=1)
    is_observed = (reference["observed_seconds"].to_numpy() > 0) & (other["observed_seconds"].to_numpy() > 0)
    return table[is_observed].reset_index(names="pair_index")


def _compare_latencies(pairs: Sequence[RaterPair]) -> pd.DataFrame:
    """Compare the observations in which the raters' latencies are known, or are known to differ."""
    # Neither rater is cut to the shared time, because a bout that is found too late has to count in full.
    table = compare_measures([pair.aligned() for pair in pairs])
    difference = (table["other_latency_seconds"] - table["latency_seconds"]).astype(float)
    # A latency that ends at unobserved time is a lower bound. It only tells something if the other one is shorter.
    is_informative = difference.notna()
    is_informative &= ~table["latency_interrupted"].astype(bool) | (difference < 0)
    is_informative &= ~table["other_latency_interrupted"].astype(bool) | (difference > 0)
    # Observations in which neither rater saw a bout would add long, error-free latencies and flatter the agreement.
    return table[is_informative & (table["bouts"] + table["other_bouts"] > 0)]


def _present(track: Track) -> list[Span]:
    """Return the time in which a class is present, with point events widened to ``POINT_SECONDS``."""
    points = [bout.start for bout in track.bouts if bout.start == bout.end]
    if not points:
        return track.bouts
    widened = [Span(time - POINT_SECONDS / 2, time + POINT_SECONDS / 2) for time in points]
    return intersect_spans([*track.bouts, *widened], track.known)


def _kappa(pairs: Iterable[RaterPair], label: str) -> float:
    """Compute Cohen's kappa of one class in continuous time, for pairs whose ethograms have the same known time."""
    confusion = np.zeros((2, 2))
    for reference, other in pairs:
        if label not in reference.tracks:
            continue
        first = _present(reference.tracks[label])
        second = _present(other.tracks[label])
        both = total_seconds(intersect_spans(first, second))
        only_first = total_seconds(first) - both
        only_second = total_seconds(second) - both
        neither = total_seconds(reference.tracks[label].known) - both - only_first - only_second
        confusion += [[neither, only_second], [only_first, both]]
    return cohen_kappa(confusion) if confusion.any() else math.nan


class _Subjects(NamedTuple):
    """One measure of one class, pooled by subject. Each array has one row per subject.

    Attributes:
        names: The subjects.
        totals: The sum according to each rater, float (N, 2).
        values: What the statistics compare, float (N, 2): the mean latency, or the count or duration scaled to an
            observation of average length.
        seconds: The time that was compared.
        num_observations: The number of observations.
        num_bouts: The number of hand-coded bouts.
    """

    names: np.ndarray
    totals: np.ndarray
    values: np.ndarray
    seconds: np.ndarray
    num_observations: np.ndarray
    num_bouts: np.ndarray


def _pool_subjects(rows: pd.DataFrame, measure: Measure) -> _Subjects:
    """Pool the rows of one class in ``compare_measures`` by their ``unit``."""
    names, subjects = np.unique(rows["unit"].to_numpy(str), return_inverse=True)

    def sum_by_subject(values: "pd.Series | np.ndarray") -> np.ndarray:
        return np.bincount(subjects, np.asarray(values, float))

    column = MEASURES[measure]
    totals = np.column_stack([sum_by_subject(rows[column]), sum_by_subject(rows[f"other_{column}"])])
    seconds = sum_by_subject(rows["observed_seconds"])
    num_observations = sum_by_subject(~rows["pair_index"].duplicated())
    if measure == "latency":
        means = totals / num_observations[:, None]
        return _Subjects(names, means, means, seconds, num_observations, sum_by_subject(rows["bouts"] > 0))

    # The rate in a short stretch is so extreme that it would decide the ICC alone.
    is_kept = seconds >= MIN_RELATIVE_LENGTH * np.median(seconds)
    values = totals / seconds[:, None] * seconds[is_kept].sum() / num_observations[is_kept].sum()
    pooled = (names, totals, values, seconds, num_observations, sum_by_subject(rows["bouts"]))
    return _Subjects(*(array[is_kept] for array in pooled))


def _missing_evidence(subjects: _Subjects, measure: Measure, unit: Unit) -> tuple[Verdict, str] | None:
    """Return the verdict and the advice if there is too little hand coding to estimate an error."""
    num_subjects = MIN_SUBJECTS - int(np.count_nonzero(subjects.num_bouts))
    num_bouts = max(MIN_BOUTS - int(subjects.num_bouts.sum()), num_subjects)
    if num_bouts <= 0:
        return None

    verdict: Verdict = "too few subjects" if len(subjects.names) < MIN_SUBJECTS else "too few bouts"
    where = f" (in at least {counted(num_subjects, f'more {unit}')})" if num_subjects > 0 else ""
    if measure == "latency":
        return (
            verdict,
            f"Hand-code {counted(num_bouts, 'more recording')}{where} from the start through the first bout.",
        )
    return verdict, f"Hand-code {counted(num_bouts, 'more bout')}{where}, and mark the time around them as done."


def _verdict(subjects: _Subjects, icc: float, measure: Measure, raters: Raters, unit: Unit) -> tuple[Verdict, str]:
    """Name an ICC or say why it has no name, and give advice."""
    is_similar = False
    for coded in (subjects.values[:, 0], subjects.totals[:, 0] / subjects.num_observations):
        is_similar |= bool(coded.std(ddof=1) <= MIN_VARIATION * coded.mean())
    has_enough = len(subjects.names) >= MIN_RATED_SUBJECTS
    seconds = subjects.seconds / subjects.num_observations if measure == "latency" else subjects.seconds
    is_significant = has_enough and exceeds_chance(subjects.totals, seconds)

    name = rating(icc)
    if is_significant and name in ("good", "excellent"):
        return name, ""
    if is_similar:
        return "too similar", f"The {unit}s are too similar for an ICC. Use the bias and the limits of agreement."
    if is_significant or (has_enough and name == "poor"):
        remedies = {
            "coder": "Have the coders agree on the definition of the class.",
            "predicted": "Check the suggestions, or code more examples and retrain.",
            "checked": "Adjust more boundaries, code more examples and retrain, or code these recordings by hand.",
        }
        return name, remedies[raters.kind]
    return "too few subjects", f"The ICC needs more {unit}s. Until then, use the bias and the limits of agreement."


def _defined(value: float) -> float | None:
    return None if math.isnan(value) else float(value)


def _assign_verdict(agreement: Agreement, rows: pd.DataFrame, subjects: _Subjects, raters: Raters) -> Agreement:
    """Complete an agreement with the statistics of one measure, its verdict and its error model."""
    count = len(subjects.names)
    coded, other = subjects.values.T
    agreement = replace(
        agreement,
        num_subjects=count,
        num_observations=int(subjects.num_observations.sum()),
        num_bouts=int(subjects.num_bouts.sum()),
        seconds=float(subjects.seconds.sum()),
    )
    if agreement.measure == "duration" and agreement.num_bouts and not coded.any():
        # Point events have no duration to compare.
        return replace(agreement, advice="")

    icc = intraclass_correlation(coded, other)
    bias = float((other - coded).mean())
    # These are the limits of Bland and Altman (1986) as a prediction interval, which also holds for few subjects.
    margin = math.nan
    if count >= MIN_SUBJECTS:
        margin = t_quantile(count - 1) * (other - coded).std(ddof=1) * math.sqrt(1 + 1 / count)
    agreement = replace(
        agreement,
        icc=_defined(icc.value),
        icc_low=_defined(icc.low),
        icc_high=_defined(icc.high),
        coded_mean=float(coded.mean()),
        bias=bias,
        loa_low=_defined(bias - margin),
        loa_high=_defined(bias + margin),
    )
    if raters.obstacle:
        return agreement

    missing = _missing_evidence(subjects, agreement.measure, agreement.unit)
    verdict, advice = missing or _verdict(subjects, icc.value, agreement.measure, raters, agreement.unit)
    error_model = None if missing else fit_error_model(rows, agreement.measure)
    return replace(agreement, verdict=verdict, advice=advice, error_model=error_model)


def compare_raters(raters: Raters, classes: Sequence[str]) -> Comparison:
    """Compute the agreement of two raters for each class and measure, in the time that both have scored.

    Kappa compares the presence of a class moment by moment. ICC(2,1), the bias and the limits of agreement compare one
    value per subject.
    """
    unit = unit_of(pair.reference for pair in raters.pairs)
    references = [pair.reference for pair in raters.pairs]
    units = np.array([one.observation.title if unit == "recording" else one.subject for one in references], str)
    shared = [pair.shared() for pair in raters.pairs]
    blocks = compare_measures(shared, BLOCK_SECONDS)
    latencies = _compare_latencies(raters.pairs)

    advice = raters.obstacle or "Hand-code this class in whole recordings."
    agreements = []
    points = []
    for label in classes:
        kappa = _defined(_kappa(shared, label))
        for measure in MEASURES:
            agreement = Agreement(label, measure, advice=advice, unit=unit, kappa=kappa)
            table = latencies if measure == "latency" else blocks
            rows = table[table["label"] == label]
            if len(rows):
                rows = rows.assign(unit=units[rows["pair_index"].to_numpy(int)])
                subjects = _pool_subjects(rows, measure)
                agreement = _assign_verdict(agreement, rows, subjects, raters)
                if agreement.bias is not None:
                    points += [(label, measure, *row) for row in zip(subjects.names, *subjects.values.T, strict=True)]
            agreements.append(agreement)

    columns = ["label", "measure", "subject", "reference", "other"]
    return Comparison(raters, agreements, pd.DataFrame(points, columns=columns), blocks)
