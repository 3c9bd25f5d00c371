"""Compute bout counts, durations, latencies and rates. Every table of bouts comes from ``measure_bouts``."""

import itertools
import math
import re
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import pandas as pd

from flowdistill.study.measures.ethogram import Ethogram
from flowdistill.temporal.agreement_scores import Measure
from flowdistill.temporal.events import Span
from pipeline_lib.utils.errors import UserError

SOURCES = ("hand", "accepted", "checked", "predicted", "unknown")
MODEL_SOURCES = ("checked", "predicted")
"""The sources in which nobody has watched all of the time, so that their values get a verdict and an interval."""
MEASURES: dict[Measure, str] = {"bouts": "bouts", "duration": "total_seconds", "latency": "latency_seconds"}
"""The measures that get a verdict, and their columns in a table of bouts."""
MAX_UNKNOWN_SECONDS = 0.25
"""Up to this much unknown time is ignored, because label files and containers round the ends of a video differently."""

_MAX_OVERRUN_SECONDS = 0.5
_MAX_OVERRUN_FRACTION = 0.05
_ADDITIVE_COLUMNS = (
    "bouts",
    "total_seconds",
    "observed_seconds",
    "recorded_seconds",
    "missing_seconds",
    "unfamiliar_seconds",
    "whole_bout_seconds",
    "num_observations",
    *(f"{source}_seconds" for source in SOURCES),
    *map("_".join, itertools.product(MODEL_SOURCES, ("bouts", "total_seconds", "squared_seconds", "latencies"))),
)
_POOLING = {
    "sum": _ADDITIVE_COLUMNS,
    "max": ("bin_end",),
    "mean": ("latency_seconds",),
    "any": (
        "latency_censored",
        "latency_interrupted",
        "is_interrupted",
        "has_accepted",
        "has_checked",
        "has_predicted",
    ),
    "all": ("has_latency",),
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
_RESERVED_COLUMNS = dict.fromkeys(itertools.chain(COLUMNS, EVENT_COLUMNS, *_POOLING.values()))
_ERROR_COLUMN = re.compile(f"({'|'.join(MEASURES)})_(source|verdict|bias|(loa_)?(low|high))")


def describe(ethogram: Ethogram) -> dict[str, str]:
    """Return the leading columns of an observation's rows. A sheet column named like a measure gets a prefix."""
    columns = {}
    for name, value in ethogram.observation.describe().items():
        is_reserved = name in _RESERVED_COLUMNS or _ERROR_COLUMN.fullmatch(name)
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


class _Bins:
    """The time bins of all tracks, laid end to end on one time axis so that NumPy can measure them at once.

    Attributes:
        tracks: The index of each bin's track, int (num_bins,).
        starts: The start of each bin on the common axis.
        ends: The end of each bin on the common axis.
    """

    def __init__(self, edges: Sequence[np.ndarray]) -> None:
        lengths = np.array([track_edges[-1] for track_edges in edges])
        # A gap of at least a second keeps the tracks apart.
        self._offsets = np.concatenate([[0], np.ceil(lengths + 1).cumsum()[:-1]])
        self.tracks = np.repeat(np.arange(len(edges)), [len(track_edges) - 1 for track_edges in edges])
        self.starts = np.concatenate([track_edges[:-1] for track_edges in edges]) + self._offsets[self.tracks]
        self.ends = np.concatenate([track_edges[1:] for track_edges in edges]) + self._offsets[self.tracks]
        # A point event at the very end of a trial belongs to the last bin.
        self._closed_ends = self.ends + 0.5 * (np.diff(self.tracks, append=-1) != 0)
        self._lengths = lengths

    def place(self, spans: Iterable[Sequence[Span]]) -> np.ndarray:
        """Move the sorted, disjoint spans of each track to the common axis, as float (N, 2)."""
        spans = list(spans)
        tracks = np.repeat(np.arange(len(spans)), list(map(len, spans)))[:, None]
        times = np.fromiter(itertools.chain.from_iterable(itertools.chain.from_iterable(spans)), float)
        return np.asarray(times.reshape(-1, 2).clip(0, self._lengths[tracks]) + self._offsets[tracks])

    def seconds(self, spans: np.ndarray, until: np.ndarray | None = None) -> np.ndarray:
        """Return the seconds of the placed ``spans`` between the start of each bin and its end or ``until``."""
        spans = spans[spans[:, 0] < spans[:, 1]]
        if not len(spans):
            return np.zeros(len(self.starts))
        lengths = spans[:, 1] - spans[:, 0]
        elapsed = np.column_stack([lengths.cumsum() - lengths, lengths.cumsum()])
        times = np.array([self.starts, self.ends if until is None else until])
        before_start, before_end = np.interp(times, spans.ravel(), elapsed.ravel())
        return np.asarray(before_end - before_start).round(6)

    def count(self, spans: np.ndarray, weights: np.ndarray | None = None) -> np.ndarray:
        """Count the placed ``spans`` that start in each bin, or sum their ``weights``."""
        first, last = np.searchsorted(spans[:, 0], [self.starts, self._closed_ends])
        if weights is None:
            return np.asarray(last - first)
        sums = np.concatenate([[0], weights.cumsum()])
        return np.asarray(sums[last] - sums[first]).round(6)

    def first_onsets(self, spans: np.ndarray) -> np.ndarray:
        """Return when the first of the placed ``spans`` starts in each bin, or else the end of the bin."""
        onsets = np.append(spans[:, 0], np.inf)
        return np.asarray(np.minimum(onsets[np.searchsorted(onsets, self.starts)], self.ends))

    def first_moments(self, spans: np.ndarray, min_seconds: np.ndarray) -> np.ndarray:
        """Return where the placed span begins with which more than ``min_seconds`` of spans have passed in each bin."""
        spans = np.vstack([[-1, -1], spans, [np.inf, np.inf]])
        elapsed = np.append(np.diff(spans[:-1]).cumsum(), np.inf)
        current = np.searchsorted(spans[:, 0], self.starts, side="right") - 1
        before_bin = elapsed[current] - np.maximum(spans[current, 1] - self.starts, 0)
        decisive = np.searchsorted(elapsed, before_bin + min_seconds, side="right")
        return np.asarray(spans[decisive, 0].clip(self.starts, self.ends))


def _measure(ethograms: Sequence[Ethogram], bin_seconds: float | None) -> dict[str, np.ndarray]:
    """Measure every class in every observation, and return one array (num_bins,) per column."""
    positions = [position for position, ethogram in enumerate(ethograms) for _ in ethogram.tracks]
    labels = [label for ethogram in ethograms for label in ethogram.tracks]
    owners = [ethograms[position] for position in positions]
    tracks = [track for ethogram in ethograms for track in ethogram.tracks.values()]
    edges_by_position = [_bin_edges(ethogram.span, bin_seconds) for ethogram in ethograms]
    edges = [edges_by_position[position] for position in positions]

    bins = _Bins(edges)
    tolerance = np.minimum(MAX_UNKNOWN_SECONDS, (bins.ends - bins.starts) / 2)
    bouts = bins.place(track.bouts for track in tracks)
    accepted = bins.place(track.accepted for track in tracks)
    unknown = bins.place(track.unknown(owner.span) for track, owner in zip(tracks, owners, strict=True))
    recorded_seconds = (bins.ends - bins.starts).round(6)
    unknown_seconds = bins.seconds(unknown)
    num_bouts = bins.count(bouts)

    # A latency is censored at the end of its bin, or earlier where a bout could have begun unobserved.
    first_onsets = bins.first_onsets(bouts)
    is_wait_interrupted = bins.seconds(unknown, until=first_onsets) > tolerance
    wait_ends = np.where(is_wait_interrupted, bins.first_moments(unknown, tolerance), first_onsets)
    latencies = (wait_ends - bins.starts).round(6)
    is_censored = is_wait_interrupted | (num_bouts == 0)

    columns = {
        "position": np.array(positions)[bins.tracks],
        "label": np.array(labels, object)[bins.tracks],
        "bin_start": np.concatenate([track_edges[:-1] - track_edges[0] for track_edges in edges]).round(3),
        "bin_end": np.concatenate([track_edges[1:] - track_edges[0] for track_edges in edges]).round(3),
        "num_observations": np.ones(len(num_bouts), int),
        "bouts": num_bouts,
        "total_seconds": bins.seconds(bouts),
        "whole_bout_seconds": bins.count(bouts, bouts[:, 1] - bouts[:, 0]),
        "latency_seconds": latencies,
        "latency_censored": is_censored,
        "latency_interrupted": is_wait_interrupted,
        "has_latency": ~is_wait_interrupted | (latencies > tolerance),
        "has_accepted": (bins.seconds(accepted) > 0) | (bins.count(accepted) > 0),
        "is_interrupted": unknown_seconds > tolerance,
        "recorded_seconds": recorded_seconds,
        "observed_seconds": abs(recorded_seconds - unknown_seconds).round(5),
        "hand_seconds": bins.seconds(bins.place(track.hand for track in tracks)),
        "accepted_seconds": bins.seconds(accepted),
        "unknown_seconds": unknown_seconds,
        "missing_seconds": bins.seconds(bins.place(owner.missing for owner in owners)),
        "unfamiliar_seconds": bins.seconds(bins.place(owner.unfamiliar for owner in owners)),
    }
    for source in MODEL_SOURCES:
        time = bins.place(getattr(track, source) for track in tracks)
        parts = bins.place(getattr(track, f"{source}_bouts") for track in tracks)
        # A part that continues a bout is not a bout of its own.
        own_bouts = parts[np.isin(parts[:, 0], bouts[:, 0])]
        seconds = bins.seconds(time)
        is_onset_from_source = ~is_censored & np.isin(first_onsets, own_bouts[:, 0])
        columns |= {
            f"{source}_seconds": seconds,
            f"{source}_squared_seconds": seconds**2,
            f"{source}_bouts": bins.count(own_bouts),
            f"{source}_total_seconds": bins.seconds(parts),
            f"{source}_latencies": ((bins.seconds(time, wait_ends) > tolerance) | is_onset_from_source).astype(int),
            f"has_{source}": (seconds > tolerance) | (bins.seconds(parts) > 0) | (bins.count(own_bouts) > 0),
        }
    return columns


def _join_distinct(values: Iterable[str]) -> str:
    return "|".join(dict.fromkeys(filter(None, values)))


def _add_ratios(sums: dict[str, np.ndarray]) -> dict[str, Any]:
    """Add means, rates and fractions to the columns of sums, and clear the measures that are unknown."""
    # Unobserved time is reported as NaN, because a count of zero would wrongly claim that nothing happened.
    is_known = (sums["observed_seconds"] > 0) | (sums["bouts"] > 0)
    has_latency = is_known & sums["has_latency"]
    bouts = np.where(is_known, sums["bouts"], np.nan)
    total_seconds = np.where(is_known, sums["total_seconds"], np.nan)
    observed_seconds = np.where(sums["observed_seconds"] > 0, sums["observed_seconds"], np.nan)

    ratios = {f"{source}_fraction": sums[f"{source}_seconds"] / sums["recorded_seconds"] for source in SOURCES}
    return {
        **sums,
        **ratios,
        "bouts": bouts,
        "total_seconds": total_seconds,
        "latency_seconds": np.where(has_latency, sums["latency_seconds"], np.nan),
        "latency_censored": pd.arrays.BooleanArray(sums["latency_censored"], ~has_latency),
        "mean_seconds": sums["whole_bout_seconds"] / np.where(bouts > 0, bouts, np.nan),
        "bouts_per_minute": 60 * bouts / observed_seconds,
        "percent_time": 100 * total_seconds / observed_seconds,
    }


def _pool(sums: dict[str, np.ndarray], texts: dict[str, np.ndarray], pool_by: Sequence[str]) -> dict[str, np.ndarray]:
    """Pool the rows of one class and time bin that agree in the columns ``pool_by``."""
    table = pd.DataFrame(texts | sums)
    groups = table.groupby([*pool_by, "label", "bin_start"], sort=False)
    pooled = pd.concat([groups[list(names)].agg(how) for how, names in _POOLING.items()], axis=1).reset_index()

    # The text is the same in all rows of a subject, so it is joined once rather than per class and bin.
    names = [name for name in texts if name not in (*pool_by, "observation", "region")]
    if names:
        joined = table[[*pool_by, *names]].drop_duplicates().groupby(list(pool_by)).agg(_join_distinct)
        pooled = pooled.join(joined, on=list(pool_by))
    return {str(name): column.to_numpy() for name, column in pooled.items()}


def measure_bouts(
    ethograms: Sequence[Ethogram], bin_seconds: float | None = None, pool_by: Sequence[str] = ()
) -> pd.DataFrame:
    """Tabulate the bouts of each class in each observation and time bin.

    A bout is counted in the bin in which it starts, and its duration is divided among the bins that it overlaps.
    Bins and latencies are measured from the start of the trial. A latency is censored where unknown time begins.

    Args:
        ethograms: The observations.
        bin_seconds: The length of a time bin. By default, the whole trial is one bin.
        pool_by: Columns such as ``subject``. Observations that agree in all of them share a row, in which counts and
            times are summed and latencies are averaged.

    Returns:
        The columns of ``describe``, ``COLUMNS``, and the intermediate sums that error estimates need. Without
        ``pool_by``, the index is the position of each row's observation in ``ethograms``.
    """
    descriptions = [describe(ethogram) for ethogram in ethograms]
    names = dict.fromkeys(itertools.chain(*descriptions))
    if not any(ethogram.tracks for ethogram in ethograms):
        return pd.DataFrame(columns=[*names, *_RESERVED_COLUMNS])

    sums = _measure(ethograms, bin_seconds)
    positions = sums.pop("position")
    texts = {name: np.array([cells.get(name, "") for cells in descriptions], object)[positions] for name in names}
    if pool_by:
        return pd.DataFrame(_add_ratios(_pool(sums, texts, pool_by)))
    return pd.DataFrame(texts | _add_ratios(sums), positions)
