"""The stages that ``flowdistill job STAGE`` runs. Each function is a stage, and its parameters are the options.

Jobs run in minimal environments, so a stage imports its own dependencies, and nothing here imports Typer or Rich.
"""

import argparse
import inspect
import json
import logging
import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

from pydantic import Json, PositiveInt, validate_call

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config import job_specs as specs
from pipeline_lib.fit.config import FusionSpec
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)


def download(specification: Json[specs.DownloadSpec], output: Path, retry_failed: bool = False) -> None:
    """Download a dataset's videos and write a summary."""
    from pipeline_lib.data.download.stage import run_download
    from pipeline_lib.data.video.ffmpeg import ffmpeg_executable

    name, stop = specification.name, threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    summary = run_download(name, specification.download, output, ffmpeg_executable, retry_failed, stop)
    counts = {key: summary[key] for key in ("items", "done", "failed", "causes")}
    logger.info(json.dumps(counts, indent=2, ensure_ascii=False))
    retry = f"To retry them, run `flowdistill data download {name} --retry-failed` with the same --configfile."
    if summary["failed"] and not summary["done"]:
        cause = max(summary["causes"], key=summary["causes"].__getitem__)
        raise UserError(f"download {name}: all {summary['items']} items failed. Most common cause: {cause}. {retry}")
    if summary["failed"]:
        logger.warning(f"{output} lists the failed items. {retry}")


def generate(specification: Json[specs.ManifestSpec], output: Path, threads: PositiveInt = 1) -> None:
    """Render a synthetic dataset's videos and annotations."""
    from pipeline_lib.data.synthetic import stage

    if specification.dataset.synthetic is None:
        raise UserError(f"dataset {specification.name}: the section `synthetic` is missing. It may be empty.")
    stage.generate(specification.name, specification.dataset.synthetic, output, threads)


def manifest(specification: Json[specs.ManifestSpec], output: Path, threads: int = 1) -> None:
    """Build a dataset's manifest, summary and shard lists."""
    from pipeline_lib.data.manifest.build import build_manifest, build_subset

    is_subset = specification.dataset.subset_of is not None
    summary = build_subset(specification, output) if is_subset else build_manifest(specification, output, threads)
    counts = ", ".join(f"{count} {status}" for status, count in summary["status"].items())
    print(f"{specification.name}: {counts}; digest {summary['digest'][:12]}; {output}")


def extract_frames(
    specification: Json[specs.FramesSpec],
    videos: Path,
    output: Path,
    threads: int = 1,
    max_failed_fraction: float = 1.0,
) -> None:
    """Decode the videos of one shard list and store their frames as JPEGs."""
    from pipeline_lib.data.video.extract_frames import extract_frames

    extract_frames(specification, videos, output, threads, max_failed_fraction)


def extract_motion(
    specification: Json[specs.MotionSpec],
    frames: Path,
    output: Path,
    videos: Path | None = None,
    threads: int = 1,
    max_failed_fraction: float = 1.0,
    also: Json[tuple[specs.MotionSpec, ...]] = (),
) -> None:
    """Compute the motion of one frames shard. --also lists further motions to derive from the same flow."""
    from pipeline_lib.config.motions import METHODS
    from pipeline_lib.data.manifest.content import eval_only, read_shard_list

    if videos is None and specification.motion_kind.reads_lists:
        raise UserError(f"The motion `{specification.motion}` needs --videos, the shard list.")
    if METHODS[specification.motion_kind.method].reads_files:
        from pipeline_lib.motion.precomputed import pack_motion

        assert videos is not None
        pack_motion(specification, frames, videos, output, max(1, threads), max_failed_fraction)
    else:
        from pipeline_lib.motion.extract import extract_motion

        skipped = None if videos is None else eval_only(read_shard_list(videos))
        extract_motion(specification, frames, output, max(1, threads), max_failed_fraction, list(also), skipped)


def motion_strength(motion: Path, output: Path) -> None:
    """Measure the per-frame motion strength of a motion shard, for MoDist's threshold."""
    from pipeline_lib.objectives.modist.strength_stage import measure_strength

    measure_strength(motion, output)


def propose(specification: Json[specs.ProposalsSpec], frames: Path, manifest: Path, output: Path) -> None:
    """Compute the box proposals of one frames shard."""
    from pipeline_lib.tasks.detection.proposals import propose

    propose(specification, frames, manifest, output)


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

    entry, layout = find_source(source), Layout(root)
    output = output or layout.imported(source)
    file = file or fetched(source, entry, layout, output, offline)
    if output.exists() and file.exists() and output.samefile(file):
        raise UserError(f"{output} is the checkpoint and would be overwritten. Choose another --output.")
    summary, num_values = import_checkpoint(source, file, output, model, options or {}, modality)
    head = f"{summary['num_classes']} classes" if summary["num_classes"] else "no classifier"
    print(f"{output}: {summary['model']['name']}, {num_values:,} values in {summary['tensors']} tensors, {head}")


def train(
    specification: Json[specs.TrainingSpec],
    root: Path,
    output: Path,
    num_workers: int | None = None,
    overfit: PositiveInt | None = None,
    activation_checkpointing: Literal["auto", "always", "never"] | None = None,
    runtime_options: Json[dict[str, Any]] | None = None,
) -> int:
    """Train a model or resume its training. The last two options do not affect the weights, so no spec holds them."""
    from pipeline_lib.training.train import train

    hardware, recipe = specification.hardware, specification.recipe.model_copy(update=runtime_options)
    if activation_checkpointing is not None:
        hardware = hardware.model_copy(update={"activation_checkpointing": activation_checkpointing})
    if hardware.deterministic:
        # cuBLAS reads this at start-up. Without it the order of summation can vary.
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    specification = specification.model_copy(update={"hardware": hardware, "recipe": recipe})
    return train(specification, root, output, num_workers, overfit)


def describe(metrics: dict[str, Any]) -> str:
    """Summarize the content of a metrics.json in one line."""
    from pipeline_lib.tasks.results import load_presentation

    run = f"{metrics['experiment']} {metrics['split']}-{metrics['seed']} {metrics['protocol']}"
    return f"{run}: {load_presentation(metrics['task']).describe(metrics)}, manifest {metrics['manifest'][:12]}"


def evaluate(
    specification: Json[specs.EvaluationSpec], root: Path, output: Path | None = None, num_workers: int | None = None
) -> None:
    """Evaluate a run and write scores.h5 and metrics.json."""
    from pipeline_lib.evaluation.evaluate import evaluate

    output = output or Layout(root).evaluation(*specification.place)
    print(describe(evaluate(specification, root, output, num_workers)))


def ensemble(specification: Json[specs.EnsembleSpec], root: Path, output: Path | None = None) -> None:
    """Average the scores of several runs and write scores.h5 and metrics.json."""
    from pipeline_lib.evaluation.ensemble import evaluate_ensemble

    spec = specification
    output = output or Layout(root).evaluation(spec.experiment, spec.split, spec.seed, spec.protocol_name)
    print(describe(evaluate_ensemble(spec, root, output)))


def retrieve(
    specification: Json[specs.EvaluationSpec], root: Path, output: Path | None = None, num_workers: int | None = None
) -> None:
    """Compute nearest-neighbor retrieval and k-NN accuracy from a run's features."""
    from pipeline_lib.evaluation.features import retrieve

    result = retrieve(specification, root, output or Layout(root).retrieval(*specification.place), num_workers)
    labels = {"recall_at_1": "R@1", "recall_at_5": "R@5", "recall_at_10": "R@10", "knn_top1": "k-NN"}
    metrics = ", ".join(f"{label} {100 * result['metrics'][key]:.2f} %" for key, label in labels.items())
    print(
        f"{result['experiment']} {result['split']}-{result['seed']} {result['protocol']}: {metrics} "
        f"({result['num_queries']} queries, gallery of {result['num_gallery']}, manifest {result['manifest'][:12]})"
    )


def features(
    specification: Json[specs.FeaturesSpec], root: Path, output: Path | None = None, num_workers: int | None = None
) -> None:
    """Store a run's pooled features of every video, with their t-SNE embedding."""
    from pipeline_lib.evaluation.features import store_features

    output = output or Layout(root).features(*specification.place)
    widths = store_features(specification, root, output, num_workers)
    print(f"{output}: {', '.join(f'{name} ({width})' for name, width in widths.items())}")


def embed(
    backbone: str,
    frames: Path,
    output: Path,
    device: str = "auto",
    threads: PositiveInt = 1,
    window: float | None = None,
) -> None:
    """Compute a pretrained backbone's frozen features of one frames shard."""
    from pipeline_lib.fit.model import embed

    embed(backbone, frames, output, device, threads, window)


def fuse(specification: Json[FusionSpec], root: Path) -> None:
    """Evaluate a fusion of appearance and motion, and write its final model and its report."""
    from pipeline_lib.fit.fuse import Branches, fuse
    from pipeline_lib.tasks.timeline.fuse import TimelineBranches

    fuse(specification, root, TimelineBranches if specification.window else Branches)


def report(specification: Json[specs.ReportSpec], root: Path, output: Path | None = None) -> None:
    """Write a self-contained HTML report."""
    from pipeline_lib.report.build import write_report
    from pipeline_lib.report.results_table import results_text

    output = output or Layout(root).report(specification.name)
    print(f"{results_text(write_report(specification, root, output))}\n\n{output}")


_FUNCTIONS: tuple[Callable[..., int | None], ...] = (
    *(download, generate, manifest, extract_frames, extract_motion, motion_strength, propose),
    *(import_weights, train, evaluate, ensemble, retrieve, features, embed, fuse, report),
)
STAGES = {function.__name__.replace("_", "-"): function for function in _FUNCTIONS}


def stage_parser() -> argparse.ArgumentParser:
    """Build the parser of ``STAGE --option VALUE …`` from the stages' signatures. Values stay strings."""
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


def run_stage(words: list[str]) -> int:
    """Run ``STAGE --option VALUE …`` and return its exit status. Pydantic converts the values."""
    options = vars(stage_parser().parse_args(words))
    return validate_call(STAGES[options.pop("stage")])(**options) or 0
