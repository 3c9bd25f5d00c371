"""Read time-stamped labels, and match them to their recordings."""

import gzip
import itertools
import json
import logging
import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from os.path import normpath
from pathlib import Path, PureWindowsPath
from typing import Any, NamedTuple

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import (
    annotation,
    number,
    parse_rows,
    raise_bad_rows,
    sniff_rows,
)
from pipeline_lib.data.datasets.custom import parse_interval, parse_subset
from pipeline_lib.data.labels.edits import edit_recordings
from pipeline_lib.data.labels.events import BACKGROUND, Event, Recording, Span, merge_spans
from pipeline_lib.data.manifest.matching import FileIndex, split_suffix
from pipeline_lib.data.manifest.probe_pool import probe_safely
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

# Annotators round the end of the last event up.
_TOLERANCE_SECONDS = 1.0
_OVERLAP_SECONDS = 0.1
_TIME_COLUMN = re.compile(r"(?<![a-z])(start|begin|onset|end|stop|offset)(time|frame|(?![a-z]))|^(from|to|duration)$")


class Row(NamedTuple):
    """An annotated event, or None for a recording without any. ``origin`` locates it for error messages.

    ``observed`` is the part of the file that was annotated, in seconds.
    """

    origin: str
    path: str
    event: Event | None
    group: str = ""
    subset: str = ""
    observed: tuple[float, float] = (0.0, math.inf)


def _read_csv(path: Path) -> Iterator[Row]:
    def parse(row: dict[str, str], line: int) -> list[Row]:
        start, end = parse_interval(row, path, line)
        labels = [label.strip() for label in row["label"].split("|") if label.strip()]
        if not row["path"] or bool(labels) == (start is None):
            raise UserError(
                f"{path}:{line}: an event needs a path, a label, a start and an end. For a recording without any "
                "event, give only its path."
            )
        subset = parse_subset(row.get("subset", row.get("split", "")), path, line, "subset")
        events = [Event(label, start or 0.0, end or 0.0) if label else None for label in labels or [""]]
        return [Row(f"{path}:{line}", row["path"], event, row.get("group", ""), subset) for event in events]

    return itertools.chain.from_iterable(parse_rows(path, ("path", "label", "start", "end"), parse))


def _boris_rows(
    origin: str,
    name: str,
    files: Sequence[str],
    lengths: Sequence[float],
    event: Event,
    interval: Sequence[float] = (0, math.inf),
) -> Iterator[Row]:
    """Divide an event among the files that an observation plays one after the other, and clip it to ``interval``."""
    starts = [0.0, *itertools.accumulate(lengths[: len(files) - 1]), math.inf]
    if not 0 <= event.start < event.end:
        raise UserError(f"{origin}: {event.label} from {event.start:g} to {event.end:g} s is empty or begins before 0.")
    for file, (start, end) in zip(files, itertools.pairwise(starts), strict=True):
        first, last = max(start, interval[0]), min(end, interval[1])
        part = Event(event.label, max(event.start, first) - start, min(event.end, last) - start)
        group, observed = name if len(files) > 1 else "", (first - start, last - start)
        yield Row(origin, file, part if part.start < part.end else None, group, observed=observed)


def _join_groups(rows: Iterable[Row]) -> list[Row]:
    """Give one group to all files that observations of several files link."""
    rows, groups = list(rows), dict[str, str]()
    for path, group in dict.fromkeys((row.path, row.group) for row in rows if row.group):
        earlier = groups.setdefault(path, group)
        groups |= {other: group for other in groups if groups[other] == earlier}
    return [row._replace(group=groups.get(row.path, "")) for row in rows]


def _warn_of_points(path: Path, labels: Iterable[str]) -> None:
    if counts := Counter(labels):
        names = ", ".join(sorted(counts))
        logger.warning(f"{path}: {counts.total()} point events ({names}) have no duration and are left out.")


def _read_boris_export(path: Path) -> Iterator[Row]:
    """Read BORIS's "Export aggregated events" in CSV or TSV."""
    points = []

    def parse(row: dict[str, str], line: int) -> list[Row]:
        if row["behavior type"] == "POINT":
            points.append(row["behavior"])
            return []
        start, end = (number(row[column], path, line, column) for column in ("start (s)", "stop (s)"))
        offset = number(row.get("time offset (s)") or "0", path, line, "time offset (s)")
        # Before version 8 the file is in `Media file`, and since then in `Source`, as `player #1:a.mp4;b.mp4|player …`.
        files = row.get("source", row.get("media file", "")).partition("|")[0].removeprefix("player #1:").split(";")
        durations = row.get("media duration (s)", "").partition("|")[0].split(";")[: len(files) - 1]
        lengths = [number(text, path, line, "media duration (s)") for text in durations]
        event = Event(row["behavior"], start - offset, end - offset)
        return list(_boris_rows(f"{path}:{line}", row["observation id"], files, lengths, event))

    rows = parse_rows(path, ("observation id", "behavior", "behavior type", "start (s)", "stop (s)"), parse)
    _warn_of_points(path, points)
    return itertools.chain.from_iterable(rows)


def _read_boris_project(path: Path) -> Iterator[Row]:
    """Read the state events of a BORIS project. Two entries with one subject and behavior are its start and end."""
    content, points = path.read_bytes(), []
    project: Any = json.loads(gzip.decompress(content) if path.suffix == ".gz" else content)
    states = {entry["code"] for entry in project["behaviors_conf"].values() if entry["type"].startswith("State")}
    for name, observation in project["observations"].items():
        origin, started = f"{path}: observation {name!r}", dict[tuple[str, ...], float]()
        if observation["type"] != "MEDIA" or not observation["events"]:
            logger.warning(f"{origin} has no video or no events, and is left out.")
            continue
        files, interval = observation["file"]["1"], observation.get("observation time interval") or (0, 0)
        # The interval is in the player's time, without the offset. An end of 0 means no limit.
        first, last, num_outside = float(interval[0]), float(interval[1]) or math.inf, 0
        if not 0 <= first < last:
            raise UserError(f"{origin}: its time interval from {first:g} to {last:g} s is empty or begins before 0.")
        lengths = [observation["media_info"]["length"][file] for file in files[:-1]]
        for time, subject, label, modifier, *_ in sorted(observation["events"], key=lambda entry: float(entry[0])):
            key, second = (subject, label, modifier), float(time) - float(observation.get("time offset", 0))
            if label not in states:
                points.append(label)
            elif key in started:
                event = Event(label, started.pop(key), second)
                num_outside += event.end <= first or event.start >= last
                yield from _boris_rows(origin, name, files, lengths, event, (first, last))
            else:
                started[key] = second
        for (_, label, _), second in started.items():
            raise UserError(f"{origin}: {label} starts at {second:g} s and never stops. Fix unpaired events in BORIS.")
        if num_outside:
            logger.warning(f"{origin}: events outside its time interval are left out ({num_outside}).")
    _warn_of_points(path, points)


def read_rows(path: Path) -> list[Row] | None:
    """Read a BORIS project or export, or a CSV with ``path,label,start,end``. Return None for any other CSV."""
    if ".boris" in path.suffixes[-2:]:
        try:
            return _join_groups(_read_boris_project(path))
        except (ValueError, LookupError, TypeError, AttributeError, OSError) as error:
            raise UserError(f"{path} is not a BORIS project of version 7 or later ({error!r}).") from error
    _, first = next(sniff_rows(path, ()), (0, {}))
    if "observation id" in first:
        if "start (s)" not in first:
            raise UserError(f"{path}: in BORIS, choose Export events → Aggregated events, or give the .boris project.")
        return _join_groups(_read_boris_export(path))
    if {"start", "end"} & first.keys():
        return list(_read_csv(path))
    if len(times := [column for column in first if _TIME_COLUMN.search(column)]) > 1:
        raise UserError(
            f"{path}: the columns {', '.join(times)} would be ignored. Call them start and end, in seconds. If the "
            "videos are already trimmed, remove them."
        )
    return None


def _find_file(name: str, index: FileIndex, is_foreign: bool) -> str:
    """Return the one file that a path names. A path from another computer is matched by its longest known end."""
    path, found = PureWindowsPath(name), index.find(name)
    if found and any(normpath(Path(root, name)) == normpath(found) for root in index.roots):
        return found
    parts = [part for part in path.parts[bool(path.anchor) :] if part != ".."]
    for first in range(len(parts) if is_foreign or path.drive or "\\" in name else min(1, len(parts))):
        # Roots may overlap.
        if len(files := list(dict.fromkeys(index.ending_in(parts[first:])))) > 1:
            raise UserError(f"{name} may be {' or '.join(files[:3])}. Give more of its path.")
        if files:
            return files[0]
    raise UserError(f"there is no file {name} in {', '.join(index.roots)}.")


def _open_recording(row: Row, file: str, others: Iterable[Recording]) -> Recording:
    """Return a recording without events, given the first row that names it and the file that matches it."""
    for other in others:
        if other.file == file:
            raise UserError(f"{row.path} and {other.name} are both matched with {file}. Correct their paths.")
        if split_suffix(other.name)[0] == split_suffix(row.path)[0]:
            raise UserError(f"{row.path} and {other.name} differ only in their suffix. Rename one of them.")
    probe = probe_safely(file, decode=False)
    if probe.usable and not probe.seconds:
        probe = probe_safely(file)
    if not probe.usable or not probe.seconds:
        raise UserError(f"{row.path} cannot be used ({probe.problem or 'no duration'}).")
    return Recording(row.path, file, row.group, row.subset, probe.start_offset + probe.seconds)


def _add_event(recording: Recording, row: Row) -> None:
    if (row.group, row.subset) != (recording.group, recording.subset):
        raise UserError(f"{row.path} has another group or subset in an earlier line.")
    start, end = row.observed
    if start < end:
        if start >= recording.seconds:
            raise UserError(f"the time interval begins after the end of {row.path}, at {recording.seconds:.2f} s.")
        recording.annotated = merge_spans([*recording.annotated, Span(start, min(end, recording.seconds))])
    if (event := row.event) is None or event.label == BACKGROUND:
        return
    if event.start >= recording.seconds or event.end > recording.seconds + _TOLERANCE_SECONDS:
        raise UserError(
            f"{event.label} from {event.start:g} to {event.end:g} s lies outside {row.path}, which ends at "
            f"{recording.seconds:.2f} s. Times are in seconds."
        )
    recording.events.append(event._replace(end=min(event.end, recording.seconds)))


def read_recordings(dataset: DatasetConfig) -> list[Recording]:
    """Read the annotations, and raise one error for all missing videos and all events outside their video."""
    path = annotation(dataset, "events")
    if not (rows := read_rows(path)):
        raise UserError(f"{path} has no events. It needs the columns path,label,start,end (docs/timelines.md).")
    # BORIS stores the paths of the computer on which the videos were annotated.
    is_foreign = ".boris" in path.suffixes or "observation id" in next(sniff_rows(path, ()))[1]
    index, recordings = FileIndex(dataset.videos), dict[str, Recording]()
    problems, unusable = [], set[str]()
    for row in rows:
        # A bad file is reported once, so that its many events do not hide the other problems.
        if (key := normpath(row.path)) in unusable:
            continue
        try:
            if key not in recordings:
                recordings[key] = _open_recording(row, _find_file(row.path, index, is_foreign), recordings.values())
            _add_event(recordings[key], row)
        except UserError as error:
            problems.append(f"{row.origin}: {error}")
            if key not in recordings:
                unusable.add(key)
    raise_bad_rows(problems)
    listed = list(recordings.values())
    return edit_recordings(listed, dataset.edits) if dataset.edits else listed


def has_overlaps(rows: Iterable[Row]) -> bool:
    """Return whether events of different classes overlap by more than an annotator's imprecision."""
    ends: dict[str, dict[str, float]] = defaultdict(dict)
    events = [(row.event, normpath(row.path)) for row in rows if row.event and row.event.label != BACKGROUND]
    for event, path in sorted(events, key=lambda pair: pair[0].start):
        other_ends = [end for label, end in ends[path].items() if label != event.label]
        if any(min(end, event.end) - event.start > _OVERLAP_SECONDS for end in other_ends):
            return True
        ends[path][event.label] = max(event.end, ends[path].get(event.label, 0.0))
    return False
