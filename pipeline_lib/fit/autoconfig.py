"""Scan a folder or CSV of videos, and write the commented config that ``flowdistill fit`` runs (docs/fit.md)."""

import hashlib
import itertools
import logging
import math
import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import yaml

from pipeline_lib.artifacts.layout import WINDOWS
from pipeline_lib.config.data import DatasetConfig, FrameFormat
from pipeline_lib.data.datasets.annotation_files import SUBSET_NAMES, read_listing, sniff_rows
from pipeline_lib.data.manifest.data_checks import reason_code
from pipeline_lib.data.manifest.matching import VIDEO_SUFFIXES, FileIndex, is_hidden, match
from pipeline_lib.data.manifest.probe_pool import TIMED_OUT, probe_each
from pipeline_lib.data.manifest.schema import ListedVideo
from pipeline_lib.data.video.extract_frames import motion_map, motion_square
from pipeline_lib.inference.video import decode_file
from pipeline_lib.models.pretrained import hub
from pipeline_lib.orchestration.plan import shards_for
from pipeline_lib.tasks.timeline.events import Row, has_overlaps, read_rows
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import cores
from pipeline_lib.utils.text import templates

logger = logging.getLogger(__name__)

SAMPLE = 32
"""Number of random videos to measure."""
DECODED_SECONDS = 30.0
"""Longer videos are measured from their headers instead of being decoded."""
TIMEOUT_SECONDS = 20.0
LISTS = SUBSET_NAMES | {"test": "test", "testing": "test"}


@dataclass(frozen=True)
class DatasetScan:
    """A user's dataset: its inferred configuration, and its videos with the subsets that the user gave them."""

    dataset: DatasetConfig
    videos: tuple[ListedVideo, ...]
    multi_label: bool = False
    num_windows: int = 0
    """For recordings with events, the number of training windows."""

    @property
    def classes(self) -> list[str]:
        """The sorted class names."""
        return sorted({label for video in self.videos for label in video.labels})

    @property
    def training_videos(self) -> list[ListedVideo]:
        """The videos in the folds. Beside a test set, these include the validation videos."""
        subsets = ("train", "validation") if self.count("test") else ("train",)
        return [video for video in self.videos if video.subsets[0] in subsets]

    def count(self, subset: str) -> int:
        """Count the videos in a subset."""
        return sum(video.subsets[0] == subset for video in self.videos)


@dataclass(frozen=True)
class VideoStats:
    """Statistics of a sample of videos.

    Attributes:
        aspects: Width / height of each video.
        rates: Frame rate of each video in fps.
        short_files: The files among them that are quick to decode, with their labels.
        is_flat: Whether most of them use only a few gray levels.
    """

    aspects: np.ndarray
    rates: np.ndarray
    short_files: dict[Path, tuple[str, ...]]
    is_flat: bool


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
                    "give one of them in place of the folder."
                )
            return by_subset
    return {}


def _dataset_in(folder: Path) -> DatasetConfig:
    """Infer the dataset configuration of ``folder``."""
    if lists := _lists_of(folder):
        return DatasetConfig(format="table", annotations=dict(lists), videos=[str(folder)])
    subdirs = sorted(child for child in folder.iterdir() if child.is_dir() and not is_hidden(child.name))
    # Archives often unpack into an extra directory level, next to a README.
    for root in (folder, *(subdirs if len(subdirs) == 1 else [])):
        if _has_classes(root):
            return DatasetConfig(format="folder", videos=[str(root)])
    files = [path for path in folder.rglob("*") if path.suffix.lower() in VIDEO_SUFFIXES]
    if files:
        table = next(iter(sorted(folder.glob("*.csv"))), None)
        hint = f" {table.name} does not list them; give it in place of the folder to see why." if table else ""
        raise UserError(
            f"{folder}: it has {len(files)} videos, but no class folders. Put each video in a folder named after its "
            f"class (walk/one.mp4), or add a CSV with the columns path,label.{hint}"
        )
    raise UserError(
        f"{folder}: there is no video in it. Looked for files that end in {' '.join(sorted(VIDEO_SUFFIXES))}, in a "
        "folder per class, and for a CSV with the columns path,label."
    )


def _roots(table: Path, names: Sequence[str]) -> list[str]:
    """Return the folders that hold the videos of a CSV, whose relative paths start at its own folder."""
    folders = {Path(os.path.normpath(table.parent / name)).parent for name in names}
    if outside := [folder for folder in folders if not folder.is_relative_to(table.parent) and folder.is_dir()]:
        common = os.path.commonpath(outside)
        # Searching a whole disk would take too long.
        others = [common] if len(Path(common).parts) > 2 else sorted(map(str, outside))
        return [str(table.parent)] * (not all(map(os.path.isabs, names)) or len(outside) < len(folders)) + others
    return [str(table.parent)]


def _look_at_events(path: Path, rows: Sequence[Row]) -> DatasetScan:
    """List the chunks of recordings with time-stamped labels. The window is the median duration of an event."""
    if not (durations := [row.event.end - row.event.start for row in rows if row.event]):
        raise UserError(f"{path} has no events with a start and an end.")
    roots, window = _roots(path, [row.path for row in rows]), round(float(np.clip(np.median(durations), 0.5, 4)), 1)
    by_label = pd.Series(durations).groupby([row.event.label for row in rows if row.event]).median()
    if brief := ", ".join(by_label.index[by_label < window / 8]):
        logger.warning(f"Events of {brief} are brief for a window of {window} s, and may be missed. Lower `window`.")
    dataset = DatasetConfig(format="events", annotations={"events": str(path)}, videos=roots, window=window)
    listing = read_listing(dataset.model_copy(update={"validation_fraction": 0.0}))
    return DatasetScan(dataset, tuple(listing.videos), has_overlaps(rows), len(listing.tables[WINDOWS]))


def look(path: Path, clips: bool = False) -> DatasetScan:
    """List the labeled videos of a CSV (path,label[,group][,subset]), or of a folder with a CSV or class folders.

    A table with times holds the events of recordings, unless ``clips`` makes each row a trimmed video.
    """
    if not path.exists():
        raise UserError(f"{path}: there is no such folder or file.")
    if path.suffix.lower() in VIDEO_SUFFIXES and path.is_file():
        raise UserError(f"{path} is one video. Give a folder with a subfolder per class, or a CSV of paths and labels.")
    # Do not resolve symlinks, because the CSV's paths may go through them.
    path = Path(os.path.normpath(path.absolute()))
    if path.is_dir():
        dataset = _dataset_in(path)
    elif not clips and (rows := read_rows(path)) is not None:
        return _look_at_events(path, rows)
    else:
        names = [row["path"] for _, row in sniff_rows(path, ("path", "label"))]
        dataset = DatasetConfig(format="table", annotations={"train": str(path)}, videos=_roots(path, names))
    # With the fraction set to 0, every validation video comes from the user's own split.
    scan = DatasetScan(dataset, tuple(read_listing(dataset.model_copy(update={"validation_fraction": 0.0})).videos))
    if len(scan.classes) < 2:
        classes = f"one class ({scan.classes[0]})" if scan.classes else "no class"
        raise UserError(f"{path}: its {len(scan.videos)} videos have {classes}. Classification needs at least two.")
    if any(video.trim for video in scan.videos) != clips:
        if clips:
            raise UserError(f"--clips applies to a CSV with the columns start and end, which {path} does not have.")
        table = next(iter(dataset.annotations.values()))
        raise UserError(f"{table} has times. Give it in place of the folder, or pass --clips if its rows are clips.")
    return replace(scan, multi_label=any(len(video.labels) > 1 for video in scan.videos))


def _sample(videos: Sequence[ListedVideo]) -> list[ListedVideo]:
    """Select ``SAMPLE`` videos, and one of each class that they miss, independent of the videos' order."""
    ranked = sorted(videos, key=lambda video: hashlib.sha256(video.id.encode("utf-8", "backslashreplace")).digest())
    others = {video.labels: video for video in reversed(ranked)}
    for video in ranked[:SAMPLE]:
        others.pop(video.labels, None)
    return ranked[:SAMPLE] + list(others.values())[: 3 * SAMPLE]


def measure(scan: DatasetScan, num_workers: int) -> VideoStats:
    """Measure the shape and frame rate of a sample of the videos. Long files are measured from their headers."""
    # Settings follow from this sample, so it leaves out the held-out videos.
    sample = _sample(scan.training_videos)
    paths = match(sample, FileIndex(scan.dataset.videos))
    probes = dict(probe_each(sorted(set(paths) - {""}), num_workers, False, TIMEOUT_SECONDS))
    short = sorted(path for path, probe in probes.items() if probe.usable and (probe.seconds or 0.0) <= DECODED_SECONDS)
    # Only timestamps tell the true frame rate. A video that is too slow to decode keeps its header's.
    decoded = probe_each(short, num_workers, True, TIMEOUT_SECONDS, longest=TIMEOUT_SECONDS)
    probes |= {path: probe for path, probe in decoded if not probe.problem.startswith(TIMED_OUT)}
    usable = {path: probe for path, probe in sorted(probes.items()) if probe.fps and not probe.problem}
    if not usable:
        problems = Counter((reason_code(probes[path].problem) or "no rate") if path else "missing" for path in paths)
        reasons = ", ".join(f"{count} × {reason}" for reason, count in problems.most_common())
        raise UserError(
            f"{', '.join(scan.dataset.videos)}: none of the {len(sample)} videos that were tried can be used "
            f"({reasons}). docs/manifests.md explains the reasons."
        )
    aspects = [(probe.width or 1) / (probe.height or 1) for probe in usable.values()]
    rates = [probe.fps for probe in usable.values()]
    is_flat = 2 * sum(probe.is_flat for probe in usable.values()) > len(usable)
    labels = dict(zip(paths, (video.labels for video in sample), strict=True))
    files = {Path(path): labels[path] for path in short if path in usable}
    return VideoStats(np.array(aspects), np.array(rates, float), files, is_flat)


DATA_FILES = ("config.yaml.j2",)

MOTION_CROP = 0.7
"""Side of the crop of ``--crop-to-motion``, as a fraction of the short side."""
PAIR_SECONDS = 1 / 14
"""Time between the frames of a pair: two frames at 25 or 30 fps."""
EPOCHS = {"teacher": 36, "stem": 16, "student": 18}
TUNED_FOR = 660
"""The number of training videos that ``EPOCHS`` are for. Smaller datasets get more epochs, but fewer steps."""


def pin(backbone: str) -> tuple[str, int, bool]:
    """Download a backbone. Return its pinned name or its folder, its input size in pixels, and ``embeds_frames``."""
    from pipeline_lib.models.backbone import embeds_frames, preprocessing

    try:
        folder = hub.fetch(backbone)
    except UserError as error:
        raise UserError(f"--backbone: {error} Or pass `--backbone none`, which needs no download.") from None
    # The Hub's cache names a model's folder after its commit.
    name = str(folder.absolute()) if hub.local_files(backbone) else f"{backbone.partition('@')[0]}@{folder.name}"
    return name, preprocessing(folder).side, embeds_frames(folder)


def motion_maps(stats: VideoStats) -> list[np.ndarray]:
    """Compute where things move in each short video of the sample."""
    frame_format = FrameFormat(short_side=48, jpeg_quality=95, normalize_contrast=stats.is_flat)
    videos = (decode_file(path, frame_format, 1) for path in stats.short_files)
    return [motion_map([video.jpeg(position) for position in range(video.num_frames)]) for video in videos]


def has_small_subject(maps: Sequence[np.ndarray]) -> bool:
    """Return whether, in most videos, little moves and nearly all of it lies within the motion crop."""
    fits = []
    for motion in maps:
        height, width = motion.shape
        inside = motion[motion_square(motion, height, width, MOTION_CROP)].sum()
        fits.append((motion > 0).mean() < 0.15 and inside > 0.9 * motion.sum())
    return bool(fits) and np.mean(fits) >= 0.75


def is_centered(maps: Sequence[np.ndarray], labels: Sequence[tuple[str, ...]]) -> bool:
    """Return whether the central square holds most of the motion in 19 of 20 videos, and in some of every class."""
    fits = []
    for motion in maps:
        top, left = ((length - min(motion.shape)) // 2 for length in motion.shape)
        fits.append(motion[top : top + min(motion.shape), left : left + min(motion.shape)].sum() > 0.5 * motion.sum())
    return bool(fits and np.mean(fits) >= 0.95 and set(itertools.compress(labels, fits)) == set(labels))


def _yaml(value: Any) -> str:
    text = yaml.safe_dump(value, default_flow_style=True, allow_unicode=True, width=10_000, sort_keys=False)
    return text.removesuffix("...\n").strip()


def _splits(scan: DatasetScan, num_folds: int) -> dict[str, list[int]]:
    """List the splits that each experiment is trained on (``DatasetConfig.cross_validation``)."""
    folds, final = list(range(1, num_folds + 1)), num_folds + 2
    evaluated = [final] if scan.count("test") else [num_folds + 1] if scan.count("validation") else folds
    return {"student": sorted({*folds, *evaluated, final}), "baseline": sorted({*evaluated, *folds * scan.multi_label})}


def config_text(
    videos: Path, backbone: str | None, num_folds: int | None, crop_to_motion: bool, large: bool, clips: bool = False
) -> str:
    """Measure a sample of the videos, and render the config. The arguments are the options of ``flowdistill fit``."""
    scan = look(videos, clips)
    num_train = len(scan.training_videos)
    # Beside a held-out set the folds only give the fusion weights.
    num_folds = num_folds or (2 if scan.count("test") or scan.count("validation") else 3)
    if scan.num_windows:
        num_groups = len({video.group for video in scan.videos if video.subsets[0] == "train"})
        if num_groups < num_folds:
            raise UserError(
                f"{videos}: {num_folds} folds need as many training recordings or groups, but there are {num_groups}. "
                "A recording is never divided between training and validation. Add recordings, or use fewer --folds."
            )
        if crop_to_motion:
            raise UserError("--crop-to-motion applies to trimmed clips, not to recordings with events.")
    elif num_train < 2 * num_folds:
        raise UserError(
            f"{videos}: {num_train} training videos are too few for {num_folds} folds, which need "
            f"{2 * num_folds}. Add videos, or use fewer --folds."
        )
    stats = measure(scan, cores())
    backbone, backbone_side, embeds_frames = (None, 0, False) if backbone is None else pin(backbone)
    maps = [] if crop_to_motion or clips or scan.num_windows else motion_maps(stats)
    if center_crops := embeds_frames and is_centered(maps, list(stats.short_files.values())):
        logger.info(
            "The motion is near the center, so the backbone sees mostly center crops. If something at the edges tells "
            "your classes apart, set `center_crops: false` in the config."
        )
    if has_small_subject(maps):
        logger.info("The camera seems fixed and the subject small: --crop-to-motion may be more accurate.")
    # A rate that nine of ten videos reach. Faster videos are thinned out evenly.
    slowest = float(np.quantile(stats.rates, 0.1, method="lower"))
    fps = float(f"{slowest / math.ceil(slowest / 31):.6g}")
    crop, zoom = 112 if large else 48, 1 / MOTION_CROP if crop_to_motion else 1.0
    aspect = 1.0 if crop_to_motion else float(np.median(stats.aspects))
    size = scan.num_windows // 4 or len(scan.videos)
    # Windows overlap, so a long recording needs fewer epochs too.
    scale = math.sqrt(TUNED_FOR / (scan.num_windows or min(num_train, TUNED_FOR)))
    environment = templates(__package__, DATA_FILES)
    environment.filters["yaml"] = _yaml
    return environment.get_template(DATA_FILES[0]).render(
        scan=scan,
        stats=stats,
        num_folds=num_folds,
        splits=_splits(scan, num_folds),
        # Each job of the backbone takes seconds to start, so small datasets get few shards.
        num_shards=max(1, min(shards_for(size), size // 40, max(cores(), size // 500))),
        num_threads=max(1, min(4, cores() // (num_folds + 1))),
        fps=fps,
        frame_offset=max(1, round(fps * PAIR_SECONDS)),
        motion_crop=MOTION_CROP if crop_to_motion else None,
        sides={"motion": round(1.25 * crop * zoom), "appearance": round(backbone_side * zoom)},
        crop=crop,
        aspect=[round(aspect / 1.16, 2), round(aspect * 1.16, 2)],
        large=large,
        epochs={name: max(1, round(count * scale)) for name, count in EPOCHS.items()},
        backbone=backbone,
        center_crops=center_crops,
    )
