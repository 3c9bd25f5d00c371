"""Apply Snakemake's options that list, report or delete files to the real results, instead of to their tokens."""

import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path

from pipeline_lib.artifacts import ledger
from pipeline_lib.artifacts.code_choices import code_changes
from pipeline_lib.artifacts.job_status import read_job_status
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.orchestration.changes import differences
from pipeline_lib.orchestration.code_edits import CodeEdits
from pipeline_lib.orchestration.distill_summary import describe_inputs
from pipeline_lib.orchestration.guard import Guard, describe_kept
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.invocations import active_invocations
from pipeline_lib.orchestration.status import JobState, stage_name, stale_reason, workflow_status
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.text import text_table

_MAX_ROWS = 20
_NEW_INPUTS = "its inputs may change"


def _planned_by_reason(reruns: Reruns) -> dict[tuple[str, str], list[str]]:
    """Group the results that would be made by their rule and the reason, in the order of the stages."""
    omitted = reruns.omitted()
    planned = {name: rule for name, rule in reruns.planned_jobs().items() if name not in omitted}
    groups = defaultdict(list)
    computed = [name for name, rule in planned.items() if rule != "restore"]
    for weights in dict.fromkeys(weights for name in computed for weights in reruns.imported_weights(name)):
        if not (reruns.layout.root / weights).exists():
            groups["import_weights", "not imported yet"].append(weights)
    for name in reruns.in_order(planned):
        groups[planned[name], _why(reruns, name)].append(name)
    return groups


def preview(reruns: Reruns) -> str:
    """Describe a dry run on one screen: the data, the presets, and a row for each rule that would run."""
    names = defaultdict(list)
    reasons = defaultdict(list)
    for name in reruns.downloads:
        names["download"].append(name)
        reasons["download"] = ["files may be missing"]
    for (rule, reason), results in _planned_by_reason(reruns).items():
        names[rule] += results
        reasons[rule].append(reason)

    rows = []
    for rule, results in names.items():
        subjects = dict.fromkeys(name.split("/")[1] for name in results)
        causes = [reason for reason in reasons[rule] if reason != _NEW_INPUTS] or [_NEW_INPUTS]
        # A reason can list several changes, which would not fit on the line.
        first_change, *other_changes = "; ".join(causes).split("; ")
        why = f"{first_change}, and more" if other_changes else first_change
        rows.append([rule, str(len(results)), first_few(subjects, 1, " "), why])
    table = text_table(("rule", "jobs", "for", "why"), rows, left=(0, 2, 3)) if rows else "Everything is up to date."
    return "\n\n".join(filter(None, [describe_inputs(reruns), table]))


def dry_run_table(reruns: Reruns) -> str:
    """Format a table of the jobs that would run and why, with one row for all jobs of a rule that share a reason."""
    rows = []
    for (rule, reason), names in _planned_by_reason(reruns).items():
        results = first_few(dict.fromkeys(map(stage_name, names)), 1, " ")
        rows.append([rule, str(len(names)), results, reason])
    if not rows:
        return ""
    table = text_table(("rule", "jobs", "results", "why"), rows[:_MAX_ROWS], left=(0, 2, 3))
    if len(rows) > _MAX_ROWS:
        table += f"\n… and {counted(len(rows) - _MAX_ROWS, 'more row')}. --summary lists every result."
    return table


def _why(reruns: Reruns, name: str) -> str:
    decision = reruns.decide(name)
    if decision.action == "restore" or decision.reason:
        return stale_reason(reruns, name)
    if decision.action == "lazy":
        return "deleted, and needed again"
    if not decision.state.description:
        return "not computed yet"
    return _NEW_INPUTS


def touch_summary(reruns: Reruns, kept: CodeEdits) -> str:
    """Say which results ``--touch`` has kept, and which jobs still have to run."""
    if kept.earlier_code:
        verb = "Would keep" if reruns.flags.is_dry_run else "Kept"
        text = f"{verb} these results despite the code edit ({first_few(kept.changes, 3)}):\n{kept.format_results()}"
    else:
        text = "No result is out of date because of a code edit, so there is nothing to keep."
    table = dry_run_table(reruns.with_code(kept.earlier_code))
    return f"{text}\n\n--touch accepts only code edits, so these jobs still have to run:\n{table}" if table else text


def other_files(layout: Layout, snakemake_output: str, scratch: Path) -> list[str]:
    """Select the header and the lines about the user's own rules from Snakemake's ``--summary`` or ``--list-changes``.

    Args:
        layout: The output root, whose tokens and results are left out.
        snakemake_output: What Snakemake has printed for the option.
        scratch: The folder with the outputs of helper rules, which are left out too.
    """
    lines = []
    for line in snakemake_output.splitlines():
        path = Path(line.partition("\t")[0])
        key = layout.key(path) or ""
        if not (Layout.owns(key) or key.startswith(".jobs/") or path.is_relative_to(scratch)):
            lines.append(line)
    return lines


def summary_rows(reruns: Reruns) -> Iterator[list[str]]:
    """Yield a row for each requested result, with the columns of ``--summary`` or ``--detailed-summary``."""
    layout = reruns.layout
    paths = [layout.root / name for name in (*reruns.downloads, *reruns.requested)]
    omitted = reruns.omitted()
    for stage in workflow_status(reruns, paths).stages:
        for job in stage.jobs:
            if job.name in omitted:
                continue
            path = layout.root / job.name
            status = read_job_status(layout, job.name)
            date = time.ctime(path.stat().st_mtime) if path.exists() else "-"
            row = [str(path), date, stage.rule, status.log if status and status.log else "-"]
            if reruns.flags.action == "detailed-summary":
                script = layout.debug_script(job.name)
                row += [",".join(_input_files(reruns, job.name)) or "-", f"bash {script}" if script.is_file() else "-"]
            yield [*row, _status_cell(job, path), "no update" if job.state == "done" else "update pending"]


def _status_cell(job: JobState, path: Path) -> str:
    """Describe a job's state in one line, with Snakemake's words where it has any."""
    state: str = job.state
    if job.state == "pending" or (job.state == "done" and not path.exists()):
        state = "missing"
    elif job.state == "done":
        state = "ok"
    return f"{state}: {' '.join(job.detail.split())}" if job.detail else state


def _input_files(reruns: Reruns, name: str) -> list[str]:
    """List the inputs of a job, with ``*`` for all shards. Downloads and imports of weights have none."""
    if name.startswith(("downloads/", "imported/")):
        return []
    job = reruns.job(name)
    return list(dict.fromkeys([*(str(reruns.layout.root / source.name) for source in job.inputs), *job.files.values()]))


def changed_results(reruns: Reruns) -> Iterator[Path]:
    """Yield the existing results whose ``code``, ``params`` or ``input`` has changed, as ``--list-changes`` does."""
    part = reruns.flags.listed_changes
    for name in reruns.in_order(reruns.selected()):
        decision = reruns.decide(name)
        path = reruns.layout.root / name
        old = decision.state.description
        if not old or not path.exists():
            continue

        # The content of an input is unknown until its job has run, but external files can always be compared.
        new = decision.description or reruns.settings(name)
        if part == "code":
            has_changed = bool(code_changes(old["code"], new["code"]))
        elif part == "params":
            has_changed = any(differences(old["parameters"], new["parameters"]))
        else:
            labels = {*new["inputs"], *(source.label for source in reruns.job(name).inputs)}
            has_changed = labels != old["inputs"].keys() or not new["inputs"].items() <= old["inputs"].items()
        if has_changed:
            yield path


def check_up_to_date(reruns: Reruns) -> None:
    """Raise ``UserError`` if ``--report`` would include a result that is stale or missing."""
    pending = reruns.in_order(reruns.pending(reruns.requested))
    if pending:
        raise UserError(
            f"--report needs finished results, but {stage_name(pending[0])} is not up to date. Run the same command "
            "without --report first."
        )


def delete_results(reruns: Reruns, log: Callable[[str], None]) -> None:
    """Delete the requested results and all that they depend on, or with ``--delete-temp-output`` only frames and flow.

    Checkpoints, superseded versions, and shards and manifests that might not be made again are kept, and so is anything
    in a folder that is linked from elsewhere.

    Raises:
        UserError: If an active run uses one of the results. Nothing is deleted then.
    """
    layout = reruns.layout
    names = []
    for name in reruns.in_order(reruns.selected()):
        is_selected = reruns.flags.action == "delete-all" or reruns.job(name).is_intermediate
        if is_selected and (layout.root / name).exists() and layout.contains((layout.root / name).parent):
            names.append(name)

    kept = Guard(reruns.plan, (layout.root / name for name in names)).kept()
    if kept:
        log(describe_kept(kept, "--config"))
    names = [name for name in names if layout.root / name not in kept]
    if not names:
        return
    if reruns.flags.is_dry_run:
        log("\n".join(f"Would delete {layout.root / name}" for name in names))
        return

    # The lock keeps a run from starting between the check and the removal.
    with artifact_lock(layout.active_invocations()):
        for invocation in active_invocations(layout):
            used = [name for name in names if name in invocation.record.uses]
            if used:
                raise UserError(f"An active run uses {layout.root / used[0]}.\n{invocation.describe()}")
        for name in names:
            log(f"Deleting {layout.root / name}")
            _delete_artifact(layout, layout.root / name)


def _delete_artifact(layout: Layout, artifact: Path) -> None:
    recorded_files = [artifact.parent / file for file in read_sidecar(artifact).get("files", ())]
    for path in (*ledger.files_of(artifact), *recorded_files):
        if not layout.contains(path.parent):
            continue
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
