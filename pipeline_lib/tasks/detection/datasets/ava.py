"""Importer for AVA v2.1 and v2.2, with one manifest row per video."""

import csv
import re
from collections import defaultdict
from pathlib import Path

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import DOCUMENT, WHOLE_NUMBER, annotation, named_sources, number
from pipeline_lib.data.datasets.text_files import csv_lines, read_text
from pipeline_lib.data.manifest.schema import Box, Keyframe, ListedVideo, Listing
from pipeline_lib.tasks.detection.keyframes_config import EMPTY, EXCLUDED, UNNAMED
from pipeline_lib.utils.errors import UserError

# Minutes 15 to 30 of each video are annotated (AVA, section 3). Keyframes are seconds 902 to 1798, and the margin
# leaves space for a clip around each. PySlowFast cuts the same segment (slowfast/datasets/DATASET.md: `-ss 900 -t
# 901`), which gives 27,030 frames at 30 fps.
SEGMENT_START = 900.0
SEGMENT_END = 1801.0
FIRST_KEYFRAME, LAST_KEYFRAME = 902, 1798

_ITEM = re.compile(r"\{([^}]*)\}")
_NAME = re.compile(r'name:\s*"([^"]*)"')
_ID = re.compile(rf"\b(?:label_)?id:\s*({WHOLE_NUMBER})")


def read_action_list(path: Path) -> dict[int, str]:
    """Read an AVA label map (v2.1 ``item {name id}``, v2.2 ``label {name label_id}``) as ID → action name.

    Raises:
        UserError: If the file has no such entry.
    """
    actions = {}
    for item in _ITEM.findall(read_text(path)):
        name, identifier = _NAME.search(item), _ID.search(item)
        if name and identifier:
            actions[int(identifier[1])] = name[1]
    if not actions:
        raise UserError(f"{path} holds no action (item or label with name and id); see {DOCUMENT}.")
    return actions


def _rows(path: Path) -> list[tuple[int, list[str]]]:
    rows = [(line, [cell.strip() for cell in row]) for line, row in enumerate(csv.reader(csv_lines(path)), 1)]
    rows = [(line, row) for line, row in rows if any(row)]
    for line, row in rows:
        if len(row) < 2:
            raise UserError(f"{path}:{line}: {len(row)} columns, at least 2 are needed; see {DOCUMENT}.")
    return rows


def read(dataset: DatasetConfig) -> Listing:
    """Read ``ava_{train,val}_v2.x.csv``: video_id, timestamp, x1, y1, x2, y2 (in [0, 1]), action_id, person_id.

    A row with only video_id and timestamp is a keyframe without labeled people (in the CSVs since 2020). Seconds from
    902 to 1798 that are absent from the CSV get the status ``unnamed``. Timestamps are parsed as floats, so ``902``,
    ``0902`` and ``902.0`` are equal.

    All 80 actions are kept. Those missing from the label map (the 2018 challenge lists only the 60 evaluated ones) get
    names like ``action 16``. Boxes at the timestamps in ``annotations.excluded_train`` and ``excluded_validation`` are
    dropped. Video files are named by YouTube ID and may be full length or trimmed to the annotated 15 minutes.

    Raises:
        UserError: If a file is malformed.
    """
    actions_path = annotation(dataset, "actions")
    actions = read_action_list(actions_path)
    paths = [actions_path]
    excluded: set[tuple[str, float]] = set()
    for key in ("excluded_train", "excluded_validation"):
        if dataset.annotations.get(key):
            path = annotation(dataset, key)
            paths.append(path)
            for line, row in _rows(path):
                excluded.add((row[0], number(row[1], path, line, "timestamp")))
    boxes = []
    listed: set[tuple[str, float]] = set()
    labels: dict[tuple[str, str], set[str]] = defaultdict(set)
    for subset in ("train", "validation"):
        path = annotation(dataset, subset)
        paths.append(path)
        for line, row in _rows(path):
            video, time = row[0], number(row[1], path, line, "timestamp")
            video_labels = labels[video, subset]
            listed.add((video, time))
            if not any(row[2:]):
                continue
            if len(row) < 7:
                raise UserError(
                    f"{path}:{line}: {len(row)} columns; a row has 2 (nobody is labeled) or 7 or 8; see {DOCUMENT}."
                )
            x1, y1, x2, y2 = (number(text, path, line, "box") for text in row[2:6])
            if not (0 <= x1 <= x2 <= 1 and 0 <= y1 <= y2 <= 1):
                raise UserError(f"{path}:{line}: the box {x1}, {y1}, {x2}, {y2} does not lie in [0, 1].")
            action = int(number(row[6], path, line, "action_id"))
            if (video, time) in excluded:
                continue
            person = int(number(row[7], path, line, "person_id")) if len(row) > 7 and row[7] else -1
            boxes.append(Box(video, time, x1, y1, x2, y2, actions.setdefault(action, f"action {action}"), person))
            video_labels.add(actions[action])
    videos = [
        ListedVideo(video, tuple(sorted(names)), (subset,), (video,), SEGMENT_START, SEGMENT_END, trim=True)
        for (video, subset), names in sorted(labels.items())
    ]
    keyframes = [Keyframe(video, time, EMPTY) for video, time in sorted(listed - excluded)]
    keyframes += [Keyframe(video, time, EXCLUDED) for video, time in sorted(excluded)]
    for video in sorted({video for video, _ in labels}):
        seconds = {(video, float(second)) for second in range(FIRST_KEYFRAME, LAST_KEYFRAME + 1)}
        keyframes += [Keyframe(video, time, UNNAMED) for video, time in sorted(seconds - listed - excluded)]
    return Listing(videos, named_sources(paths), sorted(actions.values()), boxes, keyframes)
