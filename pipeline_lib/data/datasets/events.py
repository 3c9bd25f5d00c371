"""List annotated recordings for the manifest, and read them back from it."""

from dataclasses import replace
from pathlib import Path

import pyarrow as pa

from pipeline_lib.artifacts.layout import EVENTS, MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.custom import in_all_splits
from pipeline_lib.data.labels.classes import split_marker
from pipeline_lib.data.labels.events import ANNOTATED, BACKGROUND, MARKERS, Event, Recording, Span
from pipeline_lib.data.labels.recordings import read_recordings
from pipeline_lib.data.listing.annotation_files import all_sources, composed
from pipeline_lib.data.listing.matching import VIDEO_SUFFIXES, split_suffix
from pipeline_lib.data.listing.schema import ACCEPTED, UNLABELED, ListedVideo, Listing
from pipeline_lib.data.video.observation import Observation
from pipeline_lib.data.video.regions import Region

REGIONS = "regions.parquet"
_SCHEMA = pa.schema({"id": pa.string(), "label": pa.string(), "start": pa.float64(), "end": pa.float64()})
_REGION_SCHEMA = pa.schema({"id": pa.string(), "name": pa.string(), **dict.fromkeys(Region._fields[1:], pa.int64())})


def recording_id(recording: Recording) -> str:
    """Return the id in the manifest: the name without its suffix, followed by ``@REGION`` for a region."""
    stem, suffix = split_suffix(recording.name)
    if suffix not in VIDEO_SUFFIXES:
        stem = recording.name
    return f"{stem}@{recording.region.name}" if recording.region else stem


def listed_video(recording: Recording, dataset: DatasetConfig) -> ListedVideo:
    """List a recording as one video with the classes of its events."""
    labels = {BACKGROUND, *(composed(event.label) for event in recording.events)}
    subsets = in_all_splits(recording.subset if recording.annotated else UNLABELED, dataset)
    is_part = not recording.observation.is_whole_file
    return ListedVideo(
        recording_id(recording),
        tuple(sorted(labels)),
        subsets,
        (recording.file,),
        start=recording.start if is_part else None,
        end=recording.seconds if is_part else None,
        trim=is_part,
        group=recording.group,
        region=recording.region,
    )


def read_events(dataset: DatasetConfig) -> Listing:
    """List the recordings, with a table of all events, annotated and unscored spans, and one of the regions."""
    videos = []
    rows = []
    classes = {BACKGROUND}
    for recording in read_recordings(dataset):
        video = listed_video(recording, dataset)
        videos.append(video)
        classes.update(video.labels)
        for label, start, end, _ in recording.coding.rows():
            rows.append({"id": video.id, "label": composed(label), "start": start, "end": end})

    regions = [{"id": video.id, **video.region._asdict()} for video in videos if video.region]
    tables = {EVENTS: pa.Table.from_pylist(rows, _SCHEMA), REGIONS: pa.Table.from_pylist(regions, _REGION_SCHEMA)}
    return Listing(videos, all_sources(dataset), sorted(classes), tables=tables)


def listed_recordings(folder: Path) -> dict[str, Recording]:
    """Read the usable recordings of a manifest by id. Their ``subset`` and ``seconds`` are not filled in."""
    recordings = {}
    for row in read_table(folder / MANIFEST).to_pylist():
        if row["status"] == ACCEPTED:
            id = row["id"]
            recordings[id] = Recording(Observation((row["path"],), name=id), row["group"] or id, subset="", seconds=0.0)
    for row in read_table(folder / REGIONS).to_pylist():
        recording = recordings.get(row.pop("id"))
        if recording:
            recording.observation = replace(recording.observation, region=Region(**row))
    for row in read_table(folder / EVENTS).to_pylist():
        recording = recordings.get(row.pop("id"))
        if recording and row["label"] == ANNOTATED:
            recording.annotated.append(Span(row["start"], row["end"]))
        elif recording and row["label"].startswith(MARKERS):
            prefix, label = split_marker(row["label"])
            recording.coding.markers[prefix].setdefault(label, []).append(Span(row["start"], row["end"]))
        elif recording:
            recording.events.append(Event(**row))
    return recordings
