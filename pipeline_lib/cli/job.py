"""Run a job of the workflow. This is the hidden command ``flowdistill job``, which must not import Typer or Rich.

``job STAGE --option VALUE …`` runs one of ``cli.stages``. The rules call ``job ROOT TOKEN JOB STAGE …``, which also
records the result in the ledger: ``TOKEN`` names the file that Snakemake expects, and ``JOB`` is the job as JSON.
Without a stage, this form restores a stored result.
"""

import json
import os
import time
from pathlib import Path

from pipeline_lib.artifacts import store
from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.artifacts.layout import WEIGHTS, Layout
from pipeline_lib.artifacts.progress import publish
from pipeline_lib.artifacts.records import content_digest, require_record
from pipeline_lib.artifacts.sealing import digest
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.artifacts.store import (
    CONTENT,
    EVERYTHING,
    Input,
    Job,
    artifact_lock,
    describe,
    read_state,
    write_state,
)
from pipeline_lib.utils.errors import UserError


def run(words: list[str]) -> int:
    """Run the arguments that follow ``job`` and return the exit status."""
    if len(words) < 3 or words[1].startswith("-"):
        from pipeline_lib.cli.stages import run_stage

        return run_stage(words)
    root, token, job, *command = words
    try:
        layout, fields = Layout(Path(root)), json.loads(job)
    except ValueError:
        raise UserError("Expected `job STAGE --option VALUE …` or `job ROOT TOKEN JSON STAGE …`.") from None
    if fields.get("plugins"):
        from pipeline_lib.plugins import load_plugins

        load_plugins(fields["plugins"], installed=False)
    # Under torchrun every process runs the stage, and rank 0 records it.
    if os.environ.get("RANK", "0") != "0":
        return run(command)
    start, outcome = time.monotonic(), "failed"
    publish(job=fields["name"].removesuffix(f"/{WEIGHTS}"), log=os.path.realpath("/proc/self/fd/2"))
    try:
        if not command:
            _restore(layout, **fields)
            outcome = "restored"
            return 0
        before = read_sidecar(layout.root / fields["name"])
        status = _run(layout, fields, token, command)
        if status == 0:
            outcome = "unchanged" if before == read_sidecar(layout.root / fields["name"]) else "done"
        elif status == os.EX_TEMPFAIL:
            outcome = "stopped"
        return status
    finally:
        publish(outcome=outcome, seconds=time.monotonic() - start)


def _run(layout: Layout, fields: dict, token: str, words: list[str]) -> int:
    from pipeline_lib.__main__ import main

    job = Job(**fields | {"inputs": tuple(Input(*source) for source in fields["inputs"])})
    artifact, state = layout.root / job.name, read_state(layout, job.name)
    code = code_identity(job.stage, job.modules)
    description = describe(job, code, state, lambda name: read_state(layout, name).parts)
    # The current token exists, so Snakemake asks for it only under --forcerun or --forceall.
    is_forced = token == state.token
    if is_forced:
        with artifact_lock(artifact):
            if job.stage in store.UNVERSIONED:
                artifact.unlink(missing_ok=True)
            store.set_aside(artifact, store.FORCED)
    status = main(["job", *words])
    if status != 0:
        return status
    # Two runs with different configurations can share an output root.
    inputs = describe(job, code, state, lambda name: read_state(layout, name).parts)["inputs"]
    if changed := [name for name, value in inputs.items() if value != description["inputs"][name]]:
        # Its provenance names the inputs at the start, so the next run would otherwise reuse it.
        with artifact_lock(artifact):
            store.set_aside(artifact)
        raise UserError(f"{changed[0]} changed while {artifact} was computed. Run again when no other run uses it.")
    _record(layout, job, description, is_forced)
    return 0


def _record(layout: Layout, job: Job, description: dict, is_forced: bool) -> None:
    artifact, key = layout.root / job.name, digest(description)
    with artifact_lock(artifact):
        state, content = read_state(layout, job.name), content_digest(artifact)
        parts = {CONTENT: content, EVERYTHING: digest([key, content])}
        if job.stage == "manifest":
            from pipeline_lib.data.manifest.content import manifest_digests

            parts |= manifest_digests(artifact.parent)
        counts, previous = require_record(artifact).get("counts"), state.results.get(key)
        if job.is_intermediate and previous and previous["counts"] == counts and not is_forced:
            # A deleted shard can come back with the same videos and other rounding (another GPU or ffmpeg).
            parts = previous["parts"]
        if is_forced:
            store.release(artifact, is_replaced=True)
        # Other keys may have led to the result that this one has just replaced.
        version = store.current_digest(artifact)
        for other, result in list(state.results.items()):
            is_replaced = result["digest"] == version and result["parts"][CONTENT] != parts[CONTENT]
            if is_replaced or job.stage in store.UNVERSIONED:
                del state.results[other]
        files = [name for name in read_sidecar(artifact).get("files", ()) if (artifact.parent / name).exists()]
        state.results[key] = {"digest": version, "parts": parts, "files": files, "counts": counts}
        write_state(layout, job.name, state, description)


def _restore(layout: Layout, name: str, description: dict) -> None:
    artifact = layout.root / name
    with artifact_lock(artifact):
        state = read_state(layout, name)
        version = state.results[digest(description)]["digest"]
        store.release(artifact, is_replaced=False)
        store.activate(artifact, version)
        if store.current_digest(artifact) != version:
            raise UserError(f"The stored version of {artifact} is gone or corrupt. Run again to recompute it.")
        write_state(layout, name, state, description)
