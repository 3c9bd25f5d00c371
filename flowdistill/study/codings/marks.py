"""Hold everything that one coder has marked in a video, in the form in which it is edited and stored.

All marks are time spans with a kind and a class. Cropping, shifting, joining and renaming treat all kinds alike.
"""

from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Literal, NamedTuple

from flowdistill.study.codings.edits import Edit
from flowdistill.temporal.events import Coding, Event, Span, intersect_spans, merge_spans, overlapping, subtract_spans

ROUNDING_SECONDS = 0.001
"""The page saves times in milliseconds, whereas label files and the durations of videos can be more precise."""

Kind = Literal["bout", "done", "reviewed", "overlapping", "unscored", "accepted", "assisted", "checked", "dismissed"]
"""The kinds of marks. docs/review-reference.md explains them."""


class Mark(NamedTuple):
    """A span in seconds. ``label`` is empty if the kind concerns all classes."""

    kind: Kind
    label: str
    start: float
    end: float


def _cut_out(bouts: list[Span], span: Span) -> list[Span]:
    """Remove ``span`` in place from sorted, disjoint bouts, and return the bouts that it removed or shortened."""
    if span.start == span.end:
        points = [bout for bout in bouts if max(abs(second - span.start) for second in bout) < ROUNDING_SECONDS]
        for point in points:
            bouts.remove(point)
        return points

    first = bisect_right(bouts, span.start, key=lambda bout: bout.end)
    last = bisect_left(bouts, span.end, key=lambda bout: bout.start)
    affected = bouts[first:last]
    if affected:
        remainders = [Span(affected[0].start, span.start), Span(span.end, affected[-1].end)]
        bouts[first:last] = [part for part in remainders if part.end - part.start >= ROUNDING_SECONDS]
    return affected


def _widened(span: Span) -> Span:
    return Span(span.start - ROUNDING_SECONDS, span.end + ROUNDING_SECONDS)


def _normalized(spans: Iterable[Span]) -> list[Span]:
    """Sort spans, drop duplicates and merge overlaps. Adjacent spans stay separate."""
    return merge_spans(dict.fromkeys(spans), join_adjacent=False)


class Marks:
    """The marks of one coder. ``marks[kind, label]`` is a sorted list of disjoint spans, which may be empty."""

    def __init__(self, rows: Iterable[Mark] = ()) -> None:
        self._spans: dict[tuple[Kind, str], list[Span]] = defaultdict(list)
        for kind, label, start, end in rows:
            self._spans[kind, label].append(Span(start, end))
        for track, spans in self._spans.items():
            self._spans[track] = _normalized(spans)

    @classmethod
    def _of_tracks(cls, tracks: Mapping[tuple[Kind, str], list[Span]]) -> "Marks":
        """Build marks from spans. Every saved edit copies all marks of a recording, which is slow row by row."""
        marks = cls()
        marks._spans.update({track: _normalized(spans) for track, spans in tracks.items() if spans})
        return marks

    def copy(self) -> "Marks":
        """Return an independent copy."""
        marks = type(self)()
        marks._spans.update({track: list(spans) for track, spans in self._spans.items() if spans})
        return marks

    def __getitem__(self, track: tuple[Kind, str]) -> list[Span]:
        return self._spans[track]

    def __setitem__(self, track: tuple[Kind, str], spans: list[Span]) -> None:
        self._spans[track] = spans

    def _by_class(self, kind: Kind) -> dict[str, list[Span]]:
        return {track[1]: spans for track, spans in sorted(self._spans.items()) if track[0] == kind and spans}

    def _extend(self, kind: Kind, label: str, spans: Iterable[Span]) -> None:
        self[kind, label] = merge_spans([*self[kind, label], *spans])

    def rows(self) -> list[Mark]:
        """List all marks by kind, class and time."""
        return [Mark(*track, *span) for track, spans in sorted(self._spans.items()) for span in spans]

    @classmethod
    def of(cls, coding: Coding) -> "Marks":
        """Convert the labels from a label file, in which all annotated time counts as done."""
        marks = cls(Mark("bout", event.label, event.start, event.end) for event in coding.events)
        marks["done", ""] = list(coding.annotated)
        for label, spans in coding.unscored.items():
            marks["unscored", label] = list(spans)
        for label, spans in coding.accepted.items():
            marks["accepted", label] = list(spans)
        for label, spans in coding.assisted.items():
            marks["assisted", label] = list(spans)
        for label, spans in coding.checked.items():
            marks["checked", label] = list(spans)
        return marks

    @classmethod
    def join(cls, parts: Iterable["Marks"], seams: Collection[float]) -> "Marks":
        """Combine the marks of disjoint periods, and rejoin the marks that were cut at one of the ``seams``."""
        tracks: dict[tuple[Kind, str], list[Span]] = defaultdict(list)
        for part in parts:
            for track, spans in part._spans.items():
                tracks[track] += spans

        for track, spans in tracks.items():
            joined: list[Span] = []
            for span in sorted(spans):
                if joined and span.start - joined[-1].end < ROUNDING_SECONDS:
                    have_duration = span.start < span.end and joined[-1].start < joined[-1].end
                    if have_duration and any(abs(span.start - seam) < ROUNDING_SECONDS for seam in seams):
                        span = Span(joined.pop().start, span.end)
                joined.append(span)
            tracks[track] = joined
        return cls._of_tracks(tracks)

    def _is_within(self, period: Span) -> bool:
        tracks = filter(None, self._spans.values())
        return all(period.start <= spans[0].start and spans[-1].end < period.end for spans in tracks)

    def crop(self, periods: Sequence[Span]) -> "Marks":
        """Keep the marks within disjoint periods. A point on a border belongs to the period that starts there."""
        if any(map(self._is_within, periods)):
            return self.copy()

        tracks = defaultdict(list)
        for track, spans in self._spans.items():
            for first, last in periods:
                for span in spans:
                    start, end = span
                    if first <= start < last and end <= last:
                        tracks[track].append(span)
                    elif start < last and min(end, last) - max(start, first) >= ROUNDING_SECONDS:
                        tracks[track].append(Span(max(start, first), min(end, last)))
        return self._of_tracks(tracks)

    def shift(self, seconds: float) -> "Marks":
        """Add ``seconds`` to all times."""
        if not seconds:
            return self.copy()
        rows = self.rows()
        return Marks(row._replace(start=round(row.start + seconds, 6), end=round(row.end + seconds, 6)) for row in rows)

    def rename(self, names: Mapping[str, str]) -> "Marks":
        """Rename or merge classes. A class whose new name is empty is deleted."""
        rows = [row for row in self.rows() if names.get(row.label) != ""]
        return Marks(row._replace(label=names.get(row.label, row.label)) for row in rows)

    def apply(self, step: Sequence[Edit], classes: Collection[str]) -> None:
        """Apply the edits of one step in place. ``classes`` are all classes of the study."""
        moves_accepted = False
        for edit in step:
            if edit.action == "add":
                # Moving a bout deletes and adds it, which must not turn an accepted bout into a hand-coded one.
                self._add(edit, is_accepted=edit.is_accepted or moves_accepted)
            elif edit.action == "reviewed":
                self._mark_done(edit.span, edit.labels or classes, classes)
            elif edit.action == "checked":
                for label in edit.labels:
                    self._extend("checked", label, [edit.span])
            elif edit.action == "delete":
                _cut_out(self["bout", edit.label], edit.span)
                moves_accepted |= bool(_cut_out(self["accepted", edit.label], edit.span))
            if edit.action in ("delete", "reject"):
                self._extend("dismissed", edit.label, [edit.span])

    def _add(self, edit: Edit, is_accepted: bool) -> None:
        """Add a bout, and join it with the bouts of its class that it overlaps or continues."""
        bouts = self["bout", edit.label]
        span = edit.span
        if span.start == span.end and any(start < span.start < end for start, end in bouts):
            return
        if not is_accepted and span.start < span.end:
            for start, end in self._continued_bouts(edit):
                span = Span(min(start, span.start), max(end, span.end))
        for start, end in _cut_out(list(bouts), edit.span):
            if min(end, edit.span.end) - max(start, edit.span.start) >= ROUNDING_SECONDS:
                span = Span(min(start, span.start), max(end, span.end))
        _cut_out(bouts, span)
        insort(bouts, span)

        if edit.multi_label and span.start < span.end:
            self._extend("overlapping", "", [edit.span])
        if is_accepted:
            _cut_out(self["accepted", edit.label], edit.span)
            # A point event needs a duration to survive operations on spans.
            end = max(edit.span.end, edit.span.start + ROUNDING_SECONDS / 2)
            insort(self["accepted", edit.label], Span(edit.span.start, end))

    def _continued_bouts(self, edit: Edit) -> list[Span]:
        """Return the hand-coded bouts that an edge of the done time cut off, exactly where the new bout touches."""
        done = self["done", ""]
        continued = []
        for start, end in overlapping(done, _widened(edit.span)):
            if abs(end - edit.span.start) < ROUNDING_SECONDS:
                neighbors = overlapping(self["bout", edit.label], _widened(Span(end, end)))
                continued += [bout for bout in neighbors if abs(bout.end - end) < ROUNDING_SECONDS]
            elif abs(start - edit.span.end) < ROUNDING_SECONDS:
                neighbors = overlapping(self["bout", edit.label], _widened(Span(start, start)))
                continued += [bout for bout in neighbors if abs(bout.start - start) < ROUNDING_SECONDS]
        accepted = self["accepted", edit.label]
        return [bout for bout in continued if bout.start < bout.end and not overlapping(accepted, bout)]

    def _mark_done(self, span: Span, labels: Collection[str], classes: Collection[str]) -> None:
        if span.start == span.end:
            return
        done = self["done", ""]
        for label in set(classes).difference(labels):
            self._extend("unscored", label, subtract_spans([span], done))

        accepted = merge_spans(chain(*self._by_class("accepted").values()))
        for label in labels:
            unscored = self["unscored", label]
            if accepted:
                for stretch in subtract_spans([span], subtract_spans(done, unscored)):
                    if any(start < stretch.end and stretch.start < end for start, end in accepted):
                        self._extend("assisted", label, [stretch])
            if unscored:
                self["unscored", label] = subtract_spans(unscored, [span])
        self._extend("done", "", [span])
        self._extend("reviewed", "", [span])

    def coding(self, classes: Collection[str]) -> Coding:
        """Return the labels. Both the time that is done and the time of each bout count as annotated."""
        bouts = self._by_class("bout")
        done = self["done", ""]
        events = [Event(label, *span) for label, spans in bouts.items() for span in spans]
        events.sort(key=lambda event: event.start)
        annotated = merge_spans(span for span in chain(done, *bouts.values()) if span.start < span.end)
        dismissed = [Event(label, *span) for label, spans in self._by_class("dismissed").items() for span in spans]
        coding = Coding(events, annotated, dismissed=dismissed, reviewed=self["reviewed", ""])
        coding.checked = self._by_class("checked")

        # If classes may overlap, a bout says nothing about the other classes until its time is done.
        undecided = self["overlapping", ""]
        if undecided:
            undecided = subtract_spans(intersect_spans(undecided, annotated), done)
        for label in sorted({*classes, *self._by_class("unscored")}):
            unscored = merge_spans(self["unscored", label])
            if undecided:
                unscored = merge_spans([*unscored, *subtract_spans(undecided, self["bout", label])])
            if unscored:
                coding.unscored[label] = unscored

        # A point event says nothing about the other classes, and must not cut a predicted bout in two.
        all_accepted = chain(*self._by_class("accepted").values())
        accepted_states = merge_spans(span for span in all_accepted if span.end - span.start >= ROUNDING_SECONDS)
        for label in sorted(classes):
            accepted = self["accepted", label]
            assisted = self["assisted", label]
            if accepted_states:
                # An accepted bout also implies that the other classes are absent, unless a person coded that time.
                hand_coded = subtract_spans(done, assisted)
                unknown = coding.unscored.get(label, [])
                implied = subtract_spans(accepted_states, [*hand_coded, *self["bout", label], *unknown])
                accepted = merge_spans([*accepted, *implied])
            if accepted:
                coding.accepted[label] = accepted
            if accepted or assisted:
                coding.assisted[label] = merge_spans([*accepted, *assisted])
        return coding
