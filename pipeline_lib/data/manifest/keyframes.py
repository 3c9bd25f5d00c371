"""The keyframe and box tables of an action detection dataset."""

from collections import Counter
from collections.abc import Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa

from pipeline_lib.artifacts.layout import BOXES, KEYFRAMES
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.formats import KEYFRAME_STATUSES, LABELED
from pipeline_lib.data.manifest.schema import ACCEPTED, Box, Keyframe, Listing

_KINDS = {"id": pa.string(), "label": pa.string(), "status": pa.string(), "person": pa.int64()}
PAST_END = "past_end"
"""Summary key that counts the keyframes past the last frame of their video."""


class _Source(NamedTuple):
    """Timing of an accepted video, from the manifest."""

    start: float | None
    fps: float | None
    num_frames: int | None


def _table(rows: Sequence[Any], names: Sequence[str]) -> pa.Table:
    """Convert named tuples to a table, column by column."""
    return pa.table(
        {
            name: pa.array(map(itemgetter(index), rows), type=_KINDS.get(name, pa.float64()))
            for index, name in enumerate(names)
        }
    )


def all_keyframes(listing: Listing) -> list[Keyframe]:
    """Return all keyframes of a listing, with or without boxes, sorted and deduplicated."""
    status = {(keyframe.id, keyframe.time): keyframe.status for keyframe in listing.keyframes}
    status |= dict.fromkeys(((box.id, box.time) for box in listing.boxes), LABELED)
    return [Keyframe(id, time, status[id, time]) for id, time in sorted(status)]


def write_keyframes(
    output: Path, listing: Listing, columns: Mapping[str, Sequence[Any]], late: Mapping[str, float]
) -> tuple[dict[str, int], dict[Path, str]]:
    """Write the sorted ``keyframes.parquet`` and ``boxes.parquet`` for the accepted videos.

    ``keyframes.parquet`` has the extra column ``seconds``: the keyframe's time relative to the first stored frame. It
    is null if the annotations use frame indices and the frame rate is unknown. Frame indices past the end of the video
    are dropped with their boxes (this affects three JHMDB clips).

    Args:
        output: Manifest directory.
        listing: Output of the importer.
        columns: Manifest columns.
        late: Offset in seconds of the first frame from the start of the file, by video ID. Defaults to 0.

    Returns:
        The keyframe counts by status, and the content digest of each written file. Both are empty if the dataset has no
            keyframes.
    """
    if not listing.boxes and not listing.keyframes:
        return {}, {}
    names = ("id", "status", "start", "fps", "num_frames")
    sources = {
        id: _Source(*rest)
        for id, status, *rest in zip(*(columns[name] for name in names), strict=True)
        if status == ACCEPTED
    }

    def is_there(one: Keyframe | Box) -> bool:
        num_frames = sources[one.id].num_frames
        return not listing.counts_frames or num_frames is None or one.time < num_frames

    def seconds(one: Keyframe) -> float | None:
        source = sources[one.id]
        if listing.counts_frames:
            return one.time / source.fps if source.fps else None
        return one.time - max(late.get(one.id, 0.0), source.start or 0.0)

    accepted = [keyframe for keyframe in all_keyframes(listing) if keyframe.id in sources]
    keyframes = [keyframe for keyframe in accepted if is_there(keyframe)]
    times = pa.array(map(seconds, keyframes), type=pa.float64())
    boxes = sorted(box for box in listing.boxes if box.id in sources and is_there(box))
    tables = {
        output / KEYFRAMES: _table(keyframes, Keyframe._fields).append_column("seconds", times),
        output / BOXES: _table(boxes, Box._fields),
    }
    by_status = Counter(keyframe.status for keyframe in keyframes)
    counts = {status: by_status[status] for status in KEYFRAME_STATUSES} | {PAST_END: len(accepted) - len(keyframes)}
    return counts, {path: write_table(path, table) for path, table in tables.items()}
