"""Select the predicted events that the review page suggests, and that count as predicted bouts in the results."""

from collections.abc import Sequence

import numpy as np

from flowdistill.study.events import (
    Event,
    Recording,
    Span,
    class_spans,
    merge_spans,
    scored_spans,
    subtract_spans,
)


def _is_mostly_within(span: Span, others: np.ndarray) -> bool:
    """Return whether disjoint spans (N, 2) cover more than half of ``span``."""
    overlaps = np.diff(others.clip(span.start, span.end))
    return bool(overlaps.sum() > (span.end - span.start) / 2)


def suggest(recording: Recording, predictions: Sequence[Event], dismissed: Sequence[Event] = ()) -> list[Event]:
    """Return the predicted events that nobody has decided on yet, ordered by their start.

    A prediction that touches a coded bout of its class is taken to be that bout, so no part of it is suggested. A
    prediction that was mostly dismissed is also dropped as a whole. Otherwise, retraining would shift its boundaries
    slightly and bring back both ends as new bouts.

    Args:
        recording: The hand labels. Suggestions never overlap time in which their class has been coded.
        predictions: The model's events.
        dismissed: The events that were rejected or deleted.
    """
    suggestions = []
    for label in sorted({event.label for event in predictions}):
        bouts = np.reshape(merge_spans(class_spans(recording.events, label)), (-1, 2))
        predicted = np.array(class_spans(predictions, label))
        num_begun = np.searchsorted(bouts[:, 0], predicted[:, 1], side="right")
        num_ended = np.searchsorted(bouts[:, 1], predicted[:, 0], side="left")
        new = [Span(*span) for span in predicted[num_begun == num_ended].tolist()]

        rejected = np.reshape(merge_spans(class_spans(dismissed, label)), (-1, 2))
        new = [span for span in new if not _is_mostly_within(span, rejected)]

        decided = [*scored_spans(recording, label), *class_spans(dismissed, label)]
        suggestions += [Event(label, *span) for span in subtract_spans(new, decided)]
        for point in (span for span in new if span.start == span.end):
            if not any(start <= point.start <= end for start, end in decided):
                suggestions.append(Event(label, *point))
    return sorted(suggestions, key=lambda event: event.start)
