"""Compute the frozen features that a ``FeatureRequest`` describes, and write them to the store."""

import logging
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np
import simplejpeg

from flowdistill.encoders.base import Encoders, encoder_record, limited_threads
from flowdistill.encoders.rows import Arrays, RowWriter
from flowdistill.encoders.store import feature_attributes, stored_features
from flowdistill.frames.sliding_windows import Timing
from flowdistill.frames.views import View, resize, sample_views, tone_curve
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.spec import EncoderOptions, EncoderRecord, FeatureRequest, Footage
from pipeline_lib.config.base import Section
from pipeline_lib.config.job_specs import FramesSpec
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.decode import DecodingError
from pipeline_lib.video.extract_frames import extract_video
from pipeline_lib.video.in_memory import JpegVideo

logger = logging.getLogger(__name__)

PREVIEW_FRAMES = 8
_PREVIEW_SIDE = 192
_THUMBNAIL_SIDE = 128
# A folder of images may have no frame rate.
_DEFAULT_FPS = 25.0


class Resources(Section):
    """Where and how features are computed. The folder and the threads are not part of the cache key."""

    run: Path
    encoder_options: EncoderOptions
    """The settings of the encoders. They are checked against the request, as are the files of the backbone."""
    num_threads: int = 1
    decoder_threads: int = 1


class _Clip(NamedTuple):
    """A decoded clip. ``preview`` is a JPEG."""

    views: Arrays
    timing: Timing
    preview: np.ndarray


def _jpeg(image: np.ndarray) -> np.ndarray:
    rgb = cv2.cvtColor(image, cv2.COLOR_GRAY2RGB) if image.ndim == 2 else np.ascontiguousarray(image)
    return np.frombuffer(simplejpeg.encode_jpeg(rgb, 75, colorsubsampling="420"), np.uint8)


def clip_preview(video: JpegVideo) -> np.ndarray:
    """Encode a filmstrip of evenly spaced frames as a JPEG for the report. Dark frames are brightened."""
    scale = _PREVIEW_SIDE / max(video.height, video.width)
    height = max(1, round(scale * video.height))
    width = max(1, round(scale * video.width))
    frames = []
    for position in np.linspace(0, len(video) - 1, PREVIEW_FRAMES).round().astype(int):
        jpeg = video.jpeg(position)
        frames.append(resize(simplejpeg.decode_jpeg(jpeg, min_height=height, min_width=width), height, width))
    strip = np.hstack(frames)
    return _jpeg(cv2.LUT(strip, tone_curve(cv2.cvtColor(strip, cv2.COLOR_RGB2GRAY)[None])))


def _thumbnail(array: np.ndarray, view: View) -> np.ndarray:
    """Encode the middle frame of a view as a JPEG."""
    middle = array[len(array) // 2]
    image = middle[0] if view.kind == "pairs" else middle
    return _jpeg(resize(image, _THUMBNAIL_SIDE, _THUMBNAIL_SIDE))


def _decode_clip(request: FeatureRequest, views: Mapping[str, View]) -> _Clip | DecodingError:
    """Decode a clip and compute its views, or return the reason why that failed."""
    footage = request.footage
    entry = footage.probe | {"path": footage.file, "digest": footage.content}
    if footage.end is not None:
        entry |= {"start": footage.start, "end": footage.end}
    encoder = request.encoder
    spec = FramesSpec(dataset="", frame_format="", frames=encoder.frame_format, on_decode_error=encoder.on_decode_error)
    try:
        encoded = extract_video(entry, spec)
    except DecodingError as error:
        return error

    video = JpegVideo.from_jpegs(encoded.frames, encoded.fps or _DEFAULT_FPS)
    timing = Timing(video.fps, 0.0, len(video) / video.fps, aspect_ratio=video.width / video.height)
    return _Clip(sample_views(video, video.fps, views), timing, clip_preview(video))


class Embedder:
    """Extracts the features of clips. Encoders are built on first use and reused for later requests."""

    unit = "clips"
    """The unit in which work is measured."""
    min_work_per_process = 20
    """The minimum amount of video per worker. Starting a worker takes about as long as processing this much."""
    gpu_batch_size = 16
    """The number of videos that ``embed`` receives at once on a GPU."""

    @staticmethod
    def work(footage: Footage) -> int:  # noqa: ARG004
        """Return the size of a video in ``unit``."""
        return 1

    @staticmethod
    def finished_work(layout: RunLayout, request: FeatureRequest) -> int:  # noqa: ARG004
        """Return how much of an unfinished video is in the store."""
        return 0

    def __init__(self, resources: Resources) -> None:
        self.device = choose_device("auto")
        self._resources = resources
        self._layout = RunLayout(resources.run)
        self._encoders = Encoders([], EncoderOptions(), self.device)

    def embed(self, requests: Sequence[FeatureRequest], on_step: Callable[[], None] = lambda: None) -> dict[str, str]:
        """Compute and store features.

        Args:
            requests: The requests for up to ``gpu_batch_size`` videos.
            on_step: Called whenever a part of a long video is done.

        Returns:
            The reason why each undecodable video was rejected, by ``Footage.key``.

        Raises:
            UserError: If an encoder fails, or if an encoder or a video no longer matches its request.
        """
        requests = [request for request in requests if not stored_features(self._layout, request).is_complete]
        if not requests:
            return {}
        for request in requests:
            if request.encoder.name not in self._encoders.modules:
                self._build(request.encoder)

        with limited_threads(self._resources.num_threads):
            return self._embed(requests, on_step)

    def _build(self, record: EncoderRecord) -> None:
        """Build an encoder, and check that its files have not been edited since ``record`` was created."""
        options = self._resources.encoder_options
        self._encoders.add(record.name, options)
        if encoder_record(record.name, options, record.frame_format, record.on_decode_error) != record:
            raise UserError(
                f"The code or the weights of the encoder `{record.name}` changed while `fit` was running. Run it "
                "again. If you have updated flowdistill itself, restart Python first."
            )

    def _writer(self, request: FeatureRequest) -> RowWriter:
        return RowWriter(self._layout.video_features(request.key))

    def _embed(self, requests: Sequence[FeatureRequest], on_step: Callable[[], None]) -> dict[str, str]:  # noqa: ARG002
        """Decode clips in parallel and encode them as one batch. Each file also gets the images for the report."""
        encoders = self._encoders
        views = encoders.views_of(request.encoder.name for request in requests)
        distinct = {request.footage.key: request for request in requests}
        with ThreadPoolExecutor(len(distinct)) as pool:
            decoded = dict(zip(distinct, pool.map(partial(_decode_clip, views=views), distinct.values()), strict=True))
        clips = {key: clip for key, clip in decoded.items() if isinstance(clip, _Clip)}
        encoded = encoders.encode_clips([clip.views for clip in clips.values()]) if clips else []
        features = dict(zip(clips, encoded, strict=True))

        for request in requests:
            key = request.footage.key
            if key not in clips:
                continue
            specs = encoders.features[request.encoder.name]
            images = {"preview": clips[key].preview}
            for view in sorted({spec.view for spec in specs}):
                images[f"thumbnail_{view}"] = _thumbnail(clips[key].views[view], views[view])

            writer = self._writer(request)
            writer.append({spec.name: features[key][spec.name] for spec in specs})
            writer.finish(feature_attributes(specs, clips[key].timing) | images)
        return {key: str(error) for key, error in decoded.items() if key not in clips}
