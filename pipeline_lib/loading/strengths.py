"""Read the motion strength of each frame, and select the clips with strong motion."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from pipeline_lib.artifacts.provenance import artifact_digest
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.training import PadMode
from pipeline_lib.loading.sampling import PADDING, frame_indices, latest_start
from pipeline_lib.utils.errors import UserError


@dataclass(frozen=True)
class Strengths:
    """Per-frame motion strength of all videos in one array shared by workers (300 MB for 240,000 videos)."""

    values: np.ndarray
    """Mean absolute motion as a fraction of the quantization bound, float32 in [0, 1]."""
    first: np.ndarray
    """Offset of each video in ``values``, int64 (N,)."""

    def of_video(self, video: int, video_frames: int) -> np.ndarray:
        """Return the strengths of one video, float32 (video_frames,)."""
        first = int(self.first[video])
        return self.values[first : first + video_frames]


class MotionStarts(NamedTuple):
    """Candidate starts of a video's motion clips, ascending int64 (S,) with S ≥ 1, and how many pass the threshold γ.

    If none does, ``starts`` holds the strongest clips instead.
    """

    starts: np.ndarray
    num_allowed: int


def strong_starts(
    strengths: np.ndarray,
    num_frames: int,
    stride: float,
    threshold: float,
    every_frame: bool = True,
    pad_mode: PadMode = "loop",
) -> MotionStarts:
    """Return the starts of the clips whose motion exceeds a threshold, falling back to the two strongest.

    MoDist samples only "temporal regions with strong motion cues", i.e. frames with Σ P_i / K > γ (section 3.1), and
    does not say how it handles videos without any. Dropping them would shrink the dataset, so we use the clips with the
    highest mean strength. Two are returned so that the two motion views can differ.

    Args:
        strengths: float (T,) motion strength of each frame of the video.
        num_frames: The clip length.
        stride: In stored frames.
        threshold: γ, in the unit of ``strengths``. 0 allows every start.
        every_frame: Whether each frame of a clip must exceed γ, instead of their mean.
        pad_mode: As in ``frame_indices``. Padded frames are ignored.
    """
    # Comparing in float32 would round γ.
    strengths = strengths.astype(np.float64)
    video_frames = len(strengths)
    starts = np.arange(latest_start(num_frames, stride, video_frames) + 1)
    if threshold <= 0.0:
        return MotionStarts(starts, len(starts))

    offsets = frame_indices(0, num_frames, stride, video_frames, pad_mode)
    clips = strengths[starts[:, None] + offsets[offsets != PADDING]]
    means = clips.mean(axis=1)
    strong = np.flatnonzero((clips.min(axis=1) if every_frame else means) > threshold)
    if len(strong):
        return MotionStarts(strong, len(strong))
    return MotionStarts(np.sort(np.argsort(-means, kind="stable")[:2]), 0)


def read_strengths(
    paths: Sequence[Path], ids: Sequence[str], shards: np.ndarray, video_frames: np.ndarray
) -> tuple[Strengths, list[str]]:
    """Load the motion strengths of the videos in an index, and return them with the digests of their tables.

    Args:
        paths: The strength table of each shard.
        ids: The N videos.
        shards: int (N,) index in ``paths`` of each video.
        video_frames: int (N,) stored frames per video.
    """
    first = np.cumsum(video_frames) - video_frames
    values = np.zeros(video_frames.sum(), np.float32)
    digests = []
    for shard in np.unique(shards):
        path = paths[shard]
        table = read_table(path, hint="the rule motion_strength makes it from its motion shard")
        rows = {id: row.values.to_numpy() for id, row in zip(table["id"].to_pylist(), table["strength"], strict=True)}
        digests.append(artifact_digest(path))
        for video in np.flatnonzero(shards == shard).tolist():
            strengths = rows.get(ids[video])
            if strengths is None or len(strengths) != video_frames[video]:
                raise UserError(f"{path} does not fit its motion shard ({ids[video]}): delete it and run again")
            values[first[video] : first[video] + len(strengths)] = strengths
    return Strengths(values, first), digests
