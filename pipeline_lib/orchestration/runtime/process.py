"""Set up a Snakemake process. The main workflow shares these two steps with the small ones in ``rules/``."""

import os
import signal
import sys
from pathlib import Path

from pipeline_lib.orchestration.runtime.interrupts import end_jobs_on_interrupt, interrupt_with_watcher
from pipeline_lib.orchestration.runtime.slurm import prepare_slurm


def prepare_process(launchers: Path | None = None, local_disk: str | None = None) -> None:
    """Set the signals and environment variables that jobs depend on. Call this at the top of a Snakefile.

    Args:
        launchers: A folder of scripts that a cluster profile may name as the ``launcher`` of a rule.
        local_disk: The value of ``hardware.local_disk``.
    """
    # SLURM sends SIGUSR1 to every process of a job shortly before its time limit. The trainer catches the signal and
    # saves a checkpoint. Its parent Snakemake process ignores it, so that it stays alive until the file is written.
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)

    # Jobs run with the same Python interpreter as Snakemake, unless a conda environment puts its own first on PATH.
    folders = [Path(sys.executable).parent]
    if launchers is not None:
        folders.append(launchers)
    os.environ["PATH"] = os.pathsep.join([*map(str, folders), *os.get_exec_path()])
    prepare_slurm(local_disk)


def supervise_jobs() -> None:
    """Make the jobs stop together with Snakemake, or with the command that started it. Call this in ``onstart``."""
    prepare_slurm()
    end_jobs_on_interrupt()
    interrupt_with_watcher()
