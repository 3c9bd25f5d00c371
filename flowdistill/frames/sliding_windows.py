"""Read a recording of any length frame by frame, on the clock of a video player."""

import itertools
import logging
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, TypeVar

import av
import numpy as np
from av.container import InputContainer

from flowdistill.frames.in_memory import local_video, probe_video
from flowdistill.frames.reader import Reader, packet_timing, to_rgb
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.decode import DecodingOptions, decode_video
from pipeline_lib.video.probe import READING_OPTIONS, is_transient
from pipeline_lib.video.scan import StreamScan, open_container
from pipeline_lib.video.timing import main_stream

logger = logging.getLogger(__name__)

T = TypeVar("T")

# The decoder waits for the models, so it gets the longest timeout that poll() accepts.
_MAX_SECONDS = 2e6
_PREFETCH_BATCH_SIZE = 32


class Timing(NamedTuple):
    """The attributes of a ``VideoReader`` that has read its whole video."""

    fps: float
    start: float
    duration: float
    missing: Sequence[tuple[float, float]] = ()
    aspect_ratio: float = 0.0
    problem: str = ""


class VideoReader:
    """A video file whose frames are selected by their timestamps, so that frame i is shown at ``start + i / fps``.

    Args:
        path: The file.
        num_threads: The number of cores to use. With more than one, frames are decoded ahead in the background.

    Attributes:
        missing: The (start, end) on the player's clock in which the camera delivered no new image. It is set once
            ``frames`` has ended.
        problem: How the file is truncated or damaged, in the words of the manifest. It is set at the same time.
        fps: The frame rate. If it varies, the rate that the video sustains.
        start: The time of the first frame in a player, in seconds. It is above 0 if the sound starts earlier.
        duration: Seconds from the first frame to the end: as the header states them, and after reading as they are.

    Raises:
        UserError: If the file is no usable video.
    """

    def __init__(self, path: Path, num_threads: int) -> None:
        self.path = path
        self.missing: list[tuple[float, float]] = []
        self.problem = ""
        self._num_threads = num_threads
        self._probe = probe_video(path, decode=False)
        with self._container() as (container, _):
            self._timing = packet_timing(container, main_stream(container))

        self.fps = self._timing.min_fps or self._timing.fps or 25.0
        self.start = self._probe.start_offset
        self.duration = self._probe.seconds or 0.0
        if self.duration and self._probe.fps and not 0.98 < self._probe.fps / self.fps < 1.02:
            logger.warning(f"{path} has a variable frame rate. Frames are counted at a constant {self.fps:.5g} fps.")

    @property
    def timing(self) -> Timing:
        """The timing of the video, which is final once it has been read."""
        aspect_ratio = (self._probe.width or 0) / (self._probe.height or 1)
        return Timing(self.fps, self.start, self.duration, self.missing, aspect_ratio, self.problem)

    @contextmanager
    def _container(self) -> Iterator[tuple[InputContainer, Path]]:
        """Open the file, and yield its container and its local path."""
        try:
            with (
                local_video(self.path) as file,
                open_container(f"file:{file}", READING_OPTIONS) as container,
            ):
                yield container, file
        except av.FFmpegError as error:
            raise UserError(f"{self.path}: undecodable: {error.strerror}.") from None

    @contextmanager
    def open(self) -> Iterator[Reader]:
        """Yield a reader at the first frame, and keep the missing time and the damage that it finds."""
        with self._container() as (container, file):
            scan = StreamScan(container, file)
            reader = Reader.of_file(scan, self._timing, self._probe.unused_bits)
            yield reader

            # Frames that were lost to a failing disk or to a lack of memory must not be cached as damage.
            for error in scan.errors.values():
                if is_transient(error, file):
                    raise error
            self.problem = reader.problem

        self.missing = [(round(self.start + start, 3), round(self.start + end, 3)) for start, end in reader.missing]

    def planes(
        self, fps: float, frame_format: FrameFormat, first: int = 0
    ) -> Generator[tuple[np.ndarray, np.ndarray, np.ndarray], None, None]:
        """Yield whole frames as the frames stage decodes them: uint8 Y, U and V planes, whose buffers are reused.

        Args:
            fps: Frames to yield per second.
            frame_format: How they are scaled.
            first: The index of the frame to seek to, counted at ``fps``.
        """
        options = replace(
            DecodingOptions.of(self._probe.to_json(), frame_format, num_threads=self._num_threads),
            fps=fps,
            min_fps=fps,
            keep_corrupt=True,
            show_errors=True,
            total_seconds=_MAX_SECONDS,
        )
        if first:
            options = replace(options, start=self.start + first / fps + options.margin, end=1e9)

        count = first
        with local_video(self.path) as file, decode_video(file, options) as raw:
            for planes in raw:
                count += 1
                yield planes
        if count / fps < 0.98 * self.duration - 1:
            logger.warning(f"{self.path}: only {count / fps:.1f} of its {self.duration:.1f} s decode.")

    def frames(self, fps: float, frame_format: FrameFormat) -> Generator[np.ndarray, None, None]:
        """Yield uint8 RGB frames (H, W, 3) at ``fps``, scaled as ``frame_format`` specifies."""
        count = 0
        with self.open() as reader:
            decoded = reader.planes(fps, frame_format.short_side, frame_format.square, frame_format.normalize_contrast)
            # The background thread has to stop before the file is closed.
            with closing(_prefetch(decoded) if self._num_threads > 1 else decoded) as source:
                for planes in source:
                    count += 1
                    yield to_rgb(planes)

        # At a reduced rate, the header knows the end more exactly.
        if abs(count - fps * self.duration) >= 1:
            self.duration = count / fps


def _prefetch(items: Iterator[T]) -> Generator[T, None, None]:
    """Yield items while a background thread computes the next batch, so that decoding overlaps with inference."""
    with ThreadPoolExecutor(1) as pool:
        pending = pool.submit(list, itertools.islice(items, _PREFETCH_BATCH_SIZE))
        while batch := pending.result():
            pending = pool.submit(list, itertools.islice(items, _PREFETCH_BATCH_SIZE))
            yield from batch
