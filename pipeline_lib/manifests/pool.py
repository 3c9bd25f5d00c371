"""Probes many files in processes that can be killed, because a hostile file can hang or crash a decoder."""

import math
import multiprocessing
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from multiprocessing.connection import Connection
from multiprocessing.pool import ThreadPool
from pathlib import Path
from queue import SimpleQueue
from threading import Lock

from pipeline_lib.artifacts.fingerprint import PACKAGE_FOLDER
from pipeline_lib.manifests.content import read_through
from pipeline_lib.manifests.probing import Probe, probe_file, unreadable

# A hostile file may declare a frame of gigabytes; 8K video needs far less memory than this.
_MEMORY_BYTES = 6 << 30
# A film may take several times as long as it lasts: of 4K with 60 frames a second a core decodes 25.
_TIMES_ITS_LENGTH = 10
# Up to this: the frames stage gives none more.
_LONGEST_SECONDS = 3600.0
TIMED_OUT = "probing timed out"
# Workers are forked from a process that has imported the decoders, so that a new one takes milliseconds.
_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload([__name__])
# Starting a process also collects those that have ended; two threads at a time would lose an exit status.
_LOCK = Lock()

ProbeFunction = Callable[[Path, bool], Probe]


class _Worker:
    """A probing process, used by one thread at a time."""

    def __init__(self, decode: bool, seconds: float, probe: ProbeFunction, longest: float = _LONGEST_SECONDS) -> None:
        self.decode, self.seconds, self.probe, self.longest = decode, seconds, probe, longest
        self.pipe, other_end = _CONTEXT.Pipe()
        arguments = (other_end, decode, seconds, probe)
        self.process = _CONTEXT.Process(target=_answer_requests, args=arguments, daemon=True)
        with _LOCK, closing(other_end):
            self.process.start()

    def ask(self, path: str) -> tuple[Probe, bool]:
        """The probe of a file, or how the process ended on it; and whether the process can be used again."""
        seconds = self.seconds
        try:
            self.pipe.send(path)
            if not self.pipe.poll(seconds):
                seconds = max(seconds, min(_TIMES_ITS_LENGTH * self._film_seconds(path), self.longest))
                if not self.pipe.poll(seconds - self.seconds):
                    return Probe(problem=f"{TIMED_OUT}: no answer within {seconds:g} s", passing=True), False
            return self.pipe.recv(), True
        except (EOFError, OSError):
            with _LOCK:
                self.process.join(self.seconds)
            return _crashed(self.process.exitcode or 0), False

    def _film_seconds(self, path: str) -> float:
        """How long a film lasts by its header, which another process reads while this one decodes; 0 if unknown."""
        if not self.decode or self.longest <= self.seconds:
            return 0.0
        opener = _Worker(False, self.seconds, self.probe)
        try:
            return opener.ask(path)[0].seconds or 0.0
        finally:
            opener.stop()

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
    longest: float = _LONGEST_SECONDS,
) -> Iterator[tuple[str, Probe]]:
    """Probe files; yield each with its probe when it finishes, in any order.

    Args:
        paths: files or folders of frames.
        num_workers: processes at a time.
        decode: decode every frame, or only the first.
        seconds: time limit per file, or ten times as long as its film lasts if that is more; the process that exceeds
            it is killed and replaced, and the file tried once more.
        probe: the function that probes a file; it must belong to a module, because other processes call it.
        longest: time limit of the longest film, seconds.
    """
    num_workers = max(1, num_workers)
    idle: SimpleQueue[_Worker | None] = SimpleQueue()
    for _ in range(num_workers):
        idle.put(None)

    def probe_once(path: str) -> Probe:
        worker = idle.get() or _Worker(decode, seconds, probe, longest)
        found, usable = worker.ask(path)
        if not usable:
            worker.stop()
        idle.put(worker if usable else None)
        return found

    def probe_one(path: str) -> tuple[str, Probe]:
        found = probe_once(path)
        if found.problem.startswith(TIMED_OUT):
            # The file server may have stalled, and not the decoder. If it refuses now, the second probe says why.
            with suppress(OSError):
                read_through(Path(path))
            found = probe_once(path)
        return path, found

    try:
        with ThreadPool(num_workers) as threads:
            yield from threads.imap_unordered(probe_one, paths)
    finally:
        while not idle.empty():
            worker = idle.get()
            if worker is not None:
                worker.stop()


def run_alone(script: str, arguments: Sequence[str], seconds: float) -> "subprocess.CompletedProcess[bytes]":
    """Run some lines of Python in an interpreter of its own.

    It serves programs that cannot use :mod:`multiprocessing`, because that runs a program's main file again.

    Raises:
        subprocess.TimeoutExpired: it takes longer than ``seconds``.
    """
    others = [entry for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(PACKAGE_FOLDER.parent), *others])}
    command = [sys.executable, "-c", script, *arguments]
    return subprocess.run(command, capture_output=True, timeout=seconds, env=environment, check=False)


def _crashed(status: int) -> Probe:
    """The probe of a file on which the process ended; the machine may have ended it for want of memory."""
    if status == -signal.SIGALRM:
        # Its own alarm, which also goes off when all processes were stopped for an hour.
        return Probe(problem=f"{TIMED_OUT}: no answer within an hour", passing=True)
    how = f"signal {-status}" if status < 0 else f"exit status {status}"
    return Probe(problem=f"undecodable: the decoder crashed ({how})", passing=True)


def limit_resources(memory_bytes: int = _MEMORY_BYTES) -> None:
    """Bound the address space of this process, and let a crash leave no core file."""
    # A hard limit of the machine's own (ulimit -v, a cluster's) stays; it cannot be raised.
    hard = resource.getrlimit(resource.RLIMIT_AS)[1]
    soft = memory_bytes if hard == resource.RLIM_INFINITY else min(memory_bytes, hard)
    resource.setrlimit(resource.RLIMIT_AS, (soft, hard))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def guarded_probe(probe: ProbeFunction, path: str, decode: bool) -> Probe:
    """A probe, or the error as one."""
    try:
        return probe(Path(path), decode)
    except FileNotFoundError:
        return Probe(problem="missing: it vanished while it was probed", passing=True)
    except OSError as error:
        return Probe(problem=unreadable(error), passing=True)
    except (MemoryError, ValueError, ArithmeticError) as error:
        # The message is left out: libavformat's holds the path, which differs between machines.
        return Probe(problem=f"undecodable: {type(error).__name__}", passing=isinstance(error, MemoryError))


def _answer_requests(pipe: Connection, decode: bool, seconds: float, probe: ProbeFunction) -> None:
    """Run in a probing process: receive paths and send probes until the connection is closed."""
    limit_resources()
    # If the parent is killed while a decoder hangs here, the alarm ends this process.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    while True:
        try:
            path = pipe.recv()
        except EOFError:
            return
        signal.alarm(math.ceil(max(seconds, _LONGEST_SECONDS)) + 5)
        found = guarded_probe(probe, path, decode)
        signal.alarm(0)
        pipe.send(found)
