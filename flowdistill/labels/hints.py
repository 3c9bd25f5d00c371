"""Point out videos that look like pieces of one recording, or that are too short for the model."""

import itertools
import re
from collections import defaultdict, deque
from collections.abc import Mapping
from pathlib import Path

import av
import numpy as np

from flowdistill.frames.views import CONTEXT_BEFORE, STEPS_PER_WINDOW
from flowdistill.labels.file_order import has_next_number, natural_order, seconds_between
from pipeline_lib.utils.errors import first_few
from pipeline_lib.utils.storage import is_remote
from pipeline_lib.video.probe import READING_OPTIONS
from pipeline_lib.video.timing import THUMBNAIL_SIDE, frame_change, main_stream

_PIECES_HINT = (
    "Some files look like consecutive pieces of one recording: {}. The model starts over in each file, so it will miss "
    "events. To join the pieces, put their folder or a pattern such as cam1_*.mp4 in one row of a sheet, and pass "
    "--sheet (docs/sheet.md)."
)
# Examining a cut decodes a few seconds of video, so only the first cuts of the first series are examined.
_MAX_CUTS = 3
_MAX_SERIES = 4
_NUM_EDGE_FRAMES = 6
# A new keyframe changes a still scene by up to this many gray levels.
_KEYFRAME_LEVELS = 3.0
# Timestamps are rounded to a second, and a recorder may drop or repeat a moment when it starts a new file.
_CLOCK_TOLERANCE_SECONDS = 3.0


def _edge_frames(file: str, at_end: bool) -> list[np.ndarray]:
    """Decode gray thumbnails of the first or last frames of a video."""
    with av.open(f"file:{file}", options=READING_OPTIONS, metadata_errors="ignore") as container:
        track = main_stream(container)
        if not container.duration:
            return []
        if at_end:
            container.seek((container.start_time or 0) + max(0, container.duration - av.time_base))
            frames = list(deque(container.decode(track), _NUM_EDGE_FRAMES))
        else:
            frames = list(itertools.islice(container.decode(track), _NUM_EDGE_FRAMES))
    side = THUMBNAIL_SIDE
    return [frame.to_ndarray(width=side, height=side, format="gray", interpolation="AREA") for frame in frames]


def _image_continues(first: str, second: str) -> bool:
    """Return whether the second video begins with the image at which the first has arrived."""
    try:
        opening = _edge_frames(first, at_end=False)
        before = _edge_frames(first, at_end=True)
        after = _edge_frames(second, at_end=False)
    except av.FFmpegError:
        return False
    within = [frame_change(*pair) for frames in (before, after) for pair in itertools.pairwise(frames)]
    if not opening or not before or not after or len(within) < 2:
        return False

    # A single jump, as when the subject appears or the camera adjusts its exposure, must not widen the tolerance.
    tolerance = 1.5 * sorted(within)[-2] + _KEYFRAME_LEVELS
    change = frame_change(before[-1], after[0])
    # Trials often begin alike, as with an empty arena, so the match must be much better than with the first opening.
    return change <= tolerance and 2 * change + _KEYFRAME_LEVELS < frame_change(before[-1], opening[0])


def _names_follow(first: str, second: str, seconds: float) -> bool:
    """Return whether the names of two files leave no gap after the first, which lasts ``seconds``."""
    elapsed = seconds_between(first, second)
    if elapsed is None:
        return has_next_number(first, second, seconds)
    return abs(elapsed - seconds) <= _CLOCK_TOLERANCE_SECONDS


def _is_cut(first: str, second: str) -> bool:
    """Confirm that two files whose names follow each other are one recording. Timestamps need no confirmation."""
    return seconds_between(Path(first).name, Path(second).name) is not None or _image_continues(first, second)


def likely_pieces(seconds_by_file: Mapping[str, float]) -> list[str]:
    """Find series of videos that seem to be pieces of one recording, and describe each by its first two files.

    The files of such a series share a folder, and their names differ only in numbers, which leave no gaps. A recorder
    cuts at a fixed duration or size, so all files but the last are about equally long. Numbered trials of a fixed
    length look the same, so the image must also continue across the cuts, unless the names have timestamps.
    """
    series = defaultdict(list)
    for file in sorted(seconds_by_file, key=natural_order):
        if not is_remote(file):
            series[Path(file).parent, re.sub(r"\d+", "0", Path(file).name)].append(file)

    candidates = []
    for files in series.values():
        full_length = 0.9 * max(seconds_by_file[file] for file in files)
        cuts = []
        for first, second in itertools.pairwise(files):
            seconds = seconds_by_file[first]
            if seconds >= full_length and _names_follow(Path(first).name, Path(second).name, seconds):
                cuts.append((first, second))
        if len(cuts) >= len(files) / 2:
            candidates.append(cuts[:_MAX_CUTS])

    descriptions = []
    for cuts in candidates[:_MAX_SERIES]:
        confirmed = [(Path(first), Path(second)) for first, second in cuts if _is_cut(first, second)]
        if len(confirmed) > len(cuts) / 2:
            first_path, second_path = confirmed[0]
            descriptions.append(f"{first_path.parent.name}/{first_path.name} continues in {second_path.name}")
    return descriptions


def pieces_hints(seconds_by_file: Mapping[str, float]) -> list[str]:
    """Return a warning if some videos, which are given with their durations, look like pieces of one recording."""
    pieces = likely_pieces(seconds_by_file)
    return [_PIECES_HINT.format(first_few(pieces, 3))] if pieces else []


def context_hints(seconds_by_file: Mapping[str, float], window: float) -> list[str]:
    """Return a warning if some videos are shorter than the context of a model whose window lasts ``window`` seconds.

    This concerns only prediction, because `fit` trains and evaluates the model with the context that its videos have.
    """
    context = CONTEXT_BEFORE * window / STEPS_PER_WINDOW
    short = [Path(file).name for file, seconds in seconds_by_file.items() if seconds < context]
    if not short:
        return []
    return [
        f"Some videos are shorter than the {context:g} s of context that the model uses, so events may be missed: "
        f"{first_few(short, 3)}. If they are pieces of a longer recording, join them with --sheet (docs/sheet.md)."
    ]
