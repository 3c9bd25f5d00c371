"""Decode one shard of videos to JPEG frames."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import Json, PositiveInt

from pipeline_lib.config.base import non_default
from pipeline_lib.config.job_specs import FramesSpec
from pipeline_lib.planning.interface import JobContext, JobPlan


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan:
    """Plan a shard of frames, which depends only on the videos that the manifest assigns to it."""
    dataset = wildcards["dataset"]
    spec = jobs.plan.frames(dataset, wildcards["frame_format"])
    return JobPlan(
        non_default(spec),
        {"spec": spec, "max_failed_fraction": jobs.config.datasets[dataset].max_failed_fraction},
        parts={"videos": [f"videos of {wildcards['shard']}"]},
        modules=["pipeline_lib.video.extract_frames"],
    )


def run(
    spec: Json[FramesSpec],
    videos: Path,
    output: Path,
    threads: PositiveInt = 1,
    max_failed_fraction: float = 1.0,
) -> None:
    """Decode the videos of one shard list and store their frames as JPEGs."""
    from pipeline_lib.video.extract_frames import extract_frames

    extract_frames(spec, videos, output, threads, max_failed_fraction)
