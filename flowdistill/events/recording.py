"""Define a labeled recording, and convert its events to training targets.

All times are seconds on the clock of a video player, as in ``inference.events``.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from flowdistill.inference.events import Event, Span, is_within, total_seconds
from pipeline_lib.datasets.reserved_labels import BACKGROUND

# Overlaps up to this length are attributed to imprecise annotation.
_OVERLAP_SECONDS = 0.1
# A class that overlaps other classes for at most this fraction of its time does not need a multi-label model.
_MAX_OVERLAP_FRACTION = 0.1
_SLIP_SECONDS = 1.0
_MAX_UNSCORED_FRACTION = 0.1


@dataclass
class Recording:
    """A long video with its labels. At any time, each class is present, absent or unknown.

    Attributes:
        name: The path of the video below the folder of videos.
        file: The absolute path of the video.
        duration: The time at which the video ends.
        group: The subject, session or site that cross-validation must not split, or an empty string.
        subset: ``train``, ``validation``, ``test`` or ``unlabeled``.
        events: The events in the annotated time, ordered by their start.
        annotated: The sorted, disjoint spans that were annotated. All classes are unknown at other times.
        unscored: For each class that was skipped somewhere, the sorted, disjoint spans in which it is unknown.
    """

    name: str
    file: str
    duration: float
    group: str = ""
    subset: str = "train"
    events: list[Event] = field(default_factory=list)
    annotated: list[Span] = field(default_factory=list)
    unscored: dict[str, list[Span]] = field(default_factory=dict)


def overlaps(events: Iterable[Event]) -> Iterator[tuple[Event, Event]]:
    """Yield the pairs of events of different classes that overlap by more than an annotator's imprecision."""
    running: list[Event] = []
    for event in sorted(events, key=lambda event: event.start):
        running = [other for other in running if other.end > event.start]
        for other in running:
            if other.label != event.label and min(other.end, event.end) - event.start > _OVERLAP_SECONDS:
                yield other, event
        running.append(event)


def _classes_overlap(recordings: Sequence[Recording]) -> bool:
    """Return whether a class shares more than a tenth of its time with others, ignoring one overlap of up to 1 s."""
    seconds: dict[str, float] = defaultdict(float)
    shared_seconds = defaultdict(list)
    for recording in recordings:
        for event in recording.events:
            seconds[event.label] += event.end - event.start
        for first, second in overlaps(recording.events):
            for label in (first.label, second.label):
                shared_seconds[label].append(min(first.end, second.end) - second.start)

    for label, durations in shared_seconds.items():
        is_slip = len(durations) == 1 and durations[0] <= _SLIP_SECONDS
        if not is_slip and sum(durations) > _MAX_OVERLAP_FRACTION * seconds[label]:
            return True
    return False


def is_partly_scored(recordings: Sequence[Recording]) -> bool:
    """Return whether the classes that have events are unscored in more than a tenth of the annotated time."""
    labels = {event.label for recording in recordings for event in recording.events}
    unscored = 0.0
    for recording in recordings:
        unscored += total_seconds(span for label in labels for span in recording.unscored.get(label, []))
    return unscored > _MAX_UNSCORED_FRACTION * sum(total_seconds(recording.annotated) for recording in recordings)


def is_multi_label(recordings: Iterable[Recording]) -> bool:
    """Return whether a model must predict several classes at once. Pass only recordings that are trained on.

    This is the case if classes overlap. Partly scored recordings also need it, because a softmax cannot leave one
    class unknown.
    """
    recordings = list(recordings)
    return is_partly_scored(recordings) or _classes_overlap(recordings)


def point_classes(recordings: Iterable[Recording]) -> list[str]:
    """Return the sorted classes that have only point events."""
    events = [event for recording in recordings for event in recording.events]
    states = {event.label for event in events if event.start < event.end}
    return sorted({event.label for event in events} - states)


def widen_points(recording: Recording, seconds: float) -> Recording:
    """Give each point event a duration of ``seconds`` around its time, so that a model of states can learn it.

    Points that are close together get shorter durations, so that they stay separate events.
    """
    events = [event for event in recording.events if event.start < event.end]
    points = sorted(event for event in recording.events if event.start == event.end)
    times = np.unique([point.start for point in points])
    gaps = np.diff(times, prepend=-np.inf, append=np.inf)
    for point in points:
        index = np.searchsorted(times, point.start)
        radius = float(min(seconds / 2, gaps[index] / 3, gaps[index + 1] / 3))
        events.append(point._replace(start=point.start - radius, end=point.end + radius))
    return replace(recording, events=sorted(events, key=lambda event: event.start))


def active(events: Iterable[Event], classes: Sequence[str], times: np.ndarray) -> np.ndarray:
    """Convert events to multi-hot targets, bool (T, C).

    Args:
        events: The events, each of which covers the half-open interval [start, end).
        classes: The C class names. They include ``BACKGROUND``, which is active where no other class is.
        times: Ascending seconds (T,).
    """
    targets = np.zeros((len(times), len(classes)), bool)
    for event in events:
        targets[slice(*np.searchsorted(times, (event.start, event.end))), classes.index(event.label)] = True
    targets[:, classes.index(BACKGROUND)] = ~targets.any(axis=1)
    return targets


def known(recording: Recording, classes: Sequence[str], times: np.ndarray) -> np.ndarray:
    """Return where each class is known to be present or absent.

    Args:
        recording: The recording with its events, annotated time and unscored classes.
        classes: The C class names, with ``BACKGROUND``.
        times: Ascending seconds (T,).

    Returns:
        The mask of ``active``, as bool (T, C). Background is known during an event, and where all classes are known.
    """
    is_active = active(recording.events, classes, times)
    is_scored = np.stack([~is_within(recording.unscored.get(label, []), times) for label in classes], axis=1)
    mask = is_scored | is_active
    background = classes.index(BACKGROUND)
    mask[:, background] = mask.all(axis=1) | ~is_active[:, background]
    return np.asarray(mask & is_within(recording.annotated, times)[:, None])
