"""Read the frames of a recording of any length one by one, on the clock of a video player."""

import logging
from collections.abc import Generator, Iterator
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np

from pipeline_lib.config.data import FrameFormat
from pipeline_lib.data.video.decode import (
    ROUNDING_SECONDS,
    DecodingError,
    DecodingOptions,
    decode_video,
    with_packet_timing,
)
from pipeline_lib.data.video.in_memory import probe_video
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import local_copy

logger = logging.getLogger(__name__)

FRAME_FORMAT = FrameFormat(short_side=256)
# The decoder waits for the models, so it gets the longest timeout that poll() accepts.
_MAX_SECONDS = 2e6


class VideoReader:
    """A video file whose frames are selected by their timestamps, so that frame i is shown at ``start + i / fps``.

    Attributes:
        fps: The frame rate. If it varies, the rate that the video sustains.
        start: The time of the first frame in a player, in seconds. It is above 0 if the sound starts earlier.
        duration: Seconds from the first frame to the end: as the header states them, and after reading as they are.

    Raises:
        UserError: If the file is no usable video.
    """

    def __init__(self, path: Path, num_threads: int) -> None:
        self.path = path
        self._num_threads = num_threads
        self._probe = probe_video(path, decode=False)
        try:
            with local_copy(path) as file:
                timing = with_packet_timing(file.resolve(), self._options(FrameFormat()))
        except DecodingError as error:
            raise UserError(f"{path}: {error}.") from None
        self.fps = timing.min_fps or timing.source_fps or 25.0
        self.start = self._probe.start_offset
        self.duration = self._probe.seconds or 0.0
        if self.duration and self._probe.fps and not 0.98 < self._probe.fps / self.fps < 1.02:
            logger.warning(f"{path} has a variable frame rate. Frames are counted at a constant {self.fps:.5g} fps.")

    def _options(self, frame_format: FrameFormat) -> DecodingOptions:
        return DecodingOptions.of(self._probe.to_json(), frame_format, num_threads=self._num_threads)

    def planes(
        self, fps: float, frame_format: FrameFormat, first: int = 0
    ) -> Generator[tuple[np.ndarray, np.ndarray, np.ndarray], None, None]:
        """Yield frames at ``fps`` from the index ``first`` on, as ``RawFrames`` does."""
        options = replace(self._options(frame_format), fps=fps, min_fps=fps)
        options = replace(options, keep_corrupt=True, show_errors=True, total_seconds=_MAX_SECONDS)
        if first:
            # A segment begins this much before its `start`.
            margin = min(ROUNDING_SECONDS, 0.25 / (options.source_fps or 1))
            options = replace(options, start=self.start + first / fps + margin, end=1e9)
        count = first
        try:
            with local_copy(self.path) as file, decode_video(file.resolve(), options) as raw:
                for planes in raw:
                    count += 1
                    yield planes
        except DecodingError as error:
            raise UserError(f"{self.path}: {error}.") from None
        if count / fps < 0.98 * self.duration - 1:
            logger.warning(f"{self.path}: only {count / fps:.1f} of its {self.duration:.1f} s decode.")
        # At a reduced rate, the header knows the end more exactly.
        if abs(count - fps * self.duration) >= 1:
            self.duration = count / fps

    def frames(self, fps: float, frame_format: FrameFormat = FRAME_FORMAT) -> Iterator[np.ndarray]:
        """Yield uint8 RGB frames (H, W, 3) at ``fps``."""
        for luma, blue, red in self.planes(fps, frame_format):
            chroma = [cv2.resize(plane, luma.shape[::-1]) for plane in (red, blue)]
            yield cv2.cvtColor(cv2.merge([luma, *chroma]), cv2.COLOR_YCrCb2RGB)
