"""Hold one video in memory exactly as the frames stage would store it.

Frames go through the same scaling and JPEG compression as the training data, so a prediction has the same scores as
the evaluation stage. The frames of an array are encoded only when they are read.
"""

import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from fractions import Fraction
from functools import cache, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import av
import cv2
import numpy as np
import simplejpeg

from pipeline_lib.config.data import FrameFormat
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import local_copy
from pipeline_lib.video import timing
from pipeline_lib.video.content import file_identity, printable
from pipeline_lib.video.decode import DecodingError, DecodingOptions, expand_range, image_filters, yuv_planes
from pipeline_lib.video.file_frames import check_usable, read_formats, read_with_ffmpeg
from pipeline_lib.video.in_memory import JpegVideo
from pipeline_lib.video.probe import FLAT_LEVELS, Probe
from pipeline_lib.video.probe_pool import probe_safely
from pipeline_lib.video.timing import NEAREST, VideoError

if TYPE_CHECKING:
    import torch

logger = logging.getLogger(__name__)

Frames: TypeAlias = "np.ndarray | torch.Tensor"


def to_uint8(frames: Any, ndim: int = 4) -> np.ndarray:
    """Convert a uint8 RGB video (``ndim=4``) or frame (``ndim=3``), array or tensor, to a channels-last array."""
    if not hasattr(frames, "dtype"):
        raise UserError(f"expected a NumPy array or a tensor, got {type(frames).__name__}.")
    shape = tuple(frames.shape)
    # Comparing names keeps torch out of the jobs that only decode.
    is_uint8 = str(frames.dtype) in ("uint8", "torch.uint8")
    if not is_uint8 or len(shape) != ndim or 0 in shape or 3 not in (shape[-1], shape[-3]):
        time = "T, " if ndim == 4 else ""
        raise UserError(f"expected uint8 RGB of shape ({time}H, W, 3) or ({time}3, H, W), got {frames.dtype} {shape}.")
    array: np.ndarray = frames if isinstance(frames, np.ndarray) else frames.cpu().numpy()
    return array if shape[-1] == 3 else np.moveaxis(array, -3, -1)


class FrameEncoder:
    """Scales and JPEG-encodes RGB frames of one size with the ffmpeg filters that the frames stage uses."""

    def __init__(self, height: int, width: int, frame_format: FrameFormat) -> None:
        graph = av.filter.Graph()
        graph.threads = 1
        nodes = [graph.add_buffer(width=width, height=height, format="rgb24", time_base=Fraction(1))]  # type: ignore[arg-type]
        for name, options in image_filters(DecodingOptions.of({}, frame_format)):
            nodes.append(graph.add(name, **options))
        graph.link_nodes(*nodes, graph.add("buffersink")).configure()
        self._graph = graph
        self._quality = frame_format.jpeg_quality

    def __call__(self, frame: np.ndarray) -> bytes:
        """Encode one uint8 (H, W, 3) frame."""
        self._graph.vpush(av.VideoFrame.from_numpy_buffer(np.ascontiguousarray(frame), format="rgb24"))
        scaled = self._graph.vpull()
        limited_range = []
        for plane in scaled.planes:
            padded = np.frombuffer(plane, np.uint8).reshape(-1, plane.line_size)  # type: ignore[call-overload]
            limited_range.append(padded[: plane.height, : plane.width])
        buffer = np.empty(sum(plane.size for plane in limited_range), np.uint8)
        planes = yuv_planes(buffer, scaled.height, scaled.width)
        expand_range(limited_range, planes)
        jpeg: bytes = simplejpeg.encode_jpeg_yuv_planes(*planes, self._quality)
        return jpeg


def stored_fps(fps: float, frame_format: FrameFormat) -> float:
    """Return the rate of evenly spaced frames in a frame format."""
    return timing.stored_fps(fps, frame_format.fps, frame_format.decimate)


def is_kept(position: int, fps: float, frame_format: FrameFormat) -> bool:
    """Return whether resampling keeps a frame, by the same rule as ``decoding_command``.

    Args:
        position: The index of the frame in the source.
        fps: The frame rate of the source.
        frame_format: Determines the output rate.
    """
    ratio = stored_fps(fps, frame_format) / fps
    return math.ceil((position + 1 - NEAREST) * ratio) > math.ceil((position - NEAREST) * ratio)


def encode_frames(frames: Frames, fps: float, frame_format: FrameFormat) -> JpegVideo:
    """Resample an array of frames to the frame format. Each frame is encoded when it is first read.

    Args:
        frames: uint8 RGB, (T, H, W, 3) or (T, 3, H, W).
        fps: Their frame rate.
        frame_format: The size, rate and JPEG quality of the result.
    """
    array = to_uint8(frames)
    encoder = FrameEncoder(array.shape[1], array.shape[2], frame_format)
    sources = [source for source in range(len(array)) if is_kept(source, fps, frame_format)]
    encode = cache(lambda position: encoder(array[sources[position]]))
    if frame_format.normalize_contrast:
        # The contrast of a frame depends on those before it, so encode them in order.
        for position in range(len(sources)):
            encode(position)
    return JpegVideo(encode, len(sources), stored_fps(fps, frame_format), frame_format.fps)


def _check_path(path: Path) -> None:
    if not path.exists() or path.is_dir():
        raise UserError(f"{path}: there is no such file.")
    if printable(str(path)) != str(path):
        raise UserError(f"{printable(str(path))}: the file name is not valid UTF-8; rename it.")


def _usable_probe(path: Path, decode: bool) -> Probe:
    probe = probe_safely(str(path.resolve()), decode)
    try:
        check_usable(probe)
    except VideoError as error:
        raise UserError(f"{path}: {error}.") from None
    return probe


@lru_cache(maxsize=1024)
def _shared_probe(path: Path, _identity: tuple[int, int]) -> Probe:
    """Probe a file once for all its segments, as long as its ``file_identity`` is unchanged."""
    return _usable_probe(path, decode=True)


def warn_if_flat(name: str | Path, video: JpegVideo, frame_format: FrameFormat) -> None:
    """Log a warning if the frames use very few gray levels, as those of a thermal camera do."""
    if frame_format.normalize_contrast:
        return
    darkest, brightest = 255, 0
    for position in range(len(video)):
        gray = simplejpeg.decode_jpeg(video.jpeg(position), colorspace="GRAY")
        thumbnail = cv2.resize(gray, (timing.THUMBNAIL_SIDE,) * 2, interpolation=cv2.INTER_AREA)
        darkest = min(darkest, int(thumbnail.min()))
        brightest = max(brightest, int(thumbnail.max()))
        if brightest - darkest >= FLAT_LEVELS:
            return
    logger.warning(
        f"{name}: the frames are nearly flat ({brightest - darkest} of 255 gray levels), so results are unreliable. "
        "Train with `normalize_contrast: true` in the frame format, or visualize with --normalize-contrast."
    )


def probe_video(path: Path, decode: bool = True) -> Probe:
    """Check a video file as the manifest does. For a corrupt file of which some frames decode, log a warning."""
    _check_path(path)
    probe = _usable_probe(path, decode)
    if probe.problem:
        logger.warning("%s: %s. Using the frames that decode.", path, probe.problem)
    return probe


@contextmanager
def local_video(path: Path) -> Iterator[Path]:
    """Yield the absolute path of a video or of its download, and turn a decoder's error into a ``UserError``."""
    try:
        with local_copy(path) as file:
            yield file.resolve()
    except (DecodingError, VideoError) as error:
        raise UserError(f"{path}: {error}.") from None


def read_file(
    path: Path, formats: Sequence[FrameFormat], num_threads: int, segment: tuple[float, float] | None = None
) -> list[JpegVideo]:
    """Read a video file in each frame format. The ``source.problem`` of each result describes any damage.

    Args:
        path: A local file, or one in object storage.
        formats: The size, rate and JPEG quality of each result.
        num_threads: The threads of ffmpeg, if it is needed.
        segment: The start and end of the part to decode, in seconds.

    Raises:
        UserError: If the file is missing or cannot be decoded.
    """
    _check_path(path)
    with local_video(path) as file:
        if segment is None:
            return read_formats(file, formats, num_threads)
        # As in training, a segment is resampled by the frame rate of its whole file.
        probe = _shared_probe(path, file_identity(path))
        part = {"start": segment[0], "end": segment[1]}
        return [read_with_ffmpeg(file, probe, frame_format, num_threads, part) for frame_format in formats]


def decode_file(
    path: Path, frame_format: FrameFormat, num_threads: int, probe: Probe | None = None, max_frames: int | None = None
) -> JpegVideo:
    """Probe a video file, and then run the frames stage on it. Unlike :func:`read_file`, this can stop early.

    Args:
        path: A local file, or one in object storage.
        frame_format: The size, rate and JPEG quality of the result.
        num_threads: Threads of the decoder.
        probe: The result of :func:`probe_video`, if it is known.
        max_frames: Stop after this many output frames.

    Raises:
        UserError: If the file is missing or cannot be decoded.
    """
    probe = probe or probe_video(path)
    with local_video(path) as file:
        video = read_with_ffmpeg(file, probe, frame_format, num_threads, {"max_frames": max_frames})
    warn_if_flat(path, video, frame_format)
    return video
