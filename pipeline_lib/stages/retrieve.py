"""Evaluate a network's features by nearest-neighbor retrieval."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import Json

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config import stage_modules
from pipeline_lib.config.job_specs import EvaluationSpec
from pipeline_lib.planning.interface import JobContext, JobPlan
from pipeline_lib.stages.evaluate import plan_inference


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan:
    """Plan the retrieval of one replicate."""
    replicate = jobs.replicate(wildcards)
    modules = stage_modules.features_modules(replicate.trained.model.name, replicate.task)
    return plan_inference(replicate, replicate.evaluation(wildcards["protocol"]), modules)


def run(spec: Json[EvaluationSpec], root: Path, output: Path | None = None, num_workers: int | None = None) -> None:
    """Compute nearest-neighbor retrieval and k-NN accuracy from a replicate's features."""
    from pipeline_lib.evaluation.features import retrieve

    result = retrieve(spec, root, output or Layout(root).retrieval(*spec.path_parts), num_workers)
    labels = {"recall_at_1": "R@1", "recall_at_5": "R@5", "recall_at_10": "R@10", "knn_top1": "k-NN"}
    metrics = ", ".join(f"{label} {100 * result['metrics'][key]:.2f} %" for key, label in labels.items())
    print(
        f"{result['experiment']} {result['split']}-{result['seed']} {result['protocol']}: {metrics} "
        f"({result['num_queries']} queries, gallery of {result['num_gallery']}, manifest {result['manifest'][:12]})"
    )
