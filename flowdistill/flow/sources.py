"""Read the videos whose motion is written: video files, whose motion is computed, and the workflow's motion shards."""

import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any, Protocol, TypeAlias

import cv2
import numpy as np
import simplejpeg
import torch

from flowdistill.flow.estimators import Estimator
from flowdistill.flow.files import FileFormat
from flowdistill.flow.frame_folders import probe_input
from pipeline_lib import __version__
from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.motion.quantize import Quantization, decode_image
from pipeline_lib.utils.errors import UserError, counted
from pipeline_lib.video.content import digest_as, printable
from pipeline_lib.video.decode import DecodingError, DecodingOptions, decode_video
from pipeline_lib.video.flow_folders import VideoInfo, is_same_rate, recorded_fps
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.probe_pool import ProbeCache, probe_files
from pipeline_lib.video.shards import Shard, ShardVideo

logger = logging.getLogger(__name__)

# Frames are never upscaled, and JPEG allows no longer side.
_ORIGINAL_SIZE = 65_500
_PROBE_SECONDS = 120.0
# The decoder waits for the flow, so only a stall is a timeout. This is about the longest wait that poll accepts.
_DECODING_SECONDS = 2e6
_SHARD_CHUNK_PAIRS = 16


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
    def footage(self) -> str:
        """Identifies the video that it shows, whichever motion is taken from it. It is the same as ``digest``."""
        return self.digest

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
        """Decode the video, and send it to a sink in chunks that overlap by the frame offset."""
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


def motion_settings(shard: Path) -> dict[str, Any]:
    """Return the ``Motion`` of a motion shard as a dict, or raise ``UserError`` for any other file."""
    if not shard.is_file():
        raise UserError(f"{shard}: there is no such file.")
    motion = ((read_record(shard) or {}).get("parameters") or {}).get("motion")
    if not isinstance(motion, dict):
        raise UserError(
            f"{shard} is not a motion shard. The workflow writes them to output/motion/DATASET/FRAME_FORMAT/MOTION, "
            "and --frames exports their frames too."
        )
    return motion


def _frames_of(motion: Shard) -> Shard | None:
    """Find the frame shard from which a motion shard was computed, if it is still in the same output folder."""
    layout = Layout.above(motion.path)
    if layout is not None:
        for key, content in motion.record["inputs"].items():
            path = layout.root / key
            if path.suffix == ".h5" and path.is_file() and Shard(path).record.get("content") == content:
                return Shard(path)
    return None


def shard_video_name(video_id: str) -> str:
    """Turn a video's ID, which can be any path from a table, into a relative path that stays in the output folder."""
    parts = PurePosixPath(video_id.replace("\\", "/").replace(":", "_")).parts
    return "/".join(part for part in parts if part.strip("./"))


@dataclass(frozen=True)
class StoredVideo:
    """A video in a motion shard and its frame shard. If ``video`` is None, ``problem`` says why it has no motion."""

    id: str
    motion: Shard
    video: ShardVideo | None = None
    frames: Shard | None = None
    problem: str = ""

    @property
    def origin(self) -> str:
        """The folder of the shard and the video's ID. A video can move to another shard of that folder."""
        return f"{self.motion.path.parent.as_posix()}: {self.id}"

    @property
    def digest(self) -> str:
        """The SHA-256 of the stored motion."""
        return self.video.sha256 if self.video else ""

    @property
    def footage(self) -> str:
        """The ID and the shape, which all motions of the same frames share."""
        return f"{self.id} {self.num_frames}×{self.video.height}×{self.video.width}" if self.video else self.id

    @property
    def adjustments(self) -> list[str]:
        """How the stored video differs from its frame format."""
        format_fps = self.frames.frame_format.get("fps") if self.frames else None
        if not format_fps or is_same_rate(self.fps, format_fps):
            return []
        return [f"it has {self.fps:.4g} fps, but its motion is scaled to the {format_fps:g} fps of its frame format"]

    @property
    def fps(self) -> float:
        """The rate of the stored frames."""
        return self.video.fps if self.video else 0.0

    @property
    def num_frames(self) -> int:
        """The number of frames."""
        return self.video.num_frames if self.video else 0

    def write(self, sink: Sink) -> VideoInfo:
        """Send the stored frames, and the motion without the rows that only pad it to the video's length."""
        video = self.video
        assert video is not None
        offset = sink.file_format.frame_offset
        num_pairs = video.num_frames - abs(offset)

        if sink.wants_frames:
            assert self.frames is not None
            first_frame = self.frames.videos[self.frames.index[self.id]].first_frame
            for start in range(0, video.num_frames, _SHARD_CHUNK_PAIRS):
                sink.check_running()
                positions = range(video.num_frames)[start : start + _SHARD_CHUNK_PAIRS]
                for frame, jpeg in zip(positions, _read(self.frames, first_frame, positions), strict=True):
                    sink.add_frame(frame, jpeg)

        quantization = Quantization.from_record(self.motion.record)
        for start in range(sink.first_pair, num_pairs, _SHARD_CHUNK_PAIRS):
            pairs = range(num_pairs)[start : start + _SHARD_CHUNK_PAIRS]
            jpegs = _read(self.motion, video.first_frame + max(-offset, 0), pairs)
            sink.add_motion(partial(_requantize, jpegs, video.height, quantization, sink.file_format), len(pairs))
        return VideoInfo(video.num_frames, video.height, video.width, video.fps)


Source: TypeAlias = VideoFile | StoredVideo
"""A video whose motion can be written. ``write`` raises ``DecodingError`` if it turns out to be unusable."""


def _read(shard: Shard, first_row: int, rows: range) -> list[memoryview]:
    """Read rows of a shard, counted from ``first_row``. Corruption only fails the video that it affects."""
    try:
        return shard.read_frames([first_row + row for row in rows])
    except CorruptFileError as error:
        raise DecodingError(str(error)) from error


def _requantize(
    jpegs: Sequence[memoryview], height: int, quantization: Quantization, file_format: FileFormat
) -> np.ndarray:
    motion = quantization.dequantize(np.stack([decode_image(jpeg, height) for jpeg in jpegs]))
    return file_format.convert(torch.from_numpy(motion)).numpy()


def stored_videos(paths: Sequence[Path], with_frames: bool) -> list[StoredVideo]:
    """List the videos of motion shards, and those of their dataset that have no motion in them.

    Raises:
        UserError: If ``with_frames`` is set, but the frames are gone.
    """
    videos: list[StoredVideo] = []
    for folder in dict.fromkeys(path.parent for path in paths):
        shards = [Shard(path) for path in paths if path.parent == folder]
        stored = {video.id: video for shard in shards for video in _videos_of_shard(shard, with_frames)}
        videos += stored.values()
        videos += [video for video in _videos_of_manifest(shards) if video.id not in stored]
    return videos


def _videos_of_shard(motion: Shard, with_frames: bool) -> Iterator[StoredVideo]:
    frames = _frames_of(motion)
    if with_frames and frames is None:
        raise UserError(
            f"The frames from which {motion.path} was computed are no longer in its output folder. Run the workflow "
            "to extract them again, or remove --frames."
        )
    for video in motion.videos:
        yield StoredVideo(video.id, motion, video, frames)
    for video_id, reason in ({**frames.rejected, **motion.rejected} if frames else motion.rejected).items():
        yield StoredVideo(video_id, motion, problem=reason)


def _videos_of_manifest(shards: Sequence[Shard]) -> Iterator[StoredVideo]:
    """Yield the videos that should be in some shards of one folder, each with the likely reason why it is not."""
    folder = shards[0].path.parent
    layout = Layout.above(shards[0].path)
    manifest = None if layout is None else layout.manifest(folder.parent.parent.name)
    is_training_only = motion_settings(shards[0].path).get("training_videos_only")
    if manifest is None or not manifest.is_file():
        hint = " They hold only training videos." if is_training_only else ""
        logger.warning(f"warning: {folder} has no manifest, so videos that its shards lack cannot be listed.{hint}")
        return

    passed = {shard.path.stem for shard in shards}
    is_whole_folder = passed.issuperset(path.stem for path in folder.glob("[!.]*.h5"))
    for row in read_table(manifest).to_pylist():
        if row["shard"] not in passed and not is_whole_folder:
            continue
        is_trained_on = any(value == "train" for column, value in row.items() if column.startswith("subset_"))
        if row["reason"]:
            problem = row["reason"]
        elif is_training_only and not is_trained_on:
            problem = "not computed: it is not a training video, and the motion has `training_videos_only`"
        else:
            problem = f"not computed: the shard {row['shard']}.h5 is missing or out of date; run the workflow again"
        yield StoredVideo(row["id"], shards[0], problem=problem)
