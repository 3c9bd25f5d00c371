"""Events, and the recordings that they annotate.

All times are seconds on the clock of a video player, which starts with the first stream of the file. If the sound
starts before the picture, the first frame is later than 0.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

BACKGROUND = "background"
"""The class of annotated time without an event, named as in MS-TCN."""


class Event(NamedTuple):
    """A label from ``start`` to ``end``, in seconds. ``score`` is the mean probability of a predicted event."""

    label: str
    start: float
    end: float
    score: float = 1.0


class Span(NamedTuple):
    """An interval of time in seconds."""

    start: float
    end: float


@dataclass
class Recording:
    """An annotated video file.

    Attributes:
        name: The path as the annotations give it.
        file: The file that it was matched to.
        group: The subject or source that it shares with other recordings, or empty.
        subset: ``train``, ``validation``, ``test``, ``unlabeled`` or empty.
        seconds: The time at which its last frame ends.
        events: Its events, without those of ``BACKGROUND``.
        annotated: The sorted, disjoint spans that were annotated. The label of any other time is unknown.
    """

    name: str
    file: str
    group: str
    subset: str
    seconds: float
    events: list[Event] = field(default_factory=list)
    annotated: list[Span] = field(default_factory=list)


def merge_spans(spans: Iterable[Span]) -> list[Span]:
    """Return the union of ``spans`` as sorted, disjoint spans."""
    merged: list[Span] = []
    for span in sorted(spans):
        if merged and span.start <= merged[-1].end:
            merged[-1] = Span(merged[-1].start, max(span.end, merged[-1].end))
        else:
            merged.append(span)
    return merged


def active(events: Iterable[Event], classes: Sequence[str], times: np.ndarray) -> np.ndarray:
    """Return which classes are active at ascending ``times``, as bool (T, C). Background is active if no other is."""
    targets = np.zeros((len(times), len(classes)), bool)
    for event in events:
        targets[slice(*np.searchsorted(times, (event.start, event.end))), classes.index(event.label)] = True
    targets[:, classes.index(BACKGROUND)] = ~targets.any(axis=1)
    return targets
