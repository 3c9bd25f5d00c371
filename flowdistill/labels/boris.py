"""Read the events of BORIS (Friard and Gamba, 2016): its projects, and its aggregated and tabular exports."""

import csv
import gzip
import itertools
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from flowdistill.temporal.events import Row, Span
from pipeline_lib.datasets.annotation_files import CsvRow, csv_lines, parse_rows, read_header
from pipeline_lib.datasets.label_tables import SPLIT_ROLES, select_columns
from pipeline_lib.datasets.reserved_labels import ANNOTATED
from pipeline_lib.datasets.schema import UNLABELED, LabelNotes
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json

_OFFSET = "time offset (s)"
# Exports name the files and the kind of a row differently from version to version.
_FILE_COLUMNS = ("source", "media file", "media file path")
_KIND_COLUMNS = ("behavior type", "status")


class _Behavior(NamedTuple):
    """What BORIS records about an event besides its time. ``modifier`` holds all modifiers, with ``|`` between."""

    behavior: str
    subject: str
    modifier: str

    def parts(self) -> dict[str, str]:
        """Return the fields with BORIS's placeholders replaced by empty strings."""
        modifiers = [text.strip() for text in re.split(r"[|,]", self.modifier)]
        modifier = "_".join(text for text in modifiers if text not in ("", "None", "NA"))
        subject = "" if self.subject == "No focal subject" else self.subject
        return {"behavior": self.behavior, "subject": subject, "modifier": modifier}


def _label_parts(mapping: Mapping[str, str]) -> list[str]:
    """Return the fields of ``_Behavior`` that make up a class, as in ``--columns label=behavior+modifier``."""
    parts = [part.strip().removesuffix("s") for part in mapping.get("label", "behavior").lower().split("+")]
    if not set(parts) <= set(_Behavior._fields):
        raise UserError("--columns: in BORIS, the label is behavior, modifier or subject, or several joined with +.")
    return parts


def _variable_columns(
    path: Path, names: Sequence[str], mapping: Mapping[str, str], notes: LabelNotes
) -> dict[str, str]:
    """Return the independent variable that gives the group, the subset and the region, if there is one."""
    # Subjects name the regions and the groups by default.
    variables = {role: name for role, name in mapping.items() if role != "label"}
    for role in ("region", "group", "subject"):
        if variables.get(role, "").lower() == "subject" and (role == "region" or "subject" not in names):
            del variables[role]
    roles = ("rater", "region", "subject", *SPLIT_ROLES)
    return select_columns(path, dict.fromkeys(names), roles, variables, notes)


@dataclass
class _Observation:
    """The events of files that are played one after the other.

    Attributes:
        lengths: The duration in seconds of each file when it was coded. That of the last file may be missing.
        offset: The seconds that BORIS has added to every event.
        variables: The value of each role, such as the group, that an independent variable gives.
        interval: The annotated part, without the offset.
        total_seconds: The duration of all files, if that is the only way to tell that there is just one.
        started: The start of each event that has not stopped yet, by its behavior, subject and modifiers.
    """

    origin: str
    name: str
    files: list[str]
    lengths: list[float]
    offset: float
    variables: dict[str, str]
    interval: Span = Span(0.0, math.inf)  # noqa: RUF009
    total_seconds: float | None = None
    events: list[tuple[_Behavior, Span]] = field(default_factory=list)
    started: dict[_Behavior, float] = field(default_factory=dict)

    def toggle(self, key: _Behavior, time: float) -> None:
        """Start or stop a behavior."""
        if key in self.started:
            self.events.append((key, Span(self.started.pop(key), time)))
        else:
            self.started[key] = time

    def rows(self, group: str, label_parts: Sequence[str], uses_subjects: bool) -> Iterator[Row]:
        """Divide the interval and the events among the files."""
        starts = [0.0, *itertools.accumulate(self.lengths[: len(self.files) - 1]), math.inf]
        lengths = [*self.lengths, None][: len(self.files)]
        for file, length, (start, end) in zip(self.files, lengths, itertools.pairwise(starts), strict=True):
            row = Row(self.origin, file, group=group, subset=self.variables.get("subset", ""), annotation=self.name)
            row = row._replace(
                rater=self.variables.get("rater", ""),
                is_foreign=True,
                file_seconds=self.total_seconds or length,
                subject=self.variables.get("subject", ""),
                region=self.variables.get("region", ""),
            )

            if not self.events:
                yield row._replace(subset=UNLABELED)
            elif self.interval.start >= end or self.interval.end <= start:
                yield row._replace(label=ANNOTATED)
            else:
                span = Span(max(0.0, self.interval.start - start), self.interval.end - start)
                yield row._replace(label=ANNOTATED, span=span)

            for behavior, event in self.events:
                # An event before the first file stays negative, so that it is reported.
                first = max(event.start - self.offset, start or -math.inf)
                last = min(event.end - self.offset, end)
                if first < last or (event.start == event.end and first == last < end):
                    parts = behavior.parts()
                    label = "_".join(parts[name] for name in label_parts if parts[name]) or behavior.behavior
                    span = Span(round(first - start, 6), round(last - start, 6))
                    subject = parts["subject"] if uses_subjects and "subject" not in label_parts else ""
                    yield row._replace(label=label, span=span, subject=row.subject or subject)


def _rows(observations: Sequence[_Observation], mapping: Mapping[str, str], notes: LabelNotes) -> Iterator[Row]:
    """List the rows of all observations. The files of a playlist share a session."""
    label_parts = _label_parts(mapping)
    links: dict[str, str] = {}
    for observation in observations:
        if len(observation.files) > 1:
            linked = {links.get(file) for file in observation.files}
            others = [file for file, name in links.items() if name in linked]
            links |= dict.fromkeys([*observation.files, *others], observation.name)
    for observation in observations:
        for key, time in observation.started.items():
            raise UserError(
                f"{observation.origin}: {key.behavior} starts at {time:g} s and never stops. Fix it in BORIS."
            )

        for behavior, _ in observation.events:
            modifier = behavior.parts()["modifier"]
            if modifier and "modifier" not in label_parts:
                notes.warn(
                    "Modifiers are merged: {}. To make them classes, pass --columns label=behavior+modifier.",
                    f"{modifier} of {behavior.behavior}",
                )

        # A video that nobody has coded yet can be coded in `review`.
        if observation.events or observation.files:
            group = observation.variables.get("group", "")
            for row in observation.rows(group, label_parts, uses_subjects=mapping.get("subject") != ""):
                yield row._replace(session=links.get(observation.files[0], ""))
        else:
            notes.warn("Observations without a video are left out: {}.", observation.name)


def read_project(path: Path, mapping: Mapping[str, str], notes: LabelNotes) -> Iterator[Row]:
    """Read the events of a BORIS project.

    Args:
        path: The project, which may be gzipped.
        mapping: The independent variable for each role, from ``--columns``.
        notes: Receives the format and the warnings.

    Raises:
        UserError: If a state event never stops, or the first player has an offset.
    """
    notes.format = "BORIS project"
    content = path.read_bytes()
    project: Any = parse_json(gzip.decompress(content) if path.suffix == ".gz" else content)
    behaviors = project["behaviors_conf"].values()
    points = {behavior["code"] for behavior in behaviors if not behavior["type"].startswith("State")}
    codes = {behavior["code"] for behavior in behaviors}

    names: list[str] = []
    for entry in project["observations"].values():
        names += map(str.lower, entry.get("independent_variables", ()))
    columns = _variable_columns(path, names, mapping, notes)

    observations = []
    for name, entry in project["observations"].items():
        origin = f"{path}: observation {name!r}"
        files = entry["file"]["1"] if entry["type"] == "MEDIA" else []
        lengths = [float(entry["media_info"]["length"][file]) for file in files[:-1]]
        last_length = entry.get("media_info", {}).get("length", {}).get(files[-1]) if files else None
        lengths += [float(last_length)] if last_length else []
        values = {key.lower(): str(value).strip() for key, value in entry.get("independent_variables", {}).items()}
        variables = {role: values.get(column, "") for role, column in columns.items()}
        observation = _Observation(origin, name, files, lengths, float(entry.get("time offset", 0)), variables)
        observations.append(observation)
        if not files:
            continue

        if entry.get("media_info", {}).get("offset", {}).get("1"):
            raise UserError(f"{origin}: player 1 has an offset, which is not supported.")
        start, end = entry.get("observation time interval") or (0, 0)
        # An end of 0 means no limit.
        observation.interval = Span(float(start), float(end) or math.inf)

        for time, subject, label, modifiers, *_ in sorted(entry["events"], key=lambda event: float(event[0])):
            behavior = _Behavior(label, subject, modifiers)
            if label in points:
                observation.events.append((behavior, Span(float(time), float(time))))
            elif label in codes:
                observation.toggle(behavior, float(time))
            else:
                notes.warn("Behaviors that are not in the ethogram are left out: {}.", label)

    # Another coder's project may have behaviors that nobody was looking for in this one.
    ethogram = frozenset(codes) if _label_parts(mapping) == ["behavior"] else None
    return (row._replace(ethogram=ethogram) for row in _rows(observations, mapping, notes))


def is_hand_coded_project(path: Path) -> bool:
    """Return whether a file is a BORIS project, other than one that ``flowdistill predict`` has written."""
    return path.suffix.lower() == ".boris" and not re.search(rb'"project_name":\s*"flowdistill"', path.read_bytes())


def is_export(path: Path) -> bool:
    """Return whether a table was exported by BORIS."""
    header = [name.lower() for name in read_header(path)]
    return "observation id" in header and "label" not in header


def _preamble(path: Path) -> tuple[dict[str, str], int]:
    """Return the settings above the header of a tabular export of version 7, and the number of their lines."""
    if len(list(filter(None, read_header(path)))) > 2:
        return {}, 0
    settings: dict[str, str] = {}
    reader = csv.reader(csv_lines(path), delimiter="\t" if "\t" in next(csv_lines(path)) else ",")
    for cells in reader:
        if "Behavior" in cells:
            return settings, reader.line_num - 1
        if len(cells) > 1 and cells[0] and cells[1]:
            settings[cells[0].lower()] = cells[1]
    return {}, 0


def read_export(path: Path, mapping: Mapping[str, str], notes: LabelNotes) -> Iterator[Row]:
    """Read an aggregated export, with one row per event, or a tabular one, with a row for each start and stop.

    Args:
        path: The exported table.
        mapping: The column for each role, from ``--columns``.
        notes: Receives the format, the columns and the warnings.

    Raises:
        UserError: If a required column is missing, or a start or stop is unpaired.
    """
    notes.format = "BORIS export"
    settings, num_skipped = _preamble(path)
    header = [*settings, *map(str.lower, read_header(path, num_skipped))]
    file_column = next((name for name in _FILE_COLUMNS if name in header), "")
    kind_column = next((name for name in _KIND_COLUMNS if name in header), "")
    times = ("start (s)", "stop (s)") if "start (s)" in header else ("time",)
    needed = {"behavior", file_column, kind_column, *times}
    if not needed <= set(header):
        raise UserError(f"{path}: this kind of BORIS export is not supported. Use the .boris project instead.")

    columns = _variable_columns(path, [name for name in header if name != "subject"], mapping, notes)
    notes.columns |= {
        name: name for name in header if name in (*needed, "subject", "observation id", "media duration (s)", _OFFSET)
    }
    if _OFFSET not in header:
        notes.warn(
            "This export does not record the time offset, which BORIS adds to every event. It is taken as 0. If an "
            "observation has one, its labels are shifted: give the .boris project instead."
        )
    observations: dict[tuple[str, ...], _Observation] = {}

    def parse(row: CsvRow) -> None:
        cells = CsvRow(settings | row, path, row.line)
        name = cells["observation id"]
        variables = {role: cells[column] for role, column in columns.items()}
        key = (name, cells[file_column], *variables.values())
        if key not in observations:
            # Since version 8: `player #1:a.mp4;b.mp4|player #2:c.mp4`, with the durations `10.0;20.0|30.0`.
            playlist = cells[file_column].partition("|")[0].removeprefix("player #1:")
            files = [file.strip() for file in playlist.split(";")]
            durations = cells.get("media duration (s)", "").partition("|")[0].split(";")
            if len(durations) < len(files):
                raise UserError(f"{path}: {name} plays several files of unknown duration. Give the .boris project.")
            lengths = [cells.number("media duration (s)", text) for text in durations[: len(files) - 1]]
            with suppress(ValueError):
                lengths.append(float(durations[len(files) - 1]))
            offset = cells.number(_OFFSET) if cells.get(_OFFSET) else 0.0
            observations[key] = _Observation(f"{path}: observation {name!r}", name, files, lengths, offset, variables)
            if cells.get("total length"):
                observations[key].total_seconds = cells.number("total length")

        observation = observations[key]
        label = cells["behavior"]
        if cells[file_column] in ("", "NA", "LIVE"):
            return

        modifiers = [text for column, text in cells.items() if column.startswith("modifier")]
        behavior = _Behavior(label, cells.get("subject", ""), "|".join(modifiers))
        if cells[kind_column] == "POINT":
            time = cells.number(times[0])
            observation.events.append((behavior, Span(time, time)))
        elif len(times) == 2:
            observation.events.append((behavior, Span(cells.number("start (s)"), cells.number("stop (s)"))))
        else:
            if (cells[kind_column] == "STOP") != (behavior in observation.started):
                raise row.error(f"the {cells[kind_column]} of {label} is unpaired. Fix it in BORIS.")
            observation.toggle(behavior, cells.number("time"))

    parse_rows(path, (), parse, num_skipped)
    return _rows(list(observations.values()), mapping, notes)
