"""Track the invocations that are using an output root, so that other invocations and ``gc`` do not interfere.

Each invocation writes a record to ``Layout.active_invocations()``, with the artifacts that it uses and the settings
that it expects them to have. The record is not a lock. It is ignored unless the invocation's process or one of its jobs
is alive, so there is nothing to clean up after a crash.
"""

import json
import os
import shlex
import shutil
import socket
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import psutil

from pipeline_lib.artifacts.atomic import write_json
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import WEIGHTS, Layout
from pipeline_lib.artifacts.locks import LockHeldError, artifact_lock, lock_path
from pipeline_lib.config.experiments import IMPORTED
from pipeline_lib.orchestration.changes import describe_changes
from pipeline_lib.orchestration.reruns import Reruns, new_invocation_id
from pipeline_lib.orchestration.runtime.slurm import queued_jobs
from pipeline_lib.orchestration.runtime.slurm_commands import read_submissions
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.platforms import user_name

# Processes on other machines cannot be inspected, so each invocation rewrites its record regularly.
_HEARTBEAT_SECONDS = 15
_TIMEOUT_SECONDS = 120


@dataclass(frozen=True)
class InvocationRecord:
    """The artifacts that one command needs, and the process that runs it. The defaults describe this process.

    Attributes:
        invocation_id: A unique name, which is also part of the command line of each job.
        uses: Maps each artifact that is read or written to a key of ``settings``, or to "" if that is unknown.
        settings: The distinct results of ``Reruns.settings`` by digest. All shards of a stage share one entry.
        writes: The artifacts that the invocation computes or restores.
        overwrites: The artifacts that the invocation replaces even if they are up to date, as with ``--forcerun``.
    """

    invocation_id: str
    uses: dict[str, str]
    settings: dict[str, dict[str, Any]]
    writes: list[str]
    overwrites: list[str]
    user: str | None = field(default_factory=user_name)
    host: str = field(default_factory=socket.gethostname)
    pid: int = field(default_factory=os.getpid)
    started: float = field(default_factory=lambda: psutil.Process().create_time())
    folder: str = field(default_factory=os.getcwd)
    arguments: list[str] = field(default_factory=lambda: sys.argv[1:])
    has_ended: bool = False

    @property
    def was_started_here(self) -> bool:
        """Whether this user started the invocation in the working folder, so that its arguments are valid here too."""
        return self.user == user_name() and Path(self.folder) == Path.cwd()

    @classmethod
    def read(cls, path: Path) -> "InvocationRecord":
        """Read a record from a JSON file."""
        values = json.loads(path.read_bytes())
        invocation_id = values.pop("run_id")
        return cls(invocation_id, **values)

    def to_json(self) -> dict[str, Any]:
        """Return the contents of the record's file, which clones at other commits read as well."""
        values = asdict(self)
        values["run_id"] = values.pop("invocation_id")
        return values


@dataclass(frozen=True)
class ActiveInvocation:
    """An invocation whose main process is alive, or whose jobs have outlived that process.

    ``unchecked_jobs_file`` is the file that lists the invocation's SLURM jobs, if their state could not be
    queried.
    """

    record: InvocationRecord
    orphaned_slurm_jobs: list[str] = field(default_factory=list)
    orphaned_pids: list[str] = field(default_factory=list)
    unchecked_jobs_file: Path | None = None

    @property
    def is_alive(self) -> bool:
        """Whether the main process is still there to start jobs."""
        return not (self.orphaned_slurm_jobs or self.orphaned_pids or self.unchecked_jobs_file)

    @property
    def is_inspectable(self) -> bool:
        """Whether this process can see the processes of the invocation."""
        return _is_inspectable(self.record)

    def describe(self) -> str:
        """Return a message that says who started the invocation and how to stop it."""
        record = self.record
        started = time.strftime("%Y-%m-%d %H:%M", time.localtime(record.started))
        origin = (
            f"The run was started by {record.user} on {record.host} at {started}, in {record.folder}, with the "
            f"arguments: {shlex.join(record.arguments)}\n"
        )
        orphaned = "Its main process has ended, but its jobs have not. To stop them, run"
        if self.orphaned_slurm_jobs:
            return f"{origin}{orphaned} `scancel {' '.join(self.orphaned_slurm_jobs)}`."
        if self.orphaned_pids:
            return f"{origin}{orphaned} `kill {' '.join(self.orphaned_pids)}`."
        if self.unchecked_jobs_file:
            return (
                f"{origin}Its main process has died, and its SLURM jobs may still be running, but `squeue` failed. "
                f"If you are sure that they have ended, delete {self.unchecked_jobs_file}."
            )
        remedy = f"To stop it, press Ctrl-C in its terminal or run `kill -INT {record.pid}` on {record.host}."
        if not self.is_inspectable:
            remedy += f" If it has just crashed, try again in {_TIMEOUT_SECONDS // 60} minutes."
        return origin + remedy


def workflow_record(reruns: Reruns) -> InvocationRecord:
    """Describe the artifacts that the requested targets of a workflow need."""
    uses = {}
    settings = {}
    for name in reversed(reruns.closure(reruns.requested)):
        values = reruns.settings(name)
        uses[name] = digest(values)[:16]
        settings[uses[name]] = values
        uses |= dict.fromkeys(reruns.imported_weights(name), "")
    for name in reruns.downloads:
        parameters = reruns.plan.download(Path(name).parent.name).model_dump(mode="json")
        values = {"parameters": parameters, "code": {"version": 0, "edits": {}}, "inputs": {}}
        uses[name] = digest(values)[:16]
        settings[uses[name]] = values

    planned = list(reruns.planned_jobs())
    overwrites = list(filter(reruns.is_forced, planned))
    return InvocationRecord(reruns.invocation_id, uses, settings, planned + reruns.downloads, overwrites)


def submissions_file(layout: Layout, invocation_id: str) -> Path:
    """Return the file that lists the SLURM jobs of an invocation."""
    return layout.active_invocations() / f"{invocation_id}.slurm"


def _read_records(layout: Layout) -> Iterator[tuple[Path, InvocationRecord, float]]:
    """Yield the path, the record and the seconds since the last heartbeat of each invocation."""
    for path in sorted(layout.active_invocations().glob("*.json")):
        try:
            record = InvocationRecord.read(path)
            heartbeat_age = time.time() - path.stat().st_mtime
        except (FileNotFoundError, KeyError, ValueError, TypeError):
            continue
        yield path, record, heartbeat_age


def latest_workflow(layout: Layout) -> InvocationRecord | None:
    """Return the record of the latest start of Snakemake that had jobs to run, preferring one that is still alive."""
    # A command that runs a single stage records no settings.
    ranked = [(_is_alive(record, age), record) for _, record, age in _read_records(layout) if record.settings]
    return max(ranked, key=lambda entry: (entry[0], entry[1].started))[1] if ranked else None


def active_invocations(layout: Layout) -> list[ActiveInvocation]:
    """List the invocations that are using an output root, and forget the SLURM jobs of those that have ended."""
    invocations = []
    for _, record, heartbeat_age in _read_records(layout):
        if _is_alive(record, heartbeat_age):
            invocations.append(ActiveInvocation(_without_finished_jobs(layout, record)))
            continue

        jobs_file = submissions_file(layout, record.invocation_id)
        submissions = read_submissions(jobs_file)
        slurm_jobs = queued_jobs(submissions[0].job_name) if submissions else []
        if submissions and slurm_jobs == []:
            # Otherwise a later failure of `squeue` would bring the invocation back to life. If it was only
            # suspended, the `sbatch` wrapper writes the file again.
            with suppress(OSError):
                jobs_file.unlink()
        pids = _job_pids(record)
        # A busy SLURM controller often times out. Only an invocation that ended normally has canceled its jobs.
        if slurm_jobs is None and not record.has_ended:
            invocations.append(ActiveInvocation(record, unchecked_jobs_file=jobs_file))
        elif slurm_jobs or pids:
            invocations.append(ActiveInvocation(record, slurm_jobs or [], pids))
    return invocations


def check_conflicts(record: InvocationRecord, others: Iterable[ActiveInvocation]) -> None:
    """Raise ``UserError`` if a planned invocation would replace or duplicate the work of an active invocation."""
    for other in others:
        conflicts = list(dict.fromkeys(_conflicts(record, other)))
        if conflicts:
            raise UserError(
                "This run conflicts with an active run in the same output folder:\n  - "
                + first_few(conflicts, 3, "\n  - ")
                + f"\n{other.describe()}\nWait for that run or stop it, and then repeat this command. To run both at "
                "the same time, rename the experiment or dataset that you changed, or use a different `output`."
            )


@contextmanager
def registered(layout: Layout, record: InvocationRecord) -> Iterator[None]:
    """Mark an invocation as active for the duration of the context.

    Raises:
        UserError: If the invocation conflicts with one that is already active.
    """
    path = layout.active_invocations().absolute() / f"{record.invocation_id}.json"
    with artifact_lock(layout.active_invocations()):
        others = active_invocations(layout)
        check_conflicts(record, others)
        _remove_ended_invocations(layout, others)
        write_json(path, record.to_json())
    has_ended = threading.Event()

    def send_heartbeats() -> None:
        while not has_ended.wait(_HEARTBEAT_SECONDS):
            with suppress(OSError, UserError):
                write_json(path, record.to_json())

    heartbeat = threading.Thread(target=send_heartbeats, daemon=True)
    heartbeat.start()
    try:
        yield
    finally:
        has_ended.set()
        heartbeat.join()
        # The record stays, because canceled jobs may still be saving their checkpoints.
        with suppress(OSError, UserError):
            write_json(path, replace(record, has_ended=True).to_json())


@contextmanager
def registered_command(layout: Layout, reads: Iterable[Path], output: Path) -> Iterator[None]:
    """Mark a command that runs one stage outside the workflow, such as ``flowdistill train``, as active."""
    # Under torchrun, only rank 0 registers. Registration is also skipped if the output root is read-only.
    if os.environ.get("RANK", "0") != "0" or not os.access(layout.active_invocations().parent, os.W_OK):
        yield
        return
    writes = list(filter(None, [layout.key(output)]))
    uses = dict.fromkeys([*filter(None, map(layout.key, reads)), *writes], "")
    with registered(layout, InvocationRecord(new_invocation_id(), uses, {}, writes, writes)):
        yield


def artifacts_in_use(layout: Layout, artifacts: Iterable[Path]) -> dict[Path, str]:
    """Find the artifacts that are being written, or whose folder an invocation uses, and describe who uses each."""
    users: dict[Path, str] = {}
    for invocation in active_invocations(layout):
        users |= dict.fromkeys(((layout.root / name).parent for name in invocation.record.uses), invocation.describe())

    in_use = {}
    for artifact in artifacts:
        if artifact.parent in users:
            in_use[artifact] = users[artifact.parent]
        # A workflow that imports this one as a module has no record, but its running jobs hold their locks.
        elif lock_path(artifact).is_file():
            try:
                with artifact_lock(artifact, wait_seconds=0):
                    pass
            except LockHeldError as error:
                in_use[artifact] = f"It is being written by {error.holder}."
    return in_use


def _without_finished_jobs(layout: Layout, record: InvocationRecord) -> InvocationRecord:
    """Treat the results that a workflow has finished as read-only, so that other invocations may read them too."""
    pending = []
    for name in record.writes:
        # The token of a successful job exists until the invocation ends.
        tokens = layout.token(name, f"*-{record.invocation_id}*")
        if not any(tokens.parent.glob(tokens.name)):
            pending.append(name)
    return replace(record, writes=pending, overwrites=sorted(set(record.overwrites).intersection(pending)))


def _is_inspectable(record: InvocationRecord) -> bool:
    # Many login nodes hide the processes of other users.
    return (record.host, record.user) == (socket.gethostname(), user_name())


def _is_alive(record: InvocationRecord, heartbeat_age: float) -> bool:
    if record.has_ended:
        return False
    has_heartbeat = heartbeat_age < _TIMEOUT_SECONDS
    if not _is_inspectable(record):
        return has_heartbeat
    try:
        process = psutil.Process(record.pid)
        # Process IDs are reused. The start time identifies a process unless the clock has been set since.
        is_same = abs(process.create_time() - record.started) < 2 or (has_heartbeat and record.pid != os.getpid())
        return is_same and process.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


def _job_pids(record: InvocationRecord) -> list[str]:
    """Find the job processes of an invocation on this machine by the token on their command line."""
    tokens = (f"run-{record.invocation_id}", f"force-{record.invocation_id}")
    pids = []
    for process in psutil.process_iter(["cmdline"]):
        words = process.info["cmdline"] or ()
        if "job" in words and any(word.startswith(tokens) for word in words):
            pids.append(str(process.pid))
    return pids


def _conflicts(record: InvocationRecord, active: ActiveInvocation) -> Iterator[str]:
    """Yield a sentence for each artifact that two invocations cannot use at the same time."""
    other = active.record
    writes = set(record.writes)
    other_writes = set(other.writes)
    overwrites = {*record.overwrites, *other.overwrites}
    # An orphaned local job may finish its work. The same job of the new invocation waits for it and reuses the result.
    can_take_over = bool(active.orphaned_pids) and not active.orphaned_slurm_jobs

    for name in record.uses:
        if name not in other.uses or (name not in writes and name not in other_writes):
            continue
        label = name if name.startswith(("report/", IMPORTED)) else name.rpartition("/")[0]
        old = other.settings.get(other.uses[name])
        new = record.settings.get(record.uses[name])
        if old is None or new is None or name in overwrites:
            yield f"{label} would be replaced by one run while the other run uses it"
        elif changes := _changed_settings(old, new):
            yield f"{label} has different settings in the two runs ({changes})"
        elif name.endswith(WEIGHTS) and name in writes and name in other_writes and not can_take_over:
            yield f"{label} would be trained by both runs"


def _changed_settings(old: dict[str, Any], new: dict[str, Any]) -> str:
    # The digest of pretrained weights is unknown until one of the invocations has downloaded them.
    known = {label: value for label, value in new["inputs"].items() if value and old["inputs"].get(label)}
    # A JSON round trip turns tuples into lists, so that they compare equal to the values in the stored record.
    return describe_changes(old, json.loads(json.dumps(new | {"inputs": old["inputs"] | known})))


def _remove_ended_invocations(layout: Layout, active: Iterable[ActiveInvocation]) -> None:
    """Delete the records and snapshots of finished invocations. A snapshot can hold large data files of plug-ins."""
    active_ids = {invocation.record.invocation_id for invocation in active}
    for path in layout.active_invocations().glob("*.json"):
        with suppress(OSError, ValueError):
            # An invocation that has not reported its end may only be suspended on another machine.
            is_old = time.time() - path.stat().st_mtime > 30 * 24 * 3600
            if path.stem not in active_ids and (is_old or json.loads(path.read_bytes()).get("has_ended")):
                shutil.rmtree(layout.snapshots() / f"run-{path.stem}", ignore_errors=True)
                submissions_file(layout, path.stem).unlink(missing_ok=True)
                path.unlink()
