"""Probe videos in killable workers, since a malicious file can hang or crash a decoder, and cache the results."""

import errno
import json
import math
import multiprocessing
import os
import resource
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from multiprocessing.connection import Connection
from multiprocessing.pool import ThreadPool
from pathlib import Path
from queue import SimpleQueue
from threading import Lock
from types import TracebackType
from typing import Any, Self
from urllib.parse import quote

from pipeline_lib.artifacts.sealing import CHECKSUM, is_sealed, sealed
from pipeline_lib.data.manifest.content import read_through
from pipeline_lib.data.manifest.probe import Probe, probe_file, unreadable
from pipeline_lib.utils.caches import PACKAGE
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


# A malicious file can declare gigabyte frames. Even 8K video needs far less than this.
_MEMORY_BYTES = 6 << 30
# Decoding can be slower than real time: one core decodes 60 fps 4K video at about 25 fps.
_TIMEOUT_PER_VIDEO_SECOND = 10
# Upper bound on the timeout, the same as in frame extraction.
_MAX_TIMEOUT_SECONDS = 3600.0
TIMED_OUT = "probing timed out"
# Fork workers from a server that has already imported the decoders, so that starting one takes milliseconds.
_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload([__name__])
# Starting a process also reaps finished ones, so concurrent threads could lose an exit status.
_LOCK = Lock()

ProbeFunction = Callable[[Path, bool], Probe]


class _Worker:
    """A probing process. Not thread-safe."""

    def __init__(
        self,
        decode: bool,
        seconds: float,
        probe: ProbeFunction,
        longest: float = _MAX_TIMEOUT_SECONDS,
        context: Any = _CONTEXT,
    ) -> None:
        self.decode, self.seconds, self.probe, self.longest = decode, seconds, probe, longest
        self.pipe, other_end = context.Pipe()
        arguments = (other_end, decode, seconds, probe)
        self.process = context.Process(target=_answer_requests, args=arguments, daemon=True)
        with _LOCK, closing(other_end):
            self.process.start()

    def ask(self, path: str) -> tuple[Probe, bool]:
        """Probe a file. Return the result (possibly a timeout or crash) and whether the worker is reusable."""
        seconds = self.seconds
        try:
            self.pipe.send(path)
            if not self.pipe.poll(seconds):
                seconds = max(seconds, min(_TIMEOUT_PER_VIDEO_SECOND * self._header_seconds(path), self.longest))
                if not self.pipe.poll(seconds - self.seconds):
                    return Probe(problem=f"{TIMED_OUT}: no answer within {seconds:g} s", passing=True), False
            return self.pipe.recv(), True
        except (EOFError, OSError):
            with _LOCK:
                self.process.join(self.seconds)
            return _crashed(self.process.exitcode or 0), False

    def _header_seconds(self, path: str) -> float:
        """Read the duration from the header in a second process while this one decodes. Return 0 if unknown."""
        if not self.decode or self.longest <= self.seconds:
            return 0.0
        header_worker = _Worker(False, self.seconds, self.probe)
        try:
            return header_worker.ask(path)[0].seconds or 0.0
        finally:
            header_worker.stop()

    def stop(self) -> None:
        """Kill the process."""
        with _LOCK:
            self.process.kill()
            self.process.join()
        self.pipe.close()


def probe_each(
    paths: Iterable[str],
    num_workers: int,
    decode: bool,
    seconds: float,
    probe: ProbeFunction = probe_file,
    longest: float = _MAX_TIMEOUT_SECONDS,
) -> Iterator[tuple[str, Probe]]:
    """Probe files in parallel and yield ``(path, probe)`` in completion order.

    Args:
        paths: Video files or frame directories.
        num_workers: Number of worker processes.
        decode: Decode all frames instead of only the first.
        seconds: Timeout per file, extended to ten times the video's duration if that is longer. On timeout the worker
            is replaced and the file is retried once.
        probe: Probing function. Must be picklable.
        longest: Upper bound on the extended timeout, in seconds.
    """
    num_workers = max(1, num_workers)
    idle: SimpleQueue[_Worker | None] = SimpleQueue()
    for _ in range(num_workers):
        idle.put(None)

    def probe_once(path: str) -> Probe:
        worker = idle.get() or _Worker(decode, seconds, probe, longest)
        result, reusable = worker.ask(path)
        if not reusable:
            worker.stop()
        idle.put(worker if reusable else None)
        return result

    def probe_one(path: str) -> tuple[str, Probe]:
        result = probe_once(path)
        if result.problem.startswith(TIMED_OUT):
            # The file server may have stalled rather than the decoder. The retry reports any read error.
            with suppress(OSError):
                read_through(Path(path))
            result = probe_once(path)
        return path, result

    try:
        with ThreadPool(num_workers) as threads:
            yield from threads.imap_unordered(probe_one, paths)
    finally:
        while not idle.empty():
            worker = idle.get()
            if worker is not None:
                worker.stop()


def probe_safely(path: str, decode: bool = True) -> Probe:
    """Probe one file in a child process, so that a crash of the decoder does not end the caller.

    The child is a plain fork, because the fork server would import the caller's main module again.
    """
    if multiprocessing.current_process().daemon:
        # A DataLoader or Pool worker may not have children.
        return guarded_probe(probe_file, path, decode)
    worker = _Worker(decode, _MAX_TIMEOUT_SECONDS, probe_file, context=multiprocessing.get_context("fork"))
    try:
        return worker.ask(path)[0]
    finally:
        worker.stop()


def run_in_subprocess(script: str, arguments: Sequence[str], seconds: float) -> "subprocess.CompletedProcess[bytes]":
    """Run a Python script in a fresh interpreter with a timeout of ``seconds``.

    Unlike :mod:`multiprocessing`, this does not re-import the caller's main module.

    Raises:
        subprocess.TimeoutExpired: If the script times out.
    """
    python_path = [entry for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(PACKAGE.parent), *python_path])}
    command = [sys.executable, "-c", script, *arguments]
    return subprocess.run(command, capture_output=True, timeout=seconds, env=environment, check=False)


def _crashed(status: int) -> Probe:
    """Return the probe for a worker that died. It is marked transient because the cause may be the OOM killer."""
    if status == -signal.SIGALRM:
        # The worker's own alarm, which also fires if all processes were suspended for an hour.
        return Probe(problem=f"{TIMED_OUT}: no answer within an hour", passing=True)
    cause = f"signal {-status}" if status < 0 else f"exit status {status}"
    return Probe(problem=f"undecodable: the decoder crashed ({cause})", passing=True)


def limit_resources(memory_bytes: int = _MEMORY_BYTES) -> None:
    """Limit the address space of this process and disable core dumps."""
    # An existing hard limit (ulimit -v, a cluster scheduler) cannot be raised.
    hard = resource.getrlimit(resource.RLIMIT_AS)[1]
    soft = memory_bytes if hard == resource.RLIM_INFINITY else min(memory_bytes, hard)
    resource.setrlimit(resource.RLIMIT_AS, (soft, hard))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def guarded_probe(probe: ProbeFunction, path: str, decode: bool) -> Probe:
    """Run ``probe``, converting exceptions to failed probes."""
    try:
        return probe(Path(path), decode)
    except FileNotFoundError:
        return Probe(problem="missing: it vanished while it was probed", passing=True)
    except OSError as error:
        return Probe(problem=unreadable(error), passing=True)
    except (MemoryError, ValueError, ArithmeticError) as error:
        # Omit the message: libavformat includes the path, which differs between machines.
        return Probe(problem=f"undecodable: {type(error).__name__}", passing=isinstance(error, MemoryError))


def _answer_requests(pipe: Connection, decode: bool, seconds: float, probe: ProbeFunction) -> None:
    """Run the worker loop: receive paths and send probes until the pipe closes."""
    # A fork inherits its parent's address space, which is huge with CUDA.
    limit_resources(_MEMORY_BYTES + int(Path("/proc/self/statm").read_bytes().split()[0]) * resource.getpagesize())
    # The alarm kills this worker if a decoder hangs after the parent has died.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    while True:
        try:
            path = pipe.recv()
        except EOFError:
            return
        signal.alarm(math.ceil(max(seconds, _MAX_TIMEOUT_SECONDS)) + 5)
        result = guarded_probe(probe, path, decode)
        signal.alarm(0)
        pipe.send(result)
