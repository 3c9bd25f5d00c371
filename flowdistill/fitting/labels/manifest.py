"""Check, group and split the videos of a run, and store the result for the later steps of ``fit``.

The checks and the table are those of the workflow's manifest, so ``flowdistill data check`` reads both.
Unlike a manifest, an inventory applies the edits from ``review``, holds the labels of recordings, and has no shards.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

from flowdistill.labels.listing import RecordingListing, locate_videos, write_recordings
from flowdistill.labels.paths import VideoIndex
from flowdistill.labels.source import LABEL_FILES, ClipFile, LabelSource
from flowdistill.runs.dataset import FitDataset
from flowdistill.runs.layout import VIDEO_LIST
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import MANIFEST, SUMMARY
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.data import FrameFormat, check_data
from pipeline_lib.datasets.annotation_files import read_listing
from pipeline_lib.datasets.matching import FileIndex, apply_filter, filter_identity
from pipeline_lib.datasets.schema import TEST, Finding, ListedVideo, Listing, manifest_schema
from pipeline_lib.manifest import steps
from pipeline_lib.manifest.findings import SplitOrigin, footage_findings, manifest_findings
from pipeline_lib.manifest.label_mismatches import check_labels
from pipeline_lib.manifest.summarize import check_fraction, count_by_subset, rows_by_reason
from pipeline_lib.video.content import printable, write_shard_list
from pipeline_lib.video.probe import Probe

DATASET_NAME = "videos"
"""The name of a run's dataset in messages."""


def list_videos(dataset: FitDataset, source: LabelSource = LABEL_FILES) -> tuple[Listing, list[ListedVideo]]:
    """Read the labels, and return the videos sorted by id. Each has one subset, which is the one that the user gave."""
    check_data("`fit`", [DATASET_NAME], {DATASET_NAME: dataset})
    unsplit = dataset.model_copy(update={"validation_fraction": 0.0})
    listing = read_listing(unsplit, source=source) if dataset.window else read_listing(unsplit)
    videos = steps.clean_listing(DATASET_NAME, listing, num_splits=1)
    if not dataset.filter.prefer_usable:
        videos = apply_filter(videos, dataset.filter, set())
    return listing, sorted(videos, key=lambda video: video.id)


def _assign_folds(
    listing: Listing, videos: list[ListedVideo], probes: Mapping[str, Probe], dataset: FitDataset, folder: Path
) -> tuple[list[ListedVideo], SplitOrigin, list[Finding]]:
    """Group the videos, and give each a subset in all K + 2 splits of ``FitDataset.cross_validation``."""
    num_folds = dataset.cross_validation
    assert num_folds is not None
    given = {video.id: video.subsets[0] for video in videos}
    # If there is a test set, the validation videos are not needed for the evaluation.
    pooled_subsets = ("train", "validation") if TEST in given.values() else ("train",)
    pool = {id for id, subset in given.items() if subset in pooled_subsets}

    folds = dataset.model_copy(update={"num_splits": num_folds})
    videos, origin, findings = steps.group_and_split(listing, videos, pool, probes, folds, folder)
    # Each fit draws its folds in a new folder.
    origin = origin._replace(is_recorded=False)

    unusable = steps.rejection_reasons(videos, probes, dataset)
    usable = [video for video in videos if video.id not in unusable]
    if pool and any(given[video.id] == "validation" for video in usable):
        origin = origin._replace(summary=f"The split is as listed. {origin.summary}")
    if dataset.window and len({video.source for video in usable if video.id in pool}) == 1:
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


class _Probed(NamedTuple):
    """The listed videos, matched to their files. ``probed`` lacks the paths that could not be probed."""

    listing: Listing
    videos: list[ListedVideo]
    files: FileIndex
    probed: dict[str, Probe]
    probes: dict[str, Probe]
    unfiltered: list[ListedVideo]
    label_findings: list[Finding]

    def clip_file(self, video: ListedVideo) -> ClipFile | None:
        """Describe the file of a video, unless it is missing."""
        probe = self.probes[video.path]
        content = probe.sampled_digest or probe.content_digest
        if not content:
            return None
        return ClipFile(printable(self.files.relative(video.path)), content, probe.seconds)


def _probe_videos(dataset: FitDataset, source: LabelSource, probe_cache: Path, num_workers: int) -> _Probed:
    listing, listed = list_videos(dataset, source)
    index = VideoIndex.of(dataset)
    videos = locate_videos(listed, index, dataset)
    findings = check_labels(DATASET_NAME, videos, listing.classes) if dataset.format == "table" else []
    probed, _ = steps.probe_all(videos, index, dataset, probe_cache, num_workers)
    probes = dict.fromkeys((video.path for video in videos), Probe()) | probed
    videos = steps.resolve_segments(videos, probes)
    if dataset.filter.prefer_usable:
        videos = apply_filter(videos, dataset.filter, steps.rejection_reasons(videos, probes, dataset).keys())
    return _Probed(listing, videos, index, probed, probes, listed, findings)


def build_inventory(
    dataset: FitDataset, folder: Path, probe_cache: Path, num_workers: int, source: LabelSource = LABEL_FILES
) -> None:
    """Write the table of a run's videos, the list of the usable ones, and a summary with the data checks.

    Args:
        dataset: The labels and videos, with the number of folds.
        folder: A new folder for the files.
        probe_cache: The file that caches the probes between fits.
        num_workers: The number of processes that probe videos.
        source: Supplies the labels.

    Raises:
        UserError: If the labels are malformed, or too many videos are unusable.
    """
    folder.mkdir(parents=True, exist_ok=True)
    found = _probe_videos(dataset, source, probe_cache, num_workers)
    listing, videos, index, probed, probes, unfiltered, label_findings = found

    accepted_suggestions: Collection[str] = ()
    edit_findings: Sequence[Finding]
    if isinstance(listing, RecordingListing):
        edit_findings = listing.conflicts
    else:
        files = list(map(found.clip_file, videos))
        videos, accepted_suggestions, edit_findings = source.clips(dataset, videos, files, unfiltered)

    videos, origin, split_findings = _assign_folds(listing, videos, probes, dataset, folder)
    if dataset.max_seconds is not None:
        videos = [steps.trim_to_middle(video, probes[video.path], dataset.max_seconds) for video in videos]
    reasons = steps.rejection_reasons(videos, probes, dataset)
    accepted = [video for video in videos if video.id not in reasons]

    num_splits = len(videos[0].subsets) if videos else 1
    with_splits = dataset.model_copy(update={"num_splits": num_splits})
    columns = steps.manifest_columns(videos, probes, reasons, with_splits)
    unmatched = steps.unmatched_findings(listing, videos, index)
    check_fraction(DATASET_NAME, with_splits, columns, index.about(), unmatched)

    findings = [
        *manifest_findings(columns, num_splits, True, origin, listing.skipped, dataset.cross_validation or 0),
        *split_findings,
        *unmatched,
        *label_findings,
        *steps.filter_findings(dataset.filter, columns),
        *edit_findings,
        *footage_findings({video.id: probed[video.path] for video in accepted if video.path in probed}),
    ]

    identity: list[object] = [filter_identity(dataset.filter)]
    if isinstance(listing, RecordingListing):
        identity.append(write_recordings(folder, listing.recordings))
    write_table(folder / MANIFEST, pa.table(columns, schema=manifest_schema(num_splits)))
    entries = []
    for video in accepted:
        file = found.clip_file(video)
        for_review = {"coded_video": file and file._asdict(), "is_accepted": video.id in accepted_suggestions}
        entries.append(steps.shard_entry(video, probes[video.path], dataset) | for_review)
    write_shard_list(folder / VIDEO_LIST, DATASET_NAME, "all", entries)

    summary = {
        "dataset": DATASET_NAME,
        "format": dataset.format,
        "digest": steps.rows_digest(columns, num_splits, identity),
        "classes": _class_names(listing, videos, dataset),
        "status": dict(sorted(Counter(columns["status"]).items())),
        "subsets": count_by_subset(columns, num_splits),
        "reasons": {code: len(rows) for code, rows in rows_by_reason(columns["reason"]).items()},
        # `fit` has no frame format, so advice that names one of its keys does not apply.
        "findings": [asdict(finding.given(FrameFormat.model_fields)) for finding in findings],
    }
    write_checked_json(folder / SUMMARY, summary)


def _class_names(listing: Listing, videos: Sequence[ListedVideo], dataset: FitDataset) -> list[str]:
    """Return the sorted classes. A listed class counts even without a video, unless the filter selects classes."""
    if listing.classes and not (dataset.filter.classes or dataset.filter.largest_classes):
        return sorted(listing.classes)
    return sorted({label for video in videos for label in video.labels})
