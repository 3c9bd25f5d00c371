"""Text export of detections, as plain CSV or for the official AVA evaluation script."""

import csv
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from pipeline_lib.tasks.detection.datasets.ava import read_action_list
from pipeline_lib.tasks.detection.scores import DetectionFile
from pipeline_lib.tasks.files import ExportOptions
from pipeline_lib.utils.errors import UserError


def detected(file: DetectionFile, top: int) -> Iterator[tuple[str, float, list[float], int, float]]:
    """Yield (video id, time, corners, class, score) for the ``top`` classes of each box, skipping zero scores."""
    for row, video in enumerate(file.videos):
        boxes = file.read(row)
        order = np.argsort(-boxes.scores, axis=1, kind="stable")[:, :top]
        for box, labels in enumerate(order.tolist()):
            time, corners = float(video.times[boxes.keyframe[box]]), boxes.corners[box].tolist()
            for label in labels:
                if not boxes.scores[box, label]:
                    break
                yield video.id, time, corners, label, float(boxes.scores[box, label])


def write_csv(predictions: Path, path: Path, wanted: ExportOptions) -> int:
    """Write ``id,time,x1,y1,x2,y2,class,score``, with corners normalized to [0, 1]."""
    file = DetectionFile(predictions)
    with open(path, "w", encoding="utf-8", newline="") as out:
        writer = csv.writer(out)
        writer.writerow(("id", "time", "x1", "y1", "x2", "y2", "class", "score"))
        writer.writerows(
            (id, f"{time:.12g}", *(f"{value:.4f}" for value in corners), file.classes[label], f"{score:.6f}")
            for id, time, corners, label, score in detected(file, wanted.top)
        )
    return len(file.videos)


def write_ava(predictions: Path, path: Path, wanted: ExportOptions) -> int:
    """Write the CSV read by ``get_ava_performance.py`` (activitynet/ActivityNet, Evaluation/ava).

    The columns are video, second, x1, y1, x2, y2, action id and score, without a header. Classes missing from the label
    map are dropped (20 of 80 with the map of the 60 evaluated classes).

    Raises:
        UserError: the label map is not given or contains none of the classes.
    """
    if wanted.actions is None:
        raise UserError("--format ava needs --actions: AVA's label map, whose numbers the official script knows.")
    file = DetectionFile(predictions)
    action_ids = {name: action_id for action_id, name in read_action_list(wanted.actions).items()}
    if not set(action_ids) & set(file.classes):
        raise UserError(f"{wanted.actions} has none of the {len(file.classes)} classes, such as {file.classes[0]!r}.")
    with open(path, "w", encoding="utf-8", newline="") as out:
        csv.writer(out).writerows(
            (id, f"{time:04g}", *(f"{value:.6f}" for value in corners), action_ids[file.classes[label]], f"{score:.8f}")
            for id, time, corners, label, score in detected(file, wanted.top)
            if file.classes[label] in action_ids
        )
    return len(file.videos)


EXPORT_FORMATS = {"csv": write_csv, "ava": write_ava}
"""Exporters by format name. Each returns the number of videos written."""
