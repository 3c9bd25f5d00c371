"""Run a job of the workflow. This is ``python -m pipeline_lib job``, and the hidden command ``flowdistill job``.

``job STAGE --option VALUE …`` replicates one of the functions below, whose parameters are the options. The rules call
``job ROOT TOKEN JOB STAGE …``, which also records the result in the ledger: ``TOKEN`` names the file that Snakemake
expects, and ``JOB`` is the job as JSON. Without a stage, this form restores a stored result. Downloads and imports of
weights are not recorded, so their ``JOB`` has only a name and a log.

Jobs run in minimal environments, so a stage imports its own dependencies, and nothing here imports Typer or Rich.
"""

import argparse
import inspect
import json
import logging
import os
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

from pydantic import Json, PositiveInt, validate_call

from pipeline_lib.artifacts import ledger
from pipeline_lib.artifacts.job_status import announce_job, collected_warnings, read_job_status
from pipeline_lib.artifacts.layout import SCORES, Layout
from pipeline_lib.artifacts.progress import publish
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.config import job_specs as specs
from pipeline_lib.orchestration.record import run_and_record
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.exit_status import report_errors
from pipeline_lib.utils.gpu import GPU_WARNING

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True


def download(spec: Json[specs.DownloadSpec], output: Path, retry_failed: bool = False) -> int:
    """Download a dataset's videos and write a summary. The job fails if any item does.

    Returns:
        The exit status, which is ``EX_TEMPFAIL`` if a signal has interrupted the download, as for a training.
    """
    from pipeline_lib.download.stage import run_download
    from pipeline_lib.download.summary import describe_failures

    name = spec.name
    # The download also sets `stop` when it cannot go on, for example because the disk is full.
    stop = threading.Event()
    interrupted = threading.Event()

    def interrupt(*_: object) -> None:
        interrupted.set()
        stop.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, interrupt)
    try:
        summary = run_download(name, spec.download, output, retry_failed, stop)
    except UserError as error:
        if not interrupted.is_set():
            raise
        logger.info(str(error))
        return os.EX_TEMPFAIL

    counts = {key: summary[key] for key in ("items", "done", "failed", "causes")}
    logger.info(json.dumps(counts, indent=2, ensure_ascii=False))
    if summary["failed"]:
        raise UserError(describe_failures(name, output))
    return 0


def generate(spec: Json[specs.ManifestSpec], output: Path, threads: PositiveInt = 1) -> None:
    """Render a synthetic dataset's videos and annotations."""
    from pipeline_lib.synthetic import stage

    assert spec.dataset.synthetic is not None
    stage.generate(spec.name, spec.dataset.synthetic, output, threads)


def manifest(spec: Json[specs.ManifestSpec], output: Path, threads: PositiveInt = 1) -> None:
    """Build a dataset's manifest, summary and shard lists."""
    from pipeline_lib.manifest.build import build_manifest, build_subset

    is_subset = spec.dataset.subset_of is not None
    summary = build_subset(spec, output) if is_subset else build_manifest(spec, output, threads)
    counts = ", ".join(f"{count} {status}" for status, count in summary["status"].items())
    print(f"{spec.name}: {counts}; digest {summary['digest'][:12]}; {output}")


def extract_frames(
    spec: Json[specs.FramesSpec],
    videos: Path,
    output: Path,
    threads: PositiveInt = 1,
    max_failed_fraction: float = 1.0,
) -> None:
    """Decode the videos of one shard list and store their frames as JPEGs."""
    from pipeline_lib.video.extract_frames import extract_frames

    extract_frames(spec, videos, output, threads, max_failed_fraction)


def extract_motion(
    spec: Json[specs.MotionSpec],
    frames: Path,
    output: Path,
    videos: Path | None = None,
    threads: PositiveInt = 1,
    max_failed_fraction: float = 1.0,
    also: Json[tuple[specs.MotionSpec, ...]] = (),
) -> None:
    """Compute the motion of one frames shard. --also lists further motions to derive from the same flow."""
    from pipeline_lib.config.motions import METHODS
    from pipeline_lib.video.content import eval_only, read_shard_list

    if METHODS[spec.motion_kind.method].reads_files:
        from pipeline_lib.motion.precomputed import pack_motion

        assert videos is not None
        pack_motion(spec, frames, videos, output, threads, max_failed_fraction)
    else:
        from pipeline_lib.motion.extract import extract_motion

        skipped = None if videos is None else eval_only(read_shard_list(videos))
        extract_motion(spec, frames, output, threads, max_failed_fraction, list(also), skipped)


def motion_strength(motion: Path, output: Path) -> None:
    """Measure the per-frame motion strength of a motion shard, for MoDist's threshold."""
    from pipeline_lib.objectives.modist.strength_stage import measure_strength

    measure_strength(motion, output)


def propose(spec: Json[specs.ProposalsSpec], frames: Path, manifest: Path, output: Path) -> None:
    """Compute the box proposals of one frames shard."""
    from pipeline_lib.tasks.detection.proposals import propose

    propose(spec, frames, manifest, output)


def import_weights(
    source: str,
    root: Path,
    output: Path | None = None,
    file: Path | None = None,
    model: str | None = None,
    options: Json[dict[str, Any]] | None = None,
    modality: Literal["rgb", "flow"] | None = None,
    offline: bool = False,
) -> None:
    """Convert a pretrained checkpoint, which is downloaded unless --file gives it."""
    from pipeline_lib.models.pretrained.hub import fetched
    from pipeline_lib.models.pretrained.importer import import_checkpoint
    from pipeline_lib.models.pretrained.sources import find_source

    entry = find_source(source)
    layout = Layout(root)
    output = output or layout.imported(source)
    file = file or fetched(source, entry, layout, offline)
    if output.exists() and file.exists() and output.samefile(file):
        raise UserError(f"{output} is the checkpoint and would be overwritten. Choose a different --output.")
    config = import_checkpoint(source, file, output, model, options, modality)
    head = f"{config.num_classes} classes" if config.num_classes else "no classifier"
    print(f"{output}: {config.model.name}, {head}")


def train(
    spec: Json[specs.TrainingSpec],
    root: Path,
    output: Path,
    num_workers: int | None = None,
    overfit: PositiveInt | None = None,
    activation_checkpointing: Literal["auto", "always", "never"] | None = None,
    runtime_options: Json[dict[str, Any]] | None = None,
) -> int:
    """Train a model, or resume from its latest checkpoint."""
    from pipeline_lib.training.train import train

    # These options do not affect the weights, so they are passed separately to keep them out of the cache key.
    recipe = spec.recipe.model_copy(update=runtime_options)
    hardware = spec.hardware
    if activation_checkpointing is not None:
        hardware = hardware.model_copy(update={"activation_checkpointing": activation_checkpointing})
    if hardware.deterministic:
        # cuBLAS reads this at start-up. Without it the order of summation can vary.
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    spec = spec.model_copy(update={"hardware": hardware, "recipe": recipe})
    return train(spec, root, output, num_workers, overfit)


def describe(metrics: dict[str, Any]) -> str:
    """Summarize the content of a metrics.json in one line."""
    from pipeline_lib.report.results import load_presentation

    name = f"{metrics['experiment']} {metrics['split']}-{metrics['seed']} {metrics['protocol']}"
    return f"{name}: {load_presentation(metrics['task']).describe(metrics)}, manifest {metrics['manifest'][:12]}"


def evaluate(
    spec: Json[specs.EvaluationSpec], root: Path, output: Path | None = None, num_workers: int | None = None
) -> None:
    """Evaluate a replicate and write scores.h5 and metrics.json."""
    from pipeline_lib.evaluation.evaluate import evaluate

    output = output or Layout(root).evaluation(*spec.path_parts)
    print(describe(evaluate(spec, root, output, num_workers)))


def ensemble(spec: Json[specs.EnsembleSpec], root: Path, output: Path | None = None) -> None:
    """Average the scores of several replicates and write scores.h5 and metrics.json."""
    from pipeline_lib.evaluation.ensemble import evaluate_ensemble

    output = output or Layout(root).evaluation(spec.experiment, spec.split, spec.seed, spec.protocol_name)
    print(describe(evaluate_ensemble(spec, root, output)))


def retrieve(
    spec: Json[specs.EvaluationSpec], root: Path, output: Path | None = None, num_workers: int | None = None
) -> None:
    """Compute nearest-neighbor retrieval and k-NN accuracy from a replicate's features."""
    from pipeline_lib.evaluation.features import retrieve

    result = retrieve(spec, root, output or Layout(root).retrieval(*spec.path_parts), num_workers)
    labels = {"recall_at_1": "R@1", "recall_at_5": "R@5", "recall_at_10": "R@10", "knn_top1": "k-NN"}
    metrics = ", ".join(f"{label} {100 * result['metrics'][key]:.2f} %" for key, label in labels.items())
    print(
        f"{result['experiment']} {result['split']}-{result['seed']} {result['protocol']}: {metrics} "
        f"({result['num_queries']} queries, gallery of {result['num_gallery']}, manifest {result['manifest'][:12]})"
    )


def features(
    spec: Json[specs.FeaturesSpec], root: Path, output: Path | None = None, num_workers: int | None = None
) -> None:
    """Store a replicate's pooled features of every video, with their t-SNE embedding."""
    from pipeline_lib.evaluation.features import store_features

    output = output or Layout(root).features(*spec.path_parts)
    widths = store_features(spec, root, output, num_workers)
    print(f"{output}: {', '.join(f'{name} ({width})' for name, width in widths.items())}")


def report(spec: Json[specs.ReportSpec], root: Path, output: Path | None = None) -> None:
    """Write a self-contained HTML report."""
    from pipeline_lib.report.build import write_report
    from pipeline_lib.report.results_table import results_text

    output = output or Layout(root).report(spec.name)
    print(f"{results_text(write_report(spec, root, output))}\n\n{output}")


_FUNCTIONS: tuple[Callable[..., int | None], ...] = (
    download,
    generate,
    manifest,
    extract_frames,
    extract_motion,
    motion_strength,
    propose,
    import_weights,
    train,
    evaluate,
    ensemble,
    retrieve,
    features,
    report,
)
STAGES = {function.__name__.replace("_", "-"): function for function in _FUNCTIONS}


def stage_parser() -> argparse.ArgumentParser:
    """Build the parser of ``STAGE --option VALUE …`` from the stages' signatures. Pydantic converts the values."""
    parser = argparse.ArgumentParser(prog="flowdistill job", description="Run one stage, as the workflow's rules do.")
    subparsers = parser.add_subparsers(dest="stage", metavar="STAGE", required=True)
    for name, function in STAGES.items():
        subparser = subparsers.add_parser(name, help=function.__doc__, description=function.__doc__, allow_abbrev=False)
        for parameter in inspect.signature(function).parameters.values():
            subparser.add_argument(
                f"--{parameter.name.replace('_', '-')}",
                action="store_true" if parameter.annotation is bool else "store",
                required=parameter.default is parameter.empty,
                default=argparse.SUPPRESS,
            )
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
    options = vars(stage_parser().parse_args(words))
    return validate_call(STAGES[options.pop("stage")])(**options) or 0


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
