"""Record what a job is doing. ``JobStatus`` is the only format in which progress passes from one process to another.

A job writes its status beside its entry in the ledger, where ``flowdistill status`` finds it at any time. It writes a
copy to the status folder of its invocation, so that a ``Monitor`` can follow thousands of jobs by listing one folder.
This works the same on one machine and on a cluster.
"""

import json
import logging
import os
import secrets
import shlex
import socket
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.utils.caches import PACKAGE_NAMES
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import replace_file

EXCLUDE_FROM_FINGERPRINT = True

STATUS_FOLDER = "FLOWDISTILL_STATUS_FOLDER"
"""The environment variable that names the status folder of the current invocation."""
SILENCE_SECONDS = 600
"""A running job that has not reported for this long may have died."""

_MAX_WARNINGS = 10


def format_duration(seconds: float) -> str:
    """Format a duration as ``H:MM:SS``, preceded by the number of days if there are any."""
    return str(timedelta(seconds=round(seconds)))


@dataclass(frozen=True)
class JobStatus:
    """One attempt of a job, as the job has reported it. The defaults describe this process.

    Attributes:
        job: The job's name. In the workflow, it is the path of its artifact below the output root.
        token: The name of the job's Snakemake output, which includes the ID of the invocation.
        log: The absolute path of the job's log, or "" if it has none.
        slurm_job: The ID of its SLURM job, or "".
        started: When the job started, in seconds since the epoch.
        updated: When it last reported.
        count: How many of ``total`` items it had finished then. ``unit`` names them, as in ``steps``.
        seconds_left: The job's estimate at that time.
        note: Its latest measurements, such as the loss, or a remark on its outcome.
        outcome: ``done``, ``unchanged``, ``restored``, ``stopped`` or ``failed``; "" if it is running or was killed.
        seconds: How long it took, if it has an outcome.
        is_auxiliary: Whether the process reports only warnings, as the other ranks of a distributed training do.
    """

    job: str
    token: str = ""
    log: str = ""
    host: str = field(default_factory=socket.gethostname)
    pid: int = field(default_factory=os.getpid)
    slurm_job: str = field(default_factory=lambda: os.environ.get("SLURM_JOB_ID", ""))
    started: float = field(default_factory=time.time)
    updated: float = field(default_factory=time.time)
    count: int = 0
    total: int = 0
    unit: str = ""
    seconds_left: float | None = None
    note: str = ""
    outcome: str = ""
    seconds: float = 0.0
    warnings: list[str] = field(default_factory=list)
    is_auxiliary: bool = False

    @property
    def has_succeeded(self) -> bool:
        """Whether the job has ended with its result in place."""
        return self.outcome in ("done", "unchanged", "restored")

    @property
    def silence(self) -> float:
        """The seconds since the last report. It is never negative, even if the clock of the job's node is ahead."""
        return max(0.0, time.time() - self.updated)

    @property
    def seconds_left_now(self) -> float | None:
        """The job's estimate, less the time that has passed since it was made."""
        return None if self.seconds_left is None else max(0.0, self.seconds_left - self.silence)

    @property
    def counter(self) -> str:
        """The finished items, as in ``120/600 steps``, or "" if the job has not counted any yet."""
        return f"{self.count:,}/{self.total:,} {self.unit}" if self.total else ""

    def describe(self) -> str:
        """Describe the progress of a running job, as in ``120/600 steps, 0:01:20 left, loss 1.31``."""
        parts = [self.counter or "starting"]
        if self.silence > SILENCE_SECONDS:
            parts.append(f"no progress reported for {format_duration(self.silence)}")
        elif self.seconds_left_now is not None:
            parts.append(f"{format_duration(self.seconds_left_now)} left")
        if self.note:
            parts.append(self.note)
        return ", ".join(parts)


def read_status(path: Path) -> JobStatus | None:
    """Read a status file, or return None if it is missing or unreadable."""
    try:
        return JobStatus(**json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def write_status(path: Path, status: JobStatus) -> None:
    """Replace a status file atomically. Errors are ignored, because a progress report must never fail a job."""
    # Unlike a result, a status is rewritten every second and is not worth syncing to disk.
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.partial")
    with suppress(OSError, UserError):
        temporary.write_text(json.dumps(asdict(status)), encoding="utf-8")
        replace_file(temporary, path)
    with suppress(OSError):
        temporary.unlink(missing_ok=True)


def read_job_status(layout: Layout, name: str) -> JobStatus | None:
    """Read the status of the latest job that made an artifact, or return None if no job has left one."""
    return read_status(layout.job_status(name))


class TimeLeft(NamedTuple):
    """An estimate for several jobs.

    Attributes:
        seconds: The time until the jobs of the measured groups have finished, or None if there are no such jobs.
        unmeasured: The groups that are left out because none of their jobs has a timing yet.
    """

    seconds: float | None
    unmeasured: list[str]


def time_left(groups: Mapping[str, str], statuses: Mapping[str, JobStatus], num_parallel: int) -> TimeLeft:
    """Estimate when several jobs will have finished.

    A job without its own estimate is assumed to take as long as the average job of its group.

    Args:
        groups: The group of each job, such as its rule, by the job's name.
        statuses: The status of each job that is running or has succeeded. All other jobs are waiting.
        num_parallel: How many jobs run at a time.
    """
    durations = defaultdict(list)
    for name, group in groups.items():
        status = statuses.get(name)
        if status and status.outcome == "done":
            durations[group].append(status.seconds)
        elif status and not status.outcome and status.seconds_left is not None:
            durations[group].append(status.updated - status.started + status.seconds_left)
    mean_durations = {group: statistics.fmean(seconds) for group, seconds in durations.items()}

    remaining = []
    unmeasured = []
    for name, group in groups.items():
        status = statuses.get(name)
        if status and status.has_succeeded:
            continue
        if status and status.seconds_left_now is not None:
            remaining.append(status.seconds_left_now)
        elif group in mean_durations:
            elapsed = time.time() - status.started if status else 0.0
            remaining.append(max(0.0, mean_durations[group] - elapsed))
        elif group not in unmeasured:
            unmeasured.append(group)

    # More workers cannot shorten the longest job.
    seconds = max(*remaining, sum(remaining) / num_parallel) if remaining else None
    return TimeLeft(seconds, unmeasured)


# The job of this process


@dataclass
class _Reporter:
    status: JobStatus | None = None
    files: list[Path] = field(default_factory=list)


_REPORTER = _Reporter()


def start_job(status: JobStatus, status_file: Path | None = None) -> None:
    """Start reporting this process's job to the status folder of its invocation, if any, and to ``status_file``."""
    _REPORTER.status = status
    _REPORTER.files = [status_file.absolute()] if status_file else []
    if STATUS_FOLDER in os.environ:
        _REPORTER.files.append(Path(os.environ[STATUS_FOLDER], f"{secrets.token_hex(8)}.json"))
    publish()


def publish(**changes: Any) -> None:
    """Update fields of the ``JobStatus`` of this process's job, if it has one. An ``outcome`` ends the job."""
    if _REPORTER.status is None:
        return
    status = replace(_REPORTER.status, **changes, updated=time.time())
    _REPORTER.status = None if status.outcome else status
    for path in _REPORTER.files:
        write_status(path, status)


def announce_job(layout: Layout, name: str, token: str, log: str, debug_arguments: Sequence[str]) -> None:
    """Start reporting a job of the workflow, and write a script that repeats the job in a terminal.

    Args:
        layout: The output root.
        name: The path of the job's artifact below it.
        token: The name of the job's Snakemake output.
        log: The file that receives the job's output, or "".
        debug_arguments: The arguments of ``python -m pipeline_lib`` for the script.
    """
    script = (
        f"# Run the job of {name} in this terminal, with the code as it is now.\n"
        "# Arguments are passed to Python. For example, `-m pdb` starts the debugger.\n"
        f"cd {shlex.quote(str(Path.cwd()))} || exit\n"
        f'exec {shlex.quote(sys.executable)} "$@" -m pipeline_lib {shlex.join(debug_arguments)}\n'
    )
    # If the disk is full or read-only, the job fails with a better message once it writes its result.
    with suppress(OSError, UserError):
        write_bytes(layout.debug_script(name), os.fsencode(script))
    start_job(JobStatus(name, token, log and str(Path(log).absolute())), layout.job_status(name))


def mark_stopped(layout: Layout, name: str, token: str) -> None:
    """Record that the user has interrupted the job of this ``token``, unless it has reported an outcome itself."""
    status = read_job_status(layout, name)
    if status and status.token == token and not status.outcome:
        write_status(layout.job_status(name), replace(status, outcome="stopped"))


class _WarningHandler(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        message = record.getMessage().strip()
        # Only our own loggers have a handler that writes to the job's log.
        if not record.name.startswith(PACKAGE_NAMES):
            print(self.format(record), file=sys.stderr, flush=True)
        if record.name == "py.warnings":
            # The second line only quotes the source code.
            message = message.partition("\n")[0]

        message = message.removeprefix("warning: ")
        if message in self.messages or len(self.messages) > _MAX_WARNINGS:
            return
        self.messages.append(message if len(self.messages) < _MAX_WARNINGS else "The job's log has more warnings.")
        publish(warnings=self.messages)


@contextmanager
def collected_warnings(label: str) -> Iterator[list[str]]:
    """Add the warnings of this process, including those of plug-ins and libraries, to the status of its job.

    Nobody reads a job's log unless the job fails, so this is how its warnings reach the terminal.

    Args:
        label: Names the process in the terminal if it has not started a job.

    Yields:
        The list of the distinct warnings so far.
    """
    is_auxiliary = _REPORTER.status is None
    if is_auxiliary:
        start_job(JobStatus(label, is_auxiliary=True))
    handler = _WarningHandler()
    logging.getLogger().addHandler(handler)
    logging.captureWarnings(True)
    try:
        yield handler.messages
    finally:
        logging.captureWarnings(False)
        logging.getLogger().removeHandler(handler)
        if is_auxiliary:
            publish(outcome="done")
