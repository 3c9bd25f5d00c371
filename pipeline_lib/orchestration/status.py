"""Find out which stages of a target are done, stale, queued, running or failed, without starting Snakemake.

The ledger tells what is up to date, the records of the active invocations tell what is queued, and each job's status
file tells how far it is or how it ended.
"""

import shlex
import socket
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Literal

import psutil

from pipeline_lib.artifacts.job_status import SILENCE_SECONDS, JobStatus, read_job_status
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.experiments import IMPORTED
from pipeline_lib.download.summary import describe_changes, describe_failures
from pipeline_lib.orchestration.jobs import STAGE_RULES, UnknownArtifactError
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import RESTORED, Reruns
from pipeline_lib.orchestration.runtime.invocations import (
    ActiveInvocation,
    InvocationRecord,
    active_invocations,
    submissions_file,
)
from pipeline_lib.orchestration.runtime.slurm import user_jobs
from pipeline_lib.orchestration.runtime.slurm_commands import read_submissions
from pipeline_lib.orchestration.runtime.slurm_queue import WaitingJob, waiting_jobs
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.platforms import user_name
from pipeline_lib.utils.suggestions import suggest
from pipeline_lib.utils.text import text_table

State = Literal["failed", "running", "queued", "stale", "pending", "done"]
"""``stale`` is an outdated result and ``pending`` a missing one, if no active invocation is going to make it."""

# A stage takes the first of these states that any of its jobs has.
_STATES: tuple[State, ...] = ("failed", "running", "queued", "stale", "pending", "done")
_MAX_SHOWN = 3
_MAX_ERROR_LINES = 12
_DOWNLOADS = "downloads/"
# A job can complete just after its status file has been read.
_SLURM_RUNNING = ("RUNNING", "CONFIGURING", "SUSPENDED", "STOPPED", "RESIZING", "SIGNALING", "COMPLETING", "COMPLETED")
_SLURM_WAITING = ("PENDING", "REQUEUED", "REQUEUE_HOLD", "REQUEUE_FED")
# SLURM lists a finished job for five minutes by default. An unlisted job with a newer report is elsewhere.
_SLURM_MEMORY_SECONDS = 300
# Listing Kinetics can take minutes on a network file system.
_SCAN_SECONDS = 3.0


@dataclass
class JobState:
    """The state of the job that makes one artifact.

    Attributes:
        name: The artifact's path below the output root.
        detail: Why the result is stale, why the job waits in SLURM, how far it is, or how it ended.
        seconds_left: The estimate of a running job, if it has one.
        log: The log of a running or failed job.
        debug_command: A shell command that repeats a failed job in the terminal.
        warnings: The warnings of the job's latest attempt.
    """

    name: str
    state: State
    detail: str = ""
    seconds_left: float | None = None
    log: str | None = None
    debug_command: str | None = None
    warnings: list[str] = field(default_factory=list)


@dataclass
class StageState:
    """The state of one job, or of the jobs that make a folder of shards.

    Attributes:
        name: The folder or the file of the results, below the output root.
        counts: The number of jobs in each state that occurs.
    """

    name: str
    rule: str
    state: State
    counts: dict[State, int]
    jobs: list[JobState]

    @property
    def detail(self) -> str:
        """The detail of the first job that has the stage's state."""
        return next((job.detail for job in self.jobs if job.state == self.state and job.detail), "")


@dataclass
class Status:
    """The stages of a target in the order in which they run.

    Attributes:
        output: The absolute path of the output root.
        active: A description of each active invocation.
        unscanned: The datasets whose videos could not be checked for changes in time.
    """

    output: str
    active: list[str]
    unscanned: list[str]
    stages: list[StageState]


def quick_reruns(plan: Plan) -> Reruns:
    """Return the decisions about a plan's jobs, which take a dataset's videos as unchanged if they list slowly."""
    reruns = Reruns(plan, ignores_moves=True)
    reruns.jobs.scan_timeout = _SCAN_SECONDS
    return reruns


def target_paths(reruns: Reruns, target: str) -> list[Path]:
    """Return the files that a target stands for. It is a name, one stage as in ``demo/flow``, or a result's path."""
    plan = reruns.plan
    if target == "download":
        return plan.downloads()
    name, _, stage = target.partition("/")
    if stage and name not in plan.report_names:
        if plan.layout.key(Path(target)) is None:
            raise UserError(f"{target} is neither a target nor a file in the output folder {plan.layout.root}.")
        return [Path(target)]
    if name == "evaluate":
        return plan.results(plan.selected)

    name = plan.report_name(name)
    if not stage:
        return [plan.layout.report(name)]
    if stage not in STAGE_RULES:
        raise UserError(f"{target}: there is no such stage. Choose from {', '.join(STAGE_RULES)}.")
    return [plan.layout.root / other for other in reruns.of_rules([plan.layout.report(name)], STAGE_RULES[stage])]


def invocation_paths(reruns: Reruns, record: InvocationRecord) -> list[Path]:
    """Return the files that an invocation was asked for, which are those that none of its other jobs reads."""
    has_downloads = any(name.startswith(_DOWNLOADS) for name in record.uses)
    names = [name for name in record.uses if not name.startswith((IMPORTED, _DOWNLOADS))]
    reports = [name for name in names if name.startswith("report/")]
    try:
        downloads = reruns.plan.downloads() if has_downloads else []
        # An edit may have removed some jobs since, such as those of a seed. A report covers their replacements.
        names = [name for name in names if not reports or name in reports or _is_configured(reruns, name)]
        inputs = {other for name in names for other in reruns.upstream(name)}
    except UserError as error:
        raise UserError(
            f"{error}\nThe latest run was started in {record.folder}, with the arguments: "
            f"{shlex.join(record.arguments)}\nPass the same configuration, or name a target."
        ) from error
    return downloads + [reruns.layout.root / name for name in names if name not in inputs]


def _is_configured(reruns: Reruns, name: str) -> bool:
    try:
        reruns.job(name)
    except UnknownArtifactError:
        return False
    return True


def stage_name(name: str) -> str:
    """Return the name under which an artifact is listed. All shards of a folder have the same one."""
    folder, _, file = name.rpartition("/")
    if file.endswith(".strength.parquet"):
        return f"{folder} (strength)"
    is_main_file = not name.startswith(("report/", "timings/", IMPORTED)) and not file.startswith(
        ("retrieval", "features")
    )
    return folder if is_main_file else name


class _Activity:
    """Find out which jobs of an output root are still alive, from their processes, their invocations and SLURM."""

    def __init__(self, reruns: Reruns) -> None:
        self.invocations = active_invocations(reruns.layout)
        self.status = cache(partial(read_job_status, reruns.layout))
        self._reruns = reruns
        self._user_jobs = cache(user_jobs)

    @cached_property
    def _waiting_jobs(self) -> list[WaitingJob]:
        jobs = []
        for invocation in self.invocations:
            record = invocation.record
            submissions = read_submissions(submissions_file(self._reruns.layout, record.invocation_id))
            if submissions and record.user:
                jobs += waiting_jobs(submissions, self._user_jobs(record.user))
        return jobs

    def waiting_job(self, name: str) -> WaitingJob | None:
        """Return the job of an artifact, if it has been handed to SLURM and has not started."""
        wildcards = self._reruns.jobs.wildcards(name) if self._waiting_jobs else {}
        # A job's wildcards also include its token.
        jobs = (job for job in self._waiting_jobs if wildcards and wildcards.items() <= job.wildcards.items())
        return next((job for job in jobs if job.rule == self._reruns.rule(name)), None)

    def writers(self, name: str) -> list[InvocationRecord]:
        """Return the invocations that are going to make an artifact."""
        return [other.record for other in self.invocations if other.is_alive and name in other.record.writes]

    def _invocation(self, status: JobStatus) -> ActiveInvocation | None:
        return next((other for other in self.invocations if other.record.invocation_id in status.token), None)

    def slurm_state(self, status: JobStatus) -> str:
        """Return a job's state in SLURM, ``ENDED`` if SLURM no longer lists the job, or "" if the state is unknown."""
        invocation = self._invocation(status)
        user = invocation.record.user if invocation else user_name()
        queue = self._user_jobs(user) if status.slurm_job and user else None
        if queue is None:
            return ""
        if status.slurm_job in queue:
            return queue[status.slurm_job].state
        # Many clusters hide the jobs of other users.
        has_ended = user == user_name() and status.silence > _SLURM_MEMORY_SECONDS
        return "ENDED" if has_ended else ""

    def is_running(self, status: JobStatus) -> bool:
        """Return whether a job is running, as opposed to having finished or having been killed."""
        if status.outcome:
            return False
        invocation = self._invocation(status)
        if status.slurm_job and self.slurm_state(status) not in ("", *_SLURM_RUNNING):
            return False
        if status.host != socket.gethostname():
            # A command that runs a single job has no invocation.
            is_recent = not status.log and status.silence < SILENCE_SECONDS
            return invocation is not None or is_recent
        try:
            process = psutil.Process(status.pid)
            # Process IDs are reused.
            return bool(process.create_time() < status.started + 2 and process.status() != psutil.STATUS_ZOMBIE)
        except psutil.Error:
            # Many login nodes hide the processes of other users.
            return invocation is not None and not invocation.is_inspectable


def _running_job(name: str, status: JobStatus) -> JobState:
    place = f"on {status.host}, SLURM job {status.slurm_job}" if status.slurm_job else f"on {status.host}"
    detail = f"{status.describe()}, {place}"
    return JobState(name, "running", detail, status.seconds_left_now, status.log or None, warnings=status.warnings)


def _last_error(log: Path) -> str:
    """Return the last error message in a log, which can have several lines, or else the log's last line."""
    lines = log.read_text(encoding="utf-8", errors="replace").strip().splitlines() if log.is_file() else []
    start = max((number for number, line in enumerate(lines) if line.startswith("error: ")), default=-1)
    return "\n".join(lines[start:][:_MAX_ERROR_LINES])


def _failed_job(layout: Layout, name: str, status: JobStatus, activity: _Activity) -> JobState:
    if status.outcome:
        detail = _last_error(Path(status.log))
    elif activity.slurm_state(status) in ("", "ENDED", *_SLURM_RUNNING):
        detail = "It was killed, for example because it ran out of memory or time."
    else:
        detail = f"It was killed, and the state of its SLURM job {status.slurm_job} is {activity.slurm_state(status)}."
    if status.slurm_job and activity.writers(name):
        detail += " The active run submits it again if its profile has retries left."
    command = shlex.join(["bash", str(layout.debug_script(name).absolute())])
    return JobState(name, "failed", detail, log=status.log or None, debug_command=command, warnings=status.warnings)


def stale_reason(reruns: Reruns, name: str) -> str:
    """Say why an existing result is not up to date."""
    decision = reruns.decide(name)
    if decision.action == "restore":
        source = "linked from the shared store" if decision.is_shared else "restored from an earlier run"
        restoring = f"the result for this configuration can be {source}"
        return restoring if decision.reason in ("", RESTORED) else f"{decision.reason}, and {restoring}"
    if decision.reason:
        return decision.reason
    inputs = dict.fromkeys(stage_name(other) for other in reruns.upstream(name) if not reruns.decide(other).result)
    return f"depends on {first_few(inputs, 2, ', ')}, which must run first" if inputs else "no job has recorded it"


def _unfinished_job(layout: Layout, name: str, activity: _Activity) -> JobState:
    """Return the state of a job that has to run but is not running: ``failed``, ``queued`` or ``pending``."""
    waiting = activity.waiting_job(name)
    if waiting and waiting.is_refused:
        return JobState(name, "failed", waiting.warning())
    if waiting:
        return JobState(name, "queued", waiting.describe(), warnings=[waiting.warning()] if waiting.remedy else [])

    status = activity.status(name)
    writers = activity.writers(name)
    if status and status.outcome in ("", "failed"):
        is_retried = any(record.invocation_id not in status.token for record in writers)
        if activity.slurm_state(status) in _SLURM_WAITING:
            return JobState(name, "queued", f"SLURM has requeued its job {status.slurm_job}")
        if not is_retried:
            return _failed_job(layout, name, status, activity)
    if writers:
        return JobState(name, "queued")
    if status and status.outcome == "stopped":
        return JobState(name, "pending", f"interrupted after {status.counter}" if status.total else "interrupted")
    return JobState(name, "pending")


def _job_state(reruns: Reruns, name: str, is_needed: bool, activity: _Activity) -> JobState:
    status = activity.status(name)
    if status and activity.is_running(status):
        return _running_job(name, status)
    if not is_needed and not any(name in record.overwrites for record in activity.writers(name)):
        is_deleted = reruns.decide(name).action == "lazy"
        detail = "deleted, and recomputed only if a job needs it" if is_deleted else ""
        return JobState(name, "done", detail, warnings=status.warnings if status else [])

    job = _unfinished_job(reruns.layout, name, activity)
    if job.state == "pending" and (reruns.layout.root / name).exists():
        return JobState(name, "stale", "; ".join(filter(None, [stale_reason(reruns, name), job.detail])))
    return job


def _import_state(layout: Layout, name: str, activity: _Activity) -> JobState:
    status = activity.status(name)
    if status and activity.is_running(status):
        return _running_job(name, status)
    if (layout.root / name).is_file():
        return JobState(name, "done", warnings=status.warnings if status else [])

    # Invocations list imported weights only as inputs, so that several of them can wait for the same import.
    users = [other.record for other in activity.invocations if other.is_alive and name in other.record.uses]
    job = _unfinished_job(layout, name, activity)
    is_tried = job.state == "failed" and status and all(record.invocation_id in status.token for record in users)
    return JobState(name, "queued") if users and not is_tried else job


def _download_state(plan: Plan, name: str, activity: _Activity) -> JobState:
    status = activity.status(name)
    if status and activity.is_running(status):
        return _running_job(name, status)
    job = _unfinished_job(plan.layout, name, activity)
    summary_file = plan.layout.root / name
    if job.state == "queued" or not summary_file.is_file():
        return job
    # An attempt that was cut short leaves the summary of the previous one.
    if status and status.outcome != "done" and status.started > summary_file.stat().st_mtime + 1:
        return job

    download = summary_file.parent.name
    failures = describe_failures(download, summary_file)
    if failures:
        return JobState(name, "failed", failures, log=job.log)
    changes = describe_changes(download, plan.configuration.downloads[download], summary_file)
    return JobState(name, "stale" if changes else "done", changes)


def _started_downloads(reruns: Reruns, names: Sequence[str]) -> list[str]:
    """List the downloads that have been started for the datasets among these artifacts."""
    layout = reruns.layout
    datasets = [Path(name).parent.name for name in names if name.startswith("manifests/")]
    files = [layout.download_summary(name) for dataset in datasets for name in reruns.plan.downloads_of(dataset)]
    downloads = map(reruns.jobs.name, files)
    return [name for name in downloads if (layout.root / name).is_file() or layout.job_status(name).is_file()]


def _all_jobs(reruns: Reruns, paths: Sequence[Path], activity: _Activity) -> Iterator[tuple[JobState, str]]:
    """Yield the state and the rule of every job behind the given files, in the order in which the jobs run."""
    layout = reruns.layout
    requested = list(map(reruns.jobs.name, paths))
    downloads = [name for name in requested if name.startswith(_DOWNLOADS)]
    imports = [name for name in requested if name.startswith(IMPORTED)]
    reruns.request([layout.root / name for name in requested if name not in downloads + imports])
    planned = reruns.planned_jobs()
    names = reruns.in_order(reruns.closure(reruns.requested))

    for name in dict.fromkeys(downloads + _started_downloads(reruns, names)):
        yield _download_state(reruns.plan, name, activity), "fetch_videos"

    needed_imports = set(imports).union(*map(reruns.imported_weights, planned))
    imports += [weights for name in names for weights in reruns.imported_weights(name)]
    for name in dict.fromkeys(imports):
        if name in needed_imports or (layout.root / name).is_file():
            yield _import_state(layout, name, activity), "import_weights"

    for name in names:
        yield _job_state(reruns, name, name in planned, activity), reruns.rule(name)


def workflow_status(reruns: Reruns, paths: Sequence[Path]) -> Status:
    """Determine the state of every job that the given result files depend on."""
    layout = reruns.layout
    activity = _Activity(reruns)

    jobs = defaultdict(list)
    rules = {}
    for job, rule in _all_jobs(reruns, paths, activity):
        jobs[stage_name(job.name)].append(job)
        rules[stage_name(job.name)] = rule

    stages = []
    for name, members in jobs.items():
        tally = Counter(job.state for job in members)
        counts = {state: tally[state] for state in _STATES if tally[state]}
        stages.append(StageState(name, rules[name], next(iter(counts)), counts, members))
    active = [invocation.describe() for invocation in activity.invocations]
    return Status(str(layout.root.absolute()), active, reruns.jobs.unscanned, stages)


def _stage_row(stage: StageState) -> list[str]:
    details = [stage.detail]
    if stage.state == "failed":
        details = ["see below"]
    if len(stage.jobs) > 1 and stage.state == "running":
        details = [job.detail for job in stage.jobs if job.state == "queued" and job.detail][:1]
    if len(stage.counts) > 1:
        details.insert(0, ", ".join(f"{count} {state}" for state, count in stage.counts.items() if state != "done"))
    num_done = f"{stage.counts.get('done', 0)}/{len(stage.jobs)}"
    return [stage.name, stage.state, num_done, "; ".join(filter(None, details))]


def _failure_paragraphs(stage: StageState) -> Iterator[str]:
    failed = [job for job in stage.jobs if job.state == "failed"]
    for job in failed[:_MAX_SHOWN]:
        log = f"\n  Log:   {job.log}" if job.log else ""
        debug = f"\n  Debug: {job.debug_command}" if job.debug_command else ""
        yield f"{job.name} failed. {job.detail}{log}{debug}"
    if len(failed) > _MAX_SHOWN:
        yield f"{counted(len(failed) - _MAX_SHOWN, 'more job')} of {stage.name} failed. --json lists all of them."


def status_text(status: Status) -> str:
    """Format a table of the stages, followed by the jobs' warnings, the failures and the active invocations."""
    paragraphs = [text_table(("stage", "state", "done", "details"), map(_stage_row, status.stages), left=(0, 1, 3))]
    for stage in status.stages:
        warnings = dict.fromkeys(message for job in stage.jobs for message in job.warnings)
        if warnings:
            paragraphs.append(first_few((f"warning: {stage.name}: {text}" for text in warnings), _MAX_SHOWN, "\n"))
    for stage in status.stages:
        paragraphs += _failure_paragraphs(stage)
    if status.unscanned:
        paragraphs.append(
            f"The videos of {', '.join(status.unscanned)} were not checked for changes, because listing them takes too "
            "long. A dry run of the target checks them."
        )
    paragraphs += status.active or [f"No run is active in {status.output}."]
    return "\n\n".join(paragraphs)


def stale_warning(plan: Plan, target: str) -> str:
    """Return a warning if any of a target's results does not match the configuration, the code or the data, or ""."""
    reruns = Reruns(plan, ignores_moves=True)
    try:
        names = reruns.pending(map(reruns.jobs.name, plan.report_inputs(target)))
        reasons = {stage_name(name): stale_reason(reruns, name) for name in reruns.in_order(names)}
        switches = "".join(f"{warning}\n" for warning in map(reruns.switch_warning, names) if warning)
    except UserError as error:
        return f"warning: It could not be checked whether these results are up to date. {error}"
    if not reasons:
        return ""
    lines = first_few((f"{name}: {reason}" for name, reason in reasons.items()), 8, "\n  ")
    return (
        f"warning: These results are stale. They describe an earlier configuration, code or dataset:\n  {lines}\n"
        f"{switches}To update them, run `{suggest('run', target)}`, with your --profile on a cluster.\n"
        f"`{suggest('status', target)}` shows all stages."
    )
