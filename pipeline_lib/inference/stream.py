"""Read frames from a live source and slide a window over them."""

import os
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeAlias

import simplejpeg

from pipeline_lib.config.data import FrameFormat
from pipeline_lib.data.loading.sampling import DEFAULT_FPS
from pipeline_lib.data.video.decode import DecodingError, DecodingOptions, decode_video
from pipeline_lib.inference.video import FrameEncoder, Frames, num_repeats, to_uint8
from pipeline_lib.utils.errors import UserError

# A camera may pause for a long time and never ends. poll() accepts at most 2³¹ ms.
_STALL_SECONDS, _TOTAL_SECONDS = 86_400.0, 1e9
# For a Matroska stream without a frame rate, ffmpeg reports its time base instead.
_MATROSKA_TIME_BASE = 1000.0

StreamFrame: TypeAlias = tuple[int, bytes]
"""The index of a frame in its source, and its JPEG."""


def encode_stream(frames: Iterable[Frames], fps: float, frame_format: FrameFormat) -> Iterator[StreamFrame]:
    """Resample, scale and encode uint8 RGB frames as they arrive."""
    for position, item in enumerate(frames):
        frame = to_uint8(item, ndim=3)
        if position == 0:
            shape, encode = frame.shape, FrameEncoder(frame.shape[0], frame.shape[1], frame_format)
        if frame.shape != shape:
            raise UserError(f"frame {position} has shape {frame.shape}, but the stream started with {shape}.")
        if repeats := num_repeats(position, fps, frame_format):
            yield from [(position, encode(frame))] * repeats


@contextmanager
def read_stdin(frame_format: FrameFormat) -> Iterator[tuple[Iterator[StreamFrame], float]]:
    """Decode a video from standard input, and yield its frames and their rate.

    A pipe needs a container that can be read without seeking: Matroska, NUT, MPEG-TS, YUV4MPEG, FLV, fragmented MP4.

    Raises:
        UserError: If the input is not a video or has no frame rate.
    """
    options = DecodingOptions(
        frame_format.short_side,
        frame_format.fps,
        keep_corrupt=True,
        stall_seconds=_STALL_SECONDS,
        total_seconds=_TOTAL_SECONDS,
        square=frame_format.square,
    )
    try:
        with decode_video(Path(f"/proc/{os.getpid()}/fd/0"), options) as raw:
            if frame_format.fps is None and raw.fps >= _MATROSKA_TIME_BASE:
                raise UserError(
                    "standard input: the video has no frame rate. Set one: ffmpeg -i VIDEO -r 25 -c:v ffv1 -f nut - | "
                    "flowdistill predict - …"
                )
            jpegs = (simplejpeg.encode_jpeg_yuv_planes(*planes, frame_format.jpeg_quality) for planes in raw)
            yield enumerate(jpegs), raw.fps or DEFAULT_FPS
    except DecodingError as error:
        raise UserError(
            f"standard input: {error}. Use a container that can be read without seeking, for example: "
            "ffmpeg -i VIDEO -c copy -f nut - | flowdistill predict - …"
        ) from None


def sliding_windows(frames: Iterable[StreamFrame], window: int, every: int) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the source index of the newest frame and the last ``window`` JPEGs, every ``every`` source frames.

    A stream that ends before the window is full yields what it has, once.
    """
    jpegs: deque[bytes] = deque(maxlen=window)
    previous = None
    for position, jpeg in frames:
        jpegs.append(jpeg)
        if len(jpegs) == window and (previous is None or position - previous >= every):
            previous = position
            yield position, list(jpegs)
    if previous is None and jpegs:
        yield position, list(jpegs)
