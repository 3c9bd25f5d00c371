"""Average the scores of an ensemble's members."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pydantic import Json

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config import stage_modules
from pipeline_lib.config.base import non_default
from pipeline_lib.config.experiments import Ensemble
from pipeline_lib.config.job_specs import EnsembleSpec
from pipeline_lib.planning.interface import JobContext, JobPlan
from pipeline_lib.stages import evaluate


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan | None:
    """Plan an evaluation, if the experiment is an ensemble."""
    replicate = jobs.replicate(wildcards)
    if not isinstance(replicate.entry, Ensemble):
        return None
    spec = replicate.ensemble(wildcards["protocol"])
    lookups = {"member": replicate.members, "dataset": replicate.dataset, "weights_from": spec.weights_from}
    return JobPlan(non_default(spec), {"spec": spec}, lookups, modules=stage_modules.ensemble_modules(replicate.task))


def run(spec: Json[EnsembleSpec], root: Path, output: Path | None = None) -> dict[str, Any]:
    """Average the scores of several replicates and write scores.h5 and metrics.json."""
    from pipeline_lib.evaluation.ensemble import evaluate_ensemble

    output = output or Layout(root).evaluation(spec.experiment, spec.split, spec.seed, spec.protocol_name)
    return evaluate_ensemble(spec, root, output)


describe = evaluate.describe
