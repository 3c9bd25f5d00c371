"""Build the manifest: a table with a status and, if rejected, a reason for every annotated video."""

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import av
import pyarrow as pa
import pyarrow.compute as pc

from pipeline_lib.artifacts.checksums import CorruptFileError, file_digest, read_checked_json, write_checked_json
from pipeline_lib.artifacts.layout import (
    BOXES,
    KEYFRAMES,
    MANIFEST,
    SHARD_LISTS,
    SPLIT,
    SUMMARY,
    SYNTHETIC,
    Layout,
    shard_names,
)
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.provenance import artifact_digest, distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.config.data import DatasetConfig, Filter, check_data
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.config.stage_modules import manifest_modules
from pipeline_lib.datasets.annotation_files import listed_inputs, read_listing
from pipeline_lib.datasets.matching import FileIndex, apply_filter, filter_identity
from pipeline_lib.datasets.schema import (
    ACCEPTED,
    Finding,
    ListedVideo,
    Listing,
    keyframe_tables,
    manifest_schema,
    subset_columns,
)
from pipeline_lib.datasets.table_paths import file_index
from pipeline_lib.manifest.findings import (
    ROW_CHECKS,
    SplitOrigin,
    check_flips,
    footage_findings,
    labeled_files,
    manifest_findings,
    sample_unit,
    uneven_split_findings,
    with_unit,
)
from pipeline_lib.manifest.label_mismatches import check_labels, cross_check, filter_id_findings
from pipeline_lib.manifest.steps import (
    check_recorded_rates,
    clean_listing,
    filter_findings,
    group_and_split,
    manifest_columns,
    match_files,
    probe_all,
    rejection_reasons,
    resolve_segments,
    rows_digest,
    shard_entry,
    shard_index,
    trim_to_middle,
)
from pipeline_lib.manifest.summarize import SPLIT as SPLIT_CHECK
from pipeline_lib.manifest.summarize import (
    check_fraction,
    count_by_subset,
    findings_text,
    read_findings,
    rows_by_reason,
    sort_findings,
)
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import read_shard_list, write_shard_list
from pipeline_lib.video.probe import Probe

logger = logging.getLogger(__name__)


def _mean_seconds(videos: Sequence[ListedVideo], probes: Mapping[str, Probe]) -> float | None:
    """Return the mean stored duration of the videos, or None if it is unknown."""
    durations = []
    for video in videos:
        seconds = probes[video.path].seconds
        if seconds is not None:
            if video.trim and video.start is not None and video.end is not None:
                # Not counted from the start: a copy may have been cut to this part already.
                seconds = min(seconds, video.end - video.start)
            durations.append(seconds)
    return round(fmean(durations), 3) if durations else None


def _shard_lists(
    videos: Sequence[ListedVideo], probes: Mapping[str, Probe], dataset: DatasetConfig
) -> Iterator[list[dict[str, Any]]]:
    """Yield the videos' entries one shard at a time, because all at once would dominate the peak memory."""
    shards: list[list[ListedVideo]] = [[] for _ in range(dataset.shards)]
    for video in videos:
        shards[shard_index(video.id, dataset.shards)].append(video)
    for members in shards:
        yield [shard_entry(video, probes[video.path], dataset) for video in members]


def _check_synthetic(dataset: DatasetConfig) -> None:
    """Raise ``CorruptFileError`` for corrupt synthetic videos, which would otherwise just be rejected.

    Only videos below an output root are checked. The user may edit those generated elsewhere.
    """
    for marker in (Path(folder) / SYNTHETIC for folder in dataset.videos):
        layout = Layout.above(marker)
        if marker.is_file() and layout is not None and layout.synthetic(marker.parent.name) == marker.absolute():
            for name, expected in read_checked_json(marker)["files"].items():
                path = marker.parent / name
                if not path.is_file() or file_digest(path) != expected:
                    raise CorruptFileError(path, f"it is not the file that {SYNTHETIC} names")


def read_configured_listing(name: str, dataset: DatasetConfig) -> Listing:
    """Read the annotations of a dataset of the workflow. An error names the keys that can fix it."""
    try:
        return read_listing(dataset)
    except UserError as error:
        # The reader of tables also serves the commands, whose options it names.
        if "--columns" not in str(error) and "--classes" not in str(error):
            raise
        raise UserError(
            f"{error}\nIn place of these options, set `datasets.{name}.columns.ROLE=NAME` or "
            f"`datasets.{name}.classes=[A,B]`, with --set or in a configuration file, where an empty NAME is ''."
        ) from error


def list_videos(name: str, dataset: DatasetConfig) -> tuple[Listing, list[ListedVideo]]:
    """Read the annotations, mark unusable videos, apply the filter and sort by id."""
    check_data(f"The manifest of {name}", [name], {name: dataset})
    _check_synthetic(dataset)
    listing = read_configured_listing(name, dataset)
    videos = clean_listing(name, listing, dataset)

    settings = dataset.filter
    if listing.drawn or settings.prefer_usable:
        # The sample is drawn later, because it depends on the final split or on the files.
        settings = settings.model_copy(update={"per_class": {}, "total": {}})
    return listing, sorted(apply_filter(videos, settings), key=lambda video: video.id)


def _sample(videos: Sequence[ListedVideo], settings: Filter, unusable: Set[str], factor: int = 1) -> list[ListedVideo]:
    """Draw ``factor`` times as many videos as the filter's ``per_class`` and ``total`` ask for."""
    options = settings.model_dump(include={"each_split", "prefer_usable", "seed"})
    for key in ("per_class", "total"):
        options[key] = {subset: factor * count for subset, count in getattr(settings, key).items()}
    return apply_filter(videos, Filter(**options), unusable)


def _sample_usable(
    videos: Sequence[ListedVideo], index: FileIndex, dataset: DatasetConfig, cache_file: Path, num_workers: int
) -> list[ListedVideo]:
    """Draw the filter's sample with unusable videos last, probing only about as many files as that takes."""
    unusable = {video.id for video in videos if video.reason or not video.path}
    checked = set(unusable)
    factor = 1
    while True:
        sample = _sample(videos, dataset.filter, unusable)
        if all(video.id in checked for video in sample):
            return sample

        # Doubling the number of candidates keeps the number of rounds small even if most files are corrupt.
        candidates = {video.id: video for video in (*sample, *_sample(videos, dataset.filter, unusable, factor))}
        unchecked = [video for id, video in candidates.items() if id not in checked]
        probed, _ = probe_all(unchecked, index, dataset, cache_file, num_workers)
        probes = dict.fromkeys((video.path for video in unchecked), Probe()) | probed
        unusable.update(rejection_reasons(resolve_segments(unchecked, probes), probes, dataset))
        checked.update(candidates)
        factor *= 2


def _split(
    listing: Listing, dataset: DatasetConfig, output: Path, videos: list[ListedVideo], probes: Mapping[str, Probe]
) -> tuple[list[ListedVideo], SplitOrigin, list[Finding]]:
    """Split the videos that the annotations give no subset, and then draw the filter's sample from each subset."""
    videos, origin, findings = group_and_split(listing, videos, listing.drawn, probes, dataset, output)
    if listing.drawn:
        unusable = rejection_reasons(videos, probes, dataset)
        drawn = [video for video in videos if video.id in listing.drawn and video.id not in unusable]
        findings += uneven_split_findings(drawn, dataset, sample_unit(listing.videos, dataset))
        videos = _sample(videos, dataset.filter, unusable.keys())
    return videos, origin, findings


class CheckedVideos(NamedTuple):
    """The content of a manifest.

    Attributes:
        accepted: The usable videos, with their final groups and subsets.
        probes: The probes by path.
        columns: The values of all rows by column name.
        findings: The results of the data checks.
        unit: What to call a row, ``video`` or ``segment``.
        is_flip_safe: Whether a horizontal flip was found to preserve the labels.
        stats: How many files were found, probed, and known from the cache.
    """

    accepted: list[ListedVideo]
    probes: dict[str, Probe]
    columns: dict[str, list[Any]]
    findings: list[Finding]
    unit: str
    is_flip_safe: bool
    stats: dict[str, int]


def check_videos(
    name: str,
    dataset: DatasetConfig,
    listing: Listing,
    videos: list[ListedVideo],
    index: FileIndex,
    split: Callable[[list[ListedVideo], Mapping[str, Probe]], tuple[list[ListedVideo], SplitOrigin, list[Finding]]],
    cache_file: Path,
    num_workers: int,
) -> CheckedVideos:
    """Probe, split and check the videos of a manifest. The workflow and ``fit`` differ only in how they split.

    Args:
        name: The dataset's name, for messages.
        dataset: The settings of the checks.
        listing: The annotations.
        videos: The videos that pass the filter, matched to their files.
        index: The files in the dataset's folders.
        split: Gives each video ``dataset.num_splits`` subsets, and returns what ``group_and_split`` does.
        cache_file: The file that caches the probes.
        num_workers: Number of processes that probe videos.

    Raises:
        UserError: If the labels contradict the folders of their videos, or too many videos are unusable.
    """
    # This comes before probing, which takes hours for a large dataset.
    label_findings = check_labels(name, videos, listing.classes)
    check_recorded_rates(name, videos, dataset)

    if dataset.filter.prefer_usable and not listing.drawn:
        videos = _sample_usable(videos, index, dataset, cache_file, num_workers)
    probed, num_cached = probe_all(videos, index, dataset, cache_file, num_workers)
    probes = dict.fromkeys((video.path for video in videos), Probe()) | probed
    videos = resolve_segments(videos, probes)
    usable = {video.id for video in videos} - rejection_reasons(videos, probes, dataset).keys()
    mismatches = cross_check(listing, videos, usable, probes, index, dataset)

    videos, origin, findings = split(videos, probes)
    is_flip_safe = False
    if dataset.format_entry.is_custom:
        trained = [video for video in videos if video.id in usable and "train" in video.subsets]
        is_flip_safe, flips = check_flips(labeled_files(trained, probes))
        if dataset.horizontal_flip == "auto":
            findings.append(flips)

    if dataset.max_seconds is not None:
        videos = [trim_to_middle(video, probes[video.path], dataset.max_seconds) for video in videos]
    reasons = rejection_reasons(videos, probes, dataset)
    accepted = [video for video in videos if video.id not in reasons]
    columns = manifest_columns(videos, probes, reasons, dataset)
    unit = sample_unit(listing.videos, dataset)
    unmatched = [finding for finding in mismatches if finding.check == "unlisted_files"]
    check_fraction(name, dataset, columns, unit, index.about(), unmatched)

    row_findings = manifest_findings(columns, dataset.num_splits, dataset.has_boxes, origin, unit)
    findings += label_findings + filter_findings(dataset.filter, columns) + mismatches
    findings = with_unit(row_findings + findings, unit)
    # The segments of a file share its footage, so they count as one video here.
    names = ((video.names[0] if unit == "segment" else video.id, video.path) for video in accepted)
    findings += footage_findings({name: probed[path] for name, path in names if path in probed})
    stats = {"files_found": index.num_files, "probed": len(probed) - num_cached, "cached": num_cached}
    return CheckedVideos(accepted, probes, columns, findings, unit, is_flip_safe, stats)


def write_rows(folder: Path, columns: dict[str, list[Any]], num_splits: int, identity: Any) -> dict[str, Any]:
    """Write ``manifest.parquet``, and return its digest and its counts for the summary (see :func:`rows_digest`)."""
    write_table(folder / MANIFEST, pa.table(columns, schema=manifest_schema(num_splits)))
    return {
        "digest": rows_digest(columns, num_splits, identity),
        "status": dict(sorted(Counter(columns["status"]).items())),
        "subsets": count_by_subset(columns, num_splits),
        "reasons": {code: len(rows) for code, rows in rows_by_reason(columns["reason"]).items()},
    }


def _parameters(spec: ManifestSpec) -> dict[str, Any]:
    """Return a manifest's provenance parameters. The filter's files enter as digests rather than paths."""
    paths = {"dataset": {"annotations", "videos", "replacements", "filter"}}
    parameters = spec.model_dump(mode="json", exclude=paths)
    return parameters | {"filter": filter_identity(spec.dataset.filter)}


def _write_files(
    stage: Stage,
    spec: ManifestSpec,
    columns: dict[str, list[Any]],
    annotations: Mapping[str, pa.Table],
    shard_lists: Iterable[list[dict[str, Any]]],
    summary: dict[str, Any],
    stats: Mapping[str, int],
) -> dict[str, Any]:
    """Write a manifest with its tables of ``annotations`` (by file name), and return the completed ``summary``."""
    dataset = spec.dataset
    output = stage.output.parent

    stage.begin()
    digests = [write_table(output / file, rows) for file, rows in annotations.items()]
    files = [output / MANIFEST, *(output / file for file in annotations), *output.glob(SPLIT)]
    # An earlier manifest may have had more shards.
    for path in (output / SHARD_LISTS).glob("*.json"):
        if path.stem not in shard_names(dataset.shards):
            path.unlink()
    for shard, entries in zip(shard_names(dataset.shards), shard_lists, strict=True):
        files.append(output / SHARD_LISTS / f"{shard}.json")
        write_shard_list(files[-1], spec.name, shard, entries)

    identity = filter_identity(dataset.filter)
    summary |= write_rows(output, columns, dataset.num_splits, [identity, *digests] if digests else identity)
    summary |= {
        "dataset": spec.name,
        "num_left_by_filter": len(columns["id"]),
        "filter": identity,
        "provenance": stage.record | {"content": summary["digest"], "counts": summary["status"]},
    }
    write_checked_json(output / SUMMARY, summary)
    stage.finish({"listed": len(columns["id"]), **stats}, files)
    return summary


def build_manifest(spec: ManifestSpec, output: Path, num_workers: int) -> dict[str, Any]:
    """Write a dataset's ``manifest.parquet``, ``summary.json`` and shard lists, and return the summary.

    Args:
        spec: The dataset and its name.
        output: The manifest's folder.
        num_workers: Number of processes that probe videos.

    Raises:
        UserError: If the annotations are malformed, or too many videos are unusable.
    """
    name = spec.name
    dataset = spec.dataset
    with Stage("manifest", manifest_modules(dataset), output / SUMMARY) as stage:
        listing, videos = list_videos(name, dataset)
        index = file_index(dataset)
        videos = match_files(videos, index, dataset)
        split = partial(_split, listing, dataset, output)
        checked = check_videos(name, dataset, listing, videos, index, split, output / ".probes.jsonl", num_workers)
        logger.info(findings_text(sort_findings(checked.findings), f"Data checks of {name}"))

        # A manifest is never taken as finished, because the files in the videos' folders may have changed.
        inputs = listed_inputs(listing)
        keys = {source: stage.key(path, source) for source, path in listing.sources.items()}
        # PyAV bundles its own decoders, which differ from those of the ffmpeg executable.
        libavcodec = ".".join(map(str, av.library_versions["libavcodec"]))
        stage.describe(
            _parameters(spec),
            {keys.get(source, source): value for source, value in inputs.items()},
            distribution_versions(["av", "pyarrow"]) | {"libavcodec": libavcodec},
        )

        annotations: dict[str, pa.Table] = {}
        keyframe_counts: dict[str, int] = {}
        if listing.boxes or listing.keyframes:
            timing = {}
            for video in checked.accepted:
                probe = checked.probes[video.path]
                timing[video.id] = (
                    max(probe.start_offset, video.start or 0.0),
                    probe.fps or dataset.fps,
                    probe.num_frames,
                )
            annotations, keyframe_counts = keyframe_tables(listing, timing)

        # Official classes count without a video too, unless the filter is to leave some out.
        official = None if dataset.filter.classes or dataset.filter.largest_classes else listing.classes
        summary = {
            "format": dataset.format,
            "unit": checked.unit,
            "num_listed": len(listing.videos),
            "classes": sorted(official or {label for labels in checked.columns["labels"] for label in labels}),
            "annotations": inputs if listing.sources else {},
            "findings": [asdict(finding) for finding in checked.findings],
            "is_flip_safe": checked.is_flip_safe,
            "keyframes": keyframe_counts,
            "num_boxes": len(listing.boxes),
            "mean_seconds": _mean_seconds(checked.accepted, checked.probes),
        }
        shard_lists = _shard_lists(checked.accepted, checked.probes, dataset)
        return _write_files(stage, spec, checked.columns, annotations, shard_lists, summary, checked.stats)


def _with_ids(table: pa.Table, ids: Iterable[str]) -> pa.Table:
    return table.filter(pc.is_in(table["id"], value_set=pa.array(ids, type=pa.string())))


def _subset_findings(
    parent_folder: Path, columns: dict[str, list[Any]], num_splits: int, has_boxes: bool, unit: str
) -> list[Finding]:
    """Check a subset's own rows, and repeat the parent's warnings that these checks cannot reveal."""
    parent = parent_folder.name
    parent_findings = read_findings(parent_folder)
    parent_split = next(finding for finding in parent_findings if finding.check == SPLIT_CHECK)
    # Models are often trained on the parent and evaluated on a subset, so a leak matters even if only one side is kept.
    doubt = f"That split cannot be trusted. {parent_split.found}" if parent_split.level == "warning" else ""
    origin = SplitOrigin(f"The split is that of {parent}.", doubt=doubt, is_checked=parent_split.level != "skipped")
    findings = with_unit(manifest_findings(columns, num_splits, has_boxes, origin, unit), unit)

    for finding in parent_findings:
        if finding.check == "flips":
            findings.append(finding)
        elif finding.level == "warning" and finding.check not in ROW_CHECKS:
            findings.append(replace(finding, found=f"In {parent}: {finding.found}", is_inherited=True))
    return findings


def build_subset(spec: ManifestSpec, output: Path) -> dict[str, Any]:
    """Write the manifest of a ``subset_of`` dataset by filtering its parent's, which is in a sibling folder."""
    name = spec.name
    dataset = spec.dataset
    assert dataset.subset_of is not None
    parent_folder = output.parent / dataset.subset_of
    with Stage("manifest", manifest_modules(dataset), output / SUMMARY) as stage:
        parent = read_summary(parent_folder / SUMMARY)
        parent_rows = read_table(parent_folder / MANIFEST)
        names = ("id", "labels", *subset_columns(dataset.num_splits))
        rows = zip(*(parent_rows[column].to_pylist() for column in names), strict=True)
        videos = [ListedVideo(id, tuple(labels), tuple(subsets), (id,)) for id, labels, *subsets in rows]
        unusable = set(parent_rows.filter(pc.not_equal(parent_rows["status"], ACCEPTED))["id"].to_pylist())
        kept = {video.id for video in apply_filter(videos, dataset.filter, unusable)}
        columns = _with_ids(parent_rows, kept).to_pydict()
        check_fraction(name, dataset, columns, parent.unit)

        inputs = {parent_folder / SUMMARY: artifact_digest(parent_folder / SUMMARY)}
        stage.describe(_parameters(spec), inputs, distribution_versions(["pyarrow"]))
        annotations: dict[str, pa.Table] = {}
        keyframes: Counter[str] = Counter()
        if parent.keyframes:
            annotations = {
                file: _with_ids(read_table(parent_folder / file), kept - unusable) for file in (KEYFRAMES, BOXES)
            }
            keyframes.update(annotations[KEYFRAMES]["status"].to_pylist())

        findings = _subset_findings(parent_folder, columns, dataset.num_splits, bool(keyframes), parent.unit)
        findings += filter_findings(dataset.filter, columns) + filter_id_findings(videos, dataset)
        summary = {
            "format": parent.format,
            "unit": parent.unit,
            "subset_of": dataset.subset_of,
            "shard_owner": dataset.shard_owner(name),
            "num_listed": len(parent_rows),
            "classes": sorted({label for labels in columns["labels"] for label in labels}),
            "findings": [asdict(finding) for finding in findings],
            "is_flip_safe": parent.is_flip_safe,
            "keyframes": {status: keyframes[status] for status in parent.keyframes},
            "num_boxes": len(annotations.get(BOXES, ())),
            "mean_seconds": parent.mean_seconds,
        }

        def kept_entries(shard: str) -> list[dict[str, Any]]:
            entries = read_shard_list(parent_folder / SHARD_LISTS / f"{shard}.json")
            return [entry for entry in entries if entry["id"] in kept]

        shard_lists = map(kept_entries, shard_names(dataset.shards))
        return _write_files(stage, spec, columns, annotations, shard_lists, summary, {})
