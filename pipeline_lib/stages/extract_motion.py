"""Compute the optical flow, or another motion representation, of one shard."""

import importlib
from collections.abc import Mapping
from pathlib import Path

from pydantic import Json, PositiveInt

from pipeline_lib.config import stage_modules
from pipeline_lib.config.base import non_default
from pipeline_lib.config.job_specs import MotionSpec
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.root import Config
from pipeline_lib.planning.interface import JobContext, JobPlan


def rule_of(config: Config, name: str) -> str:
    """Return the rule for a motion. If several motions derive from one flow, the first motion's job computes all."""
    motion = config.motions[name]
    if not motion.uses_gpu:
        return "extract_motion_on_cpu"
    first = next(key for key, other in config.motions.items() if other.uses_gpu and other.flow == motion.flow)
    return "extract_motion" if name == first else "extract_motion_later"


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan:
    """Plan a shard of motion. Most methods read only the frames, and not the list of videos."""
    dataset = wildcards["dataset"]
    name = wildcards["motion"]
    motion = jobs.config.motions[name]
    spec = jobs.plan.motion(dataset, wildcards["frame_format"], name)
    parts = ["training videos" if motion.training_videos_only else "videos"]
    if METHODS[motion.method].reads_files:
        parts.append("flow images")
    weights = motion.parsed_parameters.weights_file
    return JobPlan(
        non_default(motion) | {"parameters": non_default(motion.parsed_parameters)},
        {"spec": spec, "max_failed_fraction": jobs.config.datasets[dataset].max_failed_fraction},
        unused=[] if motion.reads_lists else ["videos"],
        parts={"videos": [f"{part} of {wildcards['shard']}" for part in parts]},
        modules=stage_modules.motion_modules(motion),
        files={} if weights is None else {f"motions.{name}": str(weights)},
        rule=rule_of(jobs.config, name),
    )


def run(
    spec: Json[MotionSpec],
    frames: Path,
    output: Path,
    videos: Path | None = None,
    threads: PositiveInt = 1,
    max_failed_fraction: float = 1.0,
    also: Json[tuple[MotionSpec, ...]] = (),
) -> None:
    """Compute the motion of one frames shard. --also lists further motions to derive from the same flow."""
    from pipeline_lib.video.content import eval_only, read_shard_list

    method = METHODS[spec.motion_kind.method]
    if method.reads_files:
        assert videos is not None
        # An import statement would put this module into the key of every other method.
        importlib.import_module(method.module).pack_motion(spec, frames, videos, output, threads, max_failed_fraction)
    else:
        from pipeline_lib.motion.extract import extract_motion

        skipped = None if videos is None else eval_only(read_shard_list(videos))
        extract_motion(spec, frames, output, threads, max_failed_fraction, list(also), skipped)
