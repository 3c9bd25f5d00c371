"""Define events, and provide set operations on time spans.

All times are seconds on the clock of a video player, which starts with the first stream of the file. If the sound
starts before the video, the first frame is later than 0.
"""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from pipeline_lib.utils.errors import first_few


class Event(NamedTuple):
    """A label from ``start`` to ``end``, in seconds. ``score`` is the mean probability of a predicted event.

    A point event, which has no duration, starts and ends at the same time.
    """

    label: str
    start: float
    end: float
    score: float = 1.0


class Span(NamedTuple):
    """An interval of time in seconds."""

    start: float
    end: float


def merge_spans(spans: Iterable[Span], join_adjacent: bool = True) -> list[Span]:
    """Return the union of ``spans`` as sorted, disjoint spans."""
    merged: list[Span] = []
    end = -math.inf
    for span in sorted(spans):
        if span.start > end or not merged or (span.start == end and not join_adjacent):
            merged.append(span)
            end = span.end
        elif span.end > end:
            end = span.end
            merged[-1] = Span(merged[-1].start, end)
    return merged


def total_seconds(spans: Iterable[Span]) -> float:
    """Return the length of the union of ``spans``."""
    return sum(end - start for start, end in merge_spans(spans))


def list_spans(spans: Sequence[tuple[float, float]]) -> str:
    """List the first three spans for a message, as in ``2.0 to 3.5 s, 7.0 to 9.0 s``."""
    return first_few([f"{start:.1f} to {end:.1f} s" for start, end in spans], 3, ", ")


def is_within(spans: Sequence[Span], times: np.ndarray) -> np.ndarray:
    """Return a boolean mask of the ``times`` that fall within the sorted, disjoint ``spans``."""
    return np.asarray(np.searchsorted(np.ravel(spans), times, side="right") % 2 == 1)


def subtract_spans(spans: Iterable[Span], removed: Iterable[Span]) -> list[Span]:
    """Return the time of ``spans`` that is not in ``removed``, as sorted, disjoint spans."""
    holes = [hole for hole in merge_spans(removed) if hole.start < hole.end]
    remains = []
    first = 0
    for start, end in merge_spans(spans):
        while first < len(holes) and holes[first].end <= start:
            first += 1
        for index in range(first, len(holes)):
            if holes[index].start >= end:
                break
            if start < holes[index].start:
                remains.append(Span(start, holes[index].start))
            start = holes[index].end
        if start < end:
            remains.append(Span(start, end))
    return remains
