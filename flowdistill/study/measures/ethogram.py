"""Record when each class is present, absent or unknown in an observation, and where that knowledge comes from."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import NamedTuple, Self

from flowdistill.temporal.agreement_scores import Unit
from flowdistill.temporal.events import (
    Event,
    Recording,
    Span,
    class_spans,
    intersect_spans,
    merge_spans,
    overlapping,
    scored_spans,
    subtract_spans,
)
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.timeline import Timeline

FAINT_THRESHOLDS = (0.01, 0.0001)
"""Checking also offers events above these probabilities, because a rejection costs seconds whereas a miss is final.

A model is overconfident on variants of a behavior that it was not trained on, and the second threshold catches many of
them. It cannot replace the first, at which an uncertain model's events have not yet merged with their neighbors.
"""
TOUCHING_SECONDS = 0.002
"""Spans that are closer than this touch. The page saves milliseconds, whereas label files can be more precise."""


def _bouts_of(events: Iterable[Event], label: str) -> list[Span]:
    """Return the sorted bouts of one class. Overlapping events are one bout, but adjacent events stay separate."""
    return merge_spans(set(class_spans(events, label)), join_adjacent=False)


def _clip_bouts(bouts: Sequence[Span], spans: Sequence[Span]) -> list[Span]:
    """Intersect sorted bouts with sorted, disjoint spans. Point events within the spans are kept."""
    if not bouts or (len(spans) == 1 and spans[0].start <= bouts[0].start and bouts[-1].end <= spans[0].end):
        return list(bouts)

    starts = [span.start for span in spans]
    ends = [span.end for span in spans]
    parts = []
    for bout in bouts:
        for start, end in spans[bisect_left(ends, bout.start) : bisect_right(starts, bout.end)]:
            if start <= bout.start and bout.end <= end:
                parts.append(bout)
            elif start < bout.end and bout.start < end:
                parts.append(Span(max(bout.start, start), min(bout.end, end)))
    return parts


def _faint_events(timeline: Timeline, events: Sequence[Event]) -> list[Event]:
    """Return the events at each of the ``FAINT_THRESHOLDS``, except for those that only extend a more likely one."""
    offered = list(events)
    faint_events = []
    for threshold in FAINT_THRESHOLDS:
        if timeline.multi_label:
            taken = {label: merge_spans(class_spans(offered, label)) for label in timeline.event_classes}
        else:
            taken = dict.fromkeys(timeline.event_classes, merge_spans(Span(one.start, one.end) for one in offered))

        for run in replace(timeline, threshold=threshold).runs:
            if not overlapping(taken[run.label], Span(run.start - TOUCHING_SECONDS, run.end + TOUCHING_SECONDS)):
                middle = round((run.start + run.end) / 2, 3)
                is_point = run.label in timeline.point_classes
                faint_events.append(run._replace(start=middle, end=middle) if is_point else run)
        offered = [*events, *faint_events]
    return sorted(faint_events, key=lambda event: event.start)


@dataclass(frozen=True, kw_only=True)
class Track:
    """The labels of one class in one observation. Each field holds sorted, disjoint spans.

    The class is present during its bouts, absent during the rest of the ``known`` time, and unknown otherwise.

    Attributes:
        coded_bouts: The bouts that a person coded or accepted.
        predicted_bouts: The bouts that the model predicted and that nobody has checked.
        hand: The time that a person coded.
        accepted: The time in which a person accepted the model's suggestion, unless it is ``checked``.
        checked: The time in which a person decided on all of the model's suggestions, but watched nothing else.
        predicted: The time for which there is only the model's prediction.
    """

    coded_bouts: Sequence[Span] = ()
    predicted_bouts: Sequence[Span] = ()
    hand: Sequence[Span] = ()
    accepted: Sequence[Span] = ()
    checked: Sequence[Span] = ()
    predicted: Sequence[Span] = ()

    @cached_property
    def bouts(self) -> list[Span]:
        """All bouts in the order of their onsets. A bout that continues in the time of another source is one bout."""
        bouts: list[Span] = []
        previous = Span(0, 0)
        for part in sorted([*self.coded_bouts, *self.predicted_bouts]):
            if part.start - previous.end < TOUCHING_SECONDS and self._continues(previous, part):
                bouts[-1] = Span(bouts[-1].start, part.end)
            else:
                bouts.append(part)
            previous = part
        return bouts

    def _continues(self, first: Span, second: Span) -> bool:
        """Return whether two touching parts are one bout. Only a coder or the model alone can declare them separate."""
        if first.start == first.end or second.start == second.end:
            return False
        return {self.source_of(first), self.source_of(second)} not in ({"hand"}, {"predicted"})

    def source_of(self, bout: Span) -> str:
        """Return the least certain source of a bout: ``hand``, ``accepted``, ``checked`` or ``predicted``."""
        if bout.end - bout.start > 2 * TOUCHING_SECONDS:
            bout = Span(bout.start + TOUCHING_SECONDS, bout.end - TOUCHING_SECONDS)
        sources = {"predicted": self.predicted_bouts, "checked": self.checked, "accepted": self.accepted}
        return next((source for source, spans in sources.items() if overlapping(spans, bout)), "hand")

    @cached_property
    def checked_bouts(self) -> list[Span]:
        """The parts of the bouts that lie in checked time."""
        return _clip_bouts(self.bouts, self.checked) if self.checked else []

    @cached_property
    def known(self) -> list[Span]:
        """The time in which any source says whether the class is present."""
        return merge_spans([*self.hand, *self.accepted, *self.checked, *self.predicted])

    def unknown(self, trial: Span) -> list[Span]:
        """Return the time of a trial in which no source says whether the class is present."""
        return subtract_spans([trial], self.known)

    def within(self, spans: Sequence[Span]) -> Self:
        """Return a copy in which the class is unknown outside the given sorted, disjoint spans."""
        return replace(self, **{field.name: _clip_bouts(getattr(self, field.name), spans) for field in fields(self)})


@dataclass(frozen=True)
class Ethogram:
    """The labels of all classes in one observation. Times are in seconds, as a video player shows them.

    Attributes:
        observation: The files, the region and the columns of the study sheet.
        span: The start and the end of the trial.
        tracks: The track of each class.
        group: The cross-validation group, if there is one.
        missing: The time in which the camera delivered no new image.
        unfamiliar: The time in which the video is unlike the model's training data. Only a person can score it.
        faint_events: The events of a prediction that are too unlikely to be counted, but are worth checking.
    """

    observation: Observation
    span: Span
    tracks: Mapping[str, Track]
    group: str = ""
    missing: Sequence[Span] = ()
    unfamiliar: Sequence[Span] = ()
    faint_events: Sequence[Event] = ()

    @property
    def subject(self) -> str:
        """The subject. An observation without a subject or a group counts as a subject of its own."""
        return self.observation.subject or self.group or self.observation.title

    @property
    def events(self) -> list[Event]:
        """The bouts of all classes."""
        return [Event(label, *bout) for label, track in self.tracks.items() for bout in track.bouts]

    @property
    def events_to_check(self) -> list[Event]:
        """The bouts of a prediction, and its faint events."""
        return [*self.events, *self.faint_events]

    @property
    def unscored_unfamiliar(self) -> list[Span]:
        """The unfamiliar time in which some class is unknown, because nobody has coded it by hand."""
        if not self.unfamiliar:
            return []
        unknown = [span for track in self.tracks.values() for span in track.unknown(self.span)]
        return intersect_spans(self.unfamiliar, unknown)

    @classmethod
    def from_recording(cls, recording: Recording, classes: Iterable[str]) -> Self:
        """Build the ethogram of a recording's hand-coded, accepted and checked labels."""
        span = Span(round(recording.span.start, 3), round(recording.span.end, 3))
        tracks = {}
        for label in classes:
            accepted = merge_spans(recording.accepted.get(label, []))
            hand = subtract_spans(scored_spans(recording, label), accepted)
            # Once a person has coded all the time around an accepted bout, nothing there can have been missed.
            checked = subtract_spans(recording.checked.get(label, []), hand)
            checked = [part for part in checked if subtract_spans([part], overlapping(accepted, part))]
            accepted = subtract_spans(accepted, checked)
            track = Track(coded_bouts=_bouts_of(recording.events, label), hand=hand, accepted=accepted, checked=checked)
            tracks[label] = track.within([span])
        return cls(recording.observation, span, tracks, recording.group)

    @classmethod
    def from_timeline(cls, timeline: Timeline, observation: Observation | None = None) -> Self:
        """Build the ethogram of a prediction. Every class is unknown in missing and in unfamiliar time.

        Args:
            timeline: The prediction.
            observation: The observation that the prediction is for. Defaults to the timeline's observation or, if it
                has none, to the whole video.
        """
        whole_video = Observation((timeline.video,), start=timeline.start, name=timeline.name)
        observation = observation or timeline.observation or whole_video

        # A trial can start or end between two frames. The exact trial times are used, as for hand-coded labels.
        slack = 2 / timeline.fps
        end = timeline.seconds
        if observation.end is not None and observation.end < end + slack:
            end = observation.end
        span = Span(round(observation.start, 3), round(end, 3))

        missing = list(timeline.missing)
        if timeline.start > span.start + slack:
            # The sound of this file starts before its first frame.
            missing.insert(0, Span(span.start, round(timeline.start, 3)))

        unfamiliar = intersect_spans(timeline.unfamiliar_spans, [span])
        familiar = subtract_spans([span], unfamiliar)
        observed = subtract_spans(familiar, missing)
        events = timeline.events
        tracks = {}
        for label in timeline.event_classes:
            tracks[label] = Track(predicted_bouts=_bouts_of(events, label), predicted=observed).within(familiar)

        faint_events = []
        for event in _faint_events(timeline, events):
            parts = _clip_bouts([Span(event.start, event.end)], familiar)
            faint_events += [event._replace(start=start, end=end) for start, end in parts]
        return cls(observation, span, tracks, "", missing, unfamiliar, faint_events)

    def rename_predictions(self, names: Mapping[str, str]) -> Self:
        """Map the classes of a prediction to their current names. Classes that are not in ``names`` are dropped."""
        tracks: dict[str, Track] = {}
        for label, name in names.items():
            track = self.tracks[label]
            merged = {*tracks.get(name, Track()).bouts, *track.bouts}
            tracks[name] = replace(track, predicted_bouts=merge_spans(merged, join_adjacent=False))
        faint_events = [event._replace(label=names[event.label]) for event in self.faint_events if event.label in names]
        return replace(self, tracks=tracks, faint_events=faint_events)

    def without_time(self, missing: Sequence[Span]) -> Self:
        """Make every class unknown while frames are ``missing``, except during the bouts that a person coded."""
        if not missing:
            return self
        observed = subtract_spans([self.span], missing)
        tracks = {}
        for label, track in self.tracks.items():
            tracks[label] = track.within(merge_spans([*observed, *track.coded_bouts]))
        return replace(self, tracks=tracks, missing=missing)

    def fill_in(self, prediction: "Ethogram", suggestions: Sequence[Event]) -> Self:
        """Complete coded labels with a prediction, which only applies to the time that nobody has coded or checked.

        Unfamiliar time never counts as checked, because the absence of a suggestion means nothing there.

        Args:
            prediction: The model's ethogram of the same observation.
            suggestions: The predicted events that nobody has accepted, corrected or rejected.
        """
        tracks = {}
        for label, track in self.without_time(prediction.missing).tracks.items():
            unseen = subtract_spans(prediction.unfamiliar, track.coded_bouts)
            checked = subtract_spans(track.checked, unseen)
            predicted = subtract_spans(prediction.tracks.get(label, Track()).known, track.known)
            predicted = intersect_spans(predicted, [self.span])
            predicted_bouts = _clip_bouts(_bouts_of(suggestions, label), predicted)
            tracks[label] = replace(track, predicted_bouts=predicted_bouts, checked=checked, predicted=predicted)
        return replace(self, tracks=tracks, missing=prediction.missing, unfamiliar=prediction.unfamiliar)


def unit_of(ethograms: Iterable[Ethogram]) -> Unit:
    """Return what ``Ethogram.subject`` stands for: a subject or a group only if the user has named all of them."""
    ethograms = list(ethograms)
    if all(ethogram.observation.subject for ethogram in ethograms):
        return "subject"
    return "group" if all(ethogram.observation.subject or ethogram.group for ethogram in ethograms) else "recording"


class RaterPair(NamedTuple):
    """Two independent ethograms of one observation. ``other`` is from the model or from a second coder."""

    reference: Ethogram
    other: Ethogram

    def aligned(self) -> "RaterPair":
        """Align both ethograms with the reference's observation and trial, and keep only their common classes."""
        reference = self.reference.without_time(self.other.missing)
        labels = [label for label in reference.tracks if label in self.other.tracks]
        other_tracks = {label: self.other.tracks[label] for label in labels}
        if self.other.span != reference.span:
            other_tracks = {label: track.within([reference.span]) for label, track in other_tracks.items()}
        reference = replace(reference, tracks={label: reference.tracks[label] for label in labels})
        return RaterPair(reference, replace(reference, tracks=other_tracks, faint_events=self.other.faint_events))

    def shared(self) -> "RaterPair":
        """Restrict both ethograms to the classes and the time that both raters have scored."""
        reference, other = self.aligned()
        reference_tracks = {}
        other_tracks = {}
        for label in reference.tracks:
            spans = intersect_spans(_watched(self.reference, label), _watched(self.other, label))
            reference_tracks[label] = reference.tracks[label].within(spans)
            other_tracks[label] = other.tracks[label].within(spans)
        return RaterPair(replace(reference, tracks=reference_tracks), replace(other, tracks=other_tracks))


def _watched(ethogram: Ethogram, label: str) -> list[Span]:
    """Return the known time of a class, except for isolated bouts in time that is otherwise not coded.

    Such bouts cannot reveal a false alarm, so a model that always answers "present" would agree with them perfectly.
    """
    if ethogram.tracks[label].known == [ethogram.span]:
        return [ethogram.span]
    all_bouts = [bout for track in ethogram.tracks.values() for bout in track.coded_bouts]
    isolated = {*all_bouts, *merge_spans(all_bouts), *merge_spans(ethogram.tracks[label].coded_bouts)}
    return [span for span in ethogram.tracks[label].known if span not in isolated]
