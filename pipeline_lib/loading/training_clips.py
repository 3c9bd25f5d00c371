"""Summarize the duration, frame rate and shape of training clips, so that inference can flag videos that differ.

A weights file stores the summary under ``training_clips``. That is outside its content digest, so no job depends on it.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import ArrayLike

from pipeline_lib.artifacts.tables import read_table

if TYPE_CHECKING:
    from pipeline_lib.loading.index import ClipIndex

PROPERTIES = ("seconds", "fps", "aspect_ratio")


class Range(NamedTuple):
    """The 2nd, 50th and 98th percentile. Unlike the extremes, these are robust to a stray untrimmed video."""

    low: float
    median: float
    high: float


TrainingClips: TypeAlias = Mapping[str, Range]
"""The range of each of the ``PROPERTIES`` that is known. ``source_fps`` is the rate before resampling."""


def summarize_clips(seconds: ArrayLike, fps: ArrayLike, aspect_ratio: ArrayLike) -> dict[str, Range]:
    """Compute the range of each property from its values (N,). Zeros and values that are not finite are unknown."""
    ranges = {}
    for name, column in zip(PROPERTIES, (seconds, fps, aspect_ratio), strict=True):
        values = np.asarray(column, float)
        values = values[np.isfinite(values) & (values > 0)]
        if len(values):
            low, high = np.percentile(values, [2, 98], method="nearest")
            ranges[name] = Range(*np.round([low, np.median(values), high], 6).tolist())
    return ranges


def source_rates(fps: ArrayLike) -> dict[str, Range]:
    """Summarize the frame rates (N,) of the original videos, if any are known, under the name ``source_fps``."""
    ranges = summarize_clips([], fps, [])
    return {"source_fps": ranges["fps"]} if ranges else {}


def typical_fps(clips: TrainingClips) -> float | None:
    """Return the median frame rate of the training videos, before resampling if that is known."""
    rates = clips.get("source_fps") or clips.get("fps")
    return rates.median if rates else None


def summarize_index(index: "ClipIndex") -> dict[str, Range]:
    """Summarize the stored frames of a subset. Frames that were squeezed to a square have lost their aspect ratio."""
    is_square = (index.frame_format or {}).get("square")
    fps = np.where(index.fps > 0, index.fps, np.nan)
    return summarize_clips(index.video_frames / fps, fps, [] if is_square else index.widths / index.heights)


def summarize_manifest(path: Path, split: int) -> dict[str, Range]:
    """Summarize the training videos of a split, as far as the manifest has probed them."""
    subset = f"subset_{split}"
    columns = [subset, "status", "start", "end", "num_frames", "fps", "width", "height"]
    videos = read_table(path, columns).to_pandas().reindex(columns=columns)
    videos = videos[(videos[subset] == "train") & (videos["status"] == "accepted")]
    seconds = (videos["end"] - videos["start"]).fillna(videos["num_frames"] / videos["fps"])
    ranges = summarize_clips(seconds, videos["fps"], videos["width"] / videos["height"])
    return ranges | source_rates(videos["fps"])
