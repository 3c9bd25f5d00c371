"""Check, group and split the videos of a fit, and store the result for its later steps.

The checks and the table are those of the workflow's manifest, so ``flowdistill data check`` reads both. This manifest
has no shards.
"""

from collections.abc import Mapping
from dataclasses import asdict
from functools import partial
from pathlib import Path

from flowdistill.fitting.labels.reading import DATASET_NAME, Labels
from flowdistill.runs.layout import VIDEO_LIST
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import SUMMARY
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.datasets.matching import filter_identity
from pipeline_lib.datasets.schema import TEST, Finding, ListedVideo
from pipeline_lib.manifest import steps
from pipeline_lib.manifest.build import check_videos, write_rows
from pipeline_lib.manifest.findings import SplitOrigin
from pipeline_lib.video.content import write_shard_list
from pipeline_lib.video.probe import Probe

# The description of the labels reports these already.
_DESCRIBED_CHECKS = ("annotations", "ignored_columns")


def _assign_folds(
    labels: Labels, num_folds: int, folder: Path, videos: list[ListedVideo], probes: Mapping[str, Probe]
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
    origin = origin._replace(is_recorded=False, num_pooled=num_folds)

    unusable = steps.rejection_reasons(videos, probes, dataset)
    usable = [video for video in videos if video.id not in unusable]
    if pool and any(given[video.id] == "validation" for video in usable):
        origin = origin._replace(summary=f"The split is as listed. {origin.summary}")
    if len({video.source for video in usable if video.id in pool}) == 1:
        origin = origin._replace(doubt=labels.single_group_doubt or origin.doubt)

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
    # `fit` never flips a clip, so there is nothing to report about flips.
    dataset = labels.dataset.model_copy(update={"num_splits": num_folds + 2, "horizontal_flip": "forbidden"})
    split = partial(_assign_folds, labels, num_folds, folder)
    checked = check_videos(
        DATASET_NAME, dataset, labels.listing, labels.videos, labels.index, split, probe_cache, num_workers
    )

    entries = [steps.shard_entry(video, checked.probes[video.path], dataset) for video in checked.accepted]
    write_shard_list(folder / VIDEO_LIST, DATASET_NAME, "all", entries)

    # `fit` detects multi-label data itself, and has neither a frame format nor replacements to give advice about.
    findings = [
        finding.given({*FrameFormat.model_fields, "replacements"})
        for finding in checked.findings
        if finding.option != "multi_label" and finding.check not in _DESCRIBED_CHECKS
    ]
    summary = write_rows(folder, checked.columns, dataset.num_splits, filter_identity(dataset.filter))
    summary |= {
        "dataset": DATASET_NAME,
        "format": dataset.format,
        "unit": checked.unit,
        "classes": labels.classes,
        "findings": list(map(asdict, findings)),
    }
    write_checked_json(folder / SUMMARY, summary)
