"""Index columns as flat arrays that all processes on a node can share.

Python objects would be copied into every dataloader worker, because reference counting triggers copy-on-write.
"""

import mmap
import os
import pickle
import shutil
import tempfile
import time
import weakref
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import pyarrow as pa

from pipeline_lib.utils.platforms import try_lock_folder

Item = TypeVar("Item")

# Byte alignment of the arrays in a shared file, sufficient for any dtype.
_ALIGNMENT = 64
_SHARED_PREFIX = "pipeline_lib-shared-"
# A directory newer than this may not have been locked yet.
_UNLOCKED_SECONDS = 60.0


class Column(Sequence[Item]):
    """Strings or lists of numbers in one Arrow array, which reads like a list."""

    def __init__(self, rows: Iterable[Item]) -> None:
        self._array = pa.array(rows)

    def __len__(self) -> int:
        return len(self._array)

    def __getitem__(self, row: int) -> Item:  # type: ignore[override]
        item: Item = self._array[row].as_py()
        return item


def _remove(folder: str, owner: int, lock: int | None) -> None:
    # Forked workers inherit the finalizer, but only the owner may clean up.
    if os.getpid() == owner:
        shutil.rmtree(folder, ignore_errors=True)
        if lock is not None:
            os.close(lock)


def _remove_abandoned() -> None:
    """Remove directories leaked by killed processes (about 1 GB each for ten million videos)."""
    for folder in Path(tempfile.gettempdir()).glob(f"{_SHARED_PREFIX}*"):
        # The directory may belong to another user or be removed concurrently.
        with suppress(OSError):
            if time.time() - folder.stat().st_mtime < _UNLOCKED_SECONDS:
                continue
            lock = try_lock_folder(folder, shared=False)
            if lock is not None:
                shutil.rmtree(folder, ignore_errors=True)
                os.close(lock)


def shared_folder(owner: object) -> Path:
    """Create a directory in ``TMPDIR`` that is removed when ``owner`` is garbage collected in this process.

    A file lock marks it as in use. Each call also removes stale directories that are no longer locked.
    """
    _remove_abandoned()
    folder = tempfile.mkdtemp(prefix=_SHARED_PREFIX)
    # If locks are unsupported, cleanup cannot acquire one either and leaves the directory alone.
    lock = try_lock_folder(folder, shared=True)
    weakref.finalize(owner, _remove, folder, os.getpid(), lock)
    return Path(folder)


class SharedPickle:
    """A pickled object whose arrays lie in a node-local file, which every process memory-maps instead of copying.

    The process that wrote the file deletes it (see :func:`shared_folder`). Existing mappings stay valid.
    """

    def __init__(self, value: object) -> None:
        buffers: list[pickle.PickleBuffer] = []
        self._pickle = pickle.dumps(value, protocol=5, buffer_callback=buffers.append)
        self._path = shared_folder(self) / "arrays"
        self._slices: list[slice] = []
        with open(self._path, "wb") as file:
            for buffer in buffers:
                file.write(bytes(-file.tell() % _ALIGNMENT))
                start = file.tell()
                self._slices.append(slice(start, start + file.write(buffer.raw())))
            # An empty file cannot be mapped.
            file.write(b"\0")

    def load(self) -> Any:
        """Return the object, with read-only arrays."""
        with open(self._path, "rb") as file:
            mapped = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        return pickle.loads(self._pickle, buffers=[mapped[part] for part in self._slices])
