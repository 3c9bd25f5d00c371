"""Readers for precomputed person boxes in the formats of other action detection codebases."""

import csv
import json
import os
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from pipeline_lib.data.datasets.annotation_files import csv_lines
from pipeline_lib.data.manifest.probe_pool import limit_resources, run_in_subprocess
from pipeline_lib.tasks.detection.tube_files import load_tubes
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_pickle import ArraysUnpickler

DOCUMENT = "docs/detection.md"
_MEMORY_BYTES = 8 << 30
_SECONDS = 600.0


class DetectedBox(NamedTuple):
    """A detected box at a video timestamp, with corners normalized to [0, 1]."""

    id: str
    time: float
    x1: float
    y1: float
    x2: float
    y2: float
    score: float


def read_boxes(path: Path, ids: Iterable[str]) -> Iterator[DetectedBox]:
    """Read the boxes of the videos ``ids`` from a PySlowFast CSV, an MMAction2 pickle or a tube pickle."""
    if not path.is_file():
        raise UserError(f"proposals: the file {path} does not exist.")
    video_ids = frozenset(ids)
    with path.open("rb") as file:
        is_pickle = file.read(1) in (b"\x80", b"(")
    return _check_normalized(_from_pickle(path, video_ids) if is_pickle else _from_csv(path, video_ids), path)


def _check_normalized(boxes: Iterable[DetectedBox], path: Path) -> Iterator[DetectedBox]:
    """Check that corners are normalized, with some slack for boxes that extend past the frame."""
    for box in boxes:
        if not all(-0.5 <= corner <= 1.5 for corner in box[2:6]):
            raise UserError(
                f"{path}: {box.id}, {box.time:g}: the corners {', '.join(f'{corner:g}' for corner in box[2:6])} "
                f"must be fractions of the frame's width and height, not pixels; see {DOCUMENT}."
            )
        yield box


def _from_csv(path: Path, wanted: frozenset[str]) -> Iterator[DetectedBox]:
    for line, row in enumerate(csv.reader(csv_lines(path)), 1):
        if not row or row[0] not in wanted:
            continue
        try:
            values = [float(row[column]) for column in (1, 2, 3, 4, 5, 7)]
        except (ValueError, IndexError):
            raise UserError(
                f"{path}:{line}: eight columns are needed: video, second, x1, y1, x2, y2, action or none, score; "
                f"see {DOCUMENT}."
            ) from None
        # In AVA's annotation files the eighth column is a person id, which must not pass for a score.
        if not 0 <= values[-1] <= 1:
            raise UserError(
                f"{path}:{line}: the score {values[-1]:g} does not lie in [0, 1]. In AVA's own lists this column "
                "is the number of a person: they are annotations, not detections."
            )
        yield DetectedBox(row[0], *values)


def _from_pickle(path: Path, wanted: frozenset[str]) -> Iterator[DetectedBox]:
    script = "import sys; from pipeline_lib.tasks.detection.box_files import print_boxes; print_boxes(sys.argv[1])"
    try:
        process = run_in_subprocess(script, [os.fspath(path)], _SECONDS)
        content: dict[str, Any] = json.loads(process.stdout)
    except (subprocess.TimeoutExpired, ValueError) as error:
        raise UserError(f"{path} cannot be read as boxes ({type(error).__name__}); see {DOCUMENT}.") from error
    if "problem" in content:
        raise UserError(f"{path} cannot be read as boxes ({content['problem']}); see {DOCUMENT}.")
    if content["tubes"]:
        return _from_tubes(path, wanted)
    return (DetectedBox(id, time, *row) for id, time, rows in content["boxes"] if id in wanted for row in rows)


def print_boxes(path: str) -> None:
    """Print an MMAction2 pickle's boxes, or a ``problem``, as JSON. ``read_boxes`` runs this in a subprocess."""
    limit_resources(_MEMORY_BYTES)
    try:
        with open(path, "rb") as file:
            content = ArraysUnpickler(file, encoding="latin1").load()
        if not isinstance(content, dict):
            raise TypeError(f"it holds a {type(content).__name__}, not a dictionary")
        boxes = []
        if "gttubes" not in content:
            for key, rows in content.items():
                id, _, time = key.rpartition(",")
                boxes.append([id, float(time), np.asarray(rows, np.float64).reshape(-1, 5).tolist()])
        text = json.dumps({"tubes": "gttubes" in content, "boxes": boxes})
    except MemoryError:
        text = json.dumps({"problem": f"it asks for more than {_MEMORY_BYTES >> 30} GiB of memory"})
    # A corrupt pickle can raise any exception, with a message of any length.
    except Exception as error:
        text = json.dumps({"problem": f"{type(error).__name__}: {error}"[:200]})
    print(text)


def _from_tubes(path: Path, wanted: frozenset[str]) -> Iterator[DetectedBox]:
    content = load_tubes(path)
    for id in sorted(wanted & content["gttubes"].keys()):
        height, width = content["resolution"][id]
        for tubes in content["gttubes"][id].values():
            for frame, x1, y1, x2, y2 in (row for tube in tubes for row in tube):
                # Frame numbers are 1-based and corners are inclusive.
                yield DetectedBox(id, frame - 1, x1 / width, y1 / height, (x2 + 1) / width, (y2 + 1) / height, 1.0)
