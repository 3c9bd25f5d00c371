"""Probing of a video file for its frame count, frame rate and size, or the reason why it is unusable.

This uses PyAV because imageio-ffmpeg ships no ffprobe. Decoding is single-threaded and packet by packet, to catch
errors that the ffmpeg command ignores.
"""

import errno
import io
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple, Self, cast

import av
import av.logging
import numpy as np
import simplejpeg
from av.container import InputContainer
from av.video.reformatter import VideoReformatter

from pipeline_lib.utils.errors import NO_ANSWER
from pipeline_lib.video.content import (
    HEAD_BYTES,
    JPEG_START,
    frames_digest,
    hash_file,
    not_regular,
    read_frame_folder,
    read_through,
)
from pipeline_lib.video.corruption import asf_size, avi_repeats, ends_early, is_avi, is_mp4, mp4_boxes
from pipeline_lib.video.ffmpeg import FORMATS, PROTOCOLS, SQUARE_TOLERANCE, START_OFFSET_KEY
from pipeline_lib.video.signatures import SignatureBuilder
from pipeline_lib.video.timing import (
    THUMBNAIL_SIDE,
    FrameRate,
    count_unused_bits,
    distinct_frames,
    frame_change,
    main_stream,
    measure_timing,
    video_streams,
)

# Demuxers for text, subtitles and still images. They are allowed because they open no other files and give a better
# error message. SVG is excluded because it can reference other files.
_NO_VIDEO_FORMATS = frozenset({"tty", "srt", "webvtt", "ass", "lrc", "subviewer"}) | {
    name for name in av.formats_available if name.endswith("_pipe") and name != "svg_pipe"
}
READING_OPTIONS = {"protocol_whitelist": PROTOCOLS, "format_whitelist": ",".join([FORMATS, *sorted(_NO_VIDEO_FORMATS)])}
# Containers whose header stores the duration of the complete file.
_STATES_DURATION = frozenset({"matroska", "flv", "asf", "mxf", "gxf", "nut", "rm", "wtv"})
_EXHAUSTED = (errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.ENOLCK)
_MACHINE_ERRORS = {*NO_ANSWER, *_EXHAUSTED, errno.EACCES, errno.EPERM, errno.EAGAIN, errno.EBUSY, errno.EINTR}

MIN_START_OFFSET = 0.5
"""Smallest start offset reported, in seconds. After a stream-copy cut, audio starts at once but video starts at the
next keyframe."""

# ITU-T H.273 codes: the transfer functions PQ and HLG, and the primaries BT.709, BT.2020 and Display P3.
_HDR_TRANSFERS = (16, 18)
_HDR_PRIMARIES = (1, 9, 12)
_BT2020 = 9
# Without decoding, the frame rate comes from this many packets.
_TIMED_PACKETS = 128
# ffmpeg closes larger jumps in the clock of MPEG-TS and MPEG-PS (its option dts_delta_threshold).
_JUMP_SECONDS = 10.0
# With fewer of the 255 levels, JPEG compression leaves too little texture for optical flow.
FLAT_LEVELS = 32


@dataclass(frozen=True)
class Probe:
    """Result of probing a video.

    Attributes:
        num_frames: Number of decodable frames, or None if the video was not fully decoded.
        fps: Frame rate according to the timestamps, not counting pauses.
        height, width: Display size in pixels.
        problem: ``reason: detail``, or empty.
        usable: Whether any frame was decoded.
        stream: Index among the file's video streams, excluding cover art.
        transient: Whether the problem may be transient (caused by the machine), so the file must be probed again.
        seconds: Duration of the decoded frames, or the duration in the header from the first frame on.
        sampled_digest: Digest of the size, head and tail, set if ``content_digest`` covers the whole file.
        start_offset: Seconds from the start of the file to the first frame; 0 if below ``MIN_START_OFFSET``.
        min_fps: The lowest sustained rate if the frame rate or size is variable, else None.
        stated_fps: The rate in the header if it is more than 5% off, else None.
        pixel_aspect: Width of a pixel divided by its height.
        interlaced: Whether the first frame is flagged as interlaced.
        hdr_transfer, hdr_primaries: ITU-T H.273 codes of an HDR video's transfer function and primaries, else 0.
        unused_bits: High bits of 16-bit samples that are always zero, e.g. 4 for a 12-bit camera.
        contrast: Range of the gray levels over all frames, out of 255. None if the video was not fully decoded.
        num_repeats: Number of frames that repeat the previous one.
        signature: What the video shows (``SignatureBuilder.encode``). Empty if it was not fully decoded.
    """

    num_frames: int | None = None
    fps: float | None = None
    height: int | None = None
    width: int | None = None
    content_digest: str = ""
    problem: str = ""
    usable: bool = False
    stream: int = 0
    transient: bool = False
    seconds: float | None = None
    sampled_digest: str = ""
    start_offset: float = 0.0
    min_fps: float | None = None
    stated_fps: float | None = None
    pixel_aspect: float = 1.0
    interlaced: bool = False
    hdr_transfer: int = 0
    hdr_primaries: int = 0
    unused_bits: int = 0
    contrast: float | None = None
    num_repeats: int = 0
    signature: str = ""

    @property
    def is_flat(self) -> bool:
        """Whether the frames use very few gray levels, as those of a thermal camera do."""
        return self.contrast is not None and self.contrast < FLAT_LEVELS

    def to_json(self) -> dict[str, Any]:
        """Convert to a dict with the keys of a shard list entry."""
        fields = dict(vars(self))
        fields[START_OFFSET_KEY] = fields.pop("start_offset")
        return fields

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Self:
        """Invert ``to_json``."""
        arguments = dict(fields)
        return cls(start_offset=arguments.pop(START_OFFSET_KEY), **arguments)


class _FrameStats:
    """Statistics of a video's decoded frames. Without ``describe_content``, only their bit depth is measured."""

    def __init__(self, describe_content: bool = True) -> None:
        self._describe_content = describe_content
        self._reformatter = VideoReformatter()
        self._signature = SignatureBuilder()
        self._previous: np.ndarray | None = None
        self._changes: list[float] = []
        self._darkest = 255.0
        self._brightest = 0.0
        self._unused_bits = 16
        self.has_16_bits = False

    def add(self, frame: av.VideoFrame) -> None:
        """Add the next frame."""
        components = frame.format.components
        if components and components[0].bits == 16:
            self.has_16_bits = True
            self._unused_bits = min(self._unused_bits, count_unused_bits(frame))

        if not self._describe_content:
            return

        side = THUMBNAIL_SIDE
        try:
            small = self._reformatter.reformat(frame, side, side, "gray16le", interpolation="AREA", threads=1)
        except (av.FFmpegError, ValueError):
            # An exotic color space is no reason to reject the video.
            return

        gray = small.to_ndarray().astype(np.float32) / 257
        self._darkest = min(self._darkest, gray.min())
        self._brightest = max(self._brightest, gray.max())
        if self._previous is not None:
            self._changes.append(frame_change(gray, self._previous))
        self._previous = gray
        self._signature.add(np.rot90(gray, round(frame.rotation / 90)))

    def summary(self) -> dict[str, Any]:
        """Return the fields of ``Probe`` that need all frames."""
        unused = self._unused_bits if self.has_16_bits else 0
        changes = [change * 2**unused for change in self._changes]
        return {
            "unused_bits": unused,
            "contrast": round(float(self._brightest - self._darkest) * 2**unused, 1) if changes else None,
            "num_repeats": len(changes) + 1 - len(distinct_frames(changes)),
            "signature": self._signature.encode(),
        }


def _why_unopened(path: Path, head: bytes, error: Exception) -> str:
    """Return the rejection reason for a file that libavformat cannot open."""
    start = head[:512].lstrip().lower()
    if start.startswith((b"<!doctype", b"<html", b"<?xml", b"<head", b"<body")):
        return "not a video: the file is an HTML or XML page"
    if is_mp4(head):
        types, truncated = mp4_boxes(path)
        if b"moov" not in types:
            return "truncated: the file ends before its index (moov atom)"
        if truncated:
            return "truncated: the file ends inside a box"
    if is_mp4(head) or head[:4] in (b"\x1aE\xdf\xa3", b"RIFF", b"FLV\x01", b"\x00\x00\x01\xba", b"OggS"):
        return f"undecodable: {_first_line(error)}"
    if b"\0" not in head and not any(byte > 126 for byte in head[:512]):
        return "not a video: the file is text"
    return f"not a video: {_first_line(error)}"


def unreadable(error: OSError) -> str:
    """Return the rejection reason for an OS-level read error."""
    return f"unreadable: {error.strerror or type(error).__name__}"


def is_transient(error: BaseException, path: Path) -> bool:
    """Return whether an error is transient, i.e. caused by the machine (memory, permissions, an unreachable server).

    libavformat also reports EIO for truncated files, so on EIO the file is reread to tell the two apart.
    """
    if isinstance(error, MemoryError):
        return True
    code = getattr(error, "errno", None)
    if code == errno.EIO:
        try:
            read_through(path)
        except OSError:
            return True
        return False
    return code in _MACHINE_ERRORS


def _first_line(error: Exception) -> str:
    """Return the first line of the error message, without the machine-specific path."""
    text = getattr(error, "strerror", None) or str(error)
    return (text.splitlines() or [type(error).__name__])[0]


def _read_image(image: Path) -> av.VideoFrame:
    """Decode an image. JPEGs use simplejpeg, as libavcodec ignores truncation."""
    data = image.read_bytes()
    if data.startswith(JPEG_START):
        return av.VideoFrame.from_ndarray(simplejpeg.decode_jpeg(data, colorspace="GRAY")[..., 0], format="gray")
    # Open from memory, because libavformat treats % in an image path as a pattern.
    with av.open(io.BytesIO(data), "r", options=READING_OPTIONS) as container:
        return next(container.decode(video=0))


def _probe_frames(path: Path, decode: bool, stats: _FrameStats) -> Probe:
    """Probe a directory of numbered images. Without ``decode``, only the first is decoded."""
    folder = read_frame_folder(path)
    if folder.problem:
        return Probe(problem=folder.problem)
    for image in folder.frames:
        if image.stat().st_size == 0:
            return Probe(problem=f"damaged packet: {image.name} is empty")

    size: tuple[int, int] | None = None
    for image in folder.frames:
        try:
            frame = _read_image(image)
        except (av.FFmpegError, StopIteration, IndexError, ValueError) as error:
            problem = f"undecodable: {image.name}: {_first_line(error)}"
            return Probe(problem=problem, transient=is_transient(error, image))

        size = size or (frame.height, frame.width)
        if (frame.height, frame.width) != size:
            sizes = f"{image.name} is {frame.width}×{frame.height}, {folder.frames[0].name} is {size[1]}×{size[0]}"
            return Probe(problem=f"unequal sizes: {sizes}")
        stats.add(frame)
        if not decode and not stats.has_16_bits:
            break

    assert size is not None
    summary = stats.summary() if decode or stats.has_16_bits else {}
    return Probe(len(folder.frames), None, *size, usable=True, **summary)


def probe_file(path: Path, decode: bool, describe_content: bool = True) -> Probe:
    """Probe a video file or a frame directory. A bad file sets ``problem``; only an unreadable one raises ``OSError``.

    Args:
        path: The file or directory.
        decode: Decode all frames instead of only the first. 16-bit video always is, to find the bits it uses.
        describe_content: Compute a file's contrast, repeats and signature, which takes a kilobyte of memory per frame.
    """
    av.logging.set_level(None)
    if path.is_dir():
        return replace(_probe_frames(path, decode, _FrameStats(describe_content)), content_digest=frames_digest(path))
    irregularity = not_regular(path)
    if irregularity:
        return Probe(problem=irregularity)
    if path.stat().st_size == 0:
        return Probe(problem="empty: the file has 0 bytes")
    digest = hash_file(path, whole=decode)
    return replace(_probe_video(path, decode, _FrameStats(describe_content)), content_digest=digest)


def _probe_video(path: Path, decode: bool, stats: _FrameStats) -> Probe:
    with open(path, "rb") as file:
        head = file.read(HEAD_BYTES)
    try:
        # The file: prefix stops names like "a:b.mp4" or "-x.mp4" from being parsed as a protocol or an option.
        container = av.open(f"file:{path}", options=READING_OPTIONS, metadata_errors="replace")
    except (av.FFmpegError, OSError, ValueError, MemoryError) as error:
        return Probe(problem=_why_unopened(path, head, error), transient=is_transient(error, path))
    with container:
        if _NO_VIDEO_FORMATS & set(container.format.name.split(",")):
            return Probe(problem=_why_unopened(path, head, ValueError(container.format.name)))
        return _probe_container(container, path, head, decode, stats)


class _Header(NamedTuple):
    """What a stream declares about itself. ``num_frames`` is 0 if it is unknown."""

    fps: float | None
    num_frames: int


@dataclass
class _StreamScan:
    """What has been read from a video stream.

    Attributes:
        clock: The timestamp that times the frames, ``pts`` or ``dts``.
        decodes_all: Whether every frame is decoded, instead of only the first.
        sizes: The ``(height, width)`` of all decoded frames.
        frame_ticks, packet_ticks: Timestamps in the stream's time base. Packets are timed only without ``decodes_all``.
        end_seconds: When the last packet of any stream ends.
        end_byte: Where the last decoded packet ends in the file.
        problem, transient: As in ``Probe``, for the first error.
    """

    clock: str
    decodes_all: bool
    stats: _FrameStats
    first_frame: av.VideoFrame | None = None
    num_frames: int = 0
    num_packets: int = 0
    sizes: set[tuple[int, int]] = field(default_factory=set)
    frame_ticks: list[int | None] = field(default_factory=list)
    packet_ticks: list[int | None] = field(default_factory=list)
    last_dts: int | None = None
    end_seconds: float = 0.0
    end_byte: int = 0
    problem: str = ""
    transient: bool = False

    @property
    def needs_frames(self) -> bool:
        """Whether the next packet has to be decoded."""
        return self.decodes_all or not self.num_frames

    def add_damage(self, detail: str) -> None:
        """Record a damaged packet, unless an earlier one is recorded."""
        self.problem = self.problem or f"damaged packet: {detail}"

    def add_error(self, error: av.FFmpegError, path: Path) -> None:
        """Record an error of the demuxer or the decoder."""
        self.transient |= is_transient(error, path)
        if self.needs_frames:
            self.add_damage(f"{_first_line(error)} after {self.num_frames} frames")

    def decode(self, packet: av.Packet, path: Path) -> None:
        """Decode a packet and record its frames, or its error."""
        if packet.size and packet.pos is not None:
            self.end_byte = packet.pos + packet.size
        if packet.is_corrupt:
            self.add_damage(f"a packet is incomplete after {self.num_frames} frames")
        try:
            frames = packet.decode()
        except av.FFmpegError as error:
            self.add_error(error, path)
            return

        for frame in frames:
            if frame.is_corrupt:
                self.add_damage(f"frame {self.num_frames} is damaged")
            self.first_frame = self.first_frame or frame
            self.sizes.add((frame.height, frame.width))
            self.frame_ticks.append(getattr(frame, self.clock))
            self.stats.add(frame)
            self.decodes_all |= self.stats.has_16_bits
            self.num_frames += 1


def _probe_container(container: InputContainer, path: Path, head: bytes, decode: bool, stats: _FrameStats) -> Probe:
    """Probe the main video stream of an open file, whose first bytes are ``head``."""
    streams = video_streams(container)
    if not streams:
        stream_types = ", ".join(sorted({stream.type for stream in container.streams})) or "nothing"
        return Probe(problem=f"no video stream: the file holds {stream_types}")
    stream = main_stream(container)
    stream_index = streams.index(stream)
    if stream.codec_context is None:
        return Probe(problem="undecodable: no decoder for its codec")

    # Decoding updates the stream's properties, so the header is read first.
    header = _read_header(container, stream, head)
    scan = _read_packets(container, stream, path, head, decode, stats)
    frame = scan.first_frame
    if frame is None:
        detail = scan.problem.partition(": ")[2] or "no frame could be decoded"
        return Probe(problem=f"undecodable: {detail}", transient=scan.transient)

    intervals, timing = _stream_timing(container, stream, scan, header)
    fps = timing.fps or header.fps
    if not scan.decodes_all and frame.interlaced_frame and header.fps and round((fps or 0) / header.fps, 1) == 2:
        # Each field is a packet.
        fps = header.fps
    is_header_wrong = header.fps and fps and not timing.min_fps and abs(header.fps / fps - 1) > 0.05
    start_offset = _start_offset(container, frame, head)

    probe = replace(
        _image_format(stream, frame),
        usable=True,
        stream=stream_index,
        problem=scan.problem,
        transient=scan.transient,
        fps=fps,
        stated_fps=header.fps if is_header_wrong else None,
        start_offset=start_offset,
        seconds=container.duration / av.time_base - start_offset if container.duration else None,
    )
    if not scan.decodes_all:
        return probe

    num_untimed = scan.num_frames - len(intervals)
    return replace(
        probe,
        num_frames=scan.num_frames,
        # Truncation also corrupts the last packet, so report it first as the root cause.
        problem=_truncation(container, stream, path, head, scan, header) or scan.problem or timing.problem,
        seconds=round(float(intervals.sum()) + num_untimed / fps, 6) if fps else probe.seconds,
        sampled_digest=hash_file(path, whole=False),
        # ffmpeg counts frames anew after a change of size, so only the timestamps can select them.
        min_fps=timing.min_fps or (fps if len(scan.sizes) > 1 else None),
        **scan.stats.summary(),
    )


def _read_header(container: InputContainer, stream: av.VideoStream, head: bytes) -> _Header:
    """Return the frame rate and the frame count that a stream declares."""
    fps = stream.average_rate or stream.guessed_rate
    if fps and stream.guessed_rate and fps * (stream.time_base or 0) == 1:
        # For DV, libavformat reports the clock frequency (60,000 Hz) as the average frame rate.
        fps = min(fps, stream.guessed_rate)
    if container.format.name in ("h264", "hevc"):
        # libavformat reports 25 fps for any raw stream, whatever its own header says.
        fps = stream.codec_context.framerate or fps

    num_frames = stream.frames
    if num_frames and fps and stream.duration and stream.time_base and not is_avi(head):
        # An edit list may drop frames on purpose, in which case the duration implies fewer frames.
        num_frames = min(num_frames, int(stream.duration * stream.time_base * fps + 0.5))
    return _Header(float(fps) if fps else None, num_frames)


def _has_clock_jumps(container: InputContainer) -> bool:
    return bool(container.format.flags & cast("int", av.format.Flags.ts_discont.value))


def _read_packets(
    container: InputContainer, stream: av.VideoStream, path: Path, head: bytes, decode: bool, stats: _FrameStats
) -> _StreamScan:
    """Decode all of a stream or, without ``decode``, decode its first frame and time its first packets."""
    stream.codec_context.thread_count = 1
    # AVI stores no presentation times, and MPEG only some.
    clock = "dts" if is_avi(head) or _has_clock_jumps(container) else "pts"
    scan = _StreamScan(clock, decodes_all=decode, stats=stats)

    try:
        for packet in container.demux():
            if packet.pts is not None and packet.time_base:
                packet_end = (packet.pts + (packet.duration or 0)) * packet.time_base
                scan.end_seconds = max(scan.end_seconds, float(packet_end))
            if packet.stream.index != stream.index:
                continue

            scan.num_packets += packet.size > 0
            if packet.size and not scan.decodes_all:
                scan.packet_ticks.append(getattr(packet, clock))
                scan.last_dts = packet.dts
                if scan.num_frames and scan.num_packets >= _TIMED_PACKETS:
                    break
            if scan.needs_frames:
                scan.decode(packet, path)
    except av.FFmpegError as error:
        scan.add_error(error, path)
    return scan


def _stream_timing(
    container: InputContainer, stream: av.VideoStream, scan: _StreamScan, header: _Header
) -> tuple[np.ndarray, FrameRate]:
    """Return the seconds between consecutive frames, and the frame rate that they imply."""
    tick = float(stream.time_base or 0)
    if scan.decodes_all:
        intervals = tick * _frame_intervals(scan.frame_ticks)
    else:
        intervals = tick * _packet_intervals(scan.packet_ticks, scan.last_dts)
    if _has_clock_jumps(container):
        intervals = intervals[np.abs(intervals) <= _JUMP_SECONDS]
    return intervals, measure_timing(intervals, tick, (header.fps, float(stream.guessed_rate or 0)))


def _start_offset(container: InputContainer, first_frame: av.VideoFrame, head: bytes) -> float:
    """Return the seconds from the start of the file to its first frame, or 0 below ``MIN_START_OFFSET``."""
    if is_avi(head) or first_frame.time is None:
        return 0.0
    offset = first_frame.time - (container.start_time or 0) / av.time_base
    return round(offset, 3) if offset >= MIN_START_OFFSET else 0.0


def _image_format(stream: av.VideoStream, frame: av.VideoFrame) -> Probe:
    """Return a probe with only the display size, pixel aspect ratio, interlacing and HDR codes."""
    aspect = float(stream.sample_aspect_ratio or 1)
    if abs(aspect - 1) < SQUARE_TOLERANCE:
        aspect = 1.0
    height = round(frame.height / min(aspect, 1))
    width = round(frame.width * max(aspect, 1))
    if round(frame.rotation) % 180:
        height, width = width, height
    probe = Probe(height=height, width=width, pixel_aspect=aspect, interlaced=bool(frame.interlaced_frame))

    context = stream.codec_context
    if context.color_trc not in _HDR_TRANSFERS:
        return probe
    primaries = int(context.color_primaries) if context.color_primaries in _HDR_PRIMARIES else _BT2020
    return replace(probe, hdr_transfer=int(context.color_trc), hdr_primaries=primaries)


def _truncation(
    container: InputContainer, stream: av.VideoStream, path: Path, head: bytes, scan: _StreamScan, header: _Header
) -> str:
    """Return the rejection reason if a fully decoded file ends early, otherwise ""."""
    # An AVI header counts chunks, including the empty ones for repeated frames.
    num_stored = scan.num_packets + avi_repeats(path, stream.index) if is_avi(head) else scan.num_frames
    reason = _missing_data(path, head, scan.num_frames, num_stored, header.num_frames)
    if not reason and not header.num_frames:
        reason = _missing_time(container, scan.end_seconds, header.fps)
    if not reason and ends_early(path, container.format.name, scan.end_byte):
        reason = f"truncated: the file's end is missing, after {scan.num_frames} frames"
    return reason


def _frame_intervals(ticks: Sequence[int | None]) -> np.ndarray:
    """Return the differences of consecutive frames' timestamps, where both have one."""
    intervals = np.diff(np.array(ticks, float))
    return intervals[~np.isnan(intervals)]


def _packet_intervals(ticks: Sequence[int | None], last_dts: int | None) -> np.ndarray:
    """Return the differences of the first packets' timestamps. After ``last_dts``, B-frames may still be missing."""
    if None in ticks or last_dts is None:
        return np.zeros(0)
    times = np.sort(np.array(ticks, float))
    return np.diff(times[times <= last_dts])


def _missing_data(path: Path, head: bytes, num_frames: int, stored: int, declared: int) -> str:
    """Return the rejection reason if the file has fewer bytes or frames than it declares, otherwise ""."""
    if is_mp4(head) and mp4_boxes(path)[1]:
        return f"truncated: {num_frames} of {declared} frames decode" if declared else "truncated: the file ends early"
    # One missing frame is attributed to rounding or a corrupt packet.
    if declared and stored < declared - max(1, declared // 50):
        return f"truncated: {num_frames} of {declared} frames decode"
    size = path.stat().st_size
    return f"truncated: {size} of {asf_size(head)} bytes" if size < asf_size(head) * 49 // 50 else ""


def _missing_time(container: InputContainer, last_end: float, fps: float | None) -> str:
    """Return the rejection reason if the last packet of any stream ends before the declared duration, otherwise ""."""
    seconds = (container.duration or 0) / av.time_base
    # The tolerance is loose if libavformat estimates the duration from the file size or bit rate.
    tolerance = max(1.0, seconds / 10)
    if _STATES_DURATION & set(container.format.name.split(",")):
        tolerance = max(2 / fps if fps else 0.1, 0.1, seconds / 50)
    return f"truncated: ends at {last_end:.1f} s of {seconds:.1f} s" if last_end < seconds - tolerance else ""
