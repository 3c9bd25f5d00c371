"""HDF5 shards that pack the JPEG frames of many videos, so that consecutive frames are one contiguous read.

Layout of ``{shard}.h5``:

- ``blob``: uint8, all encoded frames concatenated video by video.
- ``offsets``: int64 (num_frames + 1,) offsets into ``blob``.
- ``checksums``: uint32 (num_frames,) CRC-32 of each frame.
- ``videos``: table of id, first_frame, num_frames, height, width, fps and the sha256 of the frames.
- ``rejected``: table of id and reason.
- ``provenance``: JSON attribute.

Shards use no HDF5 compression and contain no timestamps, so equal frames give equal bytes. All reads are
verified. Frames have individual checksums because training reads only a few per video, and the tables are checked
against the content digest in the provenance.

The layout of a motion frame is the only code that motion writers and clip readers share, so editing flow code does not
invalidate RGB models.
"""

import hashlib
import json
import logging
import os
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import h5py
import numpy as np

from pipeline_lib.artifacts.atomic import named_faults, publish
from pipeline_lib.artifacts.checksums import (
    CorruptFileError,
    checksum,
    corruption_named,
    digest,
    with_checksum,
    without_checksum,
)
from pipeline_lib.artifacts.journal import (
    FIRST_BLOCK_BYTES,
    TEXT,
    Journal,
    JournalEntry,
    new_hdf5,
    open_hdf5,
    stored_size,
)
from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.platforms import read_ahead, read_at

logger = logging.getLogger(__name__)

JPEG_BLOCK = 8


def padded(size: int) -> int:
    """Round ``size`` up to whole JPEG blocks, so that no block spans two channels."""
    return size + -size % JPEG_BLOCK


def unstack_channels(image: np.ndarray, height: int) -> np.ndarray:
    """Convert a uint8 (C · padded(H), W) image to (C, H, W), where H is the unpadded ``height``."""
    return image.reshape(-1, padded(height), image.shape[-1])[:, :height]


_FRAMES_AT_A_TIME = 64
_OFFSET_BYTES = 8
_CHECKSUM_BYTES = 4
# To save seeks, a read may include unused bytes up to this fraction of the requested frames. That keeps a single read
# for a clip that skips every sixth frame, as when 30 fps are sampled at 25.
MAX_UNUSED = 0.25
_OPEN_LOCK = threading.Lock()
_HINT = "the rules extract_frames and extract_motion make it"
# The dtypes of the video table, in ``ShardVideo`` field order.
_COLUMNS = {
    "id": TEXT,
    "first_frame": "i8",
    "num_frames": "i8",
    "height": "i4",
    "width": "i4",
    "fps": "f8",
    "sha256": TEXT,
}


@dataclass(frozen=True)
class ShardVideo:
    """A row of a shard's video table.

    ``height``, ``width`` (pixels) and ``fps`` describe the stored frames. ``first_frame`` is relative to the shard.
    ``sha256`` is the digest of the encoded frames.
    """

    id: str
    first_frame: int
    num_frames: int
    height: int
    width: int
    fps: float
    sha256: str


def _allocate_blob(file: h5py.File, num_bytes: int) -> None:
    """Allocate the uninitialized ``blob`` dataset right after HDF5's first block. Must be created first."""
    creation = h5py.h5p.create(h5py.h5p.DATASET_CREATE)
    creation.set_alloc_time(h5py.h5d.ALLOC_TIME_EARLY)
    creation.set_fill_time(h5py.h5d.FILL_TIME_NEVER)
    creation.set_obj_track_times(False)
    space = h5py.h5s.create_simple((num_bytes,))
    dataset = h5py.h5d.create(file.id, b"blob", h5py.h5t.STD_U8LE, space, creation)
    if num_bytes and dataset.get_offset() != FIRST_BLOCK_BYTES:
        raise RuntimeError(f"HDF5 placed the frames at byte {dataset.get_offset()}, not at {FIRST_BLOCK_BYTES}")


def _read_list(dataset: h5py.Dataset) -> list[Any]:
    values: np.ndarray = dataset.asstr()[:] if dataset.dtype == TEXT else dataset[:]
    return list(values.tolist())


def _content(columns: Sequence[list[Any]], rejected: Mapping[str, str], record: Record) -> str:
    """Hash a shard's video table, rejections and quantization parameters."""
    ids, *numbers, digests = columns
    quantization = record.get("parameters", {}).get("quantization")
    return digest([ids, digests, numbers, list(rejected.items()), quantization])


class ShardPart(Journal):
    """Resumable shard writer. See ``Journal``.

    The journal's blob becomes the shard: HDF5 metadata is written around the frames in place. The frames are copied
    only if videos were appended out of order.
    """

    num_reserved = FIRST_BLOCK_BYTES

    @property
    def rejected(self) -> dict[str, str]:
        """Rejection reasons by video ID."""
        items = [entry.item for entry in self.entries]
        return {item["id"]: item["reason"] for item in items if "reason" in item}

    def append(self, id: str, frames: Sequence[bytes], height: int, width: int, fps: float) -> None:
        """Append a video's encoded frames. Once this returns, they survive the process being killed.

        Args:
            id: The video's manifest ID.
            frames: At least one JPEG.
            height: The height of a frame in pixels, without padding.
            width: Its width.
            fps: The rate of the stored frames, or 0 if it is unknown.
        """
        if not frames:
            raise ValueError(f"{id}: no frames; reject it instead")
        item = {"id": id, "height": height, "width": width, "fps": fps}
        item |= {"lengths": [len(frame) for frame in frames], "checksums": [checksum([frame]) for frame in frames]}
        self.store(item, frames)

    def reject(self, id: str, reason: str) -> None:
        """Mark a video as unusable."""
        self.store({"id": id, "reason": reason})

    def check_rejects(self, num_listed: int, max_fraction: float, dataset: str) -> None:
        """Warn about rejected videos, and raise if there are too many, keeping those already stored.

        A single rejection never fails a shard. On failure the rejections are cleared so that the next run retries them,
        since their disk may have been unavailable.

        Args:
            num_listed: The number of videos in the shard list.
            max_fraction: The fraction of them that may be rejected.
            dataset: The dataset's name, for the message.
        """
        rejected = self.rejected
        if not rejected:
            return
        if len(rejected) == 1 or len(rejected) <= max_fraction * num_listed:
            reasons = first_few((f"{id} ({reason})" for id, reason in rejected.items()), 3)
            logger.warning(f"{len(rejected)} of {num_listed} videos cannot be used, and are left out: {reasons}")
            return

        examples = [f"  - {id}: {reason}" for id, reason in list(rejected.items())[:5]]
        self.forget(lambda entry: "reason" in entry.item)
        raise UserError(
            f"{self.final}: {len(rejected)} of {num_listed} videos cannot be used ({len(rejected) / num_listed:.0%}; "
            f"datasets.{dataset}.max_failed_fraction allows {max_fraction:.0%}), e.g.\n"
            + "\n".join(examples)
            + "\nFinished work is kept, and the same command retries those videos. Raise the fraction to skip them."
        )

    def finish(self, record: Record, order: Sequence[str]) -> None:
        """Atomically write the final ``.h5`` file and remove the partial one.

        Args:
            record: Provenance, stored together with the content digest. The digest includes the quantization
                parameters, which are needed to interpret the bytes.
            order: All video IDs in output order, so that the file does not depend on interruptions or scheduling.
        """
        rank = {id: index for index, id in enumerate(order)}
        ordered = sorted(self.entries, key=lambda entry: rank[entry.item["id"]])
        entries = [entry for entry in ordered if "lengths" in entry.item]
        rejected = {entry.item["id"]: entry.item["reason"] for entry in ordered if "reason" in entry.item}

        rows = []
        lengths: list[int] = []
        checksums = []
        for entry in entries:
            item = entry.item
            extent = {"first_frame": len(lengths), "num_frames": len(item["lengths"])}
            rows.append(item | extent | {"sha256": entry.sha256})
            lengths += item["lengths"]
            checksums += item["checksums"]

        table = {}
        for name, dtype in _COLUMNS.items():
            table[f"videos/{name}"] = np.array([row[name] for row in rows], dtype)
        summary = {
            "content": _content([column.tolist() for column in table.values()], rejected, record),
            "counts": {"videos": len(rows), "rejected": len(rejected)},
        }
        datasets: dict[str, np.ndarray] = {
            "offsets": np.cumsum([0, *lengths], dtype=np.int64),
            "checksums": np.array(checksums, np.uint32),
            **table,
            "rejected/id": np.array(list(rejected), TEXT),
            "rejected/reason": np.array(list(rejected.values()), TEXT),
        }

        with named_faults(self.final):
            tables = self.folder / "tables"
            with new_hdf5(tables, stored_size(datasets.values(), record), self.num_bytes) as file:
                _allocate_blob(file, self.num_bytes)
                for name, values in datasets.items():
                    file.create_dataset(name, data=values)
                file.attrs["provenance"] = json.dumps(with_checksum(record | summary), sort_keys=True)
            frames = self._reorder_frames(entries)
            # Windows shares do not allow renaming an open file.
            self.close()
            publish(self._write_metadata(tables, frames), self.final)
        self.remove()

    def _reorder_frames(self, entries: list[JournalEntry]) -> Path:
        """Return a file with the frames in the given order: the blob itself, or a reordered copy."""
        stored = [entry for entry in self.entries if entry.num_bytes]
        if stored == entries:
            return self.blob
        path = self.folder / "ordered"
        with open(path, "wb") as file:
            file.seek(self.num_reserved)
            file.writelines(map(self.read_bytes, entries))
        return path

    def _write_metadata(self, tables: Path, frames: Path) -> Path:
        """Write the HDF5 metadata before and after the frames. The journal stays intact if this is interrupted."""
        end = self.num_reserved + self.num_bytes
        with open(tables, "rb") as source, open(frames, "r+b") as target:
            target.truncate(end)
            target.write(source.read(self.num_reserved))
            source.seek(end)
            target.seek(end)
            target.write(source.read())
        return frames


class _Extents(NamedTuple):
    """Byte offsets and sizes of the frame datasets.

    The datasets are contiguous, so frames are read without HDF5. An HDF5 handle costs 0.5 MB, which adds up over
    thousands of shards in every worker.
    """

    offsets: int
    checksums: int
    blob: int
    num_frames: int
    num_bytes: int


class _Tables(NamedTuple):
    """A shard's metadata tables."""

    videos: list[ShardVideo]
    rejected: dict[str, str]


def _split_at_gaps(indices: Sequence[int], max_skipped: int) -> list[list[int]]:
    """Split ascending indices wherever more than ``max_skipped`` indices are missing between two of them."""
    groups = [[indices[0]]]
    for previous, index in pairwise(indices):
        if index - previous - 1 > max_skipped:
            groups.append([])
        groups[-1].append(index)
    return groups


class Shard:
    """Reader for a finished ``.h5`` shard. Holds a single file descriptor, which threads and forks can share.

    All returned data is verified against its checksums.

    Raises:
        UserError: If the file is missing or an I/O error occurs.
        CorruptFileError: If the file is not a shard or is corrupt. The message names the shard and video, and explains
            how to rebuild it.
    """

    def __init__(self, path: Path) -> None:
        self.path = Path(path)
        self._descriptor: int | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {"path": self.path, "_descriptor": None}

    @cached_property
    def _extents(self) -> _Extents:
        with open_hdf5(self.path, _HINT) as file:
            offsets, checksums, blob = (file[name] for name in ("offsets", "checksums", "blob"))
            # Empty datasets have no offset.
            starts = [int(data.id.get_offset() or 0) for data in (offsets, checksums, blob)]
            return _Extents._make([*starts, len(checksums), len(blob)])

    @cached_property
    def _tables(self) -> _Tables:
        provenance = self.record
        with open_hdf5(self.path, _HINT) as file:
            columns = [_read_list(file[f"videos/{name}"]) for name in _COLUMNS]
            rejected = dict(zip(_read_list(file["rejected/id"]), _read_list(file["rejected/reason"]), strict=True))
            rows = [ShardVideo(*row) for row in zip(*columns, strict=True)]
        if _content(columns, rejected, provenance) != provenance.get("content"):
            raise CorruptFileError(self.path, "its tables do not match their digest")
        return _Tables(rows, rejected)

    @property
    def videos(self) -> list[ShardVideo]:
        """The video table, in storage order."""
        return self._tables.videos

    @cached_property
    def index(self) -> dict[str, int]:
        """Mapping from video ID to index in ``videos``."""
        return {video.id: position for position, video in enumerate(self.videos)}

    @property
    def rejected(self) -> dict[str, str]:
        """Rejection reasons by video ID."""
        return self._tables.rejected

    @cached_property
    def record(self) -> Record:
        """The shard's provenance, including its content digest."""
        with open_hdf5(self.path, _HINT) as file:
            stored = json.loads(file.attrs["provenance"])
        return without_checksum(stored, self.path, "its record")

    @property
    def frame_format(self) -> dict[str, Any]:
        """How the frames were scaled and stored. Empty for a motion shard."""
        return dict(self.record.get("parameters", {}).get("frames", {}))

    def read(self, video: int, start: int, stop: int) -> list[memoryview]:
        """Read consecutive encoded frames of a video in one contiguous read.

        Args:
            video: An index into ``videos``.
            start: The first frame, counted from the start of that video.
            stop: The frame after the last.
        """
        entry = self.videos[video]
        if not 0 <= start < stop <= entry.num_frames:
            raise IndexError(f"frames {start}:{stop} of {entry.id}, which has {entry.num_frames}")
        return self.read_frames(range(entry.first_frame + start, entry.first_frame + stop))

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Read and verify encoded frames by ascending shard-level indices.

        Consecutive frames take a single read, because seeks are expensive on a cluster's file system. A read spans a
        gap only if that adds few bytes. This loads neither the video table nor the full offset array (8 bytes per
        frame, 0.5 GB for Kinetics).
        """
        layout = self._extents
        if positions[0] < 0 or positions[-1] >= layout.num_frames:
            raise self._damaged(positions[0], f"the shard has {layout.num_frames} frames")

        # Offsets and checksums are so much smaller than frames that their reads can span long gaps.
        mean_frame_bytes = layout.num_bytes / layout.num_frames
        max_skipped = int(MAX_UNUSED * mean_frame_bytes / (_OFFSET_BYTES + _CHECKSUM_BYTES))
        frames = []
        for group in _split_at_gaps(positions, max_skipped):
            frames += self._read_group(group)
        return frames

    def _read_group(self, positions: Sequence[int]) -> list[memoryview]:
        """Read frames whose offsets and checksums are close enough to take one read each."""
        first = positions[0]
        offsets, checksums = self._read_tables(first, positions[-1] + 1 - first)
        rows = [position - first for position in positions]

        used_bytes = sum(offsets[row + 1] - offsets[row] for row in rows)
        is_dense = offsets[-1] - offsets[0] <= (1 + MAX_UNUSED) * used_bytes
        runs = [rows] if is_dense else _split_at_gaps(rows, max_skipped=0)
        ranges = [(self._extents.blob + offsets[run[0]], offsets[run[-1] + 1] - offsets[run[0]]) for run in runs]

        frames = []
        for run, buffer in zip(runs, self._read_ranges(ranges), strict=True):
            start = offsets[run[0]]
            for row in run:
                frame = buffer[offsets[row] - start : offsets[row + 1] - start]
                if checksum([frame]) != checksums[row]:
                    raise self._damaged(first + row, "its bytes do not match their checksum")
                frames.append(frame)
        return frames

    def _read_tables(self, first: int, count: int) -> tuple[list[int], list[int]]:
        """Read the ``count + 1`` offsets into ``blob`` and the ``count`` checksums of consecutive frames."""
        layout = self._extents
        offsets_range = layout.offsets + _OFFSET_BYTES * first, _OFFSET_BYTES * (count + 1)
        checksums_range = layout.checksums + _CHECKSUM_BYTES * first, _CHECKSUM_BYTES * count
        offset_bytes, checksums = self._read_ranges([offsets_range, checksums_range])

        offsets = np.frombuffer(offset_bytes, "<i8")
        # Validate first, since a corrupt offset could request the entire blob.
        if offsets[0] < 0 or offsets[-1] > layout.num_bytes or np.any(np.diff(offsets) < 0):
            raise self._damaged(first, "the frame offsets are invalid")
        return offsets.tolist(), np.frombuffer(checksums, "<u4").tolist()

    def _read_ranges(self, ranges: Sequence[tuple[int, int]]) -> list[memoryview]:
        """Read (offset, length) ranges of the file. They are requested together, so that their latencies overlap."""
        with corruption_named(self.path, _HINT):
            with _OPEN_LOCK:
                if self._descriptor is None:
                    self._descriptor = os.open(self.path, os.O_RDONLY)
            for offset, length in ranges[1:]:
                read_ahead(self._descriptor, length, offset)
            buffers = [memoryview(read_at(self._descriptor, length, offset)) for offset, length in ranges]
        if sum(map(len, buffers)) != sum(length for _, length in ranges):
            raise CorruptFileError(self.path, "the frame data is truncated")
        return buffers

    def _damaged(self, position: int, what: str) -> CorruptFileError:
        """Build the error for a corrupt frame, naming its video if the table is still readable."""
        try:
            video = next(video for video in self.videos if 0 <= position - video.first_frame < video.num_frames)
            location = f"video {video.id}, frame {position - video.first_frame}"
        except (UserError, StopIteration):
            location = f"frame {position} of the shard"
        return CorruptFileError(self.path, f"{location}: {what}")

    def verify(self) -> None:
        """Verify the whole shard, reading it in chunks."""
        for position, video in enumerate(self.videos):
            hasher = hashlib.sha256()
            for start in range(0, video.num_frames, _FRAMES_AT_A_TIME):
                for frame in self.read(position, start, min(start + _FRAMES_AT_A_TIME, video.num_frames)):
                    hasher.update(frame)
            if hasher.hexdigest() != video.sha256:
                raise CorruptFileError(self.path, f"video {video.id}: its bytes do not match their digest")

    def close(self) -> None:
        """Close the file. The next read reopens it."""
        if self._descriptor is not None:
            os.close(self._descriptor)
        self._descriptor = None

    def __del__(self) -> None:
        self.close()
