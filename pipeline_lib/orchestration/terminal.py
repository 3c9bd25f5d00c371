"""Run Snakemake with live progress, and end its jobs on an interrupt or a time limit."""

import json
import logging
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from types import FrameType
from typing import Any

import psutil
from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TextColumn

from pipeline_lib.artifacts.progress import LOG_INTERVAL_SECONDS, STATUS_FOLDER

logger = logging.getLogger(__name__)

PATIENCE_SECONDS = 1.0
"""Grace period for jobs to exit, since a terminal sends Ctrl-C to them too."""
LIMIT_SECONDS = 20.0
"""Time for a training to finish its step and save. After that it is killed and resumes from its last checkpoint."""


def end_jobs_on_interrupt() -> None:
    """Forward SIGINT to this process's jobs.

    If only Snakemake receives SIGINT (``kill -INT``, a supervisor), it just waits for its jobs to finish.
    """
    earlier = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or earlier != signal.default_int_handler:
        return

    def handle(number: int, frame: FrameType | None) -> None:
        threading.Thread(target=_end_jobs, daemon=True).start()
        signal.default_int_handler(number, frame)

    signal.signal(signal.SIGINT, handle)


def interrupt_after(minutes: float) -> None:
    """Interrupt this process and its jobs after ``minutes``, like Ctrl-C. Call it from the main thread."""
    # A shell starts commands in its background with SIGINT ignored.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        end_jobs_on_interrupt()
    main = threading.get_ident()

    def interrupt() -> None:
        logger.info(f"Time limit reached (time_limit_minutes: {minutes:g}). Run the same command again to resume.")
        signal.pthread_kill(main, signal.SIGINT)

    timer = threading.Timer(60 * minutes, interrupt)
    timer.daemon = True
    timer.start()


def _job_processes() -> list[psutil.Process]:
    """Return the descendant processes that run this package's commands, and their descendants."""
    processes = []
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            # A cluster's own commands (scancel) have to finish.
            if "pipeline_lib" in child.cmdline():
                processes += [child, *child.children(recursive=True)]
    return processes


def _end_jobs() -> None:
    deadline = time.monotonic() + LIMIT_SECONDS
    time.sleep(PATIENCE_SECONDS)
    signaled: set[int] = set()
    while True:
        for process in _job_processes():
            with suppress(psutil.Error):
                if time.monotonic() > deadline:
                    process.kill()
                elif process.pid not in signaled:
                    signaled.add(process.pid)
                    process.terminate()
        time.sleep(0.2)


_POLL_SECONDS = 0.25
# With these Snakemake prints something and runs no job, so its output is passed on as it is.
_NO_JOBS = re.compile(r"-n|-h|--(dry|dag|rulegraph|filegraph|list|summary|unlock|lint|help)")


def runs_jobs(options: Sequence[str]) -> bool:
    """Return whether Snakemake executes jobs with these options."""
    return not any(map(_NO_JOBS.match, options))


def find_profile(project: Path, name: Path) -> Path:
    """Return the project's profile of this name (``slurm``, ``profiles/slurm``), unless such a folder exists here."""
    shipped = project / "profiles" / name.name
    return shipped if not name.exists() and shipped.is_dir() and str(name.parent) in (".", "profiles") else name


def snakemake_command(
    project: Path, targets: Sequence[str], options: Sequence[str], snakefile: str = "Snakefile"
) -> list[str]:
    """Build the command that runs the project's workflow in the current folder, on all cores unless told otherwise."""
    words = list(options)
    for position, word in enumerate(words[1:], 1):
        if words[position - 1] == "--profile":
            words[position] = str(find_profile(project, Path(word)))
    has_cores = any(word.startswith(("-c", "--cores", "-j", "--jobs", "--profile")) for word in words)
    cores = [] if has_cores else ["--cores", "all"]
    snakemake = [sys.executable, "-m", "snakemake", "--snakefile", str(project / snakefile)]
    return [*snakemake, *cores, *words, "--", *targets]


def _describe(status: dict[str, Any]) -> str:
    if "total" not in status:
        return "starting"
    left = "" if status["seconds_left"] is None else f", {timedelta(seconds=round(status['seconds_left']))} left"
    return f"{status['count']}/{status['total']} {status['unit']}{left}  {status['note']}".rstrip()


def _tail(log: Path) -> str:
    return "\n".join(log.read_text(errors="replace").splitlines()[-15:]) if log.is_file() else ""


class JobDisplay:
    """Shows the status files that running jobs write into a folder (``artifacts.progress.publish``)."""

    def __init__(self, folder: Path, console: Console) -> None:
        self.folder, self.console = folder, console
        text = [TextColumn(f"{{task.fields[{name}]}}", markup=False) for name in ("job", "text")]
        self.bars = Progress(
            text[0], BarColumn(16), text[1], console=console, transient=True, disable=not console.is_terminal
        )
        self._tasks: dict[Path, TaskID] = {}
        self._printed: dict[Path, float] = {}
        self.num_failed = 0

    def print(self, line: str, style: str = "") -> None:
        """Print a line above the bars."""
        self.console.print(line, style=style, markup=False, highlight=False, soft_wrap=True)

    def update(self) -> None:
        """Read every job's status, and print the jobs that have ended."""
        for path in sorted(self.folder.glob("*.json")):
            with suppress(OSError, ValueError):
                self._show(path, json.loads(path.read_bytes()))

    def _show(self, path: Path, status: dict[str, Any]) -> None:
        if path not in self._tasks:
            self._tasks[path] = self.bars.add_task("", total=None, job=status["job"], text="")
            self._printed[path] = time.monotonic()
        if outcome := status.get("outcome"):
            self.bars.remove_task(self._tasks.pop(path))
            path.unlink()
            line = f"{outcome:10} {status['job']} ({status['seconds']:.0f} s)  {status.get('note', '')}".rstrip()
            self.print(line, "red" if outcome == "failed" else "")
            if outcome == "failed":
                self.num_failed += 1
                self.print(f"{_tail(Path(status['log']))}\nLog: {status['log']}")
            return
        self.bars.update(
            self._tasks[path], total=status.get("total"), completed=status.get("count", 0), text=_describe(status)
        )
        if not self.console.is_terminal and time.monotonic() - self._printed[path] >= 3 * LOG_INTERVAL_SECONDS:
            self._printed[path] = time.monotonic()
            self.print(f"{'running':10} {status['job']}  {_describe(status)}")


def run_workflow(project: Path, targets: Sequence[str], options: Sequence[str], snakefile: str = "Snakefile") -> int:
    """Run Snakemake and return its exit status. Show each job's progress instead of Snakemake's bookkeeping."""
    if not runs_jobs(options):
        return subprocess.call(snakemake_command(project, targets, options, snakefile))
    command = snakemake_command(project, targets, ["--quiet", "rules", "progress", *options], snakefile)
    # In the working folder, because the nodes of a cluster share that one.
    with tempfile.TemporaryDirectory(prefix=".progress-", dir=Path.cwd(), ignore_cleanup_errors=True) as folder:
        display = JobDisplay(Path(folder), Console(stderr=True))
        # The workflow's own messages come on standard output. Snakemake's matter only if it fails before any job does.
        errors = Path(folder, "snakemake.log")
        pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": errors.open("w"), "text": True}
        # Its own session, so that it gets each signal once: from this process, and not from the terminal too.
        process = subprocess.Popen(command, env=os.environ | {STATUS_FOLDER: folder}, start_new_session=True, **pipes)
        interrupted = threading.Event()

        def interrupt(*_: object) -> None:
            interrupted.set()
            process.send_signal(signal.SIGINT)

        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, interrupt)

        def relay() -> None:
            for line in process.stdout or ():
                display.print(line.rstrip("\n"))

        with display.bars:
            reader = threading.Thread(target=relay, daemon=True)
            reader.start()
            while process.poll() is None:
                display.update()
                time.sleep(_POLL_SECONDS)
            display.update()
            reader.join(5)
        pipes["stderr"].close()
        if process.returncode and not display.num_failed and not interrupted.is_set():
            display.print(_tail(errors))
    return process.returncode
