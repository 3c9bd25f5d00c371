"""Write large artifacts safely: a journal to resume from, and HDF5 files on a disk that may be full.

An HDF5 file that is open when its process is killed may be unreadable. An append-only file keeps everything that was
flushed, and the digest in each line detects corruption from a power failure.
"""

import errno
import hashlib
import json
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, Self

import h5py
import numpy as np

from pipeline_lib.artifacts.atomic import named_faults, unshare, write_bytes
from pipeline_lib.artifacts.checksums import canonical_json, corruption_named
from pipeline_lib.artifacts.ledger import claim

FIRST_BLOCK_BYTES = 2048
"""Size of the metadata block at the start of an HDF5 file. The first dataset's values follow it."""

TEXT = h5py.string_dtype()
"""The dtype of an array of strings that HDF5 can store."""

# An upper bound on the headers of groups and datasets, plus the space that HDF5 preallocates.
_OVERHEAD_BYTES = 1 << 18


def stored_size(arrays: Iterable[np.ndarray], record: Mapping[str, Any]) -> int:
    """Return an upper bound on the bytes that these arrays and a provenance record take in an HDF5 file."""
    num_bytes = 2 * len(json.dumps(record))
    for array in arrays:
        num_bytes += sum(2 * len(text) + 64 for text in array.flat) if array.dtype == TEXT else array.nbytes
    return num_bytes


@contextmanager
def new_hdf5(path: Path, num_bytes: int, num_later: int = 0) -> Iterator[h5py.File]:
    """Check for free disk space, then yield a new HDF5 file.

    HDF5 aborts the process if the disk fills up while it closes a file. Its file locking is disabled: a temporary file
    has one writer, and not every file system supports locks.

    Args:
        path: File to create.
        num_bytes: Upper bound on the data to be written, excluding headers.
        num_later: Additional bytes that the caller will write without HDF5.

    Raises:
        OSError: If the disk is full or the file would exceed a size limit.
    """
    with open(path, "wb") as file:
        # Extending a sparse file takes no disk space, but fails if it would exceed a file size limit.
        os.ftruncate(file.fileno(), num_bytes + num_later + _OVERHEAD_BYTES)
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(file.fileno(), 0, num_bytes + _OVERHEAD_BYTES)
        elif shutil.disk_usage(path).free < num_bytes + _OVERHEAD_BYTES:
            # macOS and Windows cannot reserve space this way.
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
        os.ftruncate(file.fileno(), 0)
    with h5py.File(path, "w", locking=False, meta_block_size=FIRST_BLOCK_BYTES) as hdf5_file:
        yield hdf5_file


@contextmanager
def open_hdf5(path: Path, hint: str) -> Iterator[h5py.File]:
    """Open an HDF5 file, and convert read errors to a ``UserError`` that names it. ``hint`` says what makes it."""
    with corruption_named(path, hint), h5py.File(path, "r", locking=False) as file:
        yield file


SYNC_SECONDS = 10.0
"""Interval between fsync calls, and so the most work that a power failure can lose."""


class JournalEntry(NamedTuple):
    """A finished item as plain data, with the offset, size and SHA-256 of its bytes in the blob."""

    offset: int
    item: dict[str, Any]
    num_bytes: int
    sha256: str

    def line(self, before: bytes) -> bytes:
        """Serialize to a line that starts with a digest of its own text and of the previous line."""
        return _line(before, canonical_json([self.item, self.num_bytes, self.sha256]).encode())


def _line(before: bytes, text: bytes) -> bytes:
    return hashlib.sha256(before + text).hexdigest()[:16].encode() + b" " + text + b"\n"


JOURNAL_FILES = ("digest", "journal", "blob", "tables", "ordered")
"""The names of the files in the ``part_folder`` of a shard."""


def part_folder(final: Path) -> Path:
    """Return the folder for an artifact's partial results."""
    return final.parent / f".{final.name}.part"


class Journal:
    """The finished items of an incomplete artifact. Use it while holding ``artifact_lock(final)``.

    The lines form a hash chain that starts at ``origin``. A journal with a different origin is set aside.

    Args:
        final: Path of the finished artifact. The journal is stored next to it in ``.{name}.part``.
        origin: Digest of the job's parameters, code and inputs.

    Attributes:
        blob: File with the concatenated bytes of all items, after the reserved bytes.
        num_bytes: Total size of the items.
        entries: All items so far, starting with those of an interrupted run.
        resumed: Number of items recovered from an interrupted run.
    """

    num_reserved: ClassVar[int] = 0
    """Bytes left free for a subclass at the start of the blob."""

    def __init__(self, final: Path, origin: str) -> None:
        self.final = final
        self.folder = part_folder(final)
        self.blob = self.folder / "blob"
        self._lines = self.folder / "journal"
        claim(self.folder, origin)
        for path in (self.blob, self._lines):
            unshare(path)
            path.touch()
        self.num_bytes = 0
        self.entries: list[JournalEntry] = []
        self._origin = self._last = origin.encode()
        self._resume()
        self.resumed = len(self.entries)
        self._bytes = open(self.blob, "r+b")
        self._journal = open(self._lines, "ab")
        self._synced = time.monotonic()

    def _resume(self) -> None:
        """Read the items up to the first corrupt one and truncate the rest."""
        num_valid_bytes = 0
        with open(self._lines, "rb") as lines, open(self.blob, "rb") as blob:
            blob.seek(self.num_reserved)
            for line in lines:
                text = line.partition(b" ")[2][:-1]
                if line != _line(self._last, text):
                    break
                entry = JournalEntry(blob.tell(), *json.loads(text))
                if hashlib.sha256(blob.read(entry.num_bytes)).hexdigest() != entry.sha256:
                    break
                num_valid_bytes += len(line)
                self._last = line
                self.num_bytes += entry.num_bytes
                self.entries.append(entry)
        os.truncate(self._lines, num_valid_bytes)
        os.truncate(self.blob, self.num_reserved + self.num_bytes)

    def store(self, item: Mapping[str, Any], pieces: Iterable[bytes | memoryview] = ()) -> None:
        """Store an item and its bytes. Once this returns, they survive a killed process."""
        hasher = hashlib.sha256()
        size = 0
        with named_faults(self.blob):
            # Seek to the end of the last complete item, to overwrite any bytes that a failed item left behind.
            offset = self._bytes.seek(self.num_reserved + self.num_bytes)
            for piece in pieces:
                hasher.update(piece)
                size += self._bytes.write(piece)
            self._bytes.flush()

        entry = JournalEntry(offset, dict(item), size, hasher.hexdigest())
        self._last = entry.line(self._last)
        with named_faults(self._lines):
            self._journal.write(self._last)
            self._journal.flush()
            if time.monotonic() - self._synced > SYNC_SECONDS:
                # Syncing every item would be slow. After a power failure, the digests reveal which items to redo.
                os.fsync(self._bytes.fileno())
                os.fsync(self._journal.fileno())
                self._synced = time.monotonic()

        self.num_bytes += size
        self.entries.append(entry)

    def read_bytes(self, entry: JournalEntry) -> bytes:
        """Read an entry's bytes from the blob."""
        self._bytes.seek(entry.offset)
        return self._bytes.read(entry.num_bytes)

    @property
    def done(self) -> set[str]:
        """The ``id`` of each finished item, in a journal whose items have one."""
        return {entry.item["id"] for entry in self.entries}

    def forget(self, unwanted: Callable[[JournalEntry], bool]) -> None:
        """Remove entries, except those that have bytes in the blob."""
        self.entries = [entry for entry in self.entries if entry.num_bytes or not unwanted(entry)]
        self._journal.close()
        lines = [self._origin]
        for entry in self.entries:
            lines.append(entry.line(lines[-1]))
        self._last = lines[-1]
        write_bytes(self._lines, b"".join(lines[1:]))
        self._journal = open(self._lines, "ab")

    def remove(self) -> None:
        """Delete the journal. Call this after the final artifact is written."""
        self.close()
        shutil.rmtree(self.folder, ignore_errors=True)

    def close(self) -> None:
        """Close the files and keep them, so that a later run can resume."""
        for file in (self._bytes, self._journal):
            # Closing retries a failed write, whose error has already been raised.
            with suppress(OSError):
                file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
