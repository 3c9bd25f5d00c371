"""Estimate the error of predicted measures from held-out predictions, and attach it to tables of bouts.

The limits of agreement follow Bland and Altman (2007, J Biopharm Stat 17:571), with repeated measurements per subject.
Users code stretches of any length, and a row of a table may cover one minute or ten recordings, so the error of a
count or a duration is modeled per unit of exposure x::

    error = (bias + subject effect) * x + noise,    Var(noise) = within_subjects * x

Latency errors are either tiny or as long as the gap between two bouts, so they get a distribution-free bound instead.
docs/measures.md explains the verdicts, and benchmarks/calibration.py checks them on unseen subjects.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pandas as pd
from scipy.special import stdtrit

from flowdistill.measures.bouts import measure_bouts
from flowdistill.measures.ethogram import RaterPair
from flowdistill.study.held_out_error import ErrorVariance, HeldOutError, Measure
from pipeline_lib.utils.errors import counted

MEASURES: dict[Measure, str] = {"bouts": "bouts", "duration": "total_seconds", "latency": "latency_seconds"}
"""The measures that get a verdict, and their columns in a table of bouts."""
VERDICTS = ("hand-coded", "accepted", "reliable", "not validated", "unreliable", "incomplete")
"""The verdicts of a table's rows, from the most to the least trustworthy."""
COVERAGE = 0.9
TOLERANCE = 0.2
"""The largest relative error of a reliable measure."""
GROUP_SIZE = 5
"""The group size for which a reliable measure must stay within the tolerance. It reflects a small treatment group."""
MIN_SUBJECTS = 3
MIN_BOUTS = 10
BLOCK_SECONDS = 60.0
MAX_UNFAMILIAR_FRACTION = 0.5
"""The held-out error does not apply to a row in which more of the video than this is unlike the training data."""


class AgreementLimits(NamedTuple):
    """The expected error (predicted minus true) and its 90% limits of agreement, as float (N,). NaN if unknown."""

    bias: np.ndarray
    low: np.ndarray
    high: np.ndarray


def compare_measures(pairs: Sequence[RaterPair], bin_seconds: float | None = None) -> pd.DataFrame:
    """Measure both raters' bouts side by side. Both ethograms of a pair must have the same classes and span.

    Returns:
        The references' table of bouts with the columns ``pair_index`` and ``held_out_group``, and the other raters'
        measures as ``other_{column}``. Rows that either rater has not observed are left out.
    """
    reference = measure_bouts([pair.reference for pair in pairs], bin_seconds)
    other = measure_bouts([pair.other for pair in pairs], bin_seconds)

    groups = [pair.reference.group or pair.reference.subject for pair in pairs]
    reference["held_out_group"] = [groups[position] for position in reference.index]
    for column in MEASURES.values():
        reference[f"other_{column}"] = other[column].to_numpy()
    is_observed = (reference["observed_seconds"].to_numpy() > 0) & (other["observed_seconds"].to_numpy() > 0)
    return reference[is_observed].reset_index(names="pair_index")


def _compare_latencies(pairs: Sequence[RaterPair]) -> pd.DataFrame:
    """Compare the observations that were coded from their start up to the first bout, or else to their end."""
    aligned = []
    for reference, prediction in pairs:
        # The prediction is not cut to the coded time, because a bout that is found too late has to count in full.
        labels = [label for label in reference.tracks if label in prediction.tracks]
        coded = {label: reference.tracks[label] for label in labels}
        predicted = {label: prediction.tracks[label].within([reference.span]) for label in labels}
        base = replace(reference, missing=prediction.missing)
        aligned.append(RaterPair(replace(base, tracks=coded), replace(base, tracks=predicted)))

    table = compare_measures(aligned).dropna(subset=["latency_seconds", "other_latency_seconds"])
    # Observations in which neither rater saw a bout would add long, error-free latencies and understate the error.
    return table[table["bouts"] + table["other_bouts"] > 0]


def _exposure(error: HeldOutError, seconds: np.ndarray, predicted: np.ndarray) -> np.ndarray:
    """Compute the exposure of each row, normalized so that all held-out time has a total exposure of 1.

    Missed bouts are assumed to grow with ``seconds``, and false alarms and boundary errors with the ``predicted``
    amount of the behavior. The exposure gives equal weight to both.
    """
    scale = max(error.coded_total, error.predicted_total) or 1.0
    exposure = seconds / error.coded_seconds + predicted / scale
    return np.asarray(exposure / (1 + error.predicted_total / scale))


def _variance_components(
    errors: np.ndarray, exposures: np.ndarray, subjects: np.ndarray, min_within: float = 0.0
) -> ErrorVariance:
    """Fit the random-effects model by a weighted one-way ANOVA.

    Args:
        errors: The error in each block of time, float (N,).
        exposures: The exposure of each block, float (N,), which sums to 1.
        subjects: The index of each block's subject, int (N,).
        min_within: A lower bound for the variance within subjects.
    """
    subject_exposures = np.bincount(subjects, exposures)
    subject_rates = np.bincount(subjects, errors) / subject_exposures
    between_df = len(subject_rates) - 1
    within_df = len(errors) - len(subject_rates)

    between_mean_square = subject_exposures @ (subject_rates - errors.sum()) ** 2 / between_df
    within_sum_of_squares = exposures @ (errors / exposures - subject_rates[subjects]) ** 2
    # With one block per subject the two components cannot be separated, so each gets half of the variance.
    within = within_sum_of_squares / within_df if within_df else between_mean_square / 2
    within = max(within, min_within)

    concentration = subject_exposures @ subject_exposures
    typical_exposure = (1 - concentration) / between_df
    between = max(0.0, (between_mean_square - within) / typical_exposure)
    return ErrorVariance(
        within_subjects=float(within),
        between_subjects=float(between),
        of_bias=float(within + between * concentration),
        num_blocks=len(errors),
    )


def _t_quantile(degrees_of_freedom: int) -> float:
    return float(stdtrit(degrees_of_freedom, (1 + COVERAGE) / 2))


def limits_of_agreement(error: HeldOutError, seconds: np.ndarray, predicted: np.ndarray) -> AgreementLimits:
    """Predict the error of a measure for subjects that the model was not trained on.

    Args:
        error: The held-out error of the class and measure.
        seconds: The length of the predicted time in each row, float (N,).
        predicted: The value of the measure in that time, float (N,).
    """
    unknown = np.full(len(seconds), np.nan)
    if not error.num_observations:
        return AgreementLimits(unknown, unknown, unknown)

    total_error = error.predicted_total - error.coded_total
    if error.measure == "latency":
        margin = unknown if error.latency_margin is None else np.full(len(seconds), error.latency_margin)
        return AgreementLimits(np.full(len(seconds), total_error / error.num_observations), -margin, margin)

    exposure = _exposure(error, seconds, predicted)
    bias = total_error * exposure
    if error.variance is None:
        return AgreementLimits(bias, unknown, unknown)

    noise = error.variance.within_subjects * exposure
    systematic = (error.variance.between_subjects + error.variance.of_bias) * exposure**2
    # The degrees of freedom come from the blocks for the noise, and from the subjects for the systematic error.
    noise_margin = _t_quantile(error.variance.num_blocks - 1) * np.sqrt(noise)
    systematic_margin = _t_quantile(error.num_subjects - 1) * np.sqrt(systematic)
    margin = np.hypot(noise_margin, systematic_margin)
    return AgreementLimits(bias, bias - margin, bias + margin)


def _missing_evidence(error: HeldOutError, num_subjects_with_bouts: int) -> str:
    """Return advice on what to code before the error can be estimated, or an empty string if there is enough data."""
    num_subjects = MIN_SUBJECTS - num_subjects_with_bouts
    num_bouts = max(MIN_BOUTS - error.num_bouts, num_subjects)
    if num_bouts <= 0:
        return ""

    subjects = f" (in at least {counted(num_subjects, 'more subject')})" if num_subjects > 0 else ""
    if error.measure == "latency":
        recordings = counted(num_bouts, "more recording")
        return f"Hand-code {recordings}{subjects} from the start through the first bout, then retrain."
    return f"Hand-code {counted(num_bouts, 'more bout')}{subjects}, mark the time around them as done, then retrain."


def _estimate_error(label: str, measure: Measure, rows: pd.DataFrame, is_split_by_time: bool) -> HeldOutError:
    """Estimate the error of one measure from the rows of its class in ``compare_measures``, with a verdict."""
    coded = rows[MEASURES[measure]].to_numpy(float)
    predicted = rows[f"other_{MEASURES[measure]}"].to_numpy(float)
    seconds = rows["observed_seconds"].to_numpy(float)
    has_bout = rows["bouts"].to_numpy(float) > 0
    subjects, names = pd.factorize(rows["held_out_group"])
    error = HeldOutError(
        label=label,
        measure=measure,
        num_subjects=len(names),
        num_observations=rows["pair_index"].nunique(),
        num_bouts=int(has_bout.sum() if measure == "latency" else rows["bouts"].sum()),
        coded_seconds=float(seconds.sum()),
        coded_total=float(coded.sum()),
        predicted_total=float(predicted.sum()),
    )

    if measure == "duration" and error.num_bouts and not error.coded_total:
        # Point events have no duration to validate.
        return error
    num_subjects_with_bouts = len(set(subjects[has_bout]))
    if is_split_by_time:
        num_subjects_with_bouts = min(num_subjects_with_bouts, 1)
    advice = _missing_evidence(error, num_subjects_with_bouts)
    if advice:
        return replace(error, advice=advice)

    errors = predicted - coded
    if measure == "latency":
        variance = _variance_components(errors, np.full(len(errors), 1 / len(errors)), subjects)
        # This order statistic is the bound of split conformal prediction (Lei et al. 2018, JASA 113:1094).
        rank = math.ceil(COVERAGE * (len(errors) + 1))
        error = replace(error, latency_margin=float(np.sort(abs(errors))[rank - 1]))
    else:
        # Observing no miscount does not prove that the variance is zero, so it is floored at half a miscount.
        min_within = 0.5 if measure == "bouts" else 0.0
        variance = _variance_components(errors, _exposure(error, seconds, predicted), subjects, min_within)
        error = replace(error, variance=variance)
    return _with_verdict(error, np.bincount(subjects, errors), variance)


def _with_verdict(error: HeldOutError, subject_errors: np.ndarray, variance: ErrorVariance) -> HeldOutError:
    """Add the verdict and the advice, given the total error (num_subjects,) of each held-out subject."""
    tolerance = TOLERANCE * error.coded_total
    # Absolute values keep one subject's false alarms from canceling another subject's misses.
    if abs(subject_errors).sum() > tolerance:
        advice = "Check the predicted bouts by hand, or code more examples and retrain."
        return replace(error, verdict="unreliable", advice=advice)

    # New subjects add their own sampling error to that of the bias. After n subjects, the prediction interval for the
    # mean of m new ones has the variance s² (1/n + 1/m) (Hahn and Meeker 1991, Statistical Intervals).
    group_variance = variance.of_bias * (1 + error.num_subjects / GROUP_SIZE)
    margin = _t_quantile(error.num_subjects - 1) * math.sqrt(group_variance)
    if abs(subject_errors.sum()) + margin > tolerance:
        advice = "The error is small so far, but uncertain. Hand-code recordings of more subjects, then retrain."
        return replace(error, advice=advice)
    return replace(error, verdict="reliable")


def estimate_errors(
    pairs: Sequence[RaterPair], classes: Sequence[str], is_split_by_time: bool = False
) -> tuple[HeldOutError, ...]:
    """Estimate the held-out error of the bout count, the duration and the latency of each class.

    Args:
        pairs: The hand coding of each observation, without accepted suggestions, and its held-out prediction.
        classes: The classes of events.
        is_split_by_time: Whether the predictions come from models that were trained on other parts of the same
            recordings. They then say nothing about new subjects, and no measure is validated.
    """
    blocks = compare_measures([pair.shared() for pair in pairs], BLOCK_SECONDS)
    latencies = _compare_latencies(pairs)

    errors = []
    for label in classes:
        for measure in MEASURES:
            table = latencies if measure == "latency" else blocks
            errors.append(_estimate_error(label, measure, table[table["label"] == label], is_split_by_time))
    return tuple(errors)


def _error_columns(rows: pd.DataFrame, error: HeldOutError, is_binned: bool) -> pd.DataFrame:
    """Compute the verdict, the bias, the limits of agreement and the interval of one measure in one class's rows."""
    column = MEASURES[error.measure]
    values = rows[column].to_numpy(float)
    seconds = rows["predicted_seconds"].to_numpy(float)
    applies = (rows["unfamiliar_seconds"] <= MAX_UNFAMILIAR_FRACTION * rows["recorded_seconds"]).to_numpy()

    if error.measure == "latency":
        # A subject's latency is a mean over observations, and only the predicted ones contribute an error.
        weight = rows["latency_predicted"].to_numpy(float)
        predicted = values
        is_complete = ~np.isnan(values)
        # The held-out latencies were measured from the start of the trial, not from the start of a bin.
        applies = applies & (not is_binned)
        smallest = np.zeros(len(rows))
        largest = (rows["bin_end"] - rows["bin_start"]).to_numpy(float)
    else:
        predicted = rows[f"predicted_{column}"].to_numpy(float)
        weight = (rows["has_predicted"] | (predicted > 0)).to_numpy(float)
        is_complete = rows["is_complete"].to_numpy(bool) & ~np.isnan(values)
        smallest = values - predicted
        largest = smallest + (seconds if error.measure == "duration" else np.inf)

    is_predicted = weight > 0
    verdicts = np.select(
        [~is_complete, is_predicted & applies, is_predicted, rows["has_accepted"].to_numpy(bool)],
        ["incomplete", error.verdict, "not validated", "accepted"],
        "hand-coded",
    )
    weight = np.where(is_complete & is_predicted & applies, weight, np.nan)
    bias, loa_low, loa_high = (weight * limit for limit in limits_of_agreement(error, seconds, predicted))
    # The reported value is never corrected for the bias, so its interval always includes it.
    low = np.clip(values - loa_high, smallest, values)
    high = np.clip(values - loa_low, values, largest)

    columns = {"verdict": verdicts, "bias": bias, "loa_low": loa_low, "loa_high": loa_high, "low": low, "high": high}
    return pd.DataFrame(columns, index=rows.index).add_prefix(f"{error.measure}_")


def error_columns(table: pd.DataFrame, errors: Sequence[HeldOutError], is_binned: bool) -> pd.DataFrame:
    """Scale the held-out errors to the predicted part of each row in a table of bouts.

    Args:
        table: A result of ``measure_bouts`` with a unique index.
        errors: The error of each measure of each class in the table.
        is_binned: Whether the rows are time bins.

    Returns:
        The columns ``{measure}_verdict``, ``_bias``, ``_loa_low``, ``_loa_high``, ``_low`` and ``_high`` for each of
        the ``MEASURES``, with the index of ``table``.
    """
    columns = pd.DataFrame(index=table.index)
    for measure in MEASURES:
        parts = []
        for error in errors:
            if error.measure == measure:
                parts.append(_error_columns(table[table["label"] == error.label], error, is_binned))
        if parts:
            columns = columns.join(pd.concat(parts))
    return columns
