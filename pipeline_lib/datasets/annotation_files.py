"""Locate and parse annotation files, and look up the importer of a format."""

import codecs
import csv
import itertools
import math
import mimetypes
import pkgutil
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TextIO, TypeVar

from pipeline_lib.artifacts.checksums import digest, file_digest
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.schema import TEST, UNLABELED, Listing
from pipeline_lib.datasets.split import assign_folds, fold_subsets
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.content import printable

Parsed = TypeVar("Parsed")

# Order matters: the UTF-32 LE mark starts with the UTF-16 LE mark.
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


@contextmanager
def _open_text(path: Path, newline: str | None = None) -> Iterator[TextIO]:
    """Open a text file in UTF-8, or in UTF-16/32 with a byte order mark."""
    with path.open("rb") as binary:
        start = binary.read(4)
    encoding = next((name for mark, name in _MARKS.items() if start.startswith(mark)), "utf-8-sig")
    try:
        with path.open(encoding=encoding, newline=newline) as file:
            yield file
    except UnicodeDecodeError as error:
        if (mimetypes.guess_type(path.name)[0] or "").startswith("video/"):
            raise UserError(f"{path} is a video. Pass a table of labels, or a folder of class folders.") from error
        raise UserError(f"{path} is not UTF-8 text. In Excel, save it with the file type “CSV UTF-8”.") from error


def composed(text: str) -> str:
    """Normalize text to Unicode NFC. macOS stores file names decomposed."""
    return text if text.isascii() else unicodedata.normalize("NFC", text)


def read_text(path: Path) -> str:
    r"""Read a text file as NFC with ``\n`` line endings."""
    with _open_text(path) as file:
        return composed(file.read())


def csv_lines(path: Path) -> Iterator[str]:
    """Yield the lines of a text file as NFC, with the line endings untranslated as :mod:`csv` requires."""
    with _open_text(path, newline="") as file:
        yield from map(composed, file)


def read_lines(path: Path) -> list[str]:
    """Return the stripped, non-empty lines of a text file as NFC."""
    return [line.strip() for line in read_text(path).splitlines() if line.strip()]


DOCUMENT = "docs/manifests.md"
WHOLE_NUMBER = r"\d{1,18}(?!\d)"
"""Regex for a non-negative integer. Length-limited because ``int`` rejects strings with thousands of digits."""
CLASS_LIST = "labels"
"""Key in ``annotations`` of the optional class list."""
SUBSET_NAMES = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validate", "validation"), "validation"),
}
"""Maps the subset names of published annotations to their canonical names."""
SUBSET_ALIASES = {
    **SUBSET_NAMES,
    **dict.fromkeys(("eval", "evaluation", "dev"), "validation"),
    **dict.fromkeys((TEST, "testing"), TEST),
    UNLABELED: UNLABELED,
    "": "",
}
"""Maps the subset names accepted in your own keys, columns and directories to their canonical names."""
_MAX_SHOWN = 10


def subsets_in_name(path: Path) -> set[str]:
    """Return the subsets that the name of a list mentions, as ``k400_val_videos.txt`` and ``trainlist01.txt`` do."""
    words = re.findall(r"([a-z]+?)(?:list|set)?(?![a-z])", path.stem.lower())
    return {SUBSET_ALIASES[word] for word in words if word in SUBSET_ALIASES}


def as_annotations(tables: Sequence[Path]) -> dict[str, str]:
    """Return the ``annotations`` of a dataset for one table, or for one per subset, whose names must say which."""
    if len(tables) == 1:
        return {"train": str(tables[0])}

    annotations: dict[str, str] = {}
    for table in tables:
        subsets = subsets_in_name(table)
        if len(subsets) != 1 or subsets & annotations.keys() or table.parent != tables[0].parent or table.is_dir():
            raise UserError(
                f"{table} cannot be combined with the other labels. Pass one list per subset, all in one folder and "
                "with train, val or test in their names, or a single table with a column `subset` (docs/labels.md)."
            )
        annotations[subsets.pop()] = str(table)
    return dict(sorted(annotations.items()))


def raise_bad_rows(problems: Sequence[str]) -> None:
    """Raise one ``UserError`` with the first messages about a file's rows and their count, if any."""
    # A problem of the whole file comes up in every row.
    distinct = list(dict.fromkeys(problems))
    if len(distinct) > 1:
        raise UserError(f"{len(distinct)} rows cannot be used:\n  - " + first_few(distinct, _MAX_SHOWN, "\n  - "))
    if distinct:
        raise UserError(distinct[0])


def match_lines(path: Path, pattern: str | re.Pattern[str], expected: str) -> list[tuple[int, re.Match[str]]]:
    """Match each non-empty line of a text file, and return the matches with their 1-based line numbers.

    Args:
        path: The file.
        pattern: Must match a whole line, without its surrounding whitespace.
        expected: The format in words, for the error message.

    Raises:
        UserError: Once, for all lines that do not match.
    """
    matches = []
    problems = []
    for line, text in enumerate(map(str.strip, read_text(path).splitlines()), 1):
        match = re.fullmatch(pattern, text)
        if match:
            matches.append((line, match))
        elif text:
            problems.append(f"{path}:{line}: {text!r:.200} is not {expected}; see {DOCUMENT}.")
    raise_bad_rows(problems)
    return matches


class CsvRow(dict[str, str]):
    """The cells of a row by column, and where it stands. Windows backslashes in ``path`` become slashes."""

    def __init__(self, cells: Mapping[str, str], file: Path, line: int) -> None:
        super().__init__(cells)
        self.file = file
        self.line = line
        if "/" not in self.get("path", "/"):
            self["path"] = self["path"].replace("\\", "/")

    @property
    def origin(self) -> str:
        """The file and the line, for error messages."""
        return f"{self.file}:{self.line}"

    def error(self, problem: str) -> UserError:
        """Return the error for a problem of this row."""
        return UserError(f"{self.origin}: {problem}")

    def number(self, column: str) -> float:
        """Parse a cell as a finite number. Raise ``UserError`` if it is none."""
        text = self.get(column, "")
        try:
            return finite(text)
        except ValueError:
            raise self.error(f"{column} is {text!r:.200}, not a number.") from None


_NUMBERED_LINE = re.compile(
    rf"(?P<path>\S.*?\.(?:[A-Za-z]\w{{1,3}}|3gp))(?: +-1|(?P<labels>(?: +{WHOLE_NUMBER})+|[,\t] *{WHOLE_NUMBER}))"
)


def is_numbered_list(path: Path) -> bool:
    """Return whether a file is a video list of PySlowFast or MMAction2, with lines such as ``golf/a.mp4 3``."""
    try:
        first = next(filter(None, map(str.strip, csv_lines(path))), "")
    except (OSError, UserError):
        return False
    return first == "path label" or bool(_NUMBERED_LINE.fullmatch(first[:5000]))


def _numbered_cells(path: Path) -> Iterator[tuple[int, list[str]]]:
    """Present a numbered list as a table with the columns ``path`` and ``label``. The class -1 means unlabeled."""
    yield 0, ["path", "label"]
    for line, match in match_lines(path, f"path label|{_NUMBERED_LINE.pattern}", "a path and a class number"):
        if match["path"]:
            numbers = map(int, re.findall(r"\d+", match["labels"] or ""))
            yield line, [match["path"], "|".join(map(str, numbers))]


def read_cells(path: Path) -> Iterator[tuple[int, list[str]]]:
    """Yield ``(line number, stripped cells)`` for each row, split at commas, semicolons or tabs."""
    if is_numbered_list(path):
        yield from _numbered_cells(path)
        return
    try:
        lines = csv_lines(path)
        first = next(lines, "")
        # Spreadsheets use semicolons in many locales.
        delimiter = max(",;\t", key=first.count)
        reader = csv.reader(itertools.chain([first], lines), delimiter=delimiter, skipinitialspace=True)
        for cells in reader:
            yield reader.line_num, list(map(str.strip, cells))
    except (csv.Error, OSError) as error:
        raise UserError(f"{path} is not a readable CSV ({error}); {DOCUMENT} shows the format.") from error


def read_header(path: Path) -> list[str]:
    """Return the names of a CSV's columns, in their original case."""
    _, header = next(read_cells(path))
    return header


def csv_rows(path: Path, columns: Sequence[str] = (), problems: list[str] | None = None) -> Iterator[CsvRow]:
    """Yield the non-empty rows of a CSV, with lowercase column names.

    Args:
        path: The file.
        columns: Required columns.
        problems: A list to which the caller may add its own messages about rows while it iterates.

    Raises:
        UserError: If a column is missing or, after the last row, for ``problems`` and all rows with too many cells.
    """
    problems = [] if problems is None else problems
    header = [name.lower() for name in read_header(path)]
    missing = [column for column in columns if column not in header]
    if missing:
        raise UserError(
            f"{path}: column(s) {', '.join(missing)} are missing; found {', '.join(header) or 'no header'}. "
            f"{DOCUMENT} shows the format."
        )

    empty_row = dict.fromkeys(header, "")
    for line, cells in itertools.islice(read_cells(path), 1, None):
        if any(cells[len(header) :]):
            problems.append(
                f"{path}:{line}: more cells than columns, from {cells[len(header)]!r:.200} on. A name with the "
                "delimiter in it needs quotation marks around it."
            )
        # Spreadsheets often export trailing empty rows.
        elif any(cells):
            yield CsvRow(empty_row | dict(zip(header, cells, strict=False)), path, line)
    raise_bad_rows(problems)


def parse_rows(path: Path, columns: Sequence[str], parse: Callable[[CsvRow], Parsed]) -> list[Parsed]:
    """Parse each non-empty row of a CSV.

    Args:
        path: The file.
        columns: Required columns, in lowercase.
        parse: Converts a row, or raises ``UserError``.

    Raises:
        UserError: Once, for all rows that fail.
    """
    parsed = []
    problems: list[str] = []
    for row in csv_rows(path, columns, problems):
        try:
            parsed.append(parse(row))
        except UserError as error:
            problems.append(str(error))
    return parsed


def named_sources(paths: Sequence[Path]) -> dict[str, Path]:
    """Assign each annotation file a unique, machine-independent name for the manifest's provenance.

    The name is the file name, prefixed with the parent directory and then numbered if needed to disambiguate.
    """
    distinct = list(dict.fromkeys(paths))
    name_counts = Counter(path.name for path in distinct)
    sources: dict[str, Path] = {}
    for path in distinct:
        stem = name = path.name if name_counts[path.name] == 1 else f"{path.parent.name}/{path.name}"
        number = 1
        while name in sources:
            number += 1
            name = f"{stem} ({number})"
        sources[name] = path
    return sources


def listed_inputs(listing: Listing) -> dict[str, str]:
    """Return the SHA-256 of each annotation file by name or, if there is none, a digest of the listed ``videos``."""
    if listing.sources:
        return {name: file_digest(path) for name, path in listing.sources.items()}
    rows = [[printable(video.id), list(map(printable, video.labels)), video.subsets] for video in listing.videos]
    return {"videos": digest(rows)}


def annotation(dataset: DatasetConfig, key: str) -> Path:
    """Return the path in ``annotations[key]``. Its existence is checked earlier by ``check_data``."""
    path = dataset.annotations[key]
    if path is None:
        raise UserError(f"annotations.{key} is not set; {DOCUMENT} says what it must name.")
    return as_path(path)


def annotation_paths(dataset: DatasetConfig) -> dict[str, Path]:
    """Return the annotation files that list videos, keyed as in ``annotations``."""
    return {key: as_path(value) for key, value in dataset.annotations.items() if value and key != CLASS_LIST}


def all_sources(dataset: DatasetConfig) -> dict[str, Path]:
    """Return all files in ``annotations``, keyed by their provenance names."""
    return named_sources([as_path(value) for value in dataset.annotations.values() if value])


def finite(value: Any) -> float:
    """Convert ``value`` to a float, raising ``ValueError`` if it is infinite or NaN."""
    # As text, an integer that is too large becomes infinite instead of raising OverflowError.
    number = float(str(value))
    if not math.isfinite(number):
        raise ValueError(f"{value!r:.40} is not a finite number")
    return number


def read_listing(dataset: DatasetConfig) -> Listing:
    """Read a dataset's annotations with the importer for its ``format``.

    Raises:
        UserError: If the annotations are malformed.
    """
    format = dataset.format_entry
    read = pkgutil.resolve_name(format.importer or "")
    try:
        listing: Listing = read(dataset)
    except (OSError, UnicodeDecodeError, csv.Error) as error:
        files = ", ".join(str(path) for path in dataset.annotations.values() if path)
        raise UserError(
            f"{files or ', '.join(dataset.videos)} cannot be read as {dataset.format} ({error}); {DOCUMENT} shows the "
            "format."
        ) from error
    return _with_subsets(listing, dataset) if format.is_custom else listing


def _with_subsets(listing: Listing, dataset: DatasetConfig) -> Listing:
    """Split the videos without a subset, and the training videos if only a test set is held out."""
    videos = listing.videos
    given_subsets = {video.subsets for video in videos}
    names = set(itertools.chain.from_iterable(given_subsets))
    for first, second in itertools.combinations(range(dataset.num_splits), 2):
        are_equal = all(subsets[first] == subsets[second] for subsets in given_subsets if subsets)
        if are_equal and names & {"validation", TEST}:
            raise UserError(
                f"the splits {first + 1} and {second + 1} hold out the same videos. Set `num_splits` to the number of "
                "splits that the dataset itself defines, usually 1. To cross-validate, list all videos without subsets."
            )

    if TEST in names and "validation" not in names:
        if any({"train", TEST} <= set(subsets) for subsets in given_subsets):
            # Test sets that another split trains on are the folds of a cross-validation.
            renamed = {}
            for old in given_subsets:
                renamed[old] = tuple("validation" if name == TEST else name for name in old)
        else:
            renamed = {old: () if set(old) == {"train"} else old for old in given_subsets}
        videos = [video._replace(subsets=renamed[video.subsets]) for video in videos]

    drawn = [video for video in videos if not video.subsets]
    folds = assign_folds(drawn, dataset.num_splits, dataset.validation_fraction)
    listing.drawn = set(folds)
    listing.videos = [
        video if video.subsets else video._replace(subsets=fold_subsets(folds[video.id], dataset.num_splits))
        for video in videos
    ]
    return listing
