"""Read a table with one row per event, and check its times against the videos (docs/labels.md)."""

import itertools
import os
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from flowdistill.events.durations import END_TOLERANCE_SECONDS, probe_durations
from flowdistill.events.recording import Recording
from flowdistill.inference.events import Event, Span, merge_spans, subtract_spans
from pipeline_lib.datasets.annotation_files import CsvRow, csv_rows, raise_bad_rows
from pipeline_lib.datasets.class_map import ClassMap
from pipeline_lib.datasets.label_tables import NO_CLASS, LabelTable, parse_span, parse_subset, split_labels
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES, split_suffix, video_id
from pipeline_lib.datasets.reserved_labels import ANNOTATED, BACKGROUND, UNSCORED
from pipeline_lib.datasets.schema import UNLABELED, LabelNotes, ListedVideo
from pipeline_lib.datasets.table_paths import TableIndex, missing_video, path_parts
from pipeline_lib.datasets.times import UNITS_HINT
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import is_remote

_ANNOTATOR_COLUMNS = ("annotator", "coder", "observer", "rater", "scorer")
_MIN_TAIL_SECONDS = 10.0


class _Row(NamedTuple):
    """One label of a table. A row without a label and a span only lists a recording.

    Attributes:
        origin: The file and the line, for error messages.
        has_unit: Whether the names of the columns or a clock time state the unit of ``span``, which is in seconds.
    """

    origin: str
    path: str
    label: str
    span: Span | None
    group: str
    subset: str
    has_unit: bool

    @property
    def is_event(self) -> bool:
        """Whether the row marks a class as present."""
        return self.label not in ("", ANNOTATED, BACKGROUND) and not self.label.startswith(UNSCORED)


def _canonical_label(label: str) -> str:
    """Spell the reserved labels in lowercase, so that ``Annotated`` does not become a class."""
    if label == NO_CLASS:
        return BACKGROUND
    if label.lower().startswith(UNSCORED):
        return UNSCORED + label[len(UNSCORED) :].strip()
    return label.lower() if label.lower() == ANNOTATED else label


def _read_rows(table: LabelTable) -> list[_Row]:
    """Parse a table into one row per label."""
    for role in ("start", "end"):
        if role not in table.columns:
            raise table.missing(role)
    units = set(table.units.values())
    if "unstated" in units and units - {"unstated", "seconds", "clock"}:
        names = f"{table.columns['start']} and {table.columns['end']}"
        raise UserError(f"{table.path}: {names} must have the same unit. State it in both names, as in start_ms.")

    def parse(cells: CsvRow) -> list[_Row]:
        times = parse_span(cells, table.units, allow_point=True)
        labels = list(map(_canonical_label, split_labels(cells["label"])))
        if not cells["path"] or bool(labels) != bool(times):
            raise cells.error(
                "an event needs a path, a label, a start and an end. For a recording without any event, give only its "
                "path."
            )

        span = Span(*times) if times else None
        subset = parse_subset(cells.get("subset", ""), f"{cells.origin}: subset")
        has_unit = units != {"unstated"} or ":" in cells["start"]
        row = _Row(cells.origin, cells["path"], "", span, cells.get("group", ""), subset, has_unit)
        return [row._replace(label=label) for label in labels] or [row]

    return list(itertools.chain.from_iterable(table.parse(parse)))


def _refuse_several_annotators(table: LabelTable) -> None:
    """Raise ``UserError`` if several people have labeled one video, since their events would be silently merged."""
    annotators: dict[tuple[str, str], str] = {}
    for row in csv_rows(table.path):
        video = row[table.columns["path"]]
        for column in filter(row.get, _ANNOTATOR_COLUMNS):
            first = annotators.setdefault((video, column), row[column])
            if first.casefold() != row[column].casefold():
                raise row.error(
                    f"{video} has labels from both {first} and {row[column]}. Keep the rows of one of them. If they "
                    f"have divided the work between them, delete the column {column}."
                )


def _rename_classes(rows: Sequence[_Row], classes: ClassMap, notes: LabelNotes) -> list[_Row]:
    """Apply ``--classes``, and check the names of the classes. A dropped event still lists its recording."""
    classes.check((row.label for row in rows), notes)
    rows = [row._replace(label=classes.rename(row.label)) for row in rows]

    names = {row.label for row in rows if row.is_event}
    for row in rows:
        if row.label.startswith(UNSCORED) and row.label.removeprefix(UNSCORED) not in names:
            notes.warn("These rows have no effect, because no event has their class: {}.", row.label)
    return rows


def _rows_by_file(rows: Iterable[_Row], index: TableIndex) -> dict[str, list[_Row]]:
    """Group rows by the file that they name, however they spell its path."""
    rows_by_path = defaultdict(list)
    for row in rows:
        rows_by_path[row.path].append(row)

    rows_by_file: dict[str, list[_Row]] = defaultdict(list)
    spellings: dict[str, str] = {}
    problems = []
    for path, path_rows in rows_by_path.items():
        file = index.find(path)
        # A converted copy may have been cut, so the times need not apply to it.
        suffix = split_suffix(path)[1]
        if file is None or (suffix in VIDEO_SUFFIXES and suffix != split_suffix(file)[1]):
            problems.append(f"{path_rows[0].origin}: {missing_video(path, index)}")
            continue
        index.refuse_ambiguous([ListedVideo(path, (), (), (path,), path=file)])

        file = spellings.setdefault(file if is_remote(file) else os.path.realpath(file), file)
        # C:/monday/cam.mp4 and C:/tuesday/cam.mp4 are two recordings, even if only one of them is here.
        for other in {row.path for row in rows_by_file[file]}:
            if index.relocated(path) and index.relocated(other) and path_parts(path) != path_parts(other):
                problems.append(f"{path_rows[0].origin}: {path} and {other} both lead to {file}. Correct their paths.")
        rows_by_file[file] += path_rows
    raise_bad_rows(problems)
    return rows_by_file


def _times_outside(rows: Iterable[_Row], duration: float) -> list[str]:
    """Describe the rows that do not fit into a video of ``duration`` seconds."""
    problems: list[str] = []
    for row in rows:
        if row.span is None:
            continue
        start, end = row.span
        is_point = row.label != ANNOTATED and start == end <= duration
        if not (is_point or start < min(end, duration)) or end > duration + END_TOLERANCE_SECONDS:
            hint = "" if row.has_unit or problems else f" {UNITS_HINT}"
            problems.append(
                f"{row.origin}: {row.label} from {start:g} to {end:g} s is empty or falls outside {row.path}, which "
                f"ends at {duration:.2f} s.{hint}"
            )
    return problems


def _warn_of_minutes(labeled: Iterable[tuple[Recording, Sequence[_Row]]], notes: LabelNotes) -> None:
    """Warn if times without a unit all lie at the very start of their videos, as times in minutes would."""
    for recording, rows in labeled:
        minutes = (1.05 * recording.duration + END_TOLERANCE_SECONDS) / 60
        if any(row.span and (row.has_unit or row.span.end > minutes) for row in rows):
            return
    notes.warn(f"All labels fall within the first 2% of their videos, so their times may not be seconds. {UNITS_HINT}")


def _only_value(rows: Sequence[_Row], role: str) -> str:
    """Return the group or the subset of a recording, and raise ``UserError`` if its rows disagree."""
    values = sorted({getattr(row, role) for row in rows} - {""})
    if len(values) > 1:
        raise UserError(f"{rows[0].origin}: {rows[0].path} is in more than one {role}: {', '.join(values)}.")
    return values[0] if values else ""


def _events(spans: Mapping[str, list[Span]], annotated: Sequence[Span], name: str, notes: LabelNotes) -> list[Event]:
    """Join the overlapping ``spans`` of each class into events, and cut them to the annotated time."""
    events = []
    for label in sorted(spans):
        merged = merge_spans(set(spans[label]), join_adjacent=False)
        if len(merged) < len(spans[label]):
            notes.warn("Events of one class overlap, and are joined: {}.", f"{label} in {name}")

        for span in merged:
            parts = [Span(max(span.start, start), min(span.end, end)) for start, end in annotated]
            parts = [part for part in parts if part.start < part.end or part == span]
            if not parts:
                place = f"{label} at {span.start:g} s in {name}"
                notes.warn("Events outside the annotated time are left out: {}.", place)
            events += [Event(label, *part) for part in dict.fromkeys(parts)]
    return sorted(events, key=lambda event: event.start)


def _recording(name: str, file: str, duration: float, rows: Sequence[_Row], notes: LabelNotes) -> Recording:
    """Build a recording from its rows. Without a row for ``annotated``, it is annotated from start to end."""
    annotated = []
    event_spans = defaultdict(list)
    unscored_spans = defaultdict(list)
    for row in rows:
        if row.span and row.label == ANNOTATED:
            annotated.append(row.span)
        elif row.span and row.label.startswith(UNSCORED):
            unscored_spans[row.label.removeprefix(UNSCORED)].append(row.span)
        elif row.span and row.is_event:
            event_spans[row.label].append(row.span)

    subset = _only_value(rows, "subset") or "train"
    annotated = subtract_spans(annotated or [Span(0.0, duration)], [Span(duration, float("inf"))])
    if subset == UNLABELED:
        annotated = []
    events = _events(event_spans, annotated, name, notes)
    unscored = {label: merge_spans(spans) for label, spans in sorted(unscored_spans.items())}
    return Recording(name, file, duration, _only_value(rows, "group"), subset, events, annotated, unscored)


def _warn_of_tails(labeled: Iterable[tuple[Recording, Sequence[_Row]]], notes: LabelNotes) -> None:
    """Warn if the labels of a recording start late or stop early, compared with the gaps between events."""
    covered = []
    for recording, rows in labeled:
        spans = merge_spans(row.span for row in rows if row.span and (row.is_event or row.label == BACKGROUND))
        if spans and recording.annotated and not any(row.label == ANNOTATED for row in rows):
            covered.append((recording, spans))
    # A stretch without events is no surprise if some recording has a longer one between two events.
    gaps = [later.start - earlier.end for _, spans in covered for earlier, later in itertools.pairwise(spans)]
    longest_gap = max(gaps, default=0.0)

    message = (
        "Long stretches count as background: {}. If nobody annotated them, give the annotated span in a row with the "
        "label `annotated`. Also check that the times are in seconds."
    )
    for recording, spans in covered:
        edges = itertools.chain.from_iterable(spans)
        longest_interval = max(later - earlier for earlier, later in itertools.pairwise(edges))
        limit = max(_MIN_TAIL_SECONDS, recording.duration / 5, 3 * longest_interval, longest_gap)
        place = f"of {recording.duration:.0f} s in {recording.name}"
        if spans[0].start > limit:
            notes.warn(message, f"no event before {spans[0].start:.0f} s {place}")
        if recording.duration - spans[-1].end > limit:
            notes.warn(message, f"no event after {spans[-1].end:.0f} s {place}")


def read_events(table: LabelTable, classes: ClassMap, index: TableIndex, notes: LabelNotes) -> list[Recording]:
    """Read a table with the columns ``path,label,start,end``, and optionally ``group`` and ``subset``.

    Args:
        table: The table.
        classes: Selects and renames the labels.
        index: The videos that its paths may lead to.
        notes: Collects warnings about likely mistakes.

    Returns:
        One recording per video, in the order of the table.

    Raises:
        UserError: If a row is malformed, a video is missing or unreadable, or an event lies outside its video.
    """
    rows = _rename_classes(_read_rows(table), classes, notes)
    _refuse_several_annotators(table)
    rows_by_file = _rows_by_file(rows, index)

    labeled = []
    problems = []
    names: dict[str, str] = {}
    for file, probe in probe_durations(list(rows_by_file)).items():
        file_rows = rows_by_file[file]
        origin = file_rows[0].origin
        name = index.relative(file)
        if not probe.usable or not probe.seconds:
            reason = probe.problem or "no duration"
            problems.append(f"{origin}: {name} cannot be used ({reason}). Fix the file, or remove its rows.")
        elif names.setdefault(video_id(name), name) != name:
            problems.append(f"{origin}: {name} and {names[video_id(name)]} differ only in their suffix. Rename one.")
        else:
            duration = round(probe.start_offset + probe.seconds, 6)
            problems += _times_outside(file_rows, duration)
            labeled.append((_recording(name, file, duration, file_rows, notes), file_rows))
    raise_bad_rows(problems)

    _warn_of_minutes(labeled, notes)
    _warn_of_tails(labeled, notes)
    return [recording for recording, _ in labeled]
