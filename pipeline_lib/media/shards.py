"""Packed shards: the encoded frames of many videos in one HDF5 file, in which a clip is one contiguous read.

Layout of ``{shard}.h5``: ``blob`` uint8 (bytes of all encoded frames, video after video), ``offsets`` int64
(num_frames + 1) into it, ``checksums`` uint32 (num_frames; CRC-32 of each frame's bytes), the tables ``videos`` (id,
first_frame, num_frames, height, width, fps, sha256 of its frames) and ``rejected`` (id, reason), and the
attribute ``provenance`` (JSON). There is no HDF5 compression (the frames are JPEGs) and no time in the file, so that
equal content gives equal bytes.

Whoever reads frames gets them checked: a training reads few frames of a video, so each has its own checksum. Whoever
reads the tables gets them checked by the digest of the content in the record.
"""

import hashlib
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import h5py
import numpy as np

from pipeline_lib.artifacts.atomic import named_faults, publish
from pipeline_lib.artifacts.digest import digest
from pipeline_lib.artifacts.hdf5 import FIRST_BLOCK_BYTES, new_hdf5
from pipeline_lib.artifacts.journal import Entry, Part
from pipeline_lib.artifacts.records import Record
from pipeline_lib.artifacts.sealing import DamageError, checksum, damage_named, sealed, unsealed
from pipeline_lib.errors import UserError

_COPY_BYTES = 1 << 24
_FRAMES_AT_A_TIME = 64
_MAKER = "the rules extract_frames and extract_motion make it"
# The columns of the table of videos beside ``id``, in the order of ``ShardVideo``.
_COLUMNS = ("first_frame", "num_frames", "height", "width", "fps")


@dataclass(frozen=True)
class ShardVideo:
    """One row of a shard's table of videos.

    ``height`` and ``width`` are those of the stored frames in pixels; ``fps`` is that of the stored
    frames; ``first_frame`` counts from the start of the shard.
    """

    id: str
    first_frame: int
    num_frames: int
    height: int
    width: int
    fps: float


def _allocate_blob(file: h5py.File, num_bytes: int) -> None:
    """Create the dataset ``blob``, the first one, with space behind HDF5's first block but without content."""
    creation = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    creation.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
    creation.set_fill_time(h5py.h5d.FILL_TIME_NEVER)
    creation.set_obj_track_times(False)
    space = h5py.h5s.create_simple((num_bytes,))
    dataset = h5py.h5d.create(file.id, b"blob", h5py.h5t.STD_U8LE, space, creation)
    if num_bytes and dataset.get_offset() != FIRST_BLOCK_BYTES:
        raise RuntimeError(f"HDF5 placed the frames at byte {dataset.get_offset()}, not at {FIRST_BLOCK_BYTES}")


def _copy(source: int, source_offset: int, target: int, target_offset: int, length: int) -> None:
    """Copy bytes between files inside the kernel if it can, because a shard's blob has gigabytes."""
    while length:
        try:
            count = os.copy_file_range(source, target, length, source_offset, target_offset)
        except (AttributeError, OSError):
            # conda-forge's Python lacks copy_file_range, and some file systems reject it (EXDEV, EINVAL, ENOSYS).
            piece = os.pread(source, min(length, _COPY_BYTES), source_offset)
            count = os.pwrite(target, piece, target_offset)
        if count == 0:
            raise OSError("the part ended before its journal says")
        source_offset += count
        target_offset += count
        length -= count


def _write_text(group: h5py.Group, name: str, values: Sequence[str]) -> None:
    group.create_dataset(name, data=np.array(values, dtype=object), dtype=h5py.string_dtype())


def _content(
    ids: Sequence[str], digests: Sequence[str], columns: Sequence[list[Any]], rejected: Sequence[Any], record: Record
) -> str:
    """Digest of a shard's content: its tables with the digest of each video's frames, and how motion is quantized."""
    meaning = record.get("parameters", {}).get("quantization")
    return digest([ids, digests, columns, rejected, meaning])


class ShardPart(Part):
    """An unfinished shard; see ``Part``.

    The journal's blob becomes the shard itself: HDF5's tables are written around the frames, which stay where they are.
    Videos that were not appended in the shard's order are copied once.
    """

    num_reserved = FIRST_BLOCK_BYTES

    @property
    def rejected(self) -> dict[str, str]:
        """Reasons of the rejected videos, by id."""
        items = [entry.item for entry in self.journal.entries]
        return {item["id"]: item["reason"] for item in items if "reason" in item}

    def append(self, id: str, frames: Sequence[bytes], height: int, width: int, fps: float) -> None:
        """Store one video's encoded frames; when this returns, a kill of the process does not lose them."""
        if not frames:
            raise ValueError(f"{id}: no frames; reject it instead")
        item = {"id": id, "height": height, "width": width, "fps": fps}
        item |= {"lengths": [len(frame) for frame in frames], "checksums": [checksum([frame]) for frame in frames]}
        self.journal.append(item, frames)

    def reject(self, id: str, reason: str) -> None:
        """Note that a video cannot be used, and why."""
        self.journal.append({"id": id, "reason": reason})

    def check_rejects(self, num_listed: int, max_fraction: float, key: str) -> None:
        """Refuse to finish a shard with too many unusable videos; the stored videos stay in the part.

        One bad video never fails a shard, however small it is. The rejected videos are forgotten, so that the next
        run tries them again: their disk may have been absent.

        Args:
            num_listed: videos that the shard should hold.
            max_fraction: of them may be rejected, in [0, 1].
            key: the configuration's key of that share, for the message.

        Raises:
            UserError: too many videos are rejected; the message has counts and examples.
        """
        rejected = self.rejected
        if len(rejected) <= 1 or len(rejected) <= max_fraction * num_listed:
            return
        examples = [f"  - {id}: {reason}" for id, reason in list(rejected.items())[:5]]
        self.journal.forget(lambda entry: "reason" in entry.item)
        raise UserError(
            f"{self.final}: {len(rejected)} of {num_listed} videos cannot be used ({len(rejected) / num_listed:.0%}; "
            f"{key} allows {max_fraction:.0%}), e.g.\n" + "\n".join(examples) + "\nNothing that was done is lost: "
            "the same command tries those videos again. Raise the share if they are to be left out."
        )

    def finish(self, record: Record, order: Sequence[str]) -> None:
        """Write the final ``.h5`` atomically, its videos in the given order, and remove the part.

        Args:
            record: stored as the attribute ``provenance``, with the digest of the shard's content. The quantization
                counts as content, because a reader needs it to understand the bytes.
            order: every id of the shard, in the order of the file, so that an interrupted run, or one whose workers
                finished in another order, gives the same bytes.
        """
        rank = {id: index for index, id in enumerate(order)}
        entries = [entry for entry in self.journal.entries if "lengths" in entry.item]
        entries.sort(key=lambda entry: rank[entry.item["id"]])
        items = [entry.item for entry in entries]
        counts = [len(item["lengths"]) for item in items]
        firsts = np.concatenate([[0], np.cumsum(counts, dtype=np.int64)]).astype(np.int64)
        offsets = np.zeros(firsts[-1] + 1, dtype=np.int64)
        np.cumsum([length for item in items for length in item["lengths"]], dtype=np.int64, out=offsets[1:])
        rejected = sorted(self.rejected.items(), key=lambda pair: rank[pair[0]])
        table = {
            "first_frame": firsts[:-1],
            "num_frames": np.array(counts, dtype="i8"),
            "height": np.array([item["height"] for item in items], dtype="i4"),
            "width": np.array([item["width"] for item in items], dtype="i4"),
            "fps": np.array([item["fps"] for item in items], dtype="f8"),
        }
        ids, checksums = [item["id"] for item in items], [entry.sha256 for entry in entries]
        told = {
            "content": _content(ids, checksums, [column.tolist() for column in table.values()], rejected, record),
            "counts": {"videos": len(ids), "rejected": len(rejected)},
        }
        # A video's row has six numbers and two texts, each with its place and length.
        texts = sum(len(id) for id in ids) + 2 * sum(len(id) + len(reason) for id, reason in rejected)
        num_bytes = offsets.nbytes + 200 * (len(ids) + len(rejected)) + 2 * texts + 2 * len(json.dumps(record))
        with named_faults(self.final):
            tables = self.journal.folder / "tables"
            with new_hdf5(tables, num_bytes, self.journal.num_bytes) as file:
                _allocate_blob(file, self.journal.num_bytes)
                file.create_dataset("offsets", data=offsets)
                each = [value for item in items for value in item["checksums"]]
                file.create_dataset("checksums", data=np.array(each, dtype="u4"))
                group = file.create_group("videos")
                _write_text(group, "id", ids)
                for name, column in table.items():
                    group.create_dataset(name, data=column)
                _write_text(group, "sha256", checksums)
                group = file.create_group("rejected")
                _write_text(group, "id", [id for id, _ in rejected])
                _write_text(group, "reason", [reason for _, reason in rejected])
                file.attrs["provenance"] = json.dumps(sealed(record | told), sort_keys=True)
            # Folders shared from Windows do not let an open file be renamed.
            self.journal.close()
            publish(self._around(tables, self._ordered(entries)), self.final)
        self.journal.remove()

    def _ordered(self, entries: Sequence[Entry]) -> Path:
        """A file that has the frames of these videos one after the other: the blob, or a copy in their order."""
        held = [entry for entry in self.journal.entries if entry.num_bytes]
        if held == list(entries):
            return self.journal.blob
        places, path = self.places(), self.journal.folder / "ordered"
        with open(self.journal.blob, "rb") as blob, open(path, "wb") as file:
            position = self.num_reserved
            for entry in entries:
                _copy(blob.fileno(), places[entry.item["id"]][0], file.fileno(), position, entry.num_bytes)
                position += entry.num_bytes
        return path

    def _around(self, tables: Path, frames: Path) -> Path:
        """Write HDF5's own bytes before and behind the frames; a kill leaves the journal's bytes as they are."""
        end = self.num_reserved + self.journal.num_bytes
        with open(tables, "rb") as source, open(frames, "r+b") as target:
            os.ftruncate(target.fileno(), end)
            num_behind = os.fstat(source.fileno()).st_size - end
            for start, length in ((0, self.num_reserved), (end, num_behind)):
                _copy(source.fileno(), start, target.fileno(), start, length)
        return frames


class _Places(NamedTuple):
    """Where the frames lie in the file, in bytes from its start, and how many there are.

    The datasets are contiguous, so that a frame is read by its place, without HDF5. A handle of HDF5 takes 0.5 MB,
    which a training with thousands of shards would pay in every worker.
    """

    offsets: int
    checksums: int
    blob: int
    num_frames: int
    num_bytes: int


class _Tables(NamedTuple):
    """A shard's small tables."""

    videos: list[ShardVideo]
    digests: list[str]
    rejected: dict[str, str]


class Shard:
    """A finished shard. Between two reads of frames it holds one file descriptor, which may cross a fork.

    Everything that it gives has been checked; of what has changed since it was written, a ``DamageError`` says the
    shard and the video.

    Args:
        path: the ``.h5`` file.

    Raises:
        UserError: the file is missing, or the disk does not answer.
        DamageError: it is not a packed shard, or is damaged; the message says how to make it again.
    """

    def __init__(self, path: Path) -> None:
        self.path = Path(path)
        self._descriptor: int | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {"path": self.path, "_descriptor": None}

    @contextmanager
    def _hdf5(self) -> Iterator[h5py.File]:
        """The file, to read its tables."""
        with damage_named(self.path, _MAKER), h5py.File(self.path, "r", locking=False) as file:
            yield file

    @cached_property
    def _places(self) -> _Places:
        with self._hdf5() as file:
            if "checksums" not in file and "offsets" in file:
                raise DamageError(self.path, "its frames have no checksums; an earlier version made it")
            offsets, checksums, blob = (file[name] for name in ("offsets", "checksums", "blob"))
            # An empty dataset has no place.
            first, second, third = (int(data.id.get_offset() or 0) for data in (offsets, checksums, blob))
            return _Places(first, second, third, len(checksums), len(blob))

    @cached_property
    def _tables(self) -> _Tables:
        record = self.record
        with self._hdf5() as file:
            table, rejected = file["videos"], file["rejected"]
            ids, digests = table["id"].asstr()[:].tolist(), table["sha256"].asstr()[:].tolist()
            columns = [table[name][:].tolist() for name in _COLUMNS]
            rejects = list(zip(rejected["id"].asstr()[:], rejected["reason"].asstr()[:], strict=True))
            rows = [ShardVideo(*row) for row in zip(ids, *columns, strict=True)]
        if _content(ids, digests, columns, rejects, record) != record.get("content"):
            raise DamageError(self.path, "its tables do not agree with the digest of its content")
        return _Tables(rows, digests, dict(rejects))

    @property
    def videos(self) -> list[ShardVideo]:
        """The table of videos, in the order of the blob."""
        return self._tables.videos

    @cached_property
    def index(self) -> dict[str, int]:
        """Position of each video id in ``videos``."""
        return {video.id: position for position, video in enumerate(self.videos)}

    @property
    def rejected(self) -> dict[str, str]:
        """Reasons of the rejected videos, by id."""
        return self._tables.rejected

    @cached_property
    def record(self) -> Record:
        """What the shard was made from, and the digest of its content."""
        with self._hdf5() as file:
            stored = json.loads(file.attrs["provenance"])
        return unsealed(stored, self.path, "its record")

    def read(self, video: int, start: int, stop: int) -> list[memoryview]:
        """Encoded frames ``start`` … ``stop − 1`` of a video, in one contiguous read.

        Args:
            video: position in ``videos``.
            start: first frame within the video, ≥ 0.
            stop: one past the last frame, ≤ num_frames.

        Raises:
            IndexError: the frames lie outside the video.
            DamageError: a frame is not as it was written.
        """
        entry = self.videos[video]
        if not 0 <= start < stop <= entry.num_frames:
            raise IndexError(f"frames {start}:{stop} of {entry.id}, which has {entry.num_frames}")
        return self.read_frames(range(entry.first_frame + start, entry.first_frame + stop))

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Encoded frames in one contiguous read; only these are checked, not those between them.

        This is for readers that know where their videos lie. It loads neither the table of videos nor all of the
        frames' offsets (8 bytes a frame, half a gigabyte for Kinetics).

        Args:
            positions: ascending, counted from the start of the shard, at least one.

        Raises:
            DamageError: a frame is not as it was written.
        """
        places, first, count = self._places, positions[0], positions[-1] + 1 - positions[0]
        if first < 0 or first + count > places.num_frames:
            raise self._damaged(first, f"the shard has {places.num_frames} frames")
        bounds = np.frombuffer(self._bytes(places.offsets + 8 * first, 8 * (count + 1)), dtype="<i8")
        # Before the read, because a damaged offset may ask for the whole blob.
        if bounds[0] < 0 or bounds[-1] > places.num_bytes or np.any(np.diff(bounds) < 0):
            raise self._damaged(first, "their offsets are not those that were written")
        expected = np.frombuffer(self._bytes(places.checksums + 4 * first, 4 * count), dtype="<u4").tolist()
        piece = memoryview(self._bytes(places.blob + int(bounds[0]), int(bounds[-1] - bounds[0])))
        cuts = (bounds - bounds[0]).tolist()
        found = []
        for position in positions:
            frame = piece[cuts[position - first] : cuts[position - first + 1]]
            if checksum([frame]) != expected[position - first]:
                raise self._damaged(position, "its bytes do not agree with their checksum")
            found.append(frame)
        return found

    def _bytes(self, place: int, length: int) -> bytes:
        """Bytes of the file from a place on."""
        with damage_named(self.path, _MAKER):
            if self._descriptor is None:
                self._descriptor = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
            found = os.pread(self._descriptor, length, place)
        if len(found) != length:
            raise DamageError(self.path, "it ends before its frames do")
        return found

    def _damaged(self, position: int, what: str) -> DamageError:
        """The error for a frame of the shard, by the name of its video if the table can still be read."""
        try:
            owners = (video for video in self.videos if 0 <= position - video.first_frame < video.num_frames)
            video = next(owners)
            where = f"video {video.id}, frame {position - video.first_frame}"
        except (UserError, StopIteration):
            where = f"frame {position} of the shard"
        return DamageError(self.path, f"{where}: {what}")

    def verify(self) -> None:
        """Read everything, some frames at a time, and check it.

        Raises:
            UserError: the file is missing, or the disk does not answer.
            DamageError: something is not as it was written.
        """
        for video, expected in zip(self.videos, self._tables.digests, strict=True):
            hasher = hashlib.sha256()
            for start in range(video.first_frame, video.first_frame + video.num_frames, _FRAMES_AT_A_TIME):
                stop = min(start + _FRAMES_AT_A_TIME, video.first_frame + video.num_frames)
                for frame in self.read_frames(range(start, stop)):
                    hasher.update(frame)
            if hasher.hexdigest() != expected:
                raise DamageError(self.path, f"video {video.id}: its bytes do not agree with their digest")

    def close(self) -> None:
        """Close the file; a later read opens it again."""
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._descriptor = None

    def __del__(self) -> None:
        self.close()
