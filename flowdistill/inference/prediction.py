"""The result of classifying a video."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime

import numpy as np
from scipy.special import expit, logit, softmax

from pipeline_lib.config.experiments import Averaged
from pipeline_lib.utils.errors import UserError


@dataclass(frozen=True)
class Prediction:
    """Class probabilities for one video, or for one window of a stream.

    Attributes:
        classes: Class names.
        probabilities: float64 array of shape (num_classes,), averaged over clips.
        num_clips: Number of clips, counting each crop, or the number of views of a model from ``fit``.
        num_frames: Number of frames in the video or window, after resampling.
        second: When the window ends, in seconds from the start of the stream. None for a whole video.
        thresholds: The decision threshold of each class, for a multi-label model from ``fit``.
        unfamiliar: Whether the video is unlike all training videos, in which case even a high probability is
            unreliable. Only models from ``fit`` detect this; for other models it is None.
        region: The name of the region of the frame, or empty for the whole frame.
        time: The local wall-clock time that corresponds to ``second``. Only set for a camera, a network stream or a
            pipe.
        missing: Whether the stream delivered no new image. The probabilities are then NaN, and there are no labels.
    """

    classes: tuple[str, ...]
    probabilities: np.ndarray
    num_clips: int
    num_frames: int
    second: float | None = None
    thresholds: tuple[float, ...] | None = None
    unfamiliar: bool | None = None
    region: str = ""
    time: datetime | None = None
    missing: bool = False

    @classmethod
    def blank(cls, classes: tuple[str, ...], region: str, second: float | None = None) -> "Prediction":
        """Return the prediction for a moment without frames, whose probabilities are NaN.

        Args:
            classes: The class names.
            region: The region's name, or empty for the whole frame.
            second: The time in the stream.
        """
        return cls(classes, np.full(len(classes), np.nan), 0, 0, second, region=region, missing=True)

    @property
    def labels(self) -> list[tuple[str, float]]:
        """The (class name, probability) pairs that reach their threshold, or the top-1 pair without thresholds."""
        if self.thresholds is None:
            return self.topk(1)
        thresholds = dict(zip(self.classes, self.thresholds, strict=True))
        return [(name, value) for name, value in self.topk(len(self.classes)) if value >= thresholds[name]]

    def topk(self, k: int = 5) -> list[tuple[str, float]]:
        """Return up to ``k`` (class name, probability) pairs, most probable first.

        Raises:
            UserError: If ``k`` is less than 1.

        Examples:
            >>> import numpy as np
            >>> Prediction(("run", "sit", "wave"), np.array([0.2, 0.1, 0.7]), num_clips=1, num_frames=16).topk(2)
            [('wave', 0.7), ('run', 0.2)]
        """
        return [] if self.missing else top_classes(self.classes, self.probabilities, k)


def top_classes(classes: Sequence[str], probabilities: np.ndarray, k: int) -> list[tuple[str, float]]:
    """Return the ``k`` most probable classes. Ties keep the class order.

    Args:
        classes: The class names.
        probabilities: The class probabilities, of shape (num_classes,).
        k: The number of (name, probability) pairs, at least 1.
    """
    if k < 1:
        raise UserError(f"k must be at least 1, got {k}.")
    return [(classes[label], float(probabilities[label])) for label in np.argsort(-probabilities, kind="stable")[:k]]


def video_probabilities(logits: np.ndarray, multi_label: bool) -> np.ndarray:
    """Convert the logits (clips, classes) of a video to float64 probabilities (classes,), averaged over its clips."""
    logits = logits.astype(np.float64)
    probabilities = expit(logits) if multi_label else softmax(logits, axis=-1)
    return np.asarray(probabilities.mean(axis=0))


def average_predictions(
    predictions: Sequence[Prediction], average: Averaged = "scores", multi_label: bool = False
) -> Prediction:
    """Average the predictions of models with the same classes. Clip and frame counts come from the last model.

    ``logits`` averages log probabilities per video. An ensemble's evaluation does so per clip, so with several clips
    its scores differ slightly. With ``multi_label``, classes are independent, and the log odds of each are averaged.
    """
    scores = np.stack([prediction.probabilities for prediction in predictions])
    if average == "logits" and multi_label:
        epsilon = np.finfo(np.float64).eps
        mean = expit(logit(scores.clip(epsilon, 1 - epsilon)).mean(axis=0))
    elif average == "logits":
        mean = softmax(np.log(np.maximum(scores, np.finfo(np.float64).tiny)).mean(axis=0), axis=-1)
    else:
        mean = scores.mean(axis=0)
    verdicts = [prediction.unfamiliar for prediction in predictions if prediction.unfamiliar is not None]
    return replace(predictions[-1], probabilities=mean, unfamiliar=max(verdicts, default=None))
