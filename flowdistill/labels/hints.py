"""Point out videos that look like pieces of one recording, or that are too short for the model."""

import itertools
import re
from collections import defaultdict, deque
from collections.abc import Mapping
from pathlib import Path

import av
import numpy as np

from flowdistill.frames.views import CONTEXT_BEFORE, STEPS_PER_WINDOW
from flowdistill.labels.file_order import natural_order
from pipeline_lib.utils.errors import first_few
from pipeline_lib.utils.storage import is_remote
from pipeline_lib.video.probe import READING_OPTIONS
from pipeline_lib.video.timing import THUMBNAIL_SIDE, frame_change, main_stream

PIECES_HINT = (
    "Some files look like consecutive pieces of one recording: {}. The model starts over in each file, so it will miss "
    "events. To join the pieces, put their folder or a pattern such as cam1_*.mp4 in one row of a sheet, and pass "
    "--sheet (docs/sheet.md)."
)
# Examining a cut decodes a few seconds of video, so only the first cuts of the first series are examined.
_MAX_CUTS = 3
_MAX_SERIES = 4
_NUM_EDGE_FRAMES = 5
# A new keyframe changes a still scene by up to this many gray levels.
_KEYFRAME_LEVELS = 3.0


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


def _continues(first: str, second: str) -> bool:
    """Return whether the image changes no more from one file to the next than it does within the files."""
    try:
        before = _edge_frames(first, at_end=True)
        after = _edge_frames(second, at_end=False)
    except av.FFmpegError:
        return False
    if not before or not after:
        return False
    within = [frame_change(*pair) for frames in (before, after) for pair in itertools.pairwise(frames)]
    return frame_change(before[-1], after[0]) <= 1.5 * max(within, default=0.0) + _KEYFRAME_LEVELS


def likely_pieces(seconds_by_file: Mapping[str, float]) -> list[str]:
    """Find series of videos that seem to be pieces of one recording, and describe each as ``FIRST to LAST``.

    The files of such a series share a folder, and their names differ only in digits. A recorder cuts at a fixed
    duration or size, so all files but the last are about equally long. Trials of a fixed length look the same, so the
    image must also continue across the cuts.
    """
    series = defaultdict(list)
    for file in sorted(seconds_by_file, key=natural_order):
        if not is_remote(file):
            series[Path(file).parent, re.sub(r"\d+", "0", Path(file).name)].append(file)

    candidates = []
    for files in series.values():
        durations = [seconds_by_file[file] for file in files]
        full_length = 0.9 * max(durations)
        cuts = [pair for pair in itertools.pairwise(files) if seconds_by_file[pair[0]] >= full_length]
        if len(cuts) >= len(files) / 2:
            candidates.append((files, cuts[:_MAX_CUTS]))

    descriptions = []
    for files, cuts in candidates[:_MAX_SERIES]:
        if sum(itertools.starmap(_continues, cuts)) > len(cuts) / 2:
            first = Path(files[0])
            last = Path(files[-1])
            descriptions.append(f"{Path(first.parent.name, first.name).as_posix()} to {last.name}")
    return descriptions


def length_hints(seconds_by_file: Mapping[str, float], window: float) -> list[str]:
    """Return warnings about videos that look like pieces, or that are shorter than the model's context.

    Args:
        seconds_by_file: The duration of each video that is scored on its own.
        window: The length of the model's window, in seconds.
    """
    hints = []
    pieces = likely_pieces(seconds_by_file)
    if pieces:
        hints.append(PIECES_HINT.format(first_few(pieces, 3)))

    context = CONTEXT_BEFORE * window / STEPS_PER_WINDOW
    short = [Path(file).name for file, seconds in seconds_by_file.items() if seconds < context]
    if short:
        hints.append(
            f"Some videos are shorter than the {context:g} s of context that the model uses, so events may be missed: "
            f"{first_few(short, 3)}. If they are pieces of a longer recording, join them with --sheet (docs/sheet.md)."
        )
    return hints
