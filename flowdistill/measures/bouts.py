"""Compute bout counts, durations, latencies and rates. Every table of bouts comes from ``measure_bouts``."""

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import pandas as pd

from flowdistill.measures.ethogram import Ethogram, Track
from flowdistill.study.events import Span, merge_spans, subtract_spans
from pipeline_lib.utils.errors import UserError

SOURCES = ("hand", "accepted", "predicted", "unknown")
MAX_UNCODED_SECONDS = 0.25
"""Up to this much uncoded time is ignored, because label files and containers round the ends of a video differently."""

_MAX_OVERRUN_SECONDS = 0.5
_MAX_OVERRUN_FRACTION = 0.05
_ADDITIVE_COLUMNS = (
    "bouts",
    "total_seconds",
    "observed_seconds",
    "recorded_seconds",
    "missing_seconds",
    "unfamiliar_seconds",
    "predicted_bouts",
    "predicted_total_seconds",
    "whole_bout_seconds",
    *(f"{source}_seconds" for source in SOURCES),
)
_POOLING = dict.fromkeys(_ADDITIVE_COLUMNS, "sum") | {
    "bin_end": "max",
    "latency_seconds": "mean",
    "latency_censored": "any",
    "latency_predicted": "mean",
    "has_accepted": "any",
    "has_predicted": "any",
    "has_latency": "all",
    "is_complete": "all",
}
COLUMNS = (
    "label",
    "bin_start",
    "bin_end",
    "bouts",
    "total_seconds",
    "mean_seconds",
    "latency_seconds",
    "latency_censored",
    "bouts_per_minute",
    "percent_time",
    "observed_seconds",
    "recorded_seconds",
    *(f"{source}_fraction" for source in SOURCES),
    "missing_seconds",
    "unfamiliar_seconds",
)
"""The output columns that follow the study sheet's columns. They are defined in docs/measures.md."""
EVENT_COLUMNS = ("trial_start", "trial_end", "label", "start", "end", "source")


def describe(ethogram: Ethogram) -> dict[str, str]:
    """Return the leading columns of an observation's rows. A sheet column named like a measure gets a prefix."""
    columns = {}
    for name, value in ethogram.observation.describe().items():
        is_reserved = name in (*COLUMNS, *EVENT_COLUMNS, *_POOLING)
        columns[f"sheet_{name}" if is_reserved else name] = value
    return columns | {"subject": ethogram.subject}


def _bin_edges(span: Span, bin_seconds: float | None) -> np.ndarray:
    """Return the edges of the time bins of a trial. The last bin ends with the trial."""
    if bin_seconds is None:
        return np.array(span, float)
    if not 0 < bin_seconds < math.inf:
        raise UserError(f"The length of a time bin must be a positive number of seconds, but it is {bin_seconds:g}.")

    # Videos often run a few frames too long. These frames join the last bin, since an extra bin would appear empty.
    overrun = min(_MAX_OVERRUN_SECONDS, _MAX_OVERRUN_FRACTION * bin_seconds)
    num_bins = max(1, math.ceil(round((span.end - span.start - overrun) / bin_seconds, 6)))
    inner_edges = span.start + bin_seconds * np.arange(1, num_bins)
    return np.array([span.start, *inner_edges.round(6), span.end])


def _seconds_before(spans: Iterable[Span], times: np.ndarray) -> np.ndarray:
    """Return how many seconds of ``spans`` precede each of the ``times``."""
    bounds = np.array(merge_spans(spans))
    if not len(bounds):
        return np.zeros(times.shape)
    lengths = bounds[:, 1] - bounds[:, 0]
    elapsed = np.column_stack([lengths.cumsum() - lengths, lengths.cumsum()])
    return np.asarray(np.interp(times, bounds.ravel(), elapsed.ravel()))


def _measure_track(ethogram: Ethogram, track: Track, edges: np.ndarray) -> dict[str, np.ndarray]:
    """Measure one class in one observation, and return one array (num_bins,) per column."""
    bin_starts = edges[:-1]
    bin_ends = edges[1:]
    tolerance = np.minimum(MAX_UNCODED_SECONDS, (bin_ends - bin_starts) / 2)
    onsets, offsets = np.reshape(track.bouts, (-1, 2)).T
    unknown = subtract_spans([ethogram.span], track.known)
    uncoded = subtract_spans(unknown, ethogram.missing)

    def seconds_per_bin(spans: Iterable[Span], until: np.ndarray = bin_ends) -> np.ndarray:
        before_start, before_end = _seconds_before(spans, np.array([bin_starts, until]))
        return np.asarray(before_end - before_start).round(6)

    bouts, _ = np.histogram(onsets, edges)
    # A bin without an onset is censored: its latency is at least the length of the bin.
    next_onsets = np.append(onsets, np.inf)[np.searchsorted(onsets, bin_starts)]
    first_onsets = np.minimum(next_onsets, bin_ends)
    predicted_onsets = [bout.start for bout in track.predicted_bouts]
    accepted_onsets = [span.start for span in track.accepted]
    is_wait_predicted = seconds_per_bin(track.predicted, until=first_onsets) > tolerance
    is_onset_predicted = (bouts > 0) & np.isin(first_onsets, predicted_onsets)

    return {
        "bin_start": (bin_starts - edges[0]).round(3),
        "bin_end": (bin_ends - edges[0]).round(3),
        "bouts": bouts,
        "total_seconds": seconds_per_bin(track.bouts),
        "whole_bout_seconds": np.histogram(onsets, edges, weights=offsets - onsets)[0],
        "predicted_bouts": np.histogram(predicted_onsets, edges)[0],
        "predicted_total_seconds": seconds_per_bin(track.predicted_bouts),
        "latency_seconds": first_onsets - bin_starts,
        "latency_censored": bouts == 0,
        "latency_predicted": is_wait_predicted | is_onset_predicted,
        "has_accepted": (seconds_per_bin(track.accepted) > 0) | (np.histogram(accepted_onsets, edges)[0] > 0),
        "has_predicted": seconds_per_bin(track.predicted) > tolerance,
        "has_latency": seconds_per_bin(uncoded, until=first_onsets) <= tolerance,
        "is_complete": seconds_per_bin(uncoded) <= tolerance,
        "recorded_seconds": bin_ends - bin_starts,
        "observed_seconds": seconds_per_bin(track.known),
        "hand_seconds": seconds_per_bin(track.hand),
        "accepted_seconds": seconds_per_bin(track.accepted),
        "predicted_seconds": seconds_per_bin(track.predicted),
        "unknown_seconds": seconds_per_bin(unknown),
        "missing_seconds": seconds_per_bin(ethogram.missing),
        "unfamiliar_seconds": seconds_per_bin(ethogram.unfamiliar),
    }


def _join_distinct(values: Iterable[str]) -> str:
    return "|".join(dict.fromkeys(filter(None, values)))


def _add_ratios(table: pd.DataFrame) -> pd.DataFrame:
    """Add means, rates and fractions to a table of sums, and clear the measures that are unknown."""
    # Unobserved time is reported as NaN, because a count of zero would wrongly claim that nothing happened.
    is_known = (table["observed_seconds"] > 0) | (table["bouts"] > 0)
    has_latency = is_known & table.pop("has_latency")
    table["bouts"] = table["bouts"].where(is_known)
    table["total_seconds"] = table["total_seconds"].where(is_known)
    table["latency_seconds"] = table["latency_seconds"].where(has_latency)
    table["latency_censored"] = table["latency_censored"].astype("boolean").where(has_latency)

    observed_seconds = table["observed_seconds"].replace(0, np.nan)
    table["mean_seconds"] = table.pop("whole_bout_seconds") / table["bouts"]
    table["bouts_per_minute"] = 60 * table["bouts"] / observed_seconds
    table["percent_time"] = 100 * table["total_seconds"] / observed_seconds
    for source in SOURCES:
        table[f"{source}_fraction"] = table[f"{source}_seconds"] / table["recorded_seconds"]
    return table


def measure_bouts(
    ethograms: Sequence[Ethogram], bin_seconds: float | None = None, pool_by: Sequence[str] = ()
) -> pd.DataFrame:
    """Tabulate the bouts of each class in each observation and time bin.

    A bout is counted in the bin in which it starts, and its duration is divided among the bins that it overlaps.
    Bins and latencies are measured from the start of the trial.

    Args:
        ethograms: The observations.
        bin_seconds: The length of a time bin. By default, the whole trial is one bin.
        pool_by: Columns such as ``subject``. Observations that agree in all of them share a row, in which counts and
            times are summed and latencies are averaged.

    Returns:
        The columns of ``describe``, ``COLUMNS``, and the intermediate sums that error estimates need. Without
        ``pool_by``, the index is the position of each row's observation in ``ethograms``.
    """
    descriptions = pd.DataFrame([describe(ethogram) for ethogram in ethograms]).fillna("")
    parts = []
    for position, ethogram in enumerate(ethograms):
        edges = _bin_edges(ethogram.span, bin_seconds)
        num_bins = len(edges) - 1
        for label, track in ethogram.tracks.items():
            keys = {"position": np.full(num_bins, position), "label": np.full(num_bins, label)}
            parts.append(keys | _measure_track(ethogram, track, edges))
    if not parts:
        return pd.DataFrame(columns=list(dict.fromkeys([*descriptions, *COLUMNS, *_POOLING])))

    columns = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    descriptions = descriptions.iloc[columns.pop("position")]
    table = pd.concat([descriptions, pd.DataFrame(columns, descriptions.index)], axis=1)
    if pool_by:
        text_columns = [name for name in descriptions if name not in (*pool_by, "observation", "region")]
        groups = table.groupby([*pool_by, "label", "bin_start"], sort=False)
        joined: dict[str, Any] = dict.fromkeys(map(str, text_columns), _join_distinct)
        table = groups.agg(joined | _POOLING).reset_index()
    return _add_ratios(table)
