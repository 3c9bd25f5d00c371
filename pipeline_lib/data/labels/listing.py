"""List long recordings as chunks with training windows.

A chunk is a video of the manifest, so frames and flow are computed a minute at a time. All chunks of a recording share
a group, which keeps them on one side of every split.
"""

import itertools
import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa

from pipeline_lib.artifacts.layout import EVENTS, WINDOWS, Layout
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import (
    all_sources,
)
from pipeline_lib.data.datasets.custom import in_all_splits
from pipeline_lib.data.labels.events import BACKGROUND, Event, Recording, active, find_overlap
from pipeline_lib.data.labels.recordings import read_recordings
from pipeline_lib.data.manifest.matching import split_suffix
from pipeline_lib.data.manifest.schema import ListedVideo, Listing
from pipeline_lib.utils.errors import UserError

CHUNK_SECONDS = 60
WINDOWS_PER_SPAN = 4
"""Training windows overlap, so that this many cover each moment."""


def _chunks(recording: Recording) -> Iterator[tuple[float, float]]:
    """Divide the annotated time into intervals of about ``CHUNK_SECONDS``."""
    for start, end in recording.annotated:
        count = max(1, round((end - start) / CHUNK_SECONDS))
        starts = [start + round((end - start) * chunk / count) for chunk in range(count)]
        yield from itertools.pairwise([*starts, end])


def check_single_label(layout: Layout, dataset: str) -> None:
    """Raise if the events of a manifest overlap, which a model with a softmax cannot learn."""
    table = read_table(layout.manifest_folder(dataset) / EVENTS).to_pylist()
    events = defaultdict(list)
    for row in table:
        events[row.pop("id")].append(Event(**row))
    if any(map(find_overlap, events.values())):
        raise UserError(
            f"Events of {dataset} overlap now, but the config trains one label at a time. Let `flowdistill fit "
            "--force` rewrite it."
        )


def read_events(dataset: DatasetConfig) -> Listing:
    """List the chunks of all recordings, with tables of their events and of the windows to train on."""
    assert dataset.window is not None
    recordings, half, step = read_recordings(dataset), dataset.window / 2, dataset.window / WINDOWS_PER_SPAN
    classes = sorted({BACKGROUND, *(event.label for recording in recordings for event in recording.events)})
    videos, events, windows = [], list[dict[str, Any]](), defaultdict[tuple[str, ...], list[dict[str, Any]]](list)
    for recording in recordings:
        name = split_suffix(recording.name)[0]
        for start, end in _chunks(recording):
            id, centers = f"{name}_{start:06.0f}", np.arange(min(step, end - start) / 2, end - start, step)
            # An event that is shorter than a step may lie between two centers, so it gets its own window.
            middles = np.array([(one.start + one.end) / 2 for one in recording.events if one.end - one.start < step])
            centers = np.union1d(centers, middles[(start <= middles) & (middles < end)] - start)
            targets = active(recording.events, classes, start + centers)
            for center, row in zip(centers.tolist(), targets, strict=True):
                labels = tuple(itertools.compress(classes, row))
                windows[labels].append({"id": id, "start": center - half, "end": center + half, "labels": labels})
            inside = [event for event in recording.events if event.start < end and event.end > start]
            events += [{"id": id, "label": event.label, "start": event.start, "end": event.end} for event in inside]
            labels = tuple(name for name, column in zip(classes, targets.T, strict=True) if column.any())
            subsets, group = in_all_splits(recording.subset, dataset), recording.group or name
            videos.append(ListedVideo(id, labels, subsets, (recording.file,), start, end, group, trim=True))
    # Hours of background would fill every batch, so frequent labels are thinned out.
    limit = max(200, 3 * int(np.median([len(rows) for rows in windows.values()])))
    kept = [row for rows in windows.values() for row in rows[:: math.ceil(len(rows) / limit)]]
    kept.sort(key=lambda row: (row["id"], row["start"]))
    tables = {WINDOWS: pa.Table.from_pylist(kept), EVENTS: pa.Table.from_pylist(events)}
    return Listing(videos, all_sources(dataset), classes, tables=tables)
