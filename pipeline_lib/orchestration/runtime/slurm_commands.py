"""Run SLURM's commands for Snakemake's executor, so that a run survives what a shared cluster does to it.

The scripts in ``slurm_wrappers/`` run this file as ``python slurm_commands.py COMMAND ARGUMENTS``. It imports only the
standard library, because it starts for every call. It makes up for these limitations of the executor:

- A command that fails because the controller is busy or the queue is full costs the job a retry.
- A status query that fails makes the executor forget all active jobs, and the run then hangs.
- The executor waits forever for a preempted job that is not requeued, and for a job that ``squeue`` no longer lists.
- It records nowhere which SLURM job belongs to which of Snakemake's jobs.
"""

import json
import math
import os
import re
import secrets
import select
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import NoReturn

SUBMISSIONS_FILE = "FLOWDISTILL_SUBMISSIONS_FILE"
"""The environment variable that names the file in which ``sbatch`` records the submissions of an invocation."""
WRAPPERS_FOLDER = "slurm_wrappers"

# The trainer saves a checkpoint when it receives this signal, two minutes before the time limit.
_CHECKPOINT_SIGNAL = "--signal=USR1@120"
# A full queue is reported as QOSMaxSubmitJobPerUserLimit, AssocMaxSubmitJobLimit or similar.
_TEMPORARY_ERROR = re.compile(
    r"timed? ?out|unable to contact|connection|zero bytes|socket|standby|temporar|try again|queue full|SubmitJob",
    re.IGNORECASE,
)
# "Job violates accounting/QOS policy" is also the message for a full queue, so only the limit's name is conclusive.
_PERMANENT_ERROR = re.compile(
    r"submission failed: (?!Job violates)|Per(Job|Node|User|Account)|QOS(Min|Grp)|AssocGrp"
    r"|invalid|unrecognized|fatal|supported|disabled",
    re.IGNORECASE,
)
_UNKNOWN_ERROR_SECONDS = 600
_MAX_DELAY_SECONDS = 60
# The executor gives up on a status query after a minute, in which there may be one call each of sacct and squeue.
_QUERY_SECONDS = 25
_SQUEUE_FORMAT = "--format=%i|%T"
_SACCT_FORMAT = "--format=JobIdRaw,State"
_INTERRUPTED_STATES = ("PREEMPTED", "NODE_FAIL")

Result = subprocess.CompletedProcess[str]


@dataclass(frozen=True)
class Submission:
    """One call of ``sbatch`` by the executor.

    Attributes:
        comment: The job's comment in SLURM, which is unique.
        job_name: The name that all SLURM jobs of the invocation have.
        targets: Snakemake's jobs, as in ``rule:wildcard=value,wildcard=value``. Only a group has several.
        job_id: The ID that SLURM has assigned, as ``ID;CLUSTER`` on another cluster, or "" if it has not yet.
        error: Why the latest attempt to submit the job has failed.
        is_refused: Whether there will be no further attempt.
    """

    comment: str
    job_name: str
    targets: list[str]
    job_id: str = ""
    error: str = ""
    is_refused: bool = False

    def record(self) -> None:
        """Append this state to the invocation's file. Errors are ignored, because they must not fail the job."""
        with suppress(OSError), open(os.environ[SUBMISSIONS_FILE], "a", encoding="utf-8") as file:
            file.write(json.dumps(asdict(self)) + "\n")


def read_submissions(path: Path) -> list[Submission]:
    """Return the latest state of each submission in a file, oldest first. The file need not exist."""
    try:
        lines = path.read_text(encoding="utf-8").splitlines()
    except OSError:
        return []
    submissions = {}
    for line in lines:
        # The last line may be incomplete.
        with suppress(ValueError, TypeError):
            submission = Submission(**json.loads(line))
            submissions[submission.comment] = submission
    return list(submissions.values())


def patience_seconds(error: str) -> float:
    """Return how long a command that fails with this message is repeated. Sites add messages of their own."""
    if _TEMPORARY_ERROR.search(error):
        return math.inf
    return 0 if _PERMANENT_ERROR.search(error) else _UNKNOWN_ERROR_SECONDS


def _real_command(name: str) -> str:
    folders = [folder for folder in os.get_exec_path() if Path(folder).name != WRAPPERS_FOLDER]
    return shutil.which(name, path=os.pathsep.join(folders)) or sys.exit(f"{name}: command not found")


def _run(name: str, arguments: Sequence[str], script: str = "", timeout: float | None = None) -> Result:
    command = [_real_command(name), *arguments]
    return subprocess.run(command, input=script, capture_output=True, text=True, timeout=timeout, check=False)


def _pass_through(name: str, arguments: Sequence[str]) -> NoReturn:
    os.execv(_real_command(name), [name, *arguments])


def _option(arguments: Sequence[str], name: str) -> str:
    return arguments[arguments.index(name) + 1]


def _repeat(attempt: Callable[[], Result]) -> Result:
    """Call a function with growing delays, until its command succeeds or fails for good."""
    # Without an event mask, `poll` reports only that the pipe has lost its reader, as it does if Snakemake is killed.
    reader = select.poll()
    reader.register(sys.stdout, 0)

    started = time.monotonic()
    delay = 1
    while True:
        result = attempt()
        if result.returncode == 0 or time.monotonic() - started >= patience_seconds(result.stderr):
            return result
        if reader.poll(1000 * delay):
            return result
        delay = min(2 * delay, _MAX_DELAY_SECONDS)


def _submit(arguments: list[str]) -> Result:
    """Submit a job exactly once, however many attempts that takes, and record the outcome."""
    script = sys.stdin.read() if "/dev/stdin" in arguments else ""
    targets = re.search(r"--target-jobs (.*?) --", " ".join([*arguments, script]))
    submission = Submission(
        comment=f"{_option(arguments, '--comment')}_{secrets.token_hex(4)}",
        job_name=_option(arguments, "--job-name"),
        targets=[target.strip("'\"") for target in targets[1].split()] if targets else [],
    )
    submission.record()

    arguments[arguments.index("--comment") + 1] = submission.comment
    if not any(word.startswith("--signal") for word in arguments):
        arguments.insert(0, _CHECKPOINT_SIGNAL)

    def attempt() -> Result:
        nonlocal submission
        # A request that timed out may have been accepted nevertheless.
        result = _find_job(submission) if submission.error else None
        result = result or _run("sbatch", arguments, script)
        error = " ".join(result.stderr.replace("sbatch: error:", "").split()) or "sbatch has failed"
        if result.returncode and error != submission.error:
            submission = replace(submission, error=error)
            submission.record()
        return result

    result = _repeat(attempt)
    if result.returncode:
        replace(submission, is_refused=True).record()
        return result

    # Some sites print a banner around the ID.
    job = re.search(r"^(\d+)(;\S+)?$", result.stdout, re.MULTILINE)
    replace(submission, job_id=job[0] if job else "", error="").record()
    return result


def _find_job(submission: Submission) -> Result | None:
    """Answer like ``sbatch`` if SLURM has the job or cannot be asked, and return None if it does not have it."""
    result = _run("squeue", ["--noheader", "--states=all", f"--name={submission.job_name}", "--format=%F %k"])
    if result.returncode:
        return result
    job = re.search(rf"^(\d+) {re.escape(submission.comment)}$", result.stdout, re.MULTILINE)
    return Result(result.args, 0, f"{job[1]}\n", "") if job else None


def _query(name: str, arguments: Sequence[str]) -> dict[str, str] | None:
    """Run a command that prints lines of ``ID|STATE``, and return the states by ID, or None if it fails."""
    try:
        result = _run(name, arguments, timeout=_QUERY_SECONDS)
    except subprocess.TimeoutExpired:
        return None
    # The pattern shortens "CANCELLED by 1000", which the executor does not know.
    return None if result.returncode else dict(re.findall(r"^(\S+)\|(\w+)", result.stdout, re.MULTILINE))


def _states_in_queue(job_name: str) -> dict[str, str]:
    """Return the state of each job according to the controller, or no states if it does not answer."""
    # The file is read first, so that a job which is being submitted does not count as forgotten.
    submissions = read_submissions(Path(os.environ.get(SUBMISSIONS_FILE, "")))
    states = _query("squeue", [_SQUEUE_FORMAT, "--states=all", "--noheader", f"--name={job_name}"])
    if states is None:
        return {}

    # A requeued job is listed as PENDING, so these states are final.
    states = {job: "CANCELLED" if state in _INTERRUPTED_STATES else state for job, state in states.items()}
    # SLURM forgets a job a few minutes after its end. If that job has failed, Snakemake misses its output and retries.
    listed = {job.partition("_")[0] for job in states}
    submitted = {submission.job_id for submission in submissions if submission.job_id.isdecimal()}
    return states | dict.fromkeys(submitted - listed, "COMPLETED")


def _states_in_accounting(arguments: Sequence[str]) -> dict[str, str]:
    """Return the state of each job according to the accounting database, or else to the controller."""
    job_name = _option(arguments, "--name")
    states = _query("sacct", arguments)
    if states is None:
        return _states_in_queue(job_name)

    # The database shows these states for a requeued job too.
    interrupted = [job for job, state in states.items() if state in _INTERRUPTED_STATES]
    queue = _states_in_queue(job_name) if interrupted else {}
    return states | {job: queue.get(job, "PENDING") for job in interrupted}


def main(name: str, arguments: list[str]) -> int:
    """Run one of SLURM's commands, and return its exit status."""
    if name in ("squeue", "sacct"):
        if "--name" not in arguments or {_SQUEUE_FORMAT, _SACCT_FORMAT}.isdisjoint(arguments):
            _pass_through(name, arguments)
        # The executor keeps waiting for the jobs that are not listed.
        states = _states_in_accounting(arguments) if name == "sacct" else _states_in_queue(_option(arguments, "--name"))
        for job, state in states.items():
            print(f"{job}|{state}")
        return 0

    if name != "sbatch":
        result = _repeat(lambda: _run(name, arguments))
    elif SUBMISSIONS_FILE in os.environ and {"--job-name", "--comment"} <= set(arguments):
        result = _submit(arguments)
    else:
        _pass_through(name, arguments)
    sys.stdout.write(result.stdout)
    sys.stderr.write(result.stderr)
    return result.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
