"""Read a CSV of time-stamped labels, which has either one row per event or one row per frame or time step.

A layout that could mean two different things is refused, with a message that says how to make it unambiguous.
"""

import itertools
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from flowdistill.temporal.events import Export, Row, Span
from flowdistill.temporal.regions import make_region
from pipeline_lib.datasets.annotation_files import CsvRow, csv_rows, read_cells, read_header
from pipeline_lib.datasets.class_map import ClassMap
from pipeline_lib.datasets.label_tables import (
    ABSENT,
    NO_CLASS,
    NOT_AVAILABLE,
    LabelTable,
    is_present,
    split_labels,
)
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES, split_suffix
from pipeline_lib.datasets.reserved_labels import ANNOTATED, BACKGROUND, UNSCORED
from pipeline_lib.datasets.schema import LabelNotes
from pipeline_lib.datasets.times import parse_time, stated_unit, time_role
from pipeline_lib.utils.errors import UserError, first_few

EXPORT_COLUMN = "exported_from"
"""The column that marks labels which ``review`` has exported. It holds the name of the run."""
CODING_COLUMNS = ("checksum", "coded_video", "box", "scored_classes", "blind")
"""The columns in which an export of recordings says what was coded, and how."""
EMPTY_FILE = (
    "Files without any annotation count as not scored, unless they repeat another coder's work: {}. If nothing happens "
    "in a recording, mark the time that you watched with the label `annotated`."
)
_FRAME_ROLES = {"first_frame": "start", "last_frame": "end", "frame": "time"}
_TOGGLE = re.compile(r"(?i)(?:.*[ _-])?(?:(start|begin|on|onset)|(stop|end|off|offset))")
# At least this many evenly spaced rows, at most this far apart, are read as samples of a state instead of as point
# events.
_MIN_SAMPLES = 10
_MAX_SAMPLE_SECONDS = 1.0
# A table with this many unexplained columns holds measurements, some of which may happen to be 0 or 1.
_MIN_MEASUREMENTS = 3


def video_beside(path: Path) -> str:
    """Return the path, without a suffix, of the video that ``NAME.csv`` or ``NAME_labels.csv`` is named after."""
    return str(path.with_name(path.stem.removesuffix("_labels")))


def listing_row(origin: str, cells: Mapping[str, str], video: str) -> Row:
    """Return the row that lists a recording with its group, subset and rater.

    If ``cells`` has no ``path``, the recording is ``video``, which may be a path from another computer.
    """
    group, subset, rater = (cells.get(role, "") for role in ("group", "subset", "rater"))
    path = cells.get("path", video)
    region = cells.get("region", "")
    row = Row(origin, path, group=group, subset=subset, rater=rater, region=region, subject=cells.get("subject", ""))
    return row._replace(is_foreign="path" not in cells)


def _table_row(table: LabelTable, origin: str, cells: Mapping[str, str]) -> Row:
    """Return the row that lists a recording, which by default is the video that the table is named after."""
    return listing_row(origin, cells, video_beside(table.path))._replace(is_implied="path" not in cells)


def _unused_columns(table: LabelTable, notes: LabelNotes) -> list[str]:
    names = map(str.lower, read_header(table.path))
    return [name for name in names if name and not notes.columns[name] and name not in table.empty_columns]


def _choose_time_columns(table: LabelTable, mapping: Mapping[str, str], notes: LabelNotes) -> None:
    """Reduce the table's time columns to the roles ``start``, ``end``, ``duration`` and ``time``, each with a unit."""
    columns = table.columns
    units = table.units
    for frame_role, role in _FRAME_ROLES.items():
        column = columns.pop(frame_role, None)
        # If a table has both, events keep their seconds, and per-frame rows keep their frames.
        is_preferred = frame_role in mapping or role not in columns or (role == "time" and role not in mapping)
        if column is not None and is_preferred:
            columns[role] = column
            is_in_frames = stated_unit(column) == "unstated" and "time" not in column
            units[role] = "frames" if is_in_frames else stated_unit(column)

    # Among several spellings of the same time, prefer seconds to frames.
    for column in sorted(_unused_columns(table, notes), key=lambda name: stated_unit(name) == "frames"):
        role = time_role(column)
        if role and role not in columns and role not in mapping:
            columns[role] = column
            units[role] = stated_unit(column)
            notes.columns[column] = role

    if "start" not in columns and "time" in columns and columns.keys() & {"end", "duration"}:
        columns["start"] = columns.pop("time")
        units["start"] = units["time"]


def _refuse_start_stop_log(table: LabelTable) -> None:
    """Refuse a log with one row for the start of an event and one for its stop, which would be read as two points."""
    kinds = defaultdict(set)
    num_toggles: Counter[str] = Counter()
    rows = list(csv_rows(table.path))
    for row in rows:
        for column, cell in row.items():
            toggle = _TOGGLE.fullmatch(cell)
            if toggle:
                kinds[column].add(toggle.lastindex)
                num_toggles[column] += 1
    for column, found in kinds.items():
        changes = sum(first[column] != second[column] for first, second in itertools.pairwise(rows))
        # A state such as a light that is on or off changes in only a few rows.
        if len(found) == 2 and changes > num_toggles[column] / 5:
            raise UserError(
                f"{table.path}: the column {column} seems to mark where events start and stop. Give each event one row "
                "with a start and an end. For point events, leave the end equal to the start."
            )


def _event_span(cells: CsvRow, table: LabelTable) -> Span | None:
    """Return the span of a row in seconds or frames, or None if the row has no times."""

    def parse(role: str) -> float:
        return parse_time(cells, role, table.units.get(role, "seconds"))

    if not cells.get("start") and not cells.get("end"):
        return Span(parse("time"), parse("time")) if cells.get("time") else None

    start = parse("start")
    end = parse("end") if "end" in cells else round(start + parse("duration"), 6)
    if table.units.get("end") == "frames":
        # The last frame is part of the event.
        end += 1
    if not 0 <= start <= end:
        raise cells.error(f"the event from {start:g} to {end:g} ends before it starts, or starts before 0.")
    return Span(start, end)


def _with_export(row: Row, cells: Mapping[str, str]) -> Row:
    """Add the ``CODING_COLUMNS`` to a row that ``review`` has exported."""
    checksum, video, box, classes, blind = (cells.get(column, "") for column in CODING_COLUMNS)
    region = make_region(row.region, box.split(), row.origin) if row.region else None
    # These two values are only defaults, which must not overrule the sheet of the run that reads the file.
    subset = "" if row.subset == "train" else row.subset
    group = "" if row.group == row.subject != row.region else row.group
    size = re.search(r"(\d+)x(\d+)", video)
    export = Export(checksum, (int(size[1]), int(size[2])) if size else None, region, is_blind=blind == "yes")
    return row._replace(export=export, ethogram=frozenset(split_labels(classes)) or None, subset=subset, group=group)


def _read_events(table: LabelTable, notes: LabelNotes) -> list[Row]:
    """Read a table with one row per event."""
    notes.format = "events"
    roles = ["time"]
    if "start" in table.columns:
        roles = ["start", "end" if "end" in table.columns else "duration"]
        if roles[1] not in table.columns:
            raise table.missing("end")
    else:
        notes.warn(
            "The rows of {} have a time but no end, so they are read as point events. If a behavior lasts until the "
            "next row, give each row a start and an end.",
            table.path.name,
        )
    units = {table.units[role] for role in roles}
    if len(units) > 1 and ("frames" in units or ("unstated" in units and not units & {"seconds", "clock"})):
        names = " and ".join(table.columns[role] for role in roles)
        raise UserError(f"{table.path}: {names} must have the same unit. State it in both names, as in start_ms.")

    exported = {}
    if {EXPORT_COLUMN, "box"} <= set(read_header(table.path)):
        exported = {cells.line: cells for cells in csv_rows(table.path) if cells[EXPORT_COLUMN]}
        notes.columns |= {column: column for column in (*CODING_COLUMNS, EXPORT_COLUMN)}

    def parse(cells: CsvRow) -> list[Row]:
        span = _event_span(cells, table)
        labels = split_labels(cells["label"])
        row = _table_row(table, cells.origin, cells)
        if not row.path or bool(labels) != bool(span):
            raise cells.error(
                "an event needs a path, a label, and a start and an end or a time. For a recording without any "
                "event, give only its path."
            )
        if roles == ["time"] and {BACKGROUND, NO_CLASS}.intersection(labels):
            raise cells.error(
                "this table seems to list changes of state. Give each event a row with its start and end."
            )
        if units == {"frames"}:
            row = row._replace(unit="frames")
        elif units == {"unstated"} and ":" not in cells[roles[0]]:
            row = row._replace(unit="unstated")
        row = row._replace(ethogram=frozenset(table.class_columns) or None)
        if cells.line in exported:
            row = _with_export(row, exported[cells.line])
        return [row._replace(label=label, span=span) for label in labels] or [row]

    return list(itertools.chain.from_iterable(table.parse(parse)))


def _has_sampled_times(table: LabelTable) -> bool:
    """Return whether the rows of a table with times and labels are samples at a fixed rate, not point events."""
    rows = table.parse(lambda cells: cells)
    if not all(cells["time"] for cells in rows):
        return False
    gaps = np.diff([parse_time(cells, "time", table.units["time"]) for cells in rows])
    gaps = gaps[gaps > 0]
    if len(gaps) + 1 < _MIN_SAMPLES:
        return False
    step = np.median(gaps)
    is_regular = np.mean(np.abs(gaps - step) <= max(0.011, step / 50)) > 0.75
    has_background = any(cells["label"].lower() in (*NOT_AVAILABLE, NO_CLASS, BACKGROUND) for cells in rows)
    return bool(is_regular and (has_background or step <= 1.02 * _MAX_SAMPLE_SECONDS))


def _marks_only_presence(table: LabelTable) -> bool:
    """Return whether an empty cell stands for 0. It does if bouts border on empty cells more often than on zeros."""
    borders: Counter[str] = Counter()
    previous = {name.lower(): "" for name in table.class_columns}
    has_zero = False
    for position, cells in enumerate(_all_rows(table.path)):
        for name, before in previous.items():
            cell = previous[name] = cells[name].lower()
            has_zero |= cell in ABSENT
            if position and is_present(before, name) != is_present(cell, name):
                borders[cell if is_present(before, name) else before] += 1
    return not has_zero or sum(borders[cell] for cell in NOT_AVAILABLE) > sum(borders[cell] for cell in ABSENT)


def _all_rows(path: Path) -> Iterator[CsvRow]:
    """Yield the rows of a table including the empty ones, each of which may stand for a frame."""
    header = [name.lower() for name in read_header(path)]
    for line, cells in itertools.islice(read_cells(path), 1, None):
        if cells or len(header) == 1:
            yield CsvRow(dict.fromkeys(header, "") | dict(zip(header, cells, strict=False)), path, line)


def _sample_labels(cells: CsvRow, table: LabelTable, empty_is_absent: bool) -> list[str]:
    """Return the labels of one frame, including ``ANNOTATED``. A frame that nobody scored has none."""
    if not table.class_columns:
        return [ANNOTATED, *(label for label in table.labels(cells) if label.lower() not in NOT_AVAILABLE)]

    present = []
    unscored = []
    names = [name for name in table.class_columns if name.lower() != BACKGROUND]
    for name in names:
        cell = cells[name.lower()].lower()
        if is_present(cell, name):
            present.append(name)
        elif cell not in ABSENT and not (empty_is_absent and cell in NOT_AVAILABLE):
            unscored.append(UNSCORED + name)
    return [] if len(unscored) == len(names) else [ANNOTATED, *present, *unscored]


def _join_samples(labels: Mapping[float, Sequence[str]], path: Path) -> dict[str, list[Span]]:
    """Join evenly spaced samples into the runs of each label. Each sample lasts until the next one is due."""
    positions = sorted(labels)
    gaps = np.diff(positions).tolist() or [1]
    step = statistics.median_high(gaps)
    if min(gaps) < step / 2:
        raise UserError(f"{path} lists only scattered frames or times. Give each event a row with its start and end.")

    spans: dict[str, list[Span]] = defaultdict(list)
    # Rounding makes some steps a little longer than others.
    for position, gap in zip(positions, [*gaps, step], strict=False):
        end = round(position + (gap if gap <= 1.5 * step else step), 6)
        for label in dict.fromkeys(labels[position]):
            continues = spans[label] and spans[label][-1].end >= position
            spans[label].append(Span(spans[label].pop().start if continues else position, end))

    has_background = any(set(names) <= {ANNOTATED, BACKGROUND, NO_CLASS} for names in labels.values())
    is_sparse = max(gaps) > 1.5 * step or positions[0] > step or len(positions) < _MIN_SAMPLES
    if is_sparse and not has_background:
        raise UserError(
            f"{path} lists only the moments at which something happens, so it is unclear whether the others were "
            "watched. Add the moments without an event, or give each event a row with its start and end."
        )
    return spans


def _check_sample_columns(table: LabelTable, notes: LabelNotes, classes: ClassMap) -> None:
    """Raise ``UserError`` if unused columns make the classes or the times of a per-frame table ambiguous."""
    unused = _unused_columns(table, notes)
    if table.class_columns and not classes and len(unused) >= _MIN_MEASUREMENTS:
        raise UserError(
            f"{table.path} also holds measurements, so some of its columns of 0 and 1 may not be behaviors "
            f"({first_few(table.class_columns, 20, ', ')}). Name the behaviors with --classes."
        )
    for column in unused if table.class_columns and not classes else ():
        counts = Counter(row[column].lower() for row in csv_rows(table.path))
        if counts["0"] > counts.total() / 2:
            raise UserError(
                f"{table.path}: the column {column} looks like a behavior, but has values other than 0 and 1. Correct "
                "them, or leave the column out by naming the behaviors with --classes."
            )
    if "time" not in table.columns and unused and not classes and read_header(table.path)[0]:
        raise UserError(
            f"{table.path} has no column `path`, `start` or `frame`, only {first_few(unused, 20, ', ')}. Say what they "
            "mean with --columns, as in `path=NAME`, `start=NAME,end=NAME`, `frame=NAME` or `time=NAME`."
        )


def _read_samples(table: LabelTable, notes: LabelNotes, classes: ClassMap) -> list[Row]:
    """Read a table with one row per frame or time step. Only the time that it lists counts as annotated."""
    _check_sample_columns(table, notes, classes)
    # Without a column that says otherwise, the rows are assumed to be all frames of the video.
    is_assumed = "time" not in table.columns
    if is_assumed and read_header(table.path)[0] == "":
        # pandas and R write their row numbers in a column without a name.
        table.columns["time"] = ""
        table.units["time"] = "frames"
    has_positions = "time" in table.columns
    unit = table.units["time"] if has_positions else "frames"
    notes.format = "labels per frame" if unit == "frames" else "labels per time step"
    empty_is_absent = bool(table.class_columns) and _marks_only_presence(table)
    ethogram = set(table.class_columns)
    if empty_is_absent:
        notes.format += ", in which an empty cell is 0"
        ethogram.update(name for name in read_header(table.path) if name.lower() in table.empty_columns)

    samples: dict[Row, dict[float, list[str]]] = defaultdict(dict)
    for cells in csv_rows(table.path) if has_positions else _all_rows(table.path):
        by_role = table.by_role(cells)
        labels = samples[_table_row(table, str(table.path), by_role)]
        position = round(parse_time(by_role, "time", unit), 6) if has_positions else len(labels)
        labels.setdefault(position, []).extend(_sample_labels(cells, table, empty_is_absent))

    rows = []
    for row, labels in samples.items():
        if unit == "frames" and min(labels) == 1:
            # R, MATLAB and most people count from 1.
            labels = {frame - 1: names for frame, names in labels.items()}
        elif unit != "frames" and sorted(labels)[:2] == [1, 2]:
            raise UserError(
                f"{table.path} starts at 1 s, so it is unclear whether a row describes the second before or after its "
                "time. Give the time at which each step begins, starting with a row for 0."
            )
        row = row._replace(
            unit=unit if unit in ("frames", "unstated") else "seconds",
            ethogram=frozenset(ethogram) or None,
            file_frames=len(labels) if is_assumed else None,
        )
        spans = _join_samples(labels, table.path)
        rows += [row._replace(label=label, span=span) for label in spans for span in spans[label]]
        if not spans[ANNOTATED]:
            notes.warn(EMPTY_FILE, table.path.name)
            rows.append(row._replace(label=ANNOTATED))
    return rows


def read_timed_table(path: Path, mapping: Mapping[str, str], notes: LabelNotes, classes: ClassMap) -> list[Row]:
    """Read a CSV of time-stamped labels. A table without a column ``path`` must be named after its video.

    Args:
        path: The CSV.
        mapping: The user's column for each role that was given with ``--columns``.
        notes: Receives the layout, the role of each column, and warnings.
        classes: Selects among columns of 0 and 1.
    """
    table = LabelTable(path, mapping, notes, classes=classes)
    if table.columns.get("group") == "subject" and "subject" not in mapping:
        table.columns["subject"] = "subject"
    first_row: Mapping[str, str] = next(csv_rows(path), {})
    if "path" not in table.columns and any(split_suffix(cell)[1] in VIDEO_SUFFIXES for cell in first_row.values()):
        raise table.missing("path")
    _choose_time_columns(table, mapping, notes)

    has_events = "start" in table.columns
    if not has_events and "end" in table.columns:
        raise table.missing("start")
    if not has_events and "time" in table.columns and not table.class_columns:
        has_events = table.units["time"] != "frames" and not _has_sampled_times(table)
    if "end" not in table.columns and not table.class_columns:
        _refuse_start_stop_log(table)

    rows = _read_events(table, notes) if has_events else _read_samples(table, notes, classes)
    return [row._replace(label=BACKGROUND) if row.label == NO_CLASS else row for row in rows]
