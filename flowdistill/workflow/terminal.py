"""Run Snakemake with a progress bar for each job and a time estimate for the whole invocation."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from difflib import get_close_matches
from pathlib import Path
from typing import NoReturn

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TextColumn

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.job_status import STATUS_FOLDER, JobStatus
from pipeline_lib.artifacts.locks import LockHeldError, artifact_lock
from pipeline_lib.orchestration.runtime.flags import PREVIEW_FILE, USER_COMMAND, read_flags, with_profile_settings
from pipeline_lib.orchestration.runtime.interrupts import WATCHER
from pipeline_lib.orchestration.runtime.monitor import Monitor, job_label
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.signals import catch_signals

INVOCATIONS_FOLDER = Path(".flowdistill")
"""Holds the locks and status files of invocations. It is in the working folder, which the nodes of a cluster share."""

_POLL_SECONDS = 0.25


def find_profile(project: Path, name: Path) -> Path:
    """Resolve a name such as ``slurm`` to a built-in profile. Any other name is the path of a folder.

    Raises:
        UserError: If the name of a built-in profile is also the name of an entry in the working folder.
    """
    shipped = project / "profiles" / name.name
    if name == Path(name.name) and name.exists() and shipped.is_dir() and not name.samefile(shipped):
        raise UserError(f"--profile {name} is ambiguous. Pass either {shipped.absolute()} or {name.absolute()}.")
    return shipped if not name.exists() and shipped.is_dir() and str(name.parent) in (".", "profiles") else name


def with_absolute_profile(project: Path, options: Sequence[str]) -> list[str]:
    """Replace the value of ``--profile`` by its folder, unless only Snakemake knows where that profile is."""
    words = []
    for word in options:
        words += word.split("=", 1) if word.startswith("--profile=") else [word]
    for position, word in enumerate(words[1:], 1):
        if words[position - 1] == "--profile":
            profile = find_profile(project, Path(word))
            words[position] = str(profile.absolute()) if profile.exists() else word
    return words


def check_snakemake_options(words: Sequence[str], command: str, own_options: Sequence[str] = ()) -> None:
    """Raise ``UserError`` for options that Snakemake would answer with several pages of usage.

    Args:
        words: The options that are going to be passed on.
        command: The command of ``flowdistill`` that has received them.
        own_options: That command's other options, which the message may suggest.
    """
    # Building Snakemake's parser takes seconds, which the most common option is not worth.
    if re.fullmatch(r"(--cores (all|\d+))?", " ".join(words)):
        return
    from snakemake.cli import get_argument_parser
    from snakemake.exceptions import CliException

    def refuse(message: str) -> NoReturn:
        raise UserError(f"{message.rstrip('.')} (see `flowdistill {command} --help`).")

    parser = get_argument_parser()
    parser.error = refuse
    try:
        _, unknown = parser.parse_known_args(list(words))
    except CliException as error:
        refuse(str(error))
    for word in unknown:
        if word.startswith("-"):
            name = word.partition("=")[0]
            similar = get_close_matches(name, [*own_options, "--cores", "--dry-run", "--profile", "--set"], n=1)
            refuse(
                f"There is no option {name}. The closest is {similar[0]}" if similar else f"There is no option {name}"
            )


def snakemake_command(
    project: Path, targets: Sequence[str], options: Sequence[str], snakefile: str = "Snakefile"
) -> list[str]:
    """Build the command that runs the project's workflow in the current folder.

    Args:
        project: The folder of the Snakefile and the built-in profiles.
        targets: Rules or files to make.
        options: Snakemake's options. Unless they set cores, jobs, a profile or a cluster, all cores are used.
        snakefile: The workflow, relative to ``project``.
    """
    words = with_profile_settings(with_absolute_profile(project, options))
    has_cores = any(word.startswith(("-c", "--cores", "-j", "--jobs", "--profile")) for word in words)
    cores = [] if has_cores or read_flags(["snakemake", *words]).submits_jobs else ["--cores", "all"]
    snakemake = [sys.executable, "-m", "snakemake", "--snakefile", str(project / snakefile)]
    return [*snakemake, *cores, *words, "--", *targets]


def _tail(log: Path) -> str:
    return "\n".join(log.read_text(errors="replace").splitlines()[-15:]) if log.is_file() else ""


class JobDisplay:
    """Display what a ``Monitor`` reads from a status folder: a bar for each running job, and a line when it ends."""

    def __init__(self, folder: Path, console: Console) -> None:
        self.console = console
        self.monitor = Monitor(folder, self.print)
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
        self._tasks: dict[str, TaskID] = {}

    def print(self, line: str, style: str = "") -> None:
        """Print a line above the bars."""
        self.console.print(line, style=style, markup=False, highlight=False, soft_wrap=True)

    def update(self) -> None:
        """Print the jobs that have ended, and refresh the bars. Without a terminal, print the progress periodically."""
        for status in self.monitor.update():
            self._print_ended(status)
        if self.console.is_terminal:
            self._refresh_bars()
        else:
            self.monitor.log_progress()

    def _refresh_bars(self) -> None:
        monitor = self.monitor
        running = {status.job: status for status in monitor.running}
        for name in self._tasks.keys() - running.keys():
            self.bars.remove_task(self._tasks.pop(name))
        for name, status in running.items():
            if name not in self._tasks:
                self._tasks[name] = self.bars.add_task(job_label(status), total=None, text="")
            total = status.total or None
            self.bars.update(self._tasks[name], total=total, completed=status.count, text=status.describe())

        if monitor.rules:
            self.bars.update(
                self._overall,
                total=monitor.num_jobs,
                completed=monitor.num_finished,
                text=monitor.overall(),
                visible=True,
            )

    def _print_ended(self, status: JobStatus) -> None:
        line = f"{status.outcome:10} {job_label(status)} ({status.seconds:.0f} s)  {status.note}".rstrip()
        if status.outcome == "failed":
            self.num_failed += 1
            self.print(line, "red")
            self.print(f"{_tail(Path(status.log))}\nLog: {status.log}")
        elif self.console.is_terminal or not self.monitor.rules:
            self.print(line)
        else:
            self.print(f"{line}  [{self.monitor.overall()}]")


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


def run_workflow(project: Path, targets: Sequence[str], options: Sequence[str]) -> int:
    """Run Snakemake in the working folder with progress bars instead of its log, and return its exit status.

    Args:
        project: The folder of the Snakefile.
        targets: The rules or files to build.
        options: Snakemake's options.

    Raises:
        UserError: If an invocation with the same arguments is already active.
    """
    environment = os.environ | {USER_COMMAND: shlex.join(["flowdistill", "run", *targets, *options])}
    flags = read_flags(["snakemake", *options])
    if flags.action == "run" and flags.is_dry_run and not flags.asks_for_details:
        return _preview(snakemake_command(project, targets, options), environment)
    if not flags.runs_jobs:
        return subprocess.call(snakemake_command(project, targets, options), env=environment)

    command = snakemake_command(project, targets, ["--quiet", "rules", "progress", "--nolock", *options])
    with _status_folder(" ".join([*targets, *options])) as folder, catch_signals(_stop_signals()) as signals:
        display = JobDisplay(folder, Console(stderr=True))
        # The workflow writes its messages to stdout. Snakemake's log goes to stderr, and is shown only if Snakemake
        # fails although no job has.
        errors = folder / "snakemake.log"
        with errors.open("w") as stderr:
            process = subprocess.Popen(
                command,
                env=environment | {STATUS_FOLDER: str(folder), WATCHER: str(os.getpid())},
                stdout=subprocess.PIPE,
                stderr=stderr,
                text=True,
                # This process forwards signals, so Snakemake must not receive them from the terminal as well.
                start_new_session=True,
            )

        _watch(process, display, signals)
        if signals:
            # As in a shell, Ctrl-C gives 130.
            return 128 + signals[0]
        if process.returncode and not display.num_failed:
            display.print(_tail(errors))
    return process.returncode


def _preview(command: list[str], environment: dict[str, str]) -> int:
    """Make a dry run, and print only the workflow's summary. Snakemake lists every job even with ``--quiet``."""
    with tempfile.TemporaryDirectory() as scratch:
        log = Path(scratch, "snakemake.log")
        messages = Path(scratch, "messages.txt")
        messages.touch()
        with log.open("w") as file:
            status = subprocess.call(command, env=environment | {PREVIEW_FILE: str(messages)}, stdout=file, stderr=file)

        text = messages.read_text(encoding="utf-8").strip()
        is_explained = any(line.startswith("error: ") for line in text.splitlines())
        # Only Snakemake knows its own errors, and the jobs of a user's own rules.
        if not text or (status and not is_explained):
            text = _tail(log)
    print(text, file=sys.stderr if status else sys.stdout)
    return status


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
                display.monitor.is_interrupted = True
                process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.wait(_POLL_SECONDS)
            display.update()
        reader.join(5)
