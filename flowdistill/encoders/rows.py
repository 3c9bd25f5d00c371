"""Store arrays with one row per sample of a video, resumably and in bounded memory."""

import io
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import numpy as np

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.checksums import corruption_named

BLOCK_ROWS = 128
_MAX_NARROW_BYTES = 128
_INDICES = ":indices"
"""The suffix of the array that maps the rows of a block to its stored rows. Without it, no row was repeated."""

Arrays = dict[str, np.ndarray]


def write_arrays(path: Path, arrays: Mapping[str, Any]) -> None:
    """Write an ``.npz`` file atomically."""
    with atomic_path(path) as temporary, temporary.open("wb") as file:
        np.savez(file, **arrays)


def stack_rows(rows: Sequence[Arrays], join: Callable[[list[np.ndarray]], np.ndarray] = np.stack) -> Arrays:
    """Combine a list of rows into one array per name."""
    return {name: join([row[name] for row in rows]) for name in rows[0]}


def _view_array(content: bytes) -> np.ndarray:
    """Return a read-only view of the array in the content of an ``.npy`` file."""
    file = io.BytesIO(content)
    np.lib.format.read_magic(file)
    shape, is_fortran, dtype = np.lib.format.read_array_header_1_0(file)
    return np.frombuffer(content, dtype, offset=file.tell()).reshape(shape, order="F" if is_fortran else "C")


def _pack(rows: Sequence[Arrays]) -> Arrays:
    """Stack the rows of a block. Consecutive windows often share their features, which are then stored only once."""
    arrays = stack_rows(rows)
    for name, values in list(arrays.items()):
        content = values.reshape(len(values), -1).view(np.uint8)
        is_new = np.append(True, (content[1:] != content[:-1]).any(axis=1))
        if not is_new.all():
            arrays[name] = values[is_new]
            arrays[name + _INDICES] = is_new.cumsum() - 1
    return arrays


class StoredRows:
    """Reads named arrays (N, …) from ``.npz`` files of ``BLOCK_ROWS`` rows.

    Args:
        path: The file with the last block and the attributes, which is written last. A clip has only this file. The
            earlier blocks of a recording are stored next to it, as ``NAME-0.npz`` and so on.
        hint: What to do about a corrupt file, for the error message.
    """

    def __init__(self, path: Path, hint: str = "delete it and repeat the command") -> None:
        self.path = path
        self._hint = hint
        self._length = 0
        self._narrow_blocks: dict[tuple[str, int], np.ndarray] = {}

    def block_path(self, index: int) -> Path:
        """Return the file of a block other than the last."""
        return self.path.with_stem(f"{self.path.stem}-{index}")

    def _paths(self) -> list[Path]:
        return [*map(self.block_path, range((len(self) - 1) // BLOCK_ROWS)), self.path]

    def _load(self, path: Path, names: Iterable[str]) -> Arrays:
        arrays = {}
        # This checks each array's CRC-32 as `np.load` does, but avoids copying the array in small pieces.
        with corruption_named(path, self._hint), ZipFile(path) as archive:
            for name in names:
                arrays[name] = _view_array(archive.read(f"{name}.npy"))
                if f"{name}{_INDICES}.npy" in archive.namelist():
                    arrays[name] = arrays[name][_view_array(archive.read(f"{name}{_INDICES}.npy"))]
        return arrays

    def _load_block(self, index: int, names: Iterable[str]) -> Arrays:
        num_remaining = len(self) - index * BLOCK_ROWS
        path = self.block_path(index) if num_remaining > BLOCK_ROWS else self.path
        arrays = self._load(path, names)
        # No checksum covers the names in an archive, so a corrupt file can lose the indices of its repeated rows.
        with corruption_named(path, self._hint):
            if any(len(values) != min(num_remaining, BLOCK_ROWS) for values in arrays.values()):
                raise ValueError("it has the wrong number of rows")
        return arrays

    def __len__(self) -> int:
        self._length = self._length or int(self.attribute("num_rows"))
        return self._length

    @property
    def is_complete(self) -> bool:
        """Whether all blocks have been written."""
        return self.path.is_file() and all(path.is_file() for path in self._paths())

    def delete(self) -> None:
        """Remove all files, including the blocks of an unfinished video."""
        for path in (self.path, *self.path.parent.glob(f"{self.path.stem}-*")):
            path.unlink(missing_ok=True)

    def attribute(self, name: str) -> np.ndarray:
        """Return an array that describes the whole video."""
        return self._load(self.path, [name])[name]

    def blocks(self, names: Sequence[str]) -> Iterator[Arrays]:
        """Yield all rows of the named arrays, block by block."""
        for index in range(len(self._paths())):
            yield {name: np.array(values) for name, values in self._load_block(index, names).items()}

    def read(self, name: str, rows: np.ndarray) -> np.ndarray:
        """Read the given rows of an array, loading only the blocks that contain them. ``rows`` must be sorted."""
        blocks, positions = np.divmod(rows, BLOCK_ROWS)
        parts = []
        for block in np.unique(blocks).tolist():
            values = self._read_block(name, block)
            selected = positions[blocks == block]
            is_whole = np.array_equal(selected, np.arange(len(values)))
            parts.append(values if is_whole else values[selected])
        return np.concatenate(parts)

    def _read_block(self, name: str, index: int) -> np.ndarray:
        """Read one block of an array. Narrow rows are kept, because opening their file costs more than their memory."""
        if (name, index) in self._narrow_blocks:
            return self._narrow_blocks[name, index]
        block = self._load_block(index, [name])[name]
        if block[0].nbytes <= _MAX_NARROW_BYTES:
            self._narrow_blocks[name, index] = block
        return block


class RowWriter:
    """Writes the files of ``StoredRows``. After an interruption, it resumes from the last complete block.

    Attributes:
        num_rows: The rows so far, which is the index of the next one to append.
    """

    def __init__(self, path: Path) -> None:
        self._stored = StoredRows(path)
        self._block: list[Arrays] = []
        num_blocks = next(index for index in itertools.count() if not self._stored.block_path(index).is_file())
        self.num_rows = num_blocks * BLOCK_ROWS

    def append(self, row: Arrays) -> None:
        """Add one row to each array."""
        if len(self._block) == BLOCK_ROWS:
            write_arrays(self._stored.block_path(self.num_rows // BLOCK_ROWS - 1), _pack(self._block))
            self._block = []
        self._block.append(row)
        self.num_rows += 1

    def finish(self, attributes: Mapping[str, Any]) -> None:
        """Write the last block, with arrays that describe the whole video."""
        write_arrays(self._stored.path, {**_pack(self._block), **attributes, "num_rows": self.num_rows})
