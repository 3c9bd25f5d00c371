"""Where a dataset's annotations and videos lie, and one message that lists everything that is not there."""

import csv
import itertools
import math
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.digest import file_digest
from pipeline_lib.configuration.data import Dataset
from pipeline_lib.errors import UserError
from pipeline_lib.manifests.text_files import csv_lines, read_lines

DOCUMENT = "docs/manifests.md"
WHOLE_NUMBER = r"\d{1,18}(?!\d)"
"""As a pattern. Python refuses to convert thousands of digits, and no list needs them."""
CLASS_LIST = "labels"
"""The key under ``annotations`` of an optional list of classes."""
SUBSET_NAMES = dict.fromkeys(("train", "training"), "train") | dict.fromkeys(
    ("val", "valid", "validate", "validation"), "validation"
)
"""What annotations call the two lists → how they are called here."""


def sniff_rows(path: Path, columns: Sequence[str]) -> Iterator[tuple[int, dict[str, str]]]:
    """Rows of a CSV with a header, with their line numbers; commas, semicolons or tabs stand between the columns.

    Columns have their names in small letters, however the header spells them; a ``path`` of Windows gets slashes.

    Raises:
        UserError: the file is not text, a column is missing (the message names the columns found), or a row has more
            cells than there are columns.
    """
    try:
        lines = csv_lines(path)
        header = next(lines, "")
        # Spreadsheets of many countries write semicolons.
        delimiter = max(",;\t", key=header.count)
        reader = csv.DictReader(itertools.chain([header], lines), delimiter=delimiter)
        found = [column.strip().lower() for column in reader.fieldnames or []]
        absent = [column for column in columns if column not in found]
        if absent:
            raise UserError(
                f"{path}: column(s) {', '.join(absent)} are missing; found {', '.join(found) or 'no header'}. "
                f"{DOCUMENT} shows the format."
            )
        reader.fieldnames = found
        for row in reader:
            beyond: Any = row.get(None)  # type: ignore[call-overload]
            if any(map(str.strip, beyond or ())):
                raise UserError(
                    f"{path}:{reader.line_num}: more cells than columns, from {beyond[0]!r:.200} on. A name with "
                    f"{delimiter!r} in it needs quotation marks around it."
                )
            cells = {key: (value or "").strip() for key, value in row.items() if key is not None}
            if "/" not in cells.get("path", "/"):
                cells["path"] = cells["path"].replace("\\", "/")
            # Spreadsheets leave empty rows behind the last one.
            if any(cells.values()):
                yield reader.line_num, cells
    except UnicodeDecodeError as error:
        raise UserError(f"{path} is not in UTF-8. Save it so; in Excel the file type is “CSV UTF-8”.") from error
    except csv.Error as error:
        raise UserError(f"{path} is not a readable CSV ({error}); {DOCUMENT} shows the format.") from error


def files_below(folder: Path) -> list[Path]:
    """Every file below a folder of lists, sorted; linked folders are followed, as they are when a list is read."""
    return sorted(Path(place) / name for place, _, names in os.walk(folder, followlinks=True) for name in names)


def named_sources(paths: Sequence[Path]) -> dict[str, Path]:
    """Annotation files by the names under which a manifest records them.

    A unique name stands alone, because folders differ between machines. Files of the same name get their folder's name
    in front, and a number behind if that is not enough.
    """
    distinct = list(dict.fromkeys(paths))
    times = Counter(path.name for path in distinct)
    result: dict[str, Path] = {}
    for path in distinct:
        stem = name = path.name if times[path.name] == 1 else f"{path.parent.name}/{path.name}"
        number = 1
        while name in result:
            number += 1
            name = f"{stem} ({number})"
        result[name] = path
    return result


def source_digests(sources: Mapping[str, Path]) -> dict[str, str]:
    """SHA-256 of each annotation file, by its recorded name."""
    return {name: file_digest(path) for name, path in sources.items()}


def annotation(dataset: Dataset, key: str) -> Path:
    """Path of one annotation list, which ``check_data`` has found to exist."""
    path = dataset.annotations[key]
    if path is None:
        raise UserError(f"annotations.{key} is not set; {DOCUMENT} says what it must name.")
    return Path(path)


def annotation_lists(dataset: Dataset) -> dict[str, Path]:
    """The files that list videos: key under ``annotations`` → path."""
    return {key: Path(value) for key, value in dataset.annotations.items() if value and key != CLASS_LIST}


def all_sources(dataset: Dataset) -> dict[str, Path]:
    """Every file under ``annotations`` by its recorded name, for a format that reads each of them."""
    return named_sources([Path(value) for value in dataset.annotations.values() if value])


def class_list(dataset: Dataset) -> list[str] | None:
    """The classes that ``annotations.labels`` lists, one a line in the order of the file; None where it is not set.

    Raises:
        UserError: the file is not text or is empty.
    """
    if not dataset.annotations.get(CLASS_LIST):
        return None
    path = annotation(dataset, CLASS_LIST)
    try:
        classes = read_lines(path)
    except UnicodeDecodeError as error:
        raise UserError(f"{path} is not a text file; it must have one class name a line.") from error
    if not classes:
        raise UserError(f"{path} lists no class; it must have one class name a line.")
    return classes


def number(text: str, path: Path, line: int, column: str) -> float:
    """A finite number in an annotation file.

    Raises:
        UserError: it is not a number, or is infinite or nan; the message names file, line and column.
    """
    try:
        return finite(text)
    except ValueError:
        raise UserError(f"{path}:{line}: {column} is {text!r:.200}, not a number.") from None


def finite(value: Any) -> float:
    """A value as a finite number.

    Raises:
        ValueError: it is not a number, or is infinite or nan.
        TypeError: it is neither a number nor a text.
    """
    try:
        number = float(value)
    except OverflowError:
        number = math.inf
    if not math.isfinite(number):
        raise ValueError(f"{value!r:.40} is not a finite number")
    return number
