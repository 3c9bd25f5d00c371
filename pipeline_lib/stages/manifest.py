"""Validate a dataset's videos, and assign them to shards."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import Json, PositiveInt

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.layout import SUMMARY
from pipeline_lib.artifacts.ledger import EVERYTHING, check_replaceable, read_state
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.manifest_summary import find_manifest
from pipeline_lib.config import stage_modules
from pipeline_lib.config.base import non_default
from pipeline_lib.config.data import DatasetConfig, check_data
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.planning.interface import JobContext, JobPlan


def _videos_fingerprint(jobs: JobContext, name: str, dataset: DatasetConfig) -> str | None:
    """Fingerprint a dataset's videos. They count as unchanged if the manifest is kept, or if listing them times out."""
    from pipeline_lib.datasets.matching import videos_fingerprint

    if not dataset.keep_manifest:
        roots = [*dataset.videos, *dataset.replacements]
        try:
            return videos_fingerprint(roots, dataset.format_entry.folders_of_frames, jobs.scan_timeout)
        except TimeoutError:
            jobs.unscanned.append(name)
    recorded = read_state(jobs.layout, jobs.name(jobs.layout.summary(name))).description
    fingerprint: str | None = recorded.get("parameters", {}).get("videos")
    return fingerprint


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan:
    """Plan a manifest. Videos that no job makes enter its key through a listing of their folders."""
    name = wildcards["dataset"]
    check_data(f"The manifest of {name}", [name], jobs.config.datasets)
    spec = jobs.plan.manifest(name)
    dataset = spec.dataset
    is_synthetic = name in jobs.plan.synthetic_names

    parameters = non_default(spec)
    if dataset.subset_of is None and not is_synthetic:
        parameters["videos"] = _videos_fingerprint(jobs, name, dataset)

    store = jobs.plan.shared_store
    return JobPlan(
        parameters,
        {"spec": spec, "kept": find_manifest(name, jobs.layout, store) if dataset.keep_manifest else None},
        lookups={"subset_of": dataset.subset_of},
        unused=[] if is_synthetic else ["synthetic"],
        parts={"parent": [EVERYTHING]},
        modules=stage_modules.manifest_modules(dataset),
        files={path: path for path in jobs.plan.annotation_files(name)},
    )


def _copy_manifest(source: Path, output: Path) -> None:
    with artifact_lock(output / SUMMARY):
        check_replaceable(output / SUMMARY)
        # The summary comes last, because it marks the manifest as complete.
        for path in sorted(source.rglob("[!.]*.*"), key=lambda path: path.name == SUMMARY):
            write_bytes(output / path.relative_to(source), path.read_bytes())


def run(spec: Json[ManifestSpec], output: Path, threads: PositiveInt = 1, kept: Path | None = None) -> None:
    """Build a dataset's manifest, summary and shard lists, or use those in the folder --kept."""
    if kept is not None:
        if kept != output:
            _copy_manifest(kept, output)
        return
    from pipeline_lib.manifest.build import build_manifest, build_subset

    is_subset = spec.dataset.subset_of is not None
    summary = build_subset(spec, output) if is_subset else build_manifest(spec, output, threads)
    counts = ", ".join(f"{count} {status}" for status, count in summary["status"].items())
    print(f"{spec.name}: {counts}; digest {summary['digest'][:12]}; {output}")
