"""Read the video files and the folders of frames whose motion is written."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Protocol

import cv2
import numpy as np
import simplejpeg

from flowdistill.flow.estimators import Estimator
from flowdistill.flow.files import FileFormat
from flowdistill.flow.frame_folders import probe_input
from pipeline_lib import __version__
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.utils.errors import counted
from pipeline_lib.video.content import digest_as, printable
from pipeline_lib.video.decode import DecodingError, DecodingOptions, decode_video
from pipeline_lib.video.flow_folders import VideoInfo, recorded_fps
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.probe_pool import ProbeCache, probe_files

# Frames are never upscaled, and JPEG allows no longer side.
_ORIGINAL_SIZE = 65_500
_PROBE_SECONDS = 120.0
# The decoder waits for the flow, so only a stall is a timeout. This is about the longest wait that poll accepts.
_DECODING_SECONDS = 2e6


class Sink(Protocol):
    """Receives the frames and the motion of one video, in order.

    Attributes:
        file_format: How they are stored.
        wants_frames: Whether to call ``add_frame``.
        first_pair: The pairs before this one are finished already, and must be skipped.
        num_threads: The number of threads that a decoder should use.
    """

    file_format: FileFormat
    wants_frames: bool
    first_pair: int
    num_threads: int

    def add_frame(self, frame: int, jpeg: bytes | memoryview) -> None:
        """Write an RGB frame."""

    def add_motion(self, compute: Callable[[], np.ndarray], num_pairs: int) -> None:
        """Have another thread compute and write the next pairs. This blocks while all threads are busy."""

    def check_running(self) -> None:
        """Raise an exception if the command is being stopped."""


@dataclass(frozen=True)
class FrameOptions:
    """How the frames of a video file are prepared. By default, they keep their size and rate.

    Attributes:
        short_side: Larger frames are downscaled to this short side, in pixels.
        size: The exact width and height to resize to instead.
        fps: The frame rate, which is reached by dropping or repeating frames.
        normalize_contrast: Whether to stretch the gray levels to the full range.
    """

    short_side: int | None = None
    size: tuple[int, int] | None = None
    fps: float | None = None
    normalize_contrast: bool = False

    def decoding(self, probe: Probe, keep_corrupt: bool) -> DecodingOptions:
        """Return the options that decode a video at exactly this rate and, like denseflow, at its stored size."""
        frame_format = FrameFormat(
            short_side=self.short_side or _ORIGINAL_SIZE, fps=self.fps, normalize_contrast=self.normalize_contrast
        )
        return DecodingOptions.of(
            probe.to_json(),
            frame_format,
            size=self.size,
            repeat_frames=True,
            square_pixels=False,
            keep_corrupt=keep_corrupt,
            total_seconds=_DECODING_SECONDS,
        )


def probe_videos(paths: Sequence[Path], cache_file: Path, num_workers: int) -> dict[Path, Probe]:
    """Decode each new or changed video once, to count its frames and to find damage before any motion is computed."""
    files = {str(path): path for path in paths if printable(str(path)) == str(path)}
    cache = ProbeCache(cache_file, __version__)
    probes, _ = probe_files(files, cache, num_workers, True, _PROBE_SECONDS, probe_input)
    not_utf8 = Probe(problem="the path is not valid UTF-8; rename it")
    return {path: probes.get(str(path), not_utf8) for path in paths}


def _to_rgb(luma: np.ndarray, u: np.ndarray, v: np.ndarray) -> np.ndarray:
    """Convert full-range YUV 4:2:0 planes to uint8 (H, W, 3) RGB."""
    height, width = luma.shape
    chroma = [cv2.resize(plane, None, fx=2, fy=2)[:height, :width] for plane in (v, u)]
    return cv2.cvtColor(np.dstack([luma, *chroma]), cv2.COLOR_YCrCb2RGB)


@dataclass(frozen=True)
class VideoFile:
    """A video file or a folder of frames, whose motion is computed between all of its frames, as in denseflow."""

    path: Path
    probe: Probe
    options: DecodingOptions
    estimator: Estimator

    @property
    def origin(self) -> str:
        """The absolute path."""
        return printable(self.path.as_posix())

    @property
    def digest(self) -> str:
        """The SHA-256 of the file, or of the frames' digests."""
        return self.probe.content_digest

    @property
    def problem(self) -> str:
        """Why the video cannot be used, or an empty string."""
        if not self.probe.problem or not self.probe.usable:
            return self.probe.problem
        if self.options.keep_corrupt:
            # Resampling would fill a gap in the timestamps with copies of one frame.
            return self.probe.problem if self.options.fps and self.probe.problem.startswith("clock gap") else ""
        return f"{self.probe.problem} (--on-decode-error keep uses the frames that decode)"

    @property
    def adjustments(self) -> list[str]:
        """How the frames differ from those that the options ask for, or that denseflow would read."""
        probe = self.probe
        fps = self.options.fps
        notes = []
        if probe.problem:
            notes.append(f"only the frames that decode are used ({probe.problem})")

        slowest = probe.min_fps or probe.fps
        if probe.min_fps:
            notes.append(f"its frame rate or size varies, and it sustains {probe.min_fps:.4g} fps")
        if fps and slowest and round((probe.seconds or 0) * (fps - slowest)) > 0:
            notes.append(f"frames are repeated to reach {fps:g} fps from {slowest:.4g}, so some pairs have no motion")
        if fps and probe.stated_fps:
            notes.append(f"its header states {probe.stated_fps:.4g} fps, but its timestamps give {probe.fps:.4g}")
        if fps and probe.start_offset:
            notes.append(f"its first frame is at {probe.start_offset:g} s, because the sound starts earlier")

        if probe.stream:
            notes.append(f"it has several video streams, of which number {probe.stream + 1} is used, as in a player")
        if probe.interlaced:
            notes.append("it is deinterlaced")
        if probe.hdr_transfer:
            notes.append("it is tone-mapped from HDR")
        if probe.unused_bits:
            notes.append(f"its {16 - probe.unused_bits}-bit values are scaled to the full range")
        return notes

    @property
    def fps(self) -> float:
        """The rate after resampling. That of a folder of frames is known only if this command has written it."""
        return recorded_fps(self.path) if self.path.is_dir() else self.options.output_fps or 0.0

    @property
    def num_frames(self) -> int:
        """The expected number of frames after resampling."""
        if self.options.fps and self.probe.seconds:
            return round(self.probe.seconds * self.options.fps)
        return self.probe.num_frames or 0

    def write(self, sink: Sink) -> VideoInfo:
        """Decode the video, and send it to a sink in chunks that overlap by the frame offset.

        Raises:
            DecodingError: If the video turns out to be unusable.
        """
        reach = abs(sink.file_format.frame_offset)
        frames: list[np.ndarray] = []
        num_frames = 0

        def send_chunk() -> None:
            sink.add_motion(partial(self._compute, np.stack(frames)), len(frames) - reach)
            del frames[:-reach]

        with decode_video(self.path, replace(self.options, num_threads=sink.num_threads)) as raw:
            chunk_size = self.estimator.pairs_per_call(raw.height, raw.width)
            for planes in raw:
                sink.check_running()
                if sink.wants_frames:
                    sink.add_frame(num_frames, simplejpeg.encode_jpeg_yuv_planes(*planes, sink.file_format.quality))
                # Decoding the finished part again is exact in any container, and much faster than the flow.
                if num_frames >= sink.first_pair:
                    frames.append(_to_rgb(*planes) if self.estimator.color else planes[0].copy())
                if len(frames) == chunk_size + reach:
                    send_chunk()
                num_frames += 1
        if len(frames) > reach:
            send_chunk()

        if num_frames <= reach:
            raise DecodingError(f"too short: {counted(num_frames, 'frame')}, but a pair needs {reach + 1}")
        if not self.path.exists() or digest_as(self.probe.sampled_digest, self.path) != self.probe.sampled_digest:
            raise DecodingError("changed: the file was written while it was read; run the same command again")
        return VideoInfo(num_frames, raw.height, raw.width, self.fps)

    def _compute(self, frames: np.ndarray) -> np.ndarray:
        try:
            return self.estimator(frames)
        except ValueError as error:
            raise DecodingError(str(error)) from error
