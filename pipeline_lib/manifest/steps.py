"""Provide the steps that turn listed videos into the rows of a manifest: match, probe, reject, group and split."""

import hashlib
import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.layout import SPLIT, shard_names
from pipeline_lib.config.data import DatasetConfig, Filter
from pipeline_lib.datasets.annotation_files import annotation_paths, composed
from pipeline_lib.datasets.class_map import ClassMap
from pipeline_lib.datasets.label_checks import warn_about_classes, warn_about_groups
from pipeline_lib.datasets.label_tables import LabelTable
from pipeline_lib.datasets.matching import FileIndex, match, video_stem
from pipeline_lib.datasets.schema import (
    ACCEPTED,
    MISSING,
    REJECTED,
    TEST,
    UNLABELED,
    Finding,
    LabelNotes,
    ListedVideo,
    Listing,
    reject_unusable,
    subset_columns,
)
from pipeline_lib.datasets.split import split_videos
from pipeline_lib.datasets.table_paths import TableIndex
from pipeline_lib.manifest.findings import SplitOrigin, held_out_sizes, sample_unit
from pipeline_lib.manifest.groups import Grouping, group_videos
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.video.content import printable
from pipeline_lib.video.ffmpeg import SOURCE_KEYS
from pipeline_lib.video.flow_folders import FRAMES, flow_digest, is_same_rate, list_outputs, recorded_fps
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.probe_pool import ProbeCache, probe_files


def shard_index(id: str, num_shards: int) -> int:
    """Return a video's shard: the SHA-256 of its id modulo the number of shards."""
    return int.from_bytes(hashlib.sha256(id.encode()).digest(), "big") % num_shards


def probe_all(
    videos: Iterable[ListedVideo], index: FileIndex, dataset: DatasetConfig, cache_file: Path | None, num_workers: int
) -> tuple[dict[str, Probe], int]:
    """Return the probes of the videos' files by path, and the number of cache hits."""
    if dataset.probe == "none":
        return {}, 0

    files = {video.path: index.file(video.path) for video in videos if video.path and not video.reason}
    cache = ProbeCache(cache_file, dataset.probe)
    decode = dataset.probe == "decode"
    probes, num_cached = probe_files(files, cache, max(1, num_workers), decode, dataset.probe_timeout_seconds)

    # Images have no timestamps, but their duration decides how annotated segments are cut.
    if dataset.format_entry.folders_of_frames and dataset.fps:
        for path, probe in probes.items():
            if probe.num_frames:
                probes[path] = replace(probe, fps=dataset.fps, seconds=probe.num_frames / dataset.fps)
    return probes, num_cached


def _reason(video: ListedVideo, probe: Probe, dataset: DatasetConfig) -> str:
    """Return why a video is unusable, or "" if it is accepted."""
    if video.reason:
        return video.reason
    if not video.path:
        return f"missing: no file called {printable(video.names[0])} in the video folders"
    if probe.problem and not (probe.usable and dataset.on_decode_error == "keep"):
        return probe.problem
    # MMAction2's lists for flow count the pairs of frames.
    if probe.num_frames is not None and video.num_frames not in (None, probe.num_frames, probe.num_frames - 1):
        num_pairs = [len(files) // 2 for name, files in list_outputs(Path(video.path)).items() if name != FRAMES]
        if video.num_frames not in num_pairs:
            return f"counts disagree: {video.num_frames} in the list, {probe.num_frames} frames in the folder"
    if probe.num_frames is not None and probe.num_frames < dataset.min_frames:
        return f"too short: {counted(probe.num_frames, 'frame')}, {dataset.min_frames} are needed"
    if dataset.format_entry.often_pretrimmed and dataset.frame_folders and probe.seconds:
        assert video.start is not None and video.end is not None
        if video.end - video.start + 2 <= probe.seconds < video.end - 2:
            return f"wrong rate: at this `fps` it lasts {probe.seconds:.0f} s, unlike a movie or its annotated part"
    is_segment = video.trim and not dataset.format_entry.often_pretrimmed
    reason = _short_part(video, probe, dataset.min_frames) if is_segment else ""
    if reason:
        return reason
    if probe.usable and min(probe.height or 0, probe.width or 0) < dataset.min_short_side:
        return f"too small: {probe.width}×{probe.height}, the short side must be {dataset.min_short_side}"
    return ""


def rejection_reasons(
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
    return f"too short: {part} has {counted(num_frames, 'frame')}, but {min_frames} are needed"


def _part_of_source(video: ListedVideo, probe: Probe) -> ListedVideo:
    """Resolve a file named after its source video, which may be the trimmed segment or the whole source."""
    if video.trim or probe.seconds is None or video.start is None or video.end is None:
        return video
    is_named_by_source = len(video.names) > 1 and video.names[-1] == video_stem(video.path.rsplit("/", 1)[-1])
    return video._replace(trim=is_named_by_source and probe.seconds >= video.end - video.start + 2)


def trim_to_middle(video: ListedVideo, probe: Probe, longest: float) -> ListedVideo:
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
    """Reject a video whose file belongs to an earlier one, unless they are different segments of it."""
    owners: dict[str, str] = {}
    for video in videos:
        if video.path and not video.reason and not video.trim and owners.setdefault(video.path, video.id) != video.id:
            video = video._replace(reason=f"duplicate video: its file is already that of {owners[video.path]}")
        yield video


def resolve_segments(videos: Iterable[ListedVideo], probes: Mapping[str, Probe]) -> list[ListedVideo]:
    """Decide which files have to be trimmed, and reject a video if an earlier one already uses its whole file."""
    return list(_reject_same_files(_part_of_source(video, probes[video.path]) for video in videos))


def match_files(videos: Sequence[ListedVideo], index: FileIndex, dataset: DatasetConfig) -> list[ListedVideo]:
    """Set the ``path`` of each video that has a file in ``index`` or among the dataset's replacements."""
    folders = dataset.format_entry.folders_of_frames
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
    if isinstance(index, TableIndex):
        index.refuse_ambiguous(matched)
        for file in annotation_paths(dataset).values() if dataset.format == "table" else ():
            table = LabelTable(file, dataset.columns, LabelNotes(), needs_labels=False)
            index.refuse_strays(table, {video.path for video in matched})
    return matched


def check_recorded_rates(name: str, videos: Iterable[ListedVideo], dataset: DatasetConfig) -> None:
    """Raise ``UserError`` if folders of frames record another frame rate than the dataset's ``fps``."""
    if not dataset.format_entry.folders_of_frames or not dataset.fps:
        return
    rates = {video.path: recorded_fps(Path(video.path)) for video in videos if video.path and not video.reason}
    wrong = [f"{path} ({rate:.4g} fps)" for path, rate in rates.items() if not is_same_rate(rate, dataset.fps)]
    if wrong:
        raise UserError(
            f"datasets.{name}.fps is {dataset.fps:g}, but these folders were written at another rate: "
            f"{first_few(wrong)}. Set it to their rate. If their rates differ, write all folders again with "
            f"`--fps {dataset.fps:g} --frames --overwrite`."
        )


def filter_findings(settings: Filter, columns: Mapping[str, list[Any]]) -> list[Finding]:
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


def clean_listing(name: str, listing: Listing, dataset: DatasetConfig) -> list[ListedVideo]:
    """Normalize the names of the listed videos, note odd ones, and reject repeated videos and invalid labels."""
    if not listing.videos:
        raise UserError(f"{name}: the annotations list no video ({', '.join(listing.sources) or 'no file'}).")
    videos = [_with_printable_names(video) for video in listing.videos]
    declared = ClassMap(dataset.classes).declared.union(listing.classes or ())
    warn_about_classes({label for video in videos for label in video.labels}, listing.notes, declared)
    if "group" in listing.notes.columns.values():
        warn_about_groups({video.group for video in videos if video.group}, listing.notes)

    has_negatives = listing.has_negatives or listing.boxes or listing.keyframes
    return reject_unusable(videos, dataset.num_splits, listing.classes, needs_label=not has_negatives)


def _status(video: ListedVideo, reason: str) -> str:
    if not reason:
        return ACCEPTED
    return REJECTED if video.path or video.reason else MISSING


def manifest_columns(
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
    columns["shard"] = [shards[shard_index(video.id, len(shards))] for video in videos]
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


def shard_entry(video: ListedVideo, probe: Probe, dataset: DatasetConfig) -> dict[str, Any]:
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

    # Object storage would take one more request per video, so `gc` compares those files by their digests.
    if os.path.isfile(video.path):  # noqa: PTH113 (faster)
        entry["size"] = os.path.getsize(video.path)  # noqa: PTH202
    if probe.usable:
        fields = probe.to_json()
        entry |= {key: fields[key] for key in SOURCE_KEYS if fields[key]}
    images_per_second = dataset.fps or dataset.format_entry.fps
    if images_per_second:
        entry["images_per_second"] = images_per_second
    flow = flow_digest(Path(video.path)) if dataset.format_entry.folders_of_frames else ""
    if flow:
        entry["flow_digest"] = flow
    if "train" not in video.subsets:
        entry["eval_only"] = True

    if not video.trim or video.start is None or video.end is None:
        return entry
    if dataset.format_entry.often_pretrimmed:
        # Copies of AVA's videos are often cut to the annotated minutes already, and do not tell their right length.
        entry["seconds"] = video.end - video.start
        if probe.seconds is not None and probe.seconds < entry["seconds"] + 2:
            return entry
    if probe.sampled_digest:
        # A video of hours may have a hundred parts, and each of them is compared with it.
        entry["sampled_digest"] = probe.sampled_digest
    return entry | {"start": video.start, "end": video.end}


def group_and_split(
    listing: Listing,
    videos: list[ListedVideo],
    pool: set[str],
    probes: Mapping[str, Probe],
    dataset: DatasetConfig,
    output: Path,
) -> tuple[list[ListedVideo], SplitOrigin, list[Finding]]:
    """Group related videos and assign the final subsets.

    Args:
        listing: The annotations.
        videos: The videos, matched to their files.
        pool: The ids of the videos to split automatically. The others keep their subsets.
        probes: The probes by path.
        dataset: The settings of the groups and the split.
        output: The folder in which the split is recorded.

    Returns:
        The updated videos, how the split was made, and the findings of the data checks.
    """
    usable = {video.id: probes[video.path] for video in videos if not _reason(video, probes[video.path], dataset)}
    labeled = [video for video in videos if video.id in usable and UNLABELED not in video.subsets]
    unit = sample_unit(listing.videos, dataset)
    grouping = Grouping()
    if labeled and (dataset.probe != "none" or dataset.infers_groups):
        in_pool = [video.id in pool for video in labeled]
        grouping = group_videos(labeled, [usable[video.id] for video in labeled], in_pool, dataset, unit)
        groups = {video.id: group for video, group in zip(labeled, grouping.groups, strict=True)}
        videos = [video._replace(group=groups.get(video.id, video.group)) for video in videos]

    subsets = {subset for video in labeled for subset in video.subsets}
    summary = []
    if not pool:
        summary.append("The split is as listed.")
    if not labeled and not pool:
        summary = [f"No {unit} has a label, so there is nothing to split."]

    if pool:
        given_groups = {video.id: video.group for video in labeled}
        contents = {video.id: video.content_key(usable[video.id].content_digest) for video in labeled}
        videos = split_videos(videos, pool, given_groups, contents, dataset, output)
        num_folds = dataset.num_splits
        drawn = [video for video in videos if video.id in pool and video.id in usable]
        num_groups = len({video.source for video in drawn})
        if drawn:
            fraction = held_out_sizes(drawn, num_folds)[0] / len(drawn)
            how = f"{num_folds} folds" if num_folds > 1 else f"{fraction:.0%} held out"
            summary.append(f"{counted(len(drawn), unit)} in {counted(num_groups, 'group')}, {how}.")
        if labeled and num_groups < max(num_folds, 2) and (num_folds > 1 or dataset.validation_fraction):
            grouping.doubt = f"There are too few groups to fill every validation subset. {grouping.doubt}".strip()

        left_out = [video.id for video in drawn if not video.subsets[0]]
        if left_out:
            finding = Finding(
                "left_out",
                "warning",
                f"New {unit}s belong to a group whose earlier {unit}s lie on both sides of the split.",
                len(left_out),
                f"They are in no fold, so that no {unit} moves.",
                f"Delete {SPLIT} beside the manifest.",
                first_few(left_out),
            )
            grouping.findings.append(finding)

    details = []
    if grouping.evidence:
        details.append(f"{unit.capitalize()}s that share {' or '.join(grouping.evidence)} form one group.")
    if TEST in subsets:
        details.append("The test set is kept apart.")

    knows_sources = listing.knows_sources or dataset.is_synthetic or any(video.group for video in labeled)
    origin = SplitOrigin(
        " ".join(summary),
        " ".join(details),
        grouping.doubt,
        is_recorded=bool(pool),
        is_official=not pool and not dataset.format_entry.is_custom,
        is_checked=knows_sources or dataset.infers_groups,
    )
    return videos, origin, grouping.findings
