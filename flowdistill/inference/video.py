"""Open the kinds of videos that a predictor takes: paths, bytes, file objects, arrays, cameras, pipes and iterables.

Streams are cut into windows in constant memory.
"""

import io
import logging
import math
import os
import queue
import re
import shutil
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, TypeAlias, TypeVar

import av
import cv2
import numpy as np

from flowdistill.frames.in_memory import ClipEncoder, Frames, to_uint8, to_video_frame
from flowdistill.frames.reader import (
    MAX_MISSING_FRACTION,
    MAX_MPEG_GAP_SECONDS,
    Reader,
    TimedFrame,
    intact_frames,
    missing_fraction,
)
from flowdistill.frames.sliding_windows import VideoReader
from flowdistill.inference.limits import VideoProperties
from flowdistill.inference.prediction import Prediction
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.loading.sampling import DEFAULT_FPS
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import find_webcam
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.corruption import TAIL_BYTES
from pipeline_lib.video.ffmpeg import FORMATS, PROTOCOLS
from pipeline_lib.video.in_memory import JpegVideo
from pipeline_lib.video.scan import StreamScan, open_container
from pipeline_lib.video.timing import FrameRate, VideoError

logger = logging.getLogger(__name__)

T = TypeVar("T")
VideoFile: TypeAlias = str | os.PathLike[str] | bytes | BinaryIO
Video: TypeAlias = "VideoFile | Frames"
Source: TypeAlias = "VideoFile | Iterable[Frames]"

_MAX_BACKOFF_SECONDS = 30.0
_CAMERA_TIMEOUT_SECONDS = 20.0
# Some cameras report their 90 kHz clock rate as their frame rate.
_MAX_CAMERA_FPS = 240


class StreamError(UserError):
    """A camera, a network stream or a pipe could not be opened or was disconnected."""


class _Connection:
    """The frames of an open camera, network stream or pipe.

    Attributes:
        reader: Decodes the frames, and closes the container at the end.
        is_live: Whether the source has no known end.
        error: The error that ended the stream, or an empty string.
    """

    def __init__(self, container: Any, max_jump: float, tail: bytearray | None = None) -> None:
        scan = StreamScan(container, None, tail=tail)
        track = scan.stream
        self.is_live = container.duration is None and (container.size or 0) <= 0
        self.error = ""

        rates = (float(rate) for rate in (track.average_rate, track.guessed_rate) if rate and rate <= _MAX_CAMERA_FPS)
        fps = next(rates, DEFAULT_FPS)
        self._starts: deque[float] = deque(maxlen=math.ceil(10 * fps))
        # Cameras lower their frame rate in the dark, so the rate is treated as variable.
        self.reader = Reader(intact_frames(scan, fps, max_jump), FrameRate(fps, min_fps=fps), scan)
        self.reader.frames = self._timed(self.reader.frames, container, scan)

    def _timed(self, frames: Iterable[TimedFrame], container: Any, scan: StreamScan) -> Iterator[TimedFrame]:
        with container:
            for second, frame in frames:
                self._starts.append(time.time() - second)
                yield second, frame

        # Ending normally lets a model finish the frames that did arrive. Invalid data is damage, not a lost connection.
        error = scan.demuxer_error
        if error and not isinstance(error, av.InvalidDataError):
            self.error = "timed out" if isinstance(error, av.ExitError) else str(error.strerror)

    @property
    def start_time(self) -> float:
        """The Unix time of second 0. It is estimated from the least delayed recent frame, to follow clock drift."""
        return min(self._starts.copy())


@dataclass(frozen=True)
class Stream:
    """An open source of frames.

    Attributes:
        reader: The decoder, which tracks the frame size, the missing time and any damage.
        is_live: Whether the source keeps producing frames while it is not being read.
        connection: The open connection, if the source is a camera, a network stream or a pipe.
    """

    reader: Reader
    is_live: bool = False
    connection: _Connection | None = None

    def properties(self, seconds: float | None = None) -> VideoProperties:
        """Describe a window as it was before resampling and scaling. Damage to a live stream is only missing time."""
        width, height = self.reader.display.size
        return VideoProperties(seconds, self.reader.fps, width / height, "" if self.is_live else self.reader.problem)

    @property
    def missing(self) -> list[tuple[float, float]]:
        """The recent spans of missing time."""
        return self.reader.missing[-1000:]

    def time_of_day(self, second: float) -> datetime | None:
        """Convert a recent stream time to local wall-clock time. Return None for files and iterables."""
        return _local_time(self.connection.start_time + second) if self.connection else None


class Window(NamedTuple):
    """Consecutive frames of a stream.

    Attributes:
        start: Seconds from the first frame of the stream to that of the window.
        end: Seconds to the end of its last frame.
        is_missing: Whether too much of it is missing time to classify it.
        encode: Converts the window to one of the frame formats.
    """

    start: float
    end: float
    is_missing: bool
    encode: Callable[[FrameFormat], JpegVideo]


def _local_time(unix_time: float) -> datetime:
    return datetime.fromtimestamp(unix_time, UTC).astimezone()


def is_file(video: object) -> bool:
    """Return whether a video is encoded: a path, the bytes of a file, or a file object."""
    return isinstance(video, str | os.PathLike | bytes | bytearray | memoryview) or hasattr(video, "read")


def is_camera(video: object) -> bool:
    """Return whether a video is ``camera:N``, or the URL of a network stream."""
    return isinstance(video, str) and re.match(r"camera:\d+$|(rtsps?|rtmps?|https?|srt|udp|tcp)://", video) is not None


def without_secrets(address: str) -> str:
    """Remove the user, the password and the query from the address of a camera, for messages and outputs."""
    return re.sub(r"://.*@", "://", address).partition("?")[0]


def video_name(video: object) -> str:
    """Return a name for a video that can start an error message or a warning."""
    return str(video) if isinstance(video, str | os.PathLike) else "The video"


def _is_camera_number(video: object) -> bool:
    """Return whether a video names a webcam as OpenCV does: by its number or, on Linux, by its device."""
    if isinstance(video, str):
        return re.fullmatch(r"/dev/video\d+", video) is not None or (video.isdigit() and not Path(video).exists())
    return isinstance(video, int | np.integer)


def check_source(video: object, fps: float | None = None) -> None:
    """Raise ``UserError`` for a camera in the style of OpenCV, or if ``fps`` is invalid or does not apply."""
    if _is_camera_number(video) or isinstance(video, cv2.VideoCapture):
        raise UserError(
            'A camera number or a cv2.VideoCapture cannot be read. Pass "camera:0" for the first webcam, a URL or a '
            "path. In Python, `stream` also takes an iterable of RGB frames (OpenCV returns BGR) with their `fps`."
        )
    if fps is not None and is_file(video):
        raise UserError("fps applies only to arrays and tensors; a file or a camera has its own frame rate.")
    if fps is not None and not 0 < fps < math.inf:
        raise UserError(f"fps must be positive, got {fps}.")


@contextmanager
def as_file(video: Any) -> Iterator[Path]:
    """Yield the path of a ``VideoFile``. Bytes and file objects go to a temporary file, because decoders seek."""
    if is_camera(video):
        raise UserError(f"{without_secrets(video)} is a stream: use `stream`, or download it first.")
    if isinstance(video, str | os.PathLike):
        yield as_path(video)
        return
    if isinstance(video, io.TextIOBase):
        raise UserError("the video is open in text mode; open it with 'rb'.")
    source = video if hasattr(video, "read") else io.BytesIO(video)
    with tempfile.TemporaryDirectory(prefix="video-", ignore_cleanup_errors=True) as folder:
        path = Path(folder, "video")
        with path.open("wb") as file:
            shutil.copyfileobj(source, file)
        try:
            yield path
        except UserError as error:
            raise UserError(str(error).replace(str(path), "the video")) from None


@contextmanager
def open_stream(source: Any, fps: float) -> Iterator[Stream]:
    """Open a source as a ``Stream``.

    Args:
        source: A video file, a camera address, a pipe or an iterable of frames.
        fps: The frame rate, which is used only for an iterable of frames.

    Raises:
        StreamError: If the connection cannot be opened. Also raised on exit if the connection was interrupted.
    """
    name = without_secrets(source) if is_camera(source) else "the stream"
    is_pipe = hasattr(source, "read") and not (hasattr(source, "seekable") and source.seekable())
    try:
        if is_camera(source) or is_pipe:
            with _open_pipe(source) if is_pipe else nullcontext(_open_camera(source)) as connection:
                yield Stream(connection.reader, is_camera(source) and connection.is_live, connection)
            if connection.error:
                raise StreamError(f"{name} was interrupted ({connection.error}).")
        elif is_file(source):
            with as_file(source) as path, VideoReader(path, 1).open() as reader:
                yield Stream(reader)
        else:
            yield Stream(Reader(_timed_frames(source, fps), FrameRate(fps)))
    except VideoError as error:
        raise UserError(f"{name}: {error}.") from None


def _timed_frames(frames: Iterable[Frames], fps: float) -> Iterator[TimedFrame]:
    shape = None
    for position, item in enumerate(frames):
        frame = to_uint8(item, ndim=3)
        shape = shape or frame.shape
        if frame.shape != shape:
            raise UserError(f"frame {position} has shape {frame.shape}, but the stream started with {shape}.")
        yield position / fps, to_video_frame(frame)


class _StreamInput:
    """Passes the bytes of a file object to FFmpeg as they arrive, and saves any exception that FFmpeg would swallow."""

    def __init__(self, source: Any) -> None:
        # `read` would wait for a whole chunk.
        self._read: Callable[[int], bytes] = getattr(source, "read1", source.read)
        self.error: BaseException | None = None
        self.tail = bytearray()

    def read(self, size: int) -> bytes:
        """Return at most ``size`` bytes, and none after an exception."""
        try:
            chunk = b"" if self.error else self._read(size)
            self.tail += chunk
        except (Exception, KeyboardInterrupt) as error:
            self.error = error
            return b""
        del self.tail[:-TAIL_BYTES]
        return chunk


@contextmanager
def _open_pipe(source: Any) -> Iterator[_Connection]:
    """Open a file object that cannot seek."""
    pipe = _StreamInput(source)
    options = {"protocol_whitelist": PROTOCOLS, "format_whitelist": FORMATS}
    try:
        container = open_container(pipe, options)
        connection = _Connection(container, MAX_MPEG_GAP_SECONDS, pipe.tail)
    except (av.FFmpegError, VideoError):
        # A copied stream would lose its rotation, and NUT would lose the color space.
        raise pipe.error or StreamError(
            "the stream: not a video that can be read without seeking. Convert it, for example: "
            "ffmpeg -i VIDEO -an -c:v ffvhuff -f matroska - | flowdistill predict MODEL -"
        ) from None
    yield connection
    if isinstance(pipe.error, KeyboardInterrupt):
        raise pipe.error
    if pipe.error:
        raise StreamError(f"the stream was interrupted: {pipe.error}.")


def _list_cameras(input_format: str) -> list[str]:
    return [device.name for device in av.enumerate_input_devices(input_format) if "video" in device.media_types]


def _open_camera(address: str) -> _Connection:
    """Connect to a camera or a network stream."""
    name = without_secrets(address)
    device = re.fullmatch(r"camera:(\d+)", address)
    container_format = None
    options = {
        # Over UDP, a lost packet smears the frames until the next keyframe.
        "rtsp_flags": "prefer_tcp",
        # `file` is left out so that a playlist from the server cannot refer to local files.
        "protocol_whitelist": "crypto,http,https,httpproxy,rtmp,rtmps,rtp,srt,srtp,tcp,tls,udp",
    }

    try:
        if device:
            address, container_format, options = find_webcam(int(device[1]), _list_cameras)
        container = open_container(address, options, format=container_format, timeout=_CAMERA_TIMEOUT_SECONDS)
        # A longer pause would have ended the connection, so a larger jump is a reset of the camera's clock.
        return _Connection(container, max_jump=2 * _CAMERA_TIMEOUT_SECONDS)
    except (av.FFmpegError, FileNotFoundError) as error:
        # The original exception is suppressed because it contains the address, including the password.
        raise StreamError(f"{name}: cannot open the stream ({error.strerror}).") from None
    except VideoError as error:
        raise StreamError(f"{name}: {error}.") from None


def watch(
    connect: Callable[[], AbstractContextManager[Stream]],
    predict: Callable[[Stream], Iterator[Prediction]],
    blank: Prediction,
    every: float,
    reconnect: float,
) -> Iterator[Prediction]:
    """Yield a stream's predictions with wall-clock times. Reconnect to a live stream with exponential backoff.

    Args:
        connect: Opens the stream.
        predict: Yields the predictions for one connection, with times relative to its first frame.
        blank: The ``missing`` prediction that is repeated during an outage.
        every: Seconds between predictions during an outage.
        reconnect: The longest outage to wait for, in seconds.

    Raises:
        StreamError: If the first connection fails, or an outage lasts too long.
    """
    # `latest` is the time of the last prediction, in seconds since the first connection. `origin` is the Unix time at
    # which that count starts.
    latest = 0.0
    origin = None
    lost_at = None
    backoff = 1.0

    def outage(until: float) -> Iterator[Prediction]:
        nonlocal latest
        while origin is not None and latest + 1.5 * every <= until:
            latest += every
            yield replace(blank, second=latest, time=_local_time(origin + latest))

    while True:
        problem = "The camera closed the connection."
        try:
            with connect() as stream:
                offset = None
                for prediction in predict(stream):
                    assert prediction.second is not None
                    moment = stream.time_of_day(prediction.second)
                    if offset is None and origin is not None and moment:
                        logger.warning(f"Reconnected to the stream at {moment:%F %T}.")
                        offset = max(moment.timestamp() - origin, latest + every / 2) - prediction.second
                        yield from outage(offset + prediction.second)
                    if offset is None:
                        offset = 0.0 if stream.is_live else stream.reader.start
                    latest = offset + prediction.second
                    origin = moment.timestamp() - latest if moment and stream.is_live else None
                    lost_at = None
                    yield replace(prediction, second=latest, time=moment)
        except StreamError as error:
            if origin is None:
                raise
            problem = str(error)
        if origin is None:
            return

        if lost_at is None:
            logger.warning(f"{problem} No image since {_local_time(origin + latest):%F %T}.")
            lost_at = time.monotonic()
            backoff = 1.0
        yield from outage(time.time() - origin)
        remaining = lost_at + reconnect - time.monotonic()
        if remaining <= 0:
            raise StreamError(f"{problem} Gave up reconnecting after {reconnect:g} s.")
        time.sleep(min(backoff, remaining))
        backoff = min(2 * backoff, _MAX_BACKOFF_SECONDS)


def sliding_windows(
    stream: Stream, formats: Sequence[FrameFormat], length: int, step: int
) -> Generator[Window, None, None]:
    """Yield sliding windows, each of which is converted exactly as a video of only its frames would be.

    The last window ends with the last frame. A stream that is shorter than ``length`` yields a single, shorter window.

    Args:
        stream: The open source.
        formats: The frame formats that the windows can be encoded in.
        length: Frames of the source per window.
        step: Frames of the source between two windows.
    """
    reader = stream.reader
    encoders = {frame_format: ClipEncoder(reader.display, reader.fps, frame_format) for frame_format in formats}
    recent: deque[dict[FrameFormat, av.VideoFrame]] = deque(maxlen=length)

    def window(count: int) -> Window:
        frames = list(recent)
        start = (count - len(frames)) / reader.fps
        end = count / reader.fps
        fraction = missing_fraction(stream.missing, np.array([(start + end) / 2]), end - start).item()

        def encode(frame_format: FrameFormat) -> JpegVideo:
            return encoders[frame_format].encode(lambda position: frames[position][frame_format], len(frames))

        return Window(start, end, fraction > MAX_MISSING_FRACTION, cache(encode))

    # The reader looks for missing time in frames of the first format.
    first = encoders[formats[0]]
    finish = first.finisher()
    count = 0
    for count, (frame, _) in enumerate(reader.resample(reader.fps, lambda frame: finish(first.scale(frame))), 1):
        recent.append({frame_format: encoder.scale(frame) for frame_format, encoder in encoders.items()})
        if count >= length and (count - length) % step == 0:
            yield window(count)
    if count < length or (count - length) % step:
        yield window(count)


def newest(windows: Generator[T, None, None], backlog: int = 1) -> Iterator[T]:
    """Read windows in a background thread, and drop the oldest whenever more than ``backlog`` are queued."""
    waiting: queue.Queue[T | Exception | None] = queue.Queue()
    stop = threading.Event()

    def read() -> None:
        try:
            with closing(windows):
                for window in windows:
                    if stop.is_set():
                        break
                    if waiting.qsize() >= backlog:
                        with suppress(queue.Empty):
                            waiting.get_nowait()
                    waiting.put(window)
            waiting.put(None)
        except Exception as error:
            waiting.put(error)

    reader = threading.Thread(target=read, daemon=True)
    reader.start()
    try:
        while True:
            item = waiting.get()
            if item is None:
                return
            if isinstance(item, Exception):
                raise item
            yield item
    finally:
        stop.set()
        # A device can be opened again only after the reader has closed it.
        reader.join(2)
