"""Decide from the images whether a file is a copy of a video that was coded, even if that video is gone.

Two trials in one arena share their background, so a still image cannot tell them apart. A run therefore keeps
thumbnails from several times of each video. A copy must show the same foreground, which is what differs from the median
thumbnail, at the same times.
"""

import base64
import math
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from difflib import SequenceMatcher
from itertools import islice
from pathlib import Path
from typing import Any, Literal, NamedTuple

import av
import cv2
import numpy as np
from pydantic import BaseModel, ConfigDict, Field

from flowdistill.frames.durations import probe_duration
from flowdistill.labels.paths import shared_tail
from flowdistill.study.codings.file_format import LENGTH_TOLERANCE_SECONDS
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.utils.storage import is_remote
from pipeline_lib.video.content import digest_as
from pipeline_lib.video.probe import READING_OPTIONS
from pipeline_lib.video.timing import main_stream

EXCLUDE_FROM_FINGERPRINT = True

Likeness = Literal["same", "different", "unknown"]
"""The outcome of a comparison. It is unknown if a video cannot be read, or if too little moves in it."""

NUM_THUMBNAILS = 16
SIDE = 40
MIN_MOVING_THUMBNAILS = 3
"""The number of thumbnails with a foreground that a decision needs."""
MAX_MISMATCHES = 0.25
"""The fraction of those that may differ in a copy, because a lower frame rate shifts a fast subject."""
MAX_BACKGROUND_ERROR = 0.4
"""The RMS difference of two backgrounds, relative to their contrast, above which they are different scenes."""
_MIN_TOLERANCE = 3.0
"""The difference in gray levels that is always put down to compression."""
_MIN_SEEK_SECONDS = 10.0
"""Seeking returns to a keyframe, so decoding through a shorter gap is faster."""
_READ_ERRORS = (av.FFmpegError, OSError, ValueError, StopIteration)


class Thumbnails(NamedTuple):
    """Gray images, uint8 (N, SIDE, SIDE), and their ascending times in seconds on a player's clock."""

    times: Sequence[float]
    images: np.ndarray


def _shrink(frame: av.VideoFrame) -> np.ndarray:
    """Convert a frame to an upright float32 (SIDE, SIDE) image in 8-bit gray levels."""
    # Thermal cameras use only a few of the 256 levels.
    gray = frame.reformat(2 * SIDE, 2 * SIDE, "gray16le", interpolation="AREA").to_ndarray()
    image = np.rot90(gray, round(frame.rotation / 90)).astype(np.float32) / 257
    return np.asarray(cv2.GaussianBlur(image, (0, 0), 1.5)[::2, ::2])


class _Video:
    """Decodes the frames of a file from any time on."""

    def __init__(self, container: Any, file: str) -> None:
        probe = probe_duration(file)
        self.start = probe.start_offset
        self.seconds = probe.seconds or 0.0
        self.fps = probe.fps or 30.0
        self._container = container
        self._stream = main_stream(container)
        self._decoded = container.decode(self._stream)
        self._first = next(self._decoded)
        # Raw streams have no timestamps.
        self.can_seek = self._first.time is not None

    def frames(self) -> Iterator[tuple[float, av.VideoFrame]]:
        """Yield the frames with their times from the beginning. This can be called only once."""
        yield self.start, self._first
        for index, frame in enumerate(self._decoded, 1):
            yield self._time(frame) if self.can_seek and frame.time is not None else index / self.fps, frame

    def frames_from(self, second: float) -> Iterator[tuple[float, av.VideoFrame]]:
        """Yield the frames with their times from a keyframe near ``second``, which is usually the one before it."""
        offset = (max(second - self.start, 0.0) + self._first.time) / self._stream.time_base
        self._container.seek(int(offset), stream=self._stream)
        return ((self._time(frame), frame) for frame in self._container.decode(self._stream) if frame.time is not None)

    def _time(self, frame: av.VideoFrame) -> float:
        return float(self.start + frame.time - self._first.time)


@contextmanager
def _open(file: str) -> Iterator[_Video]:
    with av.open(f"file:{file}", options=READING_OPTIONS, metadata_errors="ignore") as container:
        yield _Video(container, file)


def _images_near(file: str, times: Sequence[float], margin: float) -> list[dict[float, np.ndarray]]:
    """For each of the ascending ``times``, return the images within ``margin`` seconds of it, by their own time."""
    windows: list[dict[float, np.ndarray]] = [{} for _ in times]
    with _open(file) as video:
        frames = video.frames()
        position = 0.0
        for time in times:
            if video.can_seek and time - position > _MIN_SEEK_SECONDS:
                # In transport streams, decoding can only start at the keyframe after the target.
                is_late = next(video.frames_from(time - margin), (math.inf,))[0] > time - margin
                frames = video.frames_from(time - margin - is_late * _MIN_SEEK_SECONDS)
            while position <= time + margin:
                position, frame = next(frames, (math.inf, None))
                nearby = [window for window, one in zip(windows, times, strict=True) if abs(position - one) <= margin]
                if nearby and frame is not None:
                    image = _shrink(frame)
                    for window in nearby:
                        window[position] = image
    return windows


def take_thumbnails(file: str) -> Thumbnails | None:
    """Sample a local video evenly. Return None if it cannot be read."""
    images: dict[float, np.ndarray] = {}
    try:
        with _open(file) as video:
            times = (video.start + video.seconds * (np.arange(NUM_THUMBNAILS) + 0.5) / NUM_THUMBNAILS).tolist()
            margin = 0.6 / video.fps
            # A keyframe can be decoded alone, so the cost does not grow with the length of the video.
            for time in times if video.can_seek else ():
                for second, frame in islice(video.frames_from(time), 1):
                    images[second] = _shrink(frame)
        if len(images) < NUM_THUMBNAILS // 2:
            images = dict(next(iter(window.items())) for window in _images_near(file, times, margin) if window)
    except _READ_ERRORS:
        return None
    if not images:
        return None

    times = sorted(images)
    stack = np.stack([images[time] for time in times])
    stretched = (stack - stack.min()) * 255 / max(float(np.ptp(stack)), 1e-3)
    return Thumbnails([round(time, 3) for time in times], stretched.round().astype(np.uint8))


def _correlation(first: np.ndarray, second: np.ndarray) -> float:
    first, second = first - first.mean(), second - second.mean()
    return float((first * second).sum() / (np.linalg.norm(first) * np.linalg.norm(second) + 1e-6))


def _foreground(images: np.ndarray, background: np.ndarray) -> np.ndarray:
    """Subtract the background from images (N, H, W), after fitting its brightness and contrast to each of them."""
    basis = np.stack([background.ravel(), np.ones(background.size)], axis=1)
    pixels = images.reshape(len(images), -1).T
    weights = np.linalg.lstsq(basis, pixels)[0]
    return np.asarray((pixels - basis @ weights).T.reshape(images.shape))


def _closest_images(thumbnails: Thumbnails, file: str, indices: Sequence[int]) -> dict[int, np.ndarray]:
    """Find the frame of a file that is most like each chosen thumbnail, and give it that thumbnail's gray levels."""
    times = [thumbnails.times[index] for index in indices]
    closest = {}
    for index, window in zip(indices, _images_near(file, times, LENGTH_TOLERANCE_SECONDS), strict=True):
        thumbnail = thumbnails.images[index].astype(np.float32)
        candidates = [
            (image - image.mean()) / (image.std() + 1e-3) * thumbnail.std() + thumbnail.mean()
            for image in window.values()
        ]
        if candidates:
            closest[index] = min(candidates, key=lambda image: float(np.square(image - thumbnail).sum()))
    return closest


def _compare_images(originals: np.ndarray, copies: np.ndarray) -> Likeness:
    """Compare two videos at the same times, given as float (N, H, W) each."""
    backgrounds = np.median(originals, axis=0), np.median(copies, axis=0)
    if np.std(backgrounds[0] - backgrounds[1]) > _MIN_TOLERANCE + MAX_BACKGROUND_ERROR * backgrounds[0].std():
        return "different"

    original = _foreground(originals, backgrounds[0])
    copy = _foreground(copies, backgrounds[1])
    errors = np.abs(original - copy)
    # For Gaussian noise, the median absolute error is two thirds of a standard deviation.
    tolerance = max(_MIN_TOLERANCE, 6 * float(np.median(errors)))
    strengths = np.maximum(np.abs(original), np.abs(copy))
    is_moving = strengths.max(axis=(1, 2)) > 2 * tolerance
    if is_moving.sum() < MIN_MOVING_THUMBNAILS:
        return "unknown"

    # The limit is local, so that a bright timer or lamp that all trials share cannot hide a faint subject.
    limits = tolerance + 0.5 * np.stack([cv2.dilate(strength, np.ones((3, 3))) for strength in strengths])
    mismatches = (errors > limits).any(axis=(1, 2))[is_moving].mean()
    return "same" if mismatches <= MAX_MISMATCHES else "different" if mismatches > 0.5 else "unknown"


def compare_video(thumbnails: Thumbnails | None, file: str) -> Likeness:
    """Decide whether a file shows the images of a video at the same times. It may be shorter or longer.

    Compression and changes of the size, frame rate, brightness or contrast do not matter. A cropped, mirrored or
    shifted copy is different, because boxes and times would not apply to it.
    """
    if thumbnails is None or is_remote(file):
        return "unknown"
    try:
        closest = _closest_images(thumbnails, file, range(len(thumbnails.times)))
    except _READ_ERRORS:
        return "unknown"
    if len(closest) < MIN_MOVING_THUMBNAILS:
        return "unknown"
    return _compare_images(thumbnails.images[list(closest)].astype(np.float32), np.stack(list(closest.values())))


def _may_be_copy(thumbnails: Thumbnails, file: str) -> bool:
    """Look only at the two thumbnails with the most foreground, which rules out most other videos quickly."""
    images = thumbnails.images.astype(np.float32)
    background = np.median(images, axis=0)
    foreground = _foreground(images, background)
    indices = sorted(np.argsort(foreground.std(axis=(1, 2)))[-2:].tolist())
    with suppress(*_READ_ERRORS):
        for index, image in _closest_images(thumbnails, file, indices).items():
            if _correlation(foreground[index], _foreground(image[None], background)[0]) > 0.3:
                return True
    return False


def find_copy(thumbnails: Thumbnails | None, name: str, files: Iterable[str]) -> str | None:
    """Return a file that shows the same images as a video. Its ``name`` only decides which files are tried first."""
    if thumbnails is None:
        return None

    def similarity(file: str) -> tuple[int, float]:
        return shared_tail(name, file), SequenceMatcher(None, Path(name).stem, Path(file).stem).ratio()

    for rank, file in enumerate(sorted(sorted(files), key=similarity, reverse=True)):
        is_plausible = rank == 0 or (not is_remote(file) and _may_be_copy(thumbnails, file))
        if is_plausible and compare_video(thumbnails, file) == "same":
            return file
    return None


class _Stored(BaseModel):
    """The file format of ``Thumbnails``. The images are compressed with zlib, and encoded in Base64."""

    model_config = ConfigDict(allow_inf_nan=False)

    times: list[float] = Field(min_length=1, max_length=NUM_THUMBNAILS)
    images: str


class ThumbnailStore:
    """The thumbnails of a run's videos, by the digest of their content.

    Args:
        codings: The folder ``codings/`` of the run.
    """

    def __init__(self, codings: Path) -> None:
        self._folder = codings / "thumbnails"

    def _path(self, content: str) -> Path:
        return self._folder / f"{digest(content)[:24]}.json"

    def get(self, content: str) -> Thumbnails | None:
        """Return the thumbnails of a video, or None if they are missing or damaged."""
        with suppress(OSError, ValueError, zlib.error):
            if self._path(content).is_file():
                stored = _Stored.model_validate_json(self._path(content).read_bytes())
                shape = (len(stored.times), SIDE, SIDE)
                pixels = zlib.decompressobj().decompress(base64.b64decode(stored.images), math.prod(shape))
                return Thumbnails(stored.times, np.frombuffer(pixels, np.uint8).reshape(shape))
        return None

    def put(self, content: str, thumbnails: Thumbnails | None) -> None:
        """Store the thumbnails of a video, if there are any."""
        if thumbnails is not None:
            images = base64.b64encode(zlib.compress(thumbnails.images.tobytes())).decode()
            write_bytes(
                self._path(content), _Stored(times=list(thumbnails.times), images=images).model_dump_json().encode()
            )

    def find(self, content: str, file: str) -> Thumbnails | None:
        """Return the stored thumbnails of a video, or else take them from ``file`` if that still has this content."""
        thumbnails = self.get(content)
        if thumbnails is None and not is_remote(file) and Path(file).is_file():
            return take_thumbnails(file) if digest_as(content, Path(file)) == content else None
        return thumbnails

    def remember(self, content: str, file: str) -> None:
        """Take and store the thumbnails of a video, unless that has been done."""
        if not self._path(content).exists():
            self.put(content, self.find(content, file))
