"""Find the finished work that a code edit would recompute, so that the user can decide whether it should.

Any edit to a module changes the keys of the jobs that import it, even if it only rewords a warning. That is harmless
for a report, but not for a training that took a week. ``artifacts.code_choices`` stores the user's decision.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Literal

from pipeline_lib.artifacts import ledger
from pipeline_lib.artifacts.checkpoint_files import read_header
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.code_choices import CodeChoice, code_changes, read_choices, record_choice
from pipeline_lib.artifacts.job_status import read_job_status
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.orchestration.changes import describe_changes
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.status import stage_name
from pipeline_lib.utils.errors import counted, first_few

MAX_UNCONFIRMED_HOURS = 1.0
"""A code edit may recompute this much finished work without asking."""

_MAX_LINES = 8


@dataclass(frozen=True)
class CodeEdits:
    """The results that would be up to date, or could be resumed, if the code had not been edited.

    Attributes:
        earlier_code: For each result whose own code has changed, the code identity under which it was recorded.
        hours: The job time that each of them has taken.
        dependent_hours: The job time of each result that depends on them, and is recomputed if its inputs change.
        changes: A description of each edit.
    """

    earlier_code: dict[str, dict[str, Any]] = field(default_factory=dict)
    hours: dict[str, float] = field(default_factory=dict)
    dependent_hours: dict[str, float] = field(default_factory=dict)
    changes: list[str] = field(default_factory=list)

    def __or__(self, other: "CodeEdits") -> "CodeEdits":
        changes = list(dict.fromkeys(self.changes + other.changes))
        dependent_hours = self.dependent_hours | other.dependent_hours
        return CodeEdits(self.earlier_code | other.earlier_code, self.hours | other.hours, dependent_hours, changes)

    @property
    def is_expensive(self) -> bool:
        """Whether the user has to confirm that these results are recomputed."""
        return sum(self.hours.values()) + sum(self.dependent_hours.values()) > MAX_UNCONFIRMED_HOURS

    def format_results(self) -> str:
        """List the results with their hours on indented lines, the most expensive first."""
        hours: dict[str, float] = defaultdict(float)
        for name, job_hours in self.hours.items():
            hours[stage_name(name)] += job_hours
        names = sorted(hours, key=lambda name: -hours[name])
        return "  " + first_few((f"{name}: {_format_hours(hours[name])}" for name in names), _MAX_LINES, "\n  ")

    def describe(self) -> str:
        """Name the edit and the work that it would recompute."""
        text = (
            f"A code edit ({first_few(self.changes, 3)}) would recompute {_format_hours(sum(self.hours.values()))} "
            f"of finished work:\n{self.format_results()}"
        )
        if self.dependent_hours:
            later = _format_hours(sum(self.dependent_hours.values()))
            text += f"\nAnother {later} of work depends on these results, and is repeated if they change."
        return text

    def record(self, reruns: Reruns, action: Literal["keep", "recompute"]) -> None:
        """Store the user's choice for all of these results in the output folder."""
        for name, earlier_code in self.earlier_code.items():
            record_choice(reruns.layout, name, CodeChoice(action, earlier_code, reruns.code(name)))


def _format_hours(hours: float) -> str:
    if hours >= 1:
        return f"{hours:,.1f} hours"
    return counted(round(60 * hours), "minute") if 60 * hours >= 1 else counted(round(3600 * hours), "second")


def find_code_edits(reruns: Reruns, include_confirmed: bool = False) -> CodeEdits:
    """Find the requested results that are out of date only because of a code edit.

    Args:
        reruns: The requested artifacts.
        include_confirmed: Whether to include the results that the user has already chosen to recompute.
    """
    pending = [name for name in reversed(reruns.selected()) if reruns.decide(name).action == "run"]
    earlier = {name: description for name in pending if (description := _earlier_description(reruns, name))}
    edited = {name: old["code"] for name, old in earlier.items() if old["code"] != reruns.code_in_key(name)}
    if not edited:
        return CodeEdits()
    unedited = reruns.with_code(edited)

    @cache
    def is_lost_anyway(name: str) -> bool:
        """Return whether a result would have to be recomputed without the edit too."""
        decision = unedited.decide(name)
        if decision.result is not None:
            return False
        if name not in earlier or reruns.is_forced(name):
            return True
        if decision.description is not None:
            return not _is_unfinished(reruns, name) or bool(describe_changes(earlier[name], decision.description))
        is_reconfigured = digest(earlier[name]["parameters"]) != digest(reruns.job(name).parameters)
        return is_reconfigured or any(map(is_replaced, reruns.upstream(name)))

    @cache
    def is_replaced(name: str) -> bool:
        """Return whether an input is bound to change. After a change to the data, a training may well be unaffected."""
        job = reruns.job(name)
        if unedited.decide(name).result is not None or job.stage in ledger.UNVERSIONED:
            return False
        is_reconfigured = name not in earlier or digest(earlier[name]["parameters"]) != digest(job.parameters)
        return is_reconfigured or any(map(is_replaced, reruns.upstream(name)))

    affected = {name: code for name, code in edited.items() if not is_lost_anyway(name)}
    if not include_confirmed:
        affected = {name: code for name, code in affected.items() if not _is_confirmed(reruns, name, code)}

    @cache
    def is_dependent(name: str) -> bool:
        return any(other in affected or is_dependent(other) for other in reruns.upstream(name))

    dependents = [name for name in earlier if name not in affected and is_dependent(name) and not is_lost_anyway(name)]
    changes = [change for name, earlier_code in affected.items() for change in _new_changes(reruns, name, earlier_code)]
    return CodeEdits(
        earlier_code=affected,
        hours={name: _seconds_spent(unedited, name) / 3600 for name in affected},
        dependent_hours={name: _seconds_spent(unedited, name) / 3600 for name in dependents},
        changes=list(dict.fromkeys(changes)),
    )


def _is_unfinished(reruns: Reruns, name: str) -> bool:
    """Return whether the latest work on an artifact is a checkpoint. A training sets its previous weights aside."""
    return reruns.latest_checkpoint(name) is not None and not (reruns.layout.root / name).exists()


def _earlier_description(reruns: Reruns, name: str) -> dict[str, Any]:
    """Return the parameters, code and inputs of the latest work on an artifact. They are empty if there is none."""
    checkpoint = reruns.latest_checkpoint(name)
    if checkpoint is None or not _is_unfinished(reruns, name):
        return reruns.decide(name).state.description
    return ledger.checkpoint_job(checkpoint)


def _is_confirmed(reruns: Reruns, name: str, earlier_code: dict[str, Any]) -> bool:
    edit = ("recompute", earlier_code, reruns.code(name))
    return any(
        (choice.action, choice.earlier_code, choice.code) == edit for choice in read_choices(reruns.layout, name)
    )


def _new_changes(reruns: Reruns, name: str, earlier_code: dict[str, Any]) -> list[str]:
    """Describe an edit, leaving out the earlier edits that the user has already accepted."""
    accepted_code = earlier_code
    for choice in read_choices(reruns.layout, name):
        if choice.action == "keep" and choice.earlier_code == earlier_code:
            accepted_code = choice.code
    return code_changes(accepted_code, reruns.code(name))


def _seconds_spent(unedited: Reruns, name: str) -> float:
    """Return the wall time that a result or checkpoint has taken. For a training, this covers all of its attempts."""
    checkpoint = unedited.latest_checkpoint(name)
    result = unedited.decide(name).result
    if checkpoint and not result and _is_unfinished(unedited, name):
        return float(read_header(checkpoint).get("seconds", 0))

    artifact = unedited.layout.root / name
    if result and ledger.is_stored(artifact, result["digest"]):
        artifact = ledger.version_folder(artifact, result["digest"]) / artifact.name
    sidecar = read_sidecar(artifact)
    if sidecar:
        return float(sidecar.get("figures", {}).get("training_seconds", sidecar["seconds"]))
    # A deleted shard has no sidecar.
    status = read_job_status(unedited.layout, name)
    return status.seconds if status else 0.0
