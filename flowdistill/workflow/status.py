"""Find out which stages of a target are done, stale, queued, running or failed, without starting Snakemake.

The ledger tells what is up to date, the records of the active invocations tell what is queued, and each job's status
file tells how far it is or how it ended.
"""

import shlex
import socket
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Literal

import psutil

from pipeline_lib.artifacts.job_status import JobStatus, read_job_status
from pipeline_lib.config.experiments import IMPORTED
from pipeline_lib.orchestration.invocations import ActiveInvocation, InvocationRecord, active_invocations
from pipeline_lib.orchestration.jobs import STAGE_RULES
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.utils.errors import UserError, counted, first_few, nearest
from pipeline_lib.utils.text import text_table

State = Literal["failed", "running", "queued", "stale", "pending", "done"]
"""``stale`` is an outdated result and ``pending`` a missing one, if no active invocation is going to make it."""

# A stage takes the first of these states that any of its jobs has.
_STATES: tuple[State, ...] = ("failed", "running", "queued", "stale", "pending", "done")
_SILENCE_SECONDS = 600
_MAX_SHOWN = 3
# Listing Kinetics can take minutes on a network file system.
_SCAN_SECONDS = 3.0


@dataclass
class JobState:
    """The state of the job that makes one artifact.

    Attributes:
        name: The artifact's path below the output root.
        detail: Why the result is stale, how far the job is, or how it ended.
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
        seconds_left: The time until the stage's running and queued jobs have finished, if it can be estimated.
    """

    name: str
    rule: str
    state: State
    counts: dict[State, int]
    seconds_left: float | None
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
    reruns = Reruns(plan)
    reruns.jobs.scan_timeout = _SCAN_SECONDS
    return reruns


def target_paths(reruns: Reruns, target: str) -> list[Path]:
    """Return the files that a target stands for. It is a name, one stage as in ``demo/flow``, or a result's path."""
    plan = reruns.plan
    name, _, stage = target.partition("/")
    if stage and name not in plan.report_names:
        if plan.layout.key(Path(target)) is None:
            raise UserError(f"{target} is neither a target nor a file in the output folder {plan.layout.root}.")
        return [Path(target)]
    if name == "evaluate":
        return plan.results(plan.selected)

    name = plan.selected if name == "report" else name
    if name not in plan.report_names:
        raise UserError(f"There is no target `{name}`. {nearest(name, plan.report_names)}")
    if not stage:
        return [plan.layout.report(name)]
    if stage not in STAGE_RULES:
        raise UserError(f"{target}: there is no such stage. Choose from {', '.join(STAGE_RULES)}.")
    return [plan.layout.root / other for other in reruns.of_rules([plan.layout.report(name)], STAGE_RULES[stage])]


def invocation_paths(reruns: Reruns, record: InvocationRecord) -> list[Path]:
    """Return the files that an invocation was asked for, which are those that none of its other jobs reads."""
    names = [name for name in record.uses if not name.startswith(IMPORTED)]
    try:
        inputs = {other for name in names for other in reruns.upstream(name)}
    except UserError as error:
        raise UserError(
            f"{error}\nThe latest run was started in {record.folder}, with the arguments: "
            f"{shlex.join(record.arguments)}\nPass the same configuration, or name a target."
        ) from error
    return [reruns.layout.root / name for name in names if name not in inputs]


def _stage_name(name: str) -> str:
    folder, _, file = name.rpartition("/")
    if file.endswith(".strength.parquet"):
        return f"{folder} (strength)"
    is_main_file = not name.startswith("report/") and not file.startswith(("retrieval", "features"))
    return folder if is_main_file else name


def _duration(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds)))


def _is_alive(status: JobStatus, invocations: Sequence[ActiveInvocation]) -> bool:
    """Return whether a job that has reported no outcome is still running."""
    if status.slurm_job or status.host != socket.gethostname():
        return any(invocation.record.invocation_id in status.token for invocation in invocations)
    try:
        process = psutil.Process(status.pid)
        # Process IDs are reused.
        return bool(process.create_time() < status.started + 2 and process.status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        # Many login nodes hide the processes of other users.
        return any(other.record.invocation_id in status.token and not other.is_inspectable for other in invocations)


def _progress(status: JobStatus) -> str:
    return f"{status.count:,}/{status.total:,} {status.unit}" if status.total else ""


def _running_job(name: str, status: JobStatus) -> JobState:
    silence = time.time() - status.updated
    details = [_progress(status) or "starting", f"on {status.host}"]
    if status.slurm_job:
        details.append(f"SLURM job {status.slurm_job}")
    if silence > _SILENCE_SECONDS:
        details.append(f"no progress reported for {_duration(silence)}")
    seconds_left = None if status.seconds_left is None else max(0.0, status.seconds_left - silence)
    return JobState(name, "running", ", ".join(details), seconds_left, status.log or None, warnings=status.warnings)


def _failed_job(reruns: Reruns, name: str, status: JobStatus) -> JobState:
    detail = "It was killed, for example because it ran out of memory or time."
    log = Path(status.log)
    if status.outcome:
        lines = log.read_text(encoding="utf-8", errors="replace").strip().splitlines() if log.is_file() else []
        errors = [line for line in lines if line.startswith("error: ")] or lines
        detail = errors[-1] if errors else ""
    command = shlex.join(["bash", str(reruns.layout.debug_script(name).absolute())])
    return JobState(name, "failed", detail, log=status.log or None, debug_command=command, warnings=status.warnings)


def _reason(reruns: Reruns, name: str) -> str:
    """Say why an existing result is not up to date."""
    decision = reruns.decide(name)
    if decision.action == "restore":
        source = "linked from the shared store" if decision.is_shared else "restored from an earlier run"
        return f"the result for this configuration can be {source}"
    if decision.reason:
        return decision.reason
    inputs = dict.fromkeys(_stage_name(other) for other in reruns.upstream(name) if not reruns.decide(other).result)
    return f"depends on {first_few(inputs, 2, ', ')}, which must run first" if inputs else "no job has recorded it"


def _job_state(
    reruns: Reruns, name: str, status: JobStatus | None, is_needed: bool, invocations: Sequence[ActiveInvocation]
) -> JobState:
    if status and not status.outcome and _is_alive(status, invocations):
        return _running_job(name, status)

    writers = [other.record for other in invocations if other.is_alive and name in other.record.writes]
    if not is_needed and not any(name in record.overwrites for record in writers):
        is_deleted = reruns.decide(name).action == "lazy"
        detail = "deleted, and recomputed only if a job needs it" if is_deleted else ""
        return JobState(name, "done", detail, warnings=status.warnings if status else [])

    is_retried = any(not status or record.invocation_id not in status.token for record in writers)
    if status and status.outcome in ("", "failed") and not is_retried:
        return _failed_job(reruns, name, status)
    if writers:
        return JobState(name, "queued")

    interruption = ""
    if status and status.outcome == "stopped":
        interruption = f"interrupted after {_progress(status)}" if status.total else "interrupted"
    if not (reruns.layout.root / name).exists():
        return JobState(name, "pending", interruption)
    return JobState(name, "stale", "; ".join(filter(None, [_reason(reruns, name), interruption])))


def _seconds_left(jobs: Sequence[JobState], durations: Sequence[float]) -> float | None:
    """Estimate a stage's time left, assuming that as many of its jobs keep running at once as do now."""
    running = [job.seconds_left for job in jobs if job.state == "running"]
    known = [seconds for seconds in running if seconds is not None]
    num_unknown = len(running) - len(known) + sum(job.state == "queued" for job in jobs)
    if not running or (num_unknown and not durations):
        return None
    total = sum(known) + (num_unknown * statistics.fmean(durations) if num_unknown else 0.0)
    return max([*known, total / len(running)])


def _in_order(reruns: Reruns, names: Sequence[str]) -> list[str]:
    """Sort artifacts by the length of their longest chain of inputs, and then by name."""
    depths: dict[str, int] = {}

    def depth(name: str) -> int:
        if name not in depths:
            depths[name] = 1 + max(map(depth, reruns.upstream(name)), default=0)
        return depths[name]

    return sorted(names, key=lambda name: (depth(name), name))


def workflow_status(reruns: Reruns, paths: Sequence[Path]) -> Status:
    """Determine the state of every job that the given result files depend on."""
    layout = reruns.layout
    reruns.request(paths)
    planned = reruns.planned_jobs()
    invocations = active_invocations(layout)

    jobs = defaultdict(list)
    durations = defaultdict(list)
    for name in _in_order(reruns, reruns.closure(reruns.requested)):
        status = read_job_status(layout, name)
        job = _job_state(reruns, name, status, name in planned, invocations)
        jobs[_stage_name(name)].append(job)
        if status and status.outcome == "done":
            durations[_stage_name(name)].append(status.seconds)
        elif status and job.seconds_left is not None:
            durations[_stage_name(name)].append(time.time() - status.started + job.seconds_left)

    stages = []
    for name, members in jobs.items():
        tally = Counter(job.state for job in members)
        counts = {state: tally[state] for state in _STATES if tally[state]}
        seconds_left = _seconds_left(members, durations[name])
        stages.append(StageState(name, reruns.rule(members[0].name), next(iter(counts)), counts, seconds_left, members))
    active = [invocation.describe() for invocation in invocations]
    return Status(str(layout.root.absolute()), active, reruns.jobs.unscanned, stages)


def _stage_row(stage: StageState) -> list[str]:
    details = [stage.detail]
    if stage.state == "failed":
        details = ["see below"]
    if len(stage.jobs) > 1 and stage.state == "running":
        details = []
    if len(stage.counts) > 1:
        details.insert(0, ", ".join(f"{count} {state}" for state, count in stage.counts.items() if state != "done"))
    if stage.seconds_left is not None:
        details.insert(0, f"about {_duration(stage.seconds_left)} left")
    num_done = f"{stage.counts.get('done', 0)}/{len(stage.jobs)}"
    return [stage.name, stage.state, num_done, "; ".join(filter(None, details))]


def _failure_paragraphs(stage: StageState) -> Iterator[str]:
    failed = [job for job in stage.jobs if job.state == "failed"]
    for job in failed[:_MAX_SHOWN]:
        log = f"\n  Log:   {job.log}" if job.log else ""
        yield f"{job.name} failed. {job.detail}{log}\n  Debug: {job.debug_command}"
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
    reruns = Reruns(plan)
    try:
        names = reruns.pending(map(reruns.jobs.name, plan.report_inputs(target)))
        reasons = {_stage_name(name): _reason(reruns, name) for name in _in_order(reruns, names)}
    except UserError as error:
        return f"warning: It could not be checked whether these results are up to date. {error}"
    if not reasons:
        return ""
    lines = first_few((f"{name}: {reason}" for name, reason in reasons.items()), 8, "\n  ")
    return (
        f"warning: These results are stale. They describe an earlier configuration, code or dataset:\n  {lines}\n"
        f"To update them, run the target {target} again. `flowdistill status {target}` shows all of its stages."
    )
