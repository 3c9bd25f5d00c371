"""Set up a Snakemake process. The main workflow shares these steps with the small ones in ``rules/``."""

import atexit
import os
import signal
import sys
from pathlib import Path

from pipeline_lib.orchestration.runtime.flags import PREVIEW_FILE, Flags
from pipeline_lib.orchestration.runtime.interrupts import (
    INTERRUPTED,
    WATCHER,
    end_jobs_on_interrupt,
    interrupt_with_watcher,
)
from pipeline_lib.orchestration.runtime.slurm import cancel_jobs, prepare_slurm
from pipeline_lib.orchestration.runtime.slurm_commands import SUBMISSIONS_FILE, read_submissions
from pipeline_lib.orchestration.runtime.slurm_queue import QueueWatcher


def log_message(message: str) -> None:
    """Print a message for the user, on the stream that they are watching."""
    if PREVIEW_FILE in os.environ:
        with open(os.environ[PREVIEW_FILE], "a", encoding="utf-8", errors="backslashreplace") as file:
            print(message, file=file)
        return
    # `flowdistill run` shows only standard output. Plain Snakemake reserves standard output for graphs and tables.
    print(message, file=sys.stdout if WATCHER in os.environ else sys.stderr, flush=True)


def prepare_process(launchers: Path | None = None, local_disk: str | None = None) -> None:
    """Set the signals and environment variables that jobs depend on. Call this at the top of a Snakefile.

    Args:
        launchers: A folder of scripts that a cluster profile may name as the ``launcher`` of a rule.
        local_disk: The value of ``hardware.local_disk``.
    """
    # SLURM sends SIGUSR1 to every process of a job shortly before its time limit. The trainer catches the signal and
    # saves a checkpoint. Its parent Snakemake process ignores it, so that it stays alive until the file is written.
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)

    # Kubernetes operators and other launchers set these for the whole container. A job that inherited them would take
    # itself for one rank of many, whereas torchrun sets them again for a job that really is one.
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"):
        os.environ.pop(name, None)

    # Jobs run with the same Python interpreter as Snakemake, unless a conda environment puts its own first on PATH.
    folders = [Path(sys.executable).parent]
    if launchers is not None:
        folders.append(launchers)
    os.environ["PATH"] = os.pathsep.join([*map(str, folders), *os.get_exec_path()])
    prepare_slurm(local_disk)


def supervise_jobs(flags: Flags, submissions: Path) -> None:
    """Make the jobs stop together with Snakemake, and report why SLURM keeps them waiting. Call this in ``onstart``.

    Args:
        flags: Snakemake's options.
        submissions: The file in which to record the SLURM jobs.
    """
    prepare_slurm()
    end_jobs_on_interrupt()
    interrupt_with_watcher()
    if flags.executor != "slurm":
        return

    submissions = submissions.absolute()
    submissions.unlink(missing_ok=True)
    os.environ[SUBMISSIONS_FILE] = str(submissions)

    watcher = QueueWatcher(submissions, log_message)
    watcher.start()

    @atexit.register
    def finish() -> None:
        jobs = read_submissions(submissions)
        if jobs and INTERRUPTED.is_set():
            # The executor does not cancel the jobs that it is just submitting or asking about.
            cancel_jobs(jobs[0].job_name)
        elif any(job.is_refused for job in jobs):
            # A refused job uses up its retries, and can end the run, before the watcher's next report.
            watcher.report()
