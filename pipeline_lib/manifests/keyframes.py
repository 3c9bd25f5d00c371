"""The two tables of an action detection dataset: its keyframes, and the boxes at them."""

from collections import Counter
from collections.abc import Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa

from pipeline_lib.artifacts.layout import BOXES, KEYFRAMES
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.configuration.keyframes import KEYFRAME_STATUSES, LABELED
from pipeline_lib.manifests.schema import ACCEPTED, Box, Keyframe, Listing

_KINDS = {"id": pa.string(), "label": pa.string(), "status": pa.string(), "person": pa.int64()}
PAST_END = "past_end"
"""Under this name a manifest's summary counts the keyframes that lie behind their video's last frame."""


class _Source(NamedTuple):
    """What the manifest found of an accepted video."""

    start: float | None
    fps: float | None
    num_frames: int | None


def _table(rows: Sequence[Any], names: Sequence[str]) -> pa.Table:
    """Named tuples as a table, one column at a time."""
    return pa.table(
        {
            name: pa.array(map(itemgetter(place), rows), type=_KINDS.get(name, pa.float64()))
            for place, name in enumerate(names)
        }
    )


def all_keyframes(listing: Listing) -> list[Keyframe]:
    """The keyframes of a listing, sorted and each once: those with boxes, and those that are listed without."""
    status = {(one.id, one.time): one.status for one in listing.keyframes}
    status |= dict.fromkeys(((box.id, box.time) for box in listing.boxes), LABELED)
    return [Keyframe(id, time, status[id, time]) for id, time in sorted(status)]


def write_keyframes(
    output: Path, listing: Listing, columns: Mapping[str, Sequence[Any]], late: Mapping[str, float]
) -> tuple[dict[str, int], dict[Path, str]]:
    """Write ``keyframes.parquet`` and ``boxes.parquet`` with the rows of the accepted videos, sorted.

    ``keyframes.parquet`` also has ``seconds``: where the keyframe lies in the stored frames, counted from their first
    one. It is null where the annotations count frames and nobody knows the video's rate. Where they count frames, those
    behind the video's last one are left out with their boxes (three clips of JHMDB have such).

    Args:
        output: the manifest's folder.
        listing: as the importer gave it.
        columns: of the manifest.
        late: seconds from a file's beginning to its first frame, by the video's id; 0 where it is not in it.

    Returns:
        How many keyframes of each status, and the files with the digests of what they hold; both empty for a dataset
        without keyframes.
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
        return one.time - (late.get(one.id, 0.0) if source.start is None else source.start)

    accepted = [one for one in all_keyframes(listing) if one.id in sources]
    keyframes = [one for one in accepted if is_there(one)]
    places = pa.array(map(seconds, keyframes), type=pa.float64())
    boxes = sorted(box for box in listing.boxes if box.id in sources and is_there(box))
    tables = {
        output / KEYFRAMES: _table(keyframes, Keyframe._fields).append_column("seconds", places),
        output / BOXES: _table(boxes, Box._fields),
    }
    counted = Counter(one.status for one in keyframes)
    counts = {status: counted[status] for status in KEYFRAME_STATUSES} | {PAST_END: len(accepted) - len(keyframes)}
    return counts, {path: write_table(path, table) for path, table in tables.items()}
