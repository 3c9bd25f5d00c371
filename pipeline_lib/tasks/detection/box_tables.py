"""Importers for boxes in CSV files: AVA's annotations, and your own."""

from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.registry import EMPTY, EXCLUDED, UNNAMED
from pipeline_lib.datasets.annotation_files import (
    DOCUMENT,
    CsvRow,
    all_sources,
    annotation,
    annotation_paths,
    parse_rows,
    read_cells,
)
from pipeline_lib.datasets.custom import subset_for_key
from pipeline_lib.datasets.label_maps import class_list, read_label_map
from pipeline_lib.datasets.label_tables import parse_subset
from pipeline_lib.datasets.matching import video_id
from pipeline_lib.datasets.schema import Box, Keyframe, ListedVideo, Listing
from pipeline_lib.datasets.split import group_of
from pipeline_lib.utils.errors import UserError

# Minutes 15 to 30 of each video are annotated (AVA, section 3). Keyframes are seconds 902 to 1798, and the margin
# leaves space for a clip around each. PySlowFast cuts the same segment (slowfast/datasets/DATASET.md: `-ss 900 -t
# 901`), which gives 27,030 frames at 30 fps.
SEGMENT_START = 900.0
SEGMENT_END = 1801.0
FIRST_KEYFRAME = 902
LAST_KEYFRAME = 1798

CORNERS = ("x1", "y1", "x2", "y2")
_AVA_COLUMNS = ("video_id", "timestamp", *CORNERS, "action_id", "person_id")


def read_action_list(path: Path) -> dict[int, str]:
    """Read an AVA label map, such as the official ``.pbtxt`` or MMAction2's ``label_map.txt``, as ID → action name."""
    names = read_label_map(path)
    if not all(id.isdecimal() and id != "0" for id in names):
        raise UserError(f"{path} must give each action its number, and AVA's numbers start at 1; see {DOCUMENT}.")
    return {int(id): name for id, name in names.items()}


def _ava_rows(path: Path) -> Iterator[CsvRow]:
    """Yield the rows that are not blank, without the empty cells at their end."""
    for line, cells in read_cells(path):
        while cells and not cells[-1]:
            cells.pop()
        row = CsvRow(dict(zip(_AVA_COLUMNS, cells, strict=False)), path, line)
        if len(row) in (2, 7, 8):
            yield row
        elif row:
            raise row.error(f"{len(row)} columns; a row has 2 (nobody is labeled) or 7 or 8; see {DOCUMENT}.")


def read_ava(dataset: DatasetConfig) -> Listing:
    """Read ``ava_{train,val}_v2.x.csv``: video_id, timestamp, x1, y1, x2, y2 (in [0, 1]), action_id, person_id.

    A row with only video_id and timestamp is a keyframe without labeled people (in the CSVs since 2020). Seconds from
    902 to 1798 that are absent from the CSV get the status ``unnamed``. Timestamps are parsed as floats, so ``902``,
    ``0902`` and ``902.0`` are equal.

    All 80 actions are kept. Those missing from the label map (the 2018 challenge lists only the 60 evaluated ones) get
    names like ``action 16``. Boxes at the timestamps in ``annotations.excluded_train`` and ``excluded_validation`` are
    dropped. Video files are named by YouTube ID and may be full length or trimmed to the annotated 15 minutes.
    """
    actions = read_action_list(annotation(dataset, "actions"))
    excluded: set[tuple[str, float]] = set()
    for key in ("excluded_train", "excluded_validation"):
        if dataset.annotations.get(key):
            for row in _ava_rows(annotation(dataset, key)):
                excluded.add((row["video_id"], row.number("timestamp")))

    boxes = []
    listed: set[tuple[str, float]] = set()
    labels: dict[tuple[str, str], set[str]] = defaultdict(set)
    for subset in ("train", "validation"):
        for row in _ava_rows(annotation(dataset, subset)):
            video = row["video_id"]
            time = row.number("timestamp")
            video_labels = labels[video, subset]
            listed.add((video, time))
            if "action_id" not in row:
                continue

            x1, y1, x2, y2 = map(row.number, CORNERS)
            if not (0 <= x1 <= x2 <= 1 and 0 <= y1 <= y2 <= 1):
                raise row.error(f"the box {x1}, {y1}, {x2}, {y2} does not lie in [0, 1].")
            action = int(row.number("action_id"))
            if (video, time) in excluded:
                continue
            person = int(row.number("person_id")) if row.get("person_id") else -1
            boxes.append(Box(video, time, x1, y1, x2, y2, actions.setdefault(action, f"action {action}"), person))
            video_labels.add(actions[action])

    videos = [
        ListedVideo(video, tuple(sorted(names)), (subset,), (video,), SEGMENT_START, SEGMENT_END, trim=True)
        for (video, subset), names in sorted(labels.items())
    ]
    keyframes = [Keyframe(video, time, EMPTY) for video, time in sorted(listed - excluded)]
    keyframes += [Keyframe(video, time, EXCLUDED) for video, time in sorted(excluded)]
    seconds = set(product({video for video, _ in labels}, map(float, range(FIRST_KEYFRAME, LAST_KEYFRAME + 1))))
    keyframes += [Keyframe(video, time, UNNAMED) for video, time in sorted(seconds - listed - excluded)]
    return Listing(videos, all_sources(dataset), sorted(actions.values()), boxes, keyframes, knows_sources=True)


def read_boxes_table(dataset: DatasetConfig) -> Listing:
    """Read CSVs with the columns ``path``, ``time`` or ``frame``, ``x1``, ``y1``, ``x2``, ``y2`` and ``label``.

    Each row is one box, and duplicate rows count once. ``time`` is in seconds and ``frame`` is a 0-based index.
    Coordinates are normalized to [0, 1], or in pixels if the columns ``width`` and ``height`` give the frame size.
    ``label`` holds ``|``-separated labels, or is empty for a person who performs none of the actions. A row without
    coordinates marks an empty keyframe. A row with the ``status`` ``excluded`` excludes its keyframe from evaluation,
    overriding other rows.

    Optional columns are ``person`` (an integer track ID), and ``subset`` and ``group`` as in the ``table`` format.
    ``annotations.labels`` may point to a class list.
    """
    csv_paths = annotation_paths(dataset)
    boxes: list[Box] = []
    keyframes: list[Keyframe] = []
    videos_by_id: dict[str, ListedVideo] = {}
    labels_by_id: dict[str, set[str]] = defaultdict(set)
    units = set()

    def add_row(default: str, row: CsvRow) -> None:
        unit, time = read_time(row)
        units.add(unit)
        if not row["path"]:
            raise row.error("path is empty.")
        id = video_id(row["path"])
        labels = [label.strip() for label in row["label"].split("|") if label.strip()]
        subset = parse_subset(row.get("subset") or row.get("split") or default, f"{row.origin}: subset")
        group = row.get("group") or group_of(id, dataset.group_pattern)
        video = ListedVideo(id, (), (subset,) * dataset.num_splits, (row["path"],), group=group)
        if videos_by_id.setdefault(id, video) != video:
            raise row.error(f"{row['path']} has another path, list or group than in an earlier row.")
        labels_by_id[id].update(labels)
        if row.get("status", "") not in ("", EXCLUDED):
            raise row.error(f"status is {row['status']!r:.200}; it must be {EXCLUDED} or empty.")
        if row.get("status") or not any(row[name] for name in CORNERS):
            keyframes.append(Keyframe(id, time, row.get("status") or EMPTY))
            return
        person = int(row.number("person")) if row.get("person") else -1
        corners = read_corners(row)
        boxes.extend(Box(id, time, *corners, label, person) for label in labels or [""])

    for key, path in csv_paths.items():
        parse_rows(path, ("path", *CORNERS, "label"), partial(add_row, subset_for_key(key, csv_paths)))
    if len(units) > 1:
        raise UserError(
            f"{', '.join(map(str, csv_paths.values()))}: one list has `time`, the other `frame`; use one of them in "
            "both."
        )
    excluded = {keyframe[:2] for keyframe in keyframes if keyframe.status == EXCLUDED}
    boxes = [box for box in dict.fromkeys(boxes) if box[:2] not in excluded]
    keyframes = [keyframe for keyframe in keyframes if keyframe.status == EXCLUDED or keyframe[:2] not in excluded]
    videos = [video._replace(labels=tuple(sorted(labels_by_id[id]))) for id, video in videos_by_id.items()]
    if not any(any(video.subsets) for video in videos):
        videos = [video._replace(subsets=()) for video in videos]
    return Listing(videos, all_sources(dataset), class_list(dataset), boxes, keyframes, "frame" in units)


def read_time(row: CsvRow) -> tuple[str, float]:
    """Return the column that places a row in time, ``frame`` or ``time``, and its value."""
    unit = "frame" if "frame" in row else "time"
    if unit not in row:
        raise UserError(f"{row.file}: column time (seconds) or frame (from 0) is missing; {DOCUMENT} has an example.")
    time = row.number(unit)
    if time < 0:
        raise row.error(f"{unit} is below 0.")
    return unit, time


def read_corners(row: CsvRow) -> tuple[float, float, float, float]:
    """Parse and validate the box of a row, in normalized coordinates."""
    x1, y1, x2, y2 = map(row.number, CORNERS)
    if row.get("width") and row.get("height"):
        width = row.number("width")
        height = row.number("height")
        if min(width, height) <= 0:
            raise row.error(f"a frame of {width:g}×{height:g} pixels.")
        x1, y1, x2, y2 = x1 / width, y1 / height, x2 / width, y2 / height
    if not (0 <= x1 < x2 <= 1 and 0 <= y1 < y2 <= 1):
        raise row.error(
            f"the box {x1:g}, {y1:g}, {x2:g}, {y2:g} is empty or outside the frame. Corners are "
            "fractions of the frame's width and height; to use pixels, add the frame size in the columns width and "
            "height."
        )
    return x1, y1, x2, y2
