"""Tell the user how their labels were read, and what looks wrong in them."""

import shutil
import textwrap
from collections import Counter, defaultdict
from collections.abc import Sequence
from copy import deepcopy
from pathlib import Path

from flowdistill.fitting.labels.reading import Labels
from flowdistill.fitting.labels.recording import Recording, is_multi_label, is_partly_scored, overlaps
from flowdistill.inference.events import Span, subtract_spans, total_seconds
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import TEST, UNLABELED, LabelNotes
from pipeline_lib.utils.errors import counted, first_few

_MAX_CLASSES = 60
# A background fraction outside this range suggests that the labels were misread.
_MIN_BACKGROUND = 0.05
_MAX_BACKGROUND = 0.98


def _background_seconds(recordings: Sequence[Recording]) -> float:
    """Return the time in which all classes are known to be absent."""
    seconds = 0.0
    for recording in recordings:
        spans = [Span(event.start, event.end) for event in recording.events]
        spans += [span for unscored in recording.unscored.values() for span in unscored]
        seconds += total_seconds(subtract_spans(recording.annotated, spans))
    return seconds


def _warn_of_class_fractions(recordings: Sequence[Recording], notes: LabelNotes) -> None:
    """Warn about an implausible fraction of background, and about classes that are almost always present."""
    annotated = sum(total_seconds(recording.annotated) for recording in recordings)
    seconds: dict[str, float] = defaultdict(float)
    for recording in recordings:
        for event in recording.events:
            seconds[event.label] += event.end - event.start
    if not any(seconds.values()):
        return

    for label, total in seconds.items():
        if total > (1 - _MIN_BACKGROUND) * annotated:
            notes.warn("Some classes are almost always present: {}. Choose the classes with --classes.", label)
    fraction = _background_seconds(recordings) / annotated
    if fraction < _MIN_BACKGROUND:
        notes.warn(
            f"Only {fraction:.1%} of the annotated time is background, so the model will predict an event almost "
            "everywhere. Unless the classes cover everything that happens, also annotate time without events. If a "
            "label such as `none` or `0` means that nothing happens, drop it with --classes 'none=,*'."
        )
    elif fraction > _MAX_BACKGROUND:
        notes.warn(
            f"{fraction:.1%} of the annotated time is background. If you annotated only parts, list them in rows with "
            "the label `annotated`. Also check that the times are in seconds."
        )


def _multi_label_reason(labels: Labels) -> str:
    """Explain why the dataset is multi-label, or return an empty string if it is not."""
    trained = [recording for recording in labels.recordings if recording.subset != TEST]
    if is_partly_scored(trained):
        return "because some classes were not annotated everywhere"
    if is_multi_label(trained):
        for recording in trained:
            for first, second in overlaps(recording.events):
                return f"because {first.label} and {second.label} overlap at {second.start:g} s in {recording.name}"
    for video in labels.videos:
        if not labels.recordings and len(video.labels) != 1 and UNLABELED not in video.subsets:
            return f"because {video.names[0]} has {' and '.join(video.labels) or 'none of the classes'}"
    return ""


def label_warnings(labels: Labels) -> list[str]:
    """List the likely mistakes in the labels."""
    notes = deepcopy(labels.listing.notes)
    _warn_of_class_fractions(labels.recordings, notes)
    return notes.messages()


def _class_sizes(labels: Labels) -> list[str]:
    if not labels.recordings:
        counts = Counter(label for video in labels.videos for label in video.labels)
        return [f"{label} ({counts[label]})" for label in labels.classes]
    durations = defaultdict(list)
    for recording in labels.recordings:
        for event in recording.events:
            durations[event.label].append(event.end - event.start)
    sizes = []
    for label, seconds in sorted(durations.items()):
        if any(seconds):
            sizes.append(f"{label} ({counted(len(seconds), 'event')}, {sum(seconds):,.1f} s)")
        else:
            sizes.append(f"{label} ({counted(len(seconds), 'point event')})")
    return [*sizes, f"{BACKGROUND} ({_background_seconds(labels.recordings):,.1f} s)"]


def _annotated_time(labels: Labels) -> str:
    """Describe the annotated time of all recordings, and of the least annotated ones."""
    ranked = sorted(labels.recordings, key=lambda recording: total_seconds(recording.annotated) / recording.duration)
    times = [f"{one.name} {total_seconds(one.annotated):,.0f} of {one.duration:,.0f} s" for one in ranked]
    annotated = sum(total_seconds(recording.annotated) for recording in labels.recordings)
    total = sum(recording.duration for recording in labels.recordings)
    return f"{annotated:,.0f} of {total:,.0f} s: {first_few(times)}"


def describe_labels(labels: Labels) -> str:
    """Return a few lines for the terminal: classes, columns, groups, subsets, annotated time and warnings."""
    notes = labels.listing.notes
    noun = "recording" if labels.recordings else "clip"
    source = first_few(labels.listing.sources) or Path(labels.dataset.videos[0]).name
    group_sizes = Counter(video.group for video in labels.videos if video.group)
    groups = [f"{group} ({count})" for group, count in group_sizes.most_common()]
    subsets = Counter(video.subsets[0] for video in labels.videos)

    used = [name if name == role else f"{name} as {role}" for name, role in notes.columns.items() if role]
    ignored = ", ".join(name for name, role in notes.columns.items() if name and not role)
    roles = ", ".join(role for role in notes.free_roles if role != "subset_1")
    if ignored and roles:
        ignored += f". To use one, pass --columns ROLE=NAME (roles: {roles})."

    lines = [
        ("Labels", f"{counted(len(labels.videos), noun)} in {source} ({notes.format})"),
        ("Classes", first_few(_class_sizes(labels), _MAX_CLASSES)),
        ("Columns", ", ".join(used)),
        ("Ignored", ignored),
        ("Groups", f"{len(groups)}: {first_few(groups)}" if groups else "none given"),
        ("Subsets", "; ".join(f"{name} ({count})" for name, count in subsets.most_common())),
        ("Annotated", _annotated_time(labels) if labels.recordings else ""),
        ("Window", f"{labels.window:g} s" if labels.window else ""),
        ("Multi-label", _multi_label_reason(labels)),
        *(("Warning", warning) for warning in label_warnings(labels)),
    ]
    wrapper = textwrap.TextWrapper(shutil.get_terminal_size().columns, break_on_hyphens=False, break_long_words=False)
    wrapper.subsequent_indent = " " * 13
    return "\n".join(wrapper.fill(f"{title + ':':<13}{text}") for title, text in lines if text)
