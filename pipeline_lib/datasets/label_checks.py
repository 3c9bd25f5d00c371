"""Find the mistakes in a table of labels that would otherwise become classes, in the workflow and in ``fit`` alike."""

import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from pipeline_lib.datasets.reserved_labels import ANNOTATED
from pipeline_lib.datasets.schema import LabelNotes, ListedVideo
from pipeline_lib.datasets.times import UNITS_HINT, time_role
from pipeline_lib.utils.errors import UserError

_ITEM_SEPARATOR = r"\s*[,+/&]\s*|(?<=\d) +(?=\d)"
_TIME_COLUMN = re.compile(r"(?<![a-z])(start|begin|onset|end|stop|offset)(time|frame|(?![a-z]))|^(from|to|duration)$")
# A name, a start and an end, as in `walk 1.5 3`, `walk:1.5-3` or `walk (0:01, 0:03)`.
_TIME = r"\d{1,9}(?:[.:]\d{1,9}){0,3}s?"
_INTERVAL = re.compile(rf"[^\W\d].{{0,200}}?[\s:@(\[,]{{1,3}}{_TIME}[\s,:-]{{1,3}}{_TIME}[)\]]?")


def refuse_joined_labels(classes: Collection[str]) -> None:
    """Raise ``UserError`` if a class name seems to list other classes, as ``walk, talk`` or ``walk+talk`` does."""
    names = {name.casefold() for name in classes}
    items = {name: set(re.split(_ITEM_SEPARATOR, name.casefold())) - {""} for name in classes}
    counts = Counter(itertools.chain(*items.values()))
    for name in sorted(classes):
        words = set(re.findall(r"[\w.-]+", name.casefold())) - {"and", "or", "choices"}
        has_shared_items = items[name] & names or all(counts[item] > 1 for item in items[name])
        if (len(words) > 1 and words <= names) or (len(items[name]) > 1 and has_shared_items):
            raise UserError(
                f"The label {name!r} looks like a list of classes. Separate several labels with |, as in walk|talk. "
                "If it is one class, join its words with _."
            )


def refuse_events(videos: Sequence[ListedVideo]) -> None:
    """Raise ``UserError`` if the labels of clips are really events, with their times or their annotated spans."""
    counts = Counter(label for video in videos for label in video.labels)
    intervals = [label for label in counts if _INTERVAL.fullmatch(label)]
    # Unlike times, a range in the name of a class, such as `age 10-20`, recurs.
    if 2 * len(intervals) > sum(counts[label] for label in intervals):
        raise UserError(
            f"The label {intervals[0]!r} seems to include a start and an end. Put those into the columns start and "
            "end, with one row per event. If it is one class, join its words with _."
        )
    if any(video.trim and ANNOTATED in video.labels for video in videos):
        raise UserError(
            f"The label `{ANNOTATED}` marks the labeled part of a recording, and cannot be a class of clips. Remove "
            f"those rows, or drop them with `--classes '{ANNOTATED}=,*'`."
        )


def ignored_time_columns(notes: LabelNotes) -> list[str]:
    """List the unused columns of a table that are named like a start, an end or a duration."""
    return [
        column
        for column, role in notes.columns.items()
        if not role and (_TIME_COLUMN.search(column) or time_role(column) in ("start", "end", "duration"))
    ]


def refuse_ignored_times(path: Path, notes: LabelNotes, has_repeated_paths: bool) -> None:
    """Raise ``UserError`` if a table of whole videos has unused columns that say when in a video a label applies."""
    times = ignored_time_columns(notes)
    if len(times) > 1:
        raise UserError(
            f"{path}: the columns {', '.join(times)} would be ignored. If they are the times of events, name them "
            f"with `--columns start=NAME,end=NAME`. {UNITS_HINT} If the videos are already trimmed, pass `--columns "
            "start=,end=`."
        )
    moments = [column for column, role in notes.columns.items() if not role and time_role(column) in ("start", "time")]
    if moments and has_repeated_paths:
        raise UserError(
            f"{path} seems to have one row per frame or moment, but its column {moments[0]} would be ignored. Give "
            "each event one row, with its start and end in seconds (docs/labels.md). If each row labels a whole video, "
            "pass `--columns start=,end=`."
        )


def _spelling(name: str) -> str | float:
    """Normalize a name so that variants compare equal, such as ``Fall down`` and ``fall_down``, or 1 and 01."""
    if re.fullmatch(r"-?\d+(\.\d*)?", name):
        return float(name)
    return re.sub(r"(?<!\d)[\s_.'-]|[\s_.'-](?!\d)", "", name.casefold())


def _spellings(names: Iterable[str]) -> list[str]:
    variants = defaultdict(list)
    for name in sorted(set(names)):
        variants[_spelling(name)].append(repr(name))
    return [" and ".join(names) for names in variants.values() if len(names) > 1]


def warn_about_classes(classes: Collection[str], notes: LabelNotes, declared: Collection[str] = ()) -> None:
    """Warn about class names that differ only in spelling and, unless ``declared``, about lists and missing values."""
    for names in _spellings(classes):
        notes.warn("These count as different classes: {}. If they are the same, use one spelling.", names)
    for name in sorted(set(classes).difference(declared)):
        if re.search(r"\w\s*[,+|;]\s*\w", name):
            notes.warn("Each of these counts as one class: {}. A table can give several labels as a|b.", repr(name))
        if re.fullmatch(r"(?i)nan?|n/a|null|\?+", name):
            notes.warn("These count as classes: {}. For a video without a label, leave the cell empty.", repr(name))


def warn_about_groups(groups: Iterable[str], notes: LabelNotes) -> None:
    """Warn about groups that differ only in their spelling, and could therefore end up on both sides of a split."""
    for names in _spellings(groups):
        notes.warn("These count as different groups: {}. If they are the same, use one spelling.", names)
