"""Decode videos to raw frames through an ffmpeg subprocess."""

import logging
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from fractions import Fraction
from pathlib import Path
from typing import Any, Self, TypeAlias

import cv2
import ffmpeg
import numpy as np

from pipeline_lib.config.data import FrameFormat
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import PipeReader, limit_memory, was_killed
from pipeline_lib.video.content import read_frame_folder
from pipeline_lib.video.ffmpeg import (
    DECODER_BYTES,
    FORMATS,
    PROTOCOLS,
    ROUNDING_SECONDS,
    SOURCE_KEYS,
    SQUARE_TOLERANCE,
    START_OFFSET_KEY,
    ffmpeg_executable,
    segment_margin,
)
from pipeline_lib.video.timing import NEAREST, measure_timing, stored_fps, without_cut_tail

logger = logging.getLogger(__name__)

Filter: TypeAlias = tuple[str, dict[str, str]]
"""The name and options of an ffmpeg filter."""

# AV_NOPTS_VALUE, printed for packets without a timestamp.
_NO_TIME = -(1 << 63)
_MARKER = b"FRAME\n"
# Converts limited range (ITU-R BT.601: luma 16…235, chroma 128 ± 112) to JPEG full range (0…255, 128 ± 127.5). Chroma
# 16 maps to exactly 0.5, which rounds differently on CPUs with FMA. The last term breaks that tie.
_LUMA_SCALE = 255 / 219
_CHROMA_SCALE = 255 / 224
_LUMA_SHIFT = -16 * _LUMA_SCALE
_CHROMA_SHIFT = 128 - 128 * _CHROMA_SCALE - 1 / 512
# ffmpeg requires a frame rate for image sequences. This placeholder has no effect when decoding at the native fps.
_IMAGES_PER_SECOND = 25.0
# Use accurate rounding below this short side. swscale's fast path darkens luma when converting the color matrix, by 1
# to 2 levels at typical sizes but by 6 at 20× downscaling.
_SMALL_SIDE = 64
# Each thread buffers its own frames.
_MEMORY_BYTES_PER_THREAD = 1 << 29
# HDR reference white in cd/m² (ITU-R BT.2408), and relative to it a typical peak and where highlights begin.
_WHITE_NITS = 203
_PEAK = 1000 / _WHITE_NITS
_KNEE = 0.8
# Frames over which `normalize_contrast` averages the range, so that the brightness does not flicker.
_CONTRAST_FRAMES = 50


class DecodingError(Exception):
    """A video cannot be decoded. The message is stored in the shard as the rejection reason."""


class FFmpegFailedError(DecodingError):
    """ffmpeg produced no frames, timed out or reported an error.

    The cause may be the machine and not the video, e.g. a stalled disk or a suspended job (Ctrl-Z, paused container).
    """


@dataclass(frozen=True)
class DecodingOptions:
    """Options for decoding a video with ffmpeg.

    Attributes:
        short_side: Larger videos are downscaled to this short side, in pixels.
        fps, decimate: As in ``FrameFormat``. Without ``fps``, every frame is kept.
        repeat_frames: Whether to reach ``fps`` by repeating frames where the video is slower.
        square_pixels: Whether to stretch pixels that are not square, as a player does.
        keep_corrupt: Whether to ignore errors and keep the frames that decode.
        start, end: The segment to decode, in seconds.
        stall_seconds, total_seconds: Timeouts per frame and for the whole video.
        max_frames: Stop after this many frames.
        square: Resize to exactly ``short_side`` × ``short_side`` instead.
        size: Resize to exactly this width and height instead.
        normalize_contrast: Whether to stretch the levels to the full range.
        show_errors: Whether ffmpeg prints its errors to standard error.
        source_fps: Frame rate of the video or image folder, or None if unknown.
        stream, start_offset, min_fps, interlaced, hdr_transfer, hdr_primaries, unused_bits: As in ``Probe``.
    """

    short_side: int
    fps: float | None = None
    decimate: bool = False
    repeat_frames: bool = False
    square_pixels: bool = True
    keep_corrupt: bool = False
    start: float | None = None
    end: float | None = None
    num_threads: int = 1
    stall_seconds: float = 120.0
    total_seconds: float = 3600.0
    max_frames: int | None = None
    square: bool = False
    size: tuple[int, int] | None = None
    normalize_contrast: bool = False
    show_errors: bool = False
    source_fps: float | None = None
    stream: int = 0
    start_offset: float = 0.0
    min_fps: float | None = None
    interlaced: bool = False
    hdr_transfer: int = 0
    hdr_primaries: int = 0
    unused_bits: int = 0

    @classmethod
    def of(cls, video: Mapping[str, Any], frame_format: FrameFormat, **options: Any) -> Self:
        """Create the options for a shard list entry, or for a probe as a dict."""
        options |= {key: video[key] for key in (*SOURCE_KEYS, "start", "end", "max_frames") if key in video}
        options["start_offset"] = options.pop(START_OFFSET_KEY, 0.0)
        options |= frame_format.model_dump(include={"short_side", "square", "fps", "decimate", "normalize_contrast"})
        return cls(source_fps=video.get("images_per_second") or video.get("fps"), **options)

    @property
    def output_fps(self) -> float | None:
        """The rate of the decoded frames, if it is known. Only with ``repeat_frames`` can it exceed the source's."""
        if self.fps is None:
            return self.source_fps
        if self.repeat_frames:
            return self.fps
        return stored_fps(self.min_fps or self.source_fps or self.fps, self.fps, self.decimate)

    @property
    def margin(self) -> float:
        """Seconds by which a segment is moved earlier, so that a rounded ``start`` does not miss its frame."""
        return segment_margin(self.source_fps)


def _input(path: Path, options: DecodingOptions, **arguments: object) -> "ffmpeg.nodes.FilterableStream":
    arguments |= {"threads": options.num_threads, "protocol_whitelist": PROTOCOLS}
    # The file: prefix stops names like "-x.mp4" or "a:b.mp4" from being parsed as options or protocols.
    if not path.is_dir():
        return ffmpeg.input(f"file:{path}", format_whitelist=FORMATS, **arguments)[f"V:{options.stream}"]

    frames = read_frame_folder(path).frames
    first = frames[0]
    digits = first.stem[len(first.stem.rstrip("0123456789")) :]
    prefix = first.stem.removesuffix(digits)
    for number, image in enumerate(frames, int(digits)):
        if image.name != f"{prefix}{number:0{len(digits)}d}{first.suffix}":
            # ffmpeg would stop here and silently truncate the video.
            raise DecodingError(f"unequal names: {image.name} is named otherwise than {first.name}")

    start = f"{path}/{prefix}".replace("%", "%%")
    pattern = f"file:{start}%0{len(digits)}d{first.suffix}"
    fps = options.source_fps or _IMAGES_PER_SECOND
    arguments |= {"format": "image2", "format_whitelist": "image2", "framerate": f"{fps:g}"}
    # Image viewers ignore the pixel aspect ratio.
    return ffmpeg.input(pattern, start_number=int(digits), **arguments).filter("setsar", 1)


def image_filters(options: DecodingOptions) -> list[Filter]:
    """Return the filters that make a frame look as a player shows it, at most ``short_side`` high or wide."""
    side = options.short_side
    # Non-square pixels are stretched, never squeezed. The probe computes the same size.
    aspect = f"if(lt(abs(sar-1),{SQUARE_TOLERANCE}),1,sar)" if options.square_pixels else "1"
    width = f"(iw*max({aspect},1))"
    height = f"(ih/min({aspect},1))"
    short = f"max(min({width},{height}),{side})"
    size = {"w": f"round({width}*{side}/{short})", "h": f"round({height}*{side}/{short})"}
    exact_size = (side, side) if options.square else options.size
    if exact_size:
        size = {"w": str(exact_size[0]), "h": str(exact_size[1])}
    flags = {"flags": "bicubic" if side >= _SMALL_SIDE else "bicubic+accurate_rnd+full_chroma_int"}

    filters: list[Filter] = []
    if options.unused_bits:
        filters.append(("lut", {f"c{plane}": f"val*{2**options.unused_bits}" for plane in range(3)}))
    if options.hdr_transfer or options.normalize_contrast:
        # Shrink first, because these filters are slow, but keep all bits for them.
        filters += [("scale", size | flags), ("format", {"pix_fmts": "gbrp16le"})]
        size = {}
    if options.hdr_transfer:
        source = {"tin": str(options.hdr_transfer), "pin": str(options.hdr_primaries), "npl": str(_WHITE_NITS)}
        filters += [
            ("zscale", source | {"t": "linear", "p": "bt709", "agamma": "0"}),
            ("format", {"pix_fmts": "gbrpf32le"}),
            ("tonemap", {"tonemap": "mobius", "param": str(_KNEE), "peak": str(_PEAK), "desat": "0"}),
            ("zscale", {"t": "bt709"}),
            ("format", {"pix_fmts": "gbrp16le"}),
        ]
    if options.normalize_contrast:
        filters.append(("normalize", {"independence": "0", "smoothing": str(_CONTRAST_FRAMES)}))

    return [*filters, ("scale", size | flags | {"out_color_matrix": "bt601"}), ("format", {"pix_fmts": "yuv420p"})]


@contextmanager
def _running(command: list[str], options: DecodingOptions) -> Iterator["subprocess.Popen[bytes]"]:
    """Run ffmpeg with a memory limit and its output in a pipe, and kill it on exit."""
    stderr = None if options.show_errors else subprocess.DEVNULL
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, bufsize=0)
    with process:
        try:
            with suppress(ProcessLookupError):
                limit_memory(process.pid, DECODER_BYTES + options.num_threads * _MEMORY_BYTES_PER_THREAD)
            yield process
        finally:
            process.kill()


def _timestamps(stream: "ffmpeg.nodes.FilterableStream", options: DecodingOptions, **output: object) -> np.ndarray:
    """Return the timestamps, in seconds, of what ffmpeg would output."""
    listing = ffmpeg.output(stream, "pipe:1", format="framecrc", **output).global_args("-nostdin", "-v", "quiet")
    with _running(listing.compile(cmd=ffmpeg_executable()), options) as process:
        try:
            text = process.communicate(timeout=options.total_seconds)[0].decode("ascii", "replace")
        except subprocess.TimeoutExpired:
            raise DecodingError(f"decoding timed out: not read within {options.total_seconds:g} s") from None

    time_base = 0.0
    times = []
    for line in text.splitlines():
        # The header has "#tb 0: 1/12800", and each packet is "0, dts, pts, duration, size, checksum".
        if line.startswith("#tb"):
            time_base = float(Fraction(line.rpartition(" ")[2]))
        elif line.startswith("0,"):
            # With B-frames, AVI and MPEG have no PTS for reference frames, so fall back to the DTS.
            dts, pts = map(int, line.split(",")[1:3])
            timestamp = dts if pts == _NO_TIME else pts
            if timestamp != _NO_TIME:
                times.append(timestamp)
    return np.array(times) * time_base


def _first_time(path: Path, options: DecodingOptions, **arguments: object) -> float | None:
    """Return the time of the first frame that ffmpeg decodes with these input options, if there is one."""
    stream = _input(path, options, **arguments).filter("settb", "AVTB")
    times = _timestamps(stream, options, vframes=1, fps_mode="passthrough", enc_time_base="1/1000000")
    return float(times[0]) if len(times) else None


def _segment(path: Path, options: DecodingOptions) -> "ffmpeg.nodes.FilterableStream":
    """Select the frames from ``start`` to ``end``, with time 0 at ``start``.

    Neither ``-ss`` nor ``-t`` is exact: they round to the container's clock, and may seek past the frame.
    """
    assert options.end is not None
    # Audio often starts a few frames before the video. That must not shift the annotations.
    origin = (_first_time(path, options) or 0.0) - options.start_offset
    start, end = (origin + seconds - options.margin for seconds in (options.start or 0.0, options.end))

    lead = 0.0
    while lead < (options.start or 0.0):
        seek = {"ss": f"{start - lead:.6f}", "noaccurate_seek": None, "copyts": None, "start_at_zero": None}
        keyframe = _first_time(path, options, skip_frame="nokey", **seek)
        if keyframe is not None and keyframe <= start + 2 * options.margin:
            break
        lead = 4 * lead or 3.0
    else:
        seek = {}

    stream = _input(path, options, **seek).filter("settb", "AVTB")
    return stream.filter("trim", start=f"{start:.6f}", end=f"{end:.6f}").filter(
        "setpts", f"PTS-({max(start, origin + options.start_offset):.6f})/TB"
    )


def decoding_command(path: Path, options: DecodingOptions) -> list[str]:
    """Build the ffmpeg command that writes raw frames to stdout.

    ffmpeg applies rotation metadata first, so the short side refers to the displayed frame. Scaling is bicubic,
    ffmpeg's default. The output is YUV 4:2:0 with BT.601 coefficients, as in JPEG (ITU-T T.871), in the source's color
    range. :class:`RawFrames` expands limited range 5× faster than ffmpeg does.

    At the native fps, every frame is output exactly once regardless of timestamps. At a fixed fps, evenly spaced frames
    are selected by their number, so that jitter duplicates none, and others by their timestamps.
    """
    stream = _input(path, options) if options.end is None else _segment(path, options)
    if options.interlaced:
        stream = stream.filter("yadif", deint="interlaced")

    timing: dict[str, object] = {"fps_mode": "passthrough"}
    fps = options.output_fps
    source_fps = options.source_fps
    is_uneven = options.min_fps or not source_fps
    if options.fps is not None and options.repeat_frames and (is_uneven or options.fps > (source_fps or 0)):
        # These are the frames of `ffmpeg -vf fps=N`, counted from the first one.
        stream = stream.filter("fps", fps=f"{fps:.9g}")
    elif options.fps is not None and is_uneven:
        shift = NEAREST / source_fps if source_fps else ROUNDING_SECONDS
        if options.end is None and not path.is_fifo():
            shift += _first_time(path, options) or 0.0
        stream = stream.filter("settb", "AVTB").filter("setpts", f"PTS-({shift:.6f})/TB")
        stream = stream.filter("fps", fps=f"{fps:.9g}", round="up")
        # A change of resolution restarts the filters, which may then skip or repeat a timestamp.
        timing = {"fps_mode": "cfr", "r": f"{fps:.9g}"}
    elif fps and source_fps and fps < source_fps:
        ratio = fps / source_fps
        stream = stream.filter("select", f"gt(ceil((n+1-{NEAREST})*{ratio!r}),ceil((n-{NEAREST})*{ratio!r}))")

    for name, arguments in image_filters(options):
        stream = stream.filter(name, **arguments)
    if options.max_frames is not None:
        timing["vframes"] = options.max_frames
    # The pipe carries no timestamps, so use frame numbers to avoid duplicate timestamps, which ffmpeg treats as errors.
    timing["bsf:v"] = "setts=ts=N"

    output = ffmpeg.output(stream, "pipe:1", format="yuv4mpegpipe", strict="-1", **timing)
    flags = ["-nostdin", "-hide_banner", "-v", "error", "-filter_complex_threads", "1"]
    if not options.keep_corrupt:
        flags.append("-xerror")
    command: list[str] = output.global_args(*flags).compile(cmd=ffmpeg_executable())
    return command


def yuv_planes(data: np.ndarray, height: int, width: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Split a buffer into views Y (H, W), U and V (⌈H/2⌉, ⌈W/2⌉).

    Args:
        data: A flat uint8 YUV 4:2:0 frame. The planes share it because libjpeg-turbo reads past a luma of odd size.
        height: H, in pixels.
        width: W, in pixels.
    """
    luma = height * width
    u, v = data[luma:].reshape(2, (height + 1) // 2, (width + 1) // 2)
    return data[:luma].reshape(height, width), u, v


def expand_range(planes: Sequence[np.ndarray], out: Sequence[np.ndarray]) -> None:
    """Convert Y, U and V from limited to full range."""
    # addWeighted with the same image twice scales, shifts and saturates in one vectorized pass.
    cv2.addWeighted(planes[0], _LUMA_SCALE, planes[0], 0, _LUMA_SHIFT, out[0])
    for index in (1, 2):
        cv2.addWeighted(planes[index], _CHROMA_SCALE, planes[index], 0, _CHROMA_SHIFT, out[index])


class _Pipe:
    """ffmpeg's output, read with the per-frame and per-video timeouts."""

    def __init__(self, descriptor: int, options: DecodingOptions) -> None:
        self._reader = PipeReader(descriptor)
        self._options = options
        self._deadline = time.monotonic() + options.total_seconds

    def fill(self, buffer: bytearray) -> bool:
        """Fill the buffer, and return False if the output ends before. Raise ``FFmpegFailedError`` on timeout."""
        stall = self._options.stall_seconds
        total = self._options.total_seconds
        view = memoryview(buffer)
        while view:
            remaining = self._deadline - time.monotonic()
            try:
                if remaining <= 0:
                    raise TimeoutError
                count = self._reader.readinto(view, min(stall, remaining))
            except TimeoutError:
                what = f"not finished within {total:g}" if remaining < stall else f"no frame within {stall:g}"
                raise FFmpegFailedError(f"decoding timed out: {what} s") from None
            if count == 0:
                return False
            view = view[count:]
        return True

    def read_header(self) -> dict[str, str]:
        """Parse the YUV4MPEG2 header into a dict keyed by tag letter or XNAME. Empty if ffmpeg wrote nothing."""
        line = bytearray()
        byte = bytearray(1)
        while byte != b"\n":
            if not self.fill(byte):
                return {}
            line += byte
        words = line.decode().split()[1:]
        return dict(word.partition("=")[::2] if word.startswith("X") else (word[0], word[1:]) for word in words)


@dataclass
class RawFrames:
    """A stream of equally sized frames.

    Yields full-range uint8 planes ``(Y, U, V)``, where Y is (H, W) and U and V are (⌈H/2⌉, ⌈W/2⌉). The buffers are
    reused for the next frame. ``full_range`` is True if ffmpeg's output is already full range.
    """

    height: int
    width: int
    fps: float
    full_range: bool
    _pipe: _Pipe

    def __iter__(self) -> Iterator[tuple[np.ndarray, np.ndarray, np.ndarray]]:
        size = self.height * self.width + 2 * ((self.height + 1) // 2) * ((self.width + 1) // 2)
        buffer = bytearray(len(_MARKER) + size)
        planes = yuv_planes(np.frombuffer(buffer, np.uint8, offset=len(_MARKER)), self.height, self.width)
        expanded = planes if self.full_range else yuv_planes(np.empty(size, dtype=np.uint8), self.height, self.width)
        # A truncated frame is dropped. ffmpeg also exits with an error in that case.
        while self._pipe.fill(buffer):
            assert buffer.startswith(_MARKER), "the stream of frames is out of step"
            if not self.full_range:
                expand_range(planes, expanded)
            yield expanded


def with_packet_timing(path: Path, options: DecodingOptions) -> DecodingOptions:
    """Complete the options of a video that no probe has decoded, from the timestamps of its packets."""
    start = options.start or 0.0
    segment = {} if options.end is None else {"ss": f"{start:.6f}", "t": f"{options.end - start:.6f}"}
    times = _timestamps(_input(path, options, **segment), options, codec="copy", copyinkf=None)
    intervals = np.diff(np.sort(times))
    if options.end is None:
        intervals = without_cut_tail(intervals)
    timing = measure_timing(intervals, ROUNDING_SECONDS, (options.source_fps, options.fps))
    if timing.problem:
        raise DecodingError(timing.problem)
    # A packet is not always a frame, so frames are selected by number only if the probe found the same rate.
    min_fps = timing.min_fps or (None if timing.fps == options.source_fps else timing.fps)
    return replace(options, source_fps=options.source_fps or timing.fps, min_fps=min_fps)


@contextmanager
def decode_video(path: Path, options: DecodingOptions) -> Iterator[RawFrames]:
    """Run ffmpeg on a video file or a folder of numbered images, and yield its frame stream.

    Raises:
        DecodingError: If ffmpeg produces no frames, stalls or reports an error (unless ``keep_corrupt`` is set). Errors
            after the first frame are raised when the context exits.
        UserError: If ffmpeg was killed, which does not mean the video is bad.
    """
    with _running(decoding_command(path, options), options) as process:
        assert process.stdout is not None
        pipe = _Pipe(process.stdout.fileno(), options)
        header = pipe.read_header()
        if header:
            numerator, denominator = map(int, header["F"].split(":"))
            fps = numerator / denominator if numerator and denominator else 0.0
            full_range = header.get("XCOLORRANGE") == "FULL"
            yield RawFrames(int(header["H"]), int(header["W"]), fps, full_range, pipe)

        status = process.wait()
        if was_killed(status):
            raise UserError(
                f"ffmpeg was killed while decoding {path}; if memory ran out, use fewer threads. Run the same command "
                "again to resume."
            )
        if not header:
            raise FFmpegFailedError("undecodable: ffmpeg gives no frame")
        if status != 0 and not options.keep_corrupt:
            # ffmpeg's messages contain addresses and vary in order, so storing them would break reproducibility.
            raise FFmpegFailedError("damaged packet: ffmpeg reports an error while decoding")
        if status != 0:
            logger.warning(f"{path}: ffmpeg ended with status {status}, so frames may be missing")
