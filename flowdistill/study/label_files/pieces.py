"""Join the labels of a recording that a camera has split into several files."""

from collections.abc import Sequence

from flowdistill.temporal.events import Row, Span
from pipeline_lib.datasets.reserved_labels import ANNOTATED, UNSCORED
from pipeline_lib.datasets.schema import UNLABELED

# Annotation tools round times to a frame, and may disagree about the duration of a file by about as much.
_CUT_TOLERANCE_SECONDS = 0.1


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
        continuing = reaching_cut
        reaching_cut = {}
        for row in _with_explicit_coverage(rows, piece, classes) if is_per_file else rows:
            if row.span is None:
                joined.append(row)
                continue

            start, end = (round(piece.start + second, 6) for second in row.span)
            track = row._replace(
                origin="", path="", span=None, ethogram=None, unit="seconds", file_frames=None, export=None
            )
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
