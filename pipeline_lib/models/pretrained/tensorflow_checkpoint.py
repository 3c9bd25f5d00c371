"""Read TensorFlow checkpoints without TensorFlow, and verify their checksums.

The index is an uncompressed LevelDB table. It maps "" to a ``BundleHeaderProto``, and each variable's name to a
``BundleEntryProto`` that locates raw bytes in a data file (tensorflow/core/protobuf/tensor_bundle.proto). Each block of
the table and each variable has a CRC32C.
"""

import io
import itertools
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import google_crc32c
import numpy as np

from pipeline_lib.utils.errors import UserError

_TABLE_MAGIC = bytes.fromhex("57fb808b247547db")
_TABLE_FOOTER_BYTES = 48
_CRC_MASK_DELTA = 0xA282EAD8
# DataType in tensorflow/core/framework/types.proto.
_DTYPES = {1: "<f4", 2: "<f8", 3: "<i4", 9: "<i8", 19: "<f2"}


def read_variables(index: Path) -> dict[str, np.ndarray]:
    """Return the numeric variables of the checkpoint that has this ``.index`` file.

    Raises:
        UserError: If a data file is missing or truncated, or a variable does not match its checksum.
        ValueError: If the index itself is truncated or corrupt.
    """
    entries = _read_index(index.read_bytes())
    (num_shards,) = entries.pop("")[1]

    variables = {}
    for name, entry in entries.items():
        # Protobuf omits fields that are 0.
        dtype, shard, offset, num_bytes = (sum(entry[number]) for number in (1, 3, 4, 5))
        if dtype not in _DTYPES:
            continue
        shape = [sum(_protobuf_fields(axis)[1]) for axis in _protobuf_fields(b"".join(entry[2]))[2]]

        data_file = index.with_suffix(f".data-{shard:05d}-of-{num_shards:05d}")
        if not data_file.is_file() or data_file.stat().st_size < offset + num_bytes:
            raise UserError(
                f"{data_file} is missing or truncated. It holds the tensors of {index.name}; download it again."
            )
        content = np.fromfile(data_file, np.uint8, num_bytes, offset=offset)
        if entry[6] != [_masked_crc(content.tobytes())]:
            raise UserError(
                f"{data_file} is corrupt, or belongs to another checkpoint: the variable {name} does not match its "
                f"CRC32C in {index.name}. Delete both files, and download them again."
            )
        variables[name] = content.view(_DTYPES[dtype]).reshape(shape)
    return variables


def _masked_crc(content: bytes) -> bytes:
    """Compute a CRC32C as TensorFlow and LevelDB store it (``Mask`` in LevelDB's util/crc32c.h)."""
    crc: int = google_crc32c.value(content)
    rotated = (crc >> 15) | (crc << 17)
    return ((rotated + _CRC_MASK_DELTA) % 2**32).to_bytes(4, "little")


def _read_index(table: bytes) -> dict[str, dict[int, list[Any]]]:
    """Return the protobuf fields of each entry of an index."""
    if not table.endswith(_TABLE_MAGIC):
        raise ValueError("it does not end like a TensorFlow index")
    footer = io.BytesIO(table[-_TABLE_FOOTER_BYTES:])
    _meta_index = _varint(footer), _varint(footer)
    blocks = (_table_block(table, io.BytesIO(handle)) for _, handle in _table_block(table, footer))
    return {name.decode(): _protobuf_fields(value) for name, value in itertools.chain.from_iterable(blocks)}


def _table_block(table: bytes, handle: io.BytesIO) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of the block at ``handle``. Each key is stored as a change to the previous one."""
    start = _varint(handle)
    end = start + _varint(handle)
    # A block is followed by one byte for its compression, and by the checksum of both.
    if table[end + 1 : end + 5] != _masked_crc(table[start : end + 1]):
        raise ValueError("a block of the index does not match its CRC32C")

    num_restarts = int.from_bytes(table[end - 4 : end], "little")
    block = io.BytesIO(table[start : end - 4 * (num_restarts + 1)])
    key = b""
    while block.tell() < len(block.getvalue()):
        num_kept = _varint(block)
        num_added = _varint(block)
        num_value_bytes = _varint(block)
        key = key[:num_kept] + block.read(num_added)
        yield key, block.read(num_value_bytes)


def _protobuf_fields(message: bytes) -> dict[int, list[Any]]:
    """Return the values of each field number: integers for varints, and bytes otherwise."""
    stream = io.BytesIO(message)
    fields = defaultdict[int, list[Any]](list)
    while stream.tell() < len(message):
        number, wire_type = divmod(_varint(stream), 8)
        value = _varint(stream) if wire_type in (0, 2) else stream.read(4 if wire_type == 5 else 8)
        fields[number].append(stream.read(value) if wire_type == 2 else value)  # type: ignore[arg-type]
    return fields


def _varint(stream: io.BytesIO) -> int:
    byte = stream.read(1)[0]
    return byte if byte < 128 else byte - 128 + 128 * _varint(stream)
