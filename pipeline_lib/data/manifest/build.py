"""Build the manifest: a table with a status and, if rejected, a reason for every annotated video."""

import hashlib
import json
import logging
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from itertools import compress
from pathlib import Path
from typing import Any

import av
import pyarrow as pa

from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.artifacts.layout import MANIFEST, SHARD_LISTS, SPLIT, SUMMARY, SYNTHETIC, Layout, shard_names
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import distribution_versions
from pipeline_lib.artifacts.sealing import CorruptFileError, digest, file_digest, read_sealed_json, write_sealed_json
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.data import DatasetConfig, Filter, check_data
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.config.registry import FORMATS
from pipeline_lib.config.stage_modules import manifest_modules
from pipeline_lib.data.datasets.annotation_files import composed, read_listing
from pipeline_lib.data.manifest.checks import check_flips, footage_findings, manifest_findings
from pipeline_lib.data.manifest.content import digest_as, file_identity, is_utf8, printable, write_shard_list
from pipeline_lib.data.manifest.filters import apply_filter, filter_identity, listed_inputs, manifest_parameters
from pipeline_lib.data.manifest.findings import (
    Finding,
    check_fraction,
    count_by_subset,
    counted_reasons,
    findings_text,
    first_few,
)
from pipeline_lib.data.manifest.groups import Grouping, group_videos
from pipeline_lib.data.manifest.matching import FileIndex, match, split_suffix
from pipeline_lib.data.manifest.probe import Probe, unreadable
from pipeline_lib.data.manifest.probe_pool import ProbeCache, probe_each
from pipeline_lib.data.manifest.schema import (
    ACCEPTED,
    MISSING,
    REJECTED,
    TEST,
    UNLABELED,
    ListedVideo,
    Listing,
    manifest_schema,
    reject_unusable,
    subset_columns,
    write_keyframes,
)
from pipeline_lib.data.manifest.split import pool_ids, split_videos
from pipeline_lib.data.video.ffmpeg import SOURCE_KEYS
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

# The digest covers everything that decides what is trained on, and nothing that depends on where the files lie.
_DIGEST_COLUMNS = ("id", "labels", "group", "start", "end", "num_frames", "fps", "height", "width")


def _libavcodec() -> str:
    """Return the version of PyAV's bundled decoders, which differ from those of the ffmpeg executable."""
    return ".".join(str(part) for part in av.library_versions["libavcodec"])


def shard_index(id: str, num_shards: int) -> int:
    """Return a video's shard: the SHA-256 of its id modulo the number of shards."""
    return int.from_bytes(hashlib.sha256(id.encode()).digest(), "big") % num_shards


def _is_unchanged(path: Path, probe: Probe) -> bool:
    """Compare a copied or touched file with its probe, which is much faster than decoding it again."""
    try:
        return (
            bool(probe.content_digest)
            and path.is_file()
            and digest_as(probe.content_digest, path) == probe.content_digest
        )
    except OSError:
        return False


def _probe_all(
    dataset: DatasetConfig, paths: Sequence[str], cache_file: Path, num_workers: int
) -> tuple[dict[str, Probe], int]:
    """Return the probes by path, and the number of cache hits."""
    decode = dataset.probe == "decode"
    code = code_identity("manifest", ["pipeline_lib.data.manifest.probe"])
    origin = digest({"code": code, "decode": decode, "av": av.__version__})
    result: dict[str, Probe] = {}
    with ProbeCache(cache_file, origin) as cache:
        known = cache.load()
        waiting: list[str] = []
        identity: dict[str, tuple[int, int]] = {}
        for path in dict.fromkeys(paths):
            try:
                identity[path] = file_identity(Path(path))
            except OSError as error:
                result[path] = Probe(problem=unreadable(error), passing=True)
                continue
            if path in known and known[path][:2] == identity[path]:
                result[path] = known[path][2]
            elif path in known and _is_unchanged(Path(path), known[path][2]):
                result[path] = known[path][2]
                cache.store(path, *identity[path], result[path])
            else:
                waiting.append(path)
        num_cached = len(result)
        if waiting:
            with Progress("probing", num_cached + len(waiting), "videos", initial=num_cached) as progress:
                for path, probe in probe_each(waiting, num_workers, decode, dataset.probe_timeout_seconds):
                    result[path] = probe
                    # What the machine may have caused is tried again by the next run.
                    if not probe.passing:
                        cache.store(path, *identity[path], probe)
                    progress.advance()
    return result, num_cached


def _status_and_reason(video: ListedVideo, path: str, probe: Probe | None, dataset: DatasetConfig) -> tuple[str, str]:
    """Decide whether a video is accepted, and why not."""
    if video.reason:
        return REJECTED, video.reason
    if not path:
        return MISSING, f"missing: no file called {printable(video.names[0])} in the video folders"
    if probe is None:
        return ACCEPTED, ""
    if probe.problem and not (probe.usable and dataset.on_decode_error == "keep"):
        return REJECTED, probe.problem
    counted = (probe.num_frames, probe.num_flows)
    if video.num_frames is not None and probe.num_frames is not None and video.num_frames not in counted:
        flows = f" and {probe.num_flows} flow images" if probe.num_flows else ""
        return (
            REJECTED,
            f"counts disagree: {video.num_frames} in the list, {probe.num_frames} frames{flows} in the folder",
        )
    if probe.num_frames is not None and probe.num_frames < dataset.min_frames:
        plural = "" if probe.num_frames == 1 else "s"
        return REJECTED, f"too short: {probe.num_frames} frame{plural}, {dataset.min_frames} are needed"
    if video.trim and not FORMATS[dataset.format].often_pretrimmed:
        reason = _short_part(video, probe, dataset.min_frames)
        if reason:
            return REJECTED, reason
    short_side = min(probe.height or 0, probe.width or 0)
    if probe.usable and short_side < dataset.min_short_side:
        size = f"{probe.width}×{probe.height}"
        return REJECTED, f"too small: {size}, the short side must be {dataset.min_short_side}"
    return ACCEPTED, ""


def _short_part(video: ListedVideo, probe: Probe, min_frames: int) -> str:
    """Return a rejection reason if the video's segment of the file has too few frames, else ""."""
    if not probe.fps or video.start is None or video.end is None:
        return ""
    end = video.end
    if probe.num_frames and probe.seconds is not None:
        if probe.seconds <= video.start:
            return f"too short: the file ends at {probe.seconds:.1f} s, the video's part begins at {video.start:g} s"
        end = min(end, probe.seconds)
    held = round((end - video.start) * probe.fps)
    if held >= min_frames:
        return ""
    plural = "" if held == 1 else "s"
    return (
        f"too short: {held} frame{plural} of the file lie in the part from {video.start:g} to {video.end:g} s, "
        f"{min_frames} are needed"
    )


def _part_of_source(video: ListedVideo, path: str, probe: Probe | None) -> ListedVideo:
    """Resolve a file named after its source video, which may be the trimmed segment or the whole source."""
    if video.trim or probe is None or probe.seconds is None or video.start is None or video.end is None:
        return video
    is_named_by_source = video.names[1:] == (split_suffix(path.rsplit("/", 1)[-1])[0],)
    return video._replace(trim=is_named_by_source and probe.seconds >= video.end - video.start + 2)


def _middle(video: ListedVideo, probe: Probe | None, longest: float) -> ListedVideo:
    """Trim a video to its central ``longest`` seconds."""
    if probe is None or probe.seconds is None:
        return video
    first, last = 0.0, probe.seconds
    if video.trim:
        first, last = video.start or 0.0, min(last, last if video.end is None else video.end)
    if last - first <= longest:
        return video
    start = round((first + last - longest) / 2, 3)
    return video._replace(start=start, end=round(start + longest, 3), trim=True)


def _reject_same_files(videos: Sequence[ListedVideo], paths: Sequence[str]) -> list[ListedVideo]:
    """Reject a video whose file belongs to an earlier one, unless they are different segments of it."""
    owner: dict[str, str] = {}
    result = []
    for video, path in zip(videos, paths, strict=True):
        if path and not video.reason and not video.trim:
            if path in owner:
                video = video._replace(reason=f"duplicate video: its file is already that of {owner[path]}")
            else:
                owner[path] = video.id
        result.append(video)
    return result


def _reject_unwritable(videos: Sequence[ListedVideo], paths: Sequence[str]) -> tuple[list[ListedVideo], list[str]]:
    """Reject videos whose path is not UTF-8, which Parquet and JSON cannot store."""
    rejected = [
        video if is_utf8(path) or video.reason else video._replace(reason="unusable name: it is not UTF-8; rename it")
        for video, path in zip(videos, paths, strict=True)
    ]
    return rejected, [printable(path) for path in paths]


def _with_printable_names(video: ListedVideo) -> ListedVideo:
    """Make the id, labels and group valid UTF-8, and normalize the labels. The file name is unchanged."""
    texts = (video.id, video.group, *video.labels)
    if all(map(str.isascii, texts)):
        return video
    id, group, *labels = map(printable, texts)
    return video._replace(id=id, group=group, labels=tuple(map(composed, labels)))


def _columns(
    videos: Sequence[ListedVideo], paths: Sequence[str], probes: dict[str, Probe], dataset: DatasetConfig
) -> dict[str, list[Any]]:
    names = shard_names(dataset.shards)
    nothing = Probe()
    columns: dict[str, list[Any]] = {field.name: [] for field in manifest_schema(dataset.num_splits)}
    subsets = subset_columns(dataset.num_splits)
    for video, path in zip(videos, paths, strict=True):
        probe = probes.get(path)
        status, reason = _status_and_reason(video, path, probe, dataset)
        probe = probe or nothing
        columns["id"].append(video.id)
        columns["path"].append(path)
        columns["labels"].append(video.labels)
        for name, subset in zip(subsets, video.subsets, strict=True):
            columns[name].append(subset)
        columns["group"].append(video.group)
        columns["start"].append(video.start)
        columns["end"].append(video.end)
        columns["num_frames"].append(probe.num_frames)
        columns["fps"].append(probe.fps or dataset.fps)
        columns["height"].append(probe.height)
        columns["width"].append(probe.width)
        columns["content_digest"].append(probe.content_digest)
        columns["shard"].append(names[shard_index(video.id, dataset.shards)])
        columns["status"].append(status)
        columns["reason"].append(reason)
    return columns


def rows_digest(columns: dict[str, list[Any]], num_splits: int, identity: Any) -> str:
    """Return the SHA-256 of the filter and of the rows that determine the training and evaluation data.

    Paths, modification times and the shard count are excluded, so the same data has the same digest on every machine.
    """
    names = (*_DIGEST_COLUMNS[2:], *subset_columns(num_splits), "content_digest", "status", "reason")
    hasher = hashlib.sha256(json.dumps(identity, sort_keys=True).encode())
    rest = zip(*(columns[name] for name in names), strict=True)
    for id, labels, row in zip(columns["id"], columns["labels"], rest, strict=True):
        hasher.update(repr((id, list(labels), *row)).encode())
    return hasher.hexdigest()


def _mean_seconds(
    videos: Sequence[ListedVideo], columns: dict[str, list[Any]], probes: dict[str, Probe]
) -> float | None:
    """Return the mean stored duration of the accepted videos, or None if it is unknown."""
    checked = []
    for video, path, status in zip(videos, columns["path"], columns["status"], strict=True):
        seconds = probes[path].seconds if path in probes else None
        if status == ACCEPTED and seconds is not None:
            if video.trim and video.start is not None and video.end is not None:
                # Not counted from the start: a copy may have been cut to this part already.
                seconds = min(seconds, video.end - video.start)
            checked.append(seconds)
    return round(math.fsum(checked) / len(checked), 3) if checked else None


def _shard_lists(
    columns: dict[str, list[Any]], listed: Sequence[ListedVideo], probes: Mapping[str, Probe], dataset: DatasetConfig
) -> Iterable[tuple[str, list[dict[str, Any]]]]:
    """Yield each shard's accepted videos, without labels and sorted by id."""
    rows: dict[str, list[int]] = defaultdict(list)
    for index, status in enumerate(columns["status"]):
        if status == ACCEPTED:
            rows[columns["shard"][index]].append(index)
    # One shard's list at a time, because all of them together would need more memory than anything else here.
    for shard in shard_names(dataset.shards):
        yield shard, [_shard_video(columns, index, listed[index], probes, dataset) for index in rows.get(shard, [])]


def _shard_video(
    columns: dict[str, list[Any]], index: int, listed: ListedVideo, probes: Mapping[str, Probe], dataset: DatasetConfig
) -> dict[str, Any]:
    keys = ("id", "path", "content_digest", "num_frames", "fps", "height", "width")
    video = {key: columns[key][index] for key in keys}
    video["digest"] = video.pop("content_digest")
    images_per_second = dataset.fps or FORMATS[dataset.format].fps
    if images_per_second:
        video["images_per_second"] = images_per_second
    probe = probes.get(video["path"])
    if probe is not None:
        video |= {key: getattr(probe, key) for key in SOURCE_KEYS if getattr(probe, key)}
    if "train" not in listed.subsets:
        video["eval_only"] = True
    if listed.trim and listed.start is not None and listed.end is not None:
        if FORMATS[dataset.format].often_pretrimmed:
            # Nobody can tell from a video that was cut before how long it should be.
            video["seconds"] = listed.end - listed.start
        # Copies of AVA's videos are often cut to the annotated minutes already.
        held = math.inf if probe is None or probe.seconds is None else probe.seconds
        if not FORMATS[dataset.format].often_pretrimmed or held >= listed.end - listed.start + 2:
            video |= {"start": listed.start, "end": listed.end}
            if probe is not None and probe.sampled_digest:
                # A video of hours may have a hundred parts, and each of them is compared with it.
                video["sampled_digest"] = probe.sampled_digest
    return video


def _check_synthetic(dataset: DatasetConfig) -> None:
    """Raise ``CorruptFileError`` for corrupt synthetic videos, which would otherwise just be rejected.

    Only videos below an output root are checked. The user may edit those generated elsewhere.
    """
    for marker in (Path(folder) / SYNTHETIC for folder in dataset.videos):
        layout = Layout.above(marker)
        if marker.is_file() and layout is not None and layout.synthetic(marker.parent.name) == marker.absolute():
            for name, expected in read_sealed_json(marker)["files"].items():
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
    listed = [_with_printable_names(video) for video in listing.videos]
    has_keyframes = bool(listing.boxes or listing.keyframes)
    videos = reject_unusable(listed, dataset.num_splits, listing.classes, needs_label=not has_keyframes)
    settings = dataset.filter
    if listing.drawn and not dataset.cross_validation:
        # These count by subset, so they wait for the final split.
        settings = settings.model_copy(update={"per_class": {}, "total": {}})
    return listing, sorted(apply_filter(videos, settings), key=lambda video: video.id)


def _group_and_split(
    listing: Listing, videos: list[ListedVideo], usable: Mapping[str, Probe], dataset: DatasetConfig, output: Path
) -> tuple[list[ListedVideo], Grouping, str]:
    """Set the final groups and subsets, given the usable videos' probes by id. Also say how the split was made."""
    pool = pool_ids(videos, listing.drawn, dataset)
    labeled = [video for video in videos if video.id in usable and UNLABELED not in video.subsets]
    grouping = Grouping([], [], "", [])
    if labeled and (dataset.probe != "none" or dataset.infers_groups):
        in_pool = [video.id in pool for video in labeled]
        grouping = group_videos(labeled, [usable[video.id] for video in labeled], in_pool, dataset)
        groups = {
            video.id: group for video, group in zip(labeled, grouping.groups, strict=True) if group != video.group
        }
        videos = [video._replace(group=groups[video.id]) if video.id in groups else video for video in videos]
    subsets = {subset for video in labeled for subset in video.subsets}
    is_given = not pool or (dataset.cross_validation and "validation" in subsets)
    origin = ["The split is as listed."] if is_given else []
    if pool or dataset.cross_validation:
        videos = split_videos(videos, pool, {video.id: video.group for video in labeled}, dataset, output)
        num_folds = dataset.cross_validation or dataset.num_splits
        how = f"into {num_folds} folds" if num_folds > 1 else f"with about {dataset.validation_fraction:.0%} held out"
        drawn = [video for video in videos if video.id in pool and video.id in usable]
        num_groups = len({video.group or video.id for video in drawn})
        origin.append(f"{len(drawn)} videos in {num_groups} groups are split {how}, by class and keeping groups whole.")
        if num_groups < max(num_folds, 2) and (num_folds > 1 or dataset.validation_fraction):
            grouping.doubt = "It is incomplete: there are too few groups to fill every validation subset."
        if left_out := [video.id for video in drawn if not video.subsets[0]]:
            found = "New videos belong to a group whose earlier videos lie on both sides of the split."
            done, advice = "They are in no fold, so that no video moves.", f"Delete {SPLIT} beside the manifest."
            grouping.findings.append(
                Finding("left_out", "warning", found, len(left_out), done, advice, first_few(left_out))
            )
    origin += ["The test set is kept apart."] * (TEST in subsets)
    origin += [f"Groups come from {', '.join(grouping.evidence)}."] * bool(grouping.evidence)
    return videos, grouping, " ".join(origin)


def build_manifest(specification: ManifestSpec, output: Path, num_workers: int) -> dict[str, Any]:
    """Write a dataset's ``manifest.parquet``, ``summary.json`` and shard lists, and return the summary."""
    name, dataset = specification.name, specification.dataset
    with Stage("manifest", manifest_modules(dataset), output / SUMMARY) as stage:
        # With `prefer_usable` the filter needs the status of every video.
        listed = dataset.model_copy(update={"filter": Filter()}) if dataset.filter.prefer_usable else dataset
        listing, videos = list_videos(name, listed)
        num_files, there = 0, ""
        if dataset.probe == "none" and not dataset.videos:
            paths = [video.names[0] if "." in video.names[0] else f"{video.names[0]}.mp4" for video in videos]
        else:
            index = FileIndex(dataset.videos, folders=FORMATS[dataset.format].folders_of_frames)
            replacements = None
            if dataset.replacements:
                replacements = FileIndex(dataset.replacements, folders=FORMATS[dataset.format].folders_of_frames)
            num_files, there = index.num_files, index.about()
            paths = match(videos, index, replacements)
        videos, paths = _reject_unwritable(videos, paths)
        probes: dict[str, Probe] = {}
        num_cached = 0
        if dataset.probe != "none":
            paths_to_probe = [path for path, video in zip(paths, videos, strict=True) if path and not video.reason]
            probes, num_cached = _probe_all(dataset, paths_to_probe, output / ".probes.sqlite", num_workers)
        video_probes = [probes.get(path) for path in paths]
        # Several videos may be parts of one source, but only one can be a file that was cut already.
        videos = _reject_same_files(
            [_part_of_source(*row) for row in zip(videos, paths, video_probes, strict=True)], paths
        )
        unprobed = Probe()
        usable = {
            video.id: probe or unprobed
            for video, path, probe in zip(videos, paths, video_probes, strict=True)
            if _status_and_reason(video, path, probe, dataset)[0] == ACCEPTED
        }
        videos, grouping, origin = _group_and_split(listing, videos, usable, dataset, output)
        if listing.drawn and not dataset.cross_validation:
            path_by_id = {video.id: path for video, path in zip(videos, paths, strict=True)}
            videos = apply_filter(videos, Filter(**dataset.filter.model_dump(include={"per_class", "total", "seed"})))
            paths = [path_by_id[video.id] for video in videos]
            video_probes = [probes.get(path) for path in paths]
        is_flip_safe = False
        if FORMATS[dataset.format].is_custom:
            trained = [video for video in videos if video.id in usable and "train" in video.subsets]
            is_flip_safe, flips = check_flips([(v.labels, "" if v.trim else usable[v.id].signature) for v in trained])
            grouping.findings.append(flips)
        if dataset.max_seconds is not None:
            videos = [_middle(*pair, dataset.max_seconds) for pair in zip(videos, video_probes, strict=True)]
        columns = _columns(videos, paths, probes, dataset)
        if dataset.filter.prefer_usable:
            unusable = {id for id, status in zip(columns["id"], columns["status"], strict=True) if status != ACCEPTED}
            kept = {video.id for video in apply_filter(videos, dataset.filter, unusable)}
            is_kept = [video.id in kept for video in videos]
            videos, video_probes = list(compress(videos, is_kept)), list(compress(video_probes, is_kept))
            columns = {key: list(compress(values, is_kept)) for key, values in columns.items()}
        check_fraction(name, dataset, columns, there)
        identity = filter_identity(dataset.filter)
        classes = sorted({label for video in videos for label in video.labels})
        if listing.classes and not (dataset.filter.classes or dataset.filter.largest_classes):
            # Official classes count without a video too, unless the filter is to leave some out.
            classes = listing.classes
        inputs = listed_inputs(listing)
        # A manifest is never taken as finished, because the files in the videos' folders may have changed.
        record = stage.describe(
            manifest_parameters(specification),
            {
                stage.key(listing.sources[name], name) if name in listing.sources else name: inputs[name]
                for name in inputs
            },
            distribution_versions(["av", "pyarrow"]) | {"libavcodec": _libavcodec()},
        )
        stage.begin()
        late = {id: probe.late for id, probe in zip(columns["id"], video_probes, strict=True) if probe is not None}
        keyframe_counts, annotated = write_keyframes(output, listing, columns, late)
        annotated |= {output / file: write_table(output / file, table) for file, table in listing.tables.items()}
        content = rows_digest(columns, dataset.num_splits, [identity, *annotated.values()] if annotated else identity)
        status = dict(sorted(Counter(columns["status"]).items()))
        # A fusion has its own check for several labels.
        has_several = dataset.has_boxes or dataset.cross_validation is not None
        findings = manifest_findings(columns, dataset.num_splits, has_several, origin, grouping.doubt, listing.skipped)
        findings += grouping.findings + footage_findings(columns, probes)
        logger.info(findings_text(findings, f"Data checks of {name}"))
        summary = {
            "dataset": name,
            "format": dataset.format,
            "digest": content,
            "num_listed": len(listing.videos),
            "num_left_by_filter": len(videos),
            "status": status,
            "subsets": count_by_subset(columns, dataset.num_splits),
            "reasons": counted_reasons(columns),
            "classes": sorted(classes),
            "filter": identity,
            "annotations": inputs if listing.sources else {},
            "findings": [asdict(finding) for finding in findings],
            "is_flip_safe": is_flip_safe,
            "keyframes": keyframe_counts,
            "num_boxes": len(listing.boxes),
            **({"tables": list(listing.tables)} if listing.tables else {}),
            "mean_seconds": _mean_seconds(videos, columns, probes),
            "provenance": record | {"content": content, "counts": status},
        }
        made = [output / MANIFEST, *annotated, *[output / SPLIT] * (output / SPLIT).is_file()]
        for shard, shard_videos in _shard_lists(columns, videos, probes, dataset):
            made.append(output / SHARD_LISTS / f"{shard}.json")
            write_shard_list(made[-1], name, shard, shard_videos)
        write_table(output / MANIFEST, pa.table(columns, schema=manifest_schema(dataset.num_splits)))
        write_sealed_json(output / SUMMARY, summary)
        stage.finish(
            {
                "listed": len(videos),
                "files_found": num_files,
                "probed": len(probes) - num_cached,
                "cached": num_cached,
            },
            made,
        )
    return summary
