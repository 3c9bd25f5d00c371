"""Decode one shard of videos to JPEG frames."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import Json, PositiveInt

from pipeline_lib.config.base import non_default
from pipeline_lib.config.job_specs import FramesSpec
from pipeline_lib.config.root import Config
from pipeline_lib.planning.interface import JobContext, JobPlan


def accepts_new_copies(config: Config, dataset: str) -> bool:
    """Return whether the user allows extracting videos that have changed since a dataset's kept manifest was built."""
    return config.allow_data_loss and config.datasets[dataset].keep_manifest


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan:
    """Plan a shard of frames, which depends only on the videos that the manifest assigns to it."""
    dataset = wildcards["dataset"]
    spec = jobs.plan.frames(dataset, wildcards["frame_format"])
    options = {
        "spec": spec,
        "max_failed_fraction": jobs.config.datasets[dataset].max_failed_fraction,
        "accept_new_copies": accepts_new_copies(jobs.config, dataset) or None,
    }
    return JobPlan(
        non_default(spec),
        options,
        parts={"videos": [f"videos of {wildcards['shard']}"]},
        modules=["pipeline_lib.video.extract_frames"],
    )


def run(
    spec: Json[FramesSpec],
    videos: Path,
    output: Path,
    threads: PositiveInt = 1,
    max_failed_fraction: float = 1.0,
    accept_new_copies: bool = False,
) -> None:
    """Decode the videos of one shard list and store their frames as JPEGs."""
    from pipeline_lib.video.extract_frames import extract_frames
    from pipeline_lib.video.integrity import probe_new_copies

    new_copies = probe_new_copies(videos, threads) if accept_new_copies else []
    extract_frames(spec, videos, output, threads, max_failed_fraction, new_copies)
