"""Turn the scores of sliding windows into timelines with one row per frame."""

import itertools
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from flowdistill.frames.joined_files import ObservationReader
from flowdistill.frames.sliding_windows import Timing
from flowdistill.inference.prediction import Prediction
from flowdistill.inference.video import boxes_of
from flowdistill.temporal.events import Span
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.timeline import Timeline
from pipeline_lib.utils.errors import UserError


def trial_reader(observations: Sequence[Observation], num_threads: int) -> ObservationReader:
    """Create a reader for the regions of one trial, which share their files, start and end."""
    trial = observations[0]
    boxes = boxes_of([observation.region for observation in observations])
    return ObservationReader(trial.files, num_threads, boxes, trial.start, trial.end)


def frame_timeline(
    observation: Observation,
    timing: Timing,
    classes: tuple[str, ...],
    times: np.ndarray,
    rows: tuple[np.ndarray, np.ndarray],
) -> Timeline:
    """Build a timeline with one row per frame by interpolation.

    Args:
        observation: What was scored.
        timing: Its frame rate, duration and missing time.
        classes: The class names.
        times: Seconds from the start of the trial, (T,).
        rows: The probabilities (T, num_classes) and the unfamiliar flags (T,) at those times.
    """
    timeline = Timeline(
        observation.files[0],
        classes,
        *rows,
        fps=timing.fps,
        start=timing.start,
        region=observation.region_name,
        observation=observation,
        missing=tuple(itertools.starmap(Span, timing.missing)),
    )
    timeline = timeline.resample(timing.fps, timing.duration, timing.start + times)
    return replace(timeline, unfamiliar=timeline.unfamiliar & ~timeline.is_missing)


def window_timeline(observation: Observation, timing: Timing, predictions: Sequence[Prediction]) -> Timeline:
    """Interpolate between the centers of a clip classifier's windows, since it has no temporal model.

    Args:
        observation: What was scored.
        timing: Its frame rate and missing time.
        predictions: Windows of equal length, which reach from the first frame to the last.
    """
    scored = [prediction for prediction in predictions if not prediction.missing]
    if not scored:
        raise UserError(f"{observation.name}: too many frames are missing to classify any window.")

    window, end = predictions[0].second, predictions[-1].second
    assert window is not None and end is not None
    # The header is more exact than resampled frames, unless it is missing or wrong.
    if abs(timing.duration - end) > window / 2:
        timing = timing._replace(duration=end)

    centers = np.array([prediction.second for prediction in scored]) - window / 2
    probabilities = np.stack([prediction.probabilities for prediction in scored], dtype=np.float32)
    unfamiliar = np.array([bool(prediction.unfamiliar) for prediction in scored])
    first = scored[0]
    return replace(
        frame_timeline(observation, timing, first.classes, centers, (probabilities, unfamiliar)),
        multi_label=first.thresholds is not None,
        threshold=first.thresholds or Timeline.threshold,
        warning=first.warning,
        has_familiarity=first.unfamiliar is not None,
    )
