"""Probe videos in killable workers, since a malicious file can hang or crash a decoder, and cache the results."""

import gc
import math
import multiprocessing
import os
import random
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import cache, partial
from multiprocessing.connection import Connection
from multiprocessing.pool import ThreadPool
from pathlib import Path
from threading import Lock
from typing import Any, TypeVar, cast

import av

from pipeline_lib.artifacts.checksums import append_checked_line, digest, read_checked_lines
from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.utils.caches import python_environment
from pipeline_lib.utils.cpu import isolated_workers, worker_context
from pipeline_lib.utils.platforms import CAN_FORK, address_space_bytes, exit_after, has_timed_out, limit_resources
from pipeline_lib.utils.storage import as_path, local_copy
from pipeline_lib.video.content import digest_as, file_identity, read_through
from pipeline_lib.video.ffmpeg import DECODER_BYTES
from pipeline_lib.video.probe import Probe, probe_file, unreadable


@cache
def _probing_code() -> str:
    return digest([code_identity("manifest", [Probe.__module__]), av.__version__, list(Probe().to_json())])


class ProbeCache:
    """A log of probes, found by path or by content. Several threads and processes can use one log at once.

    Args:
        path: The log file, or None to keep the probes in memory.
        variant: Identifies how the probes are made. A log from another variant, probing code or PyAV is dropped.

    Attributes:
        entries: Path → (the ``file_identity`` when it was probed, probe).
    """

    def __init__(self, path: Path | None, variant: str) -> None:
        self._path = path
        self._origin = digest([variant, _probing_code()])
        self.entries: dict[str, tuple[tuple[int, ...], Probe]] = {}
        # The suffix is part of the key because it can decide the container format.
        self._by_size: dict[tuple[int, str], dict[str, Probe]] = {}
        self._num_bytes_read = 0
        self._lock = Lock()

        self.refresh()
        if path is not None and self._num_bytes_read and not self.entries:
            path.unlink(missing_ok=True)
            self._num_bytes_read = 0

    def refresh(self) -> None:
        """Read the probes that have been added to the log since the last call."""
        if self._path is None:
            return
        with self._lock, suppress(FileNotFoundError):
            num_bytes = self._path.stat().st_size
            for entry in read_checked_lines(self._path, self._num_bytes_read):
                if entry["origin"] == self._origin:
                    self._add(entry["path"], tuple(entry["identity"]), Probe.from_json(entry["probe"]))
            self._num_bytes_read = num_bytes

    def _add(self, path: str, identity: tuple[int, ...], probe: Probe) -> None:
        self.entries[path] = (identity, probe)
        if probe.content_digest:
            key = (identity[0], Path(path).suffix.lower())
            self._by_size.setdefault(key, {})[probe.content_digest] = probe

    def get(self, path: str, identity: tuple[int, int]) -> Probe | None:
        """Return the probe of a file that has been neither touched nor moved."""
        stored_identity, probe = self.entries.get(path, (None, None))
        return probe if stored_identity == identity else None

    def find(self, path: str, identity: tuple[int, int]) -> Probe | None:
        """Return the probe of an unchanged file, even if it was moved, renamed, copied or touched.

        Such a file is recognized by its digest, which is much faster than decoding it.
        """
        probe = self.get(path, identity)
        if probe is not None:
            return probe
        candidates = self._by_size.get((identity[0], Path(path).suffix.lower()))
        # The digest of a folder of frames does not cover its pixels.
        if not candidates or not as_path(path).is_file():
            return None
        probe = candidates.get(digest_as(next(iter(candidates)), as_path(path)))
        if probe is not None:
            self.store(path, identity, probe)
        return probe

    def store(self, path: str, identity: tuple[int, int], probe: Probe) -> None:
        """Add a probe to the log.

        Args:
            path: The video.
            identity: Its size and modification time. The entry is valid while they are unchanged.
            probe: The result.
        """
        with self._lock:
            self._add(path, identity, probe)
            if self._path is not None:
                entry = {"origin": self._origin, "path": path, "identity": identity, "probe": probe.to_json()}
                self._path.parent.mkdir(parents=True, exist_ok=True)
                append_checked_line(self._path, entry)


# Decoding can be slower than real time: one core decodes 60 fps 4K video at about 25 fps.
_TIMEOUT_PER_VIDEO_SECOND = 10
# A folder of frames has no duration of its own.
_FOLDER_FPS = 25
# Upper bound on the timeout, the same as in frame extraction.
_MAX_TIMEOUT_SECONDS = 3600.0
# The timeout of inference, unless a video is long.
_DECODING_SECONDS = 120.0
TIMED_OUT = "probing timed out"
_VANISHED = Probe(problem="missing: it vanished while it was probed", transient=True)
# Fork workers from a server that has already imported the decoders, so that starting one takes milliseconds.
_CONTEXT = worker_context([__name__])
# Starting a process also reaps finished ones, so concurrent threads could lose an exit status.
_LOCK = Lock()

T = TypeVar("T")
ProbeFunction = Callable[[Path, bool], Probe]


class _Worker:
    """A probing process, which is closed by a timeout or a crash. Not thread-safe."""

    def __init__(self, decode: bool, seconds: float, probe: ProbeFunction, context: Any = _CONTEXT) -> None:
        self.decode = decode
        self.seconds = seconds
        self.probe = probe
        self.pipe, other_end = context.Pipe()
        self.process = context.Process(target=_answer_requests, args=(other_end, decode, seconds, probe), daemon=True)
        with _LOCK, other_end, isolated_workers():
            self.process.start()

    def ask(self, path: str, function: Callable[[Path, bool], T] | None = None) -> T | Probe:
        """Probe a file, or run a picklable function in place of the probe."""
        timeout = self.seconds
        try:
            self.pipe.send((path, function))
            if not self.pipe.poll(timeout) and self.decode:
                # A second process reads the duration from the header, while this one keeps decoding.
                with closing(_Worker(False, timeout, self.probe)) as header_worker:
                    header: Probe = header_worker.ask(path)
                duration = header.seconds or (header.num_frames or 0) / _FOLDER_FPS
                timeout = max(timeout, min(_TIMEOUT_PER_VIDEO_SECOND * duration, _MAX_TIMEOUT_SECONDS))
            if self.pipe.poll(timeout - self.seconds):
                return cast("T | Probe", self.pipe.recv())
            failure = Probe(problem=f"{TIMED_OUT}: no answer within {timeout:g} s", transient=True)
        except (EOFError, OSError):
            with _LOCK:
                self.process.join(timeout)
            failure = _crashed(self.process.exitcode or 0)
        self.close()
        return failure

    def close(self) -> None:
        """Kill the process."""
        with _LOCK:
            self.process.kill()
            self.process.join()
        self.pipe.close()


class _WorkerPool:
    """Starts probing processes on demand and reuses them. Several threads can call ``ask`` at once."""

    def __init__(self, decode: bool, seconds: float, probe: ProbeFunction, context: Any = _CONTEXT) -> None:
        self._start_worker = partial(_Worker, decode, seconds, probe, context)
        self._idle: list[_Worker] = []

    def ask(self, path: str, function: Callable[[Path, bool], T] | None = None) -> T | Probe:
        """Probe a file, or run a picklable function in place of the probe."""
        worker = self._take_worker()
        try:
            result = worker.ask(path, function)
        except BaseException:
            worker.close()
            raise
        if not worker.pipe.closed:
            self._idle.append(worker)
        return result

    def _take_worker(self) -> _Worker:
        with _LOCK:
            while self._idle:
                worker = self._idle.pop()
                # Ctrl-C also ends the idle workers, while an interactive session lives on.
                if worker.process.is_alive():
                    return worker
        return self._start_worker()

    def close(self) -> None:
        """Kill the idle processes."""
        for worker in self._idle:
            worker.close()


@cache
def _shared_pool(decode: bool) -> _WorkerPool:
    """Return a pool whose workers live as long as this process."""
    return _WorkerPool(decode, _MAX_TIMEOUT_SECONDS, probe_file)


@contextmanager
def _prober(num_workers: int, decode: bool, seconds: float, probe: ProbeFunction) -> Iterator[Callable[[str], Probe]]:
    """Yield a function that probes local files in child processes. ``probe_each`` describes the arguments."""
    if multiprocessing.current_process().daemon:
        # A DataLoader or Pool worker may not have children.
        yield partial(_guarded_probe, probe, decode=decode)
    elif num_workers or CAN_FORK:
        # A plain fork starts in milliseconds, without waiting for the fork server's imports.
        context = _CONTEXT if num_workers else multiprocessing.get_context("fork")
        with closing(_WorkerPool(decode, seconds, probe, context)) as pool:
            yield pool.ask
    else:
        # Without fork, a child has to import the decoders first, so it is kept for later calls.
        assert probe is probe_file
        yield lambda file: _shared_pool(decode).ask(str(Path(file).absolute()))


def _ask_patiently(ask: Callable[[str], T], file: Path) -> T:
    """Ask a worker about a local file, and once more after a timeout."""
    result = ask(str(file))
    if isinstance(result, Probe) and result.problem.startswith(TIMED_OUT):
        # The file server may have stalled rather than the decoder. The retry reports any read error.
        with suppress(OSError):
            read_through(file)
        return ask(str(file))
    return result


def probe_each(
    paths: Iterable[str],
    num_workers: int,
    decode: bool,
    seconds: float = _MAX_TIMEOUT_SECONDS,
    probe: ProbeFunction = probe_file,
    recall: Callable[[str], Probe | None] = lambda _: None,
) -> Iterator[tuple[str, Probe]]:
    """Probe files in child processes, and yield ``(path, probe)`` in completion order.

    Args:
        paths: Video files, URLs in object storage, or frame directories.
        num_workers: Number of worker processes. With 0, a single child that starts quickly probes the files in turn.
        decode: Decode all frames instead of only the first.
        seconds: Timeout per file, extended to ten times the video's duration (at most an hour). On timeout the worker
            is replaced and the file is retried once.
        probe: Probing function. It must be picklable, and any other than the default needs workers.
        recall: Called when it is a file's turn. If it returns a probe, the file is not read.
    """

    def probe_one(path: str) -> tuple[str, Probe]:
        result = recall(path)
        if result is not None:
            return path, result
        try:
            with local_copy(path) as file:
                result = _ask_patiently(ask, file)
        except FileNotFoundError:
            result = _VANISHED
        return path, result

    with _prober(num_workers, decode, seconds, probe) as ask:
        if not num_workers:
            yield from map(probe_one, paths)
            return
        with ThreadPool(num_workers) as threads:
            yield from threads.imap_unordered(probe_one, paths)


def probe_files(
    files: Mapping[str, Path],
    cache: ProbeCache,
    num_workers: int,
    decode: bool,
    seconds: float = _MAX_TIMEOUT_SECONDS,
    probe: ProbeFunction = probe_file,
) -> tuple[dict[str, Probe], int]:
    """Probe the files that a cache does not know. Processes that share the cache also share the work.

    Args:
        files: Each video's path as text, and as a ``Path``, which in object storage may know its status already.
        cache: The probes that were made with the same ``decode`` and ``probe``.
        num_workers: As for ``probe_each``. With 0, no progress is shown.
        decode: As for ``probe_each``.
        seconds: As for ``probe_each``.
        probe: As for ``probe_each``.

    Returns:
        The probes by path, in the order of ``files``, and the number of cache hits.
    """
    probes = {}
    identities = {}
    for path, file in files.items():
        try:
            identity = file_identity(file)
            cached = cache.find(path, identity)
        except OSError as error:
            cached = Probe(problem=unreadable(error), transient=True)
        if cached is None:
            identities[path] = identity
        else:
            probes[path] = cached
    num_cached = len(probes)
    if not identities:
        return probes, num_cached

    def recall(path: str) -> Probe | None:
        cache.refresh()
        return cache.get(path, identities[path])

    # In the same order, processes would all probe the same file at the same time.
    paths = random.Random().sample(list(identities), len(identities))
    with Progress("probing", len(files), "videos", num_cached) if num_workers else nullcontext() as progress:
        for path, result in probe_each(paths, num_workers, decode, seconds, probe, recall):
            probes[path] = result
            # A failure that the machine may have caused is retried by the next run.
            if not result.transient and cache.get(path, identities[path]) is None:
                cache.store(path, identities[path], result)
            if progress is not None:
                progress.advance()
    return {path: probes[path] for path in files}, num_cached


def probe_safely(path: str, decode: bool = True) -> Probe:
    """Probe one file in a child process, so that a crash of the decoder does not end the caller."""
    return dict(probe_each([path], 0, decode))[path]


def probe_headers(path: Path, _decode: bool) -> Probe:
    """Probe only the headers of a file, as a function for ``decode_safely``."""
    return probe_file(path, False)


@cache
def _decoding_pool(_pid: int) -> _WorkerPool:
    """Return the workers of one process. A fork, such as a web server's, must not share those of its parent."""
    # A long-lived fork would keep its parent's locks, sockets and memory.
    return _WorkerPool(True, _DECODING_SECONDS, probe_file, multiprocessing.get_context("spawn"))


def decode_safely(path: Path, function: Callable[[Path, bool], T]) -> T | Probe:
    """Run a picklable function in place of ``probe_file``. If it crashes or hangs, return a probe that says so.

    The worker is kept for later calls, because forking a process with a model takes longer than decoding a short clip.
    """
    if multiprocessing.current_process().daemon:
        # A DataLoader or Pool worker may not have children.
        return _guarded_probe(function, str(path), decode=True)
    pool = _decoding_pool(os.getpid())
    return _ask_patiently(lambda file: pool.ask(file, function), path.absolute())


def run_in_subprocess(script: str, arguments: Sequence[str], seconds: float) -> "subprocess.CompletedProcess[bytes]":
    """Run Python code in a fresh interpreter, without re-importing the main module as :mod:`multiprocessing` does.

    Args:
        script: The source code.
        arguments: Its ``sys.argv[1:]``.
        seconds: The timeout, after which ``TimeoutExpired`` is raised.
    """
    command = [sys.executable, "-c", script, *arguments]
    return subprocess.run(command, capture_output=True, timeout=seconds, env=python_environment(), check=False)


def _crashed(status: int) -> Probe:
    """Return the probe for a worker that died. It is marked transient because the cause may be the OOM killer."""
    if has_timed_out(status):
        # The worker's own alarm, which also fires if all processes were suspended for an hour.
        return Probe(problem=f"{TIMED_OUT}: no answer within an hour", transient=True)
    cause = f"signal {-status}" if status < 0 else f"exit status {status}"
    return Probe(problem=f"undecodable: the decoder crashed ({cause})", transient=True)


def _guarded_probe(probe: Callable[[Path, bool], T], path: str, decode: bool) -> T | Probe:
    """Run ``probe``, converting exceptions to failed probes."""
    try:
        return probe(Path(path), decode)
    except FileNotFoundError:
        return _VANISHED
    except OSError as error:
        return Probe(problem=unreadable(error), transient=True)
    except (MemoryError, ValueError, ArithmeticError) as error:
        # Omit the message: libavformat includes the path, which differs between machines.
        return Probe(problem=f"undecodable: {type(error).__name__}", transient=isinstance(error, MemoryError))


def _answer_requests(pipe: Connection, decode: bool, seconds: float, probe: ProbeFunction) -> None:
    """Run the worker loop: receive paths and send probes until the pipe closes."""
    # A fork inherits the caller's garbage. Freeing a decoder in it would wait forever for the decoder's threads.
    gc.freeze()
    # A fork inherits its parent's address space, which is huge with CUDA.
    limit_resources(DECODER_BYTES + address_space_bytes())

    # Ctrl-C reaches the parent too, which reports it.
    with suppress(EOFError, BrokenPipeError, KeyboardInterrupt):
        while True:
            path, function = pipe.recv()
            # This ends the worker if a decoder hangs after the parent has died.
            with exit_after(math.ceil(max(seconds, _MAX_TIMEOUT_SECONDS)) + 5):
                result = _guarded_probe(function or probe, path, decode)
            pipe.send(result)
