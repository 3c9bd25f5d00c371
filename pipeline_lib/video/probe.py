"""Probing of a video file for its frame count, frame rate and size, or the reason why it is unusable.

This uses PyAV because imageio-ffmpeg ships no ffprobe. Decoding is single-threaded and packet by packet, to catch
errors that the ffmpeg command ignores.
"""

import errno
import io
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

import av
import av.logging
import numpy as np
import simplejpeg
from av.container import InputContainer
from av.video.reformatter import VideoReformatter

from pipeline_lib.utils.errors import NO_ANSWER
from pipeline_lib.video.content import (
    JPEG_START,
    frames_digest,
    hash_file,
    not_regular,
    read_frame_folder,
    read_through,
)
from pipeline_lib.video.corruption import is_mp4, mp4_boxes, read_head
from pipeline_lib.video.ffmpeg import FORMATS, PROTOCOLS, SQUARE_TOLERANCE, START_OFFSET_KEY
from pipeline_lib.video.scan import StreamScan, first_line, has_16_bits, open_container
from pipeline_lib.video.signatures import SignatureBuilder
from pipeline_lib.video.timing import (
    THUMBNAIL_SIDE,
    VideoError,
    count_unused_bits,
    distinct_frames,
    frame_change,
)

# Demuxers for text, subtitles and still images. They are allowed because they open no other files and give a better
# error message. SVG is excluded because it can reference other files.
_NO_VIDEO_FORMATS = frozenset({"tty", "srt", "webvtt", "ass", "lrc", "subviewer"}) | {
    name for name in av.formats_available if name.endswith("_pipe") and name != "svg_pipe"
}
READING_OPTIONS = {"protocol_whitelist": PROTOCOLS, "format_whitelist": ",".join([FORMATS, *sorted(_NO_VIDEO_FORMATS)])}
_EXHAUSTED = (errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.ENOLCK)
_MACHINE_ERRORS = {*NO_ANSWER, *_EXHAUSTED, errno.EACCES, errno.EPERM, errno.EAGAIN, errno.EBUSY, errno.EINTR}

# ITU-T H.273 codes: the transfer functions PQ and HLG, and the primaries BT.709, BT.2020 and Display P3.
_HDR_TRANSFERS = (16, 18)
_HDR_PRIMARIES = (1, 9, 12)
_BT2020 = 9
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
    """Statistics of a video's decoded frames. Without ``describe_content``, nothing is measured."""

    def __init__(self, describe_content: bool = True) -> None:
        self._describe_content = describe_content
        self._reformatter = VideoReformatter()
        self._signature = SignatureBuilder()
        self._previous: np.ndarray | None = None
        self._changes: list[float] = []
        self._darkest = 255.0
        self._brightest = 0.0

    def add(self, frame: av.VideoFrame) -> None:
        """Add the next frame."""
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

    def summary(self, unused_bits: int) -> dict[str, Any]:
        """Return the fields of ``Probe`` that describe the content, given the high bits that are always zero."""
        changes = [change * 2**unused_bits for change in self._changes]
        return {
            "contrast": round(float(self._brightest - self._darkest) * 2**unused_bits, 1) if changes else None,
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
        return f"undecodable: {first_line(error)}"
    if b"\0" not in head and not any(byte > 126 for byte in head[:512]):
        return "not a video: the file is text"
    return f"not a video: {first_line(error)}"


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


def _read_image(image: Path) -> av.VideoFrame:
    """Decode an image. JPEGs use simplejpeg, as libavcodec ignores truncation."""
    data = image.read_bytes()
    if data.startswith(JPEG_START):
        return av.VideoFrame.from_ndarray(simplejpeg.decode_jpeg(data, colorspace="GRAY")[..., 0], format="gray")
    # Open from memory, because libavformat treats % in an image path as a pattern.
    with open_container(io.BytesIO(data), READING_OPTIONS) as container:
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
    unused_by_frame = []
    for image in folder.frames:
        try:
            frame = _read_image(image)
        except (av.FFmpegError, StopIteration, IndexError, ValueError) as error:
            problem = f"undecodable: {image.name}: {first_line(error)}"
            return Probe(problem=problem, transient=is_transient(error, image))

        size = size or (frame.height, frame.width)
        if (frame.height, frame.width) != size:
            sizes = f"{image.name} is {frame.width}×{frame.height}, {folder.frames[0].name} is {size[1]}×{size[0]}"
            return Probe(problem=f"unequal sizes: {sizes}")
        stats.add(frame)
        if has_16_bits(frame):
            unused_by_frame.append(count_unused_bits(frame))
        if not decode and not unused_by_frame:
            break

    assert size is not None
    unused_bits = min(unused_by_frame, default=0)
    summary = stats.summary(unused_bits) if decode or unused_by_frame else {}
    return Probe(len(folder.frames), None, *size, usable=True, unused_bits=unused_bits, **summary)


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
    head = read_head(path)
    try:
        # The file: prefix stops names like "a:b.mp4" or "-x.mp4" from being parsed as a protocol or an option.
        container = open_container(f"file:{path}", READING_OPTIONS)
    except (av.FFmpegError, OSError, ValueError, MemoryError) as error:
        return Probe(problem=_why_unopened(path, head, error), transient=is_transient(error, path))
    with container:
        if _NO_VIDEO_FORMATS & set(container.format.name.split(",")):
            return Probe(problem=_why_unopened(path, head, ValueError(container.format.name)))
        return _probe_container(container, path, decode, stats)


def _probe_container(container: InputContainer, path: Path, decode: bool, stats: _FrameStats) -> Probe:
    """Probe the main video stream of an open file."""
    try:
        scan = StreamScan(container, path, decode)
    except VideoError as error:
        return Probe(problem=str(error))
    for frame in scan.frames():
        stats.add(frame)

    probe = probe_of_scan(scan, path)
    if probe.num_frames is None:
        return probe
    return replace(probe, sampled_digest=hash_file(path, whole=False), **stats.summary(probe.unused_bits))


def probe_of_scan(scan: StreamScan, path: Path) -> Probe:
    """Describe a file that has been scanned and is still open, without its digests and its content."""
    transient = any(is_transient(error, path) for error in scan.errors.values())
    try:
        result = scan.result()
    except VideoError as error:
        return Probe(problem=str(error), transient=transient)
    return replace(_image_format(scan.stream, scan.first_frame), usable=True, transient=transient, **vars(result))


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
