"""Evaluate a trained network with one protocol."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import Json

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config import stage_modules
from pipeline_lib.config.base import non_default
from pipeline_lib.config.experiments import Ensemble
from pipeline_lib.config.job_specs import EvaluationSpec
from pipeline_lib.config.registry import eval_modalities
from pipeline_lib.config.root import Tracker
from pipeline_lib.planning.interface import JobContext, JobPlan

if TYPE_CHECKING:
    from pipeline_lib.planning.replicate import Replicate


def plan_inference(replicate: "Replicate", spec: EvaluationSpec, modules: list[str]) -> JobPlan:
    """Plan a job that runs a replicate's network on the clips of a protocol."""
    reads_motion = "flow" in eval_modalities(spec.task, spec.training.modality)
    lookups = {
        "dataset": replicate.dataset,
        "shard_owner": replicate.shard_owner,
        "frame_format": spec.training.frame_format,
        "motion": replicate.motion if reads_motion else None,
        "proposals": spec.protocol.proposals,
    }
    parameters = non_default(spec) | {"training": spec.training.identity}
    return JobPlan(parameters, {"spec": spec}, lookups, modules=modules)


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan | None:
    """Plan an evaluation, unless the experiment is an ensemble."""
    replicate = jobs.replicate(wildcards)
    if isinstance(replicate.entry, Ensemble):
        return None
    modules = stage_modules.evaluation_modules(replicate.trained.model.name, replicate.task)
    job_plan = plan_inference(replicate, replicate.evaluation(wildcards["protocol"]), modules)
    return replace(job_plan, options={**job_plan.options, "tracker": jobs.config.tracker})


def run(
    spec: Json[EvaluationSpec],
    root: Path,
    output: Path | None = None,
    num_workers: int | None = None,
    tracker: Tracker | None = None,
) -> dict[str, Any]:
    """Evaluate a replicate and write scores.h5 and metrics.json. The metrics are also added to its training's logs."""
    from pipeline_lib.evaluation.evaluate import evaluate
    from pipeline_lib.tracking.runs import log_evaluation

    layout = Layout(root)
    usual_output = layout.evaluation(*spec.path_parts)
    metrics = evaluate(spec, root, output or usual_output, num_workers)

    if output in (None, usual_output):
        training = spec.training
        log_evaluation(layout.weights(training.experiment, training.split, training.seed), metrics, tracker)
    return metrics


def describe(metrics: dict[str, Any]) -> str:
    """Summarize the content of a metrics.json in one line."""
    from pipeline_lib.report.results import load_presentation

    name = f"{metrics['experiment']} {metrics['split']}-{metrics['seed']} {metrics['protocol']}"
    return f"{name}: {load_presentation(metrics['task']).describe(metrics)}, manifest {metrics['manifest'][:12]}"
