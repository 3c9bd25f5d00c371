"""Read tables of labels: choose their columns, and parse their labels, times and subsets."""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from pipeline_lib.data.labels.classes import ALL_CLASSES, ClassMap
from pipeline_lib.data.labels.events import BACKGROUND, UNSCORED, Span
from pipeline_lib.data.listing.annotation_files import (
    SUBSET_ALIASES,
    CsvRow,
    Parsed,
    csv_rows,
    parse_rows,
    read_header,
)
from pipeline_lib.data.listing.schema import LabelNotes
from pipeline_lib.utils.errors import UserError

NO_CLASS = "-"
"""The label of a clip that was seen and shows none of the classes."""
SPLIT_ROLES = ("group", "subset")
"""The roles that every format has."""
TIME_ROLES = ("start", "end", "time", "first_frame", "last_frame", "frame")
ROLES = ("path", "label", *TIME_ROLES, "rater", "region", *SPLIT_ROLES)
"""What a column of a table can stand for."""

_SYNONYMS = {
    "path": "video file filename",
    "label": "labels class action behavior behaviour",
    "subset": "split",
    "rater": "coder observer annotator scorer",
}
_LABEL_COLUMN = re.compile(r"labels?[ _]?\d+", re.IGNORECASE)
# 1:02:03.5 or 62:03.5
_CLOCK = re.compile(r"(?:(\d{1,3}):)?(\d{1,3}):([0-5]?\d(?:\.\d+)?)", re.ASCII)
_PRESENT = {"1", "1.0", "true"}
_ABSENT = {"0", "0.0", "false", ""}
# DeepEthogram marks the frames that nobody has labeled with -1.
_NOT_AVAILABLE = {"na", "nan", "n/a", "?"}
_UNKNOWN = {"-1", "-1.0", *_NOT_AVAILABLE}


def select_columns(
    path: Path, header: Collection[str], roles: Sequence[str], mapping: Mapping[str, str], notes: LabelNotes
) -> dict[str, str]:
    """Return the column of each role that has one.

    Args:
        path: The table, for error messages.
        header: Its column names, in lowercase.
        roles: The roles that its format can use, such as ``path`` and ``group``.
        mapping: The column for some roles, from ``--columns``. The others take their own name or a synonym.
        notes: Receives the role of each column, and the roles without one.

    Raises:
        UserError: If ``mapping`` names an unknown role or column.
    """
    for role, column in mapping.items():
        if column and role not in roles:
            raise UserError(f"--columns: {path} has no use for `{role}`, only for {', '.join(roles)}.")
        if column and column.lower() not in header:
            raise UserError(f"--columns: {path} has no `{column}`, only {', '.join(header)}.")

    columns = {role: column.lower() for role, column in mapping.items() if column}
    for role in roles:
        for name in [role, *_SYNONYMS.get(role, "").split()]:
            if name in header and name not in columns.values() and role not in mapping:
                columns.setdefault(role, name)

    notes.columns |= dict.fromkeys(header, "") | {column: role for role, column in columns.items()}
    notes.free_roles = tuple(role for role in roles if role not in columns)
    return columns


def split_labels(text: str) -> list[str]:
    """Split ``a|b``, ``a;b`` or a list as Python, NumPy, R or SQL print it, such as ``['a', 'b']``, into labels."""
    bracketed = re.fullmatch(r"(?:c?\(|[\[{])([^][(){}]*)[])}]", text)
    if bracketed:
        items = [item.strip(" '\"") for item in re.split(r""",|['"]\s+['"]""", bracketed[1])]
        labels = list(filter(None, items))
        if len(set(labels)) < len(labels):
            raise UserError(f"The label {text:.200} looks like a vector. Give each class a column of 0 and 1.")
        return labels or [NO_CLASS]
    return [label.strip() for label in re.split(r"[|;]", text) if label.strip()]


def parse_subset(text: str, origin: str) -> str:
    """Return the canonical name of a subset. ``origin`` locates it for the error message."""
    if text.lower() not in SUBSET_ALIASES:
        valid = "train, validation (or val), test, unlabeled or empty"
        raise UserError(f"{origin} is {text!r:.200}; it must be {valid}.")
    return SUBSET_ALIASES[text.lower()]


def parse_seconds(row: CsvRow, role: str) -> float:
    """Parse a cell that holds a time."""
    clock = _CLOCK.fullmatch(row.get(role, ""))
    if clock is not None:
        return 3600 * int(clock[1] or 0) + 60 * int(clock[2]) + float(clock[3])
    try:
        return row.number(role)
    except UserError as error:
        raise UserError(f"{error} Write both start and end, as 83.5, 1:23.5 or 0:01:23.5.") from None


def parse_span(row: CsvRow, allow_point: bool = False) -> Span | None:
    """Return a row's start and end in seconds, or None if it has neither.

    With ``allow_point``, they may be equal, or be given as one ``time``.
    """
    if not row.get("start") and not row.get("end"):
        if allow_point and row.get("time"):
            time = parse_seconds(row, "time")
            return Span(time, time)
        return None
    start = parse_seconds(row, "start")
    end = parse_seconds(row, "end")
    if not 0 <= start <= end or (start == end and not allow_point):
        raise row.error(f"the part from {start:g} to {end:g} s is empty or begins before 0.")
    return Span(start, end)


class LabelTable:
    """A CSV whose labels are in the columns ``label``, ``label_2``, … or in one column of 0 and 1 per class.

    Attributes:
        columns: The column of each role that the table has.
        class_columns: The columns of 0 and 1, if it has no column of labels or if ``classes`` names them.
        empty_columns: The columns beside those that hold no value, in lowercase.
    """

    def __init__(
        self,
        path: Path,
        mapping: Mapping[str, str],
        notes: LabelNotes,
        roles: Sequence[str] = ROLES,
        classes: ClassMap = ALL_CLASSES,
    ) -> None:
        self.path = path
        self.empty_columns: set[str] = set()
        header = read_header(path)
        names = [name.lower() for name in header]
        for name in names:
            if name and names.count(name) > 1:
                raise UserError(f"{path} has several columns called {name}. Number them, as in label_1, label_2.")

        self.columns = select_columns(path, names, roles, mapping, notes)
        self._label_columns = [self.columns["label"]] if "label" in self.columns else []
        chosen = [name for name in header if name in classes and name.lower() not in self.columns.values()]
        binary = self._binary_columns(header, chosen) if chosen or not self._label_columns else []
        for name in header:
            if _LABEL_COLUMN.fullmatch(name) and name not in binary and "label" not in mapping:
                self._label_columns.append(name.lower())

        if chosen and "label" not in mapping:
            notes.columns |= dict.fromkeys(self._label_columns, "")
            self._label_columns = []
            binary = [name for name in binary if classes.keeps_others or name in chosen]

        self.class_columns = [] if self._label_columns else binary
        if not self._label_columns and not self.class_columns:
            raise self.missing("label")
        for column in self._label_columns + self.class_columns:
            notes.columns[column.lower()] = "label"

    def missing(self, role: str) -> UserError:
        """Return the error for a required column that the table lacks."""
        header = ", ".join(read_header(self.path))
        return UserError(
            f"{self.path}: the column {role} is missing; its first line has {header!r:.300}. Add a header, rename a "
            f"column, or map one with `--columns {role}=NAME`. docs/labels.md shows the formats."
        )

    def _binary_columns(self, header: Sequence[str], chosen: Sequence[str]) -> list[str]:
        """List the columns of 0 and 1 that are not empty. The ``chosen`` ones must hold nothing else."""
        flags = _PRESENT | _ABSENT | _UNKNOWN
        names = [name for name in header if name and name.lower() not in self.columns.values()]
        filled: set[str] = set()
        for row in csv_rows(self.path):
            names = [name for name in names if row[name.lower()].lower() in flags]
            filled.update(name for name in names if row[name.lower()].lower() not in ("", *_NOT_AVAILABLE))
            for name in chosen:
                if name not in names:
                    raise row.error(f"the class {name} must be 0, 1 or -1, not {row[name.lower()]!r:.40}.")
        self.empty_columns = {name.lower() for name in names if name not in filled}
        return [name for name in names if name in filled]

    def parse(self, parse_row: Callable[[CsvRow], Parsed]) -> list[Parsed]:
        """Apply ``parse_row`` to each row, whose cells are keyed by role. The cell ``label`` holds ``a|b``."""

        def parse_cells(row: CsvRow) -> Parsed:
            cells = {role: row[column] for role, column in self.columns.items()}
            cells["label"] = "|".join(self._labels(row))
            return parse_row(CsvRow(cells, row.file, row.line))

        return parse_rows(self.path, (), parse_cells)

    def paths(self) -> list[str]:
        """Return the column ``path``."""
        return self.parse(lambda row: row["path"])

    def _labels(self, cells: Mapping[str, str]) -> list[str]:
        if self._label_columns:
            return [label for column in self._label_columns for label in split_labels(cells[column])]
        flags = {name: cells[name.lower()].lower() for name in self.class_columns}
        present = [name for name, flag in flags.items() if flag in _PRESENT]
        unscored = [UNSCORED + name for name, flag in flags.items() if flag in _UNKNOWN and name != BACKGROUND]
        if not any(flags.values()) or len(unscored) == len(flags.keys() - {BACKGROUND}):
            return []
        return (present or [NO_CLASS]) + unscored
