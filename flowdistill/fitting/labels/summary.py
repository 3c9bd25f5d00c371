"""Tell the user how their labels were read, and what looks wrong in them."""

import shutil
import textwrap
from collections import Counter, defaultdict
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

from flowdistill.labels.hints import pieces_hints
from flowdistill.labels.paths import VideoIndex
from flowdistill.fitting.labels.reading import MIN_RECORDING_SECONDS, DatasetScan, label_files, typical_seconds
from flowdistill.temporal.events import Recording, Span, subtract_spans, total_seconds
from pipeline_lib.datasets.label_checks import warn_about_classes, warn_about_groups
from pipeline_lib.datasets.matching import UNKNOWN_FILES, FileIndex, match, unknown_files
from pipeline_lib.datasets.reserved_labels import ANNOTATED, BACKGROUND
from pipeline_lib.utils.errors import counted, first_few
from pipeline_lib.video.content import printable

_MAX_CLASSES = 60
_MAX_JOINED_FILES = 10
# A background fraction outside this range suggests that the labels were misread.
_MIN_BACKGROUND = 0.05
_MAX_BACKGROUND = 0.98


def _given_groups(scan: DatasetScan) -> list[str]:
    return [video.group for video in scan.videos if video.group]


def _background_seconds(recordings: Sequence[Recording]) -> float:
    """Return the time in which all classes are known to be absent."""
    seconds = 0.0
    for recording in recordings:
        spans = [Span(event.start, event.end) for event in recording.events]
        spans += [span for unscored in recording.unscored.values() for span in unscored]
        seconds += total_seconds(subtract_spans(recording.annotated, spans))
    return seconds


def _warn_of_class_fractions(scan: DatasetScan) -> None:
    """Warn about an implausible fraction of background, and about classes that are almost always present."""
    annotated = sum(total_seconds(recording.annotated) for recording in scan.recordings)
    seconds: dict[str, float] = defaultdict(float)
    for recording in scan.recordings:
        for event in recording.events:
            seconds[event.label] += event.end - event.start
    if not any(seconds.values()):
        return

    for label, total in seconds.items():
        if total > (1 - _MIN_BACKGROUND) * annotated:
            scan.notes.warn("Some classes are almost always present: {}. Choose the classes with --classes.", label)
    fraction = _background_seconds(scan.recordings) / annotated
    if fraction < _MIN_BACKGROUND:
        scan.notes.warn(
            f"Only {fraction:.1%} of the annotated time is background, so the model will predict an event almost "
            "everywhere. Unless the classes cover all behavior, also annotate time without events. If a "
            "label such as `none` or `0` means that nothing happens, drop it with --classes 'none=,*'."
        )
    elif fraction > _MAX_BACKGROUND:
        scan.notes.warn(
            f"{fraction:.1%} of the annotated time is background. If you coded only parts, list them in rows with "
            "the label `annotated`. Also check that the times are in seconds."
        )


def _kind(scan: DatasetScan, index: FileIndex) -> str:
    """Explain whether videos without label files are treated as clips or recordings, if that is not obvious."""
    if scan.dataset.label_files:
        return ""
    if scan.recordings:
        return "recordings, in which you mark events. For one label per video, pass --kind clips."
    if scan.notes.format == "no labels" or typical_seconds(index.files()[:1]) >= MIN_RECORDING_SECONDS:
        return "clips, each labeled as a whole. To mark events in them, pass --kind recordings."
    return ""


def _unlisted(scan: DatasetScan, index: FileIndex) -> str:
    """List the videos in the dataset's folders that no label file mentions."""
    if not scan.dataset.annotations:
        return ""
    files = set(index.files()) - set(match(scan.videos, index))
    files -= {file for recording in scan.recordings for file in recording.observation.files}
    names = sorted(printable(index.relative(file)) for file in files)
    return f"{counted(len(names), 'video')} that the labels do not name: {first_few(names, 3)}" if names else ""


def label_warnings(scan: DatasetScan, source: Path) -> list[str]:
    """List the likely mistakes in the labels that were read from the file or folder ``source``."""
    scan = replace(scan, notes=deepcopy(scan.notes))
    notes = scan.notes
    classes = [*scan.classes, ANNOTATED] if scan.recordings else scan.classes
    warn_about_classes(classes, notes)
    warn_about_groups(_given_groups(scan), notes)

    for path in label_files(source) if source.is_dir() else ():
        if path.as_posix() not in (*scan.dataset.label_files, scan.dataset.sheet):
            notes.warn(
                "Some files are not read: {}. If one holds your labels, pass it after the folder. For a table with "
                "one column per class, also name those columns with --classes.",
                path.name,
            )
    if source.is_dir():
        for name in unknown_files(str(source)):
            notes.warn(UNKNOWN_FILES, printable(name))
    _warn_of_class_fractions(scan)
    seconds = {one.file: one.seconds for one in scan.recordings if one.observation.is_whole_file}
    return notes.messages() + pieces_hints(seconds)


def _class_sizes(scan: DatasetScan) -> list[str]:
    if not scan.recordings:
        counts = Counter(label for video in scan.videos for label in video.labels)
        return [f"{label} ({counts[label]})" for label in scan.classes]
    durations = defaultdict(list)
    for recording in scan.recordings:
        for event in recording.events:
            durations[event.label].append(event.end - event.start)
    sizes = []
    for label, seconds in sorted(durations.items()):
        if any(seconds):
            sizes.append(f"{label} ({counted(len(seconds), 'event')}, {sum(seconds):,.1f} s)")
        else:
            sizes.append(f"{label} ({counted(len(seconds), 'point event')})")
    if not any(recording.annotated for recording in scan.recordings):
        return []
    return [*sizes, f"{BACKGROUND} ({_background_seconds(scan.recordings):,.1f} s)"]


def _annotated_time(scan: DatasetScan) -> str:
    """Describe the annotated time of all recordings, and of the least annotated ones."""
    ranked = sorted(scan.recordings, key=lambda recording: total_seconds(recording.annotated) / recording.duration)
    times = [f"{one.title} {total_seconds(one.annotated):,.0f} of {one.duration:,.0f} s" for one in ranked]
    annotated = sum(total_seconds(recording.annotated) for recording in scan.recordings)
    total = sum(recording.duration for recording in scan.recordings)
    return f"{annotated:,.0f} of {total:,.0f} s: {first_few(times)}"


def _sheet(scan: DatasetScan) -> str:
    """Describe what the study sheet adds to the recordings, or return an empty string if there is no sheet."""
    if not scan.dataset.sheet or not Path(scan.dataset.sheet).is_file():
        return ""
    observations = [recording.observation for recording in scan.recordings]
    files = {file for observation in observations for file in observation.files}
    subjects = {observation.subject for observation in observations} - {""}
    num_trimmed = sum(bool(observation.start or observation.end) for observation in observations)

    parts = [f"{counted(len(observations), 'observation')} in {counted(len(files), 'file')}"]
    parts += [f"{num_trimmed} with a start or end", counted(len(subjects), "subject")]
    for column in observations[0].columns:
        counts = Counter(observation.columns[column] or "empty" for observation in observations)
        parts.append(f"{column} ({first_few([f'{count} × {cell}' for cell, count in counts.items()], 5, ', ')})")
    return f"{Path(scan.dataset.sheet).name} gives {'; '.join(parts)}"


def _file_orders(scan: DatasetScan) -> list[str]:
    """List the files of each recording that has several, in playing order."""
    orders = []
    for files in dict.fromkeys(recording.observation.files for recording in scan.recordings):
        names = [printable(Path(file).name) for file in files]
        if len(names) > _MAX_JOINED_FILES:
            names[_MAX_JOINED_FILES - 2 : -1] = [f"{len(names) - _MAX_JOINED_FILES + 1} more"]
        if len(names) > 1:
            orders.append(f"{', '.join(names)} in {printable(Path(files[0]).parent.name)}")
    return orders


def describe_labels(scan: DatasetScan, source: Path) -> str:
    """Return a few lines for the terminal: classes, columns, groups, subsets, annotated time and warnings.

    Args:
        scan: The dataset as it was read.
        source: The file or folder that the user gave.
    """
    noun = "recording" if scan.recordings else "clip"
    files = [Path(path).name for path in scan.dataset.label_files]
    used = [name if name == role else f"{name} as {role}" for name, role in scan.notes.columns.items() if role]
    ignored = ", ".join(name for name, role in scan.notes.columns.items() if name and not role)
    roles = ", ".join(role for role in scan.notes.free_roles if role != "subset_1")
    if ignored and roles:
        ignored += f". To use one, pass --columns ROLE=NAME (roles: {roles})."
    if ignored and scan.recordings:
        ignored += " To see a column such as the treatment in the results, put it in the --sheet (docs/sheet.md)."
    groups = [f"{group} ({count})" for group, count in Counter(_given_groups(scan)).most_common()]
    subsets = Counter(video.subsets[0] for video in scan.videos)
    regions = dict.fromkeys(video.region.name for video in scan.videos if video.region)
    index = VideoIndex.of(scan.dataset)
    origin = scan.notes.format
    if origin == "no labels" and scan.dataset.codings and any(Path(scan.dataset.codings).glob("*.json")):
        origin = "labeled in review"

    lines = [
        ("Labels", f"{counted(len(scan.videos), noun)} in {first_few(files, 3) or source.name} ({origin})"),
        ("Kind", _kind(scan, index)),
        ("Not used", _unlisted(scan, index)),
        ("Sheet", _sheet(scan)),
        *(("Joined", order) for order in _file_orders(scan)),
        ("Regions", first_few(regions)),
        ("Classes", first_few(_class_sizes(scan), _MAX_CLASSES) or "none"),
        ("Columns", ", ".join(used)),
        ("Ignored", ignored),
        ("Groups", f"{len(groups)}: {first_few(groups)}" if groups else "none given"),
        ("Subsets", "; ".join(f"{name} ({count})" for name, count in subsets.most_common())),
        ("Annotated", _annotated_time(scan) if scan.recordings else ""),
        ("Multi-label", scan.multi_label_reason),
    ]
    if scan.dataset.codings and not scan.recordings and Path(scan.dataset.codings).exists():
        lines.append(("Edits", f"applied from {scan.dataset.codings}"))
    lines += [("Warning", warning) for warning in label_warnings(scan, source)]
    wrapper = textwrap.TextWrapper(shutil.get_terminal_size().columns, break_on_hyphens=False, break_long_words=False)
    wrapper.subsequent_indent = " " * 13
    return "\n".join(wrapper.fill(f"{title + ':':<13}{text}") for title, text in lines if text)
