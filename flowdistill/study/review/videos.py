"""List the videos of a run, identify them for the page, and transcode them for the browser."""

import io
import itertools
import logging
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from fractions import Fraction
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import av
import numpy as np
from pydantic import TypeAdapter

from flowdistill.frames.durations import probe_duration
from flowdistill.runs.spec import FitSpec
from flowdistill.study.codings.edits import VideoKey
from flowdistill.temporal.events import Recording
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path, local_copy
from pipeline_lib.video.content import read_shard_list
from pipeline_lib.video.decode import DecodingOptions, decode_video
from pipeline_lib.video.probe import READING_OPTIONS

logger = logging.getLogger(__name__)

Labels = TypeVar("Labels")

SHORT_SIDE = 480
MAX_FPS = 30.0
MAX_SECONDS = 30.0
SAMPLE_RATE = 48_000
MIN_CONTRAST = 64
"""Contrast is stretched in previews that span fewer gray levels than this, such as thermal or 16-bit video."""
# Fragments let the page append the parts of a recording to one player (Media Source Extensions).
_CONTAINER_OPTIONS = {"movflags": "frag_keyframe+empty_moov+default_base_moof"}
_ENCODER_OPTIONS = {"preset": "ultrafast", "tune": "zerolatency", "crf": "24", "g": "30"}


class Piece(NamedTuple):
    """A file to play, and the time in seconds that it covers on the player's clock."""

    file: str
    decoding: DecodingOptions
    start: float = 0.0
    end: float = math.inf


def decoding_options(file: str) -> DecodingOptions:
    """Probe a video, and return the options with which the pipeline decodes it."""
    return DecodingOptions.of(probe_duration(file).to_json(), FrameFormat())


class ReviewVideo(NamedTuple):
    """A clip or recording that the page may show and edit.

    Attributes:
        id: The id in the manifest.
        name: The name that the page shows.
        file: The absolute path or URL.
        key: The content, times and region by which its labels are stored.
        decoding: The options with which the pipeline decodes the file.
        trial: The recording, if it is only a part of the file or continues in further files.
        twin: Which of several identical files a recording begins with.
        box: The box of a recording's region.
    """

    id: str
    name: str
    file: str
    key: VideoKey
    decoding: DecodingOptions
    trial: Recording | None = None
    twin: int = 1
    box: tuple[int, int, int, int] | None = None

    @property
    def handle(self) -> str:
        """The identifier in URLs. It is a content digest, so an outdated tab cannot edit the wrong video."""
        details: list[object] = [self.twin, self.box] if self.twin > 1 or self.box else []
        if self.trial:
            details += [[file.content for file in self.trial.videos], self.trial.start]
        return digest([self.key, *details] if details else self.key)[:16]

    def of_recording(self, recording: Recording, twin: int) -> "ReviewVideo":
        """Return a copy for a recording that begins with this file. Times are relative to the file, not the trial."""
        decoding = replace(self.decoding, start=None, end=None, max_frames=None)
        key = VideoKey(recording.videos[0].content, region=recording.observation.region_name)
        trial = None if recording.observation.is_whole_file else recording
        box = recording.region.box if recording.region else None
        return self._replace(name=recording.title, key=key, decoding=decoding, trial=trial, twin=twin, box=box)

    def pieces(self, offset: float, seconds: float) -> list[Piece]:
        """Return the files that play during the ``seconds`` after ``offset``."""
        if self.trial is None:
            return [Piece(self.file, self.decoding)]
        files = self.trial.observation.files
        starts = self.trial.observation.offsets
        pieces = []
        for file, start, end in zip(files, starts, [*starts[1:], math.inf], strict=True):
            if start < offset + seconds and offset < end:
                pieces.append(Piece(file, decoding_options(file), start, end))
        return pieces

    def describe(self, **fields: Any) -> dict[str, Any]:
        """Return the video's identifiers and ``fields`` as a row for the page or a CSV."""
        return {"video": self.handle, "name": self.name, "path": self.file} | self.key._asdict() | fields


def usable_videos(spec: FitSpec) -> dict[str, ReviewVideo]:
    """Return the videos that the manifest has accepted, by id."""
    videos = {}
    frame_format = FrameFormat()
    for entry in read_shard_list(spec.video_list):
        key = VideoKey(entry["digest"], region=entry["region"][0] if entry.get("region") else "")
        decoding = DecodingOptions.of(entry, frame_format)
        videos[entry["id"]] = ReviewVideo(entry["id"], entry["id"], entry["path"], key, decoding)
    return videos


def read_or_recall(
    run: Path, read: Callable[[], Labels], schema: type[Labels], videos: Iterable[ReviewVideo]
) -> Labels:
    """Read the user's labels, and keep a copy in the run for when the videos are unavailable.

    Args:
        run: The folder of the run.
        read: A function that reads the labels. It may fail if the videos are missing.
        schema: The return type of ``read``.
        videos: The run's videos. The copy is used only if reading fails and some of them are missing.
    """
    copy = run / "review" / "labels.json"
    adapter = TypeAdapter(schema, config={"ser_json_inf_nan": "constants"})
    try:
        labels = read()
    except (UserError, OSError):
        missing = [video.file for video in videos if not as_path(video.file).exists()]
        if not missing or not copy.is_file():
            raise
        logger.warning(f"Videos are missing, such as {missing[0]}. Using the last saved copy of your labels.")
        return adapter.validate_json(copy.read_bytes())
    write_bytes(copy, adapter.dump_json(labels))
    return labels


@lru_cache(maxsize=4)
def frame_times(path: str, stream: int, first: float) -> list[float]:
    """Read the ascending times of all frames from a video's packets, without decoding.

    Args:
        path: The video.
        stream: The index of the stream among the file's video streams.
        first: The time at which a player shows the first frame, in seconds.
    """
    with local_copy(path) as file, av.open(f"file:{file}", options=READING_OPTIONS) as container:
        video = container.streams.video[stream]
        ticks = [packet.pts for packet in container.demux(video) if packet.pts is not None and not packet.is_discard]
        times = np.unique(ticks) * float(video.time_base or 0)
    return list((first + times - times[:1]).round(4).tolist())


def _piece_images(
    piece: Piece, offset: float, seconds: float, fps: float, stretch: bool
) -> Iterator[tuple[np.ndarray, float]]:
    """Yield a part of one file as planar YUV 4:2:0 images, uint8 (1.5 H, W), each with the frame rate."""
    options = piece.decoding
    start = (options.start or 0) + max(0.0, offset - piece.start)
    end = min(start + seconds, options.end or np.inf)
    # With `min_fps`, frames are selected by their timestamps, which keeps the times of a variable frame rate.
    options = replace(options, start=start, end=end, short_side=SHORT_SIDE, fps=fps, min_fps=options.source_fps)
    options = replace(options, keep_corrupt=True, normalize_contrast=stretch)

    with local_copy(piece.file) as file, decode_video(file, options) as frames:
        height = frames.height // 2 * 2
        width = frames.width // 2 * 2
        # If the sound starts before the first frame, players show the first frame until then.
        num_copies = 1 + round(max(0, options.start_offset - start) * frames.fps)
        for luma, *chroma in frames:
            planes = [luma[:height, :width], *(plane[: height // 2, : width // 2] for plane in chroma)]
            image = np.concatenate(planes, axis=None).reshape(-1, width)
            yield from itertools.repeat((image, frames.fps), num_copies)
            num_copies = 1


def _joined_images(
    pieces: Sequence[Piece], offset: float, seconds: float, fps: float, stretch: bool
) -> Iterator[tuple[np.ndarray, float]]:
    """Yield the frames of consecutive files, resampled to the first file's frame rate to preserve timestamps."""
    count = 0
    rate = 0.0
    for piece in pieces:
        start = max(offset, piece.start)
        duration = min(offset + seconds, piece.end) - start
        if len(pieces) > 1 and duration < 0.5 / fps:
            continue
        for index, (image, piece_fps) in enumerate(_piece_images(piece, start, duration, fps, stretch)):
            rate = rate or piece_fps
            shown_until = min(start + (index + 1) / piece_fps, piece.end) - offset
            while count < round(shown_until * rate):
                count += 1
                yield image, rate


def preview(
    pieces: Sequence[Piece],
    offset: float = 0.0,
    seconds: float = MAX_SECONDS,
    fps: float = MAX_FPS,
    stretch: bool = False,
) -> bytes:
    """Transcode a part of a clip or recording to H.264 at a constant frame rate.

    The pipeline's own decoder reads the files, so the preview has the timestamps that training uses.

    Args:
        pieces: The consecutive files that show this part.
        offset: The start of the part in player time, in seconds. For a trimmed clip, 0 is the start of the clip.
        seconds: The maximum duration.
        fps: The maximum frame rate.
        stretch: Whether to stretch the contrast even if it is above ``MIN_CONTRAST``.

    Returns:
        A fragmented MP4 without audio.

    Raises:
        DecodingError: If a file cannot be decoded. Past the end of the video, the preview is empty instead.
    """
    output = io.BytesIO()
    contrast = 0
    stream = None
    with av.open(output, "w", format="mp4", options=_CONTAINER_OPTIONS) as container:
        for image, image_fps in _joined_images(pieces, offset, seconds, fps, stretch):
            frame = av.VideoFrame.from_ndarray(image, format="yuvj420p")
            if stream is None:
                rate = Fraction(image_fps).limit_denominator(1001)
                stream = container.add_stream(
                    "libx264", rate, _ENCODER_OPTIONS, height=frame.height, width=frame.width, pix_fmt="yuvj420p"
                )
            contrast = max(contrast, np.ptp(image[: frame.height]))
            container.mux(stream.encode(frame))
        if stream is not None:
            container.mux(stream.encode())

    if contrast < MIN_CONTRAST and not stretch:
        return preview(pieces, offset, seconds, fps, stretch=True)
    return output.getvalue()


def _start_seconds(stream: av.VideoStream) -> float:
    return float((stream.start_time or 0) * (stream.time_base or 0))


def _read_samples(container: av.container.InputContainer, start: float, seconds: float) -> np.ndarray:
    """Decode mono int16 samples (N,) from the timestamp ``start``. Missing or corrupt audio gives silence."""
    resampler = av.AudioResampler("s16", "mono", SAMPLE_RATE)
    chunks = [np.zeros(0, np.int16)]
    first_time = None
    # Seeking lands on a video keyframe, so it would skip any audio that precedes the first frame.
    video_start = max(map(_start_seconds, container.streams.video), default=0.0)
    with suppress(av.FFmpegError, ValueError):
        # Audio decoders need a few packets to settle.
        if start - 1 > video_start:
            container.seek(round((start - 1) * av.time_base))
        for frame in container.decode(audio=0):
            if (frame.time or 0) > start + seconds + 1:
                break
            if first_time is None:
                first_time = frame.time
            if first_time is not None:
                chunks += [resampled.to_ndarray()[0] for resampled in resampler.resample(frame)]

    num_samples = round(seconds * SAMPLE_RATE)
    delay = 0 if first_time is None else round((first_time - start) * SAMPLE_RATE)
    samples = np.concatenate(chunks)[max(0, -delay) :]
    return np.pad(samples, (max(0, delay), num_samples))[:num_samples]


def audio_preview(pieces: Sequence[Piece], offset: float, seconds: float) -> bytes:
    """Encode the audio of part of a recording. FLAC is used because, unlike AAC, it allows gapless playback.

    Args:
        pieces: The consecutive files that show this part.
        offset: The start of the part, in seconds.
        seconds: The duration of the part. The audio is padded with silence, because players stall on missing data.

    Returns:
        A fragmented MP4, or no bytes if the recording has no audio.
    """
    samples = np.zeros(round(seconds * SAMPLE_RATE), np.int16)
    for piece in pieces:
        with local_copy(piece.file) as file, av.open(f"file:{file}", options=READING_OPTIONS) as source:
            # The first file decides whether the player has a sound track. Later files without sound are silent.
            if not source.streams.audio and not piece.start:
                return b""
            if source.streams.audio:
                video = source.streams.video[piece.decoding.stream]
                origin = _start_seconds(video) - piece.decoding.start_offset
                first = max(0, round((piece.start - offset) * SAMPLE_RATE))
                position = origin + max(0.0, offset - piece.start)
                samples[first:] = _read_samples(source, position, seconds)[: len(samples) - first]

    frame = av.AudioFrame.from_ndarray(samples[None], "s16", "mono")
    frame.sample_rate = SAMPLE_RATE
    frame.pts = 0
    output = io.BytesIO()
    with av.open(output, "w", format="mp4", options=_CONTAINER_OPTIONS) as container:
        stream = container.add_stream("flac", SAMPLE_RATE, layout="mono")
        assert isinstance(stream, av.AudioStream)
        container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return output.getvalue()
