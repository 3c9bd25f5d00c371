"""Represent class probabilities over time and convert them to events. This module does not import torch."""

from dataclasses import dataclass, replace
from typing import Self

import numpy as np

from flowdistill.inference.events import Event, Span, is_within
from pipeline_lib.datasets.reserved_labels import BACKGROUND


def segments(labels: np.ndarray) -> np.ndarray:
    """Return the (start, exclusive end, class) of each run of active frames, as int (N, 3) sorted by start."""
    num_frames, num_classes = labels.shape
    padded = np.zeros((num_classes, num_frames + 2), bool)
    padded[:, 1:-1] = labels.T

    # Because of the padding, the changes of each class alternate between a start and an end.
    changes = np.flatnonzero(padded[:, 1:] != padded[:, :-1])
    classes, starts = np.divmod(changes[::2], num_frames + 1)
    ends = changes[1::2] % (num_frames + 1)
    return np.column_stack([starts, ends, classes])[np.lexsort((classes, starts))]


@dataclass(frozen=True)
class Timeline:
    """The predicted class probabilities at each moment of a video.

    All times are in seconds, as a video player shows them.

    Attributes:
        video: The path of the video.
        classes: Class names. A model that was trained on events also has ``background``.
        probabilities: float32 (T, num_classes). Row i covers the time from ``start + i / fps`` to the next row.
        unfamiliar: bool (T,), true where the video is unlike the training data and predictions are less reliable.
        fps: Rows per second. For a prediction, this is the video's frame rate.
        start: The time of the first row.
        multi_label: Whether events may overlap.
        threshold: The minimum probability of an event. A lower threshold finds more events, but also raises more
            false alarms. A tuple gives a separate threshold for each class.
        missing: The spans in which the camera delivered no new image. No events are predicted there, and the
            probabilities should be ignored.
        point_classes: The classes whose events have no duration.
        warning: As in :class:`Prediction`.
        has_familiarity: Whether the model detects unfamiliar video. If it does not, ``unfamiliar`` is all false.
        model: The name of the model that made the predictions.
        window: The seconds of video that it classified at once.

    Examples:
        >>> probabilities = np.array([[0.9, 0.1], [0.2, 0.8], [0.4, 0.6]])
        >>> Timeline("a.mp4", ("background", "fall"), probabilities, np.zeros(3, bool), fps=2.0).events
        [Event(label='fall', start=0.5, end=1.5, score=0.7)]
    """

    video: str
    classes: tuple[str, ...]
    probabilities: np.ndarray
    unfamiliar: np.ndarray
    fps: float
    start: float = 0.0
    multi_label: bool = False
    threshold: float | tuple[float, ...] = 0.5
    missing: tuple[Span, ...] = ()
    point_classes: tuple[str, ...] = ()
    warning: str = ""
    has_familiarity: bool = True
    model: str = ""
    window: float | None = None

    @property
    def seconds(self) -> float:
        """The time at which the last row ends."""
        return self.start + len(self.probabilities) / self.fps

    @property
    def times(self) -> np.ndarray:
        """The time at the center of each row, as float (T,)."""
        return self.start + (np.arange(len(self.probabilities)) + 0.5) / self.fps

    @property
    def event_classes(self) -> list[str]:
        """The names of all classes except ``background``."""
        return [name for name in self.classes if name != BACKGROUND]

    @property
    def is_missing(self) -> np.ndarray:
        """A mask (T,) of the rows that fall within ``missing`` time."""
        if not self.missing:
            return np.zeros(len(self.probabilities), bool)
        return is_within(self.missing, self.times)

    @property
    def active(self) -> np.ndarray:
        """The thresholded predictions as a mask (T, C), with a column for each of the ``event_classes``."""
        is_event = np.array(self.classes) != BACKGROUND
        if self.multi_label:
            active = (self.probabilities >= np.array(self.threshold))[:, is_event]
        else:
            # A loop over the few classes is several times faster than `argmax` over the many short rows.
            columns = self.probabilities.T if is_event.all() else self.probabilities.T[is_event]
            highest = columns.max(axis=0, initial=0)
            is_open = columns.sum(axis=0) >= self.threshold
            active = np.zeros(columns.shape, bool).T
            for index, column in enumerate(columns):
                active[:, index] = is_open & (column == highest)
                is_open &= ~active[:, index]
        if self.missing:
            active[self.is_missing] = False
        return np.asarray(active)

    @property
    def events(self) -> list[Event]:
        """The predicted events in order of their start. A point event is placed at the center of its run."""
        events = []
        for event in self.runs:
            if event.label in self.point_classes:
                middle = round((event.start + event.end) / 2, 3)
                event = event._replace(start=middle, end=middle)
            events.append(event)
        return sorted(events, key=lambda event: event.start)

    @property
    def runs(self) -> list[Event]:
        """The runs of consecutive rows in which a class is active, each scored by its mean probability."""
        names = self.event_classes
        runs = segments(self.active)
        scores = np.zeros(len(runs))
        for label in np.unique(runs[:, 2]):
            is_selected = runs[:, 2] == label
            edges = runs[is_selected, :2]
            # `reduceat` sums between consecutive indices, so every second sum is a run. The last sum ends at T.
            column = self.probabilities[:, self.classes.index(names[label])]
            sums = np.add.reduceat(column, edges[edges < len(column)], dtype=float)[::2]
            scores[is_selected] = sums / (edges[:, 1] - edges[:, 0])

        labels = [names[label] for label in runs[:, 2].tolist()]
        return list(map(Event, labels, self._seconds(runs[:, 0]), self._seconds(runs[:, 1]), scores.tolist()))

    @property
    def unfamiliar_spans(self) -> list[Span]:
        """The time spans in which the video is unlike the training data."""
        runs = segments(self.unfamiliar[:, None])
        return list(map(Span, self._seconds(runs[:, 0]), self._seconds(runs[:, 1])))

    def _seconds(self, rows: np.ndarray) -> list[float]:
        """Return the times at which rows begin, rounded to milliseconds."""
        return [round(second, 3) for second in (self.start + rows / self.fps).tolist()]

    def resample(self, fps: float, duration: float, row_times: np.ndarray | None = None) -> Self:
        """Interpolate the timeline linearly to a different frame rate.

        Args:
            fps: Rows per second of the result.
            duration: The length of the result in seconds.
            row_times: The time of each existing row in seconds. The default is ``times``.
        """
        row_times = self.times if row_times is None else row_times
        times = self.start + (np.arange(max(1, round(duration * fps))) + 0.5) / fps
        positions = np.interp(times, row_times, np.arange(len(row_times)))
        previous_rows = positions.astype(int)
        fractions = (positions - previous_rows).astype(np.float32)

        # All columns share the positions, so they are searched only once.
        columns = np.vstack([self.probabilities.T, self.unfamiliar], dtype=np.float32)
        slopes = np.diff(columns, append=columns[:, -1:])
        interpolated = slopes.take(previous_rows, axis=1)
        interpolated *= fractions
        # With hundreds of classes, a second array of this size would dominate the memory.
        for values, column in zip(interpolated, columns, strict=True):
            values += column.take(previous_rows)
        return replace(self, probabilities=interpolated[:-1].T, unfamiliar=interpolated[-1] > 0.5, fps=fps)

    def crop(self, span: Span) -> Self:
        """Return a timeline with only the rows whose center falls within ``span``."""
        first, last = np.searchsorted(self.times, span).tolist()
        rows = slice(first, last)
        start = self.start + first / self.fps
        return replace(self, probabilities=self.probabilities[rows], unfamiliar=self.unfamiliar[rows], start=start)
