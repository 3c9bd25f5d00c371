"""Read the videos and streams that a predictor takes."""

import os
import subprocess
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TypeAlias

import numpy as np
import simplejpeg

from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.data.loading.sampling import DEFAULT_FPS
from pipeline_lib.data.manifest.probe import Probe
from pipeline_lib.data.manifest.probe_pool import probe_safely
from pipeline_lib.data.video.decode import (
    DecodingError,
    DecodingOptions,
    decode_video,
)
from pipeline_lib.data.video.in_memory import FrameEncoder, Frames, is_kept, probe_video, to_uint8
from pipeline_lib.utils.errors import UserError

Video: TypeAlias = "str | os.PathLike[str] | Frames"


def check_fps(video: object, fps: float | None) -> None:
    """Raise ``UserError`` unless ``fps`` is None, or is a valid frame rate of something other than a file."""
    if fps is not None and isinstance(video, str | os.PathLike):
        raise UserError(f"fps applies only to arrays and tensors; {video} has its own frame rate.")
    if fps is not None and not 0 < fps < np.inf:
        raise UserError(f"fps must be positive, got {fps}.")


# A camera may pause for a long time and never ends. poll() accepts at most 2³¹ ms.
_STALL_SECONDS, _TOTAL_SECONDS = 86_400.0, 1e9
# A pipe is probed when this much has arrived, and again at each doubling until the header and a few frames are there.
_FIRST_BYTES, _MAX_HEAD_BYTES = 1 << 15, 1 << 28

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
        if is_kept(position, fps, frame_format):
            yield position, encode(frame)


@contextmanager
def _probed_stdin() -> Iterator[tuple[Path, Probe]]:
    """Probe standard input, and yield a path from which all of it can be read."""
    descriptors = Path(f"/proc/{os.getpid()}/fd")
    if (descriptors / "0").is_file():
        yield descriptors / "0", probe_video(descriptors / "0")
        return
    with tempfile.NamedTemporaryFile(buffering=0) as head:
        size, probe = _FIRST_BYTES, Probe()
        while size <= _MAX_HEAD_BYTES and not (probe.usable and not probe.problem):
            while head.tell() < size and (data := os.read(0, size - head.tell())):
                head.write(data)
            probe, has_ended = probe_safely(head.name, decode=False), head.tell() < size
            size = _MAX_HEAD_BYTES + 1 if has_ended or probe.problem.startswith("not a video") else 2 * size
        if not probe.usable:
            raise DecodingError(probe.problem)
        with subprocess.Popen(["cat", head.name, "-"], stdout=subprocess.PIPE) as pipe:
            assert pipe.stdout is not None
            try:
                yield descriptors / str(pipe.stdout.fileno()), probe
            finally:
                pipe.kill()


@contextmanager
def read_stdin(config: InferenceConfig) -> Iterator[tuple[Iterator[StreamFrame], float, FrameFormat]]:
    """Decode a video from standard input for a model, and yield its frames, their rate and their frame format.

    A pipe needs a container that can be read without seeking: Matroska, NUT, MPEG-TS, YUV4MPEG, FLV, fragmented MP4.
    """
    try:
        with _probed_stdin() as (path, probe):
            frame_format = config.frame_format_for(probe.fps)
            limits = {"stall_seconds": _STALL_SECONDS, "total_seconds": _TOTAL_SECONDS}
            # A pipe cannot be checked in advance, so ffmpeg reports its corrupt frames.
            options = DecodingOptions.of(probe.to_json(), frame_format, keep_corrupt=True, show_errors=True, **limits)
            if path.is_fifo():
                # Only the first frames were timed, so all are selected by their timestamps.
                options = replace(options, fps=options.output_fps, min_fps=probe.fps)
            with decode_video(path, options) as raw:
                jpegs = (simplejpeg.encode_jpeg_yuv_planes(*planes, frame_format.jpeg_quality) for planes in raw)
                yield enumerate(jpegs), options.output_fps or DEFAULT_FPS, frame_format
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
