"""Hold one video in memory exactly as the frames stage would store it.

Frames go through the same scaling and JPEG compression as the training data, so a prediction has the same scores as
the evaluation stage. The frames of an array are encoded only when they are read.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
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
from pipeline_lib.video.decode import DecodingError
from pipeline_lib.video.file_frames import check_usable, read_formats, read_with_ffmpeg
from pipeline_lib.video.frame_filters import Converter, Display, to_planes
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


def to_video_frame(rgb: np.ndarray) -> av.VideoFrame:
    """Copy a uint8 RGB frame (H, W, 3), whose buffer the caller may then reuse."""
    return av.VideoFrame.from_numpy_buffer(rgb.copy(), format="rgb24")


def stored_fps(fps: float, frame_format: FrameFormat) -> float:
    """Return the rate of evenly spaced frames in a frame format."""
    return timing.stored_fps(fps, frame_format.fps, frame_format.decimate)


class ClipEncoder:
    """Converts clips to a frame format, with the frames, filters and compression of the frames stage.

    Args:
        display: The size and orientation of the frames.
        fps: Their rate.
        frame_format: The size, rate and JPEG quality of the results.

    Attributes:
        scale: The first step of the conversion. It does not depend on other frames, so overlapping clips can share it.
    """

    def __init__(self, display: Display, fps: float, frame_format: FrameFormat) -> None:
        self._display = display
        self._fps = fps
        self._format = frame_format
        scaler = display.scaler(frame_format.short_side, frame_format.square, frame_format.normalize_contrast)
        self.scale = lru_cache(maxsize=1)(scaler)

    def finisher(self) -> Converter:
        """Build the second step, which takes the scaled frames of one clip in order and returns YUV 4:2:0."""
        if self._format.normalize_contrast:
            return self._display.normalizer(self._format.short_side)
        return lambda frame: frame

    def encode(self, scaled_frame: Callable[[int], av.VideoFrame], num_frames: int) -> JpegVideo:
        """Resample a clip, given a function from an index to its scaled frame. Frames are encoded when first read."""
        fps = stored_fps(self._fps, self._format)
        # This is the number of output frames before each frame, by the rule of `decoding_command`.
        counts = np.ceil((np.arange(num_frames + 1) - NEAREST) * (fps / self._fps))
        sources = np.flatnonzero(np.diff(counts)).tolist()
        finish = self.finisher()

        @cache
        def jpeg(position: int) -> bytes:
            planes = to_planes(finish(scaled_frame(sources[position])))
            return bytes(simplejpeg.encode_jpeg_yuv_planes(*planes, self._format.jpeg_quality))

        if self._format.normalize_contrast:
            # The contrast of a frame depends on those before it, so encode them in order.
            for position in range(len(sources)):
                jpeg(position)
        return JpegVideo(jpeg, len(sources), fps, self._format.fps)


def encode_frames(frames: Sequence[np.ndarray] | np.ndarray, fps: float, frame_format: FrameFormat) -> JpegVideo:
    """Resample frames to a frame format. Each frame is encoded when it is first read.

    Args:
        frames: uint8 RGB frames (H, W, 3).
        fps: Their frame rate.
        frame_format: The size, rate and JPEG quality of the result.
    """
    encoder = ClipEncoder(Display(to_video_frame(frames[0]), pixel_aspect=1, unused_bits=0), fps, frame_format)
    return encoder.encode(lambda position: encoder.scale(to_video_frame(frames[position])), len(frames))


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
