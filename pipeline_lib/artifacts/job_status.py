"""Record what a job is doing for ``flowdistill status``, and pass its warnings on to the terminal of the workflow.

A job's output goes to a log file that nobody reads unless the job fails. Each warning is therefore also written to a
folder that Snakemake's main process watches, which works the same on one machine and on a cluster.
"""

import json
import logging
import os
import secrets
import shlex
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.progress import publish
from pipeline_lib.utils.caches import PACKAGE_NAMES
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True

_WARNINGS_FOLDER = "FLOWDISTILL_WARNINGS_FOLDER"
_MAX_WARNINGS = 10
_POLL_SECONDS = 1.0


@dataclass(frozen=True)
class JobStatus:
    """The latest attempt to make an artifact, as the job has reported it.

    Attributes:
        token: The name of the job's Snakemake output, which includes the ID of the invocation.
        log: The absolute path of the job's log, or "" if it has none.
        slurm_job: The ID of its SLURM job, or "".
        started: When the job started, in seconds since the epoch.
        updated: When it last reported.
        count: How many of ``total`` items it had finished then. ``unit`` names them, as in ``steps``.
        seconds_left: The job's estimate at that time.
        outcome: ``done``, ``unchanged``, ``restored``, ``stopped`` or ``failed``; "" if it is running or was killed.
        seconds: How long it took, if it has an outcome.
    """

    token: str
    log: str
    host: str
    pid: int
    slurm_job: str
    started: float
    updated: float
    count: int = 0
    total: int = 0
    unit: str = ""
    seconds_left: float | None = None
    outcome: str = ""
    seconds: float = 0.0
    warnings: list[str] = field(default_factory=list)


def read_job_status(layout: Layout, name: str) -> JobStatus | None:
    """Read the status of the latest job that made an artifact, or return None if no job has left one."""
    try:
        values = json.loads(layout.job_status(name).read_bytes())
        return JobStatus(**{entry.name: values[entry.name] for entry in fields(JobStatus) if entry.name in values})
    except (OSError, ValueError, TypeError):
        return None


def announce_job(layout: Layout, name: str, token: str, log: str, debug_arguments: Sequence[str]) -> None:
    """Start the status file of this process's job, and write a script that repeats the job in a terminal.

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

    publish(
        layout.job_status(name).absolute(),
        job=name,
        token=token,
        log=log and str(Path(log).absolute()),
        host=socket.gethostname(),
        pid=os.getpid(),
        slurm_job=os.environ.get("SLURM_JOB_ID", ""),
        started=time.time(),
    )


def mark_stopped(layout: Layout, name: str, token: str) -> None:
    """Record that the user has interrupted the job of this ``token``, unless it has reported an outcome itself."""
    status = read_job_status(layout, name)
    if status and status.token == token and not status.outcome:
        with suppress(OSError, UserError):
            write_bytes(layout.job_status(name), json.dumps(asdict(status) | {"outcome": "stopped"}).encode())


class _WarningHandler(logging.Handler):
    def __init__(self, label: str) -> None:
        super().__init__(logging.WARNING)
        self.label = label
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
        if _WARNINGS_FOLDER in os.environ:
            path = Path(os.environ[_WARNINGS_FOLDER], f"{time.time_ns()}-{secrets.token_hex(4)}.json")
            with suppress(OSError, UserError):
                write_bytes(path, json.dumps([self.label, self.messages[-1]]).encode())


@contextmanager
def collected_warnings(label: str) -> Iterator[list[str]]:
    """Send the warnings of this process, including those of plug-ins and libraries, to ``relayed_warnings``.

    Args:
        label: Names the job in the terminal.

    Yields:
        The list of the distinct warnings so far.
    """
    handler = _WarningHandler(label)
    logging.getLogger().addHandler(handler)
    logging.captureWarnings(True)
    try:
        yield handler.messages
    finally:
        logging.captureWarnings(False)
        logging.getLogger().removeHandler(handler)


@contextmanager
def relayed_warnings(folder: Path, log: Callable[[str], None]) -> Iterator[None]:
    """Print the warnings of the jobs that start within this context, as they occur.

    Args:
        folder: A folder of this invocation that all nodes can write to.
        log: Prints a line. If several jobs give the same warning, it is printed once.
    """
    printed = set()
    has_ended = threading.Event()

    def print_new_warnings() -> None:
        for path in sorted(folder.glob("[0-9]*.json")):
            with suppress(OSError, ValueError):
                label, message = json.loads(path.read_bytes())
                if message not in printed:
                    printed.add(message)
                    log(f"warning: {label}: {message}")
                path.unlink()

    def poll() -> None:
        while not has_ended.wait(_POLL_SECONDS):
            print_new_warnings()

    os.environ[_WARNINGS_FOLDER] = str(folder.absolute())
    thread = threading.Thread(target=poll, daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
        del os.environ[_WARNINGS_FOLDER]
        print_new_warnings()
