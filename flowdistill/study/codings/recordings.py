"""Combine the codings of recordings in the user's label files with those that were made on the page.

A record belongs to one video file and counts time from the beginning of that file. Its marks therefore stay on the
right frames when the sheet later joins, separates or reorders files, or moves the start of a trial. It applies to
the region that shows the box in which it was coded, whatever that region is called now.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import count
from typing import NamedTuple

from flowdistill.labels.paths import pair_paths
from flowdistill.study.codings.base import CONFLICT_REFUSAL, Codings, Conflict
from flowdistill.study.codings.edits import Edit
from flowdistill.study.codings.file_format import (
    LENGTH_TOLERANCE_SECONDS,
    CodedVideo,
    CodingRecord,
    RecordKey,
    VideoRecord,
)
from flowdistill.study.codings.marks import ROUNDING_SECONDS, Mark, Marks
from flowdistill.study.codings.store import CodingStore
from flowdistill.study.label_files.coders import combine_coders, overruled_coders
from flowdistill.temporal.events import Coding, Recording, Span, VideoFile, intersect_spans, merge_spans, subtract_spans
from flowdistill.temporal.regions import Region, pair_regions
from pipeline_lib.datasets.schema import UNLABELED
from pipeline_lib.utils.errors import UserError, first_few

UNNAMED = "(unnamed)"
"""The name that messages use for labels without a named coder."""
_ALL_TIME = Span(0.0, math.inf)
_OVERRULED_WARNING = (
    "Where several coders have coded the same time, training and results use the more complete coding: {}. To choose "
    "the coder, run `flowdistill review RUN --train-on NAME`."
)


class Part(NamedTuple):
    """The part of a trial that one file shows.

    Attributes:
        file: The file.
        region: The region, or None for the whole frame.
        offset: The time at which the file begins on the clock of the observation.
        span: The trial on the clock of the file. Its end is infinite if the trial lasts until the last file ends.
    """

    file: VideoFile
    region: Region | None
    offset: float
    span: Span


class _State(NamedTuple):
    """A recording with its current labels, and what they were computed from."""

    records: list[CodingRecord]
    settings: object
    recording: Recording
    marks: dict[str, tuple[Marks, str]]
    """The result of ``_marks`` for each coder in lowercase, with which the next edit starts."""
    codings: dict[str, Coding]
    conflicts: list[Conflict]
    overruled: list[str]


def trial_parts(recording: Recording) -> list[Part]:
    """Divide the trial of a recording among its files."""
    offsets = recording.observation.offsets
    total = offsets[-1] + recording.videos[-1].seconds
    end = recording.seconds if recording.seconds < total - ROUNDING_SECONDS else math.inf
    parts = []
    for file, offset, next_offset in zip(recording.videos, offsets, [*offsets[1:], math.inf], strict=True):
        span = Span(round(max(recording.start - offset, 0.0), 6), round(min(end, next_offset) - offset, 6))
        if span.start < span.end:
            parts.append(Part(file, recording.region, offset, span))
    return parts


def number_twins(files: Iterable[tuple[str, str]], records: Iterable[VideoRecord]) -> dict[str, int]:
    """Assign numbers to identical files, so that each keeps its codings when a duplicate is added or removed.

    Args:
        files: The name and the content of each file.
        records: The records, which say under which name each number was coded.

    Returns:
        The ``twin`` of each file, by its name.
    """
    coded_names: dict[str, dict[int, str]] = defaultdict(dict)
    for record in sorted(records, key=lambda record: (record.key.twin, record.edited)):
        coded_names[record.video.content][record.key.twin] = record.video.name
    names_by_content = defaultdict(list)
    for name, content in sorted(set(files)):
        names_by_content[content].append(name)

    twins = {}
    for content, names in names_by_content.items():
        numbers = list(coded_names[content])
        pairs = pair_paths(names, list(coded_names[content].values()))
        unused = count(max(numbers, default=0) + 1)
        for index, name in enumerate(names):
            twins[name] = numbers[pairs[index]] if index in pairs else next(unused)
    return twins


def _differences(first: Iterable[Mark], second: Iterable[Mark], seconds: float) -> tuple[list[Mark], list[Mark]]:
    """Return the marks that only the first and only the second version has, in a file that lasts ``seconds``."""

    def is_close(one: Mark, other: Mark) -> bool:
        # A remuxed copy may end a little earlier or later.
        both_reach_end = min(one.end, other.end) > seconds - LENGTH_TOLERANCE_SECONDS
        has_same_end = both_reach_end or abs(one.end - other.end) < ROUNDING_SECONDS
        return one[:2] == other[:2] and abs(one.start - other.start) < ROUNDING_SECONDS and has_same_end

    first, second = set(first), set(second)
    only_first, only_second = sorted(first - second), sorted(second - first)
    return (
        [mark for mark in only_first if not any(is_close(mark, other) for other in only_second)],
        [mark for mark in only_second if not any(is_close(mark, other) for other in only_first)],
    )


def _outline(marks: Marks) -> list[Mark]:
    """Reduce marks to the bouts and the annotated time, which every label format can express."""
    coding = marks.coding(())
    bouts = [Mark("bout", label, start, end) for label, start, end, _ in coding.events]
    return bouts + [Mark("done", "", *span) for span in coding.annotated]


def describe_difference(versions: dict[str, Marks], seconds: float, offset: float = 0.0) -> str:
    """Describe how the bouts and the annotated time of two named versions differ. It is empty if they agree."""
    first, second = map(_outline, versions.values())
    descriptions = []
    for name, marks in zip(versions, _differences(first, second, seconds), strict=True):
        spans = []
        for mark in marks:
            spans.append(f"{mark.label or 'coded time'} at {offset + mark.start:g} to {offset + mark.end:g} s")
        if spans:
            descriptions.append(f"only {name} has {first_few(spans, 3, ', ')}")
    return "; ".join(descriptions)


class RecordingCodings(Codings):
    """The current labels of recordings. The labels of a recording are computed again only when its records change.

    Args:
        store: The records of the run.
        recordings: The recordings with the labels from the user's files.

    Attributes:
        twins: The result of ``number_twins`` for the files of the recordings.
    """

    def __init__(self, store: CodingStore, recordings: Sequence[Recording]) -> None:
        codings = [coding for recording in recordings for coding in recording.codings.values()]
        events = [event for coding in codings for event in coding.events]
        labels = [(event.label, f"{event.end - event.start:.3f}") for event in events]
        unseen = {label for coding in codings for label in coding.classes} - {event.label for event in events}
        super().__init__(store, [*labels, *((label, "") for label in unseen)])
        self.listed = recordings
        self.parts = list(map(trial_parts, recordings))
        files = [(file.name, file.content) for recording in recordings for file in recording.videos]
        self.twins = number_twins(files, store.video_records)
        self._files = {}
        self._regions: dict[VideoFile, list[Region | None]] = defaultdict(list)
        for part in (part for parts in self.parts for part in parts):
            self._files[part.file.content, self.twins[part.file.name]] = part.file
            if part.region not in self._regions[part.file]:
                self._regions[part.file].append(part.region)
        self._states: dict[int, _State] = {}
        self._verified: set[int] = set()
        self._verified_records: object = None
        self._attached_records: object = None
        self._attached: dict[tuple[VideoFile, Region | None], dict[str, CodingRecord]] = {}
        self._used: set[RecordKey] = set()

    def _attach_records(self) -> None:
        """Find the file and the region that each record describes, unless the records have not changed."""
        records = self.store.records
        if self._attached_records is records:
            return
        groups = defaultdict(list)
        for record in records.values():
            if isinstance(record, CodingRecord):
                groups[record.file_and_coder].append(record)

        attached: dict[tuple[VideoFile, Region | None], dict[str, CodingRecord]] = defaultdict(dict)
        used = set()
        for (content, twin, coder), group in groups.items():
            file = self._files.get((content, twin))
            if file is None:
                continue
            regions = self._regions[file]
            for index, region_index in pair_regions([record.area for record in group], regions).items():
                attached[file, regions[region_index]][coder] = group[index]
                used.add(group[index].key)
        self._attached = attached
        self._used = used
        self._attached_records = records

    def _part_records(self, part: Part) -> dict[str, CodingRecord]:
        """Return the record of each coder, in lowercase, for the file and region of a part."""
        self._attach_records()
        return self._attached.get((part.file, part.region), {})

    def records(self, target: int) -> list[CodingRecord]:
        """Return the records of all coders for the files of a recording."""
        return [record for part in self.parts[target] for record in self._part_records(part).values()]

    def _record(self, part: Part, coder: str) -> CodingRecord | None:
        return self._part_records(part).get(coder.casefold())

    def _is_used(self, record: VideoRecord) -> bool:
        self._attach_records()
        return record.key in self._used

    def revision(self, target: int, coder: str | None = None) -> int:
        """Return a number that changes with every edit of a recording, or of one coder's labels for it."""
        return sum(one.step for one in self.records(target) if coder is None or one.key.coder == coder.casefold())

    def _file_marks(self, target: int, coder: str) -> Marks:
        codings = {name.casefold(): coding for name, coding in self.listed[target].codings.items()}
        return Marks.of(codings.get(coder.casefold(), Coding())).rename(self.store.settings.renamed)

    def _with_later_classes(self, marks: Marks, known_classes: Collection[str], listed: Marks) -> Marks:
        """Mark the classes that nobody was looking for as unknown, except where the label file covers them."""
        marks = marks.copy()
        for label in set(self.styles).difference(known_classes):
            scored = subtract_spans(listed["done", ""], listed["unscored", label]) if label in self.file_classes else []
            unknown = subtract_spans(marks["done", ""], scored)
            marks["unscored", label] = merge_spans([*marks["unscored", label], *unknown])
        return marks

    def _part_marks(self, part: Part, listed: Marks, record: CodingRecord | None) -> tuple[Marks, str]:
        """Return a coder's current marks in one file, and a description of any conflict with the label file."""
        from_file = self._with_later_classes(listed, self.file_classes, listed)
        owned = intersect_spans([part.span], record.periods) if record else []
        if record is None or not owned:
            return from_file, ""

        page = Marks(record.marks).crop(owned)
        copied = Marks(record.copied).crop(owned).rows()
        current = listed.crop(owned)
        difference = ""
        if any(_differences(copied, current.rows(), part.file.seconds)):
            dismissed = [mark for mark in page.rows() if mark.kind == "dismissed"]
            if [mark for mark in page.rows() if mark.kind != "dismissed"] == copied:
                return Marks([*from_file.rows(), *dismissed]), ""
            versions = {"the label file": current, "the page": page}
            difference = describe_difference(versions, part.file.seconds, part.offset)

        page = self._with_later_classes(page, record.classes, current)
        unowned = subtract_spans([part.span], owned)
        if unowned:
            page = Marks.join([page, from_file.crop(unowned)], [second for span in owned for second in span])
        return page, difference

    def _marks(self, target: int, coder: str) -> tuple[Marks, str]:
        """Return a coder's current marks on the clock of the observation, and a description of any conflict."""
        listed = self._file_marks(target, coder)
        pieces = []
        differences = []
        for part in self.parts[target]:
            in_file = listed.shift(-part.offset).crop([part.span])
            marks, difference = self._part_marks(part, in_file, self._record(part, coder))
            pieces.append(marks.shift(part.offset))
            differences.append(difference)
        marks = Marks.join(pieces, self.listed[target].observation.offsets[1:]) if len(pieces) > 1 else pieces[0]
        return marks, "; ".join(filter(None, differences))

    def _state(self, target: int) -> _State:
        """Return the state of a recording. After an edit, each recording is compared with the store only once."""
        with self.store.lock:
            if self._verified_records is not self.store.records:
                self._verified_records = self.store.records
                self._verified.clear()
            if target not in self._verified:
                self._states[target] = self._current_state(target)
                self._verified.add(target)
            return self._states[target]

    def _current_state(self, target: int) -> _State:
        records = self.records(target)
        styles = self.styles
        settings = (styles, self.store.settings)
        state = self._states.get(target)
        if state and state.settings == settings and list(map(id, state.records)) == list(map(id, records)):
            return state

        listed = self.listed[target]
        coders = {name.casefold(): name for name, coding in listed.codings.items() if not coding.is_imported}
        for record in sorted(records, key=lambda record: (record.created, record.coder)):
            coders.setdefault(record.key.coder, record.coder)
        coders |= {name.casefold(): name for name in listed.codings}

        marks_by_coder = {key: self._marks(target, coder) for key, coder in coders.items()}
        codings = {}
        conflicts = []
        for key, coder in coders.items():
            marks, difference = marks_by_coder[key]
            if difference:
                conflicts.append(Conflict(target, coder, listed.title, difference))
            coding = marks.coding(styles)
            own_records = [record for record in records if record.key.coder == key]
            was_blind = coder not in listed.codings or listed.codings[coder].is_blind
            coding.is_blind = was_blind and all(record.is_blind for record in own_records)
            codings[coder] = coding

        colors = {label: style.color for label, style in styles.items()}
        recording = combine_coders(replace(listed, colors=colors), codings, self.store.settings.training_coder)
        if recording.annotated and recording.subset == UNLABELED:
            recording.subset = "train"
        return _State(records, settings, recording, marks_by_coder, codings, conflicts, overruled_coders(recording))

    def recording(self, target: int) -> Recording:
        """Return a recording with its current labels. The same object is returned until they change."""
        return self._state(target).recording

    def recordings(self) -> list[Recording]:
        """Return all recordings with their current labels."""
        with self.store.lock:
            return [self._state(target).recording for target in range(len(self.listed))]

    def codings(self, target: int) -> dict[str, Coding]:
        """Return the work of each coder. Unlike ``Recording.codings``, it includes coders who have only rejected."""
        return self._state(target).codings

    def _target_conflicts(self) -> list[Conflict]:
        with self.store.lock:
            return [conflict for target in range(len(self.listed)) for conflict in self._state(target).conflicts]

    def warnings(self) -> list[str]:
        """Describe the stored labels that have no effect, including those of a coder who was overruled."""
        choices = []
        for state in map(self._state, range(len(self.listed))):
            recording = state.recording
            if state.overruled and recording.coder != self.store.settings.training_coder:
                others = " or ".join(coder or UNNAMED for coder in state.overruled)
                choices.append(f"{recording.coder or UNNAMED} rather than {others} in {recording.title}")
        return super().warnings() + ([_OVERRULED_WARNING.format(first_few(choices, 3))] if choices else [])

    def _fit_to_trial(self, edit: Edit, recording: Recording) -> Edit:
        """Restrict an edit to the trial. The page rounds the end of the trial to milliseconds."""
        start, end = (min(max(second, recording.start), recording.seconds) for second in edit.span)
        if start == end and abs(start - edit.span.start) + abs(end - edit.span.end) > 2 * ROUNDING_SECONDS:
            raise UserError(f"{edit.span.start:g} to {edit.span.end:g} s is outside the trial.")
        if start < end and recording.seconds - end < ROUNDING_SECONDS:
            end = recording.seconds
        return edit if (start, end) == edit.span else edit.model_copy(update={"start": start, "end": end})

    def _edit(self, target: int, steps: Sequence[Sequence[Edit]]) -> None:
        edits = [edit for step in steps for edit in step]
        coder = edits[0].coder
        if edits[0].action == "keep_file":
            self._discard(target, coder)
            return
        marks, difference = self._state(target).marks.get(coder.casefold()) or self._marks(target, coder)
        marks = marks.copy()
        if difference and edits[0].action != "keep_page":
            raise UserError(CONFLICT_REFUSAL)

        recording = self.listed[target]
        for step in steps:
            timed = [self._fit_to_trial(edit, recording) for edit in step if edit.end is not None]
            marks.apply(timed, self.styles)

        listed = self._file_marks(target, coder)
        is_blind = all(edit.source == "blind" for edit in edits if edit.action in ("add", "delete", "reviewed"))
        num_chosen = sum(edit.reason == "uncertain" for edit in edits)
        for part in self.parts[target]:
            record = self._spliced(part, coder, marks.shift(-part.offset), listed.shift(-part.offset))
            changes = {"is_blind": record.is_blind and is_blind, "num_chosen": record.num_chosen + num_chosen}
            record = record.model_copy(update=changes)
            num_chosen = 0
            previous = self._record(part, coder)
            # The other files of a long recording are left alone, so that two people can edit one file each.
            is_changed = not record.has_same_content(previous) if previous else record.marks != record.copied
            if is_changed:
                self.store.put(record)

    def _spliced(self, part: Part, coder: str, marks: Marks, listed: Marks) -> CodingRecord:
        """Return a coder's record of a file with new marks for one trial. The marks of other trials are kept."""
        seconds = part.file.seconds if math.isfinite(part.file.seconds) else None
        video = CodedVideo(**part.file._asdict() | {"seconds": seconds})
        record = self._record(part, coder)
        if record is None:
            region, box = (part.region.name, part.region.box) if part.region else ("", None)
            record = CodingRecord(video=video, twin=self.twins[video.name], box=box, region=region, coder=coder)
        outside = subtract_spans([_ALL_TIME], [part.span])
        marks, listed = marks.crop([part.span]), listed.crop([part.span])
        if outside:
            kept = self._with_later_classes(Marks(record.marks).crop(outside), record.classes, Marks())
            marks = Marks.join([kept, marks], part.span)
            listed = Marks.join([Marks(record.copied).crop(outside), listed], part.span)
        record = record.with_marks(merge_spans([*record.periods, part.span]), marks, listed)
        return record.model_copy(update={"video": video, "classes": tuple(self.styles)})

    def _discard(self, target: int, coder: str) -> None:
        """Hand a trial back to the label file. The page's version is kept in the history."""
        for part in self.parts[target]:
            record = self._record(part, coder)
            if record is None:
                continue
            self.store.archive([record])
            others = subtract_spans(record.periods, [part.span])
            self.store.put(
                record.with_marks(others, Marks(record.marks).crop(others), Marks(record.copied).crop(others))
            )
