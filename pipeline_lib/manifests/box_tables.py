"""A dataset of one's own for action detection: videos, and a CSV of boxes."""

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from pipeline_lib.configuration.data import Dataset
from pipeline_lib.configuration.keyframes import EMPTY, EXCLUDED
from pipeline_lib.errors import UserError
from pipeline_lib.manifests.annotation_files import (
    DOCUMENT,
    all_sources,
    annotation_lists,
    class_list,
    number,
    sniff_rows,
)
from pipeline_lib.manifests.dividing import divide
from pipeline_lib.manifests.matching import split_ending
from pipeline_lib.manifests.schema import Box, Keyframe, ListedVideo, Listing
from pipeline_lib.manifests.tables import LIST_NAMES, group_of, named_list

_CORNERS = ("x1", "y1", "x2", "y2")


class _Video(NamedTuple):
    """What the rows of a video say of it."""

    path: str
    subset: str
    group: str
    labels: set[str]


def read(dataset: Dataset) -> Listing:
    """Read CSVs with the columns ``path``, ``time`` or ``frame``, ``x1``, ``y1``, ``x2``, ``y2`` and ``label``.

    A row is a box. ``time`` is in seconds, ``frame`` the number of a frame, from 0. The corners are shares of the
    frame's width and height; with the columns ``width`` and ``height``, the size of the frame, they are pixels.
    ``label`` may hold several labels with ``|`` between them, or none: then somebody is there and does nothing that has
    a class. A row without corners is a keyframe at which nobody is; one whose ``status`` is ``excluded`` is not
    judged, whatever other rows say of it. A row that occurs twice counts once. Optional: ``person`` (a number that
    follows somebody through the video), ``subset`` and ``group`` as in the format ``table``. ``annotations.labels`` may
    name a file of classes.

    Raises:
        UserError: a column is missing, a value is not allowed, or the rows of a video contradict each other.
    """
    lists = annotation_lists(dataset)
    boxes: list[Box] = []
    keyframes: list[Keyframe] = []
    found: dict[str, _Video] = {}
    units = set()
    for key, path in lists.items():
        default = named_list(key, lists)
        for line, row in sniff_rows(path, ("path", *_CORNERS, "label")):
            unit = "frame" if "frame" in row else "time"
            if unit not in row:
                raise UserError(
                    f"{path}: column time (seconds) or frame (from 0) is missing; {DOCUMENT} has an example."
                )
            units.add(unit)
            time, id = number(row[unit], path, line, unit), split_ending(row["path"])[0]
            if not row["path"] or time < 0:
                raise UserError(f"{path}:{line}: {'path is empty' if not row['path'] else f'{unit} is below 0'}.")
            labels = [label.strip() for label in row["label"].split("|") if label.strip()]
            video = _video(row, default, dataset.group_pattern, path, line)
            known = found.setdefault(id, video)
            if known[:3] != video[:3]:
                raise UserError(f"{path}:{line}: {row['path']} has another path, list or group than in an earlier row.")
            known.labels.update(labels)
            if row.get("status", "") not in ("", EXCLUDED):
                raise UserError(f"{path}:{line}: status is {row['status']!r:.200}; it must be {EXCLUDED} or empty.")
            if row.get("status") or not any(row[name] for name in _CORNERS):
                keyframes.append(Keyframe(id, time, row.get("status") or EMPTY))
                continue
            person = int(number(row["person"], path, line, "person")) if row.get("person") else -1
            corners = _corners(row, path, line)
            boxes += [Box(id, time, *corners, label, person) for label in labels or [""]]
    if len(units) > 1:
        raise UserError(
            f"{', '.join(map(str, lists.values()))}: one list has `time`, the other `frame`; use one of them in both."
        )
    excluded = {one[:2] for one in keyframes if one.status == EXCLUDED}
    boxes = [box for box in dict.fromkeys(boxes) if box[:2] not in excluded]
    keyframes = [one for one in keyframes if one.status == EXCLUDED or one[:2] not in excluded]
    videos = [
        ListedVideo(id, tuple(sorted(one.labels)), (one.subset,) * dataset.num_splits, (one.path,), group=one.group)
        for id, one in found.items()
    ]
    divided = [video for video in videos if any(video.subsets)]
    undivided = [video for video in videos if not any(video.subsets)]
    if not divided:
        undivided = divide(undivided, dataset.validation_fraction)
    videos = [*divided, *undivided]
    return Listing(videos, all_sources(dataset), class_list(dataset), boxes, keyframes, "frame" in units)


def _video(row: Mapping[str, str], default: str, pattern: str | None, path: Path, line: int) -> _Video:
    name = (row.get("subset") or row.get("split") or default).lower()
    if name not in LIST_NAMES:
        raise UserError(f"{path}:{line}: subset is {name!r:.200}; it must be train, validation, unlabeled or empty.")
    group = row.get("group") or group_of(split_ending(row["path"])[0], pattern)
    return _Video(row["path"], LIST_NAMES[name], group, set())


def _corners(row: Mapping[str, str], path: Path, line: int) -> tuple[float, float, float, float]:
    """The corners as shares of the frame.

    Raises:
        UserError: they do not lie in the frame, or are in the wrong order.
    """
    x1, y1, x2, y2 = (number(row[name], path, line, name) for name in _CORNERS)
    if row.get("width") and row.get("height"):
        width, height = (number(row[name], path, line, name) for name in ("width", "height"))
        if min(width, height) <= 0:
            raise UserError(f"{path}:{line}: a frame of {width:g}×{height:g} pixels.")
        x1, y1, x2, y2 = x1 / width, y1 / height, x2 / width, y2 / height
    if not (0 <= x1 < x2 <= 1 and 0 <= y1 < y2 <= 1):
        raise UserError(
            f"{path}:{line}: the box {x1:g}, {y1:g}, {x2:g}, {y2:g} is empty or does not lie in the frame. Corners are "
            "shares of the frame's width and height; for pixels add the columns width and height, the frame's size."
        )
    return x1, y1, x2, y2
