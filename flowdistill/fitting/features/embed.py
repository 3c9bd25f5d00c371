"""Compute the frozen features that a ``FeatureRequest`` describes, and write them to the store."""

import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np
import simplejpeg

from flowdistill.encoders.base import Encoders, encoder_record, limited_threads
from flowdistill.encoders.rows import Arrays, RowWriter
from flowdistill.encoders.store import content_digest, feature_attributes, stored_features
from flowdistill.frames.sliding_windows import Timing, VideoReader, read_windows
from flowdistill.frames.views import View, resize, sample_views, tone_curve
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.spec import EncoderOptions, EncoderRecord, FeatureRequest, Footage
from pipeline_lib.config.base import Section
from pipeline_lib.config.job_specs import FramesSpec
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import StorageError, as_path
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
    """Where and how features are computed. These settings are not part of the cache key."""

    run: Path
    backbone: str | None = None
    """Where to load the backbone from. Its files are checked against the request."""
    num_threads: int = 1
    decoder_threads: int = 1


class _UndecodableError(Exception):
    """A recording cannot be decoded. Unlike an encoder error, this only rejects the video, and the fit continues."""


class _Clip(NamedTuple):
    """A decoded clip. ``preview`` is a JPEG."""

    views: Arrays
    timing: Timing
    preview: np.ndarray


def _jpeg(image: np.ndarray) -> np.ndarray:
    rgb = cv2.cvtColor(image, cv2.COLOR_GRAY2RGB) if image.ndim == 2 else np.ascontiguousarray(image)
    return np.frombuffer(simplejpeg.encode_jpeg(rgb, 75, colorsubsampling="420"), np.uint8)


def _preview(video: JpegVideo) -> np.ndarray:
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
    return _Clip(sample_views(video, video.fps, views), timing, _preview(video))


@contextmanager
def _decoding(footage: Footage) -> Iterator[None]:
    """Convert a ``UserError`` in this block to an ``_UndecodableError``. Storage errors propagate unchanged."""
    try:
        yield
    except StorageError:
        raise
    except UserError as error:
        raise _UndecodableError(str(error).removeprefix(f"{as_path(footage.file)}: ").removesuffix(".")) from error


class Embedder:
    """Extracts features. Encoders are built on first use and reused for later requests."""

    def __init__(self, resources: Resources) -> None:
        self.device = choose_device("auto")
        self._resources = resources
        self._layout = RunLayout(resources.run)
        self._encoders = Encoders([], EncoderOptions(), self.device)

    def embed(self, requests: Sequence[FeatureRequest], on_step: Callable[[], None] = lambda: None) -> dict[str, str]:
        """Compute and store features. An unfinished recording resumes after its last stored block.

        Args:
            requests: Requests for any number of clips, or for one recording.
            on_step: Called after each window of a recording.

        Returns:
            The reason why each undecodable video was rejected, by ``Footage.key``.

        Raises:
            UserError: If an encoder fails, or if an encoder or a recording no longer matches its request.
        """
        requests = [request for request in requests if not stored_features(self._layout, request).is_complete]
        if not requests:
            return {}
        for request in requests:
            if request.encoder.name not in self._encoders.modules:
                self._build(request.encoder)

        with limited_threads(self._resources.num_threads):
            if requests[0].encoder.window is None:
                return self._embed_clips(requests)
            try:
                self._embed_recording(requests, on_step)
            except _UndecodableError as error:
                return {request.footage.key: str(error) for request in requests}
        return {}

    def _build(self, record: EncoderRecord) -> None:
        """Build an encoder, and check that its files have not been edited since ``record`` was created."""
        int8 = record.identity.get("int8") is not False
        options = EncoderOptions(backbone=self._resources.backbone, int8=int8, window=record.window)
        self._encoders.add(record.name, options)
        if encoder_record(record.name, options, record.frame_format, record.on_decode_error) != record:
            raise UserError(
                f"The code or the weights of the encoder `{record.name}` changed while `fit` was running. Run it "
                "again. If you have updated flowdistill itself, restart Python first."
            )

    def _writer(self, request: FeatureRequest) -> RowWriter:
        return RowWriter(self._layout.video_features(request.key))

    def _embed_clips(self, requests: Sequence[FeatureRequest]) -> dict[str, str]:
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

    def _check_content(self, requests: Sequence[FeatureRequest]) -> None:
        """Make sure that the features of a replaced file are never stored under the key of the original."""
        footage = requests[0].footage
        if content_digest(footage.file) != footage.content:
            for request in requests:
                stored_features(self._layout, request).delete()
            raise UserError(f"{footage.file} changed while `fit` was running. Run it again once the file is complete.")

    def _embed_recording(self, requests: Sequence[FeatureRequest], on_step: Callable[[], None]) -> None:
        """Encode the sliding windows of a recording with all requested encoders, so that it is decoded only once."""
        encoders = self._encoders
        footage = requests[0].footage
        sampling = requests[0].encoder
        views = encoders.views_of(request.encoder.name for request in requests)
        writers = [self._writer(request) for request in requests]
        first = min(writer.num_rows for writer in writers)

        self._check_content(requests)
        with _decoding(footage):
            video = VideoReader(as_path(footage.file), self._resources.decoder_threads)

        def read() -> Generator[Arrays, None, None]:
            assert sampling.window is not None
            with _decoding(footage):
                yield from read_windows(video, sampling.frame_format, sampling.window, views, first)

        with closing(read()) as windows:
            for step, features in enumerate(encoders.encode_windows(windows), first):
                for request, writer in zip(requests, writers, strict=True):
                    if step == writer.num_rows:
                        specs = encoders.features[request.encoder.name]
                        writer.append({spec.name: features[spec.name] for spec in specs})
                on_step()
        if video.problem:
            logger.warning(f"{video.path}: {video.problem}. Only the frames that decode are used.")

        self._check_content(requests)
        for request, writer in zip(requests, writers, strict=True):
            writer.finish(feature_attributes(encoders.features[request.encoder.name], video.timing))
