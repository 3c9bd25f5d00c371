"""Work around two limitations of Snakemake's SLURM executor, using only environment variables and ``PATH``.

- The executor removes nearly all ``SLURM_*`` variables before it calls ``srun``. Jobs then cannot find a ``slurm.conf``
  that is named by ``SLURM_CONF``, or their local disk in ``SLURM_TMPDIR``.
- The executor waits forever for a preempted job, even on a partition that cancels such jobs instead of requeuing them.

The executor has no settings for either problem, so the scripts in ``slurm_wrappers/`` wrap SLURM's commands.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

JOB_NAME_FILE = "FLOWDISTILL_JOB_NAME_FILE"
"""The environment variable that names the file in which the ``sbatch`` wrapper records an invocation's job name."""

_WRAPPERS = Path(__file__).absolute().with_name("slurm_wrappers")


def prepare_slurm(local_disk: str | None = None) -> None:
    """Put the wrappers on ``PATH``, and back up or restore the variables that the executor removes.

    Call this at the top of a Snakefile, which a compute node reads both before and after ``srun``. Call it again in
    ``onstart``, because the executor also clears the variables if Snakemake itself runs inside a SLURM job.

    Args:
        local_disk: The value of ``hardware.local_disk``. SLURM variables that it mentions are preserved too.
    """
    if shutil.which("srun") is None:
        return
    if os.get_exec_path()[0] != str(_WRAPPERS):
        os.environ["PATH"] = os.pathsep.join([str(_WRAPPERS), *os.get_exec_path()])

    for name in ("SLURM_CONF", "SLURM_CONF_SERVER", *re.findall(r"SLURM_\w+", local_disk or "")):
        backup = f"FLOWDISTILL_{name}"
        value = os.environ.get(name) or os.environ.get(backup)
        if value:
            os.environ[name] = os.environ[backup] = value


def queued_jobs(job_name: str) -> list[str] | None:
    """Return the IDs of the pending and running jobs with this name, or None if SLURM cannot be reached."""
    states = "PENDING,CONFIGURING,RUNNING,SUSPENDED"
    command = ["squeue", "--noheader", f"--name={job_name}", f"--states={states}", "--format=%i"]
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout.split()
    except (OSError, subprocess.SubprocessError):
        return None


def job_states(user: str) -> dict[str, str] | None:
    """Map the ID of each of a user's jobs to its state, such as ``TIMEOUT``. Return None if SLURM is slow to answer.

    SLURM lists a job for a few minutes after its end.
    """
    command = ["squeue", "--noheader", f"--user={user}", "--states=all", "--format=%A %T"]
    try:
        text = subprocess.run(command, capture_output=True, text=True, timeout=3, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return None
    return dict(re.findall(r"^(\d+) (\w+)", text, re.MULTILINE))
