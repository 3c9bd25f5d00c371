"""Assign the rows of label files to coders, and choose whose labels are used at each time."""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import combinations

from flowdistill.study.codings.marks import ROUNDING_SECONDS
from flowdistill.temporal.events import (
    Coding,
    Event,
    Recording,
    Row,
    Span,
    class_spans,
    intersect_spans,
    merge_spans,
    subtract_spans,
    total_seconds,
)
from pipeline_lib.datasets.reserved_labels import ANNOTATED, UNSCORED
from pipeline_lib.datasets.schema import UNLABELED, LabelNotes

# Coders who split a recording stop and start at slightly different times.
_MAX_HANDOVER_SECONDS = 1.0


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
    if any(row.saw_nothing for row in (*first, *second)):
        return True
    others = _extents(second)
    for track, extent in _extents(first).items():
        other = others.get(track)
        if other and (extent == other or (extent.start < other.end and other.start < extent.end)):
            return True
    return False


def _is_empty_annotation(rows: Sequence[Row]) -> bool:
    """Return whether rows stand for a BORIS observation or an ELAN file in which nothing is marked."""
    is_placeholder = all(row.span is None and (row.label == ANNOTATED or row.subset == UNLABELED) for row in rows)
    return is_placeholder and all(row.is_foreign and row.annotation for row in rows)


def _by_annotation(rows: Iterable[Row]) -> dict[tuple[str, str], list[Row]]:
    annotations = defaultdict(list)
    for row in rows:
        annotations[row.rater, row.annotation].append(row)
    return annotations


def count_empty_annotations(rows_by_file: Mapping[str, Sequence[Row]], notes: LabelNotes) -> dict[str, list[Row]]:
    """Decide what an empty annotation means if somebody else has coded the same video.

    If its coder has coded other videos a second time, it means that this coder saw nothing. Leaving it out would hide
    the worst disagreements. Otherwise, as for one of several files per behavior, it is left out.

    Args:
        rows_by_file: The rows of each video, before ``number_coders``.
        notes: Receives a warning that lists the empty annotations.
    """
    annotations = {file: _by_annotation(rows) for file, rows in rows_by_file.items()}
    second_coders = set()
    for by_annotation in annotations.values():
        for (first, first_rows), (second, second_rows) in combinations(by_annotation.items(), 2):
            has_two_coders = first[0] != second[0] and all(
                any(row.span for row in rows) for rows in (first_rows, second_rows)
            )
            if has_two_coders or (not first[0] and _is_repetition(first_rows, second_rows)):
                second_coders |= {first[0], second[0]}

    counted = {}
    for file, by_annotation in annotations.items():
        coders = {coder for (coder, _), rows in by_annotation.items() if any(row.span for row in rows)}
        empty = {key: rows for key, rows in by_annotation.items() if coders and _is_empty_annotation(rows)}
        counted[file] = [row for row in rows_by_file[file] if (row.rater, row.annotation) not in empty]
        for (coder, name), rows in empty.items():
            if coder in second_coders and (not coder or coder not in coders):
                notes.warn(
                    "Some annotations have no events, and count as a coder who saw nothing: {}. If one has not been "
                    "coded yet, remove it.",
                    f"{name} by {coder}" if coder else name,
                )
                watched = Span(0.0, math.inf)
                counted[file] += [
                    row._replace(label=ANNOTATED, span=watched, subset="", saw_nothing=True) for row in rows
                ]
            else:
                notes.warn("Annotations without events are left out, because their video has another one: {}.", name)
    return counted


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


def with_first_coder(labeled: Iterable[tuple[Recording, Sequence[Row]]], rows: Iterable[Row]) -> list[Recording]:
    """Order each recording's coders as they first appear in the label files, and select the first for training.

    Args:
        labeled: Each recording with its own rows.
        rows: All rows, in the order of the label files.
    """
    order = dict.fromkeys(["", *(row.rater for row in rows)])
    selected = []
    for recording, own_rows in labeled:
        names = [name for name in dict.fromkeys([*order, *recording.codings]) if name in recording.codings]
        # An empty annotation may just not have been coded yet, so it does not overrule another coder's events.
        uncertain = {row.rater for row in own_rows if row.saw_nothing}
        codings = {name: recording.codings[name] for name in sorted(names, key=uncertain.__contains__)}
        selected.append(replace(recording, codings=codings).coded_by(next(iter(codings), "")))
    return selected


def warn_of_unused_classes(recordings: Sequence[Recording], notes: LabelNotes) -> None:
    """Warn if nobody has scored a class at some time, or if a coder who never uses it overrules one who does."""
    classes: dict[str, set[str]] = defaultdict(set)
    for recording in recordings:
        for coder, coding in recording.codings.items():
            classes[coder].update(event.label for event in coding.events)
            for label, spans in coding.unscored.items():
                known = [span for other in recording.codings.values() for span in known_spans(other, label)]
                if subtract_spans(spans, known):
                    notes.warn(
                        "Some classes were not scored everywhere (no column or tier, -1, or no row in the file for "
                        "that class): {}. There they count as unknown, not as absent.",
                        f"{label} in {recording.title}",
                    )

    for recording in recordings:
        marked = {event.label for coding in recording.codings.values() for event in coding.events}
        for label in sorted(one for one in marked - classes[recording.coder] if known_spans(recording.coding, one)):
            notes.warn(
                "Only one coder's labels are used at each time, and the first coder never marked some classes: "
                "{}. If the coders divided the classes between them, put their rows in one file, with the same coder.",
                f"{label} in {recording.title}",
            )


def _finished(coding: Coding) -> list[Span]:
    """Return the annotated time without the isolated bouts, which say nothing about the time around them."""
    bouts = set(merge_spans(Span(event.start, event.end) for event in coding.events))
    return [span for span in coding.annotated if span not in bouts or span in coding.reviewed]


def _split_off_isolated(coding: Coding) -> tuple[Coding, Coding]:
    """Divide a coding into its finished time and its isolated bouts."""
    finished = _finished(coding)
    events: dict[bool, list[Event]] = {True: [], False: []}
    for event in coding.events:
        events[any(start <= event.start <= end for start, end in finished)].append(event)
    isolated = subtract_spans(coding.annotated, finished)
    return replace(coding, events=events[True], annotated=finished), replace(
        coding, events=events[False], annotated=isolated
    )


def known_spans(coding: Coding, label: str) -> list[Span]:
    """Return the time in which a class is known to be present or absent."""
    scored = subtract_spans(coding.annotated, coding.unscored.get(label, []))
    return merge_spans([*scored, *(span for span in class_spans(coding.events, label) if span.start < span.end)])


def _touches(event: Event, others: Iterable[Event]) -> list[Event]:
    return [one for one in others if one.label == event.label and one.start <= event.end and event.start <= one.end]


def _is_overruled(point: float, known: Sequence[Span], own: Sequence[Span], gaps: Sequence[Span]) -> bool:
    """Return whether a point event lies in another coder's ``known`` time, rather than at the handover to them.

    Args:
        point: The time of the event.
        known: The time in which the other coder has scored its class.
        own: The time in which its own coder has scored its class.
        gaps: The part of ``own`` that is not ``known``.
    """
    if any(start <= point <= end for start, end in gaps):
        return False
    # A point at the very end of a span belongs to the time that follows, unless both coders stopped there.
    has_stopped = any(point == end for _, end in own)
    return any(start <= point < end or (point == end and has_stopped) for start, end in known)


def fill_coding(first: Coding, second: Coding, classes: Iterable[str]) -> Coding:
    """Complete a coding with a second one, which applies to each class only where the first leaves it unknown."""
    filled = Coding(annotated=merge_spans([*first.annotated, *second.annotated]))
    for label in classes:
        known = known_spans(first, label)
        own = known_spans(second, label)
        gaps = subtract_spans(own, known)
        coded = class_spans(first.events, label)
        bouts = list(coded)
        for bout in class_spans(second.events, label):
            if bout.start == bout.end:
                is_repeated = any(abs(other.start - bout.start) < ROUNDING_SECONDS for other in coded)
                bouts += [] if is_repeated or _is_overruled(bout.start, known, own, gaps) else [bout]
                continue
            parts = intersect_spans([bout], gaps)
            # A bout that both coders saw, such as one that runs across their handover, counts once.
            same = [other for other in coded if other.start <= bout.end and bout.start <= other.end]
            if parts and same:
                parts = [Span(min(same[0].start, parts[0].start), max(same[-1].end, parts[-1].end))]
            bouts += parts
        filled.events += [Event(label, *bout) for bout in merge_spans(set(bouts), join_adjacent=False)]

        for prefix, spans_by_class in filled.markers.items():
            if prefix == UNSCORED:
                spans = subtract_spans(filled.annotated, [*known, *gaps])
            else:
                taken = subtract_spans(second.markers[prefix].get(label, []), known)
                spans = merge_spans([*first.markers[prefix].get(label, []), *taken])
            if spans:
                spans_by_class[label] = spans
    filled.events.sort(key=lambda event: event.start)
    return filled


def combine_coders(recording: Recording, codings: Mapping[str, Coding], preferred: str | None) -> Recording:
    """Give a recording the labels that training and results use. At each time, a class is taken from one coder.

    The preferred coder comes first. The others follow by the fraction of the trial that they finished, and in their
    given order if that is equal. Their isolated bouts count only in time that nobody has finished.

    Args:
        recording: The recording, with the color of every class of the study.
        codings: The labels of each coder.
        preferred: The coder whom the user has chosen, if any.
    """
    codings = {coder: one for coder, one in codings.items() if one.annotated or one.events or one.checked}
    recording = replace(recording, codings=codings)
    if len(codings) < 2:
        return recording.coded_by(next(iter(codings), ""))

    def rank(coder: str) -> tuple[bool, float]:
        coding = codings[coder]
        finished = _finished(coding)
        unknown = [total_seconds(intersect_spans(spans, finished)) for spans in coding.unscored.values()]
        seconds = total_seconds(finished) - sum(unknown) / max(1, len(recording.colors))
        return coder != preferred, -round(seconds / recording.duration, 2)

    ranked = sorted(codings, key=rank)
    halves = [_split_off_isolated(codings[coder]) for coder in ranked if coder != preferred]
    combined = codings[ranked[0]] if ranked[0] == preferred else Coding()
    for finished, _ in halves:
        combined = fill_coding(combined, finished, recording.colors)
    handovers: dict[str, list[float]] = defaultdict(list)
    for coding in codings.values():
        done = [*_finished(coding), *coding.reviewed]
        for label in recording.colors:
            scored = subtract_spans(done, coding.unscored.get(label, []))
            handovers[label] += [second for span in scored for second in span]
    for _, isolated in halves:
        # Another coder has marked these bouts already, and did not have to cut them off at a handover.
        repeated = []
        for event in isolated.events:
            # A bout that begins where another ends continues it.
            neighbors = _touches(event, combined.events)
            shares_time = any(one.start < event.end and event.start < one.end for one in neighbors)
            if shares_time and not any(event.start < second < event.end for second in handovers[event.label]):
                repeated.append(event)
        events = [event for event in isolated.events if event not in repeated]
        annotated = subtract_spans(isolated.annotated, [Span(event.start, event.end) for event in repeated])
        combined = fill_coding(combined, replace(isolated, events=events, annotated=annotated), recording.colors)
    return recording.with_labels(combined, ranked[0])


def overruled_coders(recording: Recording) -> list[str]:
    """List the coders of a combined recording who have a bout that is not used, or who repeated others' work."""
    overruled = []
    for coder, coding in recording.codings.items():
        if coder == recording.coder:
            continue
        first = recording.codings[recording.coder]
        repeated = intersect_spans(_finished(coding), first.annotated)
        is_divided = bool(coding.events) and not any(known_spans(first, event.label) for event in coding.events)
        has_unused_bout = not all(_touches(event, recording.events) for event in coding.events)
        if has_unused_bout or (total_seconds(repeated) > _MAX_HANDOVER_SECONDS and not is_divided):
            overruled.append(coder)
    return overruled
