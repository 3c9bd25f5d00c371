"""The temporal model that turns the logits of sliding windows into a timeline, and prediction with it."""

import math
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from scipy.ndimage import uniform_filter1d
from torch import Tensor, nn

from pipeline_lib.artifacts.sealing import digest
from pipeline_lib.data.manifest.content import file_identity
from pipeline_lib.fit.model import FusedPredictor, activation
from pipeline_lib.tasks.timeline.events import BACKGROUND, Event
from pipeline_lib.tasks.timeline.metrics import segments
from pipeline_lib.tasks.timeline.scan import Scan, Track, open_file
from pipeline_lib.utils.errors import UserError

STEPS_PER_WINDOW, MAX_STEPS_PER_SECOND = 8, 8
_WIDTH, _DILATIONS = 16, (1, 2, 4, 8, 16)


def time_step(window: float) -> float:
    """Return the seconds between two windows of the motion branch."""
    return max(window / STEPS_PER_WINDOW, 1 / MAX_STEPS_PER_SECOND)


class TemporalModel(nn.Module):
    """Refines logits (B, T, C) with dilated residual convolutions, like a later stage of MS-TCN.

    All classes share the filters and see each other through their maximum. That makes about 5,000 parameters, which a
    few dozen events can train.
    """

    def __init__(self, num_classes: int, multi_label: bool) -> None:
        super().__init__()
        self.multi_label = multi_label
        self.embedding = nn.Parameter(torch.zeros(num_classes, _WIDTH, 1))
        self.bias = nn.Parameter(torch.zeros(num_classes))
        self.input, self.output = nn.Conv1d(2, _WIDTH, 1), nn.Conv1d(_WIDTH, 1, 1)
        self.dilated = nn.ModuleList(nn.Conv1d(_WIDTH, _WIDTH, 3, padding=d, dilation=d) for d in _DILATIONS)
        self.others = nn.ModuleList(nn.Conv1d(_WIDTH, _WIDTH, 1) for _ in _DILATIONS)
        nn.init.zeros_(self.output.weight)

    def forward(self, logits: Tensor) -> Tensor:
        """Map logits (B, T, C) to logits of the same shape."""
        logits = (logits if self.multi_label else logits.log_softmax(dim=-1)).clamp(-8, 8)
        inputs = torch.stack([logits / 4, 2 * activation(logits, self.multi_label)], dim=1).permute(0, 3, 1, 2)
        classes = inputs.shape[:2]
        x_BCDT = self.input(inputs.flatten(0, 1)).unflatten(0, classes) + self.embedding
        for dilated, others in zip(self.dilated, self.others, strict=True):
            x_BCDT = x_BCDT + F.relu(
                dilated(x_BCDT.flatten(0, 1)).unflatten(0, classes) + others(x_BCDT.amax(dim=1))[:, None]
            )
        refinement: Tensor = self.output(x_BCDT.flatten(0, 1)).view(*classes, -1).transpose(1, 2)
        return logits + 2 * refinement + 4 * self.bias

    def probabilities(self, logits: np.ndarray) -> np.ndarray:
        """Map the logits (T, C) of a recording to probabilities, in pieces that bound the memory."""
        inputs, reach, size = torch.from_numpy(logits).float()[None], sum(_DILATIONS), 2048
        with torch.inference_mode():
            pieces = [
                self(inputs[:, max(0, first - reach) : first + size + reach])[0, min(first, reach) :][:size]
                for first in range(0, len(logits), size)
            ]
            return activation(torch.cat(pieces), self.multi_label).numpy()


def train_temporal(logits: Sequence[np.ndarray], targets: Sequence[np.ndarray], multi_label: bool) -> TemporalModel:
    """Train on the out-of-fold logits (T, C) and bool targets (T, C) of some recordings.

    The loss is MS-TCN's (section 3.3): cross-entropy plus 0.15 times the squared change of the log probabilities,
    truncated at 4.
    """
    num_steps, batch_size, length = 400, 6, 96
    rng, sizes = np.random.default_rng(0), np.array([len(values) for values in logits])
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = TemporalModel(logits[0].shape[1], multi_label)
    optimizer = torch.optim.AdamW(model.parameters(), 0.005, weight_decay=0.1)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, num_steps)
    for _ in range(num_steps):
        crops = []
        for recording in rng.choice(len(sizes), batch_size, p=sizes / sizes.sum()):
            # Events may be faster or slower, and a symmetric window makes their reversal as plausible.
            speed = rng.choice([-1, 1]) * math.exp(rng.uniform(-0.2, 0.2))
            rows = np.rint(rng.uniform(0, sizes[recording]) + speed * (np.arange(length) - length / 2)).astype(int)
            crops.append([values[recording].take(rows, axis=0, mode="clip") for values in (logits, targets)])
        inputs, labels = torch.tensor(np.array(crops), dtype=torch.float32).unbind(dim=1)
        outputs = model(inputs)
        if multi_label:
            loss, logs = F.binary_cross_entropy_with_logits(outputs, labels), F.logsigmoid(outputs)
        else:
            logs = outputs.log_softmax(dim=-1)
            loss = -(logs * labels).sum() / labels.sum()
        smoothing = (logs[:, 1:] - logs[:, :-1].detach()).square().clamp(max=16).mean()
        optimizer.zero_grad()
        torch.autograd.backward(loss + 0.15 * smoothing)
        optimizer.step()
        schedule.step()
    return model.eval()


def centers(count: int, step: float) -> np.ndarray:
    """Return the center, in seconds, of each of ``count`` consecutive steps."""
    return (np.arange(count) + 0.5) * step


def interpolate(values: np.ndarray, times: np.ndarray, new_times: np.ndarray) -> np.ndarray:
    """Interpolate values (T, C) linearly in time."""
    return np.column_stack([np.interp(new_times, times, column).astype(np.float32) for column in values.T])


def smooth(logits: np.ndarray, width: int, multi_label: bool) -> np.ndarray:
    """Return the probabilities (T, C) of sliding windows, averaged over ``width`` steps."""
    probabilities = activation(torch.from_numpy(logits), multi_label).numpy()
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


def predict_timeline(predictor: FusedPredictor, video: str | Path, cache: Path | None = None) -> Timeline:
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
        >>> from pipeline_lib import load_model, predict_timeline
        >>> predict_timeline(load_model("run"), "long.mp4").events[0]  # doctest: +SKIP
        Event(label='walking', start=0.0, end=3.6, score=0.93)
    """
    if not isinstance(predictor, FusedPredictor):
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
        )
        for name, branch in config.inputs.items()
    ]
    source = open_file(Path(video), lambda _: [track.frame_format for track in tracks], predictor.num_threads)
    key = digest([predictor.digest, predictor.device.type, str(Path(video).resolve()), file_identity(Path(video))])
    with tempfile.TemporaryDirectory() as temporary:
        scan = Scan(source, tracks, cache or Path(temporary), key)
        times, logits = centers(math.ceil(scan.seconds / step - 1e-6), step), []
        for number, track in enumerate(tracks):
            logits.append(interpolate(scan.read(number), centers(scan.shapes[number][0], track.step), times))
    if predictor.temporal:
        model = TemporalModel(len(config.classes), config.multi_label)
        model.load_state_dict(predictor.temporal)
        probabilities = model.probabilities(np.sum(logits, axis=0))
    else:
        probabilities = smooth(np.sum(logits, axis=0), round(config.window / step) | 1, config.multi_label)
    frames = centers(max(1, round(scan.seconds * source.native_fps)), 1 / source.native_fps)
    probabilities = interpolate(probabilities, times, frames)
    return Timeline(str(video), config.classes, probabilities, source.native_fps, source.start, config.thresholds)
