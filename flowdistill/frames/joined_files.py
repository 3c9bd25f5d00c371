"""Read the consecutive files of an observation as one video that starts and ends with the trial."""

import itertools
import math
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from flowdistill.frames.durations import measure
from flowdistill.frames.reader import FramePredicate, Reader, TimedFrame
from flowdistill.frames.sliding_windows import VideoReader
from flowdistill.temporal.observation import Observation
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.frame_filters import Box
from pipeline_lib.video.timing import FrameRate, VideoError


class _Trial:
    """Trims frames to the time between ``start`` and ``end``, and restarts the clock at the first remaining frame."""

    def __init__(self, start: float, end: float, period: float, is_needed: FramePredicate) -> None:
        self._start = start
        self._end = end
        self._period = period
        self._is_needed = is_needed
        self._origin: float | None = None

    def needs(self, offset: float, second: float) -> bool:
        """Return whether a frame of the file at ``offset`` is needed. All are, until the first frame is known."""
        return self._origin is None or self._is_needed(offset + second - self._origin)

    def trim(self, frames: Iterable[TimedFrame]) -> Iterator[TimedFrame]:
        """Yield the frames of the trial, with times on the trial's clock."""
        frames = itertools.takewhile(lambda timed: timed[0] < self._end - self._period / 2, frames)
        first = next(frames, None)
        if first is None:
            return
        for timed in frames:
            if timed[0] > self._start + self._period / 2:
                frames = itertools.chain([timed], frames)
                break
            first = timed

        # Counting from a frame keeps later frames on the sampling grid, unless the trial starts in a gap.
        self._origin = first[0] if abs(self._start - first[0]) < self._period else self._start
        yield 0.0, first[1]
        for second, frame in frames:
            yield second - self._origin, frame


class ObservationReader(VideoReader):
    """A ``VideoReader`` for a trial that may span several files.

    The files are joined before frames are sampled, so the result does not depend on where a recorder cut them.

    Args:
        files: The video files, in the order in which they were recorded.
        num_threads: The number of decoder threads.
        boxes: The regions to crop. None stands for the whole frame.
        start: The start of the trial, in seconds from the beginning of the first file.
        end: The end of the trial on the same clock, or None for the end of the last file.

    Raises:
        UserError: If a file is unreadable, or the trial lies outside the files.
    """

    def __init__(
        self,
        files: Sequence[str | Path],
        num_threads: int,
        boxes: Sequence[Box | None] = (None,),
        start: float = 0.0,
        end: float | None = None,
    ) -> None:
        self._observation = Observation(tuple(map(str, files)), start=start, end=end)
        if self._observation.is_whole_file:
            super().__init__(as_path(files[0]), num_threads, boxes)
            return

        self._observation, total = measure(self._observation)
        first, _ = self._observation.locate(start)
        super().__init__(as_path(files[first]), num_threads, boxes)
        self.start = start or self.start
        self._end = min(end or math.inf, total)
        self.duration = self._end - self.start

    def _joined_frames(self, trial: _Trial) -> Generator[TimedFrame, None, None]:
        """Yield the frames of all files on the observation's clock, beginning shortly before the trial."""
        observation = self._observation
        first, _ = observation.locate(self.start)
        next_offsets = [*observation.offsets[1:], math.inf]
        last, _ = observation.locate(self._end)

        # Probing forks, which is unsafe later, when this generator runs in a background thread.
        videos = [VideoReader(as_path(file), self._num_threads) for file in observation.files[first : last + 1]]
        for index, video in enumerate(videos, first):
            origin = observation.offsets[index] + video.start
            # The needed frames are chosen for the first file's rate. A slower file shows each frame for longer.
            is_slower = video.fps < 0.95 * (self._timing.fps or self.fps)
            is_needed: FramePredicate = (lambda _: True) if is_slower else partial(trial.needs, origin)
            for second, frame in video.timed_frames(self.start - origin, is_needed):
                if origin + second < next_offsets[index]:
                    yield origin + second, frame

    @contextmanager
    def _open_reader(self, is_needed: FramePredicate) -> Iterator[Reader]:
        if self._observation.is_whole_file:
            with super()._open_reader(is_needed) as reader:
                yield reader
            return

        rate = self._timing.fps or self.fps
        # Setting `min_fps` makes the reader follow the timestamps, which have already been cleaned for each file.
        timing = FrameRate(rate, min_fps=self.fps)
        trial = _Trial(self.start, self._end, 1 / rate, is_needed)
        try:
            with closing(self._joined_frames(trial)) as frames:
                yield Reader(
                    trial.trim(frames), timing, self._probe.pixel_aspect, self.duration, self._probe.unused_bits
                )
        except VideoError as error:
            raise UserError(f"{self.path}: {error}.") from None
