"""Check that stored rows equal the written arrays, regardless of when the writer was interrupted."""

from contextlib import suppress

import numpy as np
import pytest

from flowdistill.encoders.rows import BLOCK_ROWS, RowWriter, StoredRows
from pipeline_lib.artifacts.checksums import CorruptFileError


@pytest.mark.parametrize("num_rows", [1, BLOCK_ROWS, BLOCK_ROWS + 1, 3 * BLOCK_ROWS])
def test_a_killed_writer_loses_at_most_one_block(num_rows, tmp_path):
    values = np.arange(2 * num_rows).reshape(-1, 2)
    path = tmp_path / "video.npz"
    killed = RowWriter(path)
    for row in values:
        killed.append({"values": row})
    assert not StoredRows(path).is_complete

    resumed = RowWriter(path)
    assert resumed.num_rows >= num_rows - BLOCK_ROWS
    for row in values[resumed.num_rows :]:
        resumed.append({"values": row})
    resumed.finish({})

    stored = StoredRows(path)
    assert stored.is_complete
    np.testing.assert_array_equal(np.concatenate([block["values"] for block in stored.blocks(["values"])]), values)
    np.testing.assert_array_equal(stored.read("values", np.arange(0, num_rows, 32)), values[::32])


def test_repeated_rows_are_stored_once(tmp_path):
    distinct = np.random.default_rng(0).normal(size=(100, 2000)).astype(np.float16)
    values = distinct.repeat(np.resize([4, 4, 1, 7], 100), axis=0)
    writer = RowWriter(tmp_path / "video.npz")
    for row in values:
        writer.append({"values": row})
    writer.finish({})

    stored = StoredRows(tmp_path / "video.npz")
    np.testing.assert_array_equal(np.concatenate([block["values"] for block in stored.blocks(["values"])]), values)
    np.testing.assert_array_equal(stored.read("values", np.arange(0, 400, 7)), values[::7])
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 1.1 * distinct.nbytes


def test_a_corrupt_byte_never_changes_the_rows_silently(tmp_path):
    values = np.arange(8).repeat(2)
    path = tmp_path / "video.npz"
    writer = RowWriter(path)
    for value in values:
        writer.append({"values": value})
    writer.finish({})

    content = path.read_bytes()
    for position in range(0, len(content), 5):
        corrupt = bytearray(content)
        corrupt[position] ^= 0x10
        path.write_bytes(corrupt)
        with suppress(CorruptFileError):
            np.testing.assert_array_equal(StoredRows(path).read("values", np.arange(8)), values[:8])
