"""Named rectangles of a video, such as the arenas that one camera records side by side (docs/labels.md)."""

import csv
import io
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import NamedTuple

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import normalize_path

ALL_VIDEOS = ""
"""The path of the regions that apply to every video without regions of its own."""
COLUMNS = ("path", "region", "left", "top", "width", "height")
MIN_SIDE = 16
MIN_OVERLAP = 0.6
"""The IoU from which two boxes show the same arena. A box around two adjacent arenas has 0.5 with each of them."""


class Region(NamedTuple):
    """A named rectangle, in pixels of the upright frame as a player displays it."""

    name: str
    left: int
    top: int
    width: int
    height: int

    @property
    def box(self) -> tuple[int, int, int, int]:
        """The left edge, top edge, width and height."""
        return self.left, self.top, self.width, self.height

    def overlap(self, other: "Region") -> float:
        """Return the intersection over union of two regions."""
        width = min(self.left + self.width, other.left + other.width) - max(self.left, other.left)
        height = min(self.top + self.height, other.top + other.height) - max(self.top, other.top)
        intersection = max(width, 0) * max(height, 0)
        return intersection / (self.width * self.height + other.width * other.height - intersection)

    def check_inside(self, width: int, height: int, video: str) -> None:
        """Raise ``UserError`` unless the region fits into a frame.

        Args:
            width: The displayed width of the frame, in pixels.
            height: Its displayed height.
            video: The name of the video, for the message.
        """
        if self.left + self.width > width or self.top + self.height > height:
            raise UserError(
                f"The region {self.name} extends to x = {self.left + self.width}, y = {self.top + self.height}, but "
                f"{video} is {width}×{height}. Give its left, top, width and height in pixels."
            )


Regions = Mapping[str, Sequence[Region]]
"""The regions of each video, by the end of its path or by ``ALL_VIDEOS``."""


def pair_regions(first: Sequence[Region | None], second: Sequence[Region | None]) -> dict[int, int]:
    """Pair the regions that show the same part of a video, and map each index in ``first`` to one in ``second``.

    None stands for a video without regions. Names matter only among regions that overlap equally.
    """
    scores = {}
    for (index, one), (other_index, other) in product(enumerate(first), enumerate(second)):
        if one is None and other is None:
            scores[index, other_index] = (1.0, True)
        elif one and other and one.overlap(other) >= MIN_OVERLAP:
            scores[index, other_index] = (one.overlap(other), one.name == other.name)

    pairs: dict[int, int] = {}
    for index, other_index in sorted(scores, key=scores.__getitem__, reverse=True):
        if index not in pairs and other_index not in pairs.values():
            pairs[index] = other_index
    return pairs


def make_region(name: str, box: Sequence[object], origin: str) -> Region:
    """Build a region from user input, or raise ``UserError``.

    Args:
        name: The region's name.
        box: Left, top, width and height in pixels, as numbers or strings.
        origin: The option or the line of a file that gave them, for the message.
    """
    name = name.strip()
    if not re.fullmatch(r"\w[\w .+#()-]*", name):
        raise UserError(f"{origin}: the region name {name!r} may only contain letters, digits, spaces, _ and -.")
    try:
        left, top, width, height = (round(float(str(number))) for number in box)
    except (ValueError, OverflowError):
        raise UserError(f"{origin}: a region needs four numbers: left, top, width and height in pixels.") from None
    if min(left, top) < 0 or min(width, height) < MIN_SIDE:
        raise UserError(f"{origin}: left and top must be at least 0, and width and height at least {MIN_SIDE} pixels.")
    return Region(name, left, top, width, height)


def _add(regions: dict[str, list[Region]], video: str, region: Region, origin: str) -> None:
    siblings = regions.setdefault(video, [])
    if any(other.name == region.name for other in siblings):
        raise UserError(f"{origin}: there is already a region called {region.name}. Region names must be unique.")
    siblings.append(region)


def read_regions(path: Path) -> dict[str, list[Region]]:
    """Read a CSV with ``COLUMNS`` as ``Regions``. A row without a ``path`` applies to all videos."""
    try:
        header, *lines = path.read_text("utf-8-sig").splitlines() or [""]
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"{path}: the regions cannot be read ({error}).") from None
    delimiter = max(",;\t", key=header.count)
    columns = [name.strip(' "').lower() for name in header.split(delimiter)]
    # An unknown column may be a misnamed `path`, without which the rows would apply to all videos.
    if {"path", *columns} != set(COLUMNS):
        raise UserError(f"{path}: the columns must be {','.join(COLUMNS)}, of which path is optional.")

    regions: dict[str, list[Region]] = {}
    reader = csv.DictReader(lines, columns, restval="", delimiter=delimiter)
    for row in reader:
        origin = f"{path}, line {reader.line_num + 1}"
        region = make_region(row["region"], [row[column] for column in COLUMNS[2:]], origin)
        _add(regions, row.get("path", ALL_VIDEOS).strip(), region, origin)
    return regions


def write_regions(path: Path, regions: Regions) -> None:
    """Atomically write the CSV that ``read_regions`` reads."""
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(COLUMNS)
    for video, video_regions in regions.items():
        writer.writerows((video, *region) for region in video_regions)
    write_bytes(path, text.getvalue().encode())


def parse_regions(options: Iterable[str]) -> dict[str, list[Region]]:
    """Parse the values of ``--region`` as ``Regions``. Each is ``NAME=LEFT,TOP,WIDTH,HEIGHT`` or the path of a CSV."""
    regions: dict[str, list[Region]] = {}
    for option in options:
        origin = f"--region {option}"
        name, separator, box = option.partition("=")
        if Path(option).is_file():
            for video, video_regions in read_regions(Path(option)).items():
                for region in video_regions:
                    _add(regions, video, region, origin)
        elif separator:
            _add(regions, ALL_VIDEOS, make_region(name, box.split(","), origin), origin)
        else:
            raise UserError(f"{origin}: expected NAME=LEFT,TOP,WIDTH,HEIGHT or an existing CSV file of regions.")
    return regions


def names_video(path: str, video: str) -> bool:
    """Return whether ``path``, a cell of the regions file, matches the end of the path of ``video``."""
    tail = normalize_path(path).lstrip("/")
    # An absolute Windows path starts with a drive letter instead of a slash.
    return f"/{normalize_path(Path(video).absolute())}".endswith(f"/{tail}")


def regions_for(regions: Regions, video: str) -> list[Region]:
    """Return the regions of the longest path that names ``video``, or else those of all videos. There may be none."""
    paths = [path for path in regions if names_video(path, video)]
    return list(regions.get(max(paths, key=len, default=ALL_VIDEOS), ()))
