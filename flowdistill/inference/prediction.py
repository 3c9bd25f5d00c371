"""The result of classifying a video. An export ships this file."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime

import numpy as np

from pipeline_lib.utils.errors import UserError


@dataclass(frozen=True)
class Prediction:
    """Class probabilities for one video, or for one window of a stream.

    Attributes:
        classes: Class names.
        probabilities: float64 array of shape (num_classes,), averaged over clips.
        num_clips: Number of clips, counting each crop, or the number of views of a model from ``fit``.
        num_frames: Number of frames in the video or window, after resampling.
        second: When the window ends, in seconds as a player shows them. For an event model, it is the center of the
            window. None for a whole video.
        thresholds: The decision threshold of each class, for a multi-label model.
        unfamiliar: Whether the video is unlike all training videos, in which case even a high probability is
            unreliable. Only models from ``fit`` detect this; for other models it is None.
        time: The local wall-clock time that corresponds to ``second``. Only set for a camera, a network stream or a
            pipe.
        missing: Whether the stream delivered no new image. The probabilities are then NaN, and there are no labels.
        clip_probabilities: float64 array of shape (num_clips, num_classes). None for an ensemble or a model from
            ``fit``.
        warning: Why the prediction may be unreliable, such as a duration, frame rate or shape that is far from those
            of the training clips. It is empty if there is no such reason. A stream reports a truncated or damaged
            file in its last prediction.
    """

    classes: tuple[str, ...]
    probabilities: np.ndarray
    num_clips: int
    num_frames: int
    second: float | None = None
    thresholds: tuple[float, ...] | None = None
    unfamiliar: bool | None = None
    time: datetime | None = None
    missing: bool = False
    clip_probabilities: np.ndarray | None = field(default=None, repr=False)
    warning: str = ""

    @classmethod
    def blank(cls, classes: tuple[str, ...], second: float | None = None, warning: str = "") -> "Prediction":
        """Return the prediction for a moment without frames, whose probabilities are NaN."""
        return cls(classes, np.full(len(classes), np.nan), 0, 0, second, missing=True, warning=warning)

    @property
    def labels(self) -> list[tuple[str, float]]:
        """The (class name, probability) pairs that reach their threshold, or the top-1 pair without thresholds."""
        if self.thresholds is None:
            return self.topk(1)
        thresholds = dict(zip(self.classes, self.thresholds, strict=True))
        return [(name, value) for name, value in self.topk(len(self.classes)) if value >= thresholds[name]]

    def ranked(self, top: int | None = None) -> list[tuple[str, float]]:
        """Return the ``top`` pairs for a table. The default is five, or the ``labels`` of a multi-label model."""
        return self.labels if top is None and self.thresholds else self.topk(top or 5)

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
