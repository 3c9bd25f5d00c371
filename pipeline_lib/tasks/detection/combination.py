"""Ensembling of detectors by averaging their scores on the same boxes.

S3D-G and D3D fuse separately trained RGB and flow streams this way.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from pipeline_lib.artifacts.records import Record
from pipeline_lib.config.experiments import Averaged
from pipeline_lib.tasks.detection.scores import DetectionFile, Scored, write_detections
from pipeline_lib.utils.errors import UserError


def common_videos(files: Mapping[str, DetectionFile]) -> list[str]:
    """Return the sorted ids of the videos in all files. Raise ``UserError`` if none, or if the classes differ."""
    (name, first), *others = files.items()
    for other, file in others:
        if first.classes != file.classes:
            raise UserError(f"{name} and {other} have different classes.")
    common = set.intersection(*({video.id for video in file.videos} for file in files.values()))
    if not common:
        raise UserError(f"{' and '.join(files)} have no video in common.")
    return sorted(common)


def paired_boxes(files: Mapping[str, DetectionFile]) -> Iterator[list[Scored]]:
    """Yield each common video's boxes from all files. Raise ``UserError`` if the boxes differ."""
    name = next(iter(files))
    rows = [{video.id: row for row, video in enumerate(file.videos)} for file in files.values()]
    for id in common_videos(files):
        boxes = [file.read(row_of[id]) for file, row_of in zip(files.values(), rows, strict=True)]
        for other, member in zip(files, boxes, strict=True):
            if not (
                np.array_equal(member.keyframe, boxes[0].keyframe) and np.array_equal(member.corners, boxes[0].corners)
            ):
                raise UserError(f"{name} and {other} are evaluated on different boxes of {id}: use the same proposals.")
        yield boxes


def combine(files: Mapping[str, Path], output: Path, record: Record, average: Averaged = "scores") -> None:
    """Average the members' scores video by video, dropping videos that any member lacks.

    ``average`` must be "scores", because detection files store no logits.

    Raises:
        UserError: the members have different boxes or classes, or no video in common.
    """
    assert average == "scores"  # validated with the configuration
    members = {name: DetectionFile(path) for name, path in files.items()}
    first = next(iter(members.values()))

    def boxes() -> Iterator[Scored]:
        for scored in paired_boxes(members):
            scores = np.mean([member.scores.astype(np.float64) for member in scored], axis=0).astype(np.float32)
            yield scored[0]._replace(scores=scores)

    common = set(common_videos(members))
    kept = [
        (video, count) for video, count in zip(first.videos, first.counts.tolist(), strict=True) if video.id in common
    ]
    videos, counts = zip(*kept, strict=True)
    write_detections(output, videos, first.classes, counts, boxes(), record)
