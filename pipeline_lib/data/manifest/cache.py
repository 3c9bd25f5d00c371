"""Cache probe results, so that only new or changed files are probed and an interrupted run resumes."""

import errno
import json
import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Self
from urllib.parse import quote

from pipeline_lib.artifacts.sealing import CHECKSUM, is_sealed, sealed
from pipeline_lib.data.manifest.probe import Probe
from pipeline_lib.utils.safe_load import parse_json

_COMMIT_SECONDS = 2.0
# What the disk refuses; everything else says that the file is damaged, which costs only the probes in it.
_REFUSED = {
    sqlite3.SQLITE_FULL: errno.ENOSPC,
    sqlite3.SQLITE_READONLY: errno.EROFS,
    sqlite3.SQLITE_CANTOPEN: errno.EACCES,
    sqlite3.SQLITE_IOERR: errno.EIO,
}


class ProbeCache:
    """An SQLite table of probes by path. An entry is valid while the file's size and ctime are unchanged.

    Use it while holding the manifest's ``artifact_lock``. SQLite's own locking is disabled, because not every file
    system supports it. Disk errors are raised as ``OSError``.

    Args:
        path: The database. It is created if missing and recreated if corrupt.
        origin: Identifies the probing code, its options and the PyAV version. Entries with another origin are dropped.
    """

    def __init__(self, path: Path, origin: str) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._path, self._origin = path, origin
        with self._named_faults():
            try:
                self._open()
            except sqlite3.DatabaseError as error:
                self._begin_anew(error)
        self._committed = time.monotonic()

    def _begin_anew(self, error: sqlite3.DatabaseError) -> None:
        """Recreate a corrupt database."""
        if _refusal(error) is not None:
            raise error
        self._connection.close()
        self._path.unlink(missing_ok=True)
        self._open()

    @contextmanager
    def _named_faults(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.DatabaseError as error:
            number = _refusal(error)
            if number is None:
                raise
            raise OSError(number, os.strerror(number), str(self._path)) from error

    def _open(self) -> None:
        # SQLite would let nobody else write it, whatever the umask says; a group shares an output.
        self._path.touch()
        self._connection = sqlite3.connect(f"file:{quote(str(self._path.absolute()))}?nolock=1", uri=True)
        integrity = self._connection.execute("PRAGMA quick_check").fetchone()
        if integrity != ("ok",):
            raise sqlite3.DatabaseError(integrity)
        self._connection.execute("CREATE TABLE IF NOT EXISTS origin (value TEXT)")
        self._connection.execute(
            "CREATE TABLE IF NOT EXISTS probes (path TEXT PRIMARY KEY, size INTEGER, mtime_ns INTEGER, probe TEXT)"
        )
        row = self._connection.execute("SELECT value FROM origin").fetchone()
        if row is None or row[0] != self._origin:
            self._connection.execute("DELETE FROM probes")
            self._connection.execute("DELETE FROM origin")
            self._connection.execute("INSERT INTO origin VALUES (?)", (self._origin,))
        self._connection.commit()

    def load(self) -> dict[str, tuple[int, int, Probe]]:
        """Return path → (size, ctime in ns, probe) for all entries; empty if the database is corrupt."""
        probes = {}
        with self._named_faults():
            try:
                for path, size, mtime_ns, text in self._connection.execute(
                    "SELECT path, size, mtime_ns, probe FROM probes"
                ):
                    # A probe in which bits have changed might reject an intact video, so it is not believed.
                    with suppress(ValueError, TypeError, KeyError):
                        value = parse_json(text)
                        if is_sealed(value) and value.pop("file") == [path, size, mtime_ns]:
                            del value[CHECKSUM]
                            probes[path] = (size, mtime_ns, Probe(**value))
            except sqlite3.DatabaseError as error:
                self._begin_anew(error)
                return {}
        return probes

    def store(self, path: str, size: int, mtime_ns: int, probe: Probe) -> None:
        """Add a probe. Entries are committed every two seconds, so a killed process loses few."""
        text = json.dumps(sealed(probe.to_json() | {"file": [path, size, mtime_ns]}))
        with self._named_faults():
            self._connection.execute("INSERT OR REPLACE INTO probes VALUES (?, ?, ?, ?)", (path, size, mtime_ns, text))
            if time.monotonic() - self._committed > _COMMIT_SECONDS:
                self._connection.commit()
                self._committed = time.monotonic()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            with self._named_faults():
                self._connection.commit()
        finally:
            self._connection.close()


def _refusal(error: sqlite3.DatabaseError) -> int | None:
    """Return the ``errno`` if the error comes from the disk rather than from the database's content."""
    # The lowest eight bits are the primary code (sqlite.org/rescode.html).
    return _REFUSED.get(getattr(error, "sqlite_errorcode", 0) & 0xFF)
