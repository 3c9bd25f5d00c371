"""Train one replicate of an experiment."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from pydantic import Json, PositiveInt

from pipeline_lib.artifacts.ledger import LINEAGE
from pipeline_lib.config import stage_modules
from pipeline_lib.config.experiments import IMPORTED
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.models import backbone_files
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.root import Tracker
from pipeline_lib.planning.interface import JobContext, JobPlan


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan:
    """Plan a training, which depends only on the videos that it reads, and on how their shards are computed."""
    replicate = jobs.replicate(wildcards)
    spec = replicate.training
    subsets = [*spec.subsets, "validation"] if spec.recipe.val_every else spec.subsets
    lookups = {
        "dataset": replicate.dataset,
        "shard_owner": replicate.shard_owner,
        "frame_format": spec.frame_format,
        "motion": replicate.motion if replicate.reads_motion else None,
        "proposals": spec.objective.learned_boxes.proposals,
        "teacher": replicate.teacher,
        "init_from": [source for source in (replicate.init_from, replicate.flow_init_from) if source is not None],
        "pretrained": [name.removeprefix(IMPORTED) for name in replicate.imported_weights],
    }
    options = {
        "spec": spec,
        "activation_checkpointing": spec.hardware.activation_checkpointing,
        "runtime_options": spec.recipe.runtime_options,
        "tracker": jobs.config.tracker,
        "checkpoint": replicate.resume_checkpoint,
    }
    parts = {name: [LINEAGE] for name in ("frames", "motion", "strength", "proposals")}
    parts["manifest"] = [f"{subset} videos of split {spec.split}" for subset in subsets]
    motion = jobs.config.motions.get(replicate.motion or "")
    if replicate.reads_motion and motion is not None and METHODS[motion.method].reads_files:
        parts["manifest"] += [f"flow images of {part}" for part in parts["manifest"]]
    return JobPlan(
        spec.identity,
        options,
        lookups,
        unused=[] if spec.objective.needs_strength else ["strength"],
        parts=parts,
        modules=stage_modules.training_modules(spec),
        files={label: str(path) for label, path in backbone_files(spec.model).items()},
        rule=replicate.rule,
    )


def run(
    spec: Json[TrainingSpec],
    root: Path,
    output: Path,
    num_workers: int | None = None,
    overfit: PositiveInt | None = None,
    activation_checkpointing: Literal["auto", "always", "never"] | None = None,
    runtime_options: Json[dict[str, Any]] | None = None,
    tracker: Tracker | None = None,
    checkpoint: Path | None = None,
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
    return train(spec, root, output, num_workers, overfit, tracker, checkpoint)
