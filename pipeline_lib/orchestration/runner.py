"""Run a job of the workflow. This is ``python -m pipeline_lib job``, and the hidden command ``flowdistill job``.

``job STAGE --option VALUE …`` calls the function ``run`` of a module in ``pipeline_lib.stages``. The rules call
``job ROOT TOKEN JOB STAGE …``, which also records the result in the ledger: ``TOKEN`` names the file that Snakemake
expects, and ``JOB`` is the job as JSON. Without a stage, this form restores a stored result. Downloads and imports of
weights are not recorded, so their ``JOB`` has only a name and a log.

Jobs run in minimal environments, so nothing here imports Typer or Rich.
"""

import argparse
import inspect
import json
import logging
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, get_origin

from pydantic import validate_call

from pipeline_lib.artifacts import ledger
from pipeline_lib.artifacts.job_status import announce_job, collected_warnings, publish, read_job_status
from pipeline_lib.artifacts.layout import SCORES, Layout
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.orchestration.record import run_and_record
from pipeline_lib.stages import load_stage, stage_names
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.exit_status import report_errors
from pipeline_lib.utils.gpu import GPU_WARNING

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True


def stage_parser(names: Iterable[str]) -> argparse.ArgumentParser:
    """Build the parser of ``STAGE --option VALUE …`` from the stages' signatures. Pydantic converts the values."""
    parser = argparse.ArgumentParser(prog="flowdistill job", description="Run one stage, as the workflow's rules do.")
    subparsers = parser.add_subparsers(dest="stage", metavar="STAGE", required=True)
    for name in names:
        run = load_stage(name).run
        command = name.replace("_", "-")
        subparser = subparsers.add_parser(command, help=run.__doc__, description=run.__doc__, allow_abbrev=False)
        for parameter in inspect.signature(run).parameters.values():
            settings: dict[str, Any] = {"required": parameter.default is parameter.empty, "default": argparse.SUPPRESS}
            if parameter.annotation is bool:
                settings |= {"nargs": "?", "const": True}
            elif get_origin(parameter.annotation) is list:
                settings["nargs"] = "*"
            subparser.add_argument(f"--{parameter.name.replace('_', '-')}", **settings)
    return parser


def _link_attempt_log(log: Path) -> Path | None:
    """Hard-link a job's log to ``{log}.1``, ``{log}.2``, …, because Snakemake deletes it before a retry."""
    attempt = 1
    while Path(f"{log}.{attempt}").exists():
        attempt += 1
    link = Path(f"{log}.{attempt}")
    try:
        link.hardlink_to(log)
    except OSError as error:
        logger.info(f"A retry would replace this log, because it cannot be linked ({error.strerror}).")
        return None
    return link


def run_job(words: list[str]) -> int:
    """Run the arguments that follow ``job`` and return the exit status."""
    if len(words) < 3 or words[1].startswith("-"):
        with collected_warnings(words[0] if words else ""):
            return _run_stage(words)

    root, token, job_json, *command = words
    fields = json.loads(job_json)
    # Under torchrun every process runs the stage, and rank 0 records it.
    if os.environ.get("RANK", "0") != "0":
        with collected_warnings(fields["name"]):
            _load_plugins(fields)
            return _run_stage(command)

    layout = Layout(Path(root))
    name = fields["name"]
    log = fields.pop("log", "")
    previous = read_job_status(layout, name)
    announce_job(layout, name, token, log, ["job", root, "run-debug", json.dumps(fields), *command])
    attempt_log = _link_attempt_log(Path(log)) if log else None

    start = time.monotonic()
    outcome = "failed"
    with collected_warnings(name) as warnings:
        if os.environ.get(GPU_WARNING):
            logger.warning(os.environ[GPU_WARNING])
        try:
            status, outcome = _make_artifact(layout, token, fields, command)
            if status == 0 and (outcome == "restored" or (layout.root / name).is_symlink()):
                _warn_about_rejected_videos(layout.root / name)
            return status
        except KeyboardInterrupt:
            outcome = "stopped"
            raise
        finally:
            if attempt_log is not None and outcome not in ("failed", "stopped"):
                attempt_log.unlink(missing_ok=True)
            # An unchanged result still has the problems that were found when it was made.
            kept = previous.warnings if previous and outcome == "unchanged" else []
            publish(outcome=outcome, seconds=time.monotonic() - start, warnings=warnings or kept)


def _warn_about_rejected_videos(artifact: Path) -> None:
    """Repeat the warning of the job that made a shard, which may have been a labmate's."""
    if artifact.suffix != ".h5" or artifact.name == SCORES:
        return
    from pipeline_lib.video.shards import Shard

    rejected = Shard(artifact).rejected
    if rejected:
        reasons = first_few((f"{id} ({reason})" for id, reason in rejected.items()), 3)
        logger.warning(f"This shard leaves out {counted(len(rejected), 'video')} that could not be used: {reasons}")


def _run_stage(words: list[str]) -> int:
    # A job's environment may lack the libraries that other stages import.
    requested = [name for name in stage_names() if [name.replace("_", "-")] == words[:1]]
    options = vars(stage_parser(requested or stage_names()).parse_args(words))
    stage = load_stage(options.pop("stage").replace("-", "_"))

    result = validate_call(stage.run)(**options)
    if hasattr(stage, "describe"):
        print(stage.describe(result))
    return result if isinstance(result, int) else 0


def _load_plugins(fields: dict[str, Any]) -> None:
    if fields.get("plugins"):
        from pipeline_lib.plugins import load_plugins

        load_plugins(fields["plugins"], installed=False)


def _unsuccessful_outcome(status: int) -> str:
    return "stopped" if status == os.EX_TEMPFAIL else "failed"


def _make_artifact(layout: Layout, token: str, fields: dict[str, Any], command: list[str]) -> tuple[int, str]:
    """Compute or restore an artifact and record it in the ledger. Return the exit status and the outcome."""
    shared_store = fields.pop("shared_store", None)
    store = Layout(Path(shared_store)) if shared_store else None
    if not command:
        if store is None:
            ledger.restore_result(layout, **fields)
        elif not ledger.link_shared(layout, store, **fields):
            raise UserError(f"{fields['name']} has just been removed from {store.root}. Run again to compute it.")
        return 0, "restored"

    if "stage" not in fields:
        status = report_errors(_run_stage, command)
        return status, _unsuccessful_outcome(status) if status else "done"

    _load_plugins(fields)
    job = ledger.Job(**fields | {"inputs": tuple(ledger.Input(*source) for source in fields["inputs"])})
    before = read_sidecar(layout.root / job.name)
    # An error has to be in the log before the job is published as failed.
    status = run_and_record(layout, job, token, lambda: report_errors(_run_stage, command), store)
    if status != 0:
        return status, _unsuccessful_outcome(status)
    return 0, "unchanged" if before == read_sidecar(layout.root / job.name) else "done"
