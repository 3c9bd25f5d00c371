"""Follow the jobs of an invocation through its status folder, and print their warnings and progress.

Plain Snakemake runs a ``Monitor`` in a thread. ``flowdistill run`` runs it in its own process instead, and adds bars.
"""

import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import psutil

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.job_status import STATUS_FOLDER, JobStatus, format_duration, read_status, time_left
from pipeline_lib.artifacts.layout import WEIGHTS
from pipeline_lib.utils.errors import UserError, counted, first_few

_PLAN_FILE = "plan"
_POLL_SECONDS = 1.0
_MAX_RUNNING_LINES = 8
# The time between two progress reports is a fraction of the time so far, so that a week's log stays readable.
_INTERVAL_FRACTION = 0.05
_MIN_INTERVAL_SECONDS = 15.0
_MAX_INTERVAL_SECONDS = 600.0


def publish_plan(rules: Mapping[str, str]) -> None:
    """Tell the monitor, if there is one, the rule of each artifact that this invocation will make."""
    folder = os.environ.get(STATUS_FOLDER)
    if folder and Path(folder).is_dir():
        with suppress(OSError, UserError):
            write_bytes(Path(folder, _PLAN_FILE), json.dumps(rules).encode())


def job_label(status: JobStatus) -> str:
    """Return a short name for a job."""
    return status.job.removesuffix(f"/{WEIGHTS}")


def _read_attempt(path: Path, is_interrupted: bool) -> JobStatus | None:
    """Read a status file, and supply the outcome if the job ran on this machine and has died without one."""
    status = read_status(path)
    if status is None or status.outcome or status.host != socket.gethostname() or psutil.pid_exists(status.pid):
        return status
    # The job may have ended normally since the file was read.
    status = read_status(path) or status
    if status.outcome:
        return status
    status = replace(status, seconds=status.updated - status.started)
    return replace(status, outcome="stopped") if is_interrupted else replace(status, outcome="failed", note="killed")


class Monitor:
    """Collect the statuses that jobs write to a folder.

    Args:
        folder: The status folder. A job's file is deleted once its outcome has been read.
        log: Prints a line.

    Attributes:
        rules: The rule of each planned job, by the job's name and in the order of the stages.
        statuses: The latest status of each job that is running or has succeeded.
        is_interrupted: Whether the user has interrupted the invocation, so that a job that dies has not failed.
    """

    def __init__(self, folder: Path, log: Callable[[str], None]) -> None:
        self.folder = folder
        self.rules: dict[str, str] = {}
        self.statuses: dict[str, JobStatus] = {}
        self.is_interrupted = False
        self._log = log
        self._warnings: set[str] = set()
        self._num_parallel = 1
        self._was_waiting = False
        self._started = self._last_logged = time.monotonic()

    @property
    def running(self) -> list[JobStatus]:
        """The running jobs, oldest first."""
        running = [status for status in self.statuses.values() if not status.outcome]
        return sorted(running, key=lambda status: status.started)

    @property
    def num_finished(self) -> int:
        """The number of jobs that have succeeded."""
        return sum(status.has_succeeded for status in self.statuses.values())

    @property
    def num_jobs(self) -> int:
        """The number of planned jobs, including those that turned up without being planned, such as downloads."""
        return len(self.rules.keys() | self.statuses.keys())

    def update(self) -> list[JobStatus]:
        """Read the folder, print the new warnings, and return the jobs that have ended since the last call."""
        with suppress(OSError, ValueError):
            self.rules = json.loads((self.folder / _PLAN_FILE).read_bytes())
        paths = self.folder.glob("*.json")
        attempts = {path: status for path in paths if (status := _read_attempt(path, self.is_interrupted))}

        ended = []
        latest_paths: dict[str, Path] = {}
        for path, status in sorted(attempts.items(), key=lambda attempt: attempt[1].started):
            self._log_warnings(status)
            if status.outcome:
                path.unlink(missing_ok=True)
            if status.is_auxiliary:
                continue
            # An attempt that was killed on another machine has no outcome, and is replaced by its retry.
            if status.job in latest_paths:
                latest_paths[status.job].unlink(missing_ok=True)
            latest_paths[status.job] = path

            self.statuses[status.job] = status
            if status.outcome:
                ended.append(status)
            if status.outcome and not status.has_succeeded:
                del self.statuses[status.job]

        self._num_parallel = max(self._num_parallel, len(self.running))
        return ended

    def _log_warnings(self, status: JobStatus) -> None:
        # If several jobs give the same warning, it is printed once.
        for message in status.warnings:
            if message not in self._warnings:
                self._warnings.add(message)
                self._log(f"warning: {status.job}: {message}")

    def overall(self) -> str:
        """Format the job count and the remaining time, as in ``3/9 jobs, about 0:02:10 left``."""
        text = f"{self.num_finished}/{self.num_jobs} jobs"
        seconds, unmeasured = time_left(self.rules, self.statuses, self._num_parallel)
        if seconds is None:
            return text
        if unmeasured:
            return f"{text}, at least {format_duration(seconds)} left (not counting {first_few(unmeasured, 2, ', ')})"
        return f"{text}, about {format_duration(seconds)} left"

    def log_progress(self) -> None:
        """Print a line for each running job and one for the whole invocation, unless it is too early to do so again."""
        now = time.monotonic()
        interval = min(max(_INTERVAL_FRACTION * (now - self._started), _MIN_INTERVAL_SECONDS), _MAX_INTERVAL_SECONDS)
        if now - self._last_logged < interval:
            return
        self._last_logged = now

        running = self.running
        lines = [f"{'running':10} {job_label(status)}  {status.describe()}" for status in running[:_MAX_RUNNING_LINES]]
        if len(running) > _MAX_RUNNING_LINES:
            lines.append(f"{'running':10} {counted(len(running) - _MAX_RUNNING_LINES, 'more job')}")
        is_waiting = bool(self.rules) and not running and self.num_finished < self.num_jobs
        if self.rules and running:
            lines.append(f"{'overall':10} {self.overall()}")
        elif is_waiting and not self._was_waiting:
            lines.append(f"{'overall':10} {self.overall()}; waiting for the next jobs to start")
        self._was_waiting = is_waiting
        if lines:
            self._log("\n".join(lines))


@contextmanager
def monitored(folder: Path, log: Callable[[str], None], shows_progress: bool) -> Iterator[None]:
    """Run a ``Monitor`` in a thread, for the jobs that start within this context.

    Args:
        folder: A new folder that all nodes can write to.
        log: Prints a line.
        shows_progress: Whether to print the progress as well as the warnings.
    """
    folder.mkdir()
    monitor = Monitor(folder, log)
    has_ended = threading.Event()

    def poll() -> None:
        while not has_ended.wait(_POLL_SECONDS):
            # A network file system can fail for a moment, which must not end the reports of a week-long run.
            with suppress(OSError):
                monitor.update()
                if shows_progress:
                    monitor.log_progress()

    os.environ[STATUS_FOLDER] = str(folder.absolute())
    thread = threading.Thread(target=poll, daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
        del os.environ[STATUS_FOLDER]
        monitor.update()
