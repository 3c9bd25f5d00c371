"""Parallelism available to each stage, on the local machine or under a Snakemake profile."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import yaml

from pipeline_lib.config.root import Hardware
from pipeline_lib.orchestration.estimate import StageCost
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import CORES_PER_GPU, visible_gpus
from pipeline_lib.utils.gpu import cores as cores_here
from pipeline_lib.utils.safe_load import parse_yaml

_SHARE_CORES = frozenset(
    {"manifest", "extract_frames", "extract_motion", "extract_motion_later", "extract_motion_on_cpu"}
)
"""Rules whose jobs share the machine's cores, each using at most half (``cpu_threads`` in rules/common.smk)."""


@dataclass(frozen=True)
class Limits:
    """Resource limits for concurrent jobs.

    Attributes:
        jobs: Maximum number of concurrent jobs, or None if only the cores limit it.
        cores: Cores of the local machine, or None on a cluster.
        threads: Cores per job, for the rules that set it.
        gpus: GPUs per job, by rule.
        num_gpus: GPUs of the local machine. 0 if it has none, and on a cluster.
        about: Human-readable description of the limits.
    """

    jobs: int | None
    cores: int | None
    threads: Mapping[str, int]
    gpus: Mapping[str, int]
    num_gpus: int
    about: str

    @classmethod
    def of_machine(cls, cores: int | None, hardware: Hardware) -> Self:
        """Return the limits of the local machine. If it has no GPU, estimates assume one."""
        num_cores, num_gpus = cores or cores_here(), len(visible_gpus())
        training_rules = ("train_teacher", "train_baseline", "distill", "pretrain", "finetune")
        threads = dict.fromkeys(training_rules, hardware.num_threads)
        description = f"one machine of {num_cores} cores" + (f" and {num_gpus} GPUs" if num_gpus > 1 else "")
        gpus = dict.fromkeys(training_rules, hardware.gpus_per_training or num_gpus)
        return cls(None, num_cores, threads, gpus, num_gpus, description)

    @classmethod
    def of_profile(cls, folder: Path) -> Self:
        """Read the limits from a Snakemake profile. Raise ``UserError`` if it is unreadable."""
        path = folder / "config.yaml" if folder.is_dir() else folder
        try:
            content: dict[str, Any] = parse_yaml(path.read_text(encoding="utf-8")) or {}
            gpus = {rule: _gpus(resources) for rule, resources in (content.get("set-resources") or {}).items()}
            jobs = content.get("jobs")
            threads = {rule: int(value) for rule, value in (content.get("set-threads") or {}).items()}
        except (OSError, ValueError, TypeError, AttributeError, OverflowError, yaml.YAMLError) as error:
            raise UserError(f"--profile {folder}: {path} cannot be read as a profile ({error})") from error
        return cls(
            int(jobs) if isinstance(jobs, int) else None,
            None if isinstance(jobs, int) else cores_here(),
            threads,
            gpus,
            0 if isinstance(jobs, int) else len(visible_gpus()),
            f"{path} ({f'{jobs} jobs at a time' if jobs else 'no limit of jobs'})",
        )

    def days(self, stage: StageCost) -> float | None:
        """Estimate the wall-clock days of a stage, or return None if its hours are unknown."""
        if stage.cpu_hours is None or stage.gpu_hours is None:
            return None
        is_shared = self.cores is not None and stage.rule in _SHARE_CORES
        threads = self.threads.get(stage.rule, max(1, (self.cores or 1) // max(2, stage.jobs)) if is_shared else 1)
        parallel = stage.jobs
        if self.cores is not None:
            parallel = min(parallel, max(1, self.cores // threads))
        if self.jobs is not None:
            parallel = min(parallel, self.jobs)
        gpus = max(1, self.gpus.get(stage.rule, 1))
        gpu_jobs = parallel if self.jobs is not None else min(stage.jobs, max(1, self.num_gpus // gpus))
        cores = parallel * threads
        if stage.gpu_hours and self.cores is not None:
            cores = min(self.cores, CORES_PER_GPU * gpus * gpu_jobs)
        # In GPU jobs the cores load data concurrently, so the slower of the two sets the time.
        return max(stage.cpu_hours / cores, stage.gpu_hours / (gpus * gpu_jobs)) / 24


def _gpus(resources: Mapping[str, Any]) -> int:
    """Return the GPUs per job, from ``gpu`` or from ``gres: gpu[:TYPE][:N]`` times the number of nodes."""
    if "gpu" in resources:
        return int(resources["gpu"])
    resource, *rest = str(resources.get("gres", "")).split(":")
    # Only the last field is the count: the type can be numeric too, as in `gpu:4090:8`.
    per_node = int(rest[-1]) if rest and rest[-1].isdecimal() else 1
    return per_node * int(resources.get("nodes", 1)) if resource == "gpu" else 0
