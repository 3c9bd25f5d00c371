"""Ensembles of detectors: the mean of the members' scores for the same boxes.

So S3D-G and D3D join an RGB and a flow stream that were trained apart. The members must have judged the same boxes.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from pipeline_lib.artifacts.records import Record
from pipeline_lib.configuration.experiments import Averaged
from pipeline_lib.errors import UserError
from pipeline_lib.tasks.detection.scores import DetectionFile, Scored, write_detections


def common_videos(files: Mapping[str, DetectionFile]) -> list[str]:
    """The ids of the videos that all files have, sorted: one stage may have rejected what another could use.

    Raises:
        UserError: there is none, or the files are about different classes.
    """
    (name, first), *others = files.items()
    for other, file in others:
        if first.classes != file.classes:
            raise UserError(f"{name} and {other} have different classes.")
    common = set.intersection(*({video.id for video in file.videos} for file in files.values()))
    if not common:
        raise UserError(f"{' and '.join(files)} have no video in common.")
    return sorted(common)


def paired_boxes(files: Mapping[str, DetectionFile]) -> Iterator[list[Scored]]:
    """The boxes of each common video in all files.

    Raises:
        UserError: they are not the same.
    """
    name = next(iter(files))
    rows = [{video.id: row for row, video in enumerate(file.videos)} for file in files.values()]
    for id in common_videos(files):
        found = [file.read(own[id]) for file, own in zip(files.values(), rows, strict=True)]
        for other, own in zip(files, found, strict=True):
            if not (np.array_equal(own.keyframe, found[0].keyframe) and np.array_equal(own.corners, found[0].corners)):
                raise UserError(f"{name} and {other} judge different boxes of {id}: use the same proposals.")
        yield found


def combine(files: Mapping[str, Path], output: Path, record: Record, average: Averaged = "scores") -> None:
    """Write the mean of the members' scores, video by video. A video that one of the members lacks is left out.

    ``average`` has one value here: the files hold no logits.

    Raises:
        UserError: the members judge other boxes, videos or classes.
    """
    assert average == "scores"  # checked with the references
    members = {name: DetectionFile(path) for name, path in files.items()}
    first = next(iter(members.values()))

    def boxes() -> Iterator[Scored]:
        for own in paired_boxes(members):
            scores = np.mean([one.scores.astype(np.float64) for one in own], axis=0).astype(np.float32)
            yield own[0]._replace(scores=scores)

    common = set(common_videos(members))
    kept = [
        (video, count) for video, count in zip(first.videos, first.counts.tolist(), strict=True) if video.id in common
    ]
    videos, counts = zip(*kept, strict=True)
    write_detections(output, videos, first.classes, counts, boxes(), record)
