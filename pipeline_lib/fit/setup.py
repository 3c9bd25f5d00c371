"""Write the commented config with which ``flowdistill fit`` runs the workflow. docs/fit.md explains its rules."""

import logging
import math
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from pipeline_lib.config.data import FrameFormat
from pipeline_lib.data.video.motion_crop import motion_map, motion_square
from pipeline_lib.fit.scan import DatasetScan, VideoStats, look, measure
from pipeline_lib.inference.video import decode_file
from pipeline_lib.models.pretrained import hub
from pipeline_lib.orchestration.plan import shards_for
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import cores
from pipeline_lib.utils.templates import templates

logger = logging.getLogger(__name__)

DATA_FILES = ("config.yaml.j2",)

MOTION_CROP = 0.7
"""Side of the crop of ``--crop-to-motion``, as a fraction of the short side."""
PAIR_SECONDS = 1 / 14
"""Time between the frames of a pair: two frames at 25 or 30 fps."""
EPOCHS = {"teacher": 36, "stem": 16, "student": 18}
TUNED_FOR = 660
"""The number of training videos that ``EPOCHS`` are for. Smaller datasets get more epochs, but fewer steps."""


def pin(backbone: str) -> tuple[str, int]:
    """Download a backbone. Return its name with the revision (or its absolute folder), and its input size in pixels."""
    from pipeline_lib.models.backbone import preprocessing

    try:
        folder = hub.fetch(backbone)
    except UserError as error:
        raise UserError(f"--backbone: {error} Or pass `--backbone none`, which needs no download.") from None
    # The Hub's cache names a model's folder after its commit.
    name = str(folder.absolute()) if hub.local_files(backbone) else f"{backbone.partition('@')[0]}@{folder.name}"
    return name, preprocessing(folder).side


def has_small_subject(stats: VideoStats) -> bool:
    """Return whether, in most of a few videos, little moves and nearly all of it lies within the motion crop."""
    fits = []
    for path in stats.short_files[:8]:
        video = decode_file(path, FrameFormat(short_side=48, jpeg_quality=95, normalize_contrast=stats.is_flat), 1)
        motion = motion_map([video.jpeg(position) for position in range(video.num_frames)])
        inside = motion[motion_square(motion, *motion.shape, MOTION_CROP)].sum()
        fits.append((motion > 0).mean() < 0.15 and inside > 0.9 * motion.sum())
    return bool(fits) and np.mean(fits) >= 0.75


def _yaml(value: Any) -> str:
    text = yaml.safe_dump(value, default_flow_style=True, allow_unicode=True, width=10_000, sort_keys=False)
    return text.removesuffix("...\n").strip()


def _splits(scan: DatasetScan, num_folds: int) -> dict[str, list[int]]:
    """List the splits that each experiment is trained on (``DatasetConfig.cross_validation``)."""
    folds, final = list(range(1, num_folds + 1)), num_folds + 2
    evaluated = [final] if scan.count("test") else [num_folds + 1] if scan.count("validation") else folds
    return {"student": sorted({*folds, *evaluated, final}), "baseline": evaluated}


def config_text(videos: Path, backbone: str | None, num_folds: int | None, crop_to_motion: bool, large: bool) -> str:
    """Measure a sample of the videos, and render the config. The arguments are the options of ``flowdistill fit``.

    Raises:
        UserError: If the videos cannot be used, or the backbone cannot be loaded.
    """
    scan = look(videos)
    # Beside a held-out set the folds only give the fusion weights.
    num_folds = num_folds or (2 if scan.count("test") or scan.count("validation") else 3)
    if scan.num_train < 2 * num_folds:
        raise UserError(f"{videos}: {scan.num_train} training videos are too few for {num_folds} folds.")
    stats = measure(scan, cores())
    backbone, backbone_side = (None, 0) if backbone is None else pin(backbone)
    if not crop_to_motion and has_small_subject(stats):
        logger.info("The camera seems fixed and the subject small: --crop-to-motion may be more accurate.")
    # A rate that nine of ten videos reach. Faster videos are thinned out evenly.
    slowest = float(np.quantile(stats.rates, 0.1, method="lower"))
    fps = float(f"{slowest / math.ceil(slowest / 31):.6g}")
    crop, zoom = 112 if large else 48, 1 / MOTION_CROP if crop_to_motion else 1.0
    aspect = 1.0 if crop_to_motion else float(np.median(stats.aspects))
    environment = templates(__package__, DATA_FILES)
    environment.filters["yaml"] = _yaml
    return environment.get_template(DATA_FILES[0]).render(
        scan=scan,
        stats=stats,
        num_folds=num_folds,
        splits=_splits(scan, num_folds),
        # Each job of the backbone takes seconds to start, so small datasets get few shards.
        num_shards=max(
            1, min(shards_for(len(scan.videos)), len(scan.videos) // 40, max(cores(), len(scan.videos) // 500))
        ),
        num_threads=max(1, min(4, cores() // (num_folds + 1))),
        fps=fps,
        frame_offset=max(1, round(fps * PAIR_SECONDS)),
        motion_crop=MOTION_CROP if crop_to_motion else None,
        sides={"motion": round(1.25 * crop * zoom), "appearance": round(backbone_side * zoom)},
        crop=crop,
        aspect=[round(aspect / 1.16, 2), round(aspect * 1.16, 2)],
        large=large,
        epochs={name: round(count * max(1.0, math.sqrt(TUNED_FOR / scan.num_train))) for name, count in EPOCHS.items()},
        backbone=backbone,
    )
