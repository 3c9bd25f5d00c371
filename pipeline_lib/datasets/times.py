"""Parse the times in a table of labels, and read their meaning and unit from the name of their column."""

import re
from typing import Literal

from pipeline_lib.datasets.annotation_files import CsvRow, finite

Unit = Literal["seconds", "milliseconds", "minutes", "hours", "frames", "clock", "unstated"]
"""The unit that a column's name states. ``clock`` names several, as ``mm:ss`` does. ``unstated`` is read as seconds."""

UNITS_HINT = (
    "Times are read as seconds, or as 1:23.5. For another unit, add it to the column names, as in start_ms "
    "or start_min (where 1.5 means 1:30)."
)

DURATION_TOLERANCE_SECONDS = 2.0
"""Clips are often cut at keyframes, so they can be this much longer or shorter than annotated."""

_UNIT_WORDS: dict[Unit, set[str]] = {
    "seconds": {"s", "ss", "sec", "secs", "second", "seconds"},
    "milliseconds": {"ms", "msec", "msecs", "millis", "millisecond", "milliseconds"},
    "minutes": {"mm", "min", "mins", "minute", "minutes"},
    "hours": {"h", "hh", "hr", "hrs", "hour", "hours"},
    "frames": {"f", "fr", "frame", "frames"},
}
_SECONDS_PER_UNIT = {"milliseconds": 0.001, "minutes": 60.0, "hours": 3600.0}
_ROLE_WORDS = {
    "start": {"start", "begin", "onset", "from", "first"},
    "end": {"end", "stop", "offset", "to", "until", "finish", "last"},
    "duration": {"duration", "dur", "len", "length"},
}
_TIME_WORDS = {"time", "timestamp", "t"}
_FILLER_WORDS = {"in", "of", "index", "idx", "number", "no", "event"}
# 1:02:03.5 or 62:03.5
_CLOCK = re.compile(r"(?:(\d{1,3}):)?(\d{1,3}):([0-5]?\d(?:[.,]\d+)?)", re.ASCII)
_DECIMAL_COMMA = re.compile(r"\d+,\d+([eE]-\d+)?")
_MAY_BE_THOUSANDS = re.compile(r"[1-9]\d{0,2},\d{3}")


def _words(column: str) -> set[str]:
    """Split a column name such as ``Begin Time - msec`` or ``startFrame`` into lowercase words."""
    spaced = re.sub(r"(start|begin|onset|offset|stop|^end|duration|timestamp|time|frames?)", r" \1 ", column.lower())
    return set(re.findall(r"[a-z]+", spaced))


def stated_unit(column: str) -> Unit:
    """Return the unit in the name of a column.

    Examples:
        >>> [stated_unit(name) for name in ("Begin Time - msec", "Begin Time - ss.msec", "startFrame", "onset")]
        ['milliseconds', 'seconds', 'frames', 'unstated']
    """
    words = _words(column)
    units = [unit for unit, spellings in _UNIT_WORDS.items() if words & spellings]
    if words & _TIME_WORDS and "frame" in words:
        # `frame_time` is the time of a frame, whereas `time (frames)` counts frames.
        units.remove("frames")
    if units == ["seconds", "milliseconds"]:
        return "seconds"
    return "clock" if len(units) > 1 else units[0] if units else "unstated"


def time_role(column: str) -> str:
    """Return whether a column is named like a ``start``, ``end``, ``duration`` or ``time``, or else an empty string."""
    words = _words(column)
    remaining = words.difference(_TIME_WORDS, _FILLER_WORDS, *_UNIT_WORDS.values())
    if not remaining:
        # Single letters, such as the h of a bounding box, are too common to be taken for a unit on their own.
        return "time" if words & _TIME_WORDS or any(len(word) > 1 for word in words - _FILLER_WORDS) else ""
    return next((role for role, spellings in _ROLE_WORDS.items() if remaining <= spellings), "")


def is_time(cell: str) -> bool:
    """Return whether a cell holds a number or a clock time."""
    return re.fullmatch(r"\d[\d:.,]*", cell) is not None


def parse_time(row: CsvRow, role: str, unit: Unit = "seconds") -> float:
    """Parse a cell as seconds.

    Raises:
        UserError: If the cell is not a time, or if it could be read in two ways.
    """
    text = row.get(role, "")
    clock = _CLOCK.fullmatch(text)
    if clock:
        return 3600 * int(clock[1] or 0) + 60 * int(clock[2]) + float(clock[3].replace(",", "."))
    if _MAY_BE_THOUSANDS.fullmatch(text):
        raise row.error(f"the comma in {text} is ambiguous. Use a decimal point and no thousands separator.")
    if unit == "clock":
        raise row.error(f"the {role} is {text!r:.40}, but its column calls for a clock time such as 1:23.5.")
    try:
        number = finite(text.replace(",", ".") if _DECIMAL_COMMA.fullmatch(text) else text)
    except ValueError:
        raise row.error(f"{role} is {text!r:.200}, not a number. Write it as 83.5, 1:23.5 or 0:01:23.5.") from None
    return round(number * _SECONDS_PER_UNIT[unit], 6) if unit in _SECONDS_PER_UNIT else number
