"""Two RGB and two motion views per video for MoDist's contrastive learning.

The query and key are random clips of the same video (MoDist, section 3.1). Motion clips are sampled only where there is
motion, and independently of the RGB clips, so they need not be "in temporal synchronization". RGB clips get random
crops, flips and color augmentation (section 4.1), while motion clips are center-cropped. The two motion clips differ
whenever possible, since identical views give the motion pathway no training signal.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import torch

from pipeline_lib.config.objectives import MotionDistillation
from pipeline_lib.loading.augmentations import sample_colors
from pipeline_lib.loading.dataset import Batch, EpochOrders, TrainingClips
from pipeline_lib.loading.sampling import (
    COLORS,
    MOTION_VIEW,
    ClipRequest,
    generator,
    latest_start,
    stored_stride,
)
from pipeline_lib.loading.strengths import MotionStarts, strong_starts

NUM_VIEWS = 2


class StartCounts(NamedTuple):
    """Effect of the motion threshold γ: how many of the possible starts it allows, in how many videos none or one.

    Videos without a start fall back to their strongest clips, and those with one have two identical motion views.
    """

    videos: int
    none_allowed: int
    one_allowed: int
    starts: int
    starts_allowed: int


@dataclass(eq=False, kw_only=True)
class PairedClips(TrainingClips):
    """Dataset of two views per video. Each sample is a pure function of (seed, global sample index) and the index.

    ``sampling`` and ``horizontal_flip`` apply to the RGB clips, and ``settings`` to the motion clips, if its losses
    need any. Without ``settings.jitter``, each RGB view is aligned with the opposite motion view (equation 2).
    """

    settings: MotionDistillation

    def __post_init__(self) -> None:
        # Unlike the base class, this one caches no decoded frames.
        self.orders = EpochOrders(self.seed, len(self.reader.index))

    def _motion_stride(self, row: int) -> float:
        return stored_stride(self.settings.motion_stride, self.sampling.fps, self.reader.index.video(row))

    def _num_starts(self, row: int) -> int:
        """Count the frames at which a motion clip can start."""
        num_frames = self.reader.index.video(row).num_frames
        return latest_start(self.settings.motion_frames, self._motion_stride(row), num_frames) + 1

    def motion_starts(self, row: int) -> MotionStarts:
        """Return the candidate start frames for a video's motion clips."""
        index = self.reader.index
        settings = self.settings
        if index.strengths is None or not settings.threshold:
            num_starts = self._num_starts(row)
            return MotionStarts(np.arange(num_starts), num_starts)
        strengths = index.strengths.of_video(row, index.video(row).num_frames)
        every_frame = settings.threshold_of == "frame"
        if every_frame:
            # Strengths are stored as fractions of the bound, but Σ P / K (section 3.1) is in motion units.
            strengths = strengths.astype(np.float64) * index.motion_bound
        stride = self._motion_stride(row)
        return strong_starts(
            strengths, settings.motion_frames, stride, settings.threshold, every_frame, self.sampling.pad_mode
        )

    def start_counts(self) -> StartCounts | None:
        """Count the starts that pass γ, or return None if there is no threshold."""
        if not self.settings.needs_strength:
            return None
        rows = range(len(self.reader.index))
        allowed = [self.motion_starts(row).num_allowed for row in rows]
        starts = sum(map(self._num_starts, rows))
        return StartCounts(len(allowed), allowed.count(0), allowed.count(1), starts, sum(allowed))

    def motion_requests(self, row: int, sample: int) -> list[ClipRequest]:
        """Sample the query and key motion clips, with different starts if possible."""
        candidates = self.motion_starts(row).starts
        starts: list[int] = []
        for view in range(NUM_VIEWS):
            rng = generator(self.seed, MOTION_VIEW, sample, view)
            start = int(candidates[int(rng.random() * len(candidates))])
            if start in starts and len(candidates) > 1:
                remaining = candidates[candidates != start]
                start = int(remaining[int(rng.random() * len(remaining))])
            starts.append(start)

        short_side = self.sampling.short_side
        return [
            ClipRequest(
                video=row,
                start=start,
                num_frames=self.settings.motion_frames,
                stride=self._motion_stride(row),
                crop=self.sampling.crop,
                short_side=None if short_side is None else short_side[0],
                resize=self.sampling.resize,
                pad_mode=self.sampling.pad_mode,
                sample=sample,
            )
            for start in starts
        ]

    def requests(self, sample: int) -> tuple[list[ClipRequest], list[ClipRequest]]:
        """Return the (RGB, motion) requests for both views of a sample. The latter is empty for RGB only."""
        video = self.orders.video(sample)
        labels = self.reader.index.labels[video][:1]
        visual = [self._random_clip(video, sample, labels, stream=1 + view) for view in range(NUM_VIEWS)]
        if not self.settings.reads_motion:
            return visual, []
        motion = self.motion_requests(video, sample)
        if not self.settings.jitter:
            visual = [replace(request, start=motion[1 - view].start) for view, request in enumerate(visual)]
        return visual, motion

    def __getitems__(self, samples: Sequence[int]) -> Batch:
        """Load a micro-batch of B videos.

        Returns:
            ``rgb`` uint8 (2B, T, H, W, 3), with the B queries before the B keys, and ``flip`` (2B,). ``flow``,
            ``flow_scale``, ``flow_flip`` (all False) and ``colors`` use the same order. ``labels``, ``videos`` and
            ``samples`` are (B,).
        """
        pairs = [self.requests(sample) for sample in samples]
        visual = [views[view] for view in range(NUM_VIEWS) for views, _ in pairs]
        batch = self.reader.read(visual, ["rgb"])
        for name in ("labels", "videos", "samples"):
            batch[name] = batch[name][: len(samples)]

        if self.settings.reads_motion:
            motion = [views[view] for view in range(NUM_VIEWS) for _, views in pairs]
            motion_batch = self.reader.read(motion, ["flow"])
            batch |= {name: tensor for name, tensor in motion_batch.items() if name.startswith("flow")}
            batch["flow_flip"] = motion_batch["flip"]

        colors = self.sampling.color_jitter
        if colors is not None:
            rngs = [generator(self.seed, COLORS, s, 1 + view) for view in range(NUM_VIEWS) for s in samples]
            batch["colors"] = torch.tensor([sample_colors(rng, colors) for rng in rngs], dtype=torch.float32)
        return batch
