"""Decode videos to raw frames through an ffmpeg subprocess."""

import fcntl
import os
import resource
import select
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import cv2
import ffmpeg
import numpy as np

from pipeline_lib.data.manifest.corruption import clock_gap, is_mp4
from pipeline_lib.data.manifest.frame_folders import read_frame_folder
from pipeline_lib.data.video.ffmpeg import ffmpeg_executable
from pipeline_lib.data.video.formats import FORMATS, PROTOCOLS
from pipeline_lib.utils.errors import UserError

# Larger than the default 64 KiB, so the pipe buffers several frames and the decoder and encoder rarely block.
_PIPE_BYTES = 1 << 20
_F_SETPIPE_SZ = 1031
# AV_NOPTS_VALUE, printed for packets without a timestamp.
_NO_TIME = -(1 << 63)
_MARKER = b"FRAME\n"
# Converts limited range (ITU-R BT.601: luma 16…235, chroma 128 ± 112) to JPEG full range (0…255, 128 ± 127.5). Chroma
# 16 maps to exactly 0.5, which rounds differently on CPUs with FMA. The last term breaks that tie.
_LUMA_SCALE, _CHROMA_SCALE = 255 / 219, 255 / 224
_LUMA_SHIFT, _CHROMA_SHIFT = -16 * _LUMA_SCALE, 128 - 128 * _CHROMA_SCALE - 1 / 512
# ffmpeg requires a frame rate for image sequences. This placeholder has no effect when decoding at the native fps.
_IMAGES_PER_SECOND = 25.0
# Use accurate rounding below this short side. swscale's fast path darkens luma when converting the color matrix, by 1
# to 2 levels at typical sizes but by 6 at 20× downscaling.
_SMALL_SIDE = 64
# Memory limit against malicious files that declare huge frames. It is ample for 8K, and each thread buffers its own
# frames.
_MEMORY_BYTES = 6 << 30
_MEMORY_BYTES_PER_THREAD = 1 << 29
# In MP4 and Matroska, ffmpeg seeks to the preceding keyframe. In other containers it may skip to the next one, so we
# seek earlier by more than a typical GOP (at most 250 frames in x264).
_MATROSKA = b"\x1aE\xdf\xa3"
_LEAD_SECONDS = 12.0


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
        fps: Output frame rate. None keeps every frame.
        keep_corrupt: Whether to ignore errors and keep the frames that decode.
        start: Start of the segment to decode, in seconds.
        end: End of the segment to decode, in seconds.
        num_threads: Number of decoder threads.
        stall_seconds: Timeout per frame.
        total_seconds: Timeout for the whole video.
        stream: Index of the video stream, not counting cover art.
        images_per_second: Frame rate of an image folder, or None if unknown.
        late: Start offset of the first frame in seconds, used when decoding the whole file.
        square: Resize to exactly ``short_side`` × ``short_side`` instead.
    """

    short_side: int
    fps: float | None = None
    keep_corrupt: bool = False
    start: float | None = None
    end: float | None = None
    num_threads: int = 1
    stall_seconds: float = 120.0
    total_seconds: float = 3600.0
    stream: int = 0
    images_per_second: float | None = None
    late: float = 0.0
    square: bool = False


def _seek(path: Path, options: DecodingOptions) -> float:
    """Return a seek position, in seconds, from which ffmpeg will not miss the segment's first frame."""
    start = options.start or 0.0
    if not start or path.is_dir():
        return start
    with open(path, "rb") as file:
        head = file.read(12)
    return start if is_mp4(head) or head.startswith(_MATROSKA) else max(0.0, start - _LEAD_SECONDS)


def _input(path: Path, options: DecodingOptions, seek: float) -> "ffmpeg.nodes.FilterableStream":
    arguments: dict[str, object] = {"threads": options.num_threads, "protocol_whitelist": PROTOCOLS}
    if seek:
        arguments["ss"] = f"{seek:.3f}"
    if options.end is not None:
        arguments["t"] = f"{options.end - seek:.3f}"
    # The file: prefix stops names like "-x.mp4" or "a:b.mp4" from being parsed as options or protocols.
    if not path.is_dir():
        return ffmpeg.input(f"file:{path}", format_whitelist=FORMATS, **arguments)
    frames = read_frame_folder(path).frames
    first = frames[0]
    digits = first.stem[len(first.stem.rstrip("0123456789")) :]
    prefix = first.stem.removesuffix(digits)
    for number, image in enumerate(frames, int(digits)):
        if image.name != f"{prefix}{number:0{len(digits)}d}{first.suffix}":
            # ffmpeg would stop here and silently truncate the video.
            raise DecodingError(f"unequal names: {image.name} is named otherwise than {first.name}")
    folder = str(path).replace("%", "%%")
    pattern = f"file:{folder}/{prefix}%0{len(digits)}d{first.suffix}"
    fps = options.images_per_second or _IMAGES_PER_SECOND
    arguments |= {"format": "image2", "format_whitelist": "image2", "framerate": f"{fps:g}"}
    return ffmpeg.input(pattern, start_number=int(digits), **arguments)


def scale_options(side: int, square: bool) -> dict[str, str]:
    """Return the options of ffmpeg's ``scale`` filter that shrink a frame to a short side of ``side`` pixels."""
    return {
        "w": str(side) if square else f"if(gt(min(iw,ih),{side}),if(gt(iw,ih),round(iw*{side}/ih),{side}),iw)",
        "h": str(side) if square else f"if(gt(min(iw,ih),{side}),if(gt(iw,ih),{side},round(ih*{side}/iw)),ih)",
        "flags": "bicubic" if side >= _SMALL_SIDE else "bicubic+accurate_rnd+full_chroma_int",
        "out_color_matrix": "bt601",
    }


def decoding_command(path: Path, options: DecodingOptions) -> list[str]:
    """Build the ffmpeg command that writes raw frames to stdout.

    ffmpeg applies rotation metadata first, so the short side refers to the displayed frame. Scaling is bicubic,
    ffmpeg's default. The output is YUV 4:2:0 with BT.601 coefficients, as in JPEG (ITU-T T.871), in the source's color
    range. :class:`RawFrames` expands limited range 5× faster than ffmpeg does.

    At the native fps, every frame is output exactly once regardless of timestamps. At a fixed fps, the ``fps`` filter
    selects frames and ``cfr`` maintains the rate across resolution changes, which reinitialize the filter graph.
    """
    seek = _seek(path, options)
    stream = _input(path, options, seek)[f"V:{options.stream}"]
    if options.end is not None:
        # -t on the input is inexact, because it counts from the first frame after -ss.
        first, last = (options.start or 0.0) - seek, options.end - seek
        stream = stream.filter("trim", start=f"{first:.3f}", end=f"{last:.3f}").filter("setpts", f"PTS-{first:.3f}/TB")
    if options.fps is not None:
        if options.late and options.end is None:
            # Otherwise ffmpeg fills the start offset with duplicates of the first frame.
            stream = stream.filter("setpts", f"PTS-{options.late:.3f}/TB")
        stream = stream.filter("fps", fps=f"{options.fps:g}")
    stream = stream.filter("scale", **scale_options(options.short_side, options.square)).filter("format", "yuv420p")
    timing = {"fps_mode": "passthrough"}
    if options.fps is not None:
        timing = {"fps_mode": "cfr", "r": f"{options.fps:g}"}
    # The pipe carries no timestamps, so use frame numbers to avoid duplicate timestamps, which ffmpeg treats as errors.
    timing["bsf:v"] = "setts=ts=N"
    output = ffmpeg.output(stream, "pipe:1", format="yuv4mpegpipe", strict="-1", **timing)
    arguments = ["-nostdin", "-hide_banner", "-v", "error", "-filter_complex_threads", "1"]
    if not options.keep_corrupt:
        arguments.append("-xerror")
    command: list[str] = output.global_args(*arguments).compile(cmd=ffmpeg_executable())
    return command


def yuv_planes(data: np.ndarray, height: int, width: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Split one buffer into Y, U and V. They share it because libjpeg-turbo reads past a luma plane of odd size."""
    rows, columns = (height + 1) // 2, (width + 1) // 2
    luma, chroma = height * width, rows * columns
    return (
        data[:luma].reshape(height, width),
        data[luma : luma + chroma].reshape(rows, columns),
        data[luma + chroma :].reshape(rows, columns),
    )


def expand_range(planes: Sequence[np.ndarray], out: Sequence[np.ndarray]) -> None:
    """Convert Y, U and V from limited to full range."""
    # addWeighted with the same image twice scales, shifts and saturates in one vectorized pass.
    cv2.addWeighted(planes[0], _LUMA_SCALE, planes[0], 0, _LUMA_SHIFT, out[0])
    cv2.addWeighted(planes[1], _CHROMA_SCALE, planes[1], 0, _CHROMA_SHIFT, out[1])
    cv2.addWeighted(planes[2], _CHROMA_SCALE, planes[2], 0, _CHROMA_SHIFT, out[2])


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
    _descriptor: int
    _clock: "_Clock"

    def __iter__(self) -> Iterator[tuple[np.ndarray, np.ndarray, np.ndarray]]:
        size = self.height * self.width + 2 * ((self.height + 1) // 2) * ((self.width + 1) // 2)
        buffer = bytearray(len(_MARKER) + size)
        view = memoryview(buffer)
        planes = yuv_planes(np.frombuffer(buffer, dtype=np.uint8)[len(_MARKER) :], self.height, self.width)
        expanded = planes if self.full_range else yuv_planes(np.empty(size, dtype=np.uint8), self.height, self.width)
        while True:
            filled = 0
            while filled < len(buffer):
                self._clock.wait()
                count = os.readv(self._descriptor, [view[filled:]])
                if count == 0:
                    break
                filled += count
            if filled < len(buffer):
                # Drop a truncated frame. ffmpeg also exits with an error in that case.
                return
            assert buffer.startswith(_MARKER), "the stream of frames is out of step"
            if not self.full_range:
                expand_range(planes, expanded)
            yield expanded


class _Clock:
    """Polls a pipe, enforcing the per-frame and per-video timeouts."""

    def __init__(self, descriptor: int, options: DecodingOptions) -> None:
        self._poll = select.poll()
        self._poll.register(descriptor, select.POLLIN)
        self._options = options
        self._deadline = time.monotonic() + options.total_seconds

    def wait(self) -> None:
        """Block until the pipe is readable, or raise ``FFmpegFailedError`` on timeout."""
        stall, total = self._options.stall_seconds, self._options.total_seconds
        remaining = self._deadline - time.monotonic()
        if remaining > 0 and self._poll.poll(min(stall, remaining) * 1000):
            return
        if remaining < stall:
            raise FFmpegFailedError(f"decoding timed out: not finished within {total:g} s")
        raise FFmpegFailedError(f"decoding timed out: no frame within {stall:g} s")


def _limit_memory(process: "subprocess.Popen[bytes]", num_threads: int) -> None:
    """Limit the decoder's address space, respecting a lower hard limit."""
    limit = _MEMORY_BYTES + num_threads * _MEMORY_BYTES_PER_THREAD
    # The process may have exited already.
    with suppress(ProcessLookupError):
        hard = resource.prlimit(process.pid, resource.RLIMIT_AS)[1]
        soft = limit if hard == resource.RLIM_INFINITY else min(limit, hard)
        resource.prlimit(process.pid, resource.RLIMIT_AS, (soft, hard))


def _read_header(descriptor: int, clock: _Clock) -> dict[str, str]:
    """Parse the YUV4MPEG2 header into a dict keyed by tag letter or XNAME. Empty if ffmpeg wrote nothing."""
    line = bytearray()
    while not line.endswith(b"\n"):
        clock.wait()
        byte = os.read(descriptor, 1)
        if not byte:
            return {}
        line += byte
    words = [word.partition("=") if word.startswith("X") else (word[0], "", word[1:]) for word in line.decode().split()]
    return {name: value for name, _, value in words[1:]}


def check_timestamps(path: Path, options: DecodingOptions) -> None:
    """Check the packet timestamps for large gaps, without decoding.

    At a fixed fps, ffmpeg fills an hours-long gap with duplicate frames, sometimes holding them all in memory.

    Raises:
        DecodingError: If a gap exceeds ``CLOCK_GAP_SECONDS`` or reading times out.
    """
    stream = _input(path, options, _seek(path, options))[f"V:{options.stream}"]
    listing = ffmpeg.output(stream, "pipe:1", format="framecrc", codec="copy").global_args("-copyinkf", "-v", "quiet")
    command = listing.global_args("-nostdin").compile(cmd=ffmpeg_executable())
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    _limit_memory(process, options.num_threads)
    try:
        text = process.communicate(timeout=options.total_seconds)[0].decode("ascii", "replace")
    except subprocess.TimeoutExpired:
        raise DecodingError(f"decoding timed out: not read within {options.total_seconds:g} s") from None
    finally:
        process.kill()
        process.wait()
    time_base = 0.0
    times = []
    for line in text.splitlines():
        # The header has "#tb 0: 1/12800", and each packet is "0, dts, pts, duration, size, checksum".
        if line.startswith("#tb"):
            numerator, denominator = line.rpartition(" ")[2].split("/")
            time_base = int(numerator) / int(denominator)
        elif line.startswith("0,"):
            # With B-frames, AVI and MPEG have no PTS for reference frames, so fall back to the DTS.
            valid_times = [time for time in map(int, line.split(",")[1:3]) if time != _NO_TIME]
            times += valid_times[-1:]
    times.sort()
    for frame_index, (current, following) in enumerate(pairwise(times), 1):
        if gap := clock_gap((following - current) * time_base, frame_index):
            raise DecodingError(gap)


@contextmanager
def decode_video(path: Path, options: DecodingOptions) -> Iterator[RawFrames]:
    """Run ffmpeg on a video file or a folder of numbered images, and yield its frame stream.

    Raises:
        DecodingError: If ffmpeg produces no frames, stalls or reports an error (unless ``keep_corrupt`` is set). Errors
            after the first frame are raised when the context exits.
        UserError: If ffmpeg was killed, which does not mean the video is bad.
    """
    command = decoding_command(path, options)
    process = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0
    )
    assert process.stdout is not None
    _limit_memory(process, options.num_threads)
    descriptor = process.stdout.fileno()
    clock = _Clock(descriptor, options)
    # This fails harmlessly if the user's pipe memory limit is reached.
    with suppress(OSError):
        fcntl.fcntl(descriptor, _F_SETPIPE_SZ, _PIPE_BYTES)
    try:
        header = _read_header(descriptor, clock)
        if header:
            numerator, denominator = map(int, header["F"].split(":"))
            fps = numerator / denominator if numerator and denominator else 0.0
            full_range = header.get("XCOLORRANGE") == "FULL"
            yield RawFrames(int(header["H"]), int(header["W"]), fps, full_range, descriptor, clock)
        status = process.wait()
        if status == -signal.SIGKILL:
            raise UserError(
                f"ffmpeg was killed while decoding {path}; if memory ran out, use fewer threads. Run the same command "
                "again to resume."
            )
        if not header:
            raise FFmpegFailedError("undecodable: ffmpeg gives no frame")
        if status != 0 and not options.keep_corrupt:
            # ffmpeg's messages contain addresses and vary in order, so storing them would break reproducibility.
            raise FFmpegFailedError("damaged packet: ffmpeg reports an error while decoding")
    finally:
        process.kill()
        process.wait()
        process.stdout.close()
