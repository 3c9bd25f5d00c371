"""Store a network's pooled features of every video."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import Json

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config import stage_modules
from pipeline_lib.config.job_specs import FeaturesSpec
from pipeline_lib.planning.interface import JobContext, JobPlan
from pipeline_lib.stages.evaluate import plan_inference


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan:
    """Plan the features of the layers that the experiment lists."""
    replicate = jobs.replicate(wildcards)
    modules = stage_modules.features_modules(replicate.trained.model.name, replicate.task)
    return plan_inference(replicate, replicate.stored_features(wildcards["protocol"]), modules)


def run(spec: Json[FeaturesSpec], root: Path, output: Path | None = None, num_workers: int | None = None) -> None:
    """Store a replicate's pooled features of every video, with their t-SNE embedding."""
    from pipeline_lib.evaluation.features import store_features

    output = output or Layout(root).features(*spec.path_parts)
    widths = store_features(spec, root, output, num_workers)
    print(f"{output}: {', '.join(f'{name} ({width})' for name, width in widths.items())}")
