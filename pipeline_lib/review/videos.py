"""Find the videos of a run, name them for the page and the log of edits, and transcode them for the browser."""

import io
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from fractions import Fraction
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import av
import numpy as np
from pydantic import TypeAdapter

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.fit import FitSpec
from pipeline_lib.data.labels.edits import VideoKey
from pipeline_lib.data.video.content import read_shard_list
from pipeline_lib.data.video.decode import DecodingOptions, decode_video
from pipeline_lib.data.video.probe import READING_OPTIONS
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path, local_copy

logger = logging.getLogger(__name__)

Labels = TypeVar("Labels")

SHORT_SIDE = 480
MAX_FPS = 30.0
MAX_SECONDS = 30.0
SAMPLE_RATE = 48_000
MIN_CONTRAST = 64
"""A preview with fewer gray levels, as from a thermal or 16-bit camera, has its contrast stretched."""
# Fragments let the page append the parts of a recording to one player (Media Source Extensions).
_CONTAINER_OPTIONS = {"movflags": "frag_keyframe+empty_moov+default_base_moof"}
_ENCODER_OPTIONS = {"preset": "ultrafast", "tune": "zerolatency", "crf": "24", "g": "30"}


class ReviewVideo(NamedTuple):
    """A clip or recording that the page may show and edit.

    Attributes:
        id: Its id in the manifest.
        name: Its path as the labels give it.
        file: Its absolute path or URL.
        key: Its identifier in the log of edits.
        decoding: How the pipeline decodes it.
    """

    id: str
    name: str
    file: str
    key: VideoKey
    decoding: DecodingOptions

    @property
    def handle(self) -> str:
        """Its identifier in URLs: a content digest, so that a stale tab cannot edit another video."""
        return digest(self.key)[:16]

    def describe(self, **fields: Any) -> dict[str, Any]:
        """Return its identifiers and ``fields`` as a row for the page or a CSV."""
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
    """Read the user's labels, and keep a copy in the run for when the videos are not at hand.

    Args:
        run: The folder of the run.
        read: Reads the labels, which needs the videos.
        schema: The type that it returns.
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
        logger.warning(f"Videos are missing, such as {missing[0]}. Your own labels are as `review` last read them.")
        return adapter.validate_json(copy.read_bytes())
    write_bytes(copy, adapter.dump_json(labels))
    return labels


@lru_cache(maxsize=4)
def frame_times(path: str, stream: int, first: float) -> list[float]:
    """Read the ascending times of all frames from a video's packets, without decoding.

    Args:
        path: The video.
        stream: The index among its video streams.
        first: The time of its first frame in a player, in seconds.
    """
    with local_copy(path) as file, av.open(f"file:{file}", options=READING_OPTIONS) as container:
        video = container.streams.video[stream]
        ticks = [packet.pts for packet in container.demux(video) if packet.pts is not None and not packet.is_discard]
        times = np.unique(ticks) * float(video.time_base or 0)
    return list((first + times - times[:1]).round(4).tolist())


def preview(
    path: str, options: DecodingOptions, offset: float = 0.0, seconds: float = MAX_SECONDS, fps: float = MAX_FPS
) -> bytes:
    """Transcode a part of a video to H.264 at a constant frame rate.

    The pipeline's own decoder reads it, so the preview has the timestamps that training uses.

    Args:
        path: The video.
        options: How the pipeline decodes it, including the start and end of a trimmed clip.
        offset: Seconds from the start of the clip.
        seconds: The maximum duration.
        fps: The maximum frame rate.

    Returns:
        A fragmented MP4 without audio.

    Raises:
        DecodingError: If the video cannot be decoded. Past its end, the preview is empty instead.
    """
    start = (options.start or 0) + offset
    end = min(start + seconds, options.end or np.inf)
    # With `min_fps`, frames are selected by their timestamps, which keeps the times of a variable frame rate.
    options = replace(
        options, start=start, end=end, short_side=SHORT_SIDE, fps=fps, min_fps=options.source_fps, keep_corrupt=True
    )

    output = io.BytesIO()
    contrast = 0
    with local_copy(path) as file, decode_video(file, options) as frames:
        height = frames.height // 2 * 2
        width = frames.width // 2 * 2
        rate = Fraction(frames.fps).limit_denominator(1001)
        # If the sound starts before the first frame, players show the first frame until then.
        num_copies = 1 + round(max(0, options.start_offset - start) * frames.fps)

        with av.open(output, "w", format="mp4", options=_CONTAINER_OPTIONS) as container:
            stream = container.add_stream(
                "libx264", rate, _ENCODER_OPTIONS, height=height, width=width, pix_fmt="yuvj420p"
            )
            for index, (luma, *chroma) in enumerate(frames):
                contrast = max(contrast, np.ptp(luma))
                planes = [luma[:height, :width], *(plane[: height // 2, : width // 2] for plane in chroma)]
                image = np.concatenate(planes, axis=None).reshape(-1, width)
                for _ in range(num_copies if index == 0 else 1):
                    container.mux(stream.encode(av.VideoFrame.from_ndarray(image, format="yuvj420p")))
            container.mux(stream.encode())

    if contrast < MIN_CONTRAST and not options.normalize_contrast:
        return preview(path, replace(options, normalize_contrast=True), fps=fps)
    return output.getvalue()


def _read_samples(container: av.container.InputContainer, start: float, seconds: float) -> np.ndarray:
    """Decode mono int16 samples (N,) from the timestamp ``start``. Missing or corrupt audio gives silence."""
    resampler = av.AudioResampler("s16", "mono", SAMPLE_RATE)
    chunks = [np.zeros(0, np.int16)]
    first_time = None
    with suppress(av.FFmpegError, ValueError):
        # Audio decoders need a few packets to settle.
        if start > 1:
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


def audio_preview(path: str, options: DecodingOptions, offset: float, seconds: float) -> bytes:
    """Encode the audio of a part of a recording as FLAC, whose parts join without a gap, unlike those of AAC.

    Args:
        path: The recording.
        options: How the pipeline decodes it, which defines time 0.
        offset: The start of the part, in seconds.
        seconds: Its duration. It is padded with silence, because a player stalls where a track has no data.

    Returns:
        A fragmented MP4, or no bytes if the recording has no audio.
    """
    with local_copy(path) as file, av.open(f"file:{file}", options=READING_OPTIONS) as source:
        if not source.streams.audio:
            return b""
        video = source.streams.video[options.stream]
        origin = float((video.start_time or 0) * (video.time_base or 0)) - options.start_offset
        samples = _read_samples(source, origin + offset, seconds)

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
