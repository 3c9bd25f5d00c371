"""Scan a folder or CSV of videos, and write the commented config that ``flowdistill fit`` runs (docs/fit.md)."""

import hashlib
import itertools
import logging
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from pipeline_lib.config.data import FrameFormat
from pipeline_lib.data.labels.scan import DatasetScan, scan_dataset
from pipeline_lib.data.manifest.data_checks import reason_code
from pipeline_lib.data.manifest.matching import FileIndex, match
from pipeline_lib.data.manifest.probe_pool import TIMED_OUT, probe_each
from pipeline_lib.data.manifest.schema import ListedVideo
from pipeline_lib.data.video.extract_frames import motion_map, motion_square
from pipeline_lib.data.video.in_memory import decode_file
from pipeline_lib.models.pretrained import hub
from pipeline_lib.orchestration.plan import shards_for
from pipeline_lib.utils.cpu import cores
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.text import templates

logger = logging.getLogger(__name__)

SAMPLE = 32
"""Number of random videos to measure."""
DECODED_SECONDS = 30.0
"""Longer videos are measured from their headers instead of being decoded."""
TIMEOUT_SECONDS = 20.0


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
    scan = scan_dataset(videos, clips)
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
