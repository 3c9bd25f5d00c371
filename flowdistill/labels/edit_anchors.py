"""Convert the times of edits between observation time and file time.

The edit log stores each edit relative to the file that shows it. The labels therefore stay on the right frames when the
sheet later joins, separates or reorders files, or moves the start of a trial.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from flowdistill.labels.edits import RECORDING_ACTIONS, Edit
from flowdistill.study.events import Recording, Span

# The page saves times in milliseconds, but files can have any duration.
_ROUNDING_SECONDS = 0.001


class _Anchor(NamedTuple):
    """One file in a sequence: its content digest, the digest of the first file, and the time span that it covers."""

    content: str
    first_content: str
    span: Span


def _with_span(edit: Edit, start: float, end: float, content: str = "") -> Edit:
    return edit.model_copy(update={"start": round(start, 6), "end": round(end, 6), "content": content or edit.content})


def _overlap(edit: Edit, span: Span) -> Span | None:
    """Return the part of an edit's time within a span. A point on the border belongs to the span that starts there."""
    start = max(edit.span.start, span.start)
    end = min(edit.span.end, span.end)
    is_inside = span.start <= edit.span.start and edit.span.end < span.end
    return Span(start, end) if is_inside or end - start >= _ROUNDING_SECONDS else None


def crop_edits(edits: Iterable[Edit], recording: Recording) -> list[Edit]:
    """Restrict the edits of a video to one of its trials."""
    if recording.observation.is_whole_file:
        return list(edits)
    cropped = []
    for edit in edits:
        if edit.action not in RECORDING_ACTIONS:
            cropped.append(edit)
            continue
        part = _overlap(edit, recording.span)
        if part:
            cropped.append(edit if part == edit.span else _with_span(edit, *part))
    return cropped


class EditAnchors:
    """Maps each file to its time span within its observation. Edits of single-file observations are not changed."""

    def __init__(self, recordings: Iterable[Recording]) -> None:
        sequences = {recording.contents: recording.observation.offsets for recording in recordings}
        counts = Counter(content for contents in sequences for content in contents)

        self._anchors: dict[str, _Anchor] = {}
        for contents, offsets in sequences.items():
            if len(contents) < 2:
                continue
            # Files with identical content cannot be told apart, so their time counts toward the preceding file.
            indices = [index for index, content in enumerate(contents) if not index or counts[content] == 1]
            ends = [*(offsets[index] for index in indices[1:]), math.inf]
            for index, end in zip(indices, ends, strict=True):
                self._anchors[contents[index]] = _Anchor(contents[index], contents[0], Span(offsets[index], end))

    def to_files(self, edits: Iterable[Edit]) -> list[Edit]:
        """Split edits on the observation's clock into rows of the log, one for each file that they touch."""
        rows = []
        for edit in edits:
            if edit.action not in RECORDING_ACTIONS or edit.content not in self._anchors:
                rows.append(edit)
                continue
            for content, first_content, span in self._anchors.values():
                if first_content != edit.content:
                    continue
                part = _overlap(edit, span)
                if part:
                    rows.append(_with_span(edit, part.start - span.start, part.end - span.start, content))
        return rows

    def to_observations(self, rows: Sequence[Edit]) -> list[Edit]:
        """Move rows of the log to the clocks of their observations, and rejoin the rows that ``to_files`` split."""
        edits: list[Edit] = []
        for row in rows:
            anchor = self._anchors.get(row.content)
            if anchor is None or row.action not in RECORDING_ACTIONS:
                edits.append(row)
                continue

            start, end = (anchor.span.start + second for second in row.span)
            if abs(end - anchor.span.end) < _ROUNDING_SECONDS and start < end:
                end = anchor.span.end
            if edits and not row.span.start and start < end:
                previous = edits[-1]
                if previous == _with_span(row, previous.span.start, start, anchor.first_content):
                    start = edits.pop().span.start
            edits.append(_with_span(row, start, end, anchor.first_content))
        return edits
