"""Index columns as flat arrays that all processes on a node can share.

Python objects would be copied into every dataloader worker, because reference counting triggers copy-on-write.
"""

import fcntl
import mmap
import os
import shutil
import tempfile
import time
import weakref
from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Generic, Self, TypeVar, overload

import numpy as np

Item = TypeVar("Item")

# Number of rows shown by repr().
_REPR_ROWS = 5
# Byte alignment of the arrays in a shared file, sufficient for any dtype.
_ALIGNMENT = 64
_SHARED_PREFIX = "pipeline_lib-shared-"
# A directory newer than this may not have been locked yet.
_UNLOCKED_SECONDS = 60.0


class Ragged(Sequence[Item], Generic[Item]):
    """Variable-length rows concatenated into one array.

    Args:
        values: Concatenated rows, (total,).
        offsets: int64 (N + 1,). Row n is ``values[offsets[n] : offsets[n + 1]]``.
    """

    def __init__(self, values: np.ndarray, offsets: np.ndarray) -> None:
        self.values, self.offsets = values, offsets

    @staticmethod
    def _offsets(lengths: Sequence[int] | np.ndarray) -> np.ndarray:
        offsets = np.zeros(len(lengths) + 1, dtype=np.int64)
        np.cumsum(lengths, out=offsets[1:])
        return offsets

    @abstractmethod
    def item(self, values: np.ndarray) -> Item:
        """Decode the values of one row."""

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def __repr__(self) -> str:
        more = f", … {len(self)} rows" if len(self) > _REPR_ROWS else ""
        return f"{type(self).__name__}({', '.join(map(repr, self[:_REPR_ROWS]))}{more})"

    @overload
    def __getitem__(self, row: int) -> Item: ...
    @overload
    def __getitem__(self, row: slice) -> Self: ...
    def __getitem__(self, row: int | slice) -> Item | Self:
        if isinstance(row, slice):
            return self.take(np.arange(len(self))[row])
        position = row + len(self) if row < 0 else row
        if not 0 <= position < len(self):
            raise IndexError(f"row {row} of {len(self)}")
        return self.item(self.values[self.offsets[position] : self.offsets[position + 1]])

    def __iter__(self) -> Iterator[Item]:
        return (self[row] for row in range(len(self)))

    def take(self, rows: np.ndarray) -> Self:
        """Select rows by int64 (M,) indices, in that order."""
        lengths = np.diff(self.offsets)[rows]
        offsets = self._offsets(lengths)
        # Source index of each value: its row's start plus its offset within the row.
        positions = np.repeat(self.offsets[rows] - offsets[:-1], lengths) + np.arange(offsets[-1])
        return type(self)(self.values[positions], offsets)


class Texts(Ragged[str]):
    """A column of UTF-8 strings. Byte order matches string order."""

    @classmethod
    def of(cls, texts: Sequence[str]) -> "Texts":
        """Build a column from strings."""
        encoded = [text.encode("utf-8", "surrogateescape") for text in texts]
        return cls(np.frombuffer(b"".join(encoded), dtype=np.uint8), cls._offsets([len(text) for text in encoded]))

    def item(self, values: np.ndarray) -> str:
        """Decode one string."""
        return values.tobytes().decode("utf-8", "surrogateescape")


class Labels(Ragged[tuple[int, ...]]):
    """A column of int32 labels, with any number per video."""

    @classmethod
    def of(cls, labels: Sequence[Sequence[int]]) -> "Labels":
        """Build a column from per-video labels."""
        flat = np.array([label for row in labels for label in row], dtype=np.int32)
        return cls(flat, cls._offsets([len(row) for row in labels]))

    def item(self, values: np.ndarray) -> tuple[int, ...]:
        """Return the labels of one video."""
        return tuple(values.tolist())


def _remove(folder: str, owner: int, lock: int) -> None:
    # Forked workers inherit the finalizer, but only the owner may clean up.
    if os.getpid() == owner:
        shutil.rmtree(folder, ignore_errors=True)
        os.close(lock)


def _remove_abandoned() -> None:
    """Remove directories leaked by killed processes (about 1 GB each for ten million videos)."""
    for folder in Path(tempfile.gettempdir()).glob(f"{_SHARED_PREFIX}*"):
        # The directory may belong to another user or be removed concurrently.
        with suppress(OSError):
            if time.time() - folder.stat().st_mtime < _UNLOCKED_SECONDS:
                continue
            lock = os.open(folder, os.O_RDONLY | os.O_NOFOLLOW)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(folder, ignore_errors=True)
            finally:
                os.close(lock)


def shared_folder(owner: object) -> Path:
    """Create a directory in ``TMPDIR`` that is removed when ``owner`` is garbage collected in this process.

    A file lock marks it as in use. Each call also removes stale directories that are no longer locked.
    """
    _remove_abandoned()
    folder = tempfile.mkdtemp(prefix=_SHARED_PREFIX)
    lock = os.open(folder, os.O_RDONLY)
    # If locks are unsupported, cleanup cannot acquire one either and leaves the directory alone.
    with suppress(OSError):
        fcntl.flock(lock, fcntl.LOCK_SH)
    weakref.finalize(owner, _remove, folder, os.getpid(), lock)
    return Path(folder)


class SharedArrays(Mapping[str, np.ndarray]):
    """Read-only arrays in a node-local file that every process memory-maps instead of copying.

    The process that wrote the file deletes it (see :func:`shared_folder`). Existing mappings stay valid.
    """

    def __init__(self, arrays: Mapping[str, np.ndarray]) -> None:
        self._path = shared_folder(self) / "arrays"
        self._layout: dict[str, tuple[str, int, int]] = {}
        position = 0
        with open(self._path, "wb") as file:
            for name, array in arrays.items():
                position += file.write(b"\0" * (-position % _ALIGNMENT))
                self._layout[name] = array.dtype.str, len(array), position
                position += file.write(np.ascontiguousarray(array).data.cast("B") if len(array) else b"")
        self._map()

    def _map(self) -> None:
        with open(self._path, "rb") as file:
            empty = not self._path.stat().st_size
            self._mapped = b"" if empty else mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)

    def __getstate__(self) -> dict[str, Any]:
        return {"path": self._path, "layout": self._layout}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._path, self._layout = state["path"], state["layout"]
        self._map()

    def __getitem__(self, name: str) -> np.ndarray:
        dtype, count, position = self._layout[name]
        if not count:
            return np.empty(0, dtype=dtype)
        return np.frombuffer(self._mapped, dtype=dtype, count=count, offset=position)

    def __iter__(self) -> Iterator[str]:
        return iter(self._layout)

    def __len__(self) -> int:
        return len(self._layout)
