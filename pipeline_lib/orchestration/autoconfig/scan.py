"""Scanning of a user's video directory for its classes, source groups and video statistics."""

import hashlib
import itertools
import re
import shlex
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch

from pipeline_lib.config.data import DatasetConfig, Motion
from pipeline_lib.data.datasets.annotation_files import SUBSET_NAMES, read_listing, sniff_rows
from pipeline_lib.data.manifest.counts import reason_code
from pipeline_lib.data.manifest.matching import VIDEO_SUFFIXES, FileIndex, is_hidden, match, split_suffix
from pipeline_lib.data.manifest.probe import Probe
from pipeline_lib.data.manifest.probe_pool import TIMED_OUT, probe_each
from pipeline_lib.data.manifest.schema import ListedVideo, Listing
from pipeline_lib.data.manifest.source_groups import recognized, sources_of
from pipeline_lib.data.video.decode import DecodingError, DecodingOptions, decode_video
from pipeline_lib.motion.base import create_method
from pipeline_lib.utils.errors import UserError

SAMPLE = 32
"""Maximum number of videos to measure."""
DECODED_SECONDS = 300.0
"""Longer videos are measured from their headers instead of being decoded."""
SECONDS_PER_VIDEO, SECONDS = 20.0, 60.0
"""Measurement timeouts: per video and in total."""
MOTION_VIDEOS, MOTION_FRAMES = 8, 6
"""Number of videos, and of consecutive frames per video, used to estimate the flow magnitude."""
VALIDATION_FRACTION = 0.2
LISTS = SUBSET_NAMES | {"test": "validation", "testing": "validation"}


@dataclass(frozen=True)
class DatasetScan:
    """A user's dataset, as found by ``look``.

    Attributes:
        dataset: Inferred dataset configuration.
        videos: The videos, with their subsets and groups.
        grouping: Description of what a source is, phrased to complete a sentence. Empty if videos are not grouped.
        is_presplit: Whether the directory layout or the CSV defines the train/validation split.
        skipped: Number of ignored files, by reason.
    """

    dataset: DatasetConfig
    videos: tuple[ListedVideo, ...]
    grouping: str
    is_presplit: bool
    skipped: dict[str, int]

    @property
    def classes(self) -> list[str]:
        """The sorted class names."""
        return sorted({label for video in self.videos for label in video.labels})

    @property
    def num_sources(self) -> int:
        """Number of distinct sources. An ungrouped video is its own source."""
        return len({video.group or video.id for video in self.videos})

    def count(self, subset: str) -> int:
        """Count the videos in a subset (``train`` or ``validation``)."""
        return sum(video.subsets[0] == subset for video in self.videos)


@dataclass(frozen=True)
class VideoStats:
    """Statistics of a sample of videos. Each array has one entry per video.

    Attributes:
        short_sides: Short sides in pixels (int).
        rates: Frame rates in fps (float).
        num_frames: Frame counts (int).
        problems: Number of unusable videos in the sample, by reason.
    """

    short_sides: np.ndarray
    rates: np.ndarray
    num_frames: np.ndarray
    problems: dict[str, int]

    @property
    def seconds(self) -> np.ndarray:
        """Durations in seconds."""
        return np.asarray(self.num_frames / self.rates)


def _is_list(path: Path) -> bool:
    """Return whether a file's header has the columns ``path`` and ``label``, in any encoding."""
    try:
        with open(path, "rb") as file:
            header = file.readline(1000)
    except OSError:
        return False
    # Strip UTF-16's zero bytes and any byte order mark.
    columns = re.split(rb"[,;\t]", header.replace(b"\0", b"").lower())
    return {b"path", b"label"} <= {column.strip(b'\xef\xbb\xbf\xff\xfe "\r\n') for column in columns}


def _names_videos(path: Path, folder: Path) -> bool:
    """Return whether the CSV ``path`` annotates the videos in ``folder``, based on its first rows.

    A CSV inside the directory or named after it needs one matching path, and raises ``UserError`` if it is unusable.
    Any other CSV needs a majority.
    """
    if not _is_list(path):
        return False
    belongs = path.parent == folder or path.stem == folder.name
    try:
        rows = [row["path"] for _, row in itertools.islice(sniff_rows(path, ("path", "label")), 20)]
    except UserError:
        # Otherwise we would silently fall back to directory names as labels.
        if belongs:
            raise
        return False
    files = FileIndex([str(folder)])
    missing = [row for row in rows if not files.find(row)]
    if belongs and rows and len(missing) == len(rows):
        raise UserError(
            f"{path} lists videos that are not in {folder}, such as {missing[0]}. Correct its paths, which are "
            "relative to this folder, or move the file elsewhere to use one folder per class."
        )
    return (1 if belongs else 2) * len(missing) < len(rows)


def _has_classes(folder: Path) -> bool:
    """Return whether ``folder`` has class directories with videos."""
    try:
        return bool(read_listing(DatasetConfig(format="folder", videos=[str(folder)])).videos)
    except UserError:
        return False


def _lists_of(folder: Path) -> dict[str, str]:
    """Find the annotation CSVs in or next to ``folder``, keyed by subset. Raise ``UserError`` if ambiguous.

    If the directory has class directories, a sibling CSV must be named after it. Other siblings may describe different
    directories with the same file names.
    """
    for directory in (folder, folder.parent):
        candidates = sorted(path for path in directory.glob("*.csv") if path.is_file() and not is_hidden(path.name))
        if directory != folder and _has_classes(folder):
            candidates = [path for path in candidates if path.stem == folder.name]
        matches = [path for path in candidates[:20] if _names_videos(path, folder)]
        if len(matches) == 1:
            return {"train": str(matches[0])}
        if matches:
            by_subset = {LISTS[path.stem.lower()]: str(path) for path in matches if path.stem.lower() in LISTS}
            if len(by_subset) < len(matches):
                names = ", ".join(str(path) for path in matches)
                raise UserError(
                    f"{folder}: several CSVs list its videos ({names}). Name them train.csv and validation.csv, or "
                    "choose one with --list FILE."
                )
            return by_subset
    return {}


def _whole_listing(folder: Path, lists: dict[str, str]) -> tuple[DatasetConfig, Listing]:
    """Infer the dataset configuration of ``folder`` and read its listing."""
    if lists:
        dataset = DatasetConfig(format="table", annotations=dict(lists), videos=[str(folder)])
        return dataset, read_listing(dataset)
    subdirs = sorted(child for child in folder.iterdir() if child.is_dir() and not is_hidden(child.name))
    # Archives often unpack into an extra directory level, next to a README.
    for root in (folder, *(subdirs if len(subdirs) == 1 else [])):
        dataset = DatasetConfig(format="folder", videos=[str(root)])
        try:
            return dataset, read_listing(dataset)
        except UserError:
            continue
    files = [path for path in folder.rglob("*") if path.suffix.lower() in VIDEO_SUFFIXES]
    if files:
        table = next(iter(sorted(folder.glob("*.csv"))), None)
        hint = f" {table.name} does not list them; --list {shlex.quote(str(table))} says why." if table else ""
        raise UserError(
            f"{folder}: it has {len(files)} videos, but no class folders. Put each video in a folder named after its "
            f"class (walk/one.mp4), or add a CSV with the columns path,label.{hint}"
        )
    raise UserError(
        f"{folder}: there is no video in it. Looked for files that end in {' '.join(sorted(VIDEO_SUFFIXES))}, in a "
        "folder per class, and for a CSV with the columns path,label."
    )


def look(folder: Path, chosen: Path | None = None) -> DatasetScan:
    """Scan a directory for labeled videos and split them into train and validation.

    Args:
        folder: Directory with one subdirectory per class, or with a CSV (path,label[,group][,subset]) in or next to it.
        chosen: CSV to use instead of searching for one.

    Raises:
        UserError: If there are no videos, fewer than two classes, or an empty subset.
    """
    if not folder.exists():
        raise UserError(f"{folder}: there is no such folder.")
    if not folder.is_dir():
        raise UserError(f"{folder} is a file. Give the folder that holds the videos.")
    # Do not resolve symlinks, because the CSV's paths may go through them.
    folder = folder.absolute()
    if chosen is not None and not chosen.is_file():
        raise UserError(f"--list {chosen}: there is no such file.")
    csvs = {"train": str(chosen.absolute())} if chosen is not None else _lists_of(folder)
    dataset, listing = _whole_listing(folder, csvs)
    videos = listing.videos
    if not videos:
        raise UserError(f"{', '.join(csvs.values())}: there is no video in this list.")
    labels = {label for video in videos for label in video.labels}
    if len(labels) < 2:
        raise UserError(
            f"{folder}: all {len(videos)} videos are of one class ({', '.join(sorted(labels)) or 'no name'}). "
            "Classification needs at least two."
        )
    # With the fraction set to 0, any validation video must come from the user's own split.
    presplit = read_listing(dataset.model_copy(update={"validation_fraction": 0.0})).videos
    is_presplit = any(video.subsets[0] == "validation" for video in presplit)
    has_groups = bool(csvs) and any(video.group for video in videos)
    rule = None if has_groups or is_presplit else recognized(videos)
    grouping = _given_groups(videos) if has_groups else rule.about if rule is not None else ""
    changes: dict[str, object] = {"group_pattern": None if rule is None else rule.pattern}
    if not is_presplit:
        changes["validation_fraction"] = _validation_fraction(videos, rule.pattern if rule is not None else None)
    dataset = dataset.model_copy(update=changes)
    listing = read_listing(dataset)
    scan = DatasetScan(dataset, tuple(listing.videos), grouping, is_presplit, listing.skipped)
    for subset in ("train", "validation"):
        if not scan.count(subset):
            where = ", ".join(csvs.values()) or str(folder)
            raise UserError(
                f"{where}: no video is for {subset}. A manual split needs videos in both subsets. Without a `subset` "
                "column, or with one folder per class, the split is automatic and each class needs two source videos."
            )
    return scan


def _given_groups(videos: Sequence[ListedVideo]) -> str:
    """Describe the groups defined by the CSV, phrased to complete a sentence."""
    if all(video.trim and video.group == split_suffix(video.names[0])[0] for video in videos if video.group):
        return "the file that they are parts of (of a video in several files the CSV's column `group` tells it)"
    return "the CSV's column `group`"


def _validation_fraction(videos: Sequence[ListedVideo], pattern: str | None) -> float:
    """Return the validation fraction: 0.2, raised up to 1/3 to hold out two sources of the smallest class."""
    if pattern is not None:
        sources = sources_of(videos, pattern)
    else:
        sources = {}
        for video in videos:
            sources.setdefault(video.group or video.id, set()).add(video.labels)
    sources_per_class = Counter(labels for source_classes in sources.values() for labels in source_classes)
    return round(max(VALIDATION_FRACTION, min(1 / 3, 2 / min(sources_per_class.values()))), 2)


def _sample(videos: Sequence[ListedVideo]) -> list[ListedVideo]:
    """Select up to ``SAMPLE`` videos deterministically, independent of their order."""
    ranked = sorted(videos, key=lambda video: hashlib.sha256(video.id.encode("utf-8", "backslashreplace")).digest())
    return ranked[:SAMPLE]


def _extent(video: ListedVideo, probe: Probe) -> tuple[float, int]:
    """Return a video's start time within its file (seconds) and its frame count."""
    fps = probe.fps or 0.0
    if not video.trim or video.start is None or video.end is None:
        return 0.0, probe.num_frames or round((probe.seconds or 0.0) * fps)
    end = video.end if probe.seconds is None else min(video.end, probe.seconds)
    return video.start, round((end - video.start) * fps)


def measure(own: DatasetScan, num_workers: int) -> tuple[VideoStats, list[tuple[Path, float]]]:
    """Measure the size, frame rate and length of a sample of the videos.

    Short files are decoded in ``num_workers`` processes. For long files and segments, only the headers are used.

    Returns:
        The statistics, and the file and start time in seconds of each measured video.

    Raises:
        UserError: If no sampled video is usable.
    """
    sample = _sample(own.videos)
    paths = match(sample, FileIndex(own.dataset.videos))
    problems = Counter({"missing": paths.count("")} if "" in paths else {})
    probes = dict(probe_each(sorted({path for path in paths if path}), num_workers, False, SECONDS_PER_VIDEO))
    header_only = {path for path, video in zip(paths, sample, strict=True) if video.trim}
    header_only |= {path for path, probe in probes.items() if probe.problem or (probe.seconds or 0.0) > DECODED_SECONDS}
    deadline = time.monotonic() + SECONDS
    decoding = probe_each(
        sorted(probes.keys() - header_only), num_workers, True, SECONDS_PER_VIDEO, longest=SECONDS_PER_VIDEO
    )
    with closing(decoding):  # type: ignore[type-var]
        for path, probe in decoding:
            # High-resolution videos may time out. Keep the result from the header in that case.
            if not probe.problem.startswith(TIMED_OUT):
                probes[path] = probe
            if time.monotonic() > deadline:
                break
    rows = []
    for path, video in zip(paths, sample, strict=True):
        if not path:
            continue
        probe = probes[path]
        start, num_frames = _extent(video, probe)
        if probe.problem or not probe.fps or num_frames < 1:
            problems[reason_code(probe.problem) or ("too short" if probe.fps else "no rate")] += 1
        else:
            short_side = min(probe.height or 0, probe.width or 0)
            rows.append((path, start, short_side, probe.fps, num_frames))
    if not rows:
        reasons = ", ".join(f"{count} × {reason}" for reason, count in problems.most_common())
        raise UserError(
            f"{', '.join(own.dataset.videos)}: none of the {len(sample)} videos that were tried can be used "
            f"({reasons}). docs/manifests.md explains the reasons."
        )
    rows.sort()
    files, starts, sides, frame_rates, frames = zip(*rows, strict=True)
    measured = VideoStats(np.array(sides), np.array(frame_rates, float), np.array(frames), dict(problems))
    return measured, list(zip(map(Path, files), starts, strict=True))


def motion_quantile(
    places: Sequence[tuple[Path, float]],
    short_side: int,
    fps: float | None,
    num_threads: int,
    quantile: float = 0.995,
) -> float:
    """Estimate a quantile of the TV-L1 flow between consecutive stored frames, in pixels.

    Args:
        places: File and start time in seconds of each video. Up to ``MOTION_VIDEOS`` are used, each with
            ``MOTION_FRAMES`` frames from its first four seconds.
        short_side: Short side of the stored frames in pixels.
        fps: Frame rate of the stored frames, or None for the native one.
        num_threads: Threads for the flow computation.
        quantile: Quantile of |u| and |v| over all pixels.
    """
    method = create_method(Motion(method="tvl1"), torch.device("cpu"), num_threads)
    magnitudes = []
    for file, start in places[:: max(1, len(places) // MOTION_VIDEOS)][:MOTION_VIDEOS]:
        options = DecodingOptions(short_side, fps, keep_corrupt=True, stall_seconds=SECONDS_PER_VIDEO)
        frames: list[np.ndarray] = []
        try:
            with decode_video(file, replace(options, start=start, end=start + 4.0)) as raw:
                frames.extend(luma.copy() for luma, _, _ in raw)
        except DecodingError:
            pass
        first = max(0, (len(frames) - MOTION_FRAMES) // 2)
        window = frames[first : first + MOTION_FRAMES]
        if len(window) > 1:
            magnitudes.append(method.motion(np.stack(window), 1).abs().flatten())
    return float(np.quantile(torch.cat(magnitudes).numpy(), quantile)) if magnitudes else 0.0
