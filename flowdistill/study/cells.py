"""Track the changes of each cell of a run's sheet and regions, so that ``merge`` can tell a correction from a conflict.

Both files may be edited in any program, so a change is noticed only when the run is opened. A change is identified by
a digest of the new value and of all earlier changes. Two copies of a run therefore agree on it without meeting.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter, ValidationError

from flowdistill.study.codings.store import BASES
from flowdistill.study.sheet import Sheet, column_role
from flowdistill.temporal.regions import Region, Regions
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import digest


class Cell(NamedTuple):
    """A value, and the sorted digests of the changes that led to it."""

    value: str = ""
    changes: tuple[str, ...] = ()

    def changed_to(self, value: str) -> "Cell":
        """Return the cell after one more change."""
        change = digest([self.changes, value])[:12]
        return Cell(value, tuple(sorted([*self.changes, change])))

    def is_newer_than(self, other: "Cell") -> bool:
        """Return whether this cell has been through all changes of ``other``, and through at least one more."""
        return set(self.changes) > set(other.changes)

    def with_changes_of(self, other: "Cell") -> "Cell":
        """Keep the value, and add the changes of ``other``."""
        return Cell(self.value, tuple(sorted({*self.changes, *other.changes})))


_CELLS = TypeAdapter(dict[str, Cell])


def cell_keys(sheet: Sheet) -> Iterator[dict[str, str]]:
    """Yield the keys of each row's cells, by column. The keys do not depend on the order of the rows."""
    meanings = {column: column_role(column) or column.lower() for column in sheet.columns}
    rows = [{meanings[column]: cell for column, cell in row.items()} for row in sheet.rows]
    num_trials = Counter((row["file"], row.get("region", "")) for row in rows)
    for row in rows:
        place = (row["file"], row.get("region", ""))
        trial = row.get("start", "") if num_trials[place] > 1 else ""
        yield {column: json.dumps([*place, trial, meaning]) for column, meaning in meanings.items()}


def regions_key(path: str) -> str:
    """Return the key of the regions of a video, which count as one cell."""
    return json.dumps([path])


def describe_regions(regions: Iterable[Region]) -> str:
    """Format regions as the value of a cell, which does not depend on their order."""
    return " and ".join(f"{region.name}={','.join(map(str, region.box))}" for region in sorted(regions))


class CellHistory:
    """The last known state of each cell. If it is missing or damaged, differing cells are merged as conflicts.

    Args:
        codings: The folder ``codings/`` of a run.
    """

    def __init__(self, codings: Path) -> None:
        self._path = codings / BASES / "cells.json"
        self._saved: Mapping[str, Cell] = {}
        with suppress(OSError, ValidationError):
            if self._path.is_file():
                self._saved = _CELLS.validate_json(self._path.read_bytes())
        self.cells = dict(self._saved)

    def current(self, key: str, value: str) -> Cell:
        """Return the cell that now has ``value``, which counts as a change if it had a different one."""
        cell = self.cells.get(key, Cell())
        return cell if cell.value == value else cell.changed_to(value)

    def update(self, sheet: Sheet, regions: Regions) -> None:
        """Take note of the current values of all cells."""
        for row, keys in zip(sheet.rows, cell_keys(sheet), strict=True):
            for column, key in keys.items():
                self.cells[key] = self.current(key, row[column])
        for path, boxes in regions.items():
            self.cells[regions_key(path)] = self.current(regions_key(path), describe_regions(boxes))

    def save(self) -> None:
        """Write the history if it has changed."""
        if self.cells != self._saved:
            write_bytes(self._path, _CELLS.dump_json(self.cells))
