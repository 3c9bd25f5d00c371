"""List annotated recordings for the manifest, and read them back from it."""

from dataclasses import replace
from pathlib import Path

import pyarrow as pa
from pydantic import TypeAdapter

from pipeline_lib.artifacts.layout import EVENTS, MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.custom import in_all_splits
from pipeline_lib.data.labels.events import BACKGROUND, Recording
from pipeline_lib.data.labels.recordings import read_recordings
from pipeline_lib.data.listing.annotation_files import all_sources, composed
from pipeline_lib.data.listing.matching import VIDEO_SUFFIXES, split_suffix
from pipeline_lib.data.listing.schema import ACCEPTED, UNLABELED, ListedVideo, Listing

_JSON = TypeAdapter(list[Recording], config={"ser_json_inf_nan": "constants"})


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
    """List the recordings, together with a table that holds the observation and all labels of each as JSON."""
    recordings = read_recordings(dataset)
    videos = [listed_video(recording, dataset) for recording in recordings]
    classes = {BACKGROUND, *(label for video in videos for label in video.labels)}
    documents = [_JSON.dump_json([recording]).decode() for recording in recordings]
    table = pa.table({"id": [video.id for video in videos], "recording": documents})
    return Listing(videos, all_sources(dataset), sorted(classes), tables={EVENTS: table})


def listed_recordings(folder: Path) -> dict[str, Recording]:
    """Read the usable recordings of a manifest by id, with the groups that the data checks assigned to them."""
    documents = {row["id"]: row["recording"] for row in read_table(folder / EVENTS).to_pylist()}
    recordings = {}
    for row in read_table(folder / MANIFEST, ["id", "status", "group"]).to_pylist():
        if row["status"] == ACCEPTED:
            id = row["id"]
            # Class names are Unicode-normalized for comparison, but paths must stay as they are on disk.
            (original,) = _JSON.validate_json(documents[id])
            (normalized,) = _JSON.validate_json(composed(documents[id]))
            recordings[id] = replace(normalized, observation=original.observation, group=row["group"] or id)
    return recordings
