"""The temporal model that turns the logits of sliding windows into a timeline, and prediction with it."""

import logging
import math
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from scipy.ndimage import uniform_filter1d
from scipy.special import logit, softmax

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.data.labels.events import BACKGROUND, Event
from pipeline_lib.data.manifest.content import file_identity
from pipeline_lib.inference.predictor import Predictor
from pipeline_lib.inference.windows import Scan, Track, open_file
from pipeline_lib.metrics.segmentation import segments
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

STEPS_PER_WINDOW, MAX_STEPS_PER_SECOND = 8, 8


def time_step(window: float) -> float:
    """Return the seconds between two windows of the motion branch."""
    return max(window / STEPS_PER_WINDOW, 1 / MAX_STEPS_PER_SECOND)


def fit_bias(logits: np.ndarray, targets: np.ndarray, label: int, multi_label: bool) -> np.ndarray:
    """Return the bias (C,) with which logits (N, C) predict one class as often as it occurs in bool targets (N, C).

    Training thins out the background, which shifts the networks' prior. A bias for every class was less accurate.
    """

    def log_odds(values: np.ndarray) -> float:
        return float(logit((values[:, label].sum(dtype=np.float64) + 1) / (len(values) + 2)))

    bias = np.zeros(logits.shape[1], np.float32)
    for _ in range(30):
        bias[label] += log_odds(targets) - log_odds(
            (
                torch.from_numpy(logits + bias).sigmoid()
                if multi_label
                else torch.from_numpy(logits + bias).softmax(dim=-1)
            ).numpy()
        )
    return bias


def posterior(logits: np.ndarray, penalty: float, multi_label: bool) -> np.ndarray:
    """Map logits (T, C) to the state probabilities (T, C) of a hidden Markov model, by the forward-backward algorithm.

    Changing the state costs about ``penalty`` nats, so a short event needs strong evidence, and, unlike with a moving
    average, strong evidence keeps it. With ``multi_label``, each class has its own chain of two states.

    Examples:
        >>> posterior(np.array([[2.0, 0.0], [0.0, 1.0], [2.0, 0.0]]), 4, False).argmax(axis=1).tolist()
        [0, 0, 0]
    """
    emissions = softmax(np.stack([logits, 0 * logits], axis=-1) if multi_label else logits, axis=-1).astype(np.float64)
    switch, result = math.exp(-penalty), emissions.copy()
    for steps in (range(len(logits)), reversed(range(len(logits)))):
        message = np.ones_like(emissions[0])
        for step in steps:
            result[step] *= message
            message = message * emissions[step]
            message = message / message.sum(axis=-1, keepdims=True) + switch
    result /= result.sum(axis=-1, keepdims=True)
    return np.asarray(result[..., 0] if multi_label else result, np.float32)


def centers(count: int, step: float) -> np.ndarray:
    """Return the center, in seconds, of each of ``count`` consecutive steps."""
    return (np.arange(count) + 0.5) * step


def interpolate(values: np.ndarray, times: np.ndarray, new_times: np.ndarray) -> np.ndarray:
    """Interpolate values (T, C) linearly in time."""
    return np.column_stack([np.interp(new_times, times, column).astype(np.float32) for column in values.T])


def smooth(logits: np.ndarray, width: int, multi_label: bool) -> np.ndarray:
    """Return the probabilities (T, C) of sliding windows, averaged over ``width`` steps."""
    probabilities = (
        torch.from_numpy(logits).sigmoid() if multi_label else torch.from_numpy(logits).softmax(dim=-1)
    ).numpy()
    return np.asarray(uniform_filter1d(probabilities, width, axis=0, mode="nearest"))


def decide(probabilities: np.ndarray, thresholds: Sequence[float] | None) -> np.ndarray:
    """Return the active classes, bool (T, C): those above their threshold, or without thresholds the most probable."""
    if thresholds is None:
        return np.asarray(probabilities.argmax(axis=1)[:, None] == np.arange(probabilities.shape[1]))
    return probabilities >= np.array(thresholds)


@dataclass(frozen=True)
class Timeline:
    """What happens when in one video.

    Attributes:
        video: Its path.
        classes: Class names. A model that was trained on events also has ``background``.
        probabilities: float32 (num_frames, num_classes).
        fps: Frames per second of ``probabilities``, which is the video's own rate.
        start: Time of the first frame in seconds.
        thresholds: Per-class thresholds of a multi-label model, else None.
    """

    video: str
    classes: tuple[str, ...]
    probabilities: np.ndarray
    fps: float
    start: float = 0.0
    thresholds: tuple[float, ...] | None = None

    @property
    def seconds(self) -> float:
        """The time at which the video ends."""
        return self.start + len(self.probabilities) / self.fps

    @property
    def events(self) -> list[Event]:
        """Runs of frames with one label, except background, ordered by their start."""
        events = []
        for first, last, label in segments(decide(self.probabilities, self.thresholds)).tolist():
            times = (round(self.start + frame / self.fps, 3) for frame in (first, last))
            events.append(Event(self.classes[label], *times, float(self.probabilities[first:last, label].mean())))  # type: ignore[call-arg]
        return [event for event in events if event.label != BACKGROUND]


def predict_timeline(predictor: Predictor, video: str | Path, cache: Path | None = None) -> Timeline:
    """Find the events in a video of any length, decoding each frame once.

    A model that was trained on trimmed clips has no temporal model and no background class. Its sliding windows are
    averaged instead, and every moment gets a label.

    Args:
        predictor: The result of ``load_model(RUN)``.
        video: A video file.
        cache: A folder for finished windows, from which the same call resumes after an interruption.

    Raises:
        UserError: If the video is unreadable, or the model does not come from ``flowdistill fit``.

    Examples:
        >>> from flowdistill import load_model, predict_timeline
        >>> predict_timeline(load_model("run"), "long.mp4").events[0]  # doctest: +SKIP
        Event(label='walking', start=0.0, end=3.6, score=0.93)
    """
    if not isinstance(predictor, Predictor):
        raise UserError("A timeline needs a model from `flowdistill fit`.")
    config, step = predictor.config, time_step(predictor.config.window)
    tracks = [
        Track(
            config.window,
            # The backbone is too slow for overlapping windows.
            config.window if name == "appearance" else step,
            branch.frame_format,
            branch.sampling,
            lambda batch, name=name: predictor.model.logits(name, batch["rgb"]),  # type: ignore[misc]
            predictor.device,
            branch.reader,
        )
        for name, branch in config.inputs.items()
    ]
    source = open_file(Path(video), lambda _: [track.frame_format for track in tracks], predictor.num_threads)
    if source.native_fps < (rate := max(track.frame_format.fps or 0 for track in tracks)) / 2:
        logger.warning(f"{video} has {source.native_fps:.3g} fps and the model takes {rate:.3g}, so it is unreliable.")
    key = digest([predictor.digest, predictor.device.type, str(Path(video).resolve()), file_identity(Path(video))])
    with tempfile.TemporaryDirectory() as temporary:
        scan = Scan(source, tracks, cache or Path(temporary), key)
        times, logits = centers(math.ceil(scan.seconds / step - 1e-6), step), []
        for number, track in enumerate(tracks):
            logits.append(interpolate(scan.read(number), centers(scan.shapes[number][0], track.step), times))
    if predictor.temporal:
        bias, penalty = predictor.temporal["bias"].numpy(), float(predictor.temporal["penalty"])
        probabilities = posterior(np.sum(logits, axis=0) + bias, penalty, config.multi_label)
    else:
        probabilities = smooth(np.sum(logits, axis=0), round(config.window / step) | 1, config.multi_label)
    frames = centers(max(1, round(scan.seconds * source.native_fps)), 1 / source.native_fps)
    probabilities = interpolate(probabilities, times, frames)
    return Timeline(str(video), config.classes, probabilities, source.native_fps, source.start, config.thresholds)
