"""Cache the scores of sliding windows, and turn them into timelines with one row per frame."""

import itertools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from flowdistill.encoders.rows import Arrays, RowWriter, StoredRows, stack_rows
from flowdistill.encoders.store import feature_attributes, read_timing
from flowdistill.frames.sliding_windows import Timing, VideoReader
from flowdistill.inference.events import Span
from flowdistill.inference.timeline import Timeline
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import file_identity

WINDOW_COLUMNS = ("start", "end", "probabilities", "unfamiliar")
"""The arrays that describe a window of a clip classifier. The probabilities are NaN in missing time."""


def cached_scores(
    video: VideoReader, score: Callable[[VideoReader, int], Iterable[Arrays]], names: Sequence[str], cache: Path
) -> tuple[Arrays, Timing]:
    """Score the windows of a video that a cache lacks, and return the scores of all windows and the video's timing.

    Args:
        video: The video.
        score: Reads a video to its end, and yields the arrays of each window from a given index on.
        names: The names of these arrays.
        cache: A folder that only this model uses, and only with these settings.
    """
    stored = StoredRows(cache / f"{digest([str(video.path.resolve()), file_identity(video.path)])[:32]}.npz")
    if not stored.is_complete:
        writer = RowWriter(stored.path)
        for row in score(video, writer.num_rows):
            writer.append(row)
        writer.finish(feature_attributes([], video.timing))
    return stack_rows(list(stored.blocks(names)), np.concatenate), read_timing(stored)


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


def window_timeline(video: str, timing: Timing, classes: tuple[str, ...], windows: Arrays) -> Timeline:
    """Average a clip classifier's probabilities over all windows that contain each moment.

    A window that straddles two actions often gets a third class, which would otherwise become a brief event.

    Args:
        video: The path of the video.
        timing: Its frame rate and missing time.
        classes: The class names.
        windows: The ``WINDOW_COLUMNS`` of windows of equal length, which reach from the first frame to the last.
    """
    is_scored = ~np.isnan(windows["probabilities"][:, 0])
    if not is_scored.any():
        raise UserError(f"{video}: too many frames are missing to classify any window. {timing.problem}".rstrip())
    scored = {name: values[is_scored] for name, values in windows.items()}
    edges = np.unique([scored["start"], scored["end"]])

    times = []
    probabilities = []
    unfamiliar = []
    for middle in (edges[:-1] + edges[1:]) / 2:
        covering = slice(np.searchsorted(scored["end"], middle), np.searchsorted(scored["start"], middle))
        if covering.start < covering.stop:
            times.append(middle)
            probabilities.append(scored["probabilities"][covering].mean(axis=0))
            unfamiliar.append(scored["unfamiliar"][covering].mean() > 0.5)

    # The header's duration includes the sound, which can outlast the frames.
    timing = timing._replace(duration=float(windows["end"][-1]))
    rows = np.array(probabilities, np.float32), np.array(unfamiliar)
    timeline = frame_timeline(video, timing, classes, np.array(times), rows)
    return replace(timeline, window=float(windows["end"][0]))
