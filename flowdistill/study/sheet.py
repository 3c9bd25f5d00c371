"""Read and write the study sheet, a CSV with one row per observation (docs/sheet.md).

``read_sheet`` and ``write_sheet`` handle the cells as text. ``sheet_entries`` turns the rows into observations.
"""

import csv
import io
import itertools
import logging
import math
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import cached_property
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import NamedTuple

from flowdistill.frames.durations import measure
from flowdistill.labels.file_order import natural_order, order_doubt
from flowdistill.labels.paths import IN_PLACE, Relocation, VideoIndex, ends_alike, shared_tail, unconfirmed_match
from flowdistill.temporal.observation import Observation, whole_videos
from flowdistill.temporal.regions import ALL_VIDEOS, Region, Regions, regions_for
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.datasets.annotation_files import (
    CsvRow,
    composed,
    csv_lines,
    csv_rows,
    raise_bad_rows,
    read_header,
)
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES, FileIndex, is_hidden, split_suffix
from pipeline_lib.datasets.table_paths import is_from_elsewhere, path_tails
from pipeline_lib.datasets.times import parse_time, time_role
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.probe import Probe

logger = logging.getLogger(__name__)

DEFAULT_COLUMNS = ("file", "region", "subject", "start", "end")
NOT_IN_SHEET = "Some videos have no row in the sheet, so they are scored from their first frame to their last: {}."

_SPELLINGS = {
    "file": ("file", "files", "path", "video", "filename", "file_name", "video_file"),
    "observation": ("observation", "observation_id"),
    "region": ("region",),
    "subject": ("subject", "subject_id"),
    "start": ("start", "start_s", "start_sec", "start_seconds", "trial_start", "trial_start_s"),
    "end": ("end", "end_s", "end_sec", "end_seconds", "trial_end", "trial_end_s", "stop", "stop_s"),
}
# The tables of results use these names, so a column of the sheet would overwrite a result.
_RESERVED = re.compile(r"label|score|bouts|frame|second|unfamiliar|missing|onset|offset|bin_(start|end)|.*_seconds")
# The words around the name of a time, as in `trial_start` or `start_time_local`.
_TIME_QUALIFIERS = re.compile(r"trial|session|test|video|(?<=time)_.*|(?<=frame)_.*")


def _normalized(column: str) -> str:
    return re.sub(r"\W+", "_", column.lower()).strip("_")


def column_role(column: str) -> str:
    """Return the meaning of a column, or an empty string if it is one of the user's own."""
    return next((role for role, names in _SPELLINGS.items() if _normalized(column) in names), "")


@dataclass
class Sheet:
    """The cells of a study sheet, exactly as the user wrote them.

    Attributes:
        path: The CSV file. Video paths are relative to its folder.
        columns: The header.
        rows: The cells of each row, by column name.
        lines: The line number of each row, if the sheet was read from a file.
        relocation: Where to look for paths that do not exist.
    """

    path: Path
    columns: list[str]
    rows: list[dict[str, str]]
    lines: list[int] = field(default_factory=list, compare=False)
    relocation: Relocation = field(default=IN_PLACE, compare=False)

    @property
    def own_columns(self) -> list[str]:
        """The columns that are only copied to the results, such as the treatment."""
        return [column for column in self.columns if not column_role(column)]


class Entry(NamedTuple):
    """An observation as a row of the sheet describes it.

    Attributes:
        observation: The observation.
        origin: The file and line of the row, for messages.
        aliases: The names by which label files can refer to all of its files together.
    """

    observation: Observation
    origin: str
    aliases: tuple[str, ...] = ()

    def measure(self, probes: Sequence[Probe] | None = None) -> tuple["Entry", float]:
        """Call ``durations.measure`` on the observation, and add the line to any error."""
        try:
            observation, total = measure(self.observation, probes)
        except UserError as error:
            raise UserError(f"{self.origin}: {error}") from None
        return self._replace(observation=observation), total


def _check_columns(path: Path, columns: Sequence[str]) -> None:
    meanings = [column_role(column) or column.lower() for column in columns]
    if "file" not in meanings:
        raise UserError(f"{path}:1: the sheet needs a column `file`, but has {', '.join(columns) or 'no header'}.")

    for column, meaning in zip(columns, meanings, strict=True):
        if meanings.count(meaning) > 1:
            raise UserError(f"{path}:1: more than one column gives the {meaning}. Rename or delete `{column}`.")
        if column_role(column):
            continue
        if _RESERVED.fullmatch(meaning):
            raise UserError(f"{path}:1: the results have their own column `{meaning}`. Rename yours.")
        role = time_role(_TIME_QUALIFIERS.sub("", _normalized(column)))
        if role in ("start", "end") and role not in meanings:
            raise UserError(
                f"{path}:1: if `{column}` is the {role} of the trial, convert it to seconds of the video and call it "
                f"`{role}`. Otherwise, add an empty column `{role}`."
            )


def read_sheet(path: Path) -> Sheet:
    """Read the cells of a sheet. A file that does not exist yet gives an empty sheet.

    Raises:
        UserError: If the file is not a CSV, or if its header is unusable.
    """
    if not path.exists():
        return Sheet(path, list(DEFAULT_COLUMNS), [])

    # pandas and R write their row numbers in a column without a name.
    sheet = Sheet(path, list(filter(None, read_header(path))), [])
    _check_columns(path, sheet.columns)
    for row in csv_rows(path):
        sheet.rows.append({column: row[column.lower()] for column in sheet.columns})
        sheet.lines.append(row.line)
    return sheet


def write_sheet(sheet: Sheet) -> None:
    """Atomically write a sheet as a CSV, with the delimiter of its file."""
    header = next(csv_lines(sheet.path), "") if sheet.path.exists() else ""
    buffer = io.StringIO()
    writer = csv.DictWriter(buffer, sheet.columns, delimiter=max(",;\t", key=header.count), lineterminator="\n")
    writer.writeheader()
    writer.writerows(sheet.rows)

    # Excel recognizes UTF-8 only by its byte order mark.
    text = buffer.getvalue()
    write_bytes(sheet.path, text.encode("utf-8" if text.isascii() else "utf-8-sig"))


def real_path(file: str) -> str:
    """Return the canonical path of a file, with symbolic links resolved and Unicode normalized."""
    return file if is_remote(file) else composed(Path(file).resolve().as_posix())


class _VideoFinder:
    """Resolves the cells of the column ``file``: relative to the sheet, or else by the end of a video's path."""

    def __init__(self, folder: Path, videos: Iterable[str], relocation: Relocation = IN_PLACE, root: str = "") -> None:
        self._new_folder = relocation.folder
        self._moved = relocation.moved
        self._former_paths = _parsed_paths(relocation.moved)
        self._root = root
        self._folder = folder
        self._known = {real_path(video): video for video in videos}
        self._known_paths = _parsed_paths(self._known.values())

    @cached_property
    def _nearby_paths(self) -> dict[str, PurePosixPath]:
        return _parsed_paths(FileIndex([_absolute(self._folder)]).files())

    def _on_disk(self, name: str) -> list[str]:
        path = as_path(name) if is_remote(name) else self._folder / name
        if path.is_file():
            return [_absolute(path)]
        folder, pattern = (path, "*") if path.is_dir() else (path.parent, path.name)
        files = []
        for child in folder.iterdir() if folder.is_dir() else ():
            is_video = child.suffix.lower() in VIDEO_SUFFIXES and not is_hidden(child.name)
            if is_video and _matches(composed(child.name), pattern):
                files.append(_absolute(child))
        return files

    def _among_known(self, name: str) -> list[str]:
        """Find known videos. A folder or pattern matches all of its files, because event times depend on them all."""
        files = _ending_in(name, self._known_paths)
        folders = {as_path(file).parent for file in files}
        if len(folders) != 1 or PurePosixPath(name).name in (Path(files[0]).name, Path(files[0]).stem):
            return files
        return _ending_in(name, _parsed_paths(self._on_disk(_absolute(folders.pop())))) or files

    def _in_new_folder(self, name: str) -> list[str]:
        """Look a path up in the folder that was given with ``--videos``, dropping leading folders as needed."""
        for tail in path_tails(name) if self._new_folder else ():
            files = self._on_disk(f"{self._new_folder}/{tail}")
            if files:
                return files
        return []

    def _with_former_paths(self, name: str) -> list[str]:
        """Find files on disk, and moved ones under their former paths, which keeps consecutive files in order."""
        files = self._on_disk(name)
        former = _ending_in(name, self._former_paths)
        if files:
            folder = files[0].rpartition("/")[0]
            former = [path for path in former if path.rpartition("/")[0] == folder]
        # A file that has moved twice has two former paths, of which the older one comes first.
        by_file = {self._moved[path]: path for path in reversed(former)}
        return [file for file in files if file not in by_file] + list(by_file.values())

    def _is_namesake(self, name: str, file: str) -> bool:
        """Return whether a path from another computer has the name of a run's video, but contradicts its folders."""
        if not self._root or is_remote(file) or not is_from_elsewhere(name) or not shared_tail(name, file):
            return False
        starts = [start for start in (self._root, self._folder) if not is_remote(start)]
        return not any(ends_alike(name, relative_path(file, start)) for start in starts)

    def find(self, row: CsvRow) -> list[str]:
        """Return the files that a row names, in playing order."""
        files = []
        for name in map(str.strip, row["file"].replace("\\", "/").split("|")):
            if not name:
                raise row.error("the column `file` is empty.")
            matches = self._with_former_paths(name) or self._in_new_folder(name)
            matches = matches or self._among_known(name) or _ending_in(name, self._nearby_paths)
            matches.sort(key=natural_order)
            if not matches:
                raise row.error(f"{name} matches no video. Paths are relative to the sheet's folder, {self._folder}.")
            is_ambiguous = len({Path(file).stem for file in matches}) < len(matches)
            if is_ambiguous or len({Path(file).parent for file in matches}) > 1:
                raise row.error(f"{name} is ambiguous ({first_few(matches, 3)}). Give its folder and its suffix.")
            if matches[0] != name and self._is_namesake(name, matches[0]):
                raise row.error(unconfirmed_match(name, matches[0]))
            doubt = order_doubt(matches)
            if doubt:
                names = first_few([Path(file).name for file in matches], 6, ", ")
                raise row.error(
                    f"the order of the files in {name} is uncertain, because {doubt} ({names}). List them in the "
                    "order of recording, separated by |, or in one row each with the same `observation`."
                )
            matches = [self._moved.get(file, file) for file in matches]
            files += [self._known.get(real_path(file), file) for file in matches]
        return files


def _absolute(path: str | Path) -> str:
    return str(path) if is_remote(path) else Path(os.path.normpath(Path(path).absolute())).as_posix()


def _parsed_paths(videos: Iterable[str]) -> dict[str, PurePosixPath]:
    return {video: PurePosixPath(composed(_absolute(video))) for video in videos}


def _ending_in(name: str, paths: Mapping[str, PurePosixPath]) -> list[str]:
    """Return the videos whose path, or the path of whose folder, ends in ``name``."""
    written = PureWindowsPath(name)
    parts = tuple(part for part in written.parts if part not in (written.anchor, ".."))
    # An absolute path may come from another computer, so it is matched by its longest matching suffix.
    for first in range(len(parts) if written.anchor else min(1, len(parts))):
        tail = parts[first:]
        files = []
        for video, path in paths.items():
            names_file = path.parts[-len(tail) : -1] == tail[:-1] and _matches(path.name, tail[-1])
            if names_file or path.parent.parts[-len(tail) :] == tail:
                files.append(video)
        if files:
            return files
    return []


def _matches(name: str, pattern: str) -> bool:
    """Return whether a file name matches a pattern, which may omit the suffix."""
    return pattern in (name, split_suffix(name)[0]) or fnmatchcase(name, pattern)


def _common_cells(rows: Sequence[CsvRow]) -> CsvRow:
    """Merge the rows that list the files of one observation. Each value needs to appear in only one of them."""
    sources = dict.fromkeys(rows[0], rows[0])
    for row in rows[1:]:
        for column, source in sources.items():
            if not source[column]:
                sources[column] = row
            elif column != "file" and row[column] not in ("", source[column]):
                raise row.error(
                    f"the {column} of the observation {row['observation']} is {row[column]!r} here, but "
                    f"{source[column]!r} in line {source.line}. If these are different trials, name them differently."
                )

    # It would be unclear whether such a time counts from the beginning of that row's file or of the first file.
    for column in ("start", "end"):
        if sources[column][column] and not rows[0][column]:
            raise sources[column].error(
                f"give the {column} of the trial in line {rows[0].line}, counted from the beginning of the first file."
            )
    return CsvRow({column: source[column] for column, source in sources.items()}, rows[0].file, rows[0].line)


def _regions_of_row(row: CsvRow, available: Sequence[Region]) -> Sequence[Region | None]:
    """Return the region that a row names. A row without one applies to all regions of its video."""
    names = [region.name for region in available]
    name = row["region"]
    if name and name not in names:
        known = f", only {', '.join(names)}" if names else ""
        raise row.error(
            f"{row['file']} has no region {name}{known}. Define it with --region {name}=LEFT,TOP,WIDTH,HEIGHT. If the "
            "column does not refer to a part of the frame, rename it."
        )
    return [available[names.index(name)]] if name else available or [None]


def _parse_entries(rows: Sequence[CsvRow], finder: _VideoFinder, regions: Regions, root: str) -> list[Entry]:
    """Parse the rows of one observation, which gives one entry for each of its regions."""
    files: list[str] = []
    for row in rows:
        files += finder.find(row)
        if len(set(files)) < len(files):
            raise row.error("this observation lists the same file twice.")

    row = _common_cells(rows)
    start = parse_time(row, "start") if row["start"] else 0.0
    end = parse_time(row, "end") if row["end"] else None
    if start < 0 or (end is not None and end <= start):
        raise row.error("the trial must start at 0 s or later, and end after its start.")

    written = row["file"].replace("\\", "/").partition("|")[0].strip().rstrip("/")
    # Names determine the order and the folds of recordings, so they must not depend on how the sheet spells a path.
    name = written
    if root and files[0].startswith(f"{root}/"):
        name = files[0].removeprefix(f"{root}/")
    columns = {column: cell for column, cell in row.items() if column not in _SPELLINGS}
    observation = Observation(tuple(files), None, start, end, row["subject"], columns, row["observation"] or name)
    aliases = (written, observation.name) if len(files) > 1 else ()
    chosen = _regions_of_row(row, regions_for(regions, files[0]))
    return [Entry(replace(observation, region=region), row.origin, aliases) for region in chosen]


def _contradictions(entries: Sequence[Entry]) -> list[str]:
    """Describe the entries that join a file in different ways, or that claim the same time in the same region."""
    problems = []
    first_use: dict[str, Entry] = {}
    trials = defaultdict(list)
    for entry in entries:
        observation = entry.observation
        trials[observation.files, observation.region].append(entry)
        for file in observation.files:
            earlier = first_use.setdefault(file, entry)
            if earlier.observation.files != observation.files:
                problems.append(
                    f"{entry.origin}: {Path(file).name} belongs to a different sequence of files in {earlier.origin}. "
                    "List the same files in both rows, and select each trial with `start` and `end`."
                )
                break

    for siblings in trials.values():
        for earlier, later in itertools.pairwise(sorted(siblings, key=lambda entry: entry.observation.start)):
            if later.observation.start < (earlier.observation.end or math.inf):
                problems.append(
                    f"{later.origin}: {earlier.origin} already describes this time of {later.observation.title}. "
                    "Delete one of the rows, or give them different regions or times that do not overlap."
                )
    return problems


def _with_unique_names(entries: Sequence[Entry]) -> list[Entry]:
    """Disambiguate multiple trials in one video by appending the start time to their names."""
    counts = Counter(entry.observation.title for entry in entries)
    renamed = []
    for observation, origin, aliases in entries:
        if counts[observation.title] > 1:
            observation = replace(observation, name=f"{observation.name} from {observation.start:.10g} s")
        renamed.append(Entry(observation, origin, aliases))
    return renamed


def _rows_by_observation(sheet: Sheet) -> list[list[CsvRow]]:
    """Key the cells of each row by role, and group the rows that name the same observation and region."""
    groups: dict[object, list[CsvRow]] = defaultdict(list)
    for cells, line in zip(sheet.rows, sheet.lines or itertools.count(2), strict=False):
        by_role = {column_role(column) or column: cells.get(column, "") for column in sheet.columns}
        # R writes an empty cell as NA, which must not become one subject or join unrelated files.
        empty_cells = {role: "" for role in _SPELLINGS if by_role.get(role, "NA") == "NA"}
        row = CsvRow(by_role | empty_cells, sheet.path, line)
        groups[(row["observation"], row["region"]) if row["observation"] else line].append(row)
    return list(groups.values())


def sheet_entries(
    sheet: Sheet, regions: Regions, videos: Iterable[str] = (), root: str = "", relocation: Relocation = IN_PLACE
) -> list[Entry]:
    """Turn the rows of a sheet into observations. No video is opened.

    Args:
        sheet: The cells of the sheet.
        regions: The rectangles that the column ``region`` refers to.
        videos: Known video files, which a row may name by just the end of their path.
        root: The folder of a run's videos. A video in it keeps the name that it would have without a sheet.
        relocation: Where to look for paths that do not exist.

    Raises:
        UserError: If any row matches no video or contradicts another row. The message gives the line numbers.
    """
    finder = _VideoFinder(sheet.path.absolute().parent, videos if sheet.rows else (), relocation, root)
    entries = []
    problems = []
    for rows in _rows_by_observation(sheet):
        try:
            entries += _parse_entries(rows, finder, regions, root)
        except UserError as error:
            problems.append(str(error))

    raise_bad_rows(problems + _contradictions(entries))
    return _with_unique_names(entries)


def entry_warnings(entries: Sequence[Entry]) -> list[str]:
    """Return warnings about rows of a sheet that are valid but probably not what the user meant."""
    warnings = []
    rows = Counter(origin for observation, origin, _ in entries if observation.subject)
    shared = [origin for origin, num_regions in rows.items() if num_regions > 1]
    if shared:
        warnings.append(
            f"Some rows assign one subject to all regions of a video: {first_few(shared, 3)}. If each region holds a "
            "different subject, add one row per region."
        )

    spellings = defaultdict(set)
    for observation, _, _ in entries:
        for column, cell in {"subject": observation.subject, **observation.columns}.items():
            spellings[column, re.sub(r"[\s_]", "", cell.casefold())].add(cell)
    for (column, _), cells in spellings.items():
        if len(cells) > 1:
            listed = " and ".join(map(repr, sorted(cells)))
            warnings.append(f"In the sheet's column {column}, {listed} count as different values. Check the spelling.")
    return warnings


def rows_about(sheet: Sheet, videos: Iterable[str], study: VideoIndex) -> Sheet:
    """Keep the rows of a run's sheet that describe any of the given videos.

    This lets a model score new videos when its training videos are no longer available.

    Args:
        sheet: The sheet that the run was fitted with.
        videos: The videos to score.
        study: The videos of the run. Short names refer to these, not to new videos of the same name.
    """
    finder = _VideoFinder(sheet.path.absolute().parent, study.files(), study.relocation)
    wanted = set(map(real_path, videos))
    lines: set[int] = set()
    for rows in _rows_by_observation(sheet):
        with suppress(UserError):
            if any(real_path(file) in wanted for row in rows for file in finder.find(row)):
                lines.update(row.line for row in rows)
    kept = [cells for cells, line in zip(sheet.rows, sheet.lines, strict=True) if line in lines]
    return replace(sheet, rows=kept, lines=sorted(lines), relocation=study.relocation)


def read_observations(
    sheet: str | Path | Sheet, videos: Iterable[str | Path] = (), regions: Regions | Sequence[Region] = ()
) -> list[Observation]:
    """Read the observations that a study sheet describes, and check them against their videos.

    Args:
        sheet: A CSV with the columns of docs/sheet.md.
        videos: If any video files are given, only their observations are returned. A video without a row in the
            sheet becomes an observation from its first frame to its last.
        regions: The rectangles that the column ``region`` refers to, either for all videos or by video path.

    Raises:
        UserError: If any row matches no video, has times outside its video, or contradicts another row. The message
            gives the line numbers.

    Examples:
        >>> from flowdistill import load_model, read_observations
        >>> timelines = load_model("run").timelines(read_observations("study.csv"))  # doctest: +SKIP
    """
    if not isinstance(sheet, Sheet):
        if not Path(sheet).is_file():
            raise UserError(f"The sheet {sheet} does not exist.")
        sheet = read_sheet(Path(sheet))
    regions = regions if isinstance(regions, Mapping) else {ALL_VIDEOS: regions}
    files = list(map(str, videos))
    entries = sheet_entries(sheet, regions, files, relocation=sheet.relocation)
    for warning in entry_warnings(entries):
        logger.warning(warning)

    observations = []
    problems = []
    wanted = set(files)
    for entry in entries:
        if not wanted or wanted.intersection(entry.observation.files):
            try:
                measured, _ = entry.measure()
                observations.append(measured.observation)
            except UserError as error:
                problems.append(str(error))
    raise_bad_rows(problems)

    listed = {real_path(file) for observation in observations for file in observation.files}
    unlisted = [file for file in files if real_path(file) not in listed]
    if unlisted and sheet.path.is_file():
        logger.warning(NOT_IN_SHEET.format(first_few(unlisted, 3)))
    return observations + whole_videos(unlisted, regions, dict.fromkeys(sheet.own_columns, ""))


def set_subject(
    sheet: Sheet,
    observation: Observation,
    subject: str,
    observations: Sequence[Observation],
    relocation: Relocation = IN_PLACE,
) -> None:
    """Change the subject of one observation in the result of ``complete_sheet``.

    Raises:
        UserError: If the observation shares its row with other regions.
    """
    finder = _VideoFinder(
        sheet.path.absolute().parent, (file for one in observations for file in one.files), relocation
    )
    column = next(column for column in sheet.columns if column_role(column) == "subject")
    for group in _rows_by_observation(sheet):
        first = group[0]
        start = parse_time(first, "start") if first["start"] else 0.0
        is_same_video = finder.find(first)[0] == observation.files[0] and first["region"] == observation.region_name
        if is_same_video and start == observation.start:
            for row in group:
                sheet.rows[row.line - 2][column] = subject
            return
    raise UserError(f"{observation.title} has no row of its own in the sheet. Add one under Sheet.")


def complete_sheet(path: Path, observations: Sequence[Observation], relocation: Relocation = IN_PLACE) -> Sheet:
    """Read a sheet for editing, and add the standard columns and a row for each video that it does not list yet.

    Args:
        path: The sheet, which need not exist.
        observations: All observations of the run.
        relocation: Where to look for paths that do not exist.
    """
    sheet = read_sheet(path)
    finder = _VideoFinder(path.absolute().parent, (file for one in observations for file in one.files), relocation)
    listed = set()
    spellings = {}
    for group in _rows_by_observation(sheet):
        first_file = finder.find(group[0])[0]
        listed.add((first_file, group[0]["region"]))
        spellings[first_file] = "|".join(row["file"] for row in group)

    columns = sheet.columns + [role for role in DEFAULT_COLUMNS if role not in map(column_role, sheet.columns)]
    rows = [dict.fromkeys(columns, "") | row for row in sheet.rows]
    for observation in observations:
        first_file = observation.files[0]
        if listed.isdisjoint([(first_file, ""), (first_file, observation.region_name)]):
            file = spellings.get(first_file) or first_file
            if file == first_file and not is_remote(file):
                file = relative_path(file, path.absolute().parent)
            cells = {"file": file, "region": observation.region_name, "subject": observation.subject}
            rows.append({column: cells.get(column_role(column), "") for column in columns})
    return Sheet(path, columns, rows)
