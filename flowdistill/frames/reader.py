"""Read a file or a stream by its timestamps, scale its frames, and find the time without a new image.

This file needs neither ffmpeg nor the configuration, because an export ships it.
"""

import itertools
import math
import time
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import av
import cv2
import numpy as np

from pipeline_lib.video.frame_filters import Converter, Display, Planes, deinterlaced, to_planes
from pipeline_lib.video.scan import StreamScan, open_container, stated_fps
from pipeline_lib.video.timing import NEAREST, FrameRate, VideoError, main_stream, measure_timing

TimedFrame: TypeAlias = tuple[float, av.VideoFrame]
"""Seconds since the first frame, and the frame."""

MIN_GAP_SECONDS = 0.5
"""A pause in the timestamps is missing time if it is longer than this, and than ``MIN_GAP_FRAMES`` frames."""
MIN_GAP_FRAMES = 4
MIN_FROZEN_SECONDS = 1.0
"""Frames that a recorder repeats for less time are not missing time."""
MAX_MISSING_FRACTION = 0.25
"""A window of which more is missing is no evidence, in training or in prediction."""

# Gaps are filled with frames, so a broken timestamp could cause endless work.
_MAX_GAP_SECONDS = 86_400.0
# MPEG streams may be joined from parts with unrelated clocks. A larger jump is such a joint rather than a gap.
MAX_MPEG_GAP_SECONDS = 3600.0
# Damage lasts until the next keyframe, but some streams have none and heal gradually.
_MAX_DAMAGE_SECONDS = 10.0
# The size of the decoded picture buffer of H.264.
_MAX_REORDERED_FRAMES = 16


def packet_timing(container: Any, track: Any) -> FrameRate:
    """Measure the frame rate of a file's video track. This reads all packets, but decodes none."""
    # AVI stores no presentation times, and MPEG only some.
    clock = "dts" if container.format.name in ("avi", "mpeg", "mpegts") else "pts"
    ticks = []
    with suppress(av.FFmpegError):
        for packet in container.demux(track):
            if packet.size and not packet.is_discard and getattr(packet, clock) is not None:
                ticks.append(getattr(packet, clock))
    if clock == "pts":
        ticks.sort()

    tick = float(track.time_base or 0)
    stated = (stated_fps(container, track), float(track.guessed_rate or 0))
    timing = measure_timing(tick * np.diff(ticks), tick, stated)
    if not timing.fps:
        return FrameRate(stated[0] or 25.0)

    deviations = (np.array(ticks) - ticks[0]) * tick * timing.fps - np.arange(len(ticks))
    # AVI has no presentation times, which is harmless only if the codec never reorders frames.
    has_timestamps = clock == "pts" or container.format.name == "mpegts" or track.codec_context.name == "mjpeg"
    return replace(timing, is_exact=has_timestamps and bool(np.ptp(deviations) < 0.25))


def _timestamp(frame: av.VideoFrame, track: Any) -> float | None:
    format_name = track.container.format.name
    if format_name == "mpjpeg":
        # Motion JPEG over HTTP has no timestamps, and FFmpeg would make them up.
        return time.monotonic()
    ticks = frame.dts if format_name == "avi" else frame.pts
    return None if ticks is None else ticks * float(track.time_base)


def intact_frames(scan: StreamScan, fps: float, max_jump: float = math.inf) -> Iterator[TimedFrame]:
    """Decode a video, and leave out the frames from a damaged one to the next keyframe.

    Args:
        scan: A new scan of the video.
        fps: The rate of frames that have no timestamp.
        max_jump: A timestamp that is more seconds ahead starts a new clock, as does one that is far behind.
    """
    origin = None
    second = -1 / fps
    damaged_until = 0.0
    num_errors = 0
    num_stale = 0
    for frame in scan.frames():
        timestamp = _timestamp(frame, scan.stream)
        step = math.inf if timestamp is None or origin is None else timestamp - origin - second
        if step < -MIN_GAP_SECONDS and not frame.key_frame and num_stale < _MAX_REORDERED_FRAMES:
            # After damage, a decoder releases the frames that it held back from before.
            num_stale += 1
            continue
        num_stale = 0
        if -MIN_GAP_SECONDS <= step < max_jump:
            second += max(step, 0)
        else:
            second += 1 / fps
            origin = origin if timestamp is None else timestamp - second

        if frame.key_frame and not frame.is_corrupt:
            damaged_until = 0.0
        elif scan.num_errors > num_errors or frame.is_corrupt:
            damaged_until = second + _MAX_DAMAGE_SECONDS
        num_errors = scan.num_errors
        # The first frame starts the clock, even if it is damaged.
        if second >= damaged_until or second == 0:
            yield second, frame


def _without_jitter(frames: Iterable[TimedFrame], fps: float, tolerance: float) -> Iterator[TimedFrame]:
    """Space frames evenly if they are off by at most ``tolerance`` frames, so that resampling duplicates none."""
    position = 0
    for second, frame in frames:
        if abs(second * fps - position) > tolerance:
            position = round(second * fps)
        yield position / fps, frame
        position += 1


def to_rgb(planes: Planes) -> np.ndarray:
    """Convert planes to a uint8 RGB frame (H, W, 3)."""
    luma, blue, red = planes
    chroma = [cv2.resize(plane, luma.shape[::-1]) for plane in (red, blue)]
    return cv2.cvtColor(cv2.merge([luma, *chroma]), cv2.COLOR_YCrCb2RGB)


class _Change(NamedTuple):
    """How a frame differs from the one before, in blocks of a thumbnail.

    Attributes:
        is_repeat: Whether no block changes by more than an encoder's rounding.
        is_noise: Whether most blocks change faintly.
        motion: The mean change beyond what noise and compression explain, in gray levels.
    """

    is_repeat: bool
    is_noise: bool
    motion: float

    @classmethod
    def between(cls, first: np.ndarray, second: np.ndarray) -> "_Change":
        """Compare two uint8 thumbnails (128, 128)."""
        blocks = cv2.resize(cv2.absdiff(first, second).astype(np.float32), (32, 32), interpolation=cv2.INTER_AREA)
        num_faint = np.count_nonzero((blocks > 0) & (blocks < 8))
        motion = cv2.mean(np.maximum(blocks - 12, 0))[0]
        return cls(bool(blocks.max() < 0.75), bool(num_faint > 0.6 * blocks.size), motion)


@dataclass
class _Standstill:
    """A run of repeated frames, which keyframes may interrupt. ``after`` holds the changes since its last repeat."""

    start: float
    end: float
    began_abruptly: bool
    num_noisy: int = 0
    is_frozen: bool = False
    after: list[_Change] = field(default_factory=list)

    def ends_with_jump(self) -> bool:
        """Return whether the first motion after it is far larger than the motion that follows."""
        motions = list(itertools.dropwhile(lambda motion: not motion, (change.motion for change in self.after)))
        return len(motions) > 2 and motions[0] > max(0.1, 2 * max(motions[1:4]))


class MissingTime:
    """Finds the time in which a camera delivered no new image, in constant memory and as the frames arrive.

    That is a gap in the timestamps, or a frame that a recorder repeated. Compression turns a still scene into
    identical frames too, so repeats count only with one of two further signs:

    - The sensor's noise stops. A live image shows it in every frame or, if compressed, in every keyframe.
    - The image freezes in mid-motion, and resumes with a jump.

    Args:
        fps: The rate at which frames usually arrive.

    Attributes:
        spans: Sorted, disjoint (start, end) in seconds. The list grows in place.
    """

    def __init__(self, fps: float) -> None:
        self.spans: list[tuple[float, float]] = []
        self._period = 1 / fps
        self._thumbnail: np.ndarray | None = None
        self._recent: deque[_Change] = deque(maxlen=max(3, round(fps / 2)))
        self._noise_second = 0.0
        self._noise_intervals: deque[float] = deque(maxlen=1000)
        self._standstill: _Standstill | None = None

    def add_gap(self, start: float, end: float) -> None:
        """Record that no frame arrived between two times."""
        self._add_span(start, end)
        self._noise_second += end - start
        self._standstill = None

    def add_frame(self, second: float, gray: np.ndarray) -> None:
        """Record a uint8 frame (H, W) that the source delivered."""
        # Averaging would remove the noise.
        thumbnail = cv2.resize(gray, (128, 128), interpolation=cv2.INTER_NEAREST)
        if self._thumbnail is not None:
            change = _Change.between(self._thumbnail, thumbnail)
            if change.is_repeat:
                self._add_repeat(second)
            else:
                self._add_change(second, change)
            self._recent.append(change)
        self._thumbnail = thumbnail

    def _add_repeat(self, second: float) -> None:
        still = self._standstill
        if still is None or any(change.motion > 0.1 for change in still.after):
            began_abruptly = not self._recent or sum(change.motion > 0 for change in self._recent) >= 2
            still = self._standstill = _Standstill(second, second, began_abruptly)
        still.end = second + self._period
        still.num_noisy += any(change.is_noise for change in still.after)
        still.after.clear()

        if len(self._noise_intervals) < 3:
            return
        interval = max(*self._noise_intervals, still.start - self._noise_second)
        if second - max(still.start, self._noise_second) > max(MIN_FROZEN_SECONDS, 2.5 * interval):
            still.is_frozen = True
            # An encoder refines a repeated frame for about two keyframes, which looks like noise.
            self._add_span(max(still.start, self._noise_second - 2.5 * interval), still.end)

    def _add_change(self, second: float, change: _Change) -> None:
        still = self._standstill
        if still is not None:
            still.after.append(change)
            is_over = len(still.after) == self._recent.maxlen
            is_suspect = still.began_abruptly and still.num_noisy <= 2 and still.end - still.start >= MIN_FROZEN_SECONDS
            if is_over and is_suspect and still.ends_with_jump():
                self._add_span(still.start, still.end)
            if still.is_frozen and (is_over or change.is_noise or change.motion):
                # An outage says nothing about how often this camera shows noise.
                self._noise_second = second
                is_over = True
            if is_over:
                self._standstill = None

        if change.is_noise:
            self._noise_intervals.append(second - self._noise_second)
            self._noise_second = second

    def _add_span(self, start: float, end: float) -> None:
        if self.spans and start < self.spans[-1][1] + MIN_GAP_SECONDS:
            self.spans[-1] = (self.spans[-1][0], end)
        else:
            self.spans.append((start, end))


def missing_fraction(spans: Sequence[tuple[float, float]], times: np.ndarray, window: float) -> np.ndarray:
    """Return the fraction of each window that is missing, as float (T,).

    Args:
        spans: Sorted, disjoint (start, end) in seconds.
        times: The middle of each window, (T,).
        window: Seconds per window.

    Examples:
        >>> missing_fraction([(2.0, 5.0)], np.array([0.5, 2.0, 3.0]), window=2.0).tolist()
        [0.0, 0.5, 1.0]
    """
    if not len(spans):
        return np.zeros(len(times))
    edges = np.array(spans)
    lengths = edges[:, 1] - edges[:, 0]
    totals = np.column_stack([np.zeros(len(edges)), lengths]).cumsum()
    before, after = (np.interp(times + shift, edges.ravel(), totals) for shift in (-window / 2, window / 2))
    return np.asarray((after - before) / window)


class Reader:
    """Turns decoded frames into evenly spaced, upright frames. It can be read once.

    Args:
        frames: The frames in the order of their times.
        timing: Their rate.
        scan: The scan that decodes them, unless they come from an array.
        duration: The seconds that the header promises. If the frames end earlier, the rest is missing time.
        unused_bits: The high bits of 16-bit samples that are always zero, e.g. 4 for a 12-bit camera.

    Attributes:
        fps: The frame rate. If it varies, the rate that the video sustains.
        start: The time of the first frame in a player, in seconds. It is above 0 if the sound starts earlier.
        display: The size and orientation in which a player shows the frames.
        frames: The deinterlaced frames that have not been read yet, with their times.
        problem: How the video is truncated or damaged, as ``reason: detail``. It is set when the last frame is read.
        missing: The ``MissingTime.spans`` that have been found so far, in seconds since the first frame.

    Raises:
        VideoError: If there is no frame.
    """

    def __init__(
        self,
        frames: Iterator[TimedFrame],
        timing: FrameRate,
        scan: StreamScan | None = None,
        duration: float = 0.0,
        unused_bits: int = 0,
    ) -> None:
        first = next(frames, None)
        if first is None:
            raise VideoError("undecodable: no frame decodes")
        assert timing.fps is not None
        self.fps = timing.min_fps or timing.fps
        self.missing: list[tuple[float, float]] = []
        self.start = scan.start_offset() if scan else 0.0
        self.problem = ""
        self._period = 1 / timing.fps
        self._duration = duration

        _, frame = first
        pixel_aspect = float(scan.stream.sample_aspect_ratio or 1) if scan else 1.0
        self.display = Display(frame, pixel_aspect, unused_bits)

        self.frames: Iterator[TimedFrame] = itertools.chain([first], frames)
        if scan:
            self.frames = self._with_verdict(self.frames, scan)
        if frame.interlaced_frame:
            self.frames = deinterlaced(self.frames)
        if timing.min_fps is None:
            self.frames = _without_jitter(self.frames, timing.fps, tolerance=0.5 if timing.is_exact else 3)

    @classmethod
    def of_file(cls, scan: StreamScan, timing: FrameRate, unused_bits: int = 0) -> "Reader":
        """Create a reader of a video file.

        Args:
            scan: A new scan of the open file.
            timing: The file's ``packet_timing``.
            unused_bits: The high bits of 16-bit samples that are always zero.
        """
        assert timing.fps is not None
        track = scan.stream
        max_jump = MAX_MPEG_GAP_SECONDS if track.container.format.name in ("mpeg", "mpegts") else math.inf
        # A header that does not count the frames has only an estimate.
        duration = float(track.duration * (track.time_base or 0)) if track.frames and track.duration else 0.0
        return cls(intact_frames(scan, timing.fps, max_jump), timing, scan, duration, unused_bits)

    def _with_verdict(self, frames: Iterable[TimedFrame], scan: StreamScan) -> Iterator[TimedFrame]:
        yield from frames
        self.problem = scan.result().problem

    def _shown(self) -> Iterator[tuple[av.VideoFrame, float, float]]:
        """Yield each frame with the times at which it appears and disappears."""
        start, frame = next(self.frames)
        for end, next_frame in self.frames:
            yield frame, start, end
            start = end
            frame = next_frame
        end = start + self._period
        yield frame, start, self._duration if self._duration > end + MIN_GAP_SECONDS else end

    def planes(
        self, fps: float, short_side: int, square: bool = False, normalize_contrast: bool = False
    ) -> Generator[Planes, None, None]:
        """Yield the frames of ``resample``, upright and scaled.

        Args:
            fps: Frames to yield per second.
            short_side: Larger frames are downscaled to this short side, in pixels.
            square: Whether to resize to exactly ``short_side`` × ``short_side`` instead.
            normalize_contrast: Whether to stretch the levels to the full range.
        """
        convert = self.display.converter(short_side, square, normalize_contrast)
        return (planes for _, planes in self.resample(fps, convert))

    def resample(self, fps: float, convert: Converter) -> Iterator[tuple[av.VideoFrame, Planes]]:
        """Yield the frame that is shown at ``i / fps`` seconds, before and after ``convert``, and find missing time.

        The last frame before a gap fills it. A gap of more than a day raises ``VideoError``.
        """
        detector = MissingTime(min(fps, self.fps))
        self.missing = detector.spans

        count = 0
        for frame, start, end in self._shown():
            if end - start > _MAX_GAP_SECONDS:
                raise VideoError(f"clock gap: no frame comes for {end - start:.0f} s after {start:.0f} s")
            num_copies = math.ceil((end - NEAREST * self._period) * fps) - count
            if num_copies > 0:
                planes = to_planes(convert(frame))
                detector.add_frame(start, planes[0])
            if end - start > max(MIN_GAP_SECONDS, MIN_GAP_FRAMES / self.fps):
                detector.add_gap(start + self._period, end)
            for _ in range(num_copies):
                count += 1
                yield frame, planes


def open_video(path: str) -> Reader:
    """Open a video file that you trust."""
    # A playlist must not make the reader open a network connection.
    open_file = partial(open_container, path, {"protocol_whitelist": "file"})
    with open_file() as container:
        # Only 16-bit video is decoded here, to find the bits that it uses.
        scan = StreamScan(container, Path(path), decodes_all=False)
        deque(scan.frames(), maxlen=0)
        unused_bits = scan.result().unused_bits
    with open_file() as container:
        timing = packet_timing(container, main_stream(container))
    return Reader.of_file(StreamScan(open_file(), Path(path)), timing, unused_bits)
