"""Record when each class is present, absent or unknown in an observation, and where that knowledge comes from."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Self

import numpy as np

from flowdistill.study.events import (
    Event,
    Recording,
    Span,
    class_spans,
    intersect_spans,
    merge_spans,
    scored_spans,
    subtract_spans,
)
from flowdistill.study.observation import Observation
from flowdistill.study.timeline import Timeline


def _bouts_of(events: Iterable[Event], label: str) -> list[Span]:
    """Return the sorted bouts of one class. Overlapping events are one bout, but adjacent events stay separate."""
    return merge_spans(set(class_spans(events, label)), join_adjacent=False)


def _clip_bouts(bouts: Iterable[Span], spans: Sequence[Span]) -> list[Span]:
    """Intersect bouts with sorted, disjoint spans. Point events within the spans are kept."""
    starts, ends = np.reshape(spans, (-1, 2)).T
    parts = []
    for bout in bouts:
        first = int(np.searchsorted(ends, bout.start, side="left"))
        last = int(np.searchsorted(starts, bout.end, side="right"))
        for span in spans[first:last]:
            part = Span(max(bout.start, span.start), min(bout.end, span.end))
            if part.start < part.end or bout.start == bout.end:
                parts.append(part)
    return parts


@dataclass(frozen=True, kw_only=True)
class Track:
    """The labels of one class in one observation. Each field holds sorted, disjoint spans.

    The class is present during its bouts, absent during the rest of the ``known`` time, and unknown otherwise.

    Attributes:
        coded_bouts: The bouts that a person coded or accepted.
        predicted_bouts: The bouts that the model predicted and that nobody has checked.
        hand: The time that a person coded.
        accepted: The time in which a person accepted the model's suggestion.
        predicted: The time for which there is only the model's prediction.
    """

    coded_bouts: Sequence[Span] = ()
    predicted_bouts: Sequence[Span] = ()
    hand: Sequence[Span] = ()
    accepted: Sequence[Span] = ()
    predicted: Sequence[Span] = ()

    @property
    def bouts(self) -> list[Span]:
        """All bouts in the order of their onsets."""
        return sorted([*self.coded_bouts, *self.predicted_bouts])

    @property
    def known(self) -> list[Span]:
        """The time in which any source says whether the class is present."""
        return merge_spans([*self.hand, *self.accepted, *self.predicted])

    def within(self, spans: Sequence[Span]) -> Self:
        """Return a copy in which the class is unknown outside the given sorted, disjoint spans."""
        return replace(self, **{name: _clip_bouts(values, spans) for name, values in vars(self).items()})


@dataclass(frozen=True)
class Ethogram:
    """The labels of all classes in one observation. Times are in seconds, as a video player shows them.

    Attributes:
        observation: The files, the region and the columns of the study sheet.
        span: The start and the end of the trial.
        tracks: The track of each class.
        group: The cross-validation group, if there is one.
        missing: The time in which the camera delivered no new image.
        unfamiliar: The time in which the video is unlike the model's training data.
    """

    observation: Observation
    span: Span
    tracks: Mapping[str, Track]
    group: str = ""
    missing: Sequence[Span] = ()
    unfamiliar: Sequence[Span] = ()

    @property
    def subject(self) -> str:
        """The subject. An observation without a subject or a group counts as a subject of its own."""
        return self.observation.subject or self.group or self.observation.title

    @property
    def events(self) -> list[Event]:
        """The bouts of all classes."""
        return [Event(label, *bout) for label, track in self.tracks.items() for bout in track.bouts]

    @classmethod
    def from_recording(cls, recording: Recording, classes: Iterable[str]) -> Self:
        """Build the ethogram of a recording's hand-coded and accepted labels."""
        span = Span(round(recording.span.start, 3), round(recording.span.end, 3))
        tracks = {}
        for label in classes:
            accepted = merge_spans(recording.accepted.get(label, []))
            hand = subtract_spans(scored_spans(recording, label), accepted)
            track = Track(coded_bouts=_bouts_of(recording.events, label), hand=hand, accepted=accepted)
            tracks[label] = track.within([span])
        return cls(recording.observation, span, tracks, recording.group)

    @classmethod
    def from_timeline(cls, timeline: Timeline, observation: Observation | None = None) -> Self:
        """Build the ethogram of a prediction. Every class is unknown while frames are missing.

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

        observed = subtract_spans([span], missing)
        events = timeline.events
        tracks = {}
        for label in timeline.event_classes:
            tracks[label] = Track(predicted_bouts=_bouts_of(events, label), predicted=observed).within([span])
        return cls(observation, span, tracks, missing=missing, unfamiliar=timeline.unfamiliar_spans)

    def rename_predictions(self, names: Mapping[str, str]) -> Self:
        """Map the classes of a prediction to their current names. Classes that are not in ``names`` are dropped."""
        tracks: dict[str, Track] = {}
        for label, name in names.items():
            track = self.tracks[label]
            merged = {*tracks.get(name, Track()).bouts, *track.bouts}
            tracks[name] = replace(track, predicted_bouts=merge_spans(merged, join_adjacent=False))
        return replace(self, tracks=tracks)

    def fill_in(self, prediction: "Ethogram", suggestions: Sequence[Event]) -> Self:
        """Complete coded labels with a prediction, which only applies to the time that nobody has coded.

        Args:
            prediction: The model's ethogram of the same observation.
            suggestions: The predicted events that nobody has accepted, corrected or rejected.
        """
        tracks = {}
        for label, track in self.tracks.items():
            predicted = subtract_spans(prediction.tracks.get(label, Track()).known, track.known)
            filled = replace(track, predicted_bouts=_bouts_of(suggestions, label), predicted=predicted)
            tracks[label] = filled.within([self.span])
        return replace(self, tracks=tracks, missing=prediction.missing, unfamiliar=prediction.unfamiliar)


class RaterPair(NamedTuple):
    """Two independent ethograms of one observation. ``other`` is from the model or from a second coder."""

    reference: Ethogram
    other: Ethogram

    def shared(self) -> "RaterPair":
        """Restrict both ethograms to the classes and the time that both raters have scored."""
        reference_tracks = {}
        other_tracks = {}
        for label, track in self.reference.tracks.items():
            if label in self.other.tracks:
                spans = intersect_spans(_watched(self.reference, label), _watched(self.other, label))
                reference_tracks[label] = track.within(spans)
                other_tracks[label] = self.other.tracks[label].within(spans)

        base = replace(self.reference, missing=self.other.missing)
        return RaterPair(replace(base, tracks=reference_tracks), replace(base, tracks=other_tracks))


def _watched(ethogram: Ethogram, label: str) -> list[Span]:
    """Return the known time of a class, except for isolated bouts in time that is otherwise not coded.

    Such bouts cannot reveal a false alarm, so a model that always answers "present" would agree with them perfectly.
    """
    coded_bouts = merge_spans(ethogram.tracks[label].coded_bouts)
    isolated = set(coded_bouts).union(*(track.coded_bouts for track in ethogram.tracks.values()))
    return [span for span in ethogram.tracks[label].known if span not in isolated or span == ethogram.span]
