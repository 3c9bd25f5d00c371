"""Find the mistakes in a table of labels that would otherwise become classes, in the workflow and in ``fit`` alike."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from pathlib import Path

from pipeline_lib.datasets.schema import LabelNotes
from pipeline_lib.datasets.times import UNITS_HINT, time_role
from pipeline_lib.utils.errors import UserError

_TIME_COLUMN = re.compile(r"(?<![a-z])(start|begin|onset|end|stop|offset)(time|frame|(?![a-z]))|^(from|to|duration)$")
# A name, a start and an end, as in `walk 1.5 3`, `walk:1.5-3` or `walk (0:01, 0:03)`.
_TIME = r"\d{1,9}(?:[.:]\d{1,9}){0,3}s?"
_INTERVAL = re.compile(rf"[^\W\d].{{0,200}}?[\s:@(\[,]{{1,3}}{_TIME}[\s,:-]{{1,3}}{_TIME}[)\]]?")


def refuse_ignored_times(path: Path, notes: LabelNotes, has_repeated_paths: bool) -> None:
    """Raise ``UserError`` if a table of whole videos has unused columns that say when in a video a label applies."""
    # In a table of predictions, a class may be called `start` or `stop`.
    unused = [column for column, role in notes.columns.items() if not role and not column.startswith("probability_")]
    times = [name for name in unused if _TIME_COLUMN.search(name) or time_role(name) in ("start", "end", "duration")]
    if len(times) > 1:
        raise UserError(
            f"{path}: the columns {', '.join(times)} would be ignored. If they are the times of events or segments, "
            f"call them start and end. {UNITS_HINT} If the videos are already trimmed, remove these columns. `fit` "
            "also takes `--columns start=NAME,end=NAME`, or `--columns start=,end=` to ignore them."
        )
    moments = [column for column in unused if time_role(column) in ("start", "time")]
    if moments and has_repeated_paths:
        raise UserError(
            f"{path} seems to have one row per frame or moment, but its column {moments[0]} would be ignored. Give "
            "each event one row, with its start and end in seconds (docs/labels.md). If each row labels a whole video, "
            "remove that column. `fit` also takes `--columns start=,end=` to ignore it."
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
    """Warn about class names that differ only in spelling and, unless ``declared``, about those that seem misread."""
    for names in _spellings(classes):
        notes.warn("These count as different classes: {}. If they are the same, use one spelling.", names)

    lowercase = {name.casefold() for name in classes}
    for name in sorted(set(classes).difference(declared)):
        words = set(re.findall(r"[\w.-]+", name.casefold())) - {"and", "or", "choices"}
        # Only in a table can `walk talk` or `1 3` be meant as several labels.
        has_classes = notes.columns and len(words) > 1 and (words <= lowercase or all(map(str.isdecimal, words)))
        if notes.columns and _INTERVAL.fullmatch(name):
            notes.warn("Each of these counts as one class: {}. Times belong in the columns start and end.", repr(name))
        elif has_classes or re.search(r"\w\s*[,+|;]\s*\w", name):
            notes.warn("Each of these counts as one class: {}. A table can give several labels as a|b.", repr(name))
        if re.fullmatch(r"(?i)nan?|n/a|null|\?+", name):
            notes.warn("These count as classes: {}. For a video without a label, leave the cell empty.", repr(name))


def warn_about_groups(groups: Iterable[str], notes: LabelNotes) -> None:
    """Warn about groups that differ only in their spelling, and could therefore end up on both sides of a split."""
    for names in _spellings(groups):
        notes.warn("These count as different groups: {}. If they are the same, use one spelling.", names)
