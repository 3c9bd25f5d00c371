"""Say why submitted jobs have not started, and warn about those that will not start unless somebody acts."""

import os
import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from pipeline_lib.orchestration.runtime.interrupts import INTERRUPTED
from pipeline_lib.orchestration.runtime.slurm import QueueEntry, user_jobs
from pipeline_lib.orchestration.runtime.slurm_commands import Submission, read_submissions
from pipeline_lib.utils.errors import first_few

_RESTART = "in the profile, stop the run with Ctrl-C, and start it again."
_SMALLER_REQUEST = (
    "The job's cores, memory, GPUs or nodes are outside the limits of its partition, QOS or account. Change the "
    f"resources or the `slurm_partition` of the rule {{rule}} {_RESTART}"
)
# The codes are listed at https://slurm.schedmd.com/job_reason_codes.html.
_REMEDIES = {
    r"PartitionTimeLimit|\w+Max(WallDuration|\w+Minutes)PerJob\w*": (
        f"The job's time limit is longer than the cluster allows. Lower `runtime` of the rule {{rule}} {_RESTART}"
    ),
    r"Partition(NodeLimit|Config)|BadConstraints|MaxMemPerLimit|QOSMin\w+|\w+Max\w+Per(Job|Node)\w*": _SMALLER_REQUEST,
    r"Invalid(Account|QOS)|(Account|QOS)NotAllowed|AccountingPolicy": (
        f"Set a `slurm_account`, `qos` and `slurm_partition` that you may use {_RESTART}"
    ),
    r"(QOS|Assoc)Grp(Wall|\w+(?<!Run)Minutes)(Limit)?": (
        f"The account has too little computing time left. Ask for more, or set another `slurm_account` {_RESTART}"
    ),
    r"Partition(Down|Inactive)|ReqNodeNotAvail, UnavailableNodes.*": (
        f"Its nodes are out of service. Wait for the administrators, or set another `slurm_partition` {_RESTART}"
    ),
    r"JobHeldAdmin": "An administrator holds the job, and has to release it.",
    r"JobHeldUser|JobHoldMaxRequeue|.*requeued.*held.*": "The job is held. Release it with `scontrol release {ids}`.",
    r"DependencyNeverSatisfied|ReservationDeleted": f"Remove the dependency or the reservation {_RESTART}",
}
"""What to do about each reason that waiting does not end."""
_USER_LIMIT = r"QOSMax(?!Jobs|Submit)\w+PerUser\w*"
"""The limits on all of a user's jobs together. A job that is held by one while no other job runs exceeds it alone."""

_MIN_POLL_SECONDS = 10.0
_MAX_POLL_SECONDS = 300.0
_QUERY_SECONDS = 60.0


@dataclass(frozen=True)
class WaitingJob:
    """A job that has been handed to ``sbatch`` and has not started.

    Attributes:
        rule: The name of its rule.
        wildcards: The wildcards of its rule.
        job_id: Its ID in SLURM, or "" if SLURM has not accepted it.
        reason: SLURM's reason, such as ``Priority``, or the error of ``sbatch``.
        remedy: What the user has to do, or "" if the job is expected to start by itself.
    """

    rule: str
    wildcards: dict[str, str]
    job_id: str
    reason: str
    remedy: str = ""

    @property
    def is_refused(self) -> bool:
        """Whether SLURM will not accept the job."""
        return bool(self.remedy) and not self.job_id

    def describe(self, job_ids: Iterable[str] = ()) -> str:
        """Say what the job is waiting for. ``job_ids`` are all jobs that the sentence should be about."""
        if not self.job_id:
            outcome = "has refused the job" if self.is_refused else "has not accepted the job yet, and is asked again"
            return f"SLURM {outcome} ({self.reason})"
        ids = list(job_ids) or [self.job_id]
        subject = f"job {ids[0]} is" if len(ids) == 1 else f"jobs {first_few(ids, 3, ', ')} are"
        return f"SLURM {subject} pending ({self.reason})"

    def warning(self, job_ids: Iterable[str] = ()) -> str:
        """Say that waiting does not help and what does, or return "" if the job is expected to start."""
        if not self.remedy:
            return ""
        ids = list(job_ids) or [self.job_id]
        remedy = self.remedy.format(rule=self.rule, ids=",".join(ids))
        outlook = "" if self.is_refused else ", and waiting will not help"
        return f"{self.describe(ids)}{outlook}. {remedy}"


def waiting_jobs(submissions: Iterable[Submission], queue: Mapping[str, QueueEntry] | None) -> list[WaitingJob]:
    """List the jobs that have not started.

    Args:
        submissions: The submissions of an invocation, oldest first. A retry replaces the earlier attempts of its job.
        queue: The jobs of the invocation's user, or None if SLURM does not answer.
    """
    latest = {target: submission for submission in submissions for target in submission.targets}
    is_idle = not any(entry.state in ("CONFIGURING", "RUNNING", "COMPLETING") for entry in (queue or {}).values())

    jobs = []
    for target, submission in latest.items():
        rule, _, assignments = target.partition(":")
        wildcards = dict(re.findall(r"(\w+)=([^,]*)", assignments))
        entry = (queue or {}).get(submission.job_id)
        if submission.error:
            remedy = "Correct the resources of the rule {rule} in the profile." if submission.is_refused else ""
            jobs.append(WaitingJob(rule, wildcards, "", submission.error, remedy))
        elif entry and entry.state in ("PENDING", "REQUEUE_HOLD"):
            jobs.append(WaitingJob(rule, wildcards, submission.job_id, entry.reason, _remedy(entry.reason, is_idle)))
    return jobs


def _remedy(reason: str, is_idle: bool) -> str:
    if is_idle and re.fullmatch(_USER_LIMIT, reason):
        return _SMALLER_REQUEST
    return next((remedy for pattern, remedy in _REMEDIES.items() if re.fullmatch(pattern, reason)), "")


class QueueWatcher:
    """Print a line whenever jobs of this user's invocation have a new reason to wait.

    Args:
        path: The invocation's file of submissions.
        log: Prints a line.
    """

    def __init__(self, path: Path, log: Callable[[str], None]) -> None:
        self._path = path
        self._log = log
        self._reported: set[tuple[str, str, str, str]] = set()
        self._was_unreachable = False

    def start(self) -> None:
        """Keep reporting in a thread, until this process ends or is interrupted."""
        threading.Thread(target=self._watch, daemon=True).start()

    def report(self) -> list[WaitingJob]:
        """Ask SLURM once, print what is new, and return all waiting jobs."""
        submissions = read_submissions(self._path)
        queue = user_jobs(str(os.getuid()), _QUERY_SECONDS)
        if queue is None and not self._was_unreachable:
            self._log("warning: SLURM does not answer. The run waits for it, and its jobs keep their retries.")
        self._was_unreachable = queue is None

        jobs = waiting_jobs(submissions, queue)
        groups = defaultdict(list)
        for job in jobs:
            key = (job.rule, job.reason, job.remedy, job.job_id)
            # The reason is None until the scheduler has looked at the job.
            if key not in self._reported and job.reason != "None":
                self._reported.add(key)
                groups[job.rule, job.reason, job.remedy].append(job)

        for group in groups.values():
            job = group[0]
            ids = [member.job_id for member in group]
            if job.remedy:
                self._log(f"warning: {job.rule}: {job.warning(ids)}")
            else:
                self._log(f"{'queued':10} {job.rule}  {job.describe(ids)}")
        return jobs

    def _watch(self) -> None:
        """Report soon after each submission, and ever less often in between, to spare the controller."""
        interval = _MIN_POLL_SECONDS
        last_report = time.monotonic()
        submissions: list[Submission] = []
        # An interrupt ends the wrapper of squeue, which would look as if SLURM did not answer.
        while not INTERRUPTED.wait(_MIN_POLL_SECONDS):
            previous, submissions = submissions, read_submissions(self._path)
            if submissions != previous:
                interval = _MIN_POLL_SECONDS
            if time.monotonic() - last_report >= interval:
                self.report()
                last_report = time.monotonic()
                interval = min(2 * interval, _MAX_POLL_SECONDS)
