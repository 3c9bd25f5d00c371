"""Append the predictions for a stream to a CSV file that survives restarts and crashes.

A stream cannot be read again, so each result is flushed to disk before the next one is computed.
"""

import csv
import io
import os
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from flowdistill.inference.batch import BatchRecord
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.utils.errors import UserError

COLUMNS = ("video", "rank", "label", "probability", "unfamiliar", "problem", "second", "time", "warning")
_TAIL_BYTES = 1 << 20


def _seek_past_last_row(file: BinaryIO) -> None:
    """Seek to the end of the last complete row. A power cut or a full disk may have left a partial row after it."""
    size = file.seek(0, os.SEEK_END)
    start = file.seek(max(0, size - _TAIL_BYTES))
    file.seek(start + file.read().rfind(b"\n") + 1)


def append_results(path: Path, results: Iterable[BatchRecord]) -> None:
    """Append results to the CSV log at ``path`` as they arrive, creating the file if necessary.

    Raises:
        UserError: If the file exists but is not a stream log, or if another process is writing to it.
    """
    header = ",".join(COLUMNS).encode()
    with artifact_lock(path, wait_seconds=0):
        if not path.exists() or not path.stat().st_size:
            write_bytes(path, header + b"\r\n")

        with path.open("r+b") as file:
            if file.readline() not in (header + b"\r\n", header + b"\n"):
                raise UserError(f"{path} exists and is not a stream log. Move it, or choose a different --output.")
            _seek_past_last_row(file)

            for result in results:
                text = io.StringIO()
                csv.DictWriter(text, COLUMNS, extrasaction="ignore").writerows(result.rows())
                file.write(text.getvalue().encode())
                file.truncate()
                os.fsync(file.fileno())
