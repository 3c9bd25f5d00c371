"""Assign the rows of label files to coders, so that the labels of different people are never merged."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from flowdistill.study.events import Recording, Row, Span
from pipeline_lib.datasets.reserved_labels import ANNOTATED
from pipeline_lib.datasets.schema import LabelNotes


def _extents(rows: Sequence[Row]) -> dict[tuple[str, str], Span]:
    """Return the time from the first to the last event of each subject and class."""
    extents: dict[tuple[str, str], Span] = {}
    for row in rows:
        if row.is_event and row.span:
            track = (row.region or row.subject, row.label)
            start, end = extents.get(track, row.span)
            extents[track] = Span(min(start, row.span.start), max(end, row.span.end))
    return extents


def _is_repetition(first: Sequence[Row], second: Sequence[Row]) -> bool:
    """Return whether two annotations code the same behavior of the same subject over the same time."""
    others = _extents(second)
    for track, extent in _extents(first).items():
        other = others.get(track)
        if other and (extent == other or (extent.start < other.end and other.start < extent.end)):
            return True
    return False


def number_coders(rows: Sequence[Row], notes: LabelNotes) -> list[Row]:
    """Attribute repeated annotations of one video to ``coder 1``, ``coder 2`` and so on, unless they name their coder.

    Annotations that complement each other, such as one label file per behavior, stay with the same coder.

    Args:
        rows: The rows of one video, with times in seconds.
        notes: Receives a warning that says which annotation became which coder.
    """
    annotations = defaultdict(list)
    for row in rows:
        if not row.rater:
            annotations[row.annotation].append(row)

    numbers: dict[str, int] = {}
    for name in sorted(annotations):
        taken = {number for other, number in numbers.items() if _is_repetition(annotations[name], annotations[other])}
        numbers[name] = min(set(range(1, len(taken) + 2)) - taken)

    coders = {}
    if len(set(numbers.values())) > 1:
        coders = {name: f"coder {number}" for name, number in numbers.items()}
        notes.warn(
            "Some videos were annotated more than once without naming the coder, so the annotations are numbered in "
            "alphabetical order: {}. To name the coders, add a column, BORIS variable or ELAN tier called `coder`.",
            *(f"{name} is {coder}" for name, coder in coders.items()),
        )

    # An empty label file means "not annotated", which must not cancel the labels in another file.
    annotated_regions = {row.region for row in rows if row.span and not row.rater}
    numbered = []
    for row in rows:
        is_empty_file = row.label == ANNOTATED and row.span is None and not row.rater
        if is_empty_file and len(annotations) > 1 and row.region in annotated_regions:
            row = row._replace(label="")
        numbered.append(row._replace(rater=row.rater or coders.get(row.annotation, ""), annotation=""))
    return numbered


def rows_by_coder(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """Group the rows of a recording by coder.

    Rows without a coder belong to the unnamed coder "". If none of them is an event, as when a single row gives the
    annotated time, they apply to all coders instead.
    """
    coders = sorted({row.rater for row in rows})
    grouped: dict[str, list[Row]] = {coder: [] for coder in coders}
    for row in rows:
        grouped[row.rater].append(row)

    if len(grouped) == 1 or any(row.is_event for row in grouped.get("", [])):
        return grouped

    shared = grouped.pop("", [])
    return {coder: shared + coder_rows for coder, coder_rows in grouped.items()}


def with_first_coder(recordings: Iterable[Recording], rows: Iterable[Row]) -> list[Recording]:
    """Order each recording's coders as they first appear in the label files, and select the first for training."""
    order = dict.fromkeys(["", *(row.rater for row in rows)])
    selected = []
    for recording in recordings:
        codings = {name: recording.codings[name] for name in [*order, *recording.codings] if name in recording.codings}
        selected.append(replace(recording, codings=codings).coded_by(next(iter(codings), "")))
    return selected


def warn_of_divided_classes(recordings: Sequence[Recording], notes: LabelNotes) -> None:
    """Warn if a recording's first coder never uses a class that another coder has marked in that recording."""
    classes: dict[str, set[str]] = defaultdict(set)
    for recording in recordings:
        for coder, coding in recording.codings.items():
            classes[coder].update(event.label for event in coding.events)

    for recording in recordings:
        marked = {event.label for coding in recording.codings.values() for event in coding.events}
        for label in sorted(marked - classes[recording.coder]):
            notes.warn(
                "Only one coder's labels are used for each recording, and its first coder never marked some classes: "
                "{}. If the coders divided the classes between them, give their rows the same coder.",
                f"{label} in {recording.title}",
            )
