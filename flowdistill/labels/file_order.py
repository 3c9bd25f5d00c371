"""Put the files of a recording in order by their names, and recognize names that leave the order in doubt."""

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import PurePosixPath

from pipeline_lib.datasets.matching import split_suffix

# GoPro writes the chapter before the number of the recording. Older cameras call the first chapter GOPR.
_GOPRO = re.compile(r"G(?:OPR|[HXLPS](\d\d))(\d{4})", re.IGNORECASE)
_YEAR_FIRST = re.compile(r"(?<!\d)(?:19|20)\d\d[-_.]?[01]\d[-_.]?[0-3]\d(?:[-_ t.]*\d\d(?:[-_.:hm]?\d\d){1,2})?")
_YEAR_LAST = re.compile(r"(?<!\d)(?:\d\d?[-_.]\d\d?[-_.]|\d{4})(?:19|20)\d\d(?!\d)")
_TIME = re.compile(r"(?<!\d)[012]\d[-_.:h][0-5]\d[-_.:m][0-5]\d(?!\d)")


def natural_order(name: str) -> list[str | int]:
    """Return a sort key that compares numbers by value, so that ``part2`` comes before ``part10``."""
    parts = re.split(r"(\d+)", split_suffix(name)[0].casefold())
    return [int(part) if index % 2 else part for index, part in enumerate(parts)]


def _is_ascending(keys: Sequence[Sequence[int]]) -> bool:
    return list(keys) == sorted(keys, key=tuple)


def _numbers(stem: str) -> list[str]:
    """List the numbers in a name. A date that begins with the year, or a time of day, counts as one number."""
    for pattern in (_YEAR_FIRST, _TIME):
        stem = pattern.sub(lambda match: re.sub(r"\D", "", match[0]), stem)
    return re.findall(r"\d+", stem)


def seconds_between(first: str, second: str) -> float | None:
    """Return the seconds between the timestamps in two file names, or None unless they have different timestamps.

    Examples:
        >>> seconds_between("cam_2024-03-01_23-55-00.mp4", "cam_2024-03-02_00-05-00.mp4")
        600.0
    """
    stems = [PurePosixPath(file).stem.casefold() for file in (first, second)]
    for pattern, layout in ((_YEAR_FIRST, "%Y%m%d%H%M%S"), (_TIME, "%H%M%S")):
        stamps = [re.sub(r"\D", "", match[0]) for match in map(pattern.search, stems) if match]
        # A timestamp needs its seconds, and strptime would also accept fields with a single digit.
        if len(set(stamps)) == 2 and all(len(stamp) in (6, 14) for stamp in stamps):
            with suppress(ValueError):
                earlier, later = (datetime.strptime(stamp, layout).replace(tzinfo=UTC) for stamp in stamps)
                return (later - earlier).total_seconds()
    return None


def has_next_number(first: str, second: str, seconds: float) -> bool:
    """Return whether the numbers in two file names allow ``second`` to follow ``first``, which lasts ``seconds``.

    The last number that changes must count the files without a gap, or give a position in minutes or in a finer unit.

    Examples:
        >>> [has_next_number("cam_0.mp4", f"cam_{number}.mp4", 600) for number in (1, 2, 10, 600)]
        [True, False, True, True]
    """
    numbers = [_numbers(PurePosixPath(file).stem.casefold()) for file in (first, second)]
    steps = [int(later) - int(earlier) for earlier, later in zip(*numbers, strict=False) if earlier != later]
    if not steps:
        return False
    step = steps[-1]
    return step == 1 or math.isclose(60 * step, seconds, rel_tol=0.1) or step >= 0.9 * seconds


def _doubt_about_numbers(stems: Sequence[str]) -> str:
    """Check sorted names that differ only in their numbers."""
    dates = {match[0] for match in map(_YEAR_LAST.search, stems) if match and not _YEAR_FIRST.search(match.string)}
    if len(dates) > 1:
        return "their dates do not begin with the year"

    columns = [column for column in zip(*map(_numbers, stems), strict=False) if len(set(map(int, column))) > 1]
    if not columns:
        return "their numbers are equal"
    # The order is certain only if it does not matter which number counts first.
    if not _is_ascending([[int(number) for number in reversed(row)] for row in zip(*columns, strict=True)]):
        return "several numbers change from name to name"

    first, last = columns[0][0], columns[0][-1]
    largest_gap = max(int(later) - int(earlier) for earlier, later in pairwise(columns[0]))
    if len(first) > 2 and first.startswith("00") and last.startswith(("99", "23")) and largest_gap > int(last) / 2:
        return "their counter or clock seems to have started over"
    return ""


def order_doubt(files: Sequence[str]) -> str:
    """Explain why files that are sorted by ``natural_order`` may be out of order, or return an empty string.

    Examples:
        >>> order_doubt(["part2.mp4", "part10.mp4"])
        ''
        >>> order_doubt(["GH010007.MP4", "GH010008.MP4", "GH020007.MP4"])
        'a GoPro numbers the chapter before the recording'
    """
    stems = [PurePosixPath(file).stem.casefold() for file in files]
    if len(stems) < 2:
        return ""

    chapters = list(filter(None, map(_GOPRO.fullmatch, stems)))
    if len(chapters) == len(stems):
        keys = [(int(match[2]), int(match[1] or 0)) for match in chapters]
        return "" if _is_ascending(keys) else "a GoPro numbers the chapter before the recording"

    # Some recorders give no number to the first file.
    if all(stem.startswith(stems[0]) and re.fullmatch(r"\W*_?\d+\W*", stem[len(stems[0]) :]) for stem in stems[1:]):
        return ""
    if len({re.sub(r"\d+", "0", stem) for stem in stems}) == 1:
        return _doubt_about_numbers(stems)
    is_lettered = len({stem[:-1] for stem in stems}) == 1
    return "" if is_lettered else "their names differ in more than a number"
