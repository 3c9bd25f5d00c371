"""Select the predicted events that the review page suggests, and that count as predicted bouts in the results."""

from bisect import bisect_left
from collections.abc import Sequence

from flowdistill.study.measures.ethogram import TOUCHING_SECONDS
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

POINT_TOLERANCE_SECONDS = 1.0
"""A predicted and a coded point event that are at most this far apart are the same event."""
MIN_CONTINUATION_SECONDS = 1.0
"""The page does not suggest a shorter continuation of a coded bout, because most coded bouts would have one."""
MAX_SHIFT_SECONDS = 2.0
"""Retraining may move an end of an accepted suggestion this far. A longer continuation is a new suggestion."""


def _length(spans: Sequence[Span]) -> float:
    return sum(end - start for start, end in spans)


def _touching(spans: Sequence[Span], span: Span) -> Sequence[Span]:
    return overlapping(spans, Span(span.start - TOUCHING_SECONDS, span.end + TOUCHING_SECONDS))


def _new_points(points: Sequence[Span], decided_points: Sequence[Span], decided: Sequence[Span]) -> list[Span]:
    """Return the predicted points that lie outside ``decided`` time and are not the nearest to a decided point."""
    points = sorted(points)
    taken = set()
    for decided_point in decided_points:
        index = bisect_left(points, decided_point)
        distances = {point: abs(point.start - decided_point.start) for point in points[max(index - 1, 0) : index + 1]}
        if distances and min(distances.values()) <= POINT_TOLERANCE_SECONDS:
            taken.add(min(distances, key=distances.__getitem__))
    # A point at the very end of a span belongs to the time that follows.
    taken.update(point for point in points if any(span.end > point.start for span in overlapping(decided, point)))
    return [point for point in points if point not in taken]


def suggest(
    recording: Recording, predictions: Sequence[Event], dismissed: Sequence[Event] = (), min_continuation: float = 0.0
) -> list[Event]:
    """Return the parts of the predicted events that nobody has decided on yet, ordered by their start.

    A prediction that extends beyond the coded time remains a suggestion there, since the coder may have stopped in the
    middle of the bout. Retraining shifts the boundaries of predictions slightly, which must not bring back the ends of
    a suggestion that was decided on. A part is therefore dropped if most of it was dismissed, or if it only slightly
    extends an accepted bout.

    Args:
        recording: The hand labels. Suggestions never overlap time in which their class has been coded.
        predictions: The model's events.
        dismissed: The events that were rejected or deleted.
        min_continuation: A part that touches a coded bout of its class must last at least this many seconds.
    """
    suggestions = []
    for label in sorted({event.label for event in predictions}):
        predicted = class_spans(predictions, label)
        bouts = merge_spans(class_spans(recording.events, label), join_adjacent=False)
        accepted = intersect_spans(bouts, recording.accepted.get(label, []))
        rejected = merge_spans(class_spans(dismissed, label))
        scored = merge_spans([*scored_spans(recording, label), *bouts])

        for part in subtract_spans(predicted, scored):
            if not bouts and not rejected:
                suggestions.append(Event(label, *part))
                continue
            seconds = part.end - part.start
            remainders = subtract_spans([part], overlapping(rejected, part))
            is_rejected = _length(remainders) < seconds / 2
            is_too_short = seconds < max(TOUCHING_SECONDS, min_continuation if _touching(bouts, part) else 0)
            is_shifted_end = seconds <= MAX_SHIFT_SECONDS and seconds < _length(_touching(accepted, part))
            if not (is_rejected or is_too_short or is_shifted_end):
                suggestions += [Event(label, *remainder) for remainder in remainders]

        points = [span for span in predicted if span.start == span.end]
        if not points:
            continue
        decided_points = [span for span in (*bouts, *rejected) if span.start == span.end]
        decided = merge_spans([*scored, *rejected])
        suggestions += [Event(label, *point) for point in _new_points(points, decided_points, decided)]
    return sorted(suggestions, key=lambda event: event.start)
