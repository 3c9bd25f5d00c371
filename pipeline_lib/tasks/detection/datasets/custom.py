"""Importer for custom action detection datasets: videos and a CSV of boxes."""

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import (
    DOCUMENT,
    all_sources,
    annotation_paths,
    class_list,
    number,
    sniff_rows,
)
from pipeline_lib.data.datasets.custom import SUBSET_ALIASES, group_of, subset_for_key
from pipeline_lib.data.manifest.matching import split_suffix
from pipeline_lib.data.manifest.schema import Box, Keyframe, ListedVideo, Listing
from pipeline_lib.data.manifest.split import divide
from pipeline_lib.tasks.detection.keyframes_config import EMPTY, EXCLUDED
from pipeline_lib.utils.errors import UserError

_CORNERS = ("x1", "y1", "x2", "y2")


class _Video(NamedTuple):
    """Per-video fields collected from the CSV rows."""

    path: str
    subset: str
    group: str
    labels: set[str]


def read(dataset: DatasetConfig) -> Listing:
    """Read CSVs with the columns ``path``, ``time`` or ``frame``, ``x1``, ``y1``, ``x2``, ``y2`` and ``label``.

    Each row is one box, and duplicate rows count once. ``time`` is in seconds and ``frame`` is a 0-based index.
    Coordinates are normalized to [0, 1], or in pixels if the columns ``width`` and ``height`` give the frame size.
    ``label`` holds ``|``-separated labels, or is empty for a person who performs none of the actions. A row without
    coordinates marks an empty keyframe. A row with the ``status`` ``excluded`` excludes its keyframe from evaluation,
    overriding other rows.

    Optional columns are ``person`` (an integer track ID), and ``subset`` and ``group`` as in the ``table`` format.
    ``annotations.labels`` may point to a class list.

    Raises:
        UserError: If a column is missing, a value is invalid, or the rows of a video conflict.
    """
    csv_paths = annotation_paths(dataset)
    boxes: list[Box] = []
    keyframes: list[Keyframe] = []
    videos_by_id: dict[str, _Video] = {}
    units = set()
    for key, path in csv_paths.items():
        default = subset_for_key(key, csv_paths)
        for line, row in sniff_rows(path, ("path", *_CORNERS, "label")):
            unit = "frame" if "frame" in row else "time"
            if unit not in row:
                raise UserError(
                    f"{path}: column time (seconds) or frame (from 0) is missing; {DOCUMENT} has an example."
                )
            units.add(unit)
            time, id = number(row[unit], path, line, unit), split_suffix(row["path"])[0]
            if not row["path"] or time < 0:
                raise UserError(f"{path}:{line}: {'path is empty' if not row['path'] else f'{unit} is below 0'}.")
            labels = [label.strip() for label in row["label"].split("|") if label.strip()]
            video = _video(row, default, dataset.group_pattern, path, line)
            first = videos_by_id.setdefault(id, video)
            if first[:3] != video[:3]:
                raise UserError(f"{path}:{line}: {row['path']} has another path, list or group than in an earlier row.")
            first.labels.update(labels)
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
            f"{', '.join(map(str, csv_paths.values()))}: one list has `time`, the other `frame`; use one of them in "
            "both."
        )
    excluded = {keyframe[:2] for keyframe in keyframes if keyframe.status == EXCLUDED}
    boxes = [box for box in dict.fromkeys(boxes) if box[:2] not in excluded]
    keyframes = [keyframe for keyframe in keyframes if keyframe.status == EXCLUDED or keyframe[:2] not in excluded]
    videos = [
        ListedVideo(
            id, tuple(sorted(entry.labels)), (entry.subset,) * dataset.num_splits, (entry.path,), group=entry.group
        )
        for id, entry in videos_by_id.items()
    ]
    assigned = [video for video in videos if any(video.subsets)]
    unassigned = [video for video in videos if not any(video.subsets)]
    if not assigned:
        unassigned = divide(unassigned, dataset.validation_fraction)
    videos = [*assigned, *unassigned]
    return Listing(videos, all_sources(dataset), class_list(dataset), boxes, keyframes, "frame" in units)


def _video(row: Mapping[str, str], default: str, pattern: str | None, path: Path, line: int) -> _Video:
    name = (row.get("subset") or row.get("split") or default).lower()
    if name not in SUBSET_ALIASES:
        raise UserError(f"{path}:{line}: subset is {name!r:.200}; it must be train, validation, unlabeled or empty.")
    group = row.get("group") or group_of(split_suffix(row["path"])[0], pattern)
    return _Video(row["path"], SUBSET_ALIASES[name], group, set())


def _corners(row: Mapping[str, str], path: Path, line: int) -> tuple[float, float, float, float]:
    """Parse and validate the box of a row, in normalized coordinates."""
    x1, y1, x2, y2 = (number(row[name], path, line, name) for name in _CORNERS)
    if row.get("width") and row.get("height"):
        width, height = (number(row[name], path, line, name) for name in ("width", "height"))
        if min(width, height) <= 0:
            raise UserError(f"{path}:{line}: a frame of {width:g}×{height:g} pixels.")
        x1, y1, x2, y2 = x1 / width, y1 / height, x2 / width, y2 / height
    if not (0 <= x1 < x2 <= 1 and 0 <= y1 < y2 <= 1):
        raise UserError(
            f"{path}:{line}: the box {x1:g}, {y1:g}, {x2:g}, {y2:g} is empty or outside the frame. Corners are "
            "fractions of the frame's width and height; to use pixels, add the frame size in the columns width and "
            "height."
        )
    return x1, y1, x2, y2
