"""Track the changes of a run's sheet rows and regions, so that ``merge`` can tell a correction from a conflict.

Both files may be edited in any program, so a change is noticed only when the run is opened or fitted. A change is
identified by a digest of its value and of all earlier changes, so two copies of a run agree on it without meeting.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter, ValidationError

from flowdistill.runs.dataset import FitDataset
from flowdistill.study.sheet import Sheet, column_role, read_sheet
from flowdistill.temporal.regions import Region, read_regions
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True


class Version(NamedTuple):
    """The value of a row or of a video's regions, and the sorted digests of the changes that led to it."""

    value: str = ""
    changes: tuple[str, ...] = ()

    def changed_to(self, value: str) -> "Version":
        """Return the version after one more change."""
        change = digest([self.changes, value])[:12]
        return Version(value, tuple(sorted([*self.changes, change])))

    def is_newer_than(self, other: "Version") -> bool:
        """Return whether this version has been through all changes of ``other``, and through at least one more."""
        return set(self.changes) > set(other.changes)

    def with_changes_of(self, other: "Version") -> "Version":
        """Keep the value, and add the changes of ``other``."""
        return Version(self.value, tuple(sorted({*self.changes, *other.changes})))


_VERSIONS = TypeAdapter(dict[str, Version])


def by_meaning(row: Mapping[str, str]) -> dict[str, str]:
    """Key the cells of a row by the role of their column, or else by its name in lowercase."""
    return {column_role(column) or column.lower(): cell for column, cell in row.items()}


def row_keys(sheet: Sheet) -> Iterator[str]:
    """Yield the key of each row. The keys do not depend on the order of the rows."""
    rows = list(map(by_meaning, sheet.rows))
    num_trials = Counter((row["file"], row.get("region", "")) for row in rows)
    for row in rows:
        place = (row["file"], row.get("region", ""))
        yield json.dumps([*place, row.get("start", "") if num_trials[place] > 1 else ""])


def describe_row(row: Mapping[str, str]) -> str:
    """Format what a row says about its video and region. The order of the columns and empty cells do not matter."""
    cells = sorted(by_meaning(row).items())
    return ", ".join(f"{meaning}={cell}" for meaning, cell in cells if cell and meaning not in ("file", "region"))


def regions_key(path: str) -> str:
    """Return the key of the regions of a video, which count as one record."""
    return json.dumps([path])


def describe_boxes(regions: Iterable[Region]) -> str:
    """Format the boxes of regions. Their names and their order do not matter."""
    return " and ".join(",".join(map(str, box)) for box in sorted(region.box for region in regions))


class RowVersions:
    """The last known version of each row. If the file is missing or damaged, differing rows are merged as conflicts.

    Args:
        codings: The folder ``codings/`` of a run.
    """

    def __init__(self, codings: Path) -> None:
        self._path = codings / "sheet" / "versions.json"
        self._saved: Mapping[str, Version] = {}
        with suppress(OSError, ValidationError):
            if self._path.is_file():
                self._saved = _VERSIONS.validate_json(self._path.read_bytes())
        self.versions = dict(self._saved)

    def current(self, key: str, value: str) -> Version:
        """Return the version that now has ``value``, which counts as a change if it had a different one."""
        version = self.versions.get(key, Version())
        return version if version.value == value else version.changed_to(value)

    def update(self, dataset: FitDataset) -> None:
        """Record the current rows and regions of a run of recordings, unless their files are invalid."""
        if not dataset.sheet or not dataset.regions:
            return
        # A run whose videos are missing can be opened even with such files.
        with suppress(UserError):
            sheet = read_sheet(Path(dataset.sheet))
            for row, key in zip(sheet.rows, row_keys(sheet), strict=True):
                self.versions[key] = self.current(key, describe_row(row))
            regions = read_regions(Path(dataset.regions)) if Path(dataset.regions).is_file() else {}
            for path, boxes in regions.items():
                self.versions[regions_key(path)] = self.current(regions_key(path), describe_boxes(boxes))
        self.save()

    def save(self) -> None:
        """Write the versions if they have changed."""
        if self.versions != self._saved:
            write_bytes(self._path, _VERSIONS.dump_json(self.versions))
