"""Read and write Parquet tables with one checksum per column, so that only the columns being read are verified."""

import hashlib
import itertools
import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.checksums import CorruptFileError, canonical_json, corruption_named, digest, with_checksum

if TYPE_CHECKING:
    import pyarrow as pa

_KEY = "checksums"
ROWS_AT_A_TIME = 1 << 10
"""Rows per chunk, for writing and hashing."""


def _bytes(rows: "pa.Array") -> bytes:
    """Serialize rows independently of their memory layout and of the pyarrow version."""
    import pyarrow as pa
    import pyarrow.compute as pc

    kind = rows.type
    if not (pa.types.is_list(kind) or pa.types.is_fixed_size_list(kind)) or not pa.types.is_floating(kind.value_type):
        return canonical_json(rows.to_pylist()).encode()
    # Features and strengths are millions of numbers, which would take minutes as text.
    lengths = canonical_json(pc.list_value_length(rows).to_pylist())
    return lengths.encode() + bytes(rows.flatten().to_numpy(zero_copy_only=False).tobytes())


def _hash_rows(table: "pa.Table", digests: "dict[str, hashlib._Hash]") -> None:
    """Add a table's rows to the digest of each column."""
    for name in table.column_names:
        for first in range(0, table.num_rows, ROWS_AT_A_TIME):
            rows = table[name].slice(first, ROWS_AT_A_TIME).combine_chunks()
            digests[name].update(_bytes(rows))


def write_table(path: Path, table: "pa.Table | Iterable[pa.Table]", record: Mapping[str, Any] | None = None) -> str:
    """Write Parquet atomically with column checksums in the metadata, and return the content digest.

    Args:
        path: Output file.
        table: A table, or its chunks of ``ROWS_AT_A_TIME`` rows (the last may be shorter).
        record: Provenance to embed, if no other artifact stores it.
    """
    import pyarrow as pa
    import pyarrow.parquet as pq

    pieces = iter([table] if isinstance(table, pa.Table) else table)
    first = next(pieces)
    digests = {name: hashlib.sha256() for name in first.column_names}
    num_rows = 0
    with atomic_path(path) as temporary:
        with pq.ParquetWriter(temporary, first.schema, compression="zstd", store_schema=False) as writer:
            for piece in itertools.chain([first], pieces):
                _hash_rows(piece, digests)
                writer.write_table(piece)
                num_rows += piece.num_rows
            columns = {name: hasher.hexdigest() for name, hasher in digests.items()}
            content = digest([num_rows, columns])
            checksum_metadata = {_KEY: canonical_json({"rows": num_rows, "columns": columns, "all": content})}
            if record is not None:
                checksum_metadata["provenance"] = json.dumps(with_checksum({**record, "content": content}))
            writer.add_key_value_metadata(checksum_metadata)
    return content


def column_names(path: Path, hint: str) -> list[str]:
    """Return a table's column names. ``hint`` says how to create the file if it is missing."""
    import pyarrow.parquet as pq

    with corruption_named(path, hint):
        return list(pq.read_schema(path).names)


def check_table(path: Path) -> None:
    """Verify a table one column at a time. Raise ``CorruptFileError`` on a mismatch."""
    for name in column_names(path, "the target that makes it has not run"):
        read_table(path, [name])


def read_table(path: Path, columns: Sequence[str] | None = None, hint: str = "`job manifest` makes it") -> "pa.Table":
    """Read and verify a table written by ``write_table``.

    Args:
        path: The Parquet file.
        columns: The columns to read, or None for all. Those that the file lacks are ignored.
        hint: How to create the file, shown if it is missing.

    Raises:
        CorruptFileError: If a column or the row count does not match its checksum.
    """
    import pyarrow.parquet as pq

    with corruption_named(path, hint), pq.ParquetFile(path) as file:
        checksums: Mapping[str, Any] | None = json.loads((file.metadata.metadata or {}).get(_KEY.encode(), b"null"))
        if checksums is None:
            raise CorruptFileError(path, "its columns have no checksums")
        rows = checksums["rows"]
        expected = checksums["columns"]
        if checksums["all"] != digest([rows, expected]) or set(expected) != set(file.schema_arrow.names):
            raise CorruptFileError(path, "its columns do not match its metadata")

        table = file.read(None if columns is None else [name for name in columns if name in expected])
        if table.num_rows != rows:
            raise CorruptFileError(path, f"it has {table.num_rows} rows instead of {rows}")

        digests = {name: hashlib.sha256() for name in table.column_names}
        _hash_rows(table, digests)
        for name, hasher in digests.items():
            if hasher.hexdigest() != expected[name]:
                raise CorruptFileError(path, f"the column {name} does not match its checksum")
    return table
