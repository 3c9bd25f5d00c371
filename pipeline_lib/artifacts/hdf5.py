"""Create HDF5 files safely on a disk that may be full, and store JSON in them."""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import h5py

from pipeline_lib.utils.safe_load import parse_json

SHAPES_NO_ARTIFACT = True

FIRST_BLOCK_BYTES = 2048
"""Size of the metadata block at the start of an HDF5 file. The first dataset's values follow it."""

# Headers of groups and datasets, and what HDF5 allocates in advance.
_OVERHEAD_BYTES = 1 << 18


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
        # The length alone takes no room, and shows the limits of a file's size.
        os.ftruncate(file.fileno(), num_bytes + num_later + _OVERHEAD_BYTES)
        os.posix_fallocate(file.fileno(), 0, num_bytes + _OVERHEAD_BYTES)
        os.ftruncate(file.fileno(), 0)
    with h5py.File(path, "w", locking=False, meta_block_size=FIRST_BLOCK_BYTES) as opened:
        yield opened


def write_json_sets(file: h5py.File, values: Mapping[str, Any]) -> None:
    """Write each value as a dataset of JSON text, because HDF5 limits an attribute to 64 kB."""
    for name, value in values.items():
        text = json.dumps(value, sort_keys=True, ensure_ascii=False)
        file.create_dataset(name, data=text, dtype=h5py.string_dtype())


def read_json_set(file: h5py.File, name: str) -> Any:
    """Read a value written by ``write_json_sets``."""
    return parse_json(file[name].asstr()[()])
