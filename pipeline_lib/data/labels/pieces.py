"""Handle recordings that a camera has split into several files: recognize the pieces, and join their labels."""

import itertools
import re
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from pathlib import Path

import av
import numpy as np

from pipeline_lib.data.labels.events import ANNOTATED, UNSCORED, Row, Span
from pipeline_lib.data.labels.sheet import natural_order
from pipeline_lib.data.listing.schema import UNLABELED
from pipeline_lib.data.video.probe import READING_OPTIONS
from pipeline_lib.data.video.timing import THUMBNAIL_SIDE, frame_change, main_stream
from pipeline_lib.data.video.views import CONTEXT_BEFORE, STEPS_PER_WINDOW
from pipeline_lib.utils.errors import first_few
from pipeline_lib.utils.storage import is_remote

PIECES_HINT = (
    "Some files look like consecutive pieces of one recording: {}. The model starts over in each file, so it will miss "
    "events. To join the pieces, put their folder or a pattern such as cam1_*.mp4 in one row of a sheet, and pass "
    "--sheet (docs/sheet.md)."
)
# Annotation tools round times to a frame, and may disagree about the duration of a file by about as much.
_CUT_TOLERANCE_SECONDS = 0.1
# Examining a cut decodes a few seconds of video, so only the first cuts of the first series are examined.
_MAX_CUTS = 3
_MAX_SERIES = 4
_NUM_EDGE_FRAMES = 5
# A new keyframe changes a still scene by up to this many gray levels.
_KEYFRAME_LEVELS = 3.0


def _with_explicit_coverage(rows: Sequence[Row], piece: Span, classes: set[str]) -> list[Row]:
    """Spell out that the labels of one piece say nothing about the other pieces."""
    whole = Span(0.0, piece.end - piece.start)
    if any(row.subset == UNLABELED for row in rows):
        return [row._replace(label=ANNOTATED, span=None, subset="") for row in rows]

    explicit = []
    for row in rows:
        if row.label == ANNOTATED and row.span and row.is_foreign:
            row = row._replace(span=Span(row.span.start, min(row.span.end, whole.end)))
        explicit.append(row)
    for source in dict.fromkeys(row._replace(origin=rows[0].origin, label="", span=None) for row in rows):
        if not any(row.label == ANNOTATED for row in rows):
            explicit.append(source._replace(label=ANNOTATED, span=whole))
        for label in sorted(classes - source.ethogram) if source.ethogram else ():
            explicit.append(source._replace(label=UNSCORED + label, span=whole))
    return explicit


def join_rows(rows_by_piece: Sequence[Sequence[Row]], pieces: Sequence[Span], classes: set[str]) -> list[Row]:
    """Move the labels of consecutive files to their common clock, and rejoin the events that a cut has split.

    Args:
        rows_by_piece: The rows of each file, in seconds from the beginning of that file.
        pieces: The time that each file covers on the common clock.
        classes: The classes of the whole study.
    """
    # A table of events describes the whole recording, whereas a tool such as ELAN describes each file separately.
    is_per_file = any(row.is_foreign or row.subset == UNLABELED for rows in rows_by_piece for row in rows)
    joined: list[Row] = []
    reaching_cut: dict[Row, tuple[int, float]] = {}
    for rows, piece in zip(rows_by_piece, pieces, strict=True):
        continuing, reaching_cut = reaching_cut, {}
        for row in _with_explicit_coverage(rows, piece, classes) if is_per_file else rows:
            if row.span is None:
                joined.append(row)
                continue

            start, end = (round(piece.start + second, 6) for second in row.span)
            track = row._replace(origin="", path="", span=None, ethogram=None)
            is_state = start < end
            if is_state and row.span.start <= _CUT_TOLERANCE_SECONDS and track in continuing:
                position, start = continuing.pop(track)
            else:
                position = len(joined)
                joined.append(row)
            joined[position] = row._replace(span=Span(start, end))
            if is_state and abs(end - piece.end) <= _CUT_TOLERANCE_SECONDS:
                reaching_cut[track] = position, start
    return joined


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
    """Return whether the picture changes no more from one file to the next than it does within the files."""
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
    picture must also continue across the cuts.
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
            first, last = Path(files[0]), Path(files[-1])
            descriptions.append(f"{Path(first.parent.name, first.name).as_posix()} to {last.name}")
    return descriptions


def length_hints(seconds_by_file: Mapping[str, float], window: float) -> list[str]:
    """Return warnings about videos that look like pieces, or that are shorter than the model's context.

    Args:
        seconds_by_file: The duration of each video that is scored on its own.
        window: The seconds per window of the model.
    """
    hints = []
    if pieces := likely_pieces(seconds_by_file):
        hints.append(PIECES_HINT.format(first_few(pieces, 3)))

    context = CONTEXT_BEFORE * window / STEPS_PER_WINDOW
    short = [Path(file).name for file, seconds in seconds_by_file.items() if seconds < context]
    if short:
        hints.append(
            f"Some videos are shorter than the {context:g} s of context that the model uses, so events may be missed: "
            f"{first_few(short, 3)}. If they are pieces of a longer recording, join them with --sheet (docs/sheet.md)."
        )
    return hints
