"""Export and ensembling of detection files.

An ensemble averages scores on the same boxes, as S3D-G and D3D do to fuse RGB and flow streams.
"""

import csv
import itertools
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.config.experiments import Averaged
from pipeline_lib.tasks.detection.box_tables import read_action_list
from pipeline_lib.tasks.detection.scores import DetectionFile, Scored, write_detections
from pipeline_lib.tasks.files import ExportOptions, common_ids
from pipeline_lib.utils.errors import UserError


def combine(files: Mapping[str, Path], output: Path, record: Record, average: Averaged = "scores") -> None:
    """Average the members' scores video by video, dropping videos that any member lacks.

    ``average`` must be "scores", because detection files store no logits.
    """
    assert average == "scores"  # validated with the configuration
    members = [DetectionFile(path) for path in files.values()]
    names = " and ".join(files)
    if len({member.classes for member in members}) > 1:
        raise UserError(f"{names} have different classes.")
    ids = common_ids(members, files)
    rows_by_id = [dict(zip(member.ids, itertools.count())) for member in members]

    def averaged(id: str) -> Scored:
        first, *others = scored = [member.read(rows[id]) for member, rows in zip(members, rows_by_id, strict=True)]
        for other in others:
            if not (np.array_equal(other.keyframe, first.keyframe) and np.array_equal(other.corners, first.corners)):
                raise UserError(f"{names} are evaluated on different boxes of {id}: use the same proposals.")
        scores = np.mean([boxes.scores.astype(np.float64) for boxes in scored], axis=0)
        return first._replace(scores=scores.astype(np.float32))

    file = members[0]
    rows = [rows_by_id[0][id] for id in ids]
    videos = [file.videos[row] for row in rows]
    write_detections(output, videos, file.classes, file.counts[rows], map(averaged, ids), record)


def detected(file: DetectionFile, top: int) -> Iterator[tuple[str, float, list[float], int, float]]:
    """Yield (video id, time, corners, class, score) for the ``top`` classes of each box, skipping zero scores."""
    for row, video in enumerate(file.videos):
        boxes = file.read(row)
        order = np.argsort(-boxes.scores, axis=1, kind="stable")[:, :top]
        for box, labels in enumerate(order.tolist()):
            time = float(video.times[boxes.keyframe[box]])
            corners = boxes.corners[box].tolist()
            for label in labels:
                if not boxes.scores[box, label]:
                    break
                yield video.id, time, corners, label, float(boxes.scores[box, label])


def write_csv(predictions: Path, path: Path, options: ExportOptions) -> int:
    """Write ``id,time,x1,y1,x2,y2,class,score``, with corners normalized to [0, 1]."""
    file = DetectionFile(predictions)
    with open(path, "w", encoding="utf-8", newline="") as out:
        writer = csv.writer(out)
        writer.writerow(("id", "time", "x1", "y1", "x2", "y2", "class", "score"))
        for id, time, corners, label, score in detected(file, options.top):
            box = [f"{value:.4f}" for value in corners]
            writer.writerow((id, f"{time:.12g}", *box, file.classes[label], f"{score:.6f}"))
    return len(file.videos)


def write_ava(predictions: Path, path: Path, options: ExportOptions) -> int:
    """Write the CSV read by ``get_ava_performance.py`` (activitynet/ActivityNet, Evaluation/ava).

    The columns are video, second, x1, y1, x2, y2, action id and score, without a header. Classes missing from the label
    map are dropped (20 of 80 with the map of the 60 evaluated classes).
    """
    if options.actions is None:
        raise UserError("--format ava needs --actions: AVA's label map, whose numbers the official script knows.")
    file = DetectionFile(predictions)
    action_ids = {name: action_id for action_id, name in read_action_list(options.actions).items()}
    if not set(action_ids) & set(file.classes):
        raise UserError(f"{options.actions} has none of the {len(file.classes)} classes, such as {file.classes[0]!r}.")
    with open(path, "w", encoding="utf-8", newline="") as out:
        writer = csv.writer(out)
        for id, time, corners, label, score in detected(file, options.top):
            if file.classes[label] in action_ids:
                box = [f"{value:.6f}" for value in corners]
                writer.writerow((id, f"{time:04g}", *box, action_ids[file.classes[label]], f"{score:.8f}"))
    return len(file.videos)


EXPORT_FORMATS = {"csv": write_csv, "ava": write_ava}
"""Exporters by format name. Each returns the number of videos written."""
