"""Run Snakemake with a progress bar for each job and a time estimate for the whole invocation."""

import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TextColumn

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import WEIGHTS
from pipeline_lib.artifacts.locks import LockHeldError, artifact_lock
from pipeline_lib.artifacts.progress import LOG_INTERVAL_SECONDS, PLAN_FILE, STATUS_FOLDER
from pipeline_lib.orchestration.runtime.interrupts import WATCHER
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.signals import catch_signals

INVOCATIONS_FOLDER = Path(".flowdistill")
"""Holds the locks and status files of invocations. It is in the working folder, which the nodes of a cluster share."""

_POLL_SECONDS = 0.25
# With these options, Snakemake only prints information, so its output is passed through unchanged.
_NO_JOBS = re.compile(r"-n|-h|--(dry|dag|rulegraph|filegraph|list|unlock|lint|help)")


def runs_jobs(options: Sequence[str]) -> bool:
    """Return whether Snakemake executes jobs with these options."""
    return not any(map(_NO_JOBS.match, options))


def find_profile(project: Path, name: Path) -> Path:
    """Resolve a name such as ``slurm`` to a built-in profile. Any other name is the path of a folder.

    Raises:
        UserError: If the name of a built-in profile is also the name of an entry in the working folder.
    """
    shipped = project / "profiles" / name.name
    if name == Path(name.name) and name.exists() and shipped.is_dir() and not name.samefile(shipped):
        raise UserError(f"--profile {name} is ambiguous. Pass either {shipped.absolute()} or {name.absolute()}.")
    return shipped if not name.exists() and shipped.is_dir() and str(name.parent) in (".", "profiles") else name


def snakemake_command(
    project: Path, targets: Sequence[str], options: Sequence[str], snakefile: str = "Snakefile"
) -> list[str]:
    """Build the command that runs the project's workflow in the current folder.

    Args:
        project: The folder of the Snakefile and the built-in profiles.
        targets: Rules or files to make.
        options: Snakemake's options. Unless they set cores, jobs or a profile, all cores are used.
        snakefile: The workflow, relative to ``project``.
    """
    words = list(options)
    for position, word in enumerate(words[1:], 1):
        if words[position - 1] == "--profile":
            words[position] = str(find_profile(project, Path(word)))

    has_cores = any(word.startswith(("-c", "--cores", "-j", "--jobs", "--profile")) for word in words)
    cores = [] if has_cores else ["--cores", "all"]
    snakemake = [sys.executable, "-m", "snakemake", "--snakefile", str(project / snakefile)]
    return [*snakemake, *cores, *words, "--", *targets]


def _duration(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds)))


def _describe(status: dict[str, Any]) -> str:
    if "total" not in status:
        return "starting"
    left = f", {_duration(status['seconds_left'])} left" if status["seconds_left"] is not None else ""
    return f"{status['count']}/{status['total']} {status['unit']}{left}  {status['note']}".rstrip()


def _tail(log: Path) -> str:
    return "\n".join(log.read_text(errors="replace").splitlines()[-15:]) if log.is_file() else ""


@dataclass
class JobTime:
    """The elapsed seconds of a job and its own estimate of the remaining seconds, if it has one."""

    elapsed: float
    left: float | None
    is_finished: bool = False


def overall_progress(rules: dict[str, str], times: dict[str, JobTime], num_parallel: int) -> str:
    """Format the job count and the remaining time, as in ``3/9 jobs, about 0:02:10 left, then distill``.

    A job without its own estimate is assumed to take as long as the average job of the same rule. Rules that have no
    timing yet are listed after "then" and are not included in the estimate.

    Args:
        rules: The rule of each artifact in the invocation, in the order of the stages.
        times: The timing of each job that has started, by artifact.
        num_parallel: How many jobs run at a time.
    """
    durations = defaultdict(list)
    for name, job in times.items():
        if job.left is not None and name in rules:
            durations[rules[name]].append(job.elapsed + job.left)

    seconds_left = []
    unmeasured = []
    for name, rule in rules.items():
        job = times.get(name, JobTime(0.0, None))
        if job.is_finished:
            continue
        if job.left is not None:
            seconds_left.append(job.left)
        elif durations[rule]:
            seconds_left.append(max(0.0, statistics.mean(durations[rule]) - job.elapsed))
        elif rule not in unmeasured:
            unmeasured.append(rule)

    num_finished = sum(job.is_finished for job in times.values())
    text = f"{num_finished}/{len(rules | times)} jobs"
    if seconds_left:
        text += f", about {_duration(max(*seconds_left, sum(seconds_left) / num_parallel))} left"
        if unmeasured:
            text += f", then {', '.join(unmeasured)}"
    return text


class JobDisplay:
    """Display the progress that jobs report through status files (see ``artifacts.progress.publish``)."""

    def __init__(self, folder: Path, console: Console) -> None:
        self.folder = folder
        self.console = console
        self.bars = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(16),
            TextColumn("{task.fields[text]}", markup=False),
            console=console,
            transient=True,
            disable=not console.is_terminal,
        )

        self.num_failed = 0
        self._overall = self.bars.add_task("overall", total=None, text="", visible=False)
        self._tasks: dict[Path, TaskID] = {}
        self._started: dict[Path, float] = {}
        self._rules: dict[str, str] = {}
        self._times: dict[str, JobTime] = {}
        self._num_parallel = 1
        self._last_logged = time.monotonic()

    def print(self, line: str, style: str = "") -> None:
        """Print a line above the bars."""
        self.console.print(line, style=style, markup=False, highlight=False, soft_wrap=True)

    def update(self) -> None:
        """Refresh the bars and print finished jobs. Without a terminal, also print running jobs periodically."""
        is_log_due = not self.console.is_terminal and time.monotonic() - self._last_logged >= 3 * LOG_INTERVAL_SECONDS
        with suppress(OSError, ValueError):
            self._rules = json.loads((self.folder / PLAN_FILE).read_bytes())
        for path in sorted(self.folder.glob("*.json")):
            with suppress(OSError, ValueError):
                status = json.loads(path.read_bytes())
                if "outcome" in status:
                    self._show_ended(path, status)
                else:
                    self._show_running(path, status, is_log_due)

        self._num_parallel = max(self._num_parallel, len(self._tasks))
        if self._rules:
            num_finished = sum(job.is_finished for job in self._times.values())
            total = len(self._rules | self._times)
            self.bars.update(
                self._overall, total=total, completed=num_finished, text=self._overall_text(), visible=True
            )
            if is_log_due:
                self.print(f"{'overall':10} {self._overall_text()}")
        if is_log_due:
            self._last_logged = time.monotonic()

    def _overall_text(self) -> str:
        return overall_progress(self._rules, self._times, self._num_parallel)

    def _show_running(self, path: Path, status: dict[str, Any], is_log_due: bool) -> None:
        label = status["job"].removesuffix(f"/{WEIGHTS}")
        if path not in self._tasks:
            self._tasks[path] = self.bars.add_task(label, total=None, text="")
            self._started[path] = time.monotonic()
        self._times[status["job"]] = JobTime(time.monotonic() - self._started[path], status.get("seconds_left"))
        text = _describe(status)
        self.bars.update(self._tasks[path], total=status.get("total"), completed=status.get("count", 0), text=text)
        if is_log_due:
            self.print(f"{'running':10} {label}  {text}")

    def _show_ended(self, path: Path, status: dict[str, Any]) -> None:
        path.unlink()
        if path in self._tasks:
            self.bars.remove_task(self._tasks.pop(path))
        outcome = status["outcome"]
        if outcome in ("failed", "stopped"):
            self._times.pop(status["job"], None)
        else:
            self._times[status["job"]] = JobTime(status["seconds"], 0.0, is_finished=True)

        label = status["job"].removesuffix(f"/{WEIGHTS}")
        line = f"{outcome:10} {label} ({status['seconds']:.0f} s)  {status.get('note', '')}".rstrip()
        if outcome == "failed":
            self.num_failed += 1
            self.print(line, "red")
            self.print(f"{_tail(Path(status['log']))}\nLog: {Path(status['log']).absolute()}")
        else:
            self.print(line if self.console.is_terminal or not self._rules else f"{line}  [{self._overall_text()}]")


@contextmanager
def _status_folder(name: str) -> Iterator[Path]:
    """Lock the invocation ``name`` in the working folder, and yield an empty folder for its status files.

    Snakemake's own lock is a file that is left behind after ``kill -9``. This lock is released when the process exits.
    """
    key = digest(name)[:16]
    with ExitStack() as stack:
        try:
            stack.enter_context(artifact_lock(INVOCATIONS_FOLDER / key, wait_seconds=0))
        except LockHeldError as error:
            raise UserError(
                f"`{name}` is already running in {Path.cwd()}, as {error.holder}. Wait for it, or stop it with Ctrl-C "
                "in its terminal or with `kill` and that process ID."
            ) from None
        for leftover in INVOCATIONS_FOLDER.glob(f"{key}-*"):
            shutil.rmtree(leftover, ignore_errors=True)
        folder = tempfile.TemporaryDirectory(
            prefix=f"{key}-", dir=INVOCATIONS_FOLDER.absolute(), ignore_cleanup_errors=True
        )
        yield Path(stack.enter_context(folder))


def run_workflow(
    project: Path,
    targets: Sequence[str],
    options: Sequence[str],
    snakefile: str = "Snakefile",
    name: str | None = None,
) -> int:
    """Run Snakemake in the working folder with progress bars instead of its log, and return its exit status.

    Args:
        project: The folder of the Snakefile.
        targets: The rules or files to build.
        options: Snakemake's options.
        snakefile: The workflow, relative to ``project``.
        name: Only one invocation of this name can be active in the working folder. It defaults to all arguments.

    Raises:
        UserError: If an invocation with the same name is already active.
    """
    if not runs_jobs(options):
        return subprocess.call(snakemake_command(project, targets, options, snakefile))

    command = snakemake_command(project, targets, ["--quiet", "rules", "progress", "--nolock", *options], snakefile)
    with _status_folder(name or " ".join([*targets, *options])) as folder, catch_signals(_stop_signals()) as signals:
        display = JobDisplay(folder, Console(stderr=True))
        # The workflow writes its messages to stdout. Snakemake's log goes to stderr, and is shown only if Snakemake
        # fails although no job has.
        errors = folder / "snakemake.log"
        with errors.open("w") as stderr:
            process = subprocess.Popen(
                command,
                env=os.environ | {STATUS_FOLDER: str(folder), WATCHER: str(os.getpid())},
                stdout=subprocess.PIPE,
                stderr=stderr,
                text=True,
                # This process forwards signals, so Snakemake must not receive them from the terminal as well.
                start_new_session=True,
            )

        _watch(process, display, signals)
        if signals:
            return process.returncode or 1
        if process.returncode and not display.num_failed:
            display.print(_tail(errors))
    return process.returncode


def _stop_signals() -> list[signal.Signals]:
    # A shell starts background commands with SIGINT ignored. Installing a handler keeps Snakemake from inheriting that.
    signals = [signal.SIGINT, signal.SIGTERM]
    # Under nohup the invocation has to outlive its terminal.
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signals.append(signal.SIGHUP)
    return signals


def _watch(process: subprocess.Popen[str], display: JobDisplay, signals: list[int]) -> None:
    """Show progress until Snakemake ends, and interrupt it for each signal that arrives in ``signals``."""

    def relay() -> None:
        for line in process.stdout or ():
            display.num_failed += line.startswith("error: ")
            display.print(line.rstrip("\n"))

    reader = threading.Thread(target=relay, daemon=True)
    num_forwarded = 0
    with display.bars:
        reader.start()
        while process.returncode is None:
            if len(signals) > num_forwarded:
                num_forwarded += 1
                process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.wait(_POLL_SECONDS)
            display.update()
        reader.join(5)
