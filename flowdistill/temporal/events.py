"""Define events and annotated recordings, and provide set operations on time spans.

All times are seconds on the clock of a video player, which starts with the first stream of the file. If the sound
starts before the video, the first frame is later than 0.
"""

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Literal, NamedTuple

import numpy as np

from flowdistill.temporal.observation import Observation
from flowdistill.temporal.regions import Region
from pipeline_lib.datasets.reserved_labels import ACCEPTED, ANNOTATED, ASSISTED, BACKGROUND, CHECKED, MARKERS, UNSCORED
from pipeline_lib.utils.errors import first_few

# Overlaps up to this length are attributed to imprecise annotation.
_OVERLAP_SECONDS = 0.1
# A class that overlaps other classes for at most this fraction of its time does not need a multi-label model.
_MAX_OVERLAP_FRACTION = 0.1
_SLIP_SECONDS = 1.0
_MAX_UNSCORED_FRACTION = 0.1
_START = attrgetter("start")
_END = attrgetter("end")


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


class VideoFile(NamedTuple):
    """One file of a recording: its path below the folder of videos, its checksum, duration, size and rate."""

    name: str
    content: str
    seconds: float
    size: tuple[int, int] | None = None
    fps: float | None = None


class Export(NamedTuple):
    """What a row that ``review`` has exported says about how it was coded. A ``region`` of None is the whole frame."""

    checksum: str
    size: tuple[int, int] | None
    region: Region | None
    is_blind: bool


class Row(NamedTuple):
    """One entry of a label file, in a form that all formats share. Without a label, it only lists a recording.

    Attributes:
        origin: The file and line, for error messages.
        rater: The name of the coder, if the file gives one.
        annotation: The label file, BORIS observation or Label Studio annotation that the row belongs to.
        unit: The unit of ``span``. ``frames`` count from the first frame, and ``ticks`` from 0 s, at the frame rate.
            ``unstated`` is read as seconds, but checked for plausibility.
        is_foreign: Whether ``path`` may be a path from another computer.
        is_implied: Whether ``path`` comes from the name of a table that has no column of paths.
        file_seconds: The duration that the file must have for the times to apply.
        file_frames: The number of frames that the file must have, if the rows of a table are assumed to be frames.
        region: The name of a region, or an empty string if the entry applies to the whole video.
        subject: Who showed the behavior, if known. In a video with regions, it names the region.
        session: A name that the files of one BORIS playlist share, so that cross-validation keeps them together.
        ethogram: The classes that its file has a column or a tier for. None if the file can name any class.
        saw_nothing: Whether the row stands for a second coder's annotation without any event.
        export: The additional columns of a file that ``review`` has exported.
        is_located: Whether ``path`` is the absolute path of a file that was found by its content.
    """

    origin: str
    path: str
    label: str = ""
    span: Span | None = None
    group: str = ""
    subset: str = ""
    rater: str = ""
    unit: Literal["seconds", "unstated", "frames", "ticks"] = "seconds"
    is_foreign: bool = False
    is_implied: bool = False
    file_seconds: float | None = None
    file_frames: int | None = None
    region: str = ""
    subject: str = ""
    ethogram: frozenset[str] | None = None
    annotation: str = ""
    session: str = ""
    saw_nothing: bool = False
    export: Export | None = None
    is_located: bool = False

    @property
    def is_event(self) -> bool:
        """Whether the entry marks a class as present."""
        return self.label not in ("", ANNOTATED, BACKGROUND) and not self.label.startswith(MARKERS)


@dataclass
class Coding:
    """One coder's labels for one recording. At any time, each class is present, absent or unknown.

    All lists of spans are sorted and disjoint.

    Attributes:
        events: The bouts, ordered by their start.
        annotated: The time that was coded. All classes are unknown outside it.
        unscored: For each class, the annotated time in which that class is unknown.
        accepted: For each class, the time that is known only because a model's suggestion was accepted.
        assisted: For each class, the accepted time and the surrounding spans that were marked as done.
        checked: For each class, the time in which all of a model's suggestions were accepted or rejected. It is not
            annotated, because nobody has watched the time between the suggestions.
        is_blind: Whether all of these labels were made in blind mode.
        dismissed: The suggestions that the coder rejected, and the bouts that the coder deleted.
        reviewed: The time that was marked as done on the review page.
        classes: The classes that the coder was looking for, if an exported file states them.
        is_imported: Whether the labels come from an export that was added to a run, whose own coders come first.
    """

    events: list[Event] = field(default_factory=list)
    annotated: list[Span] = field(default_factory=list)
    unscored: dict[str, list[Span]] = field(default_factory=dict)
    accepted: dict[str, list[Span]] = field(default_factory=dict)
    assisted: dict[str, list[Span]] = field(default_factory=dict)
    checked: dict[str, list[Span]] = field(default_factory=dict)
    is_blind: bool = False
    dismissed: list[Event] = field(default_factory=list)
    reviewed: list[Span] = field(default_factory=list)
    classes: tuple[str, ...] = ()
    is_imported: bool = False

    @property
    def markers(self) -> dict[str, dict[str, list[Span]]]:
        """The spans by class that each prefix in ``MARKERS`` stands for."""
        return {UNSCORED: self.unscored, ACCEPTED: self.accepted, ASSISTED: self.assisted, CHECKED: self.checked}

    def rows(self) -> Iterator[Event]:
        """Yield the events, annotated spans and markers with the labels that they have in a CSV of events."""
        yield from self.events
        yield from (Event(ANNOTATED, *span) for span in self.annotated)
        for prefix, spans_by_class in self.markers.items():
            for label, spans in spans_by_class.items():
                yield from (Event(prefix + label, *span) for span in spans)

    def crop(self, span: Span) -> "Coding":
        """Return the labels within ``span``."""
        cropped = Coding(annotated=intersect_spans(self.annotated, [span]), is_blind=self.is_blind)
        for event in self.events:
            part = event._replace(start=max(event.start, span.start), end=min(event.end, span.end))
            if part.start < part.end or part == event:
                cropped.events.append(part)
        for prefix, spans_by_class in self.markers.items():
            for label, spans in spans_by_class.items():
                parts = intersect_spans(spans, [span])
                if parts:
                    cropped.markers[prefix][label] = parts
        return cropped


@dataclass
class Recording:
    """An observation with its labels.

    Attributes:
        observation: The files, region and trial that the labels describe.
        group: The subject, session or site that cross-validation must not split, or an empty string.
        subset: ``train``, ``validation``, ``test``, ``unlabeled`` or an empty string.
        seconds: The time at which the trial ends. This is its duration only if it starts at 0.
        events: The events within the trial, except those of ``BACKGROUND``.
        annotated: The sorted, disjoint spans that were annotated. Labels are unknown at all other times.
        unscored: For each class that was skipped somewhere, the sorted, disjoint spans in which it is unknown.
        accepted: For each class, the time that is known only from accepted suggestions (see ``Coding``).
        assisted: For each class, the time that must not be used to validate a model (see ``unassisted``).
        checked: For each class, the time in which all of a model's suggestions were accepted or rejected.
        coder: The primary coder. The labels above are that person's, and those of other coders for the time that the
            primary coder has not coded. An unnamed coder is "".
        codings: The labels of every coder of this recording, by name.
        colors: The color of every class in the study, as ``#rrggbb``.
        videos: The name, content and duration of each file.
    """

    observation: Observation
    group: str
    subset: str
    seconds: float
    events: list[Event] = field(default_factory=list)
    annotated: list[Span] = field(default_factory=list)
    unscored: dict[str, list[Span]] = field(default_factory=dict)
    accepted: dict[str, list[Span]] = field(default_factory=dict)
    assisted: dict[str, list[Span]] = field(default_factory=dict)
    checked: dict[str, list[Span]] = field(default_factory=dict)
    coder: str = ""
    codings: dict[str, Coding] = field(default_factory=dict)
    colors: dict[str, str] = field(default_factory=dict)
    videos: tuple[VideoFile, ...] = ()

    @property
    def coding(self) -> Coding:
        """The labels that are used for training."""
        return Coding(self.events, self.annotated, self.unscored, self.accepted, self.assisted, self.checked)

    def coded_by(self, coder: str) -> "Recording":
        """Return a copy with the labels of ``coder``, which are empty if that person has not coded this recording."""
        return self.with_labels(self.codings.get(coder, Coding()), coder)

    def with_labels(self, coding: Coding, coder: str) -> "Recording":
        """Return a copy that has the labels of ``coding``, and ``coder`` as its primary coder."""
        return replace(
            self,
            coder=coder,
            events=coding.events,
            annotated=coding.annotated,
            unscored=coding.unscored,
            accepted=coding.accepted,
            assisted=coding.assisted,
            checked=coding.checked,
        )

    @property
    def name(self) -> str:
        """The name of the observation."""
        return self.observation.name

    @property
    def title(self) -> str:
        """The name and the region, which are unique within a study."""
        return self.observation.title

    @property
    def file(self) -> str:
        """The path of the first video file."""
        return self.observation.files[0]

    @property
    def region(self) -> Region | None:
        """The part of the frame that is scored, or None for the whole frame."""
        return self.observation.region

    @property
    def subject(self) -> str:
        """The subject according to the sheet, or else the group."""
        return self.observation.subject or self.group

    @property
    def start(self) -> float:
        """The time at which the trial starts."""
        return self.observation.start

    @property
    def duration(self) -> float:
        """The length of the trial in seconds."""
        return self.seconds - self.start

    @property
    def span(self) -> Span:
        """The start and end of the trial."""
        return Span(self.start, self.seconds)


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


def intersect_spans(spans: Sequence[Span], others: Iterable[Span]) -> list[Span]:
    """Return the time that is in both ``spans`` and ``others``, as sorted, disjoint spans."""
    first = merge_spans(spans)
    second = merge_spans(others)
    shared = []
    first_index = second_index = 0
    while first_index < len(first) and second_index < len(second):
        (start, end), (other_start, other_end) = first[first_index], second[second_index]
        if max(start, other_start) < min(end, other_end):
            shared.append(Span(max(start, other_start), min(end, other_end)))
        if end < other_end:
            first_index += 1
        else:
            second_index += 1
    return shared


def overlapping(spans: Sequence[Span], span: Span) -> Sequence[Span]:
    """Return the sorted, disjoint ``spans`` that share time with ``span``, or that contain it if it is a point."""
    if span.start == span.end:
        return spans[bisect_left(spans, span.start, key=_END) : bisect_right(spans, span.end, key=_START)]
    return spans[bisect_right(spans, span.start, key=_END) : bisect_left(spans, span.end, key=_START)]


def class_spans(events: Iterable[Event], label: str) -> list[Span]:
    """Return the start and end of each event of one class."""
    return [Span(event.start, event.end) for event in events if event.label == label]


def scored_spans(recording: Recording, label: str) -> list[Span]:
    """Return the time in which a class is known to be present or absent."""
    if not recording.unscored.get(label):
        return recording.annotated
    scored = subtract_spans(recording.annotated, recording.unscored[label])
    return merge_spans([*scored, *class_spans(recording.events, label)])


def unassisted(recording: Recording) -> Recording:
    """Return a copy with only the labels that may be used to validate a model.

    An accepted suggestion agrees with the model by construction. So does the background between accepted suggestions,
    where a comparison would find 0 s on both sides. A class therefore becomes unknown in all of its assisted time.
    """
    if not recording.assisted and not recording.checked:
        return recording

    events = []
    for event in recording.events:
        bout = Span(event.start, event.end)
        assisted = overlapping(recording.assisted.get(event.label, []), bout)
        if not assisted:
            events.append(event)
        elif assisted[0].start > bout.start or assisted[0].end < bout.end:
            events += [Event(event.label, *part) for part in subtract_spans([bout], assisted)]

    unscored = {}
    annotated = [Span(event.start, event.end) for event in events if event.start < event.end]
    for label in sorted({*recording.colors, *recording.unscored, *recording.assisted}):
        unscored[label] = merge_spans([*recording.unscored.get(label, []), *recording.assisted.get(label, [])])
        annotated += subtract_spans(recording.annotated, unscored[label])
    annotated = merge_spans(annotated)
    unscored = {label: intersect_spans(spans, annotated) for label, spans in unscored.items()}
    return replace(
        recording, events=events, annotated=annotated, unscored=unscored, accepted={}, assisted={}, checked={}
    )


def overlaps(events: Iterable[Event]) -> Iterator[tuple[Event, Event]]:
    """Yield the pairs of events of different classes that overlap by more than an annotator's imprecision."""
    running: list[Event] = []
    for event in sorted(events, key=lambda event: event.start):
        running = [other for other in running if other.end > event.start]
        for other in running:
            if other.label != event.label and min(other.end, event.end) - event.start > _OVERLAP_SECONDS:
                yield other, event
        running.append(event)


class OverlapSummary(NamedTuple):
    """The statistics of one recording that decide whether a model must be multi-label.

    Attributes:
        seconds: The total duration of each class.
        shared: For each class, the duration of each overlap with a different class.
    """

    seconds: dict[str, float]
    shared: dict[str, list[float]]

    @classmethod
    def of(cls, events: Sequence[Event]) -> "OverlapSummary":
        """Summarize the events of a recording."""
        summary = cls(defaultdict(float), defaultdict(list))
        for event in events:
            summary.seconds[event.label] += event.end - event.start
        for first, second in overlaps(events):
            for label in (first.label, second.label):
                summary.shared[label].append(min(first.end, second.end) - second.start)
        return summary


def classes_overlap(summaries: Sequence[OverlapSummary]) -> bool:
    """Return whether a class shares more than a tenth of its time with others, ignoring one overlap of up to 1 s."""
    for label in {label for summary in summaries for label in summary.shared}:
        seconds = sum(summary.seconds.get(label, 0.0) for summary in summaries)
        durations = [duration for summary in summaries for duration in summary.shared.get(label, ())]
        is_slip = len(durations) == 1 and durations[0] <= _SLIP_SECONDS
        if not is_slip and sum(durations) > _MAX_OVERLAP_FRACTION * seconds:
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

    This is the case if ``classes_overlap``. Partly scored recordings also need it, because a softmax cannot leave one
    class unknown.
    """
    recordings = list(recordings)
    return is_partly_scored(recordings) or classes_overlap([OverlapSummary.of(one.events) for one in recordings])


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
