"""Set up Snakemake's SLURM executor, and ask SLURM about jobs.

The executor has no settings for what ``slurm_commands`` adds to it, so the scripts in ``slurm_wrappers/`` take the
place of SLURM's commands on ``PATH``.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

from pipeline_lib.orchestration.runtime.slurm_commands import WRAPPERS_FOLDER
from pipeline_lib.utils.caches import PACKAGE


class QueueEntry(NamedTuple):
    """A job's state in SLURM, such as ``PENDING``, and the reason for that state, such as ``Priority``."""

    state: str
    reason: str


def prepare_slurm(local_disk: str | None = None, library: Path = PACKAGE) -> None:
    """Put the wrappers on ``PATH``, and back up or restore the variables that the executor removes.

    The executor removes nearly all ``SLURM_*`` variables before it calls ``srun``. Jobs then could not find a
    ``slurm.conf`` that is named by ``SLURM_CONF``, or their local disk in ``SLURM_TMPDIR``.

    Call this at the top of a Snakefile, which a compute node reads both before and after ``srun``. Call it again in
    ``onstart``, because the executor also clears the variables if Snakemake itself runs inside a SLURM job.

    Args:
        local_disk: The value of ``hardware.local_disk``. SLURM variables that it mentions are preserved too.
        library: The copy of this package whose wrappers to use.
    """
    if shutil.which("srun") is None:
        return
    wrappers = str(library.absolute() / "orchestration" / "runtime" / WRAPPERS_FOLDER)
    if os.get_exec_path()[0] != wrappers:
        os.environ["PATH"] = os.pathsep.join([wrappers, *os.get_exec_path()])

    for name in ("SLURM_CONF", "SLURM_CONF_SERVER", *re.findall(r"SLURM_\w+", local_disk or "")):
        backup = f"FLOWDISTILL_{name}"
        value = os.environ.get(name) or os.environ.get(backup)
        if value:
            os.environ[name] = os.environ[backup] = value


def _ask(*command: str, timeout: float) -> str | None:
    """Return the output of one of SLURM's commands, or None if it is missing, fails or is slow to answer."""
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return None


def queued_jobs(job_name: str) -> list[str] | None:
    """Return the IDs of the pending and running jobs with this name, or None if SLURM cannot be reached."""
    states = "PENDING,CONFIGURING,RUNNING,SUSPENDED"
    text = _ask("squeue", "--noheader", f"--name={job_name}", f"--states={states}", "--format=%i", timeout=60)
    return None if text is None else text.split()


def cancel_jobs(job_name: str) -> None:
    """Cancel all jobs with this name, if SLURM can be reached."""
    _ask("scancel", f"--name={job_name}", timeout=60)


def user_jobs(user: str, timeout: float = 3) -> dict[str, QueueEntry] | None:
    """Return a user's jobs by their ID, or None if SLURM does not answer within ``timeout`` seconds.

    SLURM lists a job for a few minutes after its end.
    """
    text = _ask("squeue", "--noheader", f"--user={user}", "--states=all", "--format=%A %T %r", timeout=timeout)
    if text is None:
        return None
    rows = re.findall(r"^(\d+) (\w+) ?(.*)", text, re.MULTILINE)
    return {job_id: QueueEntry(state, reason) for job_id, state, reason in rows}
