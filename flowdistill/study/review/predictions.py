"""Look up a model's held-out predictions for the recordings of a run, and convert them to events."""

from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from flowdistill.encoders.store import find_features, observed_footage, read_timing
from flowdistill.labels.listing import recording_id
from flowdistill.runs.layout import FUSION_PREDICTIONS
from flowdistill.runs.spec import FitSpec, Footage
from flowdistill.runs.timeline_table import read_timelines
from flowdistill.study.measures.ethogram import Ethogram
from flowdistill.temporal.events import Event, Recording, Span
from flowdistill.temporal.timeline import Timeline
from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.artifacts.provenance import read_metadata


def _footage(spec: FitSpec, recording: Recording) -> Footage | None:
    try:
        return observed_footage(recording.observation)
    except OSError:
        # The disk with the videos may be unplugged.
        return spec.footage.get(recording_id(recording))


def missing_time(spec: FitSpec, recording: Recording) -> list[Span]:
    """Return the time in which a recording has no camera frames. It is known once the features have been extracted."""
    footage = _footage(spec, recording)
    stored = find_features(spec.layout, footage, spec.encoders) if footage else {}
    if not stored:
        return []
    return [Span(*span) for span in read_timing(next(iter(stored.values()))).missing]


class HeldOutPrediction:
    """The prediction for one recording. As in ``predict``, its events begin and end on frames.

    Args:
        timeline: The stored probabilities.
        fps: The frame rate of the video.
        seconds: The time at which the recording ends.
    """

    def __init__(self, timeline: Timeline, fps: float, seconds: float) -> None:
        self.timeline = timeline
        self._fps = fps
        self._seconds = seconds
        self._events: list[Event] | None = None
        self._ethogram = Ethogram.from_timeline(self._frames())

    def _frames(self) -> Timeline:
        # The result is not kept, because the frames of a large study would take hundreds of megabytes.
        return self.timeline.resample(self._fps, self._seconds - self.timeline.start)

    @property
    def events(self) -> list[Event]:
        """The predicted events with their scores."""
        if self._events is None:
            self._events = self._frames().events
        return self._events

    def ethogram(self, recording: Recording) -> Ethogram:
        """Return the predicted bouts, with what the sheet now says about the recording."""
        return replace(self._ethogram, observation=recording.observation)


class HeldOutPredictions:
    """The predictions that are stored with a model. Use ``load_predictions`` to get them."""

    def __init__(self, weights: Path) -> None:
        metadata = read_metadata(weights)
        self._timelines: dict[str, Timeline] = {}
        self._predictions: dict[tuple[str, float, float], HeldOutPrediction] = {}
        if "footage" in metadata and metadata["config"]["finds_events"]:
            timelines = read_timelines(weights.with_name(FUSION_PREDICTIONS))
            self._timelines = dict(zip(metadata["footage"], timelines, strict=True))

    def find(self, spec: FitSpec, recording: Recording, fps: float | None) -> HeldOutPrediction | None:
        """Look up a prediction by video content, region and trial. Return None if the model has not seen that footage.

        A prediction is still found after its video has been renamed, but not after its region has been moved.

        Args:
            spec: The run.
            recording: One of its current recordings.
            fps: The frame rate of the recording's video, if it is known.
        """
        footage = _footage(spec, recording)
        timeline = self._timelines.get(footage.key) if footage else None
        if footage is None or timeline is None:
            return None

        key = (footage.key, fps or timeline.fps, recording.seconds)
        if key not in self._predictions:
            timeline = replace(timeline, observation=recording.observation)
            self._predictions[key] = HeldOutPrediction(timeline, fps or timeline.fps, recording.seconds)
        return self._predictions[key]


@lru_cache(maxsize=1)
def _cached_predictions(weights: Path, _digest: str) -> HeldOutPredictions:
    return HeldOutPredictions(weights)


def load_predictions(weights: Path) -> HeldOutPredictions:
    """Read the predictions of a saved model. They are reused when a change of the sheet reloads the run."""
    return _cached_predictions(weights, file_digest(weights))
