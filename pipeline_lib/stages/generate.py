"""Render a synthetic dataset."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import Json, PositiveInt

from pipeline_lib.config.base import non_default
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.planning.interface import JobContext, JobPlan


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan | None:
    """Plan the rendering of a dataset, if it is synthetic."""
    if wildcards["dataset"] not in jobs.plan.synthetic_names:
        return None
    spec = jobs.plan.generate(wildcards["dataset"])
    return JobPlan(non_default(spec), {"spec": spec}, modules=["pipeline_lib.synthetic.stage"])


def run(spec: Json[ManifestSpec], output: Path, threads: PositiveInt = 1) -> None:
    """Render a synthetic dataset's videos and annotations."""
    from pipeline_lib.synthetic import stage

    assert spec.dataset.synthetic is not None
    stage.generate(spec.name, spec.dataset.synthetic, output, threads)
