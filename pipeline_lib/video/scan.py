"""Decode a video stream packet by packet, and find its frame rate and any damage on the way.

The manifest, inference and the exported script all judge a file with ``StreamScan``. A file is damaged if the demuxer
or the decoder reports an error, and truncated if it lacks bytes or packets that its container declares. Frames are not
counted against the duration, because an intact file that was cut without re-encoding has gaps between its frames.

This file needs only PyAV and NumPy, because an export ships it.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

import av
import numpy as np
from av.container import InputContainer

from pipeline_lib.video.corruption import (
    asf_size,
    avi_repeats,
    ends_early,
    is_avi,
    is_mp4,
    lacks_end,
    mp4_boxes,
    read_head,
)
from pipeline_lib.video.timing import (
    FrameRate,
    VideoError,
    count_unused_bits,
    main_stream,
    measure_timing,
    video_streams,
)

MIN_START_OFFSET = 0.5
"""Smallest start offset reported, in seconds. After a stream-copy cut, audio starts at once but video starts at the
next keyframe."""

# Containers whose header stores the duration of the complete file.
_STATES_DURATION = frozenset({"matroska", "flv", "asf", "mxf", "gxf", "nut", "rm", "wtv"})
# Without decoding, the frame rate comes from this many packets.
_TIMED_PACKETS = 128
# ffmpeg closes larger jumps in the clock of MPEG-TS and MPEG-PS (its option dts_delta_threshold).
_JUMP_SECONDS = 10.0
# ffmpeg declares this many frames in an AVI header that it cannot correct later, as in a pipe.
_UNKNOWN_AVI_FRAMES = 1 << 30


def open_container(source: Any, options: dict[str, str], **arguments: Any) -> InputContainer:
    """Open a file, an address or a file object for reading, even if its metadata is not valid UTF-8.

    ``options`` are those of libavformat, and should restrict the protocols. ``arguments`` are passed to ``av.open``.
    """
    # Since version 19, PyAV tolerates such metadata by itself and no longer has this argument.
    if int(av.__version__.split(".")[0]) < 19:
        arguments["metadata_errors"] = "replace"
    return cast(InputContainer, av.open(source, "r", options=options, **arguments))


def first_line(error: Exception) -> str:
    """Return the first line of the error message, without the machine-specific path."""
    text = getattr(error, "strerror", None) or str(error)
    return (text.splitlines() or [type(error).__name__])[0]


def has_16_bits(frame: av.VideoFrame) -> bool:
    """Return whether a frame has 16-bit samples, of which a camera may use only some bits."""
    components = frame.format.components
    return bool(components) and components[0].bits == 16


@dataclass(frozen=True)
class ScanResult:
    """What a scan has found. The attributes are those of ``Probe``."""

    stream: int
    fps: float | None
    stated_fps: float | None
    start_offset: float
    seconds: float | None
    problem: str
    num_frames: int | None = None
    min_fps: float | None = None
    unused_bits: int = 0


def stated_fps(container: InputContainer, stream: av.VideoStream) -> float | None:
    """Return the frame rate that a stream declares."""
    fps = stream.average_rate or stream.guessed_rate
    if fps and stream.guessed_rate and fps * (stream.time_base or 0) == 1:
        # For DV, libavformat reports the clock frequency (60,000 Hz) as the average frame rate.
        fps = min(fps, stream.guessed_rate)
    if container.format.name in ("h264", "hevc"):
        # libavformat reports 25 fps for any raw stream, whatever its own header says.
        fps = stream.codec_context.framerate or fps
    return float(fps) if fps else None


def _is_clearly_fewer(count: int, expected: int) -> bool:
    # Some writers miscount, and some encoders write an occasional packet without a frame.
    return count < expected - max(1, expected // 50)


def _best_effort_timestamps(frames: Iterable[av.VideoFrame]) -> Iterator[tuple[int | None, av.VideoFrame]]:
    """Yield each frame with its PTS, or with its DTS if that has failed to increase less often.

    This is libavcodec's ``best_effort_timestamp``, which the ffmpeg command uses and PyAV does not expose.
    """
    last_pts = last_dts = -math.inf
    num_faulty_pts = num_faulty_dts = 0
    for frame in frames:
        if frame.pts is not None:
            num_faulty_pts += frame.pts <= last_pts
            last_pts = frame.pts
        if frame.dts is not None:
            num_faulty_dts += frame.dts <= last_dts
            last_dts = frame.dts
        trusts_pts = frame.pts is not None and (frame.dts is None or num_faulty_pts <= num_faulty_dts)
        yield frame.pts if trusts_pts else frame.dts, frame


class StreamScan:
    """One pass over the main video stream of a file. Read ``frames`` to the end, and then call ``result``.

    Args:
        container: The open file.
        path: Its path. A pipe or a camera has none, and may never end, so only its latest timestamps are kept.
        decodes_all: Whether to decode every frame. Otherwise the first one is decoded, and the first packets are timed.
            16-bit video is always decoded, to find the bits that it uses.
        tail: For a pipe, the buffer in which its reader keeps the last ``TAIL_BYTES``.

    Attributes:
        stream: The main video stream.
        sizes: The ``(height, width)`` of all decoded frames.
        errors: An error of the demuxer or the decoder for each error code that has occurred.
        num_errors: How many errors have occurred so far.
        demuxer_error: The error that ended ``frames`` before the end of the source, if any.

    Raises:
        VideoError: If the file has no video stream, or no decoder supports it.
    """

    def __init__(
        self, container: InputContainer, path: Path | None, decodes_all: bool = True, tail: bytearray | None = None
    ) -> None:
        if not video_streams(container):
            stream_types = ", ".join(sorted({stream.type for stream in container.streams})) or "nothing"
            raise VideoError(f"no video stream: the file holds {stream_types}")
        self.stream = main_stream(container)
        if self.stream.codec_context is None:
            raise VideoError("undecodable: no decoder for its codec")
        # With threads, a decoder does not flag every damaged frame.
        self.stream.codec_context.thread_count = 1

        self._container = container
        self._path = path
        self._tail = tail
        self._head = read_head(path) if path else b""
        self._decodes_all = decodes_all
        # Decoding updates the stream's properties, so the header is read first.
        self._stated_fps = stated_fps(container, self.stream)
        self._num_declared = self.stream.frames
        if is_mp4(self._head) and self._num_declared:
            # The index leaves out the packets that an edit list makes unnecessary.
            self._num_declared = min(self._num_declared, len(self.stream.index_entries))
        self._has_clock_jumps = bool(container.format.flags & av.format.Flags.ts_discont.value)
        # AVI stores no presentation times, and MPEG only some.
        self._clock = "dts" if is_avi(self._head) or self._has_clock_jumps else "pts"

        self.sizes: set[tuple[int, int]] = set()
        self.errors: dict[int | None, av.FFmpegError] = {}
        self.num_errors = 0
        self.demuxer_error: av.FFmpegError | None = None
        self._damage = ""
        self._num_frames = 0
        self._first_frame: av.VideoFrame | None = None
        self._frame_ticks = deque[int | None](maxlen=None if path else _TIMED_PACKETS)
        self._packet_ticks = deque[int | None](maxlen=None if path else _TIMED_PACKETS)
        self._unused_bits: set[int] = set()
        self._last_dts: int | None = None
        self._keyframe_pts = math.inf
        self._shown_pts: set[int] = set()
        self._end_seconds = 0.0
        self._end_byte = 0

    @property
    def first_frame(self) -> av.VideoFrame:
        """The first decoded frame. Raises ``VideoError`` if there is none."""
        if self._first_frame is None:
            raise VideoError(f"undecodable: {self._damage or 'no frame could be decoded'}")
        return self._first_frame

    @property
    def _needs_frames(self) -> bool:
        return self._decodes_all or not self._num_frames

    def frames(self) -> Iterator[av.VideoFrame]:
        """Yield the frames that decode, including damaged ones."""
        try:
            for packet in self._container.demux():
                if packet.pts is not None and packet.time_base:
                    packet_end = (packet.pts + (packet.duration or 0)) * float(packet.time_base)
                    self._end_seconds = max(self._end_seconds, packet_end)
                if packet.stream is None or packet.stream.index != self.stream.index:
                    continue

                if packet.size:
                    self._add_packet(packet)
                if self._needs_frames:
                    yield from self._decode(packet)
                elif len(self._packet_ticks) >= _TIMED_PACKETS:
                    break
        except av.FFmpegError as error:
            self.demuxer_error = error
            self._add_error(error)

    def _add_packet(self, packet: av.Packet) -> None:
        self._packet_ticks.append(getattr(packet, self._clock))
        self._last_dts = packet.dts
        if packet.pts is None or not is_mp4(self._head):
            return
        if packet.is_keyframe:
            self._keyframe_pts = packet.pts
        # A frame that is shown before its keyframe refers to earlier frames, which a cut may have removed.
        if packet.pts >= self._keyframe_pts and not packet.is_discard:
            self._shown_pts.add(packet.pts)

    def _decode(self, packet: av.Packet) -> Iterator[av.VideoFrame]:
        if packet.size and packet.pos is not None:
            self._end_byte = packet.pos + packet.size
        if packet.is_corrupt:
            self._add_damage(f"a packet is incomplete after {self._num_frames} frames")
        try:
            frames = packet.decode()
        except av.FFmpegError as error:
            self._add_error(error)
            return

        for frame in frames:
            if frame.is_corrupt:
                self._add_damage(f"frame {self._num_frames} is damaged")
            self._first_frame = self._first_frame or frame
            self.sizes.add((frame.height, frame.width))
            self._num_frames += 1
            self._frame_ticks.append(getattr(frame, self._clock))
            if has_16_bits(frame):
                self._unused_bits.add(count_unused_bits(frame))
                self._decodes_all = True
            yield frame

    def _add_damage(self, detail: str) -> None:
        self._damage = self._damage or detail

    def _add_error(self, error: av.FFmpegError) -> None:
        self.errors[error.errno] = error
        self.num_errors += 1
        if self._needs_frames:
            self._add_damage(f"{first_line(error)} after {self._num_frames} frames")

    def result(self) -> ScanResult:
        """Summarize the frames that have been read. Raise ``VideoError`` if there are none."""
        ticks = list(self._frame_ticks) if self._decodes_all else self._first_packet_ticks()
        timing = self._frame_rate(ticks)
        fps = timing.fps
        stated = self._stated_fps
        if not self._decodes_all and fps and stated and self._has_field_packets(fps / stated):
            fps = stated
        is_header_wrong = stated and fps and not timing.min_fps and abs(stated / fps - 1) > 0.05

        start_offset = self.start_offset()
        duration = self._container.duration
        result = ScanResult(
            stream=video_streams(self._container).index(self.stream),
            fps=fps,
            stated_fps=stated if is_header_wrong else None,
            start_offset=start_offset,
            seconds=duration / av.time_base - start_offset if duration else None,
            problem=f"damaged packet: {self._damage}" if self._damage else "",
        )
        if not self._decodes_all:
            return result

        intervals = self._intervals(ticks)
        num_untimed = self._num_frames - len(intervals)
        return replace(
            result,
            num_frames=self._num_frames,
            # Truncation also corrupts the last packet, so report it first as the root cause.
            problem=self._truncation() or result.problem or self._lost_frames() or timing.problem,
            seconds=round(float(intervals.sum()) + num_untimed / fps, 6) if fps else result.seconds,
            # ffmpeg counts frames anew after a change of size, so only the timestamps can select them.
            min_fps=timing.min_fps or (fps if len(self.sizes) > 1 else None),
            unused_bits=min(self._unused_bits, default=0),
        )

    def expected_rate(self, container: InputContainer) -> FrameRate:
        """Predict the frame rate once the first frame is known, from the packets of a second handle of the file."""
        ticks = []
        with suppress(av.FFmpegError):
            for packet in container.demux(container.streams[self.stream.index]):
                if packet.size and not packet.is_discard:
                    ticks.append(getattr(packet, self._clock))
        if self._clock == "pts" and None not in ticks:
            ticks.sort()

        first_tick = getattr(self.first_frame, self._clock)
        return self._frame_rate(ticks[ticks.index(first_tick) :] if first_tick in ticks else [])

    def with_end_times(self, frames: Iterable[av.VideoFrame], fps: float) -> Iterator[tuple[float, av.VideoFrame]]:
        """Yield each frame with the time until which ffmpeg shows it, in seconds since the first frame.

        Args:
            frames: All frames of this scan.
            fps: The rate of frames whose duration is unknown.
        """
        tick = float(self.stream.time_base or 0)
        is_pts_unknown = is_avi(self._head)
        timed = ((frame.dts, frame) for frame in frames) if is_pts_unknown else _best_effort_timestamps(frames)

        end = 0.0
        start, frame = next(timed)
        for next_start, next_frame in timed:
            seconds = 1 / fps if start is None or next_start is None else (next_start - start) * tick
            is_jump = self._has_clock_jumps and not 0 <= seconds <= _JUMP_SECONDS
            end += 1 / fps if is_jump else seconds
            yield end, frame
            start, frame = next_start, next_frame
        yield end + (frame.duration * tick if frame.duration and not is_pts_unknown else 1 / fps), frame

    def _frame_rate(self, ticks: list[int | None]) -> FrameRate:
        """Measure the rate of frames with these timestamps. If they are too few, return the rate in the header."""
        stated = (self._stated_fps, float(self.stream.guessed_rate or 0))
        timing = measure_timing(self._intervals(ticks), float(self.stream.time_base or 0), stated)
        return replace(timing, fps=timing.fps or self._stated_fps)

    def _intervals(self, ticks: list[int | None]) -> np.ndarray:
        """Return the seconds between consecutive frames, where both have a timestamp."""
        intervals = float(self.stream.time_base or 0) * np.diff(np.array(ticks, float))
        intervals = intervals[~np.isnan(intervals)]
        return intervals[np.abs(intervals) <= _JUMP_SECONDS] if self._has_clock_jumps else intervals

    def _first_packet_ticks(self) -> list[int | None]:
        """Return the sorted timestamps of the packets so far. After the last DTS, B-frames may still be missing."""
        if None in self._packet_ticks or self._last_dts is None:
            return []
        return [tick for tick in sorted(cast("Iterable[int]", self._packet_ticks)) if tick <= self._last_dts]

    def start_offset(self) -> float:
        """Return the seconds from the start of the file to its first frame, or 0 below ``MIN_START_OFFSET``."""
        if self.first_frame.time is None or is_avi(self._head):
            return 0.0
        offset = self.first_frame.time - (self._container.start_time or 0) / av.time_base
        return round(offset, 3) if offset >= MIN_START_OFFSET else 0.0

    def _truncation(self) -> str:
        """Return the rejection reason if a fully read file ends early, otherwise ""."""
        if self._path is None:
            if self._tail and lacks_end(self._container.format.name, bytes(self._tail)):
                return f"truncated: the file's end is missing, after {self._num_frames} frames"
            return "" if self._num_declared == _UNKNOWN_AVI_FRAMES else self._missing_end()

        declared = self._num_declared
        num_packets = len(self._packet_ticks)
        if is_avi(self._head):
            # An AVI header counts chunks, including the empty ones for repeated frames.
            num_packets += avi_repeats(self._path, self.stream.index)
        if _is_clearly_fewer(num_packets, declared) or (is_mp4(self._head) and mp4_boxes(self._path)[1]):
            detail = f"{self._num_frames} of {declared} frames decode" if declared else "the file ends early"
            return f"truncated: {detail}"

        size = self._path.stat().st_size
        if size < asf_size(self._head) * 49 // 50:
            return f"truncated: {size} of {asf_size(self._head)} bytes"

        if not declared and self._missing_end():
            return self._missing_end()

        if ends_early(self._path, self._container.format.name, self._end_byte):
            return f"truncated: the file's end is missing, after {self._num_frames} frames"
        return ""

    def _missing_end(self) -> str:
        """Return the rejection reason if the packets end clearly before the declared duration, otherwise ""."""
        seconds = (self._container.duration or 0) / av.time_base
        if self._end_seconds < seconds - self._duration_tolerance(seconds):
            return f"truncated: ends at {self._end_seconds:.1f} s of {seconds:.1f} s"
        return ""

    def _lost_frames(self) -> str:
        """Return the rejection reason if the decoder has skipped packets without an error, otherwise ""."""
        num_shown = len(self._shown_pts)
        num_decoded = len(self._shown_pts.intersection(self._frame_ticks))
        # Other containers also have packets for repeated or invisible frames.
        if not is_mp4(self._head) or self._num_frames >= len(self._packet_ticks):
            return ""
        if not _is_clearly_fewer(num_decoded, num_shown) or self._has_field_packets(num_shown / max(num_decoded, 1)):
            return ""
        return f"damaged packet: {num_shown - num_decoded} frames do not decode"

    def _has_field_packets(self, packets_per_frame: float) -> bool:
        """Return whether each field of an interlaced frame is a packet of its own."""
        return self.first_frame.interlaced_frame and round(packets_per_frame, 1) == 2

    def _duration_tolerance(self, seconds: float) -> float:
        """Return how much earlier than its declared duration an intact file may end."""
        if _STATES_DURATION & set(self._container.format.name.split(",")):
            return max(2 / self._stated_fps if self._stated_fps else 0.1, 0.1, seconds / 50)
        # libavformat may have estimated the duration from the file size or the bit rate.
        return max(1.0, seconds / 10)
