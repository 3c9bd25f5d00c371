"""Files of detections: the score of every class for every box that was judged, and the truth beside them.

Layout of ``scores.h5``: ``videos/id``, ``videos/subset``, ``videos/keyframes`` and ``videos/boxes`` (how many of each),
``videos/checksums`` (CRC-32 of each video's boxes); ``keyframes/time``, ``keyframes/frame`` and ``keyframes/status``;
``truth/keyframe``, ``truth/corners``, ``truth/label`` and ``truth/person``; ``boxes/keyframe``, ``boxes/corners``,
``boxes/proposal`` (the person detector's own score; where the network has found the boxes, the highest of a class) and
``boxes/scores`` float32 (N, classes); ``classes`` and
``provenance`` as JSON. The record has the digest of all but the boxes, which are read video by video, so that nobody
holds those of a whole dataset in memory.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import h5py
import numpy as np

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.digest import canonical_json, digest
from pipeline_lib.artifacts.hdf5 import new_hdf5, read_json_set, write_json_sets
from pipeline_lib.artifacts.records import ContentDigest, Record
from pipeline_lib.artifacts.sealing import DamageError, checksum, damage_named, sealed, unsealed
from pipeline_lib.configuration.keyframes import KEYFRAME_STATUSES
from pipeline_lib.detection.boxes import Boxes

_MAKER = "the rules evaluate_run and ensemble make it"
_COLUMNS = (("keyframe", "<i4", ()), ("corners", "<f8", (4,)), ("proposal", "<f8", ()))


class Scored(NamedTuple):
    """The judged boxes of one video.

    ``keyframe`` int32 (N,), position among the keyframes of the video, rising; ``corners`` float64 (N, 4), shares of
    the frame; ``proposal`` float64 (N,), how sure the person detector is; ``scores`` float32 (N, classes),
    probabilities.
    """

    keyframe: np.ndarray
    corners: np.ndarray
    proposal: np.ndarray
    scores: np.ndarray

    def to_bytes(self) -> list[bytes]:
        """The columns one after the other, as files hold them."""
        kinds = [*(kind for _, kind, _ in _COLUMNS), "<f4"]
        return [np.ascontiguousarray(column, kind).tobytes() for column, kind in zip(self, kinds, strict=True)]


@dataclass(frozen=True)
class JudgedVideo:
    """A video with its judged keyframes and what is true there.

    ``times`` float64 (K,) as the annotations name them; ``frames`` int64 (K,), numbers of the stored frames;
    ``statuses`` int8 (K,), positions in ``KEYFRAME_STATUSES``; ``truth``: boxes whose ``keyframe`` counts from the
    video's first one; ``persons`` int32 (M,), whose box each of these is, −1 if nobody says it.
    """

    id: str
    subset: str
    times: np.ndarray
    frames: np.ndarray
    statuses: np.ndarray
    truth: Boxes
    persons: np.ndarray

    def described(self) -> list[object]:
        """Plain data for a digest."""
        truth = [self.truth.keyframe.tolist(), self.truth.corners.tolist(), self.truth.label.tolist()]
        columns = (self.times, self.frames, self.statuses, self.persons)
        return [self.id, self.subset, *(column.tolist() for column in columns), truth]


class DetectionFile:
    """A file of detections, whose boxes stay on the disk.

    Attributes:
        videos: the judged videos, sorted by id.
        classes: in the order of the scores.
        counts: int64 (num_videos,), judged boxes of each video.
        record: what the file was made from.

    Raises:
        UserError: the file is missing; the message says which stage makes it.
        DamageError: it is not such a file, or not as it was written.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        with damage_named(path, _MAKER), h5py.File(path, "r", locking=False) as file:
            self.classes: tuple[str, ...] = tuple(read_json_set(file, "classes"))
            self.record: Record = unsealed(read_json_set(file, "provenance"), path, "its record")
            videos, keyframes, truth = file["videos"], file["keyframes"], file["truth"]
            ids, subsets = videos["id"].asstr()[:], videos["subset"].asstr()[:]
            self.counts: np.ndarray = videos["boxes"][:]
            self._checksums = videos["checksums"][:].tolist()
            ends = np.concatenate([[0], np.cumsum(videos["keyframes"][:])])
            times, frames, statuses = (keyframes[name][:] for name in ("time", "frame", "status"))
            owner, corners, label, person = (truth[name][:] for name in ("keyframe", "corners", "label", "person"))
            bounds = np.searchsorted(owner, ends)
            self.videos = tuple(
                JudgedVideo(
                    str(id),
                    str(subset),
                    times[ends[row] : ends[row + 1]],
                    frames[ends[row] : ends[row + 1]],
                    statuses[ends[row] : ends[row + 1]],
                    _true_boxes(
                        owner[bounds[row] : bounds[row + 1]] - ends[row],
                        corners[bounds[row] : bounds[row + 1]],
                        label[bounds[row] : bounds[row + 1]],
                    ),
                    person[bounds[row] : bounds[row + 1]],
                )
                for row, (id, subset) in enumerate(zip(ids, subsets, strict=True))
            )
        if self.record.get("tables") != _tables_digest(self.videos, self.classes, self.counts, self._checksums):
            raise DamageError(path, "its tables do not agree with their digest")

    @property
    def first_keyframes(self) -> np.ndarray:
        """Position of each video's first keyframe among those of all, and their number, int64 (num_videos + 1,)."""
        return np.concatenate([[0], np.cumsum([len(video.times) for video in self.videos])]).astype(np.int64)

    def read(self, row: int) -> Scored:
        """The judged boxes of a video.

        Raises:
            DamageError: they are not as they were written.
        """
        first = int(self.counts[:row].sum())
        place = slice(first, first + int(self.counts[row]))
        with damage_named(self.path, _MAKER), h5py.File(self.path, "r", locking=False) as file:
            found = Scored(*(file["boxes"][name][place] for name in (*(name for name, _, _ in _COLUMNS), "scores")))
        if checksum(found.to_bytes()) != self._checksums[row]:
            raise DamageError(self.path, f"the boxes of {self.videos[row].id} do not agree with their checksum")
        return found


def _true_boxes(keyframe: np.ndarray, corners: np.ndarray, label: np.ndarray) -> Boxes:
    return Boxes(keyframe.astype(np.int32), corners.astype(np.float64), label.astype(np.int32), np.ones(len(label)))


def _tables_digest(
    videos: Sequence[JudgedVideo], classes: Sequence[str], counts: np.ndarray, checksums: Sequence[int]
) -> str:
    """Digest of all that a file holds beside its boxes, and of their checksums."""
    return digest([[video.described() for video in videos], list(classes), counts.tolist(), checksums])


def check(path: Path) -> None:
    """Read a file of detections as a whole, video by video.

    Raises:
        UserError: the file is missing.
        DamageError: it is not as it was written.
    """
    found = DetectionFile(path)
    for row in range(len(found.videos)):
        found.read(row)


def write_detections(
    path: Path,
    videos: Sequence[JudgedVideo],
    classes: Sequence[str],
    counts: Sequence[int],
    boxes: Iterable[Scored],
    record: Record,
) -> None:
    """Write a file of detections atomically.

    Args:
        path: of the file.
        videos: sorted by id.
        classes: in the order of the scores.
        counts: judged boxes of each video; some may have none.
        boxes: of each video, in this order.
        record: stored with the digest of the file's content.
    """
    total, text = sum(counts), h5py.string_dtype()
    per_box = sum(np.dtype(kind).itemsize * int(np.prod(shape)) for _, kind, shape in _COLUMNS) + 4 * len(classes)
    num_keyframes = sum(len(video.times) for video in videos)
    num_true = sum(len(video.truth) for video in videos)
    texts = sum(2 * len(video.id) + 128 for video in videos) + sum(2 * len(name) + 16 for name in classes)
    num_bytes = total * per_box + 17 * num_keyframes + 48 * num_true + texts + 2 * len(json.dumps(record))
    content = ContentDigest()
    content.add("videos", canonical_json([video.described() for video in videos]).encode())
    content.add("classes", canonical_json(list(classes)).encode())
    firsts = np.concatenate([[0], np.cumsum([len(video.times) for video in videos])]).astype(np.int64)
    with atomic_path(path) as temporary, new_hdf5(temporary, num_bytes) as file:
        group = file.create_group("boxes")
        columns = [group.create_dataset(name, (total, *shape), kind) for name, kind, shape in _COLUMNS]
        columns.append(group.create_dataset("scores", (total, len(classes)), "<f4"))
        position, checksums = 0, []
        for own in boxes:
            data = own.to_bytes()
            content.add("", *data)
            checksums.append(checksum(data))
            rows = slice(position, position + len(own.keyframe))
            for column, values in zip(columns, own, strict=True):
                column[rows] = values
            position = rows.stop
        if position != total or len(checksums) != len(videos):
            raise ValueError(f"{position} boxes of {len(checksums)} videos came for {total} of {len(videos)}")
        group = file.create_group("videos")
        for name in ("id", "subset"):
            values = np.array([getattr(video, name) for video in videos], dtype=object)
            group.create_dataset(name, data=values, dtype=text)
        group.create_dataset("keyframes", data=np.diff(firsts))
        group.create_dataset("boxes", data=np.array(counts, np.int64))
        group.create_dataset("checksums", data=np.array(checksums, np.uint32))
        group = file.create_group("keyframes")
        group.create_dataset("time", data=np.concatenate([np.zeros(0), *(video.times for video in videos)]))
        numbers = [np.zeros(0, np.int64), *(video.frames for video in videos)]
        group.create_dataset("frame", data=np.concatenate(numbers).astype(np.int64))
        statuses = [np.zeros(0, np.int8), *(video.statuses for video in videos)]
        group.create_dataset("status", data=np.concatenate(statuses).astype(np.int8))
        group = file.create_group("truth")
        truth = Boxes.concatenate([video.truth for video in videos])
        owners = [video.truth.keyframe + first for video, first in zip(videos, firsts, strict=False)]
        group.create_dataset("keyframe", data=np.concatenate([np.zeros(0, np.int64), *owners]).astype(np.int64))
        group.create_dataset("corners", data=truth.corners)
        group.create_dataset("label", data=truth.label)
        persons = [np.zeros(0, np.int32), *(video.persons for video in videos)]
        group.create_dataset("person", data=np.concatenate(persons).astype(np.int32))
        told = {"videos": len(videos), "keyframes": num_keyframes, "boxes": total, "classes": len(classes)}
        tables = _tables_digest(videos, classes, np.array(counts, np.int64), checksums)
        stored = sealed({**record, "content": content.hexdigest(), "tables": tables, "counts": told})
        write_json_sets(file, {"classes": list(classes), "provenance": stored})


def status_names(videos: Sequence[JudgedVideo]) -> np.ndarray:
    """The status of every keyframe by its name, in the order of the videos, str (K,)."""
    names = np.array(KEYFRAME_STATUSES)
    return names[np.concatenate([np.zeros(0, np.int8), *(video.statuses for video in videos)]).astype(np.int64)]
