"""Apply the edit log to recordings, keeping the labels of each coder separate."""

from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

from flowdistill.labels.edit_anchors import EditAnchors, crop_edits
from flowdistill.labels.edits import (
    MISSING_CLASS_WARNING,
    RECORDING_ACTIONS,
    Edit,
    VideoKey,
    class_styles,
    edits_by_video,
    follow_renames,
    held_out_subset,
    logged_renames,
    missing_classes,
    read_log,
    rename_labels,
    unapplied_edits,
    without_undone,
)
from flowdistill.study.events import (
    Coding,
    Event,
    Recording,
    Span,
    intersect_spans,
    merge_spans,
    subtract_spans,
    total_seconds,
)
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import UNLABELED, LabelNotes
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.content import hash_file

UNNAMED = "(unnamed)"
"""The name that messages use for labels without a named coder."""
# The page saves times in milliseconds, whereas label files can be more precise.
_ROUNDING_SECONDS = 0.001
_CODING_ACTIONS = ("add", "delete", "reviewed")
_UNMATCHED_WARNING = (
    "Events that were deleted or moved in `review` do not match your label file, so these edits have no effect or only "
    "a partial one: {}. Check these times in `flowdistill review`."
)

KeyedRecordings = Sequence[tuple[VideoKey, Recording]]


def recording_key(recording: Recording) -> VideoKey:
    """Return a recording's identifier in the log. Only the first and last bytes of the file are read."""
    content = hash_file(as_path(recording.file), whole=False)
    return VideoKey(content, region=recording.region.name if recording.region else "")


def _codings(recording: Recording) -> dict[str, Coding]:
    return recording.codings or {recording.coder: recording.coding}


def _all_events(recording: Recording) -> list[Event]:
    return [event for coding in _codings(recording).values() for event in coding.events]


def coded_classes(recordings: Iterable[Recording]) -> list[str]:
    """Return the sorted names of the classes for which any coder has an event."""
    return sorted({event.label for recording in recordings for event in _all_events(recording)})


def _is_same_time(first: Span | Event, second: Span) -> bool:
    return max(abs(first.start - second.start), abs(first.end - second.end)) < _ROUNDING_SECONDS


def _cut_out(bouts: list[Span], span: Span) -> list[Span]:
    """Remove ``span`` in place from sorted, disjoint bouts, and return the bouts that it removed or shortened."""
    if span.start == span.end:
        points = [bout for bout in bouts if _is_same_time(bout, span)]
        for point in points:
            bouts.remove(point)
        return points

    first = bisect_right(bouts, span.start, key=lambda bout: bout.end)
    last = bisect_left(bouts, span.end, key=lambda bout: bout.start)
    affected = bouts[first:last]
    if affected:
        remainders = [Span(affected[0].start, span.start), Span(span.end, affected[-1].end)]
        bouts[first:last] = [part for part in remainders if part.end - part.start >= _ROUNDING_SECONDS]
    return affected


def _is_shifted(span: Span, bouts: Sequence[Span]) -> bool:
    """Return whether ``span`` covers time outside the bouts and also misses a part of them."""
    outside = total_seconds(subtract_spans([span], bouts))
    missed = total_seconds(subtract_spans(bouts, [span]))
    return min(outside, missed) > _ROUNDING_SECONDS


class _Replay:
    """The state of one coder's labels for one recording while the log is replayed.

    Attributes:
        done: The time that is annotated in the label file or was marked as done.
        multi_label_spans: The time of the bouts that were added while classes could overlap.
        unmatched: The deletions that did not match an existing bout.
    """

    def __init__(self, coding: Coding, classes: Iterable[str]) -> None:
        self.bouts: dict[str, list[Span]] = defaultdict(list)
        for event in coding.events:
            insort(self.bouts[event.label], Span(event.start, event.end))
        self.classes = {*classes, *self.bouts}
        self.done = coding.annotated
        self.unscored = defaultdict(list, coding.unscored)
        self.accepted = defaultdict(list, {label: list(spans) for label, spans in coding.accepted.items()})
        self.assisted = defaultdict(list, coding.assisted)
        self.multi_label_spans: list[Span] = []
        self.is_blind = not coding.annotated
        self.unmatched: list[Edit] = []
        self._step_that_deleted_accepted: int | None = None

    def apply(self, edit: Edit) -> None:
        """Apply an edit of this coder's labels, or of a class."""
        if edit.action in _CODING_ACTIONS:
            self.is_blind &= edit.source == "blind"

        if edit.action == "add":
            self._add(edit)
        elif edit.action == "delete":
            self._delete(edit)
        elif edit.action == "reviewed":
            self._mark_done(edit.span, edit.labels or self.classes | self.unscored.keys())
        elif edit.action == "rename":
            self._rename(edit)
        elif edit.action == "define" and edit.label not in self.classes:
            # Nobody was looking for this class in the time that is already done.
            self.classes.add(edit.label)
            self.unscored[edit.label] = self.done

    def _add(self, edit: Edit) -> None:
        self.classes.add(edit.label)
        _cut_out(self.bouts[edit.label], edit.span)
        insort(self.bouts[edit.label], edit.span)
        if edit.multi_label:
            self.multi_label_spans.append(edit.span)

        # Moving a bout deletes and adds it in one step, which must not turn an accepted bout into a hand-coded one.
        if edit.is_accepted or edit.id == self._step_that_deleted_accepted:
            _cut_out(self.accepted[edit.label], edit.span)
            # A point event needs a duration to survive operations on spans.
            end = max(edit.span.end, edit.span.start + _ROUNDING_SECONDS / 2)
            insort(self.accepted[edit.label], Span(edit.span.start, end))

    def _delete(self, edit: Edit) -> None:
        affected = _cut_out(self.bouts[edit.label], edit.span)
        if not affected or _is_shifted(edit.span, affected):
            self.unmatched.append(edit)
        if _cut_out(self.accepted[edit.label], edit.span):
            self._step_that_deleted_accepted = edit.id

    def _done_for(self, label: str) -> list[Span]:
        return subtract_spans(self.done, self.unscored[label]) if self.unscored[label] else self.done

    def _mark_done(self, span: Span, labels: Collection[str]) -> None:
        self.classes.update(labels)
        for label in self.classes.difference(labels):
            self.unscored[label] = merge_spans([*self.unscored[label], *subtract_spans([span], self.done)])

        accepted = merge_spans(chain(*self.accepted.values()))
        for label in labels:
            if accepted:
                for stretch in subtract_spans([span], self._done_for(label)):
                    if any(start < stretch.end and stretch.start < end for start, end in accepted):
                        self.assisted[label] = [*self.assisted[label], stretch]
            if self.unscored[label]:
                self.unscored[label] = subtract_spans(self.unscored[label], [span])
        self.done = merge_spans([*self.done, span])

    def _rename(self, edit: Edit) -> None:
        self.classes = set(rename_labels(self.classes, edit))
        for spans in (self.bouts, self.unscored, self.accepted, self.assisted):
            moved = spans.pop(edit.label, [])
            if edit.name and moved:
                spans[edit.name] = merge_spans({*spans[edit.name], *moved}, join_adjacent=False)

    def coding(self) -> Coding:
        """Return the current labels. Both the time that is done and the time of each bout count as annotated."""
        events = [Event(label, *span) for label, spans in self.bouts.items() if label != BACKGROUND for span in spans]
        events.sort(key=lambda event: event.start)
        annotated = merge_spans(span for span in chain(self.done, *self.bouts.values()) if span.start < span.end)
        coding = Coding(events, annotated, is_blind=self.is_blind)

        # If classes may overlap, a bout says nothing about the other classes until its time is done.
        undecided = subtract_spans(intersect_spans(self.multi_label_spans, annotated), self.done)
        for label in sorted(self.classes | self.unscored.keys()):
            unscored = self.unscored[label]
            if undecided:
                unscored = merge_spans([*unscored, *subtract_spans(undecided, self.bouts[label])])
            if unscored:
                coding.unscored[label] = unscored

        all_accepted = merge_spans(chain(*self.accepted.values()))
        for label in sorted(self.classes):
            accepted = self.accepted[label]
            if all_accepted:
                # An accepted bout also implies that the other classes are absent, unless a person coded that time.
                hand_coded = subtract_spans(self.done, self.assisted[label])
                unknown = coding.unscored.get(label, [])
                implied = subtract_spans(all_accepted, [*hand_coded, *self.bouts[label], *unknown])
                accepted = merge_spans([*accepted, *implied])
            if accepted:
                coding.accepted[label] = accepted
            if accepted or self.assisted[label]:
                coding.assisted[label] = merge_spans([*accepted, *self.assisted[label]])
        return coding


def training_coder(edits: Iterable[Edit]) -> str | None:
    """Return the coder whose labels the user chose for training, or None if nobody was chosen."""
    names = [edit.name for edit in edits if edit.action == "train"]
    return names[-1] if names else None


def edit_recording(
    recording: Recording,
    edits: Sequence[Edit],
    held_out: str,
    classes: Collection[str] = (),
    notes: LabelNotes | None = None,
) -> Recording:
    """Apply edits to one recording.

    Args:
        recording: The recording with the events of the user's label files.
        edits: The recording's entry in ``edits_by_video``.
        held_out: The subset in which only edits of classes apply.
        classes: All classes in the user's label files.
        notes: Receives a warning about deletions that match no event.

    Returns:
        A copy with every coder's labels in ``codings``. Training uses the labels of the ``training_coder`` if that
        person has coded this recording, and the labels of the recording's first coder otherwise.
    """
    edits = crop_edits(edits, recording)
    if recording.subset == held_out:
        edits = [edit for edit in edits if edit.action not in RECORDING_ACTIONS]
    originals = {coder: coding for coder, coding in _codings(recording).items() if coding.annotated or coding.events}
    editors = [edit.coder or recording.coder for edit in edits if edit.action in _CODING_ACTIONS]

    codings = {}
    for coder in dict.fromkeys([*originals, *editors]):
        replay = _Replay(originals.get(coder, Coding()), classes)
        for edit in edits:
            if edit.action not in _CODING_ACTIONS or (edit.coder or recording.coder) == coder:
                replay.apply(edit)
        coding = replay.coding()
        if coding.annotated or coding.events:
            codings[coder] = coding
        if notes:
            for edit in replay.unmatched:
                notes.warn(_UNMATCHED_WARNING, f"{edit.label} at {edit.span.start:g} s in {recording.title}")

    preferred = training_coder(edits)
    coder = preferred if preferred is not None and preferred in codings else next(iter(codings), "")
    edited = replace(recording, codings=codings).coded_by(coder)
    if edited.annotated and edited.subset == UNLABELED:
        edited.subset = "train"
    return edited


def _inferred_renames(recordings: KeyedRecordings, classes: Collection[str], edits: Sequence[Edit]) -> dict[str, str]:
    """Find the classes that were renamed in the label file, by the exact times of the events that the log deletes."""
    renames = {}
    for label in missing_classes(classes, edits):
        last_use = max(index for index, edit in enumerate(edits) if label in edit.labels)
        # A class that the log uses alongside the missing one is a different class.
        other_classes = {name for edit in edits[: last_use + 1] for name in edit.labels}
        deletions = [edit for edit in edits if edit.action == "delete" and edit.label == label]

        candidates = set()
        for key, recording in recordings:
            for span in (edit.span for edit in deletions if edit.key == key):
                candidates |= {event.label for event in _all_events(recording) if _is_same_time(event, span)}
        candidates -= other_classes
        if len(candidates) == 1:
            renames[label] = candidates.pop()
    return renames


def match_classes(recordings: KeyedRecordings, edits: Sequence[Edit], notes: LabelNotes) -> list[Edit]:
    """Rewrite the edits of classes that the user has since renamed in the label files.

    Args:
        recordings: The unedited recordings with their keys.
        edits: The edits in effect.
        notes: Receives a warning about each new name that was inferred, and each class that could not be matched.
    """
    classes = coded_classes(recording for _, recording in recordings)
    logged = logged_renames(classes, edits)
    inferred = _inferred_renames(recordings, classes, edits)
    for old, new in sorted(inferred.items() - logged.items()):
        notes.warn("Classes were renamed in your label file, and your edits follow them: {}.", f"{old} → {new}")

    matched = follow_renames(edits, logged | inferred)
    for label in missing_classes(classes, matched):
        notes.warn(MISSING_CLASS_WARNING, label)
    return matched


def apply_edits(recordings: KeyedRecordings, edits: Sequence[Edit], notes: LabelNotes) -> list[Recording]:
    """Apply the result of ``match_classes`` to all recordings, and add any warnings to ``notes``."""
    classes = coded_classes(recording for _, recording in recordings)
    colors = {label: style.color for label, style in class_styles(classes, edits).items()}
    histories = edits_by_video(edits, (key for key, _ in recordings))
    held_out = held_out_subset(recording.subset for _, recording in recordings)

    editable = {key for key, recording in recordings if recording.subset != held_out}
    for name in unapplied_edits(edits, editable, RECORDING_ACTIONS):
        notes.warn("Edits are not applied, because their video or region is missing, re-encoded or held out: {}.", name)

    edited = []
    for key, recording in recordings:
        edited.append(edit_recording(replace(recording, colors=colors), histories[key], held_out, classes, notes))
    return edited


def edit_recordings(recordings: Sequence[Recording], path: str | None, notes: LabelNotes) -> list[Recording]:
    """Read an edit log and apply it to recordings.

    Args:
        recordings: The recordings with the events of the user's label files.
        path: The log, which need not exist.
        notes: Receives warnings about edits that have no effect, and about whose labels are used for training.
    """
    edits = EditAnchors(recordings).to_observations(without_undone(read_log(Path(path)))) if path else []
    # Computing a key reads the video, which is only necessary if there are edits.
    keyed = [(recording_key(recording) if edits else VideoKey(""), recording) for recording in recordings]
    edited = apply_edits(keyed, match_classes(keyed, edits, notes), notes)

    for recording in edited:
        if len(recording.codings) > 1 and recording.coder != training_coder(edits):
            first, *others = (coder or UNNAMED for coder in recording.codings)
            notes.warn(
                "Where a recording has several coders, the model is trained on the first coder's labels: {}. To choose "
                "the coder, run `flowdistill review RUN --train-on NAME`.",
                f"{first} rather than {' or '.join(others)}",
            )
    return edited
