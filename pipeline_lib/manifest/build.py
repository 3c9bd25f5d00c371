"""Build the manifest: a table with a status and, if rejected, a reason for every annotated video."""

import hashlib
import json
import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from operator import attrgetter
from pathlib import Path
from statistics import fmean
from typing import Any

import av
import pyarrow as pa
import pyarrow.compute as pc

from pipeline_lib.artifacts.checksums import (
    CorruptFileError,
    digest,
    file_digest,
    read_checked_json,
    write_checked_json,
)
from pipeline_lib.artifacts.fingerprint import code_identity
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
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import artifact_digest, distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.config.data import DatasetConfig, Filter, FrameFormat, check_data
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.config.registry import FORMATS
from pipeline_lib.config.stage_modules import manifest_modules
from pipeline_lib.data.labels.edits import edit_clips
from pipeline_lib.data.listing.annotation_files import composed, listed_inputs, read_listing
from pipeline_lib.data.listing.matching import (
    FileIndex,
    apply_filter,
    filter_identity,
    match,
    unknown_files,
    video_stem,
)
from pipeline_lib.data.listing.schema import (
    ACCEPTED,
    MISSING,
    REJECTED,
    TEST,
    UNLABELED,
    Finding,
    ListedVideo,
    Listing,
    keyframe_tables,
    manifest_schema,
    reject_unusable,
    subset_columns,
)
from pipeline_lib.data.listing.split import pool_ids, split_videos
from pipeline_lib.data.manifest.checks import (
    SplitOrigin,
    check_flips,
    footage_findings,
    labeled_files,
    manifest_findings,
)
from pipeline_lib.data.manifest.data_checks import (
    UNMATCHED,
    check_fraction,
    count_by_subset,
    findings_text,
    read_findings,
    rows_by_reason,
    sort_findings,
)
from pipeline_lib.data.manifest.groups import SAME_SCENE_DOUBT, Grouping, group_videos
from pipeline_lib.data.video.content import file_identity, printable, read_shard_list, write_shard_list
from pipeline_lib.data.video.ffmpeg import SOURCE_KEYS
from pipeline_lib.data.video.probe import Probe, unreadable
from pipeline_lib.data.video.probe_pool import ProbeCache, probe_each
from pipeline_lib.utils.errors import UserError, counted, first_few

logger = logging.getLogger(__name__)


def shard_index(id: str, num_shards: int) -> int:
    """Return a video's shard: the SHA-256 of its id modulo the number of shards."""
    return int.from_bytes(hashlib.sha256(id.encode()).digest(), "big") % num_shards


def _shard_of(video: ListedVideo, num_shards: int) -> int:
    """Put the regions of a file into one shard, whose job then decodes it once."""
    return shard_index(video.id.rpartition("@")[0] if video.region else video.id, num_shards)


def _probe_all(
    videos: Iterable[ListedVideo], index: FileIndex, dataset: DatasetConfig, cache_file: Path, num_workers: int
) -> tuple[dict[str, Probe], int]:
    """Return the probes of the videos' files by path, and the number of cache hits."""
    if dataset.probe == "none":
        return {}, 0

    decode = dataset.probe == "decode"
    code = code_identity("manifest", ["pipeline_lib.data.video.probe"])
    cache = ProbeCache(cache_file, digest({"code": code, "decode": decode, "av": av.__version__}))

    files = {video.path: index.file(video.path) for video in videos if video.path and not video.reason}
    probes: dict[str, Probe] = {}
    waiting: dict[str, tuple[int, int]] = {}
    for path, file in files.items():
        try:
            identity = file_identity(file)
            cached = cache.find(path, identity)
        except OSError as error:
            cached = Probe(problem=unreadable(error), transient=True)
        if cached is None:
            waiting[path] = identity
        else:
            probes[path] = cached

    num_cached = len(probes)
    if waiting:
        with Progress("probing", len(files), "videos", initial=num_cached) as progress:
            for path, probe in probe_each(list(waiting), num_workers, decode, dataset.probe_timeout_seconds):
                probes[path] = probe
                # What the machine may have caused is tried again by the next run.
                if not probe.transient:
                    cache.store(path, waiting[path], probe)
                progress.advance()
    return probes, num_cached


def _reason(video: ListedVideo, probe: Probe, dataset: DatasetConfig) -> str:
    """Return why a video is unusable, or "" if it is accepted."""
    if video.reason:
        return video.reason
    if not video.path:
        return f"missing: no file called {printable(video.names[0])} in the video folders"
    if probe.problem and not (probe.usable and dataset.on_decode_error == "keep"):
        return probe.problem
    if probe.num_frames is not None and video.num_frames not in (None, probe.num_frames, probe.num_flows):
        flows = f" and {probe.num_flows} flow images" if probe.num_flows else ""
        return f"counts disagree: {video.num_frames} in the list, {probe.num_frames} frames{flows} in the folder"
    if probe.num_frames is not None and probe.num_frames < dataset.min_frames:
        return f"too short: {counted(probe.num_frames, 'frame')}, {dataset.min_frames} are needed"
    is_segment = video.trim and not FORMATS[dataset.format].often_pretrimmed
    reason = _short_part(video, probe, dataset.min_frames) if is_segment else ""
    if reason:
        return reason
    if probe.usable and min(probe.height or 0, probe.width or 0) < dataset.min_short_side:
        return f"too small: {probe.width}×{probe.height}, the short side must be {dataset.min_short_side}"
    return ""


def _rejection_reasons(
    videos: Iterable[ListedVideo], probes: Mapping[str, Probe], dataset: DatasetConfig
) -> dict[str, str]:
    """Return why each unusable video is so, by id."""
    reasons = {}
    for video in videos:
        reason = _reason(video, probes[video.path], dataset)
        if reason:
            reasons[video.id] = reason
    return reasons


def _short_part(video: ListedVideo, probe: Probe, min_frames: int) -> str:
    """Return a rejection reason if the video's segment of the file has too few frames, else ""."""
    if not probe.fps or video.start is None or video.end is None:
        return ""
    end = video.end
    if probe.num_frames and probe.seconds is not None:
        end = min(end, probe.start_offset + probe.seconds)
        if end <= video.start:
            return f"too short: the file ends at {end:.1f} s, the video's part begins at {video.start:g} s"
    num_frames = round((end - video.start) * probe.fps)
    if num_frames >= min_frames:
        return ""
    part = f"the part from {video.start:g} to {video.end:g} s"
    return f"too short: {counted(num_frames, 'frame')} of the file lie in {part}, {min_frames} are needed"


def _part_of_source(video: ListedVideo, probe: Probe) -> ListedVideo:
    """Resolve a file named after its source video, which may be the trimmed segment or the whole source."""
    if video.trim or probe.seconds is None or video.start is None or video.end is None:
        return video
    is_named_by_source = len(video.names) > 1 and video.names[-1] == video_stem(video.path.rsplit("/", 1)[-1])
    return video._replace(trim=is_named_by_source and probe.seconds >= video.end - video.start + 2)


def _middle(video: ListedVideo, probe: Probe, longest: float) -> ListedVideo:
    """Trim a video to its central ``longest`` seconds."""
    if probe.seconds is None:
        return video
    first = 0.0
    last = probe.seconds
    if video.trim:
        first = video.start or 0.0
        if video.end is not None:
            last = min(last, video.end)
    if last - first <= longest:
        return video
    start = round((first + last - longest) / 2, 3)
    return video._replace(start=start, end=round(start + longest, 3), trim=True)


def _reject_same_files(videos: Iterable[ListedVideo]) -> Iterator[ListedVideo]:
    """Reject a video whose file belongs to an earlier one, unless they are different segments or regions of it."""
    owners: dict[str, str] = {}
    for video in videos:
        is_whole = not video.trim and not video.region
        if video.path and not video.reason and is_whole and owners.setdefault(video.path, video.id) != video.id:
            video = video._replace(reason=f"duplicate video: its file is already that of {owners[video.path]}")
        yield video


def _with_paths(videos: Sequence[ListedVideo], dataset: DatasetConfig) -> tuple[list[ListedVideo], FileIndex]:
    """Match the videos to files, and return them with the index of the video folders."""
    folders = FORMATS[dataset.format].folders_of_frames
    index = FileIndex(dataset.videos, folders, dataset.renamed)
    if dataset.probe == "none" and not dataset.videos:
        paths = [video.names[0] if "." in video.names[0] else f"{video.names[0]}.mp4" for video in videos]
    else:
        paths = match(videos, index, FileIndex(dataset.replacements, folders) if dataset.replacements else None)
    matched = []
    for video, path in zip(videos, paths, strict=True):
        # Parquet and JSON can store only UTF-8.
        stored_path = printable(path)
        reason = "" if stored_path == path else "unusable name: it is not UTF-8; rename it"
        matched.append(video._replace(path=stored_path, reason=video.reason or reason))
    return matched, index


def _unmatched_findings(listing: Listing, videos: Sequence[ListedVideo], index: FileIndex) -> list[Finding]:
    """Warn if videos are missing while other files match no row, which suggests a different naming scheme."""
    missing = [video.names[0] for video in videos if not video.path and not video.reason]
    if not missing:
        return []
    # The files of videos that the filter has dropped do match a row.
    is_filtered = len(videos) < len(listing.videos)
    matched = set(match(listing.videos, index) if is_filtered else (video.path for video in videos))
    files = index.files()
    if index.folders:
        matched.update(path.rpartition("/")[0] for path in files)
    unmatched = [path for path in files if path not in matched]
    if not unmatched and not index.folders:
        unmatched = [f"{root}/{name}" for root in index.roots for name in unknown_files(root)]
    if not unmatched:
        return []

    found = (
        f"No file was found for {counted(len(missing), 'listed video')}, such as {printable(missing[0])}, and no row "
        f"was found for {counted(len(unmatched), 'file')}, such as {printable(unmatched[0])}."
    )
    advice = "If these are the same videos, rename the files or correct the annotations."
    return [Finding(UNMATCHED, "warning", found, 0, "Both are left out.", advice)]


def _filter_findings(settings: Filter, columns: Mapping[str, list[Any]]) -> list[Finding]:
    """Warn if a partial copy of a dataset has fewer classes than the filter asks for."""
    if settings.largest_classes is None:
        return []
    num_classes = len({label for labels in columns["labels"] for label in labels})
    if num_classes >= settings.largest_classes:
        return []
    found = f"filter.largest_classes asks for {settings.largest_classes} classes, but there are only {num_classes}."
    return [Finding("few_classes", "warning", found, 0, "All of them are used.")]


def _with_printable_names(video: ListedVideo) -> ListedVideo:
    """Make the id, labels and group valid UTF-8, and normalize the labels. The file name is unchanged."""
    texts = (video.id, video.group, *video.labels)
    if all(map(str.isascii, texts)):
        return video
    id, group, *labels = map(printable, texts)
    return video._replace(id=id, group=group, labels=tuple(map(composed, labels)))


def _status(video: ListedVideo, reason: str) -> str:
    if not reason:
        return ACCEPTED
    return REJECTED if video.path or video.reason else MISSING


def _columns(
    videos: Sequence[ListedVideo], probes: Mapping[str, Probe], reasons: Mapping[str, str], dataset: DatasetConfig
) -> dict[str, list[Any]]:
    """Return the columns of ``manifest.parquet``, given the probes by path and the unusable videos' reasons by id."""
    columns: dict[str, list[Any]] = {}
    for name in ("id", "path", "labels", "group", "start", "end"):
        columns[name] = list(map(attrgetter(name), videos))
    for index, name in enumerate(subset_columns(dataset.num_splits)):
        columns[name] = [video.subsets[index] for video in videos]

    video_probes = [probes[video.path] for video in videos]
    for name in ("num_frames", "height", "width", "content_digest"):
        columns[name] = list(map(attrgetter(name), video_probes))
    columns["fps"] = [probe.fps or dataset.fps for probe in video_probes]

    shards = shard_names(dataset.shards)
    columns["shard"] = [shards[_shard_of(video, len(shards))] for video in videos]
    columns["reason"] = [reasons.get(video.id, "") for video in videos]
    columns["status"] = list(map(_status, videos, columns["reason"]))
    return columns


def rows_digest(columns: dict[str, list[Any]], num_splits: int, identity: Any) -> str:
    """Return the SHA-256 of the filter and of the rows that determine the training and evaluation data.

    Paths, modification times and the shard count are excluded, so the same data has the same digest on every machine.

    Args:
        columns: The manifest's values by column name.
        num_splits: Number of subset columns.
        identity: JSON data that identifies the filter and any further annotation tables.
    """
    names = ["group", "start", "end", "num_frames", "fps", "height", "width"]
    names += [*subset_columns(num_splits), "content_digest", "status", "reason"]
    hasher = hashlib.sha256(json.dumps(identity, sort_keys=True).encode())
    for row in zip(columns["id"], map(list, columns["labels"]), *(columns[name] for name in names), strict=True):
        hasher.update(repr(row).encode())
    return hasher.hexdigest()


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
    videos: Sequence[ListedVideo], columns: Mapping[str, list[Any]], probes: Mapping[str, Probe], dataset: DatasetConfig
) -> Iterator[list[dict[str, Any]]]:
    """Yield the accepted videos' entries one shard at a time, because all at once would dominate the peak memory."""
    shards: dict[str, list[ListedVideo]] = {name: [] for name in shard_names(dataset.shards)}
    for video, shard, status in zip(videos, columns["shard"], columns["status"], strict=True):
        if status == ACCEPTED:
            shards[shard].append(video)
    for members in shards.values():
        yield [_shard_entry(video, probes[video.path], dataset) for video in members]


def _shard_entry(video: ListedVideo, probe: Probe, dataset: DatasetConfig) -> dict[str, Any]:
    """Return what the frames stage needs to know about a video, which includes no labels."""
    entry: dict[str, Any] = {
        "id": video.id,
        "path": video.path,
        "digest": probe.content_digest,
        "num_frames": probe.num_frames,
        "fps": probe.fps or dataset.fps,
        "height": probe.height,
        "width": probe.width,
    }

    if probe.usable:
        fields = probe.to_json()
        entry |= {key: fields[key] for key in SOURCE_KEYS if fields[key]}
    images_per_second = dataset.fps or FORMATS[dataset.format].fps
    if images_per_second:
        entry["images_per_second"] = images_per_second
    if video.region:
        entry["region"] = list(video.region)
    if "train" not in video.subsets:
        entry["eval_only"] = True

    if not video.trim or video.start is None or video.end is None:
        return entry
    if FORMATS[dataset.format].often_pretrimmed:
        # Copies of AVA's videos are often cut to the annotated minutes already, and do not tell their right length.
        entry["seconds"] = video.end - video.start
        if probe.seconds is not None and probe.seconds < entry["seconds"] + 2:
            return entry
    if probe.sampled_digest:
        # A video of hours may have a hundred parts, and each of them is compared with it.
        entry["sampled_digest"] = probe.sampled_digest
    return entry | {"start": video.start, "end": video.end}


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


def list_videos(name: str, dataset: DatasetConfig) -> tuple[Listing, list[ListedVideo]]:
    """Read the annotations, mark unusable videos, apply the filter and sort by id."""
    check_data(f"The manifest of {name}", [name], {name: dataset})
    _check_synthetic(dataset)
    if dataset.cross_validation:
        # ``split_videos`` derives the splits from the given subsets.
        dataset = dataset.model_copy(update={"num_splits": 1, "validation_fraction": 0.0})
    listing = read_listing(dataset)
    if not listing.videos:
        raise UserError(f"{name}: the annotations list no video ({', '.join(listing.sources) or 'no file'}).")
    videos = [_with_printable_names(video) for video in listing.videos]
    has_keyframes = bool(listing.boxes or listing.keyframes)
    # Only a fusion can learn from a clip that a table marks as showing no class.
    needs_label = not has_keyframes and not (dataset.format == "table" and dataset.cross_validation)
    videos = reject_unusable(videos, dataset.num_splits, listing.classes, needs_label)
    settings = dataset.filter
    if listing.drawn and not dataset.cross_validation:
        # These count by subset, so they wait for the final split.
        settings = settings.model_copy(update={"per_class": {}, "total": {}})
    missing = set()
    if settings.prefer_present:
        missing = {video.id for video in _with_paths(videos, dataset)[0] if not video.path}
    return listing, sorted(apply_filter(videos, settings, missing), key=lambda video: video.id)


def _group_and_split(
    listing: Listing, videos: list[ListedVideo], usable: Mapping[str, Probe], dataset: DatasetConfig, output: Path
) -> tuple[list[ListedVideo], SplitOrigin, list[Finding]]:
    """Group related videos and assign the final subsets, given the usable videos' probes by id.

    Returns:
        The updated videos, how the split was made, and the findings of the data checks.
    """
    pool = pool_ids(videos, listing.drawn, dataset)
    labeled = [video for video in videos if video.id in usable and UNLABELED not in video.subsets]
    grouping = Grouping()
    if labeled and (dataset.probe != "none" or dataset.infers_groups):
        in_pool = [video.id in pool for video in labeled]
        grouping = group_videos(labeled, [usable[video.id] for video in labeled], in_pool, dataset)
        groups = {video.id: group for video, group in zip(labeled, grouping.groups, strict=True)}
        videos = [video._replace(group=groups.get(video.id, video.group)) for video in videos]

    subsets = {subset for video in labeled for subset in video.subsets}
    summary = []
    if not pool or (dataset.cross_validation and "validation" in subsets):
        summary.append("The split is as listed.")
    if not labeled and not pool:
        summary = ["No video has a label, so there is nothing to split."]

    if pool or dataset.cross_validation:
        given_groups = {video.id: video.group for video in labeled}
        contents = {video.id: video.content_key(usable[video.id].content_digest) for video in labeled}
        videos = split_videos(videos, pool, given_groups, contents, dataset, output)
        num_folds = dataset.cross_validation or dataset.num_splits
        how = f"{num_folds} folds" if num_folds > 1 else f"{dataset.validation_fraction:.0%} held out"
        drawn = [video for video in videos if video.id in pool and video.id in usable]
        num_groups = len({video.source for video in drawn})
        if labeled:
            summary.append(f"{counted(len(drawn), 'video')} in {counted(num_groups, 'group')}, {how}.")
        if dataset.window and num_groups == 1:
            grouping.doubt = "A single group is split by time, which says nothing about other subjects or days."
        elif labeled and num_groups < max(num_folds, 2) and (num_folds > 1 or dataset.validation_fraction):
            grouping.doubt = f"There are too few groups to fill every validation subset. {grouping.doubt}".strip()

        left_out = [video.id for video in drawn if not video.subsets[0]]
        if left_out:
            finding = Finding(
                "left_out",
                "warning",
                "New videos belong to a group whose earlier videos lie on both sides of the split.",
                len(left_out),
                "They are in no fold, so that no video moves.",
                f"Delete {SPLIT} beside the manifest.",
                first_few(left_out),
            )
            grouping.findings.append(finding)

    details = []
    if grouping.evidence:
        details.append(f"Videos that share {' or '.join(grouping.evidence)} form one group.")
    if TEST in subsets:
        details.append("The test set is kept apart.")

    knows_sources = listing.knows_sources or dataset.is_synthetic or any(video.group for video in labeled)
    origin = SplitOrigin(
        " ".join(summary),
        " ".join(details),
        grouping.doubt,
        is_automatic=bool(pool),
        is_official=not pool and not FORMATS[dataset.format].is_custom,
        is_checked=knows_sources or dataset.infers_groups,
    )
    return videos, origin, grouping.findings


def _parameters(spec: ManifestSpec) -> dict[str, Any]:
    """Return a manifest's provenance parameters. The filter's files enter as digests rather than paths."""
    paths = {"dataset": {"annotations", "videos", "replacements", "filter", "edits", "regions", "sheet"}}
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
    for shard, entries in zip(shard_names(dataset.shards), shard_lists, strict=True):
        files.append(output / SHARD_LISTS / f"{shard}.json")
        write_shard_list(files[-1], spec.name, shard, entries)
    write_table(output / MANIFEST, pa.table(columns, schema=manifest_schema(dataset.num_splits)))

    identity = filter_identity(dataset.filter)
    content = rows_digest(columns, dataset.num_splits, [identity, *digests] if digests else identity)
    status = dict(sorted(Counter(columns["status"]).items()))
    summary |= {
        "dataset": spec.name,
        "digest": content,
        "num_left_by_filter": len(columns["id"]),
        "status": status,
        "subsets": count_by_subset(columns, dataset.num_splits),
        "reasons": {code: len(rows) for code, rows in rows_by_reason(columns["reason"]).items()},
        "filter": identity,
        "provenance": stage.record | {"content": content, "counts": status},
    }
    write_checked_json(output / SUMMARY, summary)
    stage.finish({"listed": len(columns["id"]), **stats}, files)
    return summary


def build_manifest(
    spec: ManifestSpec, output: Path, num_workers: int, probe_cache: Path | None = None
) -> dict[str, Any]:
    """Write a dataset's ``manifest.parquet``, ``summary.json`` and shard lists, and return the summary.

    Args:
        spec: The dataset and its name.
        output: The manifest's folder.
        num_workers: Number of processes that probe videos.
        probe_cache: The file that caches the probes. By default, it is in ``output``.

    Raises:
        UserError: If the annotations are malformed, or too many videos are unusable.
    """
    name = spec.name
    dataset = spec.dataset
    with Stage("manifest", manifest_modules(dataset), output / SUMMARY) as stage:
        # With `prefer_usable` the filter needs the status of every video.
        listing_config = dataset.model_copy(update={"filter": Filter()}) if dataset.filter.prefer_usable else dataset
        listing, videos = list_videos(name, listing_config)
        videos, index = _with_paths(videos, dataset)

        probed, num_cached = _probe_all(videos, index, dataset, probe_cache or output / ".probes.jsonl", num_workers)
        probes = dict.fromkeys((video.path for video in videos), Probe()) | probed
        # Several videos may be parts of one source, but only one can be a file that was cut already.
        videos = list(_reject_same_files(_part_of_source(video, probes[video.path]) for video in videos))

        edit_checks: list[Finding] = []
        # Recordings are edited as they are read.
        if dataset.edits and not dataset.window:
            videos, edit_checks = edit_clips(videos, probes, dataset.edits)

        usable = {video.id: probes[video.path] for video in videos if not _reason(video, probes[video.path], dataset)}
        videos, origin, findings = _group_and_split(listing, videos, usable, dataset, output)
        if listing.drawn and not dataset.cross_validation:
            sampling = dataset.filter.model_dump(include={"per_class", "total", "each_split", "prefer_present", "seed"})
            videos = apply_filter(videos, Filter(**sampling), {video.id for video in videos if not video.path})

        # `fit` neither flips clips nor has a frame format.
        is_for_fit = dataset.cross_validation is not None
        is_flip_safe = False
        if FORMATS[dataset.format].is_custom:
            trained = [video for video in videos if video.id in usable and "train" in video.subsets]
            is_flip_safe, flips = check_flips(labeled_files(trained, probes), dataset.window is not None)
            if dataset.horizontal_flip == "auto" and not is_for_fit:
                findings.append(flips)

        if dataset.max_seconds is not None:
            videos = [_middle(video, probes[video.path], dataset.max_seconds) for video in videos]
        reasons = _rejection_reasons(videos, probes, dataset)
        if dataset.filter.prefer_usable:
            videos = apply_filter(videos, dataset.filter, reasons.keys())
        accepted = [video for video in videos if video.id not in reasons]
        columns = _columns(videos, probes, reasons, dataset)
        unmatched = _unmatched_findings(listing, videos, index)
        check_fraction(name, dataset, columns, index.about(), unmatched)
        findings += unmatched + _filter_findings(dataset.filter, columns)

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
            for video in accepted:
                probe = probes[video.path]
                timing[video.id] = (
                    max(probe.start_offset, video.start or 0.0),
                    probe.fps or dataset.fps,
                    probe.num_frames,
                )
            annotations, keyframe_counts = keyframe_tables(listing, timing)

        expects_several = dataset.has_boxes or is_for_fit
        findings = manifest_findings(columns, dataset.num_splits, expects_several, origin, listing.skipped) + findings
        findings += edit_checks
        findings += footage_findings({video.id: probed[video.path] for video in accepted if video.path in probed})
        if is_for_fit:
            findings = [finding.given(FrameFormat.model_fields) for finding in findings]
        else:
            # `fit` reports these itself.
            for warning in listing.notes.messages():
                logger.warning(warning)
            logger.info(findings_text(sort_findings(findings), f"Data checks of {name}"))

        # Official classes count without a video too, unless the filter is to leave some out.
        official = None if dataset.filter.classes or dataset.filter.largest_classes else listing.classes
        summary = {
            "format": dataset.format,
            "num_listed": len(listing.videos),
            "classes": sorted(official or {label for video in videos for label in video.labels}),
            "annotations": inputs if listing.sources else {},
            "findings": [asdict(finding) for finding in findings],
            "is_flip_safe": is_flip_safe,
            "keyframes": keyframe_counts,
            "num_boxes": len(listing.boxes),
            **({"tables": list(listing.tables)} if listing.tables else {}),
            "mean_seconds": _mean_seconds(accepted, probes),
        }
        stats = {"files_found": index.num_files, "probed": len(probed) - num_cached, "cached": num_cached}
        shard_lists = _shard_lists(videos, columns, probes, dataset)
        return _write_files(stage, spec, columns, annotations | listing.tables, shard_lists, summary, stats)


def _with_ids(table: pa.Table, ids: Iterable[str]) -> pa.Table:
    return table.filter(pc.is_in(table["id"], value_set=pa.array(ids, type=pa.string())))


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
        check_fraction(name, dataset, columns)

        inputs = {parent_folder / SUMMARY: artifact_digest(parent_folder / SUMMARY)}
        stage.describe(_parameters(spec), inputs, distribution_versions(["pyarrow"]))
        annotations: dict[str, pa.Table] = {}
        keyframes: Counter[str] = Counter()
        if parent.keyframes:
            annotations = {
                file: _with_ids(read_table(parent_folder / file), kept - unusable) for file in (KEYFRAMES, BOXES)
            }
            keyframes.update(annotations[KEYFRAMES]["status"].to_pylist())

        inherited = [finding for finding in read_findings(parent_folder) if finding.check in ("flips", "one_scene")]
        doubt = SAME_SCENE_DOUBT if any(finding.check == "one_scene" for finding in inherited) else ""
        is_checked = all(finding.level != "skipped" for finding in read_findings(parent_folder))
        origin = SplitOrigin(f"The split is that of {dataset.subset_of}.", doubt=doubt, is_checked=is_checked)
        findings = manifest_findings(columns, dataset.num_splits, bool(keyframes), origin) + inherited
        findings += _filter_findings(dataset.filter, columns)
        summary = {
            "format": parent.format,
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
