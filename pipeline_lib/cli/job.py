"""``job``: run a stage's command for the workflow and record its result in the ledger."""

import argparse
import json
import os
import time
from pathlib import Path

from pipeline_lib.artifacts import store
from pipeline_lib.artifacts.digest import digest
from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.artifacts.layout import WEIGHTS, Layout
from pipeline_lib.artifacts.ledger import CONTENT, EVERYTHING, Input, Job, describe, read_state, write_state
from pipeline_lib.artifacts.locking import artifact_lock
from pipeline_lib.artifacts.progress import publish
from pipeline_lib.artifacts.records import content_digest
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.utils.errors import UserError

HELP = "run one job of the workflow; the rules call this"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("root", type=Path, help="output root")
    parser.add_argument("token", help="name of the file that Snakemake expects")
    parser.add_argument("job", type=json.loads, help="the job as JSON")
    parser.add_argument("words", nargs=argparse.REMAINDER, help="the stage's command; none restores a stored result")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.__main__ import main

    if plugins := options.job.get("plugins"):
        from pipeline_lib.plugins import load_plugins

        load_plugins(plugins, installed=False)
    # Under torchrun every process runs the stage, and the first one records it.
    if os.environ.get("RANK", "0") != "0":
        return main(options.words)
    layout, fields = Layout(options.root), options.job
    start, outcome = time.monotonic(), "failed"
    publish(job=fields["name"].removesuffix(f"/{WEIGHTS}"), log=os.path.realpath("/proc/self/fd/2"))
    try:
        if not options.words:
            _restore(layout, **fields)
            outcome = "restored"
            return 0
        before = read_sidecar(layout.root / fields["name"])
        status = _run(layout, fields, options.token, options.words)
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
            store.set_aside(artifact)
    status = main(words)
    if status == 0:
        _record(layout, job, description, is_forced)
    return status


def _record(layout: Layout, job: Job, description: dict, is_forced: bool) -> None:
    artifact, key = layout.root / job.name, digest(description)
    with artifact_lock(artifact):
        state, content = read_state(layout, job.name), content_digest(artifact)
        parts = {CONTENT: content, EVERYTHING: digest([key, content])}
        if job.stage == "manifest":
            from pipeline_lib.data.manifest.shard_lists import manifest_digests

            parts |= manifest_digests(artifact.parent)
        if job.is_intermediate and key in state.results and not is_forced:
            # A deleted shard can come back with other rounding (another GPU or ffmpeg). That retrains nothing.
            parts = state.results[key]["parts"]
        # Other keys may have led to the result that this one has just replaced.
        version = store.current_digest(artifact)
        for other, result in list(state.results.items()):
            is_replaced = result["digest"] == version and result["parts"][CONTENT] != parts[CONTENT]
            if is_replaced or job.stage in store.UNVERSIONED:
                del state.results[other]
        files = [name for name in read_sidecar(artifact).get("files", ()) if (artifact.parent / name).exists()]
        state.results[key] = {"digest": version, "parts": parts, "files": files}
        write_state(layout, job.name, state, description)


def _restore(layout: Layout, name: str, description: dict) -> None:
    artifact = layout.root / name
    with artifact_lock(artifact):
        state = read_state(layout, name)
        version = state.results[digest(description)]["digest"]
        store.activate(artifact, version)
        if store.current_digest(artifact) != version:
            raise UserError(f"The stored version of {artifact} is gone or corrupt. Run again to recompute it.")
        write_state(layout, name, state, description)
