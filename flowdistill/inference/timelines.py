"""Turn the scores of sliding windows into timelines with one row per frame."""

import itertools
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from flowdistill.frames.durations import is_damaged
from flowdistill.frames.reader import MIN_GAP_SECONDS
from flowdistill.frames.sliding_windows import Timing
from flowdistill.inference.events import Span
from flowdistill.inference.limits import SEPARATOR
from flowdistill.inference.prediction import Prediction
from flowdistill.inference.timeline import Timeline
from pipeline_lib.utils.errors import UserError


def frame_timeline(
    video: str,
    timing: Timing,
    classes: tuple[str, ...],
    times: np.ndarray,
    rows: tuple[np.ndarray, np.ndarray],
) -> Timeline:
    """Build a timeline with one row per frame by interpolation.

    Args:
        video: The path of the video.
        timing: Its frame rate, duration and missing time.
        classes: The class names.
        times: Seconds from the first frame, (T,).
        rows: The probabilities (T, num_classes) and the unfamiliar flags (T,) at those times.
    """
    missing = tuple(itertools.starmap(Span, timing.missing))
    timeline = Timeline(video, classes, *rows, fps=timing.fps, start=timing.start, missing=missing)
    timeline = timeline.resample(timing.fps, timing.duration, timing.start + times)
    return replace(timeline, unfamiliar=timeline.unfamiliar & ~timeline.is_missing)


def _early_end(video: str, timing: Timing, end: float) -> str:
    """Describe a damaged video whose frames stop at ``end`` seconds, before its header says. Else return ""."""
    for start, stop in reversed(timing.missing):
        if stop - timing.start > end - MIN_GAP_SECONDS:
            end = min(end, start - timing.start)
    if timing.duration - end < 2 * MIN_GAP_SECONDS:
        return ""
    # The header's duration includes the sound, which can outlast the frames of an intact file.
    if not is_damaged(video):
        return ""
    return f"ends early: it has no new image after {end:.1f} of its {timing.duration:.1f} s"


def window_timeline(video: str, timing: Timing, predictions: Sequence[Prediction]) -> Timeline:
    """Average a clip classifier's probabilities over all windows that contain each moment.

    A window that straddles two actions often gets a third class, which would otherwise become a brief event.

    Args:
        video: The path of the video.
        timing: Its frame rate and missing time.
        predictions: Windows of equal length, which reach from the first frame to the last.
    """
    scored = [prediction for prediction in predictions if not prediction.missing]
    if not scored:
        raise UserError(f"{video}: too many frames are missing to classify any window.")

    window, end = predictions[0].second, predictions[-1].second
    assert window is not None and end is not None
    warnings = [scored[0].warning, _early_end(video, timing, end)]
    # The header is more exact than resampled frames, unless it is missing or wrong.
    if abs(timing.duration - end) > window / 2:
        timing = timing._replace(duration=end)

    first = scored[0]
    multi_label = first.thresholds is not None
    ends = np.array([prediction.second for prediction in scored])
    edges = np.unique(np.round([ends - window, ends], 6))

    times = []
    probabilities = []
    unfamiliar = []
    for second in (edges[:-1] + edges[1:]) / 2:
        covering = scored[slice(*np.searchsorted(ends, [second, second + window]))]
        if not covering:
            continue
        times.append(second)
        probabilities.append(np.mean([prediction.probabilities for prediction in covering], axis=0))
        unfamiliar.append(np.mean([bool(prediction.unfamiliar) for prediction in covering]) > 0.5)

    rows = np.array(probabilities, np.float32), np.array(unfamiliar)
    return replace(
        frame_timeline(video, timing, first.classes, np.array(times), rows),
        multi_label=multi_label,
        threshold=first.thresholds or Timeline.threshold,
        warning=SEPARATOR.join(filter(None, warnings)),
        has_familiarity=first.unfamiliar is not None,
    )
