"""Match time-stamped labels to their recordings, and convert their times to the seconds that a video player shows."""

import math
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, islice, pairwise
from pathlib import Path

import av
import numpy as np

from flowdistill.frames.durations import END_TOLERANCE_SECONDS, probe_durations
from flowdistill.labels.formats import read_rows
from flowdistill.labels.paths import VideoIndex, find_file, identical_namesakes, source_indexes
from flowdistill.runs.dataset import FitDataset
from flowdistill.study.label_files.coders import (
    count_empty_annotations,
    number_coders,
    rows_by_coder,
    warn_of_unused_classes,
    with_first_coder,
)
from flowdistill.study.label_files.exchange import check_boxes, combine_files, set_known_classes, with_local_paths
from flowdistill.study.label_files.pieces import join_rows
from flowdistill.study.label_files.subjects import assign_subjects
from flowdistill.study.sheet import NOT_IN_SHEET, Entry, entry_warnings, read_sheet, real_path, sheet_entries
from flowdistill.temporal.events import Event, Recording, Row, Span, VideoFile, merge_spans, subtract_spans
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.regions import Region, Regions, names_video, read_regions, regions_for
from pipeline_lib.datasets.annotation_files import SUBSET_ALIASES, annotation_paths, raise_bad_rows
from pipeline_lib.datasets.class_map import ClassMap, split_marker
from pipeline_lib.datasets.label_tables import parse_subset
from pipeline_lib.datasets.matching import RAW_SUFFIXES, FileIndex, split_suffix
from pipeline_lib.datasets.reserved_labels import ACCEPTED, ANNOTATED, ASSISTED, BACKGROUND, CHECKED, UNSCORED
from pipeline_lib.datasets.schema import UNLABELED, LabelNotes
from pipeline_lib.datasets.table_paths import path_parts
from pipeline_lib.datasets.times import UNITS_HINT
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import StorageError, as_path, is_remote, local_copy
from pipeline_lib.video.content import printable
from pipeline_lib.video.probe import READING_OPTIONS, Probe
from pipeline_lib.video.timing import main_stream

_MIN_TAIL_SECONDS = 10.0
_ABSENT = "absent"


def _rows_by_file(
    rows: Iterable[Row], index: VideoIndex, notes: LabelNotes, problems: list[str]
) -> dict[str, list[Row]]:
    """Group rows by the file that they name, regardless of how they spell its path."""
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
                ends = zip(reversed(path_parts(path)), reversed(path_parts(other)), strict=False)
                if not {path, other} <= exact_paths and any(first != second for first, second in ends):
                    raise UserError(f"{path} and {other} are both matched with {file}. Correct their paths.")
            rows_by_file[file] += path_rows
        except StorageError:
            raise
        except UserError as error:
            if all(row.subset == UNLABELED and row.file_seconds for row in path_rows):
                notes.warn("Observations without events are left out, because their video is missing: {}.", path)
            else:
                problems.append(f"{path_rows[0].origin}: {error}")
    return rows_by_file


def _frame_times(file: str, probe: Probe) -> np.ndarray:
    """Return the player time of each frame, from the timestamps, since the frame rate may vary."""
    if probe.problem == _ABSENT:
        return np.arange(0, probe.seconds or 0, 1 / (probe.fps or probe_durations([file])[file].fps or 1))
    with (
        local_copy(as_path(file)) as copy,
        av.open(f"file:{copy}", options=READING_OPTIONS, metadata_errors="ignore") as container,
    ):
        stream = main_stream(container)
        packets = container.demux(stream)
        ticks = [packet.pts for packet in packets if packet.size and not packet.is_discard]
        # The stream's memory is freed when its container is closed.
        tick = float(stream.time_base or 0)
    if None in ticks:
        return probe.start_offset + np.arange(len(ticks)) / (probe.fps or 1)
    times = np.sort(np.array(ticks)) * tick
    return np.asarray(probe.start_offset + times - times[0])


def _in_seconds(rows: Sequence[Row], file: str, probe: Probe) -> Iterator[Row]:
    times = _frame_times(file, probe) if any(row.unit == "frames" for row in rows) else np.zeros(1)

    def seconds(position: float, unit: str) -> float:
        known = times if unit == "frames" else np.zeros(1)
        nearest = int(np.clip(position, 0, len(known) - 1))
        return round(float(known[nearest] + (position - nearest) / (probe.fps or 1)), 6)

    for row in rows:
        if row.file_frames and abs(row.file_frames - len(times)) > max(2, len(times) / 200):
            raise UserError(
                f"{row.origin} has {row.file_frames} rows, but {Path(file).name} has {len(times)} frames. If the rows "
                "are frames of this video, number them in a column `frame`. Otherwise, add their `time` in seconds."
            )
        if row.span and row.unit in ("frames", "ticks"):
            row = row._replace(span=Span(seconds(row.span.start, row.unit), seconds(row.span.end, row.unit)))
        yield row


def _only_value(rows: Sequence[Row], values: Iterable[str], role: str) -> str:
    """Return the group or subset of a recording, and raise ``UserError`` if its rows disagree."""
    distinct = sorted(set(values) - {""})
    if len(distinct) > 1:
        raise UserError(f"{rows[0].origin}: {rows[0].path} is in more than one {role}: {', '.join(distinct)}.")
    return distinct[0] if distinct else ""


def _check_times(rows: Iterable[Row], piece: Span, total: float) -> list[str]:
    """Describe the rows that do not fit into their file, which covers ``piece`` of a recording of ``total`` seconds.

    An event may continue into the following files. Rows of the first file may refer to any time in the recording.
    """
    seconds = piece.end - piece.start
    remaining = total - piece.start
    last_start = seconds if piece.start else total
    problems = []
    for row in rows:
        if row.file_seconds and abs(row.file_seconds - seconds) > END_TOLERANCE_SECONDS:
            problems.append(
                f"{row.origin} was coded on {row.file_seconds:g} s of video, but {row.path} lasts {seconds:.2f} s. "
                "Use the video that was coded. If this is an export of an observation with several files, give the "
                ".boris project."
            )
            break
        if row.span is None:
            continue
        start, end = row.span
        is_too_long = end > remaining + END_TOLERANCE_SECONDS and not (row.label == ANNOTATED and row.is_foreign)
        is_point = row.label != ANNOTATED and 0 <= start == end <= last_start
        if not (is_point or 0 <= start < min(end, last_start)) or is_too_long:
            problems.append(
                f"{row.origin}: {row.label} from {start:g} to {end:g} s is empty or falls outside {row.path}, which "
                f"ends at {seconds:.2f} s.{f' {UNITS_HINT}' if row.unit == 'unstated' and not problems else ''}"
            )
    return problems


def _set_events(recording: Recording, rows: Sequence[Row], notes: LabelNotes) -> None:
    """Join the overlapping events of each class, and cut them to the annotated spans."""
    name = recording.title
    spans = defaultdict(list)
    for row in rows:
        if row.is_event and row.span:
            spans[row.label].append(row.span)
        elif row.is_event:
            notes.warn("Labels of a whole video are left out: {}. To train on them, pass --kind clips.", row.label)

    for label, label_spans in spans.items():
        if len(set(label_spans)) < len(label_spans):
            notes.warn("Duplicate events are counted once: {}.", f"{label} in {name}")
        merged = merge_spans(set(label_spans), join_adjacent=False)
        if len(merged) < len(set(label_spans)):
            notes.warn(
                "Events of one class overlap, as with several coders or subjects, and are joined: {}. To "
                "keep coders apart, add a column `coder`, or in ELAN set the annotator of each tier.",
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


def _is_listed_as_empty(recording: Recording, rows: Sequence[Row]) -> bool:
    """Return whether the user has listed a recording without events in a table, which states that it has none.

    An empty file of an annotation tool, or a trial that no row mentions, may just not have been scored.
    """
    return recording.observation.is_whole_file and not any(row.is_foreign for row in rows)


def _warn_of_tails(labeled: Iterable[tuple[Recording, Sequence[Row]]], notes: LabelNotes) -> None:
    """Warn if the labels of a recording start late or stop early, compared with the gaps between events."""
    codings = []
    for recording, rows in labeled:
        for coder, coder_rows in rows_by_coder(rows).items():
            is_annotated = bool(recording.coded_by(coder).annotated)
            if not is_annotated or any(row.label == ANNOTATED for row in coder_rows):
                continue
            spans = [row.span for row in coder_rows if row.span and (row.is_event or row.label == BACKGROUND)]
            if spans or not _is_listed_as_empty(recording, coder_rows):
                codings.append((recording, merge_spans(spans)))
    # A stretch without events is no surprise if a recording of this study has a longer one between two events.
    gaps = [later.start - earlier.end for _, spans in codings for earlier, later in pairwise(spans)]
    longest_gap = max(gaps, default=0.0)

    message = (
        "Long stretches count as background: {}. If nobody annotated them, give the annotated span in a row with the "
        "label `annotated` (in BORIS, as the observation's time interval). Also check that the times are in seconds."
    )
    for recording, spans in codings:
        if not spans:
            if recording.duration > 3 * _MIN_TAIL_SECONDS:
                notes.warn(
                    "Recordings without any event count as background: {}. If nobody scored one, put it in the subset "
                    "`unlabeled`.",
                    recording.title,
                )
            continue
        intervals = np.diff(np.ravel(spans))
        limit = max(_MIN_TAIL_SECONDS, recording.duration / 5, 3 * intervals.max(), longest_gap)
        place = f"of {recording.seconds:.0f} s in {recording.title}"
        if spans[0].start - recording.start > limit:
            notes.warn(message, f"no event before {spans[0].start:.0f} s {place}")
        if recording.seconds - spans[-1].end > limit:
            notes.warn(message, f"no event after {spans[-1].end:.0f} s {place}")


def _set_unscored(recording: Recording, rows: Sequence[Row], ethogram: set[str]) -> None:
    """Mark a class as unknown where a row says so, and everywhere if the label file has no column for it."""
    spans = defaultdict(list)
    for row in rows:
        if row.span and row.label.startswith(UNSCORED):
            spans[row.label.removeprefix(UNSCORED)].append(row.span)
    ethograms = {row.ethogram for row in rows if row.span} or {row.ethogram for row in rows}
    if ethograms and None not in ethograms:
        for label in ethogram.difference(*filter(None, ethograms)):
            spans[label] += recording.annotated
    recording.unscored.update({label: merge_spans(spans[label]) for label in sorted(spans)})


def _exported_classes(rows: Iterable[Row]) -> set[str]:
    """Return the classes that exported rows were scored for, including those that never occurred."""
    ethograms = {row.ethogram for row in rows if row.export and row.ethogram}
    return {label for ethogram in ethograms for label in ethogram} - {"", BACKGROUND}


def _annotate(recording: Recording, rows: Sequence[Row], ethogram: set[str], notes: LabelNotes) -> None:
    """Fill in a recording from its rows, whose times are in seconds."""
    recording.group = _only_value(rows, (row.group for row in rows), "group")
    subsets = (parse_subset(row.subset, f"{row.origin}: subset") for row in rows)
    recording.subset = _only_value(rows, subsets, "subset")

    for coder, coder_rows in rows_by_coder(rows).items():
        coded = recording.coded_by(coder)
        _set_labels(coded, coder_rows, ethogram, notes)
        if coded.annotated or coded.checked:
            is_blind = all(row.export and row.export.is_blind for row in coder_rows if row.span)
            classes = tuple(sorted(_exported_classes(coder_rows)))
            recording.codings[coder] = replace(coded.coding, is_blind=is_blind and bool(classes), classes=classes)


def _set_labels(recording: Recording, rows: Sequence[Row], ethogram: set[str], notes: LabelNotes) -> None:
    """Fill in the annotated time, the events and their sources from the rows of one coder."""
    for row in rows:
        prefix, label = split_marker(row.label)
        if row.span and prefix in (ACCEPTED, ASSISTED, CHECKED):
            spans = recording.coding.markers[prefix]
            spans[label] = merge_spans([*spans.get(label, []), row.span])

    stated = [row.span for row in rows if row.label == ANNOTATED] or [Span(0.0, math.inf)]
    if recording.subset != UNLABELED:
        outside = [Span(-math.inf, recording.start), Span(recording.seconds, math.inf)]
        recording.annotated = subtract_spans(filter(None, stated), outside)

    _set_events(recording, rows, notes)
    if recording.annotated:
        _set_unscored(recording, rows, ethogram)


def _whole_frame_rows(rows: list[Row]) -> list[Row]:
    """Check the rows of a video that has no regions."""
    for row in rows:
        if row.region:
            raise UserError(
                f"{row.origin}: {row.path} has no region {row.region}. Pass --region {row.region}=LEFT,TOP,WIDTH,"
                "HEIGHT, or ignore the column with `--columns region=`."
            )
    return rows


def _rows_by_region(rows: list[Row], regions: Sequence[Region], notes: LabelNotes) -> dict[Region | None, list[Row]]:
    """Divide the rows of a video among its regions. Rows that name no region and no event apply to all."""
    if not regions:
        return {None: _whole_frame_rows(rows)}
    names = [region.name for region in regions]
    subjects = {row.subject for row in rows} - {""}
    if len(regions) == 1 and len(subjects) <= 1:
        rows = [row._replace(region=row.region or names[0]) for row in rows]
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


def _unlisted_entries(
    rows_by_file: Mapping[str, list[Row]],
    probes: Mapping[str, Probe],
    index: FileIndex,
    notes: LabelNotes,
    problems: list[str],
) -> Iterator[Entry]:
    """Yield each usable video as an observation. An unusable one is a problem, or a warning if it has no labels."""
    names: dict[str, str] = {}
    for file, rows in rows_by_file.items():
        name = index.relative(file)
        # The name without its suffix identifies a recording in the manifest.
        stem = split_suffix(name)[0]
        probe = probes[file]
        if not probe.usable or not probe.seconds:
            problem = f"{name} cannot be used ({probe.problem or 'no duration'})"
        elif names.setdefault(stem, name) != name:
            problem = f"{name} and {names[stem]} differ only in their suffix"
        else:
            yield Entry(Observation((file,), name=name), rows[0].origin)
            continue
        if all(row.subset == UNLABELED for row in rows):
            notes.warn("Some videos are left out: {}.", problem)
        else:
            problems.append(f"{rows[0].origin}: {problem}. Fix the file, or remove its rows.")


def _group_by_files(
    listed: Sequence[Entry], unlisted: Iterable[Entry], regions: Regions, notes: LabelNotes
) -> list[list[Entry]]:
    """Group the sheet's entries by their files, and add an entry for each video or region that the sheet lacks."""
    groups = defaultdict(list)
    for entry in listed:
        groups[entry.observation.files].append(entry)

    empty_cells = dict.fromkeys(listed[0].observation.columns if listed else (), "")
    for known, origin, _ in [*listed, *unlisted]:
        group = groups[known.files]
        available: Sequence[Region | None] = regions_for(regions, known.files[0])
        for region in available or [None]:
            if all(entry.observation.region != region for entry in group):
                observation = Observation(known.files, region, columns=empty_cells, name=known.name)
                group.append(Entry(observation, origin))
                if listed:
                    notes.warn(NOT_IN_SHEET, observation.title)
    return list(groups.values())


def _rows_of_files(
    entry: Entry,
    total: float,
    rows_by_file: Mapping[str, list[Row]],
    probes: Mapping[str, Probe],
    ethogram: set[str],
    notes: LabelNotes,
    problems: list[str],
) -> list[Row]:
    """Return the rows of all files of an observation, with times from 0 to ``total`` seconds across the files."""
    observation = entry.observation
    pieces = list(map(Span, observation.offsets, [*observation.offsets[1:], total]))
    rows_by_piece = []
    for file, piece in zip(observation.files, pieces, strict=True):
        file_rows = list(_in_seconds(rows_by_file.get(file, []), file, probes[file]))
        rows_by_piece.append(number_coders(file_rows, notes))
        problems += _check_times(rows_by_piece[-1], piece, total)

    rows = [row for piece_rows in rows_by_piece for row in piece_rows]
    if len(pieces) > 1 and any(row.subset != UNLABELED for row in rows):
        return join_rows(rows_by_piece, pieces, ethogram)
    return rows or [Row(entry.origin, observation.name, subset=UNLABELED)]


def _is_in_trial(row: Row, observation: Observation) -> bool:
    if row.span is None:
        return True
    start, end = row.span
    return start < (observation.end or math.inf) and (end > observation.start or start == observation.start)


def _sheet_subset(entry: Entry) -> str:
    cells = [cell for column, cell in entry.observation.columns.items() if column.lower() == "subset"]
    return parse_subset(cells[0], f"{entry.origin}: subset") if cells else ""


def _trial_rows(rows: Sequence[Row], entry: Entry) -> list[Row]:
    """Select the rows that concern one trial, and add the subset that the sheet gives it."""
    selected = []
    for row in rows:
        if _is_in_trial(row, entry.observation):
            selected.append(row)
        elif row.label == ANNOTATED:
            # Without this row, the trial would count as annotated from start to end.
            selected.append(row._replace(span=None, group="", subset=""))
    selected = selected or [rows[0]._replace(label="", span=None)]

    if _sheet_subset(entry) and selected[0].subset != UNLABELED:
        selected.insert(0, selected[0]._replace(origin=entry.origin, label="", span=None, subset=_sheet_subset(entry)))
    return selected


def _label_trials(
    entries: Sequence[Entry], total: float, rows: list[Row], ethogram: set[str], notes: LabelNotes
) -> Iterator[tuple[Recording, list[Row]]]:
    """Distribute the rows of a video of ``total`` seconds among its regions and trials. Yield each with its rows."""
    observations = [entry.observation for entry in entries]
    regions = list(dict.fromkeys(one.region for one in observations if one.region))
    # BORIS names the subject of an event, and the sheet says which region that subject is in.
    for position, row in enumerate(rows):
        homes = [one for one in observations if one.subject == row.subject != "" and _is_in_trial(row, one)]
        if len(homes) == 1 and not row.region:
            rows[position] = row._replace(region=homes[0].region_name)
    rows_by_region = _rows_by_region(rows, regions, notes)

    for region, region_rows in rows_by_region.items():
        trials = [observation for observation in observations if observation.region == region]
        for row in region_rows:
            if row.is_event and row.span and not any(_is_in_trial(row, trial) for trial in trials):
                notes.warn(
                    "Events outside the trial are left out: {}. Times in label files must count from the beginning "
                    "of the video, not from the start of the trial.",
                    f"{row.label} at {row.span.start:g} s in {trials[0].title}",
                )

    for entry in entries:
        observation = entry.observation
        recording = Recording(observation, group="", subset="", seconds=min(observation.end or total, total))
        trial_rows = _trial_rows(rows_by_region[observation.region], entry)
        _annotate(recording, trial_rows, ethogram, notes)
        if recording.subset == UNLABELED:
            # The labels may yet come from the page.
            recording.subset = _sheet_subset(entry) or UNLABELED
        yield recording, trial_rows


def _check_unstated_units(rows_by_file: Mapping[str, list[Row]], probes: Mapping[str, Probe]) -> list[str]:
    """Refuse times without a unit if they make more sense as minutes: brief events at the very start of each video."""
    events = []
    durations = []
    for file, rows in rows_by_file.items():
        minutes = (1.05 * (probes[file].seconds or 0) + END_TOLERANCE_SECONDS) / 60
        for row in rows:
            if row.span and (row.export or row.unit != "unstated" or row.span.end > minutes):
                return []
            if row.span and row.is_event:
                events.append(row)
                durations.append(row.span.end - row.span.start)
    if not events or np.median(durations) >= 1:
        return []
    return [
        f"{events[0].origin}: all labels fall within the first 2% of their videos, so their times may not be seconds. "
        f"If they are, add _s to the column names, as in start_s. {UNITS_HINT}"
    ]


def _warn_of_split_subjects(recordings: Iterable[Recording], notes: LabelNotes) -> None:
    groups: dict[str, str] = {}
    for recording in recordings:
        if recording.annotated and groups.setdefault(recording.subject, recording.group) != recording.group:
            notes.warn(
                "Some subjects appear in several groups of your labels, so the model is evaluated on subjects that it "
                "was trained on: {}. To hold out whole subjects instead, pass `--columns group=`.",
                recording.subject,
            )


def _unify_spellings(rows: Sequence[Row]) -> list[Row]:
    """Ignore the case of keywords, of the class in a label such as ``Unscored: Rear``, and of the names of coders."""
    labels = {row.label for row in rows}
    classes = {label.casefold(): label for label in sorted(labels)}
    spellings = {}
    for label in labels:
        prefix, _ = split_marker(label.lower())
        if prefix:
            name = label[len(prefix) :].strip()
            spellings[label] = prefix + (name if name in labels else classes.get(name.casefold(), name))
        elif label.lower() == ANNOTATED:
            spellings[label] = ANNOTATED

    coders = {row.rater.casefold(): row.rater for row in reversed(rows)}
    return [row._replace(label=spellings.get(row.label, row.label), rater=coders[row.rater.casefold()]) for row in rows]


def _read_annotations(dataset: FitDataset, notes: LabelNotes) -> dict[str, list[Row]]:
    """Read the rows of each of the dataset's ``sources``."""
    classes = ClassMap(dataset.classes)
    sources: dict[str, list[Row]] = {name: [] for name in dataset.sources()}
    for name, source in dataset.sources().items():
        paths = annotation_paths(source)
        for key, path in paths.items():
            subset = "" if list(paths) == ["train"] else SUBSET_ALIASES.get(key.partition("/")[0].lower(), "")
            for row in read_rows(path, dataset.columns, notes, classes):
                annotation = f"{key} {row.annotation}".strip() if len(paths) > 1 else row.annotation
                sources[name].append(row._replace(subset=row.subset or subset, annotation=annotation))

    all_rows = _unify_spellings([row for source_rows in sources.values() for row in source_rows])
    renamed = iter(_rename_classes(all_rows, classes, notes))
    return {name: list(islice(renamed, len(rows))) for name, rows in sources.items()}


def _rename_classes(rows: list[Row], classes: ClassMap, notes: LabelNotes) -> list[Row]:
    if not classes:
        return rows

    columns = {name for row in rows for name in row.ethogram or () if name in classes}
    classes.check({row.label for row in rows} | columns, notes)
    renamed = []
    for row in rows:
        ethogram = row.ethogram and frozenset(map(classes.rename, row.ethogram))
        renamed.append(row._replace(label=classes.rename(row.label), ethogram=ethogram))
    return renamed


def _read_study(dataset: FitDataset, index: VideoIndex, notes: LabelNotes) -> tuple[Regions, list[Entry]]:
    """Read the regions and the sheet, neither of which needs to exist."""
    regions = read_regions(Path(dataset.regions)) if dataset.regions and Path(dataset.regions).exists() else {}
    regions = index.relocate_regions(regions)
    if not dataset.sheet:
        return regions, []

    entries = sheet_entries(read_sheet(Path(dataset.sheet)), regions, index.files(), index.roots[0], index.relocation)
    for warning in entry_warnings(entries):
        notes.warn("{}", warning)
    return regions, entries


def _video_files(probes: Mapping[str, Probe], index: FileIndex) -> dict[str, VideoFile]:
    """Describe the usable files as the codings refer to them."""
    usable = {file: probe for file, probe in probes.items() if probe.usable}
    files = {}
    for file, probe in usable.items():
        seconds = round(probe.start_offset + (probe.seconds or 0.0), 6)
        content = probe.sampled_digest or probe.content_digest
        size = (probe.width or 0, probe.height or 0)
        files[file] = VideoFile(printable(index.relative(file)), content, seconds, size, probe.fps)
    return files


def _folder_rows(dataset: FitDataset, index: VideoIndex, notes: LabelNotes) -> list[Row]:
    """List each video in the folder of a run as unlabeled."""
    if not dataset.more_labels:
        notes.format = "no labels"
    # Further roots are only there for the videos that the sheet lists.
    files = [*dataset.whereabouts.coded, *index.files()]
    files = [file for file in dict.fromkeys(files) if as_path(file).is_relative_to(index.roots[0])]
    files.sort(key=lambda file: split_suffix(file)[1] in RAW_SUFFIXES)
    return [Row(index.roots[0], file, subset=UNLABELED, is_located=True) for file in files]


def _probe_videos(files: Sequence[str], absent: Mapping[str, VideoFile]) -> dict[str, Probe]:
    """Probe videos. Those that are ``absent`` are described as they were when they were labeled."""
    probes = probe_durations([file for file in files if file not in absent])
    for file in absent.keys() & files:
        _, content, seconds, size, fps = absent[file]
        width, height = size or (None, None)
        probes[file] = Probe(
            fps=fps, height=height, width=width, content_digest=content, seconds=seconds, problem=_ABSENT, usable=True
        )
    return probes


def _match_videos(
    dataset: FitDataset,
    sources: Mapping[str, list[Row]],
    entries: Sequence[Entry],
    indexes: Mapping[str, VideoIndex],
    notes: LabelNotes,
    problems: list[str],
) -> dict[str, dict[str, list[Row]]]:
    """Group the rows of each source by their video. The sources are keyed by their names for messages."""
    # Labels may refer to a sequence of files by its name in the sheet. Their times are then relative to the first file.
    first_files = {alias: entry.observation.files[0] for entry in entries for alias in entry.aliases}
    spellings = {real_path(file): file for entry in entries for file in entry.observation.files}

    matched = {}
    for name, source in dataset.sources().items():
        in_use = set(spellings.values())
        rows = [row._replace(path=first_files.get(row.path.rstrip("/"), row.path)) for row in sources[name]]
        rows = with_local_paths(rows, list(indexes.values()), in_use, dataset.whereabouts)
        by_file = count_empty_annotations(_rows_by_file(rows, indexes[name], notes, problems), notes)
        originals = identical_namesakes(by_file, in_use) if dataset.more_labels else {}
        files = [originals.get(file) or spellings.setdefault(real_path(file), file) for file in by_file]
        matched[source.source_name] = dict(zip(files, by_file.values(), strict=True))
    set_known_classes(matched)
    return matched


def _sources_of(files: Sequence[str], matched: Mapping[str, Mapping[str, list[Row]]]) -> list[str]:
    """List the sources that have something to say about any of the files, or else the first source."""
    sources = []
    for position, (source, rows_by_file) in enumerate(matched.items()):
        rows = [row for file in files for row in rows_by_file.get(file, ())]
        if any(position == 0 or row.subset != UNLABELED for row in rows):
            sources.append(source)
    return sources or list(matched)[:1]


def read_label_files(dataset: FitDataset, notes: LabelNotes | None = None) -> list[Recording]:
    """Read the annotations of a dataset in the format ``events``, without the work that was done in ``review``.

    Args:
        dataset: Its ``annotations`` are files in any format of docs/labels.md. A key such as ``test`` or
            ``test/a.eaf`` gives the subset of the rows that have none. Without annotations, all videos are unlabeled.
        notes: Collects the detected format, the role of each column, and warnings.

    Returns:
        One recording per row of the sheet, and one for each other video or region.

    Raises:
        UserError: If a video is missing, an event lies outside its video, or a row of the sheet is invalid.
    """
    notes = notes or LabelNotes()
    indexes = source_indexes(dataset)
    index = indexes[""]
    sources = _read_annotations(dataset, notes)
    if not dataset.annotations:
        sources[""] = _folder_rows(dataset, index, notes)
    rows = [row for source_rows in sources.values() for row in source_rows]
    ethogram = {row.label for row in rows if row.is_event} | _exported_classes(rows)

    problems: list[str] = []
    regions, entries = _read_study(dataset, index, notes)
    matched = _match_videos(dataset, sources, entries, indexes, notes, problems)
    rows_by_file: dict[str, list[Row]] = defaultdict(list)
    for file, file_rows in chain.from_iterable(by_file.items() for by_file in matched.values()):
        rows_by_file[file] += file_rows
    in_sheet = dict.fromkeys(file for entry in entries for file in entry.observation.files)
    unlisted_rows = {file: rows for file, rows in rows_by_file.items() if file not in in_sheet}
    probes = _probe_videos([*in_sheet, *unlisted_rows], dataset.whereabouts.absent)
    for path in filter(None, regions):
        if not any(names_video(path, file) for file in [*probes, *index.relocation.moved]):
            notes.warn("There are regions for videos that are not among the recordings: {}.", path)

    labeled: list[tuple[Recording, list[Row]]] = []
    video_files = _video_files(probes, index)
    unlisted = _unlisted_entries(unlisted_rows, probes, index, notes, problems)
    for group in _group_by_files(entries, unlisted, regions, notes):
        try:
            for position, entry in enumerate(group):
                group[position], total = entry.measure([probes[file] for file in entry.observation.files])
            group_files = group[0].observation.files
            boxes = list(dict.fromkeys(entry.observation.region for entry in group))
            for file in group_files:
                check_boxes(rows_by_file[file], boxes, dataset.regions or "the run", video_files[file].size)

            trials = {}
            for source in _sources_of(group_files, matched):
                group_rows = _rows_of_files(group[0], total, matched[source], probes, ethogram, notes, problems)
                trials[source] = _label_trials(group, total, group_rows, ethogram, notes)
            videos = tuple(video_files[file] for file in group_files)
            for versions in zip(*trials.values(), strict=True):
                by_source = dict(zip(trials, versions, strict=True))
                recording, trial_rows = combine_files(by_source, ethogram, dataset.more_labels)
                labeled.append((replace(recording, videos=videos), trial_rows))
        except UserError as error:
            problems.append(str(error))
    _warn_of_tails(labeled, notes)
    with_subjects = zip(assign_subjects(labeled, notes), (own_rows for _, own_rows in labeled), strict=True)
    listed = with_first_coder(with_subjects, rows)
    warn_of_unused_classes(listed, notes)
    _warn_of_split_subjects(listed, notes)
    for by_file in matched.values():
        raise_bad_rows(problems or _check_unstated_units(by_file, probes))
    return listed
