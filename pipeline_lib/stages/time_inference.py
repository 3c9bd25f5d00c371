"""Measure how long each network of a target takes from a video file to its scores."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import Json

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.stage import recorded
from pipeline_lib.config import stage_modules
from pipeline_lib.config.job_specs import TimingSpec
from pipeline_lib.planning.interface import JobContext, JobPlan


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan:
    """Plan one job for all networks, so that they are measured on the same machine and under the same load."""
    spec = jobs.plan.timing(wildcards["target"])
    runs = [evaluation.path_parts for evaluation in spec.evaluations]
    lookups = {
        "replicate": [f"{experiment}/{split}-{seed}" for experiment, split, seed, _ in runs],
        "evaluation": [f"{experiment}/{split}-{seed}/{protocol}" for experiment, split, seed, protocol in runs],
        "dataset": spec.evaluations[0].training.dataset,
    }
    return JobPlan({}, {"spec": spec}, lookups, modules=stage_modules.timing_modules(spec))


@recorded
def run(spec: Json[TimingSpec], root: Path, output: Path) -> None:
    """Time the networks on a few of their evaluated videos, and write the seconds per video as JSON."""
    from pipeline_lib.evaluation.timing import time_inference

    write_checked_json(output, time_inference(spec, root))
