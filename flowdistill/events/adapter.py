"""Run an event model on recordings and streams."""

import itertools
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from flowdistill.encoders.base import limited_threads
from flowdistill.encoders.rows import Arrays, stack_rows
from flowdistill.events import hmm
from flowdistill.events.embed import encode_windows, read_windows
from flowdistill.events.model import EventModel
from flowdistill.events.repeats import fill_repeats
from flowdistill.events.windows import PAIRS_PER_STEP, pair_times, sampling_fps, sliding_views, step_times
from flowdistill.frames.reader import MAX_MISSING_FRACTION, missing_fraction, to_rgb
from flowdistill.frames.sliding_windows import Timing, VideoReader
from flowdistill.frames.views import STEPS_PER_WINDOW
from flowdistill.inference.adapters import ViewAdapter, WindowedModel
from flowdistill.inference.limits import VideoProperties
from flowdistill.inference.prediction import Prediction
from flowdistill.inference.timeline import Timeline
from flowdistill.inference.timelines import cached_scores, frame_timeline
from flowdistill.inference.video import Stream, newest
from pipeline_lib.artifacts.progress import hidden_progress
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.in_memory import JpegVideo

DELAY_STEPS = max(hmm.OFFSETS) + 2
"""The number of later windows needed to predict a step of a stream: all windows that score the step, plus two."""
_HISTORY_STEPS = 64
# Network streams arrive in bursts, so windows of a live stream are dropped only when this many are queued.
_BACKLOG_STEPS = 8


class EventAdapter(ViewAdapter):
    """Runs a model from ``fit`` on the sliding windows of a recording, and decodes their scores over time."""

    model: EventModel
    has_fixed_window = True

    def views(self, frames: Sequence[np.ndarray], fps: float) -> Arrays:
        """Return the inputs of the middle window."""
        windows = sliding_views(frames, fps, self.config.window, self.model.views)
        middle = int(len(frames) / fps / self.config.window * STEPS_PER_WINDOW / 2)
        last = deque(itertools.islice(windows, middle + 1), maxlen=1)
        if not last:
            raise UserError("The video has too few frames to show any motion.")
        return last[0]

    def check_classifier(self) -> None:
        """Raise ``UserError``, because the model does not classify whole videos."""
        raise UserError(f"{self.name} finds events in recordings: use `predict --timeline`, or `timeline` in Python.")

    def _read_windows(self, video: VideoReader, first: int = 0) -> Iterator[Arrays]:
        config = self.config
        return read_windows(video, config.frame_format, config.window, self.model.views, first, config.fps)

    def _step_features(self, path: Path) -> Iterator[np.ndarray]:
        """Yield the float32 features (D,) that the heads receive at each step of a recording."""
        names = [feature.name for feature in self.config.features] or list(self.model.heads.inputs)
        windows = self._read_windows(VideoReader(path, self.num_threads))
        for features in encode_windows(self.model.encoders, windows):
            yield np.concatenate([features[name] for name in names], dtype=np.float32)

    def track(self, path: Path, span: float) -> WindowedModel:  # noqa: ARG002
        """Wrap the model so that each requested window gets the features of the model's nearest step.

        A window cannot be treated as a separate video, because its features depend on the context before and after it.
        """
        window = self.config.window
        steps = self._step_features(path)
        features = np.empty(0, np.float32)
        num_read = 0

        def embed(_: JpegVideo, starts: np.ndarray) -> Iterator[np.ndarray]:
            nonlocal features, num_read
            for center in starts + window / 2:
                while num_read <= center * STEPS_PER_WINDOW / window:
                    with hidden_progress():
                        features = next(steps, features)
                    num_read += 1
                yield features

        return WindowedModel(window, self.frame_format, embed, reads_file=True)

    def _score(self, windows: Iterable[Arrays]) -> Iterator[Arrays]:
        """Yield the outputs of the heads for consecutive windows."""
        return map(self.model.heads.classify, encode_windows(self.model.encoders, windows))

    def _decode(
        self, rows: Arrays, times: np.ndarray, missing: Sequence[tuple[float, float]]
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return probabilities and an unfamiliar flag for each frame pair. Times start at the first frame."""
        # Windows with too many missing frames get all-zero scores, which favor no state.
        is_observed = missing_fraction(missing, times, self.config.window) <= MAX_MISSING_FRACTION
        probabilities = hmm.decode(rows["scores"] * is_observed[:, None, None, None], **self.model.hmm)
        probabilities = hmm.refine(
            probabilities, rows["threshold_logits"], self.model.threshold_weights, self.config.multi_label
        )
        unfamiliar = hmm.find_unfamiliar(rows["familiarity"] * is_observed)
        return probabilities, unfamiliar.repeat(PAIRS_PER_STEP)

    def _score_recording(self, path: Path, cache: Path) -> tuple[Arrays, Timing]:
        """Score all windows of a recording, reusing the run's features or resuming from ``cache`` if possible."""
        config = self.config
        from_run = self._stored_scores(str(path))
        if from_run:
            scores, timing = from_run
            # The run's features were computed at the video's own rate, which may not be the one that the model needs.
            if sampling_fps(timing.fps) == sampling_fps(timing.fps, config.fps):
                return stack_rows(scores), timing

        def score(video: VideoReader, first: int) -> Iterator[Arrays]:
            return self._score(self._read_windows(video, first))

        return cached_scores(VideoReader(path, self.num_threads), score, self.model.heads.outputs, cache)

    def timeline(self, path: Path, cache: Path) -> Timeline:
        """Compute the timeline of a recording, with a folder for its ``cached_scores``."""
        config = self.config
        # Without a backbone, the operations are so small that more threads would only take time from the decoder.
        num_threads = torch.get_num_threads() if self.config.backbone else 1
        with limited_threads(num_threads):
            rows, timing = self._score_recording(path, cache)

        times = step_times(len(rows["scores"]), config.window)
        missing = [(start - timing.start, end - timing.start) for start, end in timing.missing]
        decoded = self._decode(rows, times, missing)
        return replace(
            frame_timeline(str(path), timing, self.classes, pair_times(len(times), config.window), decoded),
            multi_label=config.multi_label,
            point_classes=config.point_classes,
            warning=self.limits.check(VideoProperties(None, timing.fps, timing.aspect_ratio, timing.problem)),
            window=config.window,
        )

    def _score_stream(self, stream: Stream) -> Iterator[Arrays]:
        """Yield the scores of every step. Skipped windows get the scores of the next scored window."""
        config = self.config
        scaling = config.frame_format.model_dump(include={"short_side", "square", "normalize_contrast"})
        fps = sampling_fps(stream.reader.fps, config.fps)

        def windows() -> Generator[tuple[int, Arrays], None, None]:
            frames = map(to_rgb, stream.reader.planes(fps, **scaling))
            filled = fill_repeats(frames, fps, is_live=stream.is_live)
            yield from enumerate(sliding_views(filled, fps, config.window, self.model.views))

        numbered, copy = itertools.tee(newest(windows(), _BACKLOG_STEPS) if stream.is_live else windows())
        scores = self._score(arrays for _, arrays in copy)
        previous = -1
        for (index, _), row in zip(numbered, scores, strict=True):
            yield from itertools.repeat(row, index - previous)
            previous = index

    def stream(self, stream: Stream, every: float | None) -> Iterator[Prediction]:
        """Yield a prediction every ``every`` seconds, or every step. Each lags ``DELAY_STEPS`` behind the newest."""
        config = self.config
        stride = max(1, round(every * STEPS_PER_WINDOW / config.window)) if every else 1
        history: deque[Arrays] = deque(maxlen=_HISTORY_STEPS)

        def predictions(step: int, count: int) -> Iterator[Prediction]:
            if step < 0 or step % stride:
                return
            times = step_times(len(history), config.window, first=count - len(history))
            second = float(times[step - count])
            warning = self.limits.check(stream.properties())
            if any(start <= second < end for start, end in stream.missing):
                yield Prediction.blank(self.classes, second, warning)
                return

            probabilities, unfamiliar = self._decode(stack_rows(history), times, stream.missing)
            # The center of a step lies between two of its frame pairs.
            center = (step - count) * PAIRS_PER_STEP + PAIRS_PER_STEP // 2
            yield Prediction(
                config.classes,
                probabilities[[center - 1, center]].mean(axis=0, dtype=np.float64),
                num_clips=len(config.views),
                num_frames=round(config.window * stream.reader.fps),
                second=second,
                thresholds=self.thresholds,
                unfamiliar=bool(unfamiliar[center]),
                warning=warning,
            )

        count = 0
        for count, row in enumerate(self._score_stream(stream), 1):
            history.append(row)
            yield from predictions(count - 1 - DELAY_STEPS, count)
        for step in range(count - DELAY_STEPS, count):
            yield from predictions(step, count)
