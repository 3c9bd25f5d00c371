"""Select a file's video stream, measure its frame rate and its bit depth, and find its duplicate frames."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

THUMBNAIL_SIDE = 64
"""Approximate size, in pixels, of the images that :func:`frame_change` compares."""
RATE_TOLERANCE = 0.02
"""Relative difference up to which two frame rates, such as 29.97 and 30, count as the same."""
NEAREST = 0.49
"""Resampling takes the source frame nearest in time: the last one up to this many frames later. 0.5 would give ties."""

# Resampling fills a pause with one frame, so a video is rejected if a pause exceeds both limits.
_GAP_SECONDS = 600.0
_GAP_FRAMES = 1000
# An interval is a pause if it is this many times the upper quartile.
_PAUSE = 4
# A cut can leave gaps before this many of the last frames, one per level of a B-frame pyramid.
_TAIL_FRAMES = 3
_MAX_B_FRAMES = 16
# A re-encoded repeat differs by coding noise: less than this fraction of the changes around it, which must be visible.
_REPEAT_FRACTION = 0.25
_VISIBLE_LEVELS = 6.0
# Frames dropped here and there give short runs of repeats. A camera with 1 fps, exported at 60, gives the longest.
_SHORT_RUN = 2
_LONG_RUN = 60


class VideoError(ValueError):
    """A video cannot be read as requested."""


def _has_disposition(stream: Any, name: str) -> bool:
    # By name, because the flow stage imports this module in an environment without PyAV.
    flag = type(stream.disposition)[name]
    return flag in stream.disposition


def video_streams(container: Any) -> list[Any]:
    """List the video streams of a PyAV container, without cover art."""
    return [stream for stream in container.streams.video if not _has_disposition(stream, "attached_pic")]


def main_stream(container: Any) -> Any:
    """Select among ``video_streams`` as players do: the default one, then the largest, then the first.

    Single-frame streams are treated as cover art even if they are not flagged as such. PyAV's ``streams.best`` ignores
    the size, and can select a preview.
    """

    def rank(stream: Any) -> tuple[bool, bool, bool, int]:
        context = stream.codec_context
        area = context.width * context.height if context is not None else 0
        return context is not None, stream.frames != 1, _has_disposition(stream, "default"), area

    return max(video_streams(container), key=rank)


def count_unused_bits(frame: Any) -> int:
    """Count the high bits that are zero in all 16-bit samples of a PyAV frame. Cameras use 8, 10, 12 or 14 bits."""
    dtype = ">u2" if frame.format.is_big_endian else "<u2"
    largest = 0
    for plane in frame.planes:
        samples = np.frombuffer(plane, dtype).reshape(plane.height, -1)
        width = plane.width * len(frame.format.components) // len(frame.planes)
        largest = max(largest, int(samples[:, :width].max()))
    return min(8, (16 - largest.bit_length()) // 2 * 2)


@dataclass(frozen=True)
class FrameRate:
    """The frame rate of a video, as measured from its timestamps.

    Attributes:
        fps: Mean frame rate, not counting pauses. None without two distinct timestamps.
        min_fps: The rate that a variable frame rate reaches 90% of the time. None if the frames are evenly spaced.
        problem: The rejection reason for a gap in the timestamps, or empty.
        is_exact: Whether every frame's index is known to follow from its timestamp.
    """

    fps: float | None = None
    min_fps: float | None = None
    problem: str = ""
    is_exact: bool = False


def without_cut_tail(intervals: np.ndarray) -> np.ndarray:
    """Drop the last of the intervals (N,) between frames if they alone have gaps.

    A cut without re-encoding ends in decoding order, so it loses the B-frames between the last frames that it shows.

    Examples:
        >>> without_cut_tail(np.array([1, 1, 1, 1, 1, 2, 2])).tolist()
        [1, 1, 1, 1]
    """
    body = intervals[:-_TAIL_FRAMES]
    if len(body) < _TAIL_FRAMES or np.ptp(body) >= body.mean() / 2:
        return intervals
    num_lost = round(intervals[-_TAIL_FRAMES:].sum() / body.mean()) - _TAIL_FRAMES
    return body if 0 < num_lost <= _MAX_B_FRAMES else intervals


def measure_timing(intervals: np.ndarray, tick: float, stated: Iterable[float | None]) -> FrameRate:
    """Measure the frame rate.

    Args:
        intervals: (N,) seconds between consecutive frames.
        tick: Resolution of the timestamps, in seconds.
        stated: Nominal rates. The first that agrees with the timestamps is used, since it has no rounding error.
    """
    if not (intervals > 0).any():
        return FrameRate()

    # In a short clip, the gaps that a cut leaves would pass for a lower or a variable frame rate.
    body = without_cut_tail(intervals)
    if intervals.mean() > (1 + RATE_TOLERANCE) * body.mean():
        intervals = body

    typical = np.quantile(intervals[intervals > 0], 0.75, method="lower")
    # A step back is either half of a swap, which cancels, or the start of a joined recording.
    running = np.sort(intervals[np.abs(intervals) <= _PAUSE * typical])
    seconds = float(running.sum())
    if seconds <= 0:
        return FrameRate()

    tolerance = max(min(1.01 * tick, seconds / 50), seconds / 500)
    agreeing = (rate for rate in stated if rate and abs(len(running) / rate - seconds) <= tolerance)
    fps = next(agreeing, float(f"{len(running) / seconds:.5g}"))

    min_fps = None
    drift = np.cumsum(intervals[intervals >= -_PAUSE * typical] - seconds / len(running))
    if np.abs(drift).max() > max(2.5 / fps, tick):
        slow = running[np.argmax(np.cumsum(running) >= 0.9 * seconds)]
        # Rounded timestamps alone make an interval up to a tick longer.
        min_fps = fps if slow <= 1.02 / fps + min(tick, 0.001) else float(f"{1 / slow:.4g}")

    longest = int(intervals.argmax())
    if intervals[longest] > max(_GAP_SECONDS, _GAP_FRAMES * typical):
        problem = f"clock gap: frame {longest + 1} comes {intervals[longest]:.0f} s after the one before"
        return FrameRate(fps, min_fps, problem)
    return FrameRate(fps, min_fps)


def stored_fps(source_fps: float, format_fps: float | None, decimate: bool) -> float:
    """Return the rate at which a frame format stores a video. It never exceeds the video's own.

    Args:
        source_fps: The rate that the video sustains.
        format_fps: The rate of the frame format, or None to keep every frame.
        decimate: Whether to keep every k-th frame, for the largest k that still reaches ``format_fps``.

    Examples:
        >>> [stored_fps(fps, 15, decimate=True) for fps in (10, 25, 29.97, 60)]
        [10.0, 25.0, 14.985, 15.0]
    """
    if format_fps is None:
        return source_fps
    if not decimate:
        return min(source_fps, format_fps)
    step = int((1 + RATE_TOLERANCE) * source_fps / format_fps)
    return source_fps / max(step, 1)


def frame_change(first: np.ndarray, second: np.ndarray) -> float:
    """Return the mean absolute difference of two (H, W) thumbnails in the 4 × 4 block where it is largest.

    A mean over the whole image would miss a small subject.
    """
    rows = first.shape[0] // 4
    columns = first.shape[1] // 4
    difference = np.abs(first.astype(np.float32) - second)[: 4 * rows, : 4 * columns]
    return float(difference.reshape(rows, 4, columns, 4).sum(axis=(1, 3)).max(initial=0)) / 16


def distinct_frames(changes: Sequence[float]) -> np.ndarray:
    """Return the ascending indices of the frames that do not repeat their predecessor.

    Repeats are a run of small changes between two large ones. A still scene is none, so a long run counts only if
    the changes around it are single steps, not the end or start of a continuous motion.

    Args:
        changes: The :func:`frame_change` between consecutive frames, in 8-bit levels.
    """
    runs = []
    # A run may reach either end of the video.
    padded = [0.0, np.inf, *changes, np.inf, 0.0]
    for before in range(1, len(changes) + 1):
        noise = 0.0
        for after in range(before + 2, min(before + 2 + _LONG_RUN, len(padded) - 1)):
            noise = max(noise, padded[after - 1])
            if noise >= _REPEAT_FRACTION * padded[before]:
                break
            step = min(padded[before], padded[after])
            if max(_VISIBLE_LEVELS, noise / _REPEAT_FRACTION) < step < np.inf:
                are_single = max(padded[before - 1], padded[after + 1]) < _REPEAT_FRACTION * step
                if are_single or after - before - 1 <= _SHORT_RUN:
                    runs.append(range(before, after - 1))
                break

    # At an end, one step alone is little evidence: the run must be no longer than one between two steps.
    longest = max([_SHORT_RUN, *(len(run) for run in runs if run[0] > 1 and run[-1] < len(changes))])
    repeats = [frame for run in runs if len(run) <= longest for frame in run]
    return np.delete(np.arange(len(changes) + 1), repeats)
