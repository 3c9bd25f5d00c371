"""Read a recording of any length frame by frame, on the clock of a video player, and store results along it."""

import itertools
import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import av
import numpy as np
from av.stream import Disposition

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.checksums import corruption_named
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.data.manifest.probe import READING_OPTIONS
from pipeline_lib.data.video.decode import DecodingOptions, decode_video
from pipeline_lib.data.video.in_memory import local_video, probe_video
from pipeline_lib.data.video.reader import Box, Reader, VideoError, packet_timing, to_rgb
from pipeline_lib.data.video.views import PAIR_SECONDS, STEPS_PER_WINDOW, frame_gap, sliding_views
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

BLOCK_STEPS = 128
# The decoder waits for the models, so it gets the longest timeout that poll() accepts.
_MAX_SECONDS = 2e6


class VideoReader:
    """A video file whose frames are selected by their timestamps, so that frame i is shown at ``start + i / fps``.

    Args:
        path: The file.
        num_threads: Threads of the decoder.
        boxes: The regions to crop. None is the whole frame.

    Attributes:
        size: Width and height as a player shows them.
        missing_by_region: For each box, the (start, end) on the player's clock in which the camera delivered no new
            picture. It is set once ``crops`` or ``frames`` has ended.
        fps: The frame rate. If it varies, the rate that the video sustains.
        start: The time of the first frame in a player, in seconds. It is above 0 if the sound starts earlier.
        duration: Seconds from the first frame to the end: as the header states them, and after reading as they are.

    Raises:
        UserError: If the file is no usable video.
    """

    def __init__(self, path: Path, num_threads: int, boxes: Sequence[Box | None] = (None,)) -> None:
        self.path = path
        self.boxes = boxes
        self.missing_by_region: list[list[tuple[float, float]]] = [[] for _ in boxes]
        self._num_threads = num_threads
        self._probe = probe_video(path, decode=False)
        with self._track() as (container, track):
            self._timing = packet_timing(container, track)

        self.size = (self._probe.width or 0, self._probe.height or 0)
        self.fps = self._timing.min_fps or self._timing.fps or 25.0
        self.start = self._probe.start_offset
        self.duration = self._probe.seconds or 0.0
        if self.duration and self._probe.fps and not 0.98 < self._probe.fps / self.fps < 1.02:
            logger.warning(f"{path} has a variable frame rate. Frames are counted at a constant {self.fps:.5g} fps.")

    @property
    def missing(self) -> list[tuple[float, float]]:
        """The missing time of the first box."""
        return self.missing_by_region[0]

    @contextmanager
    def _track(self) -> Iterator[tuple[Any, Any]]:
        """Open the file, and yield its container and its main video stream."""
        try:
            with (
                local_video(self.path) as file,
                av.open(f"file:{file}", options=READING_OPTIONS, metadata_errors="replace") as container,
            ):
                tracks = [item for item in container.streams.video if not item.disposition & Disposition.attached_pic]
                track = tracks[self._probe.stream]
                track.codec_context.thread_type = "AUTO"
                track.codec_context.thread_count = self._num_threads
                yield container, track
        except VideoError as error:
            raise UserError(f"{self.path}: {error}.") from None
        except av.FFmpegError as error:
            raise UserError(f"{self.path}: undecodable: {error.strerror}.") from None

    @contextmanager
    def open(self) -> Iterator[Reader]:
        """Yield a reader at the first frame."""
        with self._track() as (container, track):
            yield Reader.of_track(container, track, self._timing, self._probe.unused_bits)

    def _options(self, frame_format: FrameFormat) -> DecodingOptions:
        return DecodingOptions.of(self._probe.to_json(), frame_format, num_threads=self._num_threads)

    def planes(
        self, fps: float, frame_format: FrameFormat, first: int = 0
    ) -> Generator[tuple[np.ndarray, np.ndarray, np.ndarray], None, None]:
        """Seek to the index ``first``, and yield whole frames at ``fps`` as the frames stage decodes them."""
        options = replace(
            self._options(frame_format),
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
        self._set_duration(count, fps)

    def _set_duration(self, count: int, fps: float) -> None:
        if count / fps < 0.98 * self.duration - 1:
            logger.warning(f"{self.path}: only {count / fps:.1f} of its {self.duration:.1f} s decode.")
        # At a reduced rate, the header knows the end more exactly.
        if abs(count - fps * self.duration) >= 1:
            self.duration = count / fps

    def crops(self, fps: float, frame_format: FrameFormat) -> Generator[tuple[np.ndarray, ...], None, None]:
        """Yield one uint8 RGB frame (H, W, 3) per box at ``fps``, from one decoding. Boxes are cropped, then scaled."""
        count = 0
        with self.open() as reader:
            scaling = frame_format.model_dump(include={"short_side", "square", "normalize_contrast"})
            for crops in reader.planes(fps, boxes=self.boxes, **scaling):
                count += 1
                yield tuple(map(to_rgb, crops))

        self._set_duration(count, fps)
        self.missing_by_region = [
            [(round(self.start + start, 3), round(self.start + end, 3)) for start, end in spans]
            for spans in reader.missing
        ]

    def frames(self, fps: float, frame_format: FrameFormat) -> Iterator[np.ndarray]:
        """Yield the ``crops`` of the first box."""
        return (crops[0] for crops in self.crops(fps, frame_format))


Arrays = dict[str, np.ndarray]


def write_arrays(path: Path, arrays: Mapping[str, Any]) -> None:
    """Write an ``.npz`` file atomically."""
    with atomic_path(path) as temporary, temporary.open("wb") as file:
        np.savez(file, **arrays)


class Timing(NamedTuple):
    """The attributes of a ``VideoReader`` that has read its whole video."""

    fps: float
    start: float
    duration: float


@dataclass(eq=False)
class StoredSteps:
    """Arrays with one row for each window of ``sliding_views``, in ``.npz`` files of ``BLOCK_STEPS`` rows.

    Memory does not grow with the recording, and an interrupted ``write`` keeps its finished blocks.

    Attributes:
        path: The file with the ``Timing``, which is written last. The blocks lie beside it.
    """

    path: Path

    def _block(self, index: int) -> Path:
        return self.path.with_stem(f"{self.path.stem}-{index}")

    @staticmethod
    def _load(path: Path) -> Arrays:
        # The archive has a CRC-32 for each array.
        with corruption_named(path, "delete it and repeat the command"), np.load(path) as file:
            return dict(file)

    def _num_finished(self) -> int:
        return next(index for index in itertools.count() if not self._block(index).is_file())

    @property
    def is_complete(self) -> bool:
        """Whether all blocks are there."""
        return self.path.is_file() and self._num_finished() == self._load(self.path)["num_blocks"]

    @property
    def timing(self) -> Timing:
        """The timing of the video."""
        return Timing(*self._load(self.path)["timing"].tolist())

    def __len__(self) -> int:
        return int(self._load(self.path)["num_steps"])

    def __iter__(self) -> Iterator[Arrays]:
        return map(self._load, map(self._block, range(self._load(self.path)["num_blocks"])))

    def write(
        self,
        video: VideoReader,
        frame_format: FrameFormat,
        window: float,
        side: int | None,
        compute: Callable[[Iterator[Arrays]], Iterator[Arrays]],
    ) -> None:
        """Store the rows that ``compute`` yields for the views of ``sliding_views(…, window, side)``."""
        if video.fps < 0.5 / PAIR_SECONDS:
            logger.warning(f"{video.path} has only {video.fps:.3g} fps, so its motion features are unreliable.")
        # The other frames are in no pair.
        fps = video.fps / frame_gap(video.fps)
        num_blocks = self._num_finished()
        num_done = num_blocks * BLOCK_STEPS
        rows = compute(
            itertools.islice(sliding_views(video.frames(fps, frame_format), fps, window, side), num_done, None)
        )
        total = max(1, round(video.duration * STEPS_PER_WINDOW / window))
        with Progress(video.path.name, total, "windows", min(num_done, total)) as progress:
            for block in iter(lambda: list(itertools.islice(rows, BLOCK_STEPS)), []):
                write_arrays(self._block(num_blocks), stack_rows(block))
                num_blocks += 1
                progress.advance(min(len(block), total - progress.count))
        if not num_blocks:
            raise UserError(f"{video.path} has too few frames to show any motion.")
        # The last block may be short, and may come from an interrupted run.
        last_block = next(iter(self._load(self._block(num_blocks - 1)).values()))
        num_steps = (num_blocks - 1) * BLOCK_STEPS + len(last_block)
        timing = Timing(video.fps, video.start, video.duration)
        write_arrays(self.path, {"num_blocks": num_blocks, "num_steps": num_steps, "timing": timing})


def stack_rows(rows: Sequence[Arrays], join: Callable[[list[np.ndarray]], np.ndarray] = np.stack) -> Arrays:
    """Join the arrays of each name."""
    arrays = {}
    for name in rows[0]:
        arrays[name] = join([row[name] for row in rows])
    return arrays
