"""I/O for detection files, which hold per-class scores of every evaluated box and the ground truth.

Layout of ``scores.h5``: ``videos/id``, ``videos/subset``, ``videos/keyframes`` and ``videos/boxes`` (counts),
``videos/checksums`` (CRC-32 of each video's boxes); ``keyframes/time``, ``keyframes/frame``, ``keyframes/status``;
``truth/keyframe``, ``truth/corners``, ``truth/label``, ``truth/person``; ``boxes/keyframe``, ``boxes/corners``,
``boxes/proposal`` (person detector score, or the highest class score if the model predicts its own boxes),
``boxes/scores`` float32 (N, classes); ``classes`` and ``provenance`` as JSON.

The provenance holds a digest of everything but the boxes, which are read one video at a time to bound memory.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import h5py
import numpy as np

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.journal import new_hdf5, read_json_set, write_json_sets
from pipeline_lib.artifacts.records import ContentDigest, Record
from pipeline_lib.artifacts.sealing import (
    CorruptFileError,
    canonical_json,
    checksum,
    corruption_named,
    digest,
    sealed,
    unsealed,
)
from pipeline_lib.config.registry import KEYFRAME_STATUSES
from pipeline_lib.tasks.detection.boxes import Boxes

_MAKER = "the rules evaluate_run and ensemble make it"
_COLUMNS = (("keyframe", "<i4", ()), ("corners", "<f8", (4,)), ("proposal", "<f8", ()))


class Scored(NamedTuple):
    """The scored boxes of one video.

    Attributes:
        keyframe: int32 (N,), keyframe index within the video, ascending.
        corners: float64 (N, 4), normalized to [0, 1].
        proposal: float64 (N,), person detector confidence.
        scores: float32 (N, classes), probabilities.
    """

    keyframe: np.ndarray
    corners: np.ndarray
    proposal: np.ndarray
    scores: np.ndarray

    def to_bytes(self) -> list[bytes]:
        """Serialize each column in its on-disk dtype."""
        dtypes = [*(dtype for _, dtype, _ in _COLUMNS), "<f4"]
        return [np.ascontiguousarray(column, dtype).tobytes() for column, dtype in zip(self, dtypes, strict=True)]


@dataclass(frozen=True)
class EvalVideo:
    """A video's evaluated keyframes and their ground truth.

    Attributes:
        times: float64 (K,), timestamps as in the annotations.
        frames: int64 (K,), indices of the stored frames.
        statuses: int8 (K,), indices into ``KEYFRAME_STATUSES``.
        truth: ground-truth boxes, with ``keyframe`` indexed within the video.
        persons: int32 (M,), person id of each box, or −1 if not annotated.
    """

    id: str
    subset: str
    times: np.ndarray
    frames: np.ndarray
    statuses: np.ndarray
    truth: Boxes
    persons: np.ndarray

    def described(self) -> list[object]:
        """Return JSON-serializable content for hashing."""
        truth = [self.truth.keyframe.tolist(), self.truth.corners.tolist(), self.truth.label.tolist()]
        columns = (self.times, self.frames, self.statuses, self.persons)
        return [self.id, self.subset, *(column.tolist() for column in columns), truth]


class DetectionFile:
    """A detection file whose boxes are read lazily.

    Attributes:
        videos: evaluated videos, sorted by id.
        classes: class names in score order.
        counts: int64 (num_videos,), number of boxes per video.
        record: provenance.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        with corruption_named(path, _MAKER), h5py.File(path, "r", locking=False) as file:
            self.classes: tuple[str, ...] = tuple(read_json_set(file, "classes"))
            self.record: Record = unsealed(read_json_set(file, "provenance"), path, "its record")
            videos, keyframes, truth = file["videos"], file["keyframes"], file["truth"]
            ids, subsets = videos["id"].asstr()[:], videos["subset"].asstr()[:]
            self.counts: np.ndarray = videos["boxes"][:]
            self._checksums = videos["checksums"][:].tolist()
            ends = np.concatenate([[0], np.cumsum(videos["keyframes"][:])])
            times, frames, statuses = (keyframes[name][:] for name in ("time", "frame", "status"))
            box_keyframe, corners, label, person = (
                truth[name][:] for name in ("keyframe", "corners", "label", "person")
            )
            bounds = np.searchsorted(box_keyframe, ends)
            self.videos = tuple(
                EvalVideo(
                    str(id),
                    str(subset),
                    times[ends[row] : ends[row + 1]],
                    frames[ends[row] : ends[row + 1]],
                    statuses[ends[row] : ends[row + 1]],
                    _true_boxes(
                        box_keyframe[bounds[row] : bounds[row + 1]] - ends[row],
                        corners[bounds[row] : bounds[row + 1]],
                        label[bounds[row] : bounds[row + 1]],
                    ),
                    person[bounds[row] : bounds[row + 1]],
                )
                for row, (id, subset) in enumerate(zip(ids, subsets, strict=True))
            )
        if self.record.get("tables") != _tables_digest(self.videos, self.classes, self.counts, self._checksums):
            raise CorruptFileError(path, "its tables do not match their digest")

    @property
    def first_keyframes(self) -> np.ndarray:
        """Keyframe offset of each video, followed by the total, int64 (num_videos + 1,)."""
        return np.concatenate([[0], np.cumsum([len(video.times) for video in self.videos])]).astype(np.int64)

    def read(self, row: int) -> Scored:
        """Read one video's boxes. Raise ``CorruptFileError`` on a checksum mismatch."""
        first = int(self.counts[:row].sum())
        span = slice(first, first + int(self.counts[row]))
        with corruption_named(self.path, _MAKER), h5py.File(self.path, "r", locking=False) as file:
            boxes = Scored(*(file["boxes"][name][span] for name in (*(name for name, _, _ in _COLUMNS), "scores")))
        if checksum(boxes.to_bytes()) != self._checksums[row]:
            raise CorruptFileError(self.path, f"the boxes of {self.videos[row].id} do not match their checksum")
        return boxes


def _true_boxes(keyframe: np.ndarray, corners: np.ndarray, label: np.ndarray) -> Boxes:
    return Boxes(keyframe.astype(np.int32), corners.astype(np.float64), label.astype(np.int32), np.ones(len(label)))


def _tables_digest(
    videos: Sequence[EvalVideo], classes: Sequence[str], counts: np.ndarray, checksums: Sequence[int]
) -> str:
    """Hash the file's metadata and box checksums."""
    return digest([[video.described() for video in videos], list(classes), counts.tolist(), checksums])


def check(path: Path) -> None:
    """Verify all checksums of a detection file. Raise ``UserError`` if missing, ``CorruptFileError`` if corrupt."""
    file = DetectionFile(path)
    for row in range(len(file.videos)):
        file.read(row)


def write_detections(
    path: Path,
    videos: Sequence[EvalVideo],
    classes: Sequence[str],
    counts: Sequence[int],
    boxes: Iterable[Scored],
    record: Record,
) -> None:
    """Write a detection file atomically.

    Args:
        path: output file.
        videos: sorted by id.
        classes: class names in score order.
        counts: number of boxes per video, possibly 0.
        boxes: one entry per video, in the same order.
        record: provenance, stored together with the content digest.
    """
    total, string_dtype = sum(counts), h5py.string_dtype()
    per_box = sum(np.dtype(dtype).itemsize * int(np.prod(shape)) for _, dtype, shape in _COLUMNS) + 4 * len(classes)
    num_keyframes = sum(len(video.times) for video in videos)
    num_true = sum(len(video.truth) for video in videos)
    string_bytes = sum(2 * len(video.id) + 128 for video in videos) + sum(2 * len(name) + 16 for name in classes)
    num_bytes = total * per_box + 17 * num_keyframes + 48 * num_true + string_bytes + 2 * len(json.dumps(record))
    content = ContentDigest()
    content.add("videos", canonical_json([video.described() for video in videos]).encode())
    content.add("classes", canonical_json(list(classes)).encode())
    offsets = np.concatenate([[0], np.cumsum([len(video.times) for video in videos])]).astype(np.int64)
    with atomic_path(path) as temporary, new_hdf5(temporary, num_bytes) as file:
        group = file.create_group("boxes")
        columns = [group.create_dataset(name, (total, *shape), dtype) for name, dtype, shape in _COLUMNS]
        columns.append(group.create_dataset("scores", (total, len(classes)), "<f4"))
        position, checksums = 0, []
        for scored in boxes:
            data = scored.to_bytes()
            content.add("", *data)
            checksums.append(checksum(data))
            rows = slice(position, position + len(scored.keyframe))
            for column, values in zip(columns, scored, strict=True):
                column[rows] = values
            position = rows.stop
        if position != total or len(checksums) != len(videos):
            raise ValueError(f"{position} boxes of {len(checksums)} videos came for {total} of {len(videos)}")
        group = file.create_group("videos")
        for name in ("id", "subset"):
            values = np.array([getattr(video, name) for video in videos], dtype=object)
            group.create_dataset(name, data=values, dtype=string_dtype)
        group.create_dataset("keyframes", data=np.diff(offsets))
        group.create_dataset("boxes", data=np.array(counts, np.int64))
        group.create_dataset("checksums", data=np.array(checksums, np.uint32))
        group = file.create_group("keyframes")
        group.create_dataset("time", data=np.concatenate([np.zeros(0), *(video.times for video in videos)]))
        frames = [np.zeros(0, np.int64), *(video.frames for video in videos)]
        group.create_dataset("frame", data=np.concatenate(frames).astype(np.int64))
        statuses = [np.zeros(0, np.int8), *(video.statuses for video in videos)]
        group.create_dataset("status", data=np.concatenate(statuses).astype(np.int8))
        group = file.create_group("truth")
        truth = Boxes.concatenate([video.truth for video in videos])
        box_keyframes = [video.truth.keyframe + offset for video, offset in zip(videos, offsets, strict=False)]
        group.create_dataset("keyframe", data=np.concatenate([np.zeros(0, np.int64), *box_keyframes]).astype(np.int64))
        group.create_dataset("corners", data=truth.corners)
        group.create_dataset("label", data=truth.label)
        persons = [np.zeros(0, np.int32), *(video.persons for video in videos)]
        group.create_dataset("person", data=np.concatenate(persons).astype(np.int32))
        sizes = {"videos": len(videos), "keyframes": num_keyframes, "boxes": total, "classes": len(classes)}
        tables = _tables_digest(videos, classes, np.array(counts, np.int64), checksums)
        provenance = sealed({**record, "content": content.hexdigest(), "tables": tables, "counts": sizes})
        write_json_sets(file, {"classes": list(classes), "provenance": provenance})


def status_names(videos: Sequence[EvalVideo]) -> np.ndarray:
    """Return the status name of every keyframe, in video order, str (K,)."""
    names = np.array(KEYFRAME_STATUSES)
    return names[np.concatenate([np.zeros(0, np.int8), *(video.statuses for video in videos)]).astype(np.int64)]
