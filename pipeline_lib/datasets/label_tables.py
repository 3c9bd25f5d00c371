"""Read tables of labels: choose their columns, and parse their labels, times and subsets."""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from pipeline_lib.datasets.annotation_files import (
    SUBSET_ALIASES,
    CsvRow,
    Parsed,
    csv_rows,
    parse_rows,
    read_header,
)
from pipeline_lib.datasets.class_map import ALL_CLASSES, ClassMap
from pipeline_lib.datasets.reserved_labels import BACKGROUND, UNSCORED
from pipeline_lib.datasets.schema import LabelNotes
from pipeline_lib.datasets.times import Unit, is_time, parse_time, stated_unit, time_role
from pipeline_lib.utils.errors import UserError

NO_CLASS = "-"
"""The label of a clip that was reviewed and shows none of the classes."""
ROLES = ("path", "label", "start", "end", "group", "subset")
"""The roles that a column of a table can have."""

KINETICS_NAME = re.compile(r"(.{11})_(\d{6})_(\d{6})")
"""Matches the YouTube ID, the start and the end in the result of :func:`kinetics_name`."""

_SYNONYMS = {
    "path": "video file filename",
    "label": "labels class action behavior behaviour",
    "subset": "split",
}
_LABEL_COLUMN = re.compile(r"labels?[ _]?\d+", re.IGNORECASE)
_KINETICS_COLUMNS = ("youtube_id", "time_start", "time_end")
_PRESENT = {"1", "1.0", "true", "yes", "x"}
_ABSENT = {"0", "0.0", "false", "no"}
# Spreadsheets, R and pandas write an empty cell in these ways.
_NOT_AVAILABLE = {"", "na", "nan", "n/a"}
_UNSCORED = {"-1", "-1.0", "?"}
_TOOLS_BY_COLUMN = {"observation id": "BORIS", "lead_time": "Label Studio"}
_CONVERT = "Convert the labels to a CSV with the columns path,label,start,end, as docs/labels.md shows."


def _read_own_header(path: Path) -> list[str]:
    """Return the column names of a table, and refuse the exports of annotation tools, whose labels would be misread."""
    if path.suffix.lower() == ".json":
        raise UserError(f"{path}: JSON files, such as the exports of Label Studio, are not read. {_CONVERT}")

    header = read_header(path)
    names = {name.lower() for name in header}
    for column, tool in _TOOLS_BY_COLUMN.items():
        if column in names:
            raise UserError(f"{path} has a column `{column}`, so it seems to be an export of {tool}. {_CONVERT}")
    return header


def _is_present(cell: str, column: str) -> bool:
    """Return whether a lowercase cell in the column of a class marks that class, possibly by repeating its name."""
    return cell in _PRESENT or (cell == column.lower() and not is_time(cell) and cell not in _ABSENT)


def _select_columns(
    path: Path, header: Collection[str], roles: Sequence[str], mapping: Mapping[str, str], notes: LabelNotes
) -> dict[str, str]:
    """Assign the columns of a table to roles, and return the column of each role that was found.

    Args:
        path: The table, for error messages.
        header: The table's column names, in lowercase.
        roles: The roles that its format can use, such as ``path`` and ``group``.
        mapping: The columns given with ``--columns``. Other roles are found by their name or a synonym.
        notes: Receives the role of each column, and the roles without one.

    Raises:
        UserError: If ``mapping`` names an unknown role or column.
    """
    for role, column in mapping.items():
        if column and role not in roles:
            raise UserError(f"--columns: {path} does not support the role `{role}`. Its roles are {', '.join(roles)}.")
        if column and column.lower() not in header:
            raise UserError(f"--columns: {path} has no column `{column}`. Its columns are {', '.join(header)}.")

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


def kinetics_name(youtube_id: str, start: float, end: float) -> str:
    """Return the name that most copies of Kinetics give the file of a segment, without its suffix."""
    return f"{youtube_id}_{int(start):06d}_{int(end):06d}"


def parse_subset(text: str, origin: str) -> str:
    """Return the canonical name of a subset. ``origin`` locates it for the error message."""
    if text.lower() not in SUBSET_ALIASES:
        valid = "train, validation (or val), test, unlabeled or empty"
        raise UserError(f"{origin} is {text!r:.200}; it must be {valid}.")
    return SUBSET_ALIASES[text.lower()]


def parse_span(row: CsvRow, units: Mapping[str, Unit], allow_point: bool = False) -> tuple[float, float] | None:
    """Return the start and end of a row in seconds, or None if it has neither. They are equal only for a point."""
    if not row.get("start") and not row.get("end"):
        return None
    if "frames" in units.values() or "duration" in units:
        raise row.error("the start and the end must be times, not frames or a duration.")

    start, end = (parse_time(row, role, units.get(role, "seconds")) for role in ("start", "end"))
    if not 0 <= start <= end or (start == end and not allow_point):
        raise row.error(f"the part from {start:g} to {end:g} s is empty or begins before 0.")
    return start, end


class LabelTable:
    """A CSV whose labels are in the columns ``label``, ``label_2``, … or in one column of 0 and 1 per class.

    A table of Kinetics has no paths. Its rows name the trimmed files ``{youtube_id}_{time_start:06d}_{time_end:06d}``.

    Attributes:
        columns: The column name for each role that was found.
        units: The unit that the name of each time column states, by role.
        class_columns: The columns of 0 and 1, if it has no column of labels or if ``classes`` names them.
    """

    def __init__(
        self,
        path: Path,
        mapping: Mapping[str, str],
        notes: LabelNotes,
        roles: Sequence[str] = ROLES,
        classes: ClassMap = ALL_CLASSES,
        needs_labels: bool = True,
    ) -> None:
        self.path = path
        header = _read_own_header(path)
        names = [name.lower() for name in header]
        for name in names:
            if name and names.count(name) > 1:
                raise UserError(f"{path} has several columns called {name}. Number them, as in label_1, label_2.")

        self.columns = _select_columns(path, names, roles, mapping, notes)
        self._is_kinetics = "path" not in self.columns and set(_KINETICS_COLUMNS) <= set(names)
        if self._is_kinetics:
            notes.columns |= dict.fromkeys(_KINETICS_COLUMNS, "path")
        elif "path" not in self.columns:
            raise self.missing("path")

        self.units = self._time_units()
        self._label_columns = [self.columns["label"]] if "label" in self.columns else []
        chosen = [name for name in header if name in classes and name.lower() not in self.columns.values()]
        lacks_labels = needs_labels and not self._label_columns
        binary = self._binary_columns(header, chosen) if chosen or lacks_labels else []
        for name in header:
            if _LABEL_COLUMN.fullmatch(name) and name not in binary and "label" not in mapping:
                self._label_columns.append(name.lower())

        if chosen and "label" not in mapping:
            notes.columns |= dict.fromkeys(self._label_columns, "")
            self._label_columns = []
            binary = [name for name in binary if classes.keeps_others or name in chosen]

        self.class_columns = [] if self._label_columns else binary
        if needs_labels and not self._label_columns and not self.class_columns:
            raise self.missing("label")
        for column in self._label_columns + self.class_columns:
            notes.columns[column.lower()] = "label"

    def _time_units(self) -> dict[str, Unit]:
        """Read the units of the time columns. A column's name outweighs the role that ``--columns`` gives it."""
        columns = self.columns
        if time_role(columns.get("end", "")) == "duration":
            columns["duration"] = columns.pop("end")

        names = {role: column for role, column in columns.items() if role in ("start", "end", "duration")}
        if any(map(is_time, names.values())):
            raise UserError(f"{self.path} has no header. Add a first line that names the columns, with their units.")
        units = {role: stated_unit(column) for role, column in names.items()}
        if "max" in columns.get("end", ""):
            # In a pair such as `t_min` and `t_max`, `min` means minimum, not minutes.
            units["start"] = units["end"]
        return units

    def missing(self, role: str) -> UserError:
        """Return the error for a required column that the table lacks."""
        header = ", ".join(read_header(self.path))
        return UserError(
            f"{self.path}: the column {role} is missing; its first line has {header!r:.300}. Add a header, or rename "
            f"a column (docs/labels.md). `fit` also takes `--columns {role}=NAME`."
        )

    def _binary_columns(self, header: Sequence[str], chosen: Sequence[str]) -> list[str]:
        """List the columns of 0 and 1 that are not empty. The ``chosen`` ones must hold nothing else."""
        flags = _PRESENT | _ABSENT | _NOT_AVAILABLE | _UNSCORED
        names = [name for name in header if name and name.lower() not in self.columns.values()]
        filled: set[str] = set()
        for row in csv_rows(self.path):
            names = [
                name
                for name in names
                if row[name.lower()].lower() in flags or _is_present(row[name.lower()].lower(), name)
            ]
            filled.update(name for name in names if row[name.lower()].lower() not in _NOT_AVAILABLE)
            for name in chosen:
                if name not in names:
                    raise row.error(f"the class {name} must be 0, 1 or -1, not {row[name.lower()]!r:.40}.")
        return [name for name in names if name in filled]

    def _by_role(self, row: CsvRow) -> CsvRow:
        """Return the cells of a row keyed by role instead of by column."""
        cells = {role: row[column] for role, column in self.columns.items()}
        if self._is_kinetics:
            cells["path"] = kinetics_name(row["youtube_id"], row.number("time_start"), row.number("time_end"))
            cells.setdefault("group", row["youtube_id"])
        return CsvRow(cells, row.file, row.line)

    def parse(self, parse_row: Callable[[CsvRow], Parsed]) -> list[Parsed]:
        """Apply ``parse_row`` to each row, whose cells are keyed by role. The cell ``label`` holds ``a|b``."""

        def parse_cells(row: CsvRow) -> Parsed:
            cells = self._by_role(row)
            cells["label"] = "|".join(self.labels(row))
            return parse_row(cells)

        return parse_rows(self.path, (), parse_cells)

    def paths(self) -> list[str]:
        """Return the column ``path``."""
        return self.parse(lambda row: row["path"])

    def labels(self, cells: Mapping[str, str]) -> list[str]:
        """Return the labels of a row whose cells are keyed by column."""
        if self._label_columns:
            return [label for column in self._label_columns for label in split_labels(cells[column])]
        flags = {name: cells[name.lower()].lower() for name in self.class_columns}
        present = [name for name, flag in flags.items() if _is_present(flag, name)]
        unknown = _UNSCORED | _NOT_AVAILABLE - {""}
        unscored = [UNSCORED + name for name, flag in flags.items() if flag in unknown and name != BACKGROUND]
        if not any(flags.values()) or len(unscored) == len(flags.keys() - {BACKGROUND}):
            return []
        return (present or [NO_CLASS]) + unscored
