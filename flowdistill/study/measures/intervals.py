"""Fit a model of a rater's error, and use it to give an interval to each predicted or checked value in a table.

Users code stretches of any length, and a row of a table may cover one minute or ten recordings. The error of a count
or a duration is therefore modeled per unit of exposure x, with nested random effects as in Bland and Altman (2007,
J Biopharm Stat 17:571)::

    error = (bias + subject effect + observation effect) * x + noise,    Var(noise) is proportional to x

For latencies, every observation has the same exposure. The error of a single latency is either tiny or as long as the
gap between two bouts, so it gets a distribution-free bound instead if there are enough observations for one.

In checked time, the main error is a missed bout, which may be too rare for the held-out data to show. Its rate
therefore gets a Jeffreys prior, which adds half a miss to those that were seen.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pandas as pd
from scipy.special import nbdtrik, stdtrit

from flowdistill.study.measures.bouts import MEASURES, MODEL_SOURCES
from flowdistill.temporal.agreement_scores import VERDICTS, Agreement, ErrorModel, Measure

COVERAGE = 0.9
PRIOR_MISSES = 0.5
"""The Jeffreys prior of a Poisson rate is a gamma distribution with this shape."""

Columns = Mapping[str, np.ndarray]


class Limits(NamedTuple):
    """The expected error (reported minus true) and the distance to its 90% limits, as float (N,). NaN if unknown."""

    bias: np.ndarray
    below: np.ndarray
    above: np.ndarray


def t_quantile(degrees_of_freedom: int) -> float:
    """Return the multiple of a standard deviation that gives a two-sided interval of ``COVERAGE``."""
    return float(stdtrit(degrees_of_freedom, (1 + COVERAGE) / 2))


def _exposure(time_fraction: np.ndarray, rated: np.ndarray, coded_total: float, rated_total: float) -> np.ndarray:
    """Compute the exposure of each row, normalized so that all compared time has a total exposure of 1.

    Missed bouts are assumed to grow with the time, and false alarms and boundary errors with the ``rated`` amount of
    the behavior. The exposure gives equal weight to both.
    """
    scale = max(coded_total, rated_total) or 1.0
    return np.asarray((time_fraction + rated / scale) / (1 + rated_total / scale))


def _variance_components(
    errors: np.ndarray, exposures: np.ndarray, observations: np.ndarray, subjects: np.ndarray, min_noise: float
) -> tuple[float, float, float, float]:
    """Estimate the variances by a weighted nested ANOVA, which equates each sum of squares with its expectation.

    Args:
        errors: The error in each block of time, float (N,).
        exposures: The exposure of each block, float (N,), which sums to 1.
        observations: The index of each block's observation, int (N,).
        subjects: The index of each block's subject, int (N,).
        min_noise: A lower bound for the noise.

    Returns:
        The noise, the variance between observations, the variance between subjects, and the variance of the bias.
    """
    observation_exposures = np.bincount(observations, exposures)
    subject_exposures = np.bincount(subjects, exposures)
    observation_rates = (np.bincount(observations, errors) / observation_exposures)[observations]
    subject_rates = (np.bincount(subjects, errors) / subject_exposures)[subjects]

    block_squares = exposures @ (errors / exposures - observation_rates) ** 2
    observation_squares = exposures @ (observation_rates - subject_rates) ** 2
    subject_squares = exposures @ (subject_rates - errors.sum()) ** 2
    block_df = len(errors) - len(observation_exposures)
    observation_df = len(observation_exposures) - len(subject_exposures)
    subject_df = len(subject_exposures) - 1

    # With one block per observation, the noise cannot be told from the next level, so each gets half of the variance.
    if block_df:
        noise = block_squares / block_df
    else:
        noise = (observation_squares / observation_df if observation_df else subject_squares / subject_df) / 2
    noise = max(noise, min_noise)

    observation_concentration = observation_exposures @ observation_exposures
    subject_concentration = subject_exposures @ subject_exposures
    nested_concentration = exposures @ (observation_exposures[observations] / subject_exposures[subjects])
    # With one observation per subject, all systematic error is attributed to the subjects, which is conservative.
    between_observations = 0.0
    if observation_df:
        between_observations = max(0.0, (observation_squares - observation_df * noise) / (1 - nested_concentration))
    explained = subject_df * noise + between_observations * (nested_concentration - observation_concentration)
    between_subjects = max(0.0, (subject_squares - explained) / (1 - subject_concentration))

    of_bias = noise + between_observations * observation_concentration + between_subjects * subject_concentration
    return float(noise), float(between_observations), float(between_subjects), float(of_bias)


def _conformal_margin(errors: np.ndarray, model: ErrorModel) -> float | None:
    """Return the split conformal bound on the absolute error (Lei et al. 2018, JASA 113:1094), if there is one."""
    # Correlated observations of one subject count as fewer, according to the design effect of Kish (1965).
    variance = model.between_subjects + model.between_observations + model.noise * len(errors)
    correlation = model.between_subjects / variance if variance else 0.0
    effective_count = len(errors) / (1 + (len(errors) / model.num_subjects - 1) * correlation)
    rank = math.ceil(round(COVERAGE * (1 + 1 / effective_count) * len(errors), 6))
    return float(np.sort(abs(errors))[rank - 1]) if rank <= len(errors) else None


def fit_error_model(rows: pd.DataFrame, measure: Measure) -> ErrorModel:
    """Fit the model to the rows of one class in ``compare_measures``, whose column ``unit`` names their subjects."""
    coded = rows[MEASURES[measure]].to_numpy(float)
    rated = rows[f"other_{MEASURES[measure]}"].to_numpy(float)
    seconds = rows["observed_seconds"].to_numpy(float)
    observations, _ = pd.factorize(rows["pair_index"])
    subjects, _ = pd.factorize(rows["unit"])

    exposures = _exposure(seconds / seconds.sum(), rated, coded.sum(), rated.sum())
    if measure == "latency":
        exposures = np.full(len(rows), 1 / len(rows))
    # Observing no miscount does not prove that the variance is zero, so it is floored at half a miscount.
    min_noise = PRIOR_MISSES if measure == "bouts" else 0.0
    errors = rated - coded
    noise, between_observations, between_subjects, of_bias = _variance_components(
        errors, exposures, observations, subjects, min_noise
    )
    model = ErrorModel(
        seconds=float(seconds.sum()),
        coded_total=float(coded.sum()),
        rated_total=float(rated.sum()),
        noise=noise,
        between_observations=between_observations,
        between_subjects=between_subjects,
        of_bias=of_bias,
        num_blocks=len(rows),
        num_observations=int(observations.max() + 1),
        num_subjects=int(subjects.max() + 1),
    )
    if measure == "latency":
        return replace(model, latency_margin=_conformal_margin(errors, model))
    return model


def _predict_error(model: ErrorModel, exposure: np.ndarray, num_observations: np.ndarray) -> Limits:
    """Predict the total error of a new subject, whose ``exposure`` is divided among ``num_observations``."""
    noise = model.noise * exposure
    per_observation = model.between_observations * exposure**2 / num_observations
    per_subject = (model.between_subjects + model.of_bias) * exposure**2

    # Each variance has the degrees of freedom of the level that it was estimated from.
    squared_margin = t_quantile(model.num_blocks - 1) ** 2 * noise
    squared_margin += t_quantile(model.num_observations - 1) ** 2 * per_observation
    squared_margin += t_quantile(model.num_subjects - 1) ** 2 * per_subject
    margin = np.sqrt(squared_margin)
    return Limits((model.rated_total - model.coded_total) * exposure, margin, margin)


def _max_misses(num_seen: float, exposure: np.ndarray) -> np.ndarray:
    """Return the upper 90% limit of the number of missed bouts, if ``num_seen`` were missed in an exposure of 1.

    The posterior predictive distribution of a Poisson count with a gamma prior is negative binomial.
    """
    level = (1 + COVERAGE) / 2
    shape = num_seen + PRIOR_MISSES
    probability = 1 / (1 + exposure)
    return np.where(probability**shape >= level, 0, np.ceil(nbdtrik(level, shape, probability)))


def _latency_limits(rows: Columns, source: str, model: ErrorModel) -> Limits:
    """Predict the error of mean latencies, to which only the observations that depend on ``source`` contribute."""
    count = rows[f"{source}_latencies"]
    bias, margin, _ = _predict_error(model, count / model.num_observations, np.maximum(count, 1))
    if model.latency_margin is not None:
        # The conformal bound is symmetric around no error.
        bias = np.where(count == 1, 0.0, bias)
        margin = np.where(count == 1, model.latency_margin, margin)
    num_observations = rows["num_observations"]
    return Limits(bias / num_observations, margin / num_observations, margin / num_observations)


def _total_limits(rows: Columns, source: str, model: ErrorModel, column: str, miss_size: float) -> Limits:
    """Predict the error of the counts or durations in the time from ``source``, where a miss costs ``miss_size``."""
    seconds = rows[f"{source}_seconds"]
    rated = rows[f"{source}_{column}"]
    exposure = _exposure(seconds / model.seconds, rated, model.coded_total, model.rated_total)
    # This is Kish's effective number of observations, which allows for their unequal lengths.
    num_observations = seconds**2 / np.maximum(rows[f"{source}_squared_seconds"], 1e-12)
    limits = _predict_error(model, exposure, np.maximum(num_observations, 1))
    if not miss_size:
        return limits

    # Normal limits can be narrower than one bout although a miss is likely, because misses come in whole bouts.
    num_seen = max(model.coded_total - model.rated_total, 0) / miss_size
    below = np.minimum(limits.bias, 0) + miss_size * _max_misses(num_seen, exposure)
    return limits._replace(below=np.maximum(limits.below, below))


def _limits(rows: Columns, source: str, agreement: Agreement) -> Limits:
    """Predict the error of one measure in the part of each row that comes from ``source``."""
    model = agreement.error_model
    if model is None:
        return Limits(*np.full((3, len(rows["label"])), np.nan))

    miss_size = 0.0
    if source == "checked":
        # A miss changes the count by one, the duration by an average bout, and the latency by an average wait.
        miss_size = 1.0 if agreement.measure == "bouts" else model.coded_total / agreement.num_bouts
        model = replace(model, noise=max(model.noise, PRIOR_MISSES * miss_size**2))
    if agreement.measure == "latency":
        return _latency_limits(rows, source, model)
    return _total_limits(rows, source, model, MEASURES[agreement.measure], miss_size)


def _error_columns(
    rows: Columns, measure: Measure, agreements: Mapping[str, Agreement], is_binned: bool
) -> dict[str, np.ndarray]:
    """Compute the columns of one measure for the rows of one class, given its agreement for each model source."""
    column = MEASURES[measure]
    is_latency = measure == "latency"
    values = rows[column]
    is_complete = ~rows["latency_interrupted" if is_latency else "is_interrupted"] & ~np.isnan(values)
    # The held-out latencies were measured from the start of the trial, not from the start of a bin.
    applies = not (is_latency and is_binned)

    has_accepted = rows["has_accepted"]
    sources = np.where(has_accepted, "accepted", "hand").astype(object)
    ranks = np.where(has_accepted, VERDICTS.index("accepted"), VERDICTS.index("hand-coded"))
    bias, below, above, smallest, uncertain_seconds = np.zeros((5, len(values)))
    smallest += 0 if is_latency else values
    for source in MODEL_SOURCES:
        agreement = agreements[source]
        is_used = rows[f"{source}_latencies" if is_latency else f"has_{source}"] > 0
        sources[is_used] = source
        rank = VERDICTS.index(agreement.verdict if applies else "not validated")
        ranks = np.where(is_used, np.maximum(ranks, rank), ranks)

        limits = _limits(rows, source, agreement)
        # Both sources miss the same kinds of bouts, so their margins add up in full.
        bias += np.where(is_used, limits.bias, 0)
        below += np.where(is_used, limits.below, 0)
        above += np.where(is_used, limits.above, 0)
        if not is_latency:
            smallest -= rows[f"{source}_{column}"]
            uncertain_seconds += rows[f"{source}_seconds"]

    bias[~(np.isin(sources, MODEL_SOURCES) & is_complete & applies)] = np.nan
    largest = smallest + uncertain_seconds if measure == "duration" else np.full(len(values), np.inf)
    if is_latency:
        largest = rows["bin_end"] - rows["bin_start"]
    return {
        "source": np.where(np.isnan(values), "unknown", sources),
        "verdict": np.where(is_complete, np.array(VERDICTS, object)[ranks], "incomplete"),
        "bias": bias,
        "loa_low": bias - below,
        "loa_high": bias + above,
        # The reported value is never corrected for the bias, so its interval always includes it.
        "low": np.clip(values - bias - above, np.maximum(smallest, 0), values),
        "high": np.clip(values - bias + below, values, np.maximum(largest, values)),
    }


def error_columns(table: pd.DataFrame, agreements: Mapping[str, Sequence[Agreement]], is_binned: bool) -> pd.DataFrame:
    """Scale the held-out errors to the predicted and the checked part of each row in a table of bouts.

    Args:
        table: A result of ``measure_bouts`` with a unique index.
        agreements: For each of the ``MODEL_SOURCES``, the agreement of each measure of each class in the table.
        is_binned: Whether the rows are time bins.

    Returns:
        The columns ``{measure}_source``, ``_verdict``, ``_bias``, ``_loa_low``, ``_loa_high``, ``_low`` and ``_high``
        for each of the ``MEASURES``, with the index of ``table``.
    """
    if table.empty:
        return pd.DataFrame(index=table.index)

    arrays = {str(name): column.to_numpy() for name, column in table.items()}
    parts = []
    for label in pd.unique(arrays["label"]):
        is_selected = arrays["label"] == label
        rows = {name: values[is_selected] for name, values in arrays.items()}
        columns = {}
        for measure in MEASURES:
            by_source = {}
            for source, candidates in agreements.items():
                by_source[source] = next(one for one in candidates if (one.label, one.measure) == (label, measure))
            for name, values in _error_columns(rows, measure, by_source, is_binned).items():
                columns[f"{measure}_{name}"] = values
        parts.append(pd.DataFrame(columns, table.index[is_selected]))
    return pd.concat(parts).loc[table.index]
