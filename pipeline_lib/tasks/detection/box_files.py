"""Read boxes and action tubes from the files of UCF101-24, JHMDB, PySlowFast and MMAction2.

``JHMDB-GT.pkl`` and ``UCF101v2-GT.pkl`` (Kalogeiton et al., Action Tubelet Detector, ICCV 2017) contain ``labels``,
``gttubes`` (video → class index → arrays of 1-based frame, x1, y1, x2, y2), ``nframes``, ``train_videos`` and
``test_videos`` (one list per split) and ``resolution`` (height, width). Coordinates are 0-based, inclusive pixel
indices, so a box extends to x2 + 1 and y2 + 1.
"""

import csv
import json
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.registry import EMPTY
from pipeline_lib.datasets.annotation_files import DOCUMENT, annotation, csv_lines, named_sources
from pipeline_lib.datasets.official import official_group
from pipeline_lib.datasets.schema import Box, Keyframe, ListedVideo, Listing
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import limit_resources
from pipeline_lib.utils.safe_load import ArraysUnpickler
from pipeline_lib.utils.storage import local_copy
from pipeline_lib.video.probe_pool import run_in_subprocess

_KEYS = ("labels", "gttubes", "nframes", "train_videos", "test_videos", "resolution")
# UCF101-24's 6 MB file takes 300 MB to load. A malicious 60-byte pickle can request terabytes.
_MEMORY_BYTES = {"tubes": 4 << 30, "boxes": 8 << 30}
_SECONDS = 600.0


def load_pickle(path: Path, kind: str) -> dict[str, Any]:
    """Load ``tubes`` or ``boxes`` with a restricted unpickler, in a subprocess with memory and time limits.

    The result is that of ``_plain_tubes`` or ``_plain_boxes``.
    """
    script = "import sys; from pipeline_lib.tasks.detection.box_files import print_pickle; print_pickle(*sys.argv[1:])"
    try:
        with local_copy(path) as file:
            process = run_in_subprocess(script, [str(file), kind], _SECONDS)
        content: dict[str, Any] = json.loads(process.stdout)
    except subprocess.TimeoutExpired:
        content = {"problem": f"not done in {_SECONDS:g} s"}
    except ValueError:
        cause = f"signal {-process.returncode}" if process.returncode < 0 else f"exit status {process.returncode}"
        content = {"problem": f"reading it crashed ({cause})"}
    if "problem" in content:
        raise UserError(f"{path} cannot be read as {kind} ({content['problem']}); see {DOCUMENT}.")
    return content


def print_pickle(path: str, kind: str) -> None:
    """Print a pickle's content, or a ``problem``, as JSON. This is the subprocess entry point of ``load_pickle``."""
    limit_resources(_MEMORY_BYTES[kind])
    try:
        with open(path, "rb") as file:
            # Some are Python 2 pickles, which need latin1 to load strings and arrays.
            content = ArraysUnpickler(file, encoding="latin1").load()
        if not isinstance(content, dict):
            raise TypeError(f"it holds a {type(content).__name__}, not a dictionary")
        text = json.dumps(_plain_tubes(content) if kind == "tubes" or "gttubes" in content else _plain_boxes(content))
    except MemoryError:
        text = json.dumps({"problem": f"it asks for more than {_MEMORY_BYTES[kind] >> 30} GiB of memory"})
    # A corrupt pickle can raise any exception, with an arbitrarily long message.
    except Exception as error:
        text = json.dumps({"problem": f"{type(error).__name__}: {error}"[:200]})
    print(text)


def _plain_boxes(content: dict[str, Any]) -> dict[str, Any]:
    """Convert MMAction2's proposals to JSON types."""
    boxes = []
    for key, rows in content.items():
        id, _, time = key.rpartition(",")
        boxes.append([id, float(time), np.asarray(rows, np.float64).reshape(-1, 5).tolist()])
    return {"boxes": boxes}


def _plain_tubes(content: dict[str, Any]) -> dict[str, Any]:
    """Convert ACT's format to JSON types, raising any error for unexpected content.

    ``gttubes`` becomes video → (class name, rows) of each tube. A row is the 0-based frame and the normalized corners.
    ``splits`` has one mapping of video → subset per split.
    """
    missing = [key for key in _KEYS if key not in content]
    if missing:
        return {"problem": f"it lacks {', '.join(missing)}"}

    labels = list(map(_name, content["labels"]))
    plain: dict[str, Any] = {"labels": labels, "gttubes": {}, "nframes": {}, "splits": []}
    for video, classes in content["gttubes"].items():
        height, width = content["resolution"][_name(video)]
        plain["nframes"][video] = int(content["nframes"][video])
        plain["gttubes"][video] = tubes = []
        for label in sorted(classes):
            for tube in classes[label]:
                # Frame numbers are 1-based, and x2 and y2 are inclusive.
                rows = np.asarray(tube, np.float64)[:, range(5)] + (-1, 0, 0, 1, 1)
                tubes.append((labels[int(label)], (rows / (1, width, height, width, height)).tolist()))

    for train, test in zip(content["train_videos"], content["test_videos"], strict=False):
        split = dict.fromkeys(map(_name, train), "train") | dict.fromkeys(map(_name, test), "validation")
        plain["splits"].append(split)
    return plain


def _name(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError(f"a {type(value).__name__} stands in the place of a name")
    return value


def read_tubes(dataset: DatasetConfig) -> Listing:
    """Read tubes as videos, keyframes and boxes. The test sets become ``validation``.

    Every frame is a keyframe, with the status ``empty`` if it has no tube. A box's ``time`` is its 0-based frame index,
    and ``person`` is the index of its tube in the video. Videos are looked up as ``Class/name`` or ``name``.
    """
    path = annotation(dataset, "boxes")
    content = load_pickle(path, "tubes")
    splits = content["splits"][: dataset.num_splits]
    if len(splits) < dataset.num_splits:
        raise UserError(f"{path} has {len(splits)} split(s), num_splits asks for {dataset.num_splits}.")

    videos = []
    boxes = []
    keyframes = []
    for video, tubes in sorted(content["gttubes"].items()):
        labels = tuple(sorted({label for label, _ in tubes}))
        subsets = tuple(subset_of_video.get(video, "") for subset_of_video in splits)
        folder, _, stem = video.rpartition("/")
        videos.append(ListedVideo(video, labels, subsets, (video, stem), group=official_group(folder, stem)))
        keyframes += [Keyframe(video, float(frame), EMPTY) for frame in range(content["nframes"][video])]
        for person, (label, rows) in enumerate(tubes):
            for frame, *corners in rows:
                x1, y1, x2, y2 = (min(max(corner, 0.0), 1.0) for corner in corners)
                boxes.append(Box(video, frame, x1, y1, x2, y2, label, person))
    return Listing(videos, named_sources([path]), content["labels"], boxes, keyframes, counts_frames=True)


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
    video_ids = frozenset(ids)
    with path.open("rb") as file:
        is_pickle = file.read(1) in (b"\x80", b"(")
    for box in _from_pickle(path, video_ids) if is_pickle else _from_csv(path, video_ids):
        # Allow some slack for boxes that extend past the frame.
        if not all(-0.5 <= corner <= 1.5 for corner in box[2:6]):
            raise UserError(
                f"{path}: {box.id}, {box.time:g}: the corners {', '.join(f'{corner:g}' for corner in box[2:6])} "
                f"must be fractions of the frame's width and height, not pixels; see {DOCUMENT}."
            )
        yield box


def _from_csv(path: Path, ids: frozenset[str]) -> Iterator[DetectedBox]:
    for line, row in enumerate(csv.reader(csv_lines(path)), 1):
        if not row or row[0] not in ids:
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


def _from_pickle(path: Path, ids: frozenset[str]) -> Iterator[DetectedBox]:
    content = load_pickle(path, "boxes")
    if "boxes" in content:
        yield from (DetectedBox(id, time, *row) for id, time, rows in content["boxes"] if id in ids for row in rows)
        return
    for id in sorted(ids & content["gttubes"].keys()):
        for _, rows in content["gttubes"][id]:
            yield from (DetectedBox._make((id, *row, 1.0)) for row in rows)
