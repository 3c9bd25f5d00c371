"""Append to the edit log safely from several threads and processes."""

import csv
import io
import threading
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path

from flowdistill.labels.edits import Edit, read_log
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.datasets.annotation_files import read_cells
from pipeline_lib.video.content import file_identity


def file_version(path: Path) -> tuple[int, int]:
    """Return when a file was last changed, in nanoseconds, and its size. Both are 0 if it does not exist."""
    return file_identity(path)[::-1] if path.exists() else (0, 0)


class EditLog:
    """The file ``edits.csv`` of a run. It is read again whenever another process or the user has changed it."""

    # The file's lock excludes other processes, but not other threads.
    _lock = threading.RLock()

    def __init__(self, path: Path) -> None:
        self.path = path
        self._rows: list[Edit] = []
        self._version = (0, 0)

    def rows(self) -> list[Edit]:
        """Return all rows, including those that were undone."""
        with self._lock:
            version = file_version(self.path)
            if version != self._version:
                self._rows = read_log(self.path)
                self._version = version
            return self._rows

    def append(self, edits: Sequence[Edit], id: int | None = None, check: Callable[[], None] | None = None) -> int:
        """Add the rows of one step, and return its id once they are on disk.

        The whole file is replaced atomically, so that neither a crash nor a concurrent ``fit`` sees half a step.

        Args:
            edits: The rows to add.
            id: The step that the rows belong to. By default, they form a new step.
            check: Called while the log is locked. It can raise an exception to reject the step.
        """
        with self._lock, artifact_lock(self.path):
            if check:
                check()
            rows = self.rows()
            id = id or 1 + max((row.id for row in rows), default=0)
            time = datetime.now().astimezone().isoformat(timespec="seconds")
            added = [edit.model_copy(update={"id": id, "time": time}) for edit in edits]
            write_bytes(self.path, self._extended(added))
            self._rows = [*rows, *added]
            self._version = file_version(self.path)
        return id

    def _extended(self, edits: Sequence[Edit]) -> bytes:
        """Return the file's contents with ``edits`` appended, preserving columns that the user added or reordered."""
        header, *rows = [cells for _, cells in read_cells(self.path)] if self.path.exists() else [[]]
        header += [name for name in Edit.model_fields if name not in map(str.lower, header)]

        text = io.StringIO()
        writer = csv.writer(text, lineterminator="\n")
        writer.writerows([header, *rows])
        for edit in edits:
            writer.writerow([vars(edit).get(name.lower()) for name in header])

        # Excel recognizes UTF-8 only by its byte order mark.
        content = text.getvalue()
        return content.encode("utf-8" if content.isascii() else "utf-8-sig")
