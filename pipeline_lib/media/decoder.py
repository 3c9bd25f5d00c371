"""Raw frames of a video from one ffmpeg process, over a pipe."""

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

from pipeline_lib.containers import FORMATS, PROTOCOLS
from pipeline_lib.errors import UserError
from pipeline_lib.manifests.damage import clock_gap, is_mp4
from pipeline_lib.manifests.frame_folders import read_frame_folder
from pipeline_lib.media.ffmpeg import ffmpeg_executable

# A pipe larger than the kernel's 64 KiB holds several frames, so that decoder and encoder rarely wait for each other.
_PIPE_BYTES = 1 << 20
_F_SETPIPE_SZ = 1031
# AV_NOPTS_VALUE, which ffmpeg prints where a packet has no time.
_NO_TIME = -(1 << 63)
_MARKER = b"FRAME\n"
# Limited range (ITU-R BT.601): luma 16…235, chroma 128 ± 112. A JPEG has full range: 0…255, 128 ± 127.5. Chroma 16
# gives exactly 0.5, which processors round differently if they fuse multiply and add; the last term avoids that.
_LUMA_SCALE, _CHROMA_SCALE = 255 / 219, 255 / 224
_LUMA_SHIFT, _CHROMA_SHIFT = -16 * _LUMA_SCALE, 128 - 128 * _CHROMA_SCALE - 1 / 512
# ffmpeg wants a rate for images; at the native rate, where nobody knows it, it does not count.
_IMAGES_PER_SECOND = 25.0
# Below this short side swscale rounds exactly. Its fast way takes levels from the luma wherever the matrix changes: one
# to two at ordinary sizes, but six where a picture is made twenty times smaller.
_SMALL_SIDE = 64
# A hostile file may declare a frame of gigabytes. A decoder of 8K video needs far less; each thread has its own frames.
_MEMORY_BYTES = 6 << 30
_MEMORY_BYTES_PER_THREAD = 1 << 29
# In MP4 and Matroska ffmpeg finds the keyframe before a time. In other containers it may go to any packet and begin at
# the next keyframe, so there it starts earlier, by more than keyframes usually lie apart (x264: 250 frames at most).
_MATROSKA = b"\x1aE\xdf\xa3"
_LEAD_SECONDS = 12.0


class DecodingError(Exception):
    """A video cannot be decoded; the message is the reason that the shard stores."""


class FailedDecoderError(DecodingError):
    """ffmpeg gives no frame, takes too long or reports an error: because of the video, or of the machine.

    The disk may have stalled, or all processes were stopped for an hour (Ctrl-Z, a paused container).
    """


@dataclass(frozen=True)
class DecodingOptions:
    """How ffmpeg decodes a video.

    ``short_side``, pixels: larger videos are scaled down to it. ``fps``: None keeps every frame as it is.
    ``keep_damaged``: ignore errors and take the frames that decode. ``start`` and ``end``, seconds: decode this
    interval. ``stall_seconds``: the longest wait for a frame; ``total_seconds``: the longest time for the whole video.
    ``stream``: which of the file's pictures is the film, covers not counted. ``images_per_second``: the rate of a
    folder of images, None if it is unknown. ``late``: seconds from the file's beginning to its first frame, of a file
    that is decoded whole.
    """

    short_side: int
    fps: float | None = None
    keep_damaged: bool = False
    start: float | None = None
    end: float | None = None
    num_threads: int = 1
    stall_seconds: float = 120.0
    total_seconds: float = 3600.0
    stream: int = 0
    images_per_second: float | None = None
    late: float = 0.0


def _seek(path: Path, options: DecodingOptions) -> float:
    """Where ffmpeg begins to read, seconds, so that it finds the first frame of the wanted interval."""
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
    # file: keeps a name such as "-x.mp4" or "a:b.mp4" from being read as an option or a protocol.
    if not path.is_dir():
        return ffmpeg.input(f"file:{path}", format_whitelist=FORMATS, **arguments)
    frames = read_frame_folder(path).frames
    first = frames[0]
    digits = first.stem[len(first.stem.rstrip("0123456789")) :]
    before = first.stem.removesuffix(digits)
    for number, image in enumerate(frames, int(digits)):
        if image.name != f"{before}{number:0{len(digits)}d}{first.suffix}":
            # ffmpeg would end here, and take the frames so far for the whole.
            raise DecodingError(f"unequal names: {image.name} is named otherwise than {first.name}")
    folder = str(path).replace("%", "%%")
    pattern = f"file:{folder}/{before}%0{len(digits)}d{first.suffix}"
    rate = options.images_per_second or _IMAGES_PER_SECOND
    arguments |= {"format": "image2", "format_whitelist": "image2", "framerate": f"{rate:g}"}
    return ffmpeg.input(pattern, start_number=int(digits), **arguments)


def scale_options(side: int) -> dict[str, str]:
    """Return the options of ffmpeg's ``scale`` filter that shrink a frame to a short side of ``side`` pixels."""
    return {
        "w": f"if(gt(min(iw,ih),{side}),if(gt(iw,ih),round(iw*{side}/ih),{side}),iw)",
        "h": f"if(gt(min(iw,ih),{side}),if(gt(iw,ih),{side},round(ih*{side}/iw)),ih)",
        "flags": "bicubic" if side >= _SMALL_SIDE else "bicubic+accurate_rnd+full_chroma_int",
        "out_color_matrix": "bt601",
    }


def decoding_command(path: Path, options: DecodingOptions) -> list[str]:
    """The ffmpeg command that writes the frames to its standard output.

    ffmpeg applies rotation flags first (its default), so that the short side is that of the displayed picture. The
    output is YUV 4:2:0 with BT.601 coefficients, as in a JPEG file (ITU-T T.871), in the video's own range.
    :class:`RawFrames` expands a limited range in a fifth of ffmpeg's time. Bicubic scaling is ffmpeg's default.

    At the native rate each frame passes once, however close two lie. At a fixed rate the filter chooses the frames, and
    ``cfr`` carries the rate on over a change of the picture's size, at which ffmpeg starts its filters anew.
    """
    seek = _seek(path, options)
    stream = _input(path, options, seek)[f"V:{options.stream}"]
    if options.end is not None:
        # The input's -t is not exact: it counts from the first frame behind -ss.
        first, last = (options.start or 0.0) - seek, options.end - seek
        stream = stream.filter("trim", start=f"{first:.3f}", end=f"{last:.3f}").filter("setpts", f"PTS-{first:.3f}/TB")
    if options.fps is not None:
        if options.late and options.end is None:
            # ffmpeg would fill the time before with copies of the first frame.
            stream = stream.filter("setpts", f"PTS-{options.late:.3f}/TB")
        stream = stream.filter("fps", fps=f"{options.fps:g}")
    stream = stream.filter("scale", **scale_options(options.short_side)).filter("format", "yuv420p")
    timing = {"fps_mode": "passthrough"}
    if options.fps is not None:
        timing = {"fps_mode": "cfr", "r": f"{options.fps:g}"}
    # The pipe holds no times. Numbers in their place never fall together, which ffmpeg takes for an error of the video.
    timing["bsf:v"] = "setts=ts=N"
    output = ffmpeg.output(stream, "pipe:1", format="yuv4mpegpipe", strict="-1", **timing)
    arguments = ["-nostdin", "-hide_banner", "-v", "error", "-filter_complex_threads", "1"]
    if not options.keep_damaged:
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
    """Frames of one size, read one after the other.

    Iterating yields ``(Y, U, V)``: uint8 arrays (H, W) and twice (⌈H/2⌉, ⌈W/2⌉), full range, valid until the next step.
    ``full_range`` says whether ffmpeg delivers full range.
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
                # Only whole frames count. If a frame is cut off, ffmpeg also ends with an error status.
                return
            assert buffer.startswith(_MARKER), "the stream of frames is out of step"
            if not self.full_range:
                expand_range(planes, expanded)
            yield expanded


class _Clock:
    """Waits until a pipe can be read, never longer than a video may take."""

    def __init__(self, descriptor: int, options: DecodingOptions) -> None:
        self._poll = select.poll()
        self._poll.register(descriptor, select.POLLIN)
        self._options = options
        self._deadline = time.monotonic() + options.total_seconds

    def wait(self) -> None:
        """Return when there is something to read.

        Raises:
            DecodingError: nothing comes, or the video as a whole takes too long.
        """
        stall, total = self._options.stall_seconds, self._options.total_seconds
        left = self._deadline - time.monotonic()
        if left > 0 and self._poll.poll(min(stall, left) * 1000):
            return
        if left < stall:
            raise FailedDecoderError(f"decoding timed out: not finished within {total:g} s")
        raise FailedDecoderError(f"decoding timed out: no frame within {stall:g} s")


def _limit_memory(process: "subprocess.Popen[bytes]", num_threads: int) -> None:
    """Bound the address space of a decoder; a smaller limit of the machine's own stays."""
    wanted = _MEMORY_BYTES + num_threads * _MEMORY_BYTES_PER_THREAD
    # It may have ended already.
    with suppress(ProcessLookupError):
        hard = resource.prlimit(process.pid, resource.RLIMIT_AS)[1]
        soft = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        resource.prlimit(process.pid, resource.RLIMIT_AS, (soft, hard))


def _read_header(descriptor: int, clock: _Clock) -> dict[str, str]:
    """The parameters of the YUV4MPEG2 header by their letter, XNAME=VALUE by XNAME; empty if ffmpeg wrote nothing."""
    line = bytearray()
    while not line.endswith(b"\n"):
        clock.wait()
        byte = os.read(descriptor, 1)
        if not byte:
            return {}
        line += byte
    words = [word.partition("=") if word.startswith("X") else (word[0], "", word[1:]) for word in line.decode().split()]
    return {name: value for name, _, value in words[1:]}


def check_clock(path: Path, options: DecodingOptions) -> None:
    """Look for a gap of the clock in a file's packets, without decoding.

    At a fixed rate ffmpeg fills a gap of hours with one frame, and sometimes with all its copies in memory at once.

    Raises:
        DecodingError: the clock stands still for longer than ``CLOCK_GAP_SECONDS``, or reading the file takes too long.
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
    tick = 0.0
    times = []
    for line in text.splitlines():
        # "#tb 0: 1/12800", and of each packet "0, dts, pts, duration, size, checksum".
        if line.startswith("#tb"):
            numerator, denominator = line.rpartition(" ")[2].split("/")
            tick = int(numerator) / int(denominator)
        elif line.startswith("0,"):
            # With B-frames AVI and MPEG have no time of presentation for the frames between which those lie.
            known = [time for time in map(int, line.split(",")[1:3]) if time != _NO_TIME]
            times += known[-1:]
    times.sort()
    for number, (one, next_one) in enumerate(pairwise(times), 1):
        if gap := clock_gap((next_one - one) * tick, number):
            raise DecodingError(gap)


@contextmanager
def decode_video(path: Path, options: DecodingOptions) -> Iterator[RawFrames]:
    """Run ffmpeg on one video and give its frames.

    Args:
        path: a video file, or a folder of numbered images.
        options: size, rate, interval.

    Raises:
        DecodingError: ffmpeg gives no frame, stalls, or reports an error (not with ``keep_damaged``). Errors after the
            first frame are raised at the end of the block.
        UserError: something killed ffmpeg. That says nothing about the video.
    """
    command = decoding_command(path, options)
    process = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0
    )
    assert process.stdout is not None
    _limit_memory(process, options.num_threads)
    descriptor = process.stdout.fileno()
    clock = _Clock(descriptor, options)
    # If the user's limit of pipe memory is reached, the pipe keeps its size.
    with suppress(OSError):
        fcntl.fcntl(descriptor, _F_SETPIPE_SZ, _PIPE_BYTES)
    try:
        header = _read_header(descriptor, clock)
        if header:
            numerator, denominator = map(int, header["F"].split(":"))
            rate = numerator / denominator if numerator and denominator else 0.0
            full = header.get("XCOLORRANGE") == "FULL"
            yield RawFrames(int(header["H"]), int(header["W"]), rate, full, descriptor, clock)
        status = process.wait()
        if status == -signal.SIGKILL:
            raise UserError(
                f"ffmpeg was killed while it decoded {path}; if memory ran out, use fewer threads. What is done "
                "stays: run the same command again."
            )
        if not header:
            raise FailedDecoderError("undecodable: ffmpeg gives no frame")
        if status != 0 and not options.keep_damaged:
            # ffmpeg's own messages contain addresses and come in any order, so an artifact must not hold them.
            raise FailedDecoderError("damaged packet: ffmpeg reports an error while decoding")
    finally:
        process.kill()
        process.wait()
        process.stdout.close()
