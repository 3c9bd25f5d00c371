"""Match time-stamped labels to their recordings, and put them on the clock of a video player."""

import math
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path, PureWindowsPath

import av
import numpy as np

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.labels.classes import ClassMap
from pipeline_lib.data.labels.edits import edit_recordings
from pipeline_lib.data.labels.events import ANNOTATED, BACKGROUND, UNSCORED, Event, Recording, Row, Span, merge_spans
from pipeline_lib.data.labels.formats import read_rows
from pipeline_lib.data.labels.tables import parse_subset
from pipeline_lib.data.listing.annotation_files import SUBSET_ALIASES, annotation_paths, raise_bad_rows
from pipeline_lib.data.listing.matching import RAW_SUFFIXES, FileIndex, split_suffix
from pipeline_lib.data.listing.schema import UNLABELED, LabelNotes
from pipeline_lib.data.video.observation import Observation
from pipeline_lib.data.video.playlist import probe_duration
from pipeline_lib.data.video.probe import READING_OPTIONS, Probe
from pipeline_lib.data.video.regions import Region, Regions, names_video, read_regions, regions_for
from pipeline_lib.data.video.timing import main_stream
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import StorageError, as_path, is_remote, local_copy

# Annotators round the end of the last event up.
_TOLERANCE_SECONDS = 1.0
_MIN_TAIL_SECONDS = 10.0
_UPLOAD_PREFIX = re.compile(r"^[0-9a-f]{8}-")


def _parts(name: str) -> list[str]:
    path = PureWindowsPath(name)
    return [part for part in path.parts if part not in (path.anchor, "..")]


def find_file(row: Row, index: FileIndex) -> tuple[str, bool]:
    """Return the one file that a row names, and whether its path is exact.

    A path from another computer is matched by its longest known end.
    """
    file = index.find(row.path)
    if file and any(os.path.normpath(as_path(root) / row.path) == os.path.normpath(file) for root in index.roots):
        return file, True
    parts = _parts(row.path)
    is_foreign = row.is_foreign or PureWindowsPath(row.path).anchor or "\\" in row.path
    for first in range(len(parts) if is_foreign else min(1, len(parts))):
        # Roots may overlap.
        files = list(dict.fromkeys(index.ending_in(parts[first:])))
        # A camera's raw stream often lies beside its copy in a container.
        files = [file for file in files if split_suffix(file)[1] not in RAW_SUFFIXES] or files
        if len(files) > 1:
            raise UserError(f"{row.path} may be {' or '.join(files[:3])}. Give more of its path.")
        if files:
            return files[0], False
    if row.is_foreign and _UPLOAD_PREFIX.match(row.path):
        # Label Studio gives uploads a random prefix, which the originals lack.
        return find_file(row._replace(path=_UPLOAD_PREFIX.sub("", row.path)), index)[0], False
    raise UserError(f"there is no file {row.path} in {', '.join(index.roots)}.")


def _rows_by_file(rows: Iterable[Row], index: FileIndex, problems: list[str]) -> dict[str, list[Row]]:
    """Group rows by the file that they name, however they spell its path."""
    rows_by_path = defaultdict(list)
    for row in rows:
        rows_by_path[row.path].append(row)

    rows_by_file: dict[str, list[Row]] = defaultdict(list)
    files: dict[str, str] = {}
    exact_paths = set()
    for path, path_rows in rows_by_path.items():
        try:
            file, is_exact = find_file(path_rows[0], index)
            file = files.setdefault(file if is_remote(file) else os.path.realpath(file), file)
            if is_exact:
                exact_paths.add(path)

            for other in {row.path for row in rows_by_file[file]}:
                # C:/monday/cam.mp4 and C:/tuesday/cam.mp4 are two recordings, even if only one of them is here.
                ends = zip(reversed(_parts(path)), reversed(_parts(other)), strict=False)
                if not {path, other} <= exact_paths and any(first != second for first, second in ends):
                    raise UserError(f"{path} and {other} are both matched with {file}. Correct their paths.")
            rows_by_file[file] += path_rows
        except StorageError:
            raise
        except UserError as error:
            problems.append(f"{path_rows[0].origin}: {error}")
    return rows_by_file


def _frame_times(file: str, probe: Probe) -> np.ndarray:
    """Return the player time of each frame, from the timestamps, since the frame rate may vary."""
    with (
        local_copy(as_path(file)) as copy,
        av.open(f"file:{copy}", options=READING_OPTIONS, metadata_errors="ignore") as container,
    ):
        stream = main_stream(container)
        packets = container.demux(stream)
        ticks = [packet.pts for packet in packets if packet.size and not packet.is_discard]
    if None in ticks:
        return probe.start_offset + np.arange(len(ticks)) / (probe.fps or 1)
    times = np.sort(np.array(ticks)) * float(stream.time_base or 0)
    return np.asarray(probe.start_offset + times - times[0])


def _in_seconds(rows: Sequence[Row], file: str, probe: Probe) -> Iterator[Row]:
    times = _frame_times(file, probe) if any(row.unit == "frames" for row in rows) else np.zeros(1)

    def seconds(position: float, unit: str) -> float:
        known = times if unit == "frames" else np.zeros(1)
        nearest = int(np.clip(position, 0, len(known) - 1))
        return round(float(known[nearest] + (position - nearest) / (probe.fps or 1)), 6)

    for row in rows:
        if row.span and row.unit != "seconds":
            row = row._replace(span=Span(seconds(row.span.start, row.unit), seconds(row.span.end, row.unit)))
        yield row


def _only_value(rows: Sequence[Row], values: Iterable[str], role: str) -> str:
    """Return the one group or subset that some of a recording's rows give."""
    distinct = sorted(set(values) - {""})
    if len(distinct) > 1:
        raise UserError(f"{rows[0].origin}: {rows[0].path} is in more than one {role}: {', '.join(distinct)}.")
    return distinct[0] if distinct else ""


def _check_times(rows: Iterable[Row], seconds: float) -> list[str]:
    """Describe the rows that do not fit a recording of ``seconds``."""
    problems = []
    for row in rows:
        if row.file_seconds and abs(row.file_seconds - seconds) > _TOLERANCE_SECONDS:
            problems.append(
                f"{row.origin} lasts {row.file_seconds:g} s, but {row.path} lasts {seconds:.2f} s. If it plays "
                "several files, give the .boris project."
            )
        if row.span is None:
            continue
        start, end = row.span
        is_too_long = end > seconds + _TOLERANCE_SECONDS and not (row.label == ANNOTATED and row.is_foreign)
        is_point = row.label != ANNOTATED and 0 <= start == end <= seconds
        if not (is_point or 0 <= start < min(end, seconds)) or is_too_long:
            problems.append(
                f"{row.origin}: {row.label} from {start:g} to {end:g} s is empty or lies outside {row.path}, which "
                f"ends at {seconds:.2f} s."
            )
    return problems


def _set_events(recording: Recording, rows: Sequence[Row], notes: LabelNotes) -> None:
    """Join the overlapping events of each class, and cut them to the annotated spans."""
    name = recording.title
    if len({row.rater for row in rows}) > 1:
        notes.warn(
            "Some recordings have several observations or raters: {}. Whatever any of them marked counts, so keep one "
            "rater's labels if they disagree.",
            name,
        )

    spans = defaultdict(list)
    for row in rows:
        if row.is_event and row.span:
            spans[row.label].append(row.span)
        elif row.is_event:
            notes.warn("Labels of a whole video are left out: {}. To train on them, pass --kind clips.", row.label)

    for label, label_spans in spans.items():
        if len(set(label_spans)) < len(label_spans):
            notes.warn("Repeated events count once: {}.", f"{label} in {name}")
        merged = merge_spans(set(label_spans), join_adjacent=False)
        if len(merged) < len(set(label_spans)):
            notes.warn(
                "Events of one class overlap, as with several raters or subjects, and are joined: {}.",
                f"{label} in {name}",
            )

        for span in merged:
            parts = [Event(label, max(span.start, start), min(span.end, end)) for start, end in recording.annotated]
            parts = [part for part in parts if part.start < part.end or (part.start, part.end) == span]
            if not parts:
                notes.warn(
                    "Events outside the annotated time are left out: {}.", f"{label} at {span.start:g} s in {name}"
                )
            recording.events += parts
    recording.events.sort(key=lambda event: event.start)


def _warn_of_tails(recording: Recording, rows: Sequence[Row], notes: LabelNotes) -> None:
    """Warn if the labels of a recording start late or stop early, compared with the gaps between them."""
    spans = merge_spans(row.span for row in rows if row.span and (row.is_event or row.label == BACKGROUND))
    if not spans:
        if recording.seconds > 3 * _MIN_TAIL_SECONDS:
            notes.warn(
                "Recordings without any event count as background: {}. If nobody scored one, put it in the subset "
                "`unlabeled`.",
                recording.title,
            )
        return
    intervals = np.diff(np.ravel(spans))
    limit = max(_MIN_TAIL_SECONDS, recording.seconds / 5, 3 * intervals.max())
    message = (
        "Long stretches count as background: {}. If nobody annotated them, give the annotated span in a row with the "
        "label `annotated` (in BORIS, as the observation's time interval). Check also that the times are in seconds."
    )
    if spans[0].start > limit:
        notes.warn(message, f"no event before {spans[0].start:.0f} s of {recording.seconds:.0f} s in {recording.title}")
    if recording.seconds - spans[-1].end > limit:
        notes.warn(message, f"no event after {spans[-1].end:.0f} s of {recording.seconds:.0f} s in {recording.title}")


def _set_unscored(recording: Recording, rows: Sequence[Row], ethogram: set[str], notes: LabelNotes) -> None:
    """Record where classes are unknown: where a row says so, and everywhere if only other files have a column."""
    spans = defaultdict(list)
    for row in rows:
        if row.span and row.label.startswith(UNSCORED):
            spans[row.label.removeprefix(UNSCORED)].append(row.span)
    ethograms = {row.ethogram for row in rows if row.span}
    if ethograms and None not in ethograms:
        for label in ethogram.difference(*filter(None, ethograms)):
            spans[label] += recording.annotated

    for label in sorted(spans):
        recording.unscored[label] = merge_spans(spans[label])
        notes.warn(
            "Some classes were not scored everywhere (no column or tier, or -1): {}. There they count as unknown, not "
            "as absent.",
            f"{label} in {recording.title}",
        )


def _annotate(recording: Recording, rows: Sequence[Row], ethogram: set[str], notes: LabelNotes) -> None:
    """Fill in a recording from its rows, whose times are in seconds."""
    recording.group = _only_value(rows, (row.group for row in rows), "group")
    subsets = (parse_subset(row.subset, f"{row.origin}: subset") for row in rows)
    recording.subset = _only_value(rows, subsets, "subset")

    whole = Span(0.0, math.inf)
    stated = [row.span for row in rows if row.label == ANNOTATED] or [whole]
    # One rater's empty file does not cancel the labels of another.
    if not any(stated) and {row.rater for row in rows} != {row.rater for row in rows if row.label == ANNOTATED}:
        stated = [whole]
    if recording.subset != UNLABELED:
        spans = merge_spans(filter(None, stated))
        recording.annotated = [Span(start, min(end, recording.seconds)) for start, end in spans]

    _set_events(recording, rows, notes)
    if recording.annotated:
        _set_unscored(recording, rows, ethogram, notes)
        if whole in stated:
            _warn_of_tails(recording, rows, notes)


def _whole_frame_rows(rows: list[Row], notes: LabelNotes) -> list[Row]:
    """Check the rows of a video that has no regions."""
    for row in rows:
        if row.region:
            raise UserError(
                f"{row.origin}: {row.path} has no region {row.region}. Pass --region {row.region}=LEFT,TOP,WIDTH,"
                "HEIGHT, or ignore the column with `--columns region=`."
            )
    subjects = sorted({row.subject for row in rows} - {""})
    if len(subjects) > 1:
        notes.warn(
            "Subjects are merged: {}. If each has its own arena, pass --region SUBJECT=LEFT,TOP,WIDTH,HEIGHT for "
            "each. Animals that share an arena are not tracked, but --columns label=subject+behavior gives each its "
            "own classes.",
            *subjects,
        )
    return rows


def _rows_by_region(rows: list[Row], regions: Sequence[Region], notes: LabelNotes) -> dict[Region | None, list[Row]]:
    """Divide the rows of a video among its regions. Rows that name no region and no event apply to all."""
    if not regions:
        return {None: _whole_frame_rows(rows, notes)}
    names = [region.name for region in regions]
    subjects = {row.subject for row in rows} - {""}
    if len(regions) == 1 and len(subjects) <= 1:
        rows = [row._replace(subject=names[0]) for row in rows]
    rows_by_name = defaultdict(list)
    for row in rows:
        name = row.region or row.subject
        if name not in names and (name or row.is_event):
            raise UserError(
                f"{row.origin}: {row.path} has the regions {', '.join(names)}, but this names {name or 'none'}. Give "
                "each event one of them in the column `region` (in BORIS, as its subject), or correct the regions."
            )
        rows_by_name[name].append(row)

    shared = rows_by_name.pop("", [])
    rows_by_region: dict[Region | None, list[Row]] = {}
    for region in regions:
        if rows_by_name and region.name not in rows_by_name:
            notes.warn("Regions without any label count as not scored: {}.", f"{region.name} of {rows[0].path}")
            listing = shared[0] if shared else rows[0]._replace(group="")
            rows_by_region[region] = [listing._replace(label=ANNOTATED, span=None)]
        else:
            rows_by_region[region] = shared + rows_by_name.get(region.name, [])
    return rows_by_region


def _usable_files(
    rows_by_file: dict[str, list[Row]], index: FileIndex, notes: LabelNotes, problems: list[str]
) -> Iterator[tuple[str, str, Probe]]:
    """Yield the name, path and probe of each usable file. Any other is a problem, or a warning if it is unlabeled."""
    names: dict[str, str] = {}
    for file, rows in rows_by_file.items():
        name = index.relative(file)
        # The name without its suffix identifies a recording in the manifest.
        stem = split_suffix(name)[0]
        probe = probe_duration(file)
        if not probe.usable or not probe.seconds:
            problem = f"{name} cannot be used ({probe.problem or 'no duration'})"
        elif names.setdefault(stem, name) != name:
            problem = f"{name} and {names[stem]} differ only in their suffix"
        else:
            yield name, file, probe
            continue
        if all(row.subset == UNLABELED for row in rows):
            notes.warn("Some videos are left out: {}.", problem)
        else:
            problems.append(f"{rows[0].origin}: {problem}.")


def _read_annotations(dataset: DatasetConfig, notes: LabelNotes) -> list[Row]:
    """Read the rows of all label files, with their subsets and their final class names."""
    classes = ClassMap(dataset.classes)
    rows = []
    paths = annotation_paths(dataset)
    for key, path in paths.items():
        subset = "" if list(paths) == ["train"] else SUBSET_ALIASES.get(key.partition("/")[0].lower(), "")
        rows += [row._replace(subset=row.subset or subset) for row in read_rows(path, dataset.columns, notes, classes)]
    if not classes:
        return rows

    columns = {name for row in rows for name in row.ethogram or () if name in classes}
    classes.check({row.label for row in rows} | columns, notes)
    renamed = []
    for row in rows:
        ethogram = row.ethogram and frozenset(map(classes.rename, row.ethogram))
        renamed.append(row._replace(label=classes.rename(row.label), ethogram=ethogram))
    return renamed


def _read_regions(dataset: DatasetConfig, files: Sequence[str], notes: LabelNotes) -> Regions:
    if not dataset.regions or not Path(dataset.regions).exists():
        return {}
    regions = read_regions(Path(dataset.regions))
    for path in filter(None, regions):
        if not any(names_video(path, file) for file in files):
            notes.warn("There are regions for videos that are not among the recordings: {}.", path)
    return regions


def read_recordings(dataset: DatasetConfig, notes: LabelNotes | None = None) -> list[Recording]:
    """Read the annotations of a dataset in the format ``events``.

    Args:
        dataset: Its ``annotations`` are files in any format of docs/labels.md. A key such as ``test`` or
            ``test/a.eaf`` gives the subset of the rows that have none. Without any, all videos are unlabeled.
        notes: Receives how the files were read, and the warnings.

    Returns:
        One recording per video or, if it has regions, per region.

    Raises:
        UserError: One error for all missing videos and all events outside their video.
    """
    notes = notes or LabelNotes()
    index = FileIndex(dataset.videos)
    rows = _read_annotations(dataset, notes)
    if not dataset.annotations:
        notes.format = "no labels"
        files = sorted(index.files(), key=lambda file: split_suffix(file)[1] in RAW_SUFFIXES)
        rows = [Row(index.roots[0], file, subset=UNLABELED) for file in files]
    ethogram = {row.label for row in rows if row.is_event}

    problems: list[str] = []
    rows_by_file = _rows_by_file(rows, index, problems)
    regions = _read_regions(dataset, list(rows_by_file), notes)
    listed = []
    for name, file, probe in _usable_files(rows_by_file, index, notes, problems):
        seconds = probe.start_offset + (probe.seconds or 0.0)
        file_rows = list(_in_seconds(rows_by_file[file], file, probe))
        problems += _check_times(file_rows, seconds)
        try:
            for region, region_rows in _rows_by_region(file_rows, regions_for(regions, file), notes).items():
                if region:
                    region.check_inside(probe.width or 0, probe.height or 0, name)
                recording = Recording(Observation((file,), region, name=name), group="", subset="", seconds=seconds)
                _annotate(recording, region_rows, ethogram, notes)
                listed.append(recording)
        except UserError as error:
            problems.append(str(error))
    raise_bad_rows(problems)
    return edit_recordings(listed, dataset.edits, notes) if dataset.edits else listed
