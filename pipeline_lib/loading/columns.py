"""Index columns as flat arrays that all processes on a node can share.

Python objects would be copied into every dataloader worker, because reference counting triggers copy-on-write.
"""

import mmap
import pickle
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

import pyarrow as pa

from pipeline_lib.utils.temporary import shared_folder

Item = TypeVar("Item")

# Byte alignment of the arrays in a shared file, sufficient for any dtype.
_ALIGNMENT = 64


class Column(Sequence[Item]):
    """Strings or lists of numbers in one Arrow array, which reads like a list."""

    def __init__(self, rows: Iterable[Item]) -> None:
        self._array = pa.array(rows)

    def __len__(self) -> int:
        return len(self._array)

    def __getitem__(self, row: int) -> Item:  # type: ignore[override]
        item: Item = self._array[row].as_py()
        return item


class SharedPickle:
    """A pickled object whose arrays are stored in a node-local file, which every process memory-maps.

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
