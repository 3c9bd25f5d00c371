"""Read the sliding windows of a recording, encode them, and write their features to the store."""

import itertools
import logging
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any

import numpy as np

from flowdistill.encoders.base import Encoders
from flowdistill.encoders.rows import Arrays, RowWriter
from flowdistill.encoders.store import content_digest, feature_attributes, stored_features
from flowdistill.events.repeats import fill_repeats
from flowdistill.events.windows import sampling_fps, sliding_views
from flowdistill.fitting.features.embed import Embedder
from flowdistill.frames.sliding_windows import VideoReader
from flowdistill.frames.views import PAIR_SECONDS, STEPS_PER_WINDOW, View
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.spec import FeatureRequest, Footage
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.storage import StorageError, as_path

logger = logging.getLogger(__name__)


def _warn_of_slow_spans(video: VideoReader, spans: Sequence[tuple[float, float]]) -> None:
    listed = [f"{video.start + start:.0f} to {video.start + end:.0f} s" for start, end in spans if end - start >= 1]
    if listed:
        logger.warning(
            f"{video.path}: the camera delivered fewer images per second than the model needs "
            f"({first_few(listed, 3, ', ')}). The frames in between were interpolated, so fast movements may be missed."
        )


def read_windows(
    video: VideoReader,
    frame_format: FrameFormat,
    window: float,
    views: Mapping[str, View],
    first: int = 0,
    model_fps: float | None = None,
) -> Iterator[dict[str, np.ndarray]]:
    """Yield the ``sliding_views`` of a recording, and report the progress.

    Args:
        video: The recording.
        frame_format: What it is decoded to.
        window: Seconds per window.
        views: The views to compute, by name.
        first: The index of the first window to yield.
        model_fps: When predicting, the frame rate of the training videos.

    Raises:
        UserError: If the recording has no window.
    """
    if video.fps < 0.5 / PAIR_SECONDS:
        logger.warning(f"{video.path} has only {video.fps:.3g} fps, so its motion features are unreliable.")
    fps = sampling_fps(video.fps, model_fps)
    slow_spans: list[tuple[float, float]] = []
    frames = fill_repeats(video.frames(fps, frame_format), fps, slow_spans)
    windows = sliding_views(frames, fps, window, views)

    total = max(1, round(video.duration * STEPS_PER_WINDOW / window))
    with Progress(video.path.name, total, "windows", min(first, total)) as progress:
        for arrays in itertools.islice(windows, first, None):
            yield arrays
            progress.advance(min(1, total - progress.count))
        if not progress.count:
            raise UserError(f"{video.path} has too few frames to show any motion.")
    _warn_of_slow_spans(video, slow_spans)


def encode_windows(encoders: Encoders, windows: Iterable[Mapping[str, np.ndarray]]) -> Iterator[Arrays]:
    """Encode consecutive windows from ``sliding_views``. Yield one dict of float16 features (D,) per window."""
    caches: dict[str, dict[Any, Any]] = {name: {} for name in encoders.views}
    previous_views: Mapping[str, np.ndarray] = {}
    features: Arrays = {}
    for views in windows:
        for name, view in views.items():
            if view is not previous_views.get(name):
                features |= encoders.encode_window(name, view, caches[name])
        previous_views = views
        yield dict(features)


class _UndecodableError(Exception):
    """A recording cannot be decoded. Unlike an encoder error, this only rejects the video, and the fit continues."""


@contextmanager
def _decoding(footage: Footage) -> Iterator[None]:
    """Convert a ``UserError`` in this block to an ``_UndecodableError``. Storage errors propagate unchanged."""
    try:
        yield
    except StorageError:
        raise
    except UserError as error:
        raise _UndecodableError(str(error).removeprefix(f"{as_path(footage.file)}: ").removesuffix(".")) from error


class WindowEmbedder(Embedder):
    """Extracts the features of one recording at a time. An unfinished one resumes after its last stored block."""

    unit = "seconds"
    min_work_per_process = 60
    gpu_batch_size = 1

    @staticmethod
    def work(footage: Footage) -> int:
        """Return the duration of a recording in seconds."""
        return max(1, round(footage.seconds))

    @staticmethod
    def finished_work(layout: RunLayout, request: FeatureRequest) -> int:
        """Return how many seconds of an unfinished recording are in the store."""
        assert request.encoder.window is not None
        num_steps = RowWriter(stored_features(layout, request).path).num_rows
        return int(num_steps * request.encoder.window / STEPS_PER_WINDOW)

    def _embed(self, requests: Sequence[FeatureRequest], on_step: Callable[[], None]) -> dict[str, str]:
        try:
            self._embed_recording(requests, on_step)
        except _UndecodableError as error:
            return {request.footage.key: str(error) for request in requests}
        return {}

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
            for step, features in enumerate(encode_windows(encoders, windows), first):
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
