"""Check, group and split the videos of a fit, and store the result for its later steps.

The checks and the table are those of the workflow's manifest, so ``flowdistill data check`` reads both. This manifest
also holds the events of recordings, and has no shards.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path

import pyarrow as pa
from pydantic import TypeAdapter

from flowdistill.fitting.labels.reading import DATASET_NAME, Labels
from flowdistill.fitting.labels.recording import Recording
from flowdistill.runs.layout import RECORDINGS, VIDEO_LIST
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import MANIFEST, SUMMARY
from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.datasets.matching import filter_identity, video_id
from pipeline_lib.datasets.schema import ACCEPTED, TEST, Finding, ListedVideo, manifest_schema
from pipeline_lib.manifest import steps
from pipeline_lib.manifest.findings import SplitOrigin, footage_findings, manifest_findings, sample_unit, with_unit
from pipeline_lib.manifest.label_mismatches import check_labels
from pipeline_lib.manifest.summarize import check_fraction, count_by_subset, rows_by_reason
from pipeline_lib.video.content import write_shard_list
from pipeline_lib.video.probe import Probe

_RECORDINGS_JSON = TypeAdapter(dict[str, Recording])


def _assign_folds(
    labels: Labels, videos: list[ListedVideo], probes: Mapping[str, Probe], num_folds: int, folder: Path
) -> tuple[list[ListedVideo], SplitOrigin, list[Finding]]:
    """Group the videos, and give each a subset in all of the K + 2 splits that ``FitSpec`` describes."""
    dataset = labels.dataset
    given = {video.id: video.subsets[0] for video in videos}
    # If there is a test set, the validation videos are not needed for the evaluation.
    pooled_subsets = ("train", "validation") if TEST in given.values() else ("train",)
    pool = {id for id, subset in given.items() if subset in pooled_subsets}

    folds = dataset.model_copy(update={"num_splits": num_folds})
    videos, origin, findings = steps.group_and_split(labels.listing, videos, pool, probes, folds, folder)
    # Each fit draws its folds in a new folder.
    origin = origin._replace(is_recorded=False)

    unusable = steps.rejection_reasons(videos, probes, dataset)
    usable = [video for video in videos if video.id not in unusable]
    if pool and any(given[video.id] == "validation" for video in usable):
        origin = origin._replace(summary=f"The split is as listed. {origin.summary}")
    if labels.recordings and len({video.source for video in usable if video.id in pool}) == 1:
        origin = origin._replace(
            doubt="A single group is split by time, which says nothing about other subjects or days."
        )

    def all_subsets(video: ListedVideo) -> tuple[str, ...]:
        subset = given[video.id]
        if subset not in ("train", "validation", TEST):
            return (subset,) * (num_folds + 2)
        in_folds = video.subsets if video.id in pool else ("",) * num_folds
        return *in_folds, subset, "validation" if subset == TEST else "train"

    return [video._replace(subsets=all_subsets(video)) for video in videos], origin, findings


def build_manifest(labels: Labels, num_folds: int, folder: Path, probe_cache: Path, num_workers: int) -> None:
    """Write the table of a fit's videos, the list of the usable ones, and a summary with the data checks.

    Args:
        labels: The labeled videos.
        num_folds: The number of cross-validation folds.
        folder: A new folder for the files.
        probe_cache: The file that caches the probes between fits.
        num_workers: The number of processes that probe videos.

    Raises:
        UserError: If the labels contradict the folders of their videos, or too many videos are unusable.
    """
    folder.mkdir(parents=True, exist_ok=True)
    num_splits = num_folds + 2
    dataset = labels.dataset.model_copy(update={"num_splits": num_splits})
    is_table_of_clips = dataset.format == "table" and not labels.recordings
    label_findings = check_labels(DATASET_NAME, labels.videos, labels.listing.classes) if is_table_of_clips else []

    probed, _ = steps.probe_all(labels.videos, labels.index, dataset, probe_cache, num_workers)
    probes = dict.fromkeys((video.path for video in labels.videos), Probe()) | probed
    videos = steps.resolve_segments(labels.videos, probes)
    videos, origin, split_findings = _assign_folds(labels, videos, probes, num_folds, folder)
    if dataset.max_seconds is not None:
        videos = [steps.trim_to_middle(video, probes[video.path], dataset.max_seconds) for video in videos]

    reasons = steps.rejection_reasons(videos, probes, dataset)
    accepted = [video for video in videos if video.id not in reasons]
    columns = steps.manifest_columns(videos, probes, reasons, dataset)
    unit = sample_unit(labels.listing.videos, dataset)
    check_fraction(DATASET_NAME, dataset, columns, unit, labels.index.about())
    findings = [
        *manifest_findings(columns, num_splits, True, origin, unit, labels.listing.skipped, num_folds),
        *split_findings,
        *label_findings,
        *steps.filter_findings(dataset.filter, columns),
        *footage_findings({video.id: probed[video.path] for video in accepted if video.path in probed}),
    ]

    write_table(folder / MANIFEST, pa.table(columns, schema=manifest_schema(num_splits)))
    entries = [steps.shard_entry(video, probes[video.path], dataset) for video in accepted]
    write_shard_list(folder / VIDEO_LIST, DATASET_NAME, "all", entries)
    if labels.recordings:
        recordings = {video_id(recording.name): recording for recording in labels.recordings}
        write_bytes(folder / RECORDINGS, _RECORDINGS_JSON.dump_json(recordings))

    summary = {
        "dataset": DATASET_NAME,
        "format": dataset.format,
        "unit": unit,
        "digest": steps.rows_digest(columns, num_splits, filter_identity(dataset.filter)),
        "classes": labels.classes,
        "status": dict(sorted(Counter(columns["status"]).items())),
        "subsets": count_by_subset(columns, num_splits),
        "reasons": {code: len(rows) for code, rows in rows_by_reason(columns["reason"]).items()},
        # `fit` has no frame format, so advice that names one of its keys does not apply.
        "findings": [asdict(finding.given(FrameFormat.model_fields)) for finding in with_unit(findings, unit)],
    }
    write_checked_json(folder / SUMMARY, summary)


def listed_recordings(folder: Path) -> dict[str, Recording]:
    """Read the usable recordings of a manifest by id, with the groups that the data checks have assigned."""
    stored = _RECORDINGS_JSON.validate_json((folder / RECORDINGS).read_bytes())
    recordings = {}
    for row in read_table(folder / MANIFEST, ["id", "status", "group"]).to_pylist():
        if row["status"] == ACCEPTED:
            recordings[row["id"]] = replace(stored[row["id"]], group=row["group"] or row["id"])
    return recordings
