"""Record the result of a job in the ledger. This module runs inside the job, so it must have few dependencies."""

from collections.abc import Callable
from contextvars import copy_context
from typing import Any

from pipeline_lib.artifacts import ledger
from pipeline_lib.artifacts.code_choices import code_in_key
from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.orchestration.changes import resume_conflict
from pipeline_lib.utils.errors import UserError


def run_and_record(
    layout: Layout, job: ledger.Job, token: str, run: Callable[[], int], store: Layout | None = None
) -> int:
    """Run a job, and record its result in the ledger if it succeeds.

    Args:
        layout: The output root.
        job: The parameters, code and inputs of the artifact.
        token: Name of the file that Snakemake asked for. ``force-…`` recomputes a finished result.
        run: Writes the artifact and returns an exit status.
        store: An output root whose frames or flow are linked instead, if it has them.

    Returns:
        The exit status of ``run``.

    Raises:
        UserError: If an input changed while the job was running. The result is then set aside.
    """
    artifact = layout.root / job.name
    state = ledger.read_state(layout, job.name)
    code = code_in_key(layout, job.name, code_identity(job.stage, job.modules, job.parameters))

    def describe_job() -> dict[str, Any]:
        return ledger.describe(job, code, state, lambda name: ledger.read_state(layout, name).parts)

    description = describe_job()
    # The plan could not check this if the inputs had to be computed first.
    conflict = resume_conflict(layout, job, lambda _: description)
    if conflict:
        raise UserError(conflict)

    # Snakemake requests a token that already exists only if the job was forced, for example through the Python API.
    asks_to_force = token.startswith("force-") or token == state.token
    # The plan could not look for this shard if its inputs had to be computed first.
    can_share = job.is_intermediate and not asks_to_force
    if store is not None and can_share and ledger.link_shared(layout, store, job.name, description):
        return 0

    is_forced = asks_to_force and ledger.begin_forced(layout, job, description)
    version = None if is_forced else ledger.version_of_key(layout, job, description)
    context = copy_context()
    context.run(ledger.RUNNING.set, ledger.RunningJob(layout, job, description, version))
    status = context.run(run)
    if status != 0:
        return status

    for pattern in job.other_outputs:
        if not any(layout.root.glob(pattern)):
            raise UserError(f"The stage {job.stage} has not written {layout.root / pattern}, which its rule declares.")
    if ledger.current_digest(artifact) is None:
        raise UserError(
            f"The stage {job.stage} has not written {artifact} with its provenance. Decorate its function `run` with "
            "`recorded` (docs/snakemake.md)."
        )

    # Two invocations with different configurations can share an output root.
    changed = [name for name, value in describe_job()["inputs"].items() if value != description["inputs"][name]]
    if changed:
        # The result's provenance lists the original inputs, so the next invocation could wrongly reuse it if it stayed.
        with artifact_lock(artifact):
            ledger.set_aside(artifact)
        raise UserError(f"{changed[0]} changed while {artifact} was being computed. Retry when no other run uses it.")

    extra_parts = {}
    if job.stage == "manifest":
        from pipeline_lib.video.content import manifest_digests

        extra_parts = manifest_digests(artifact.parent)
    files = read_sidecar(artifact).get("files", ())
    ledger.record_result(layout, job, description, files, extra_parts, is_forced)
    return 0
