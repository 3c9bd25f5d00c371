"""List a run's clips or recordings, and store the recordings together with their labels."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import pyarrow as pa
from pydantic import TypeAdapter

from flowdistill.labels.formats import read_rows
from flowdistill.labels.paths import VideoIndex, find_file
from flowdistill.labels.source import LabelSource
from flowdistill.runs.dataset import FitDataset
from flowdistill.runs.layout import EVENTS
from flowdistill.temporal.events import Recording, Row
from pipeline_lib.artifacts import tables
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.datasets.annotation_files import CsvRow, all_sources, composed
from pipeline_lib.datasets.custom import in_all_splits, read_folder, read_table
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES, split_suffix, video_id
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import ACCEPTED, UNLABELED, Crop, Finding, LabelNotes, ListedVideo, Listing
from pipeline_lib.utils.errors import UserError

_JSON = TypeAdapter(list[Recording], config={"ser_json_inf_nan": "constants"})


def _label_studio_rows(dataset: FitDataset, path: Path, notes: LabelNotes) -> list[CsvRow]:
    """Read the video-level choices from a Label Studio export, as one row per task."""
    index = VideoIndex.of(dataset)
    tasks: dict[str, CsvRow] = {}
    for row in read_rows(path, dataset.columns, notes):
        if row.origin not in tasks:
            name = index.relative(find_file(row, index)[0])
            cells = {"path": name, "label": "", "group": row.group, "subset": row.subset}
            tasks[row.origin] = CsvRow(cells, path, len(tasks) + 1)
        if row.span:
            notes.warn("Labels on a timeline are left out: {}.", row.label)
        elif row.label:
            tasks[row.origin]["label"] += f"|{row.label}"
    return list(tasks.values())


def _read_clip_tables(dataset: FitDataset) -> Listing:
    return read_table(dataset, {".json": partial(_label_studio_rows, dataset)})


def read_clips(dataset: FitDataset) -> Listing:
    """List the clips in class folders, CSV files or exports of Label Studio, and add the further label files.

    Raises:
        UserError: If two sources give a clip different labels.
    """
    listing = read_folder(dataset) if dataset.format == "folder" else _read_clip_tables(dataset)
    if not dataset.more_labels:
        return listing

    index = VideoIndex.of(dataset)
    videos = list(listing.videos)
    positions = {(index.find(one.names[0], one.labels), one.start, one.end): row for row, one in enumerate(videos)}
    first_source = ", ".join(filter(None, dataset.annotations.values())) or dataset.videos[0]
    sources: dict[int, str] = {}
    for source in dataset.more_labels:
        table = dataset.model_copy(update={"format": "table", "annotations": {"train": source}})
        for video in _read_clip_tables(table).videos:
            if UNLABELED in video.subsets:
                continue
            path = video.names[0]
            file = index.find(f"{Path(source).parent.as_posix()}/{path}")
            file = file or find_file(Row(source, path, is_foreign=True), index)[0]
            row = positions.setdefault((file, video.start, video.end), len(videos))
            if row == len(videos):
                name = index.relative(file)
                videos.append(video._replace(id=video.id.replace(video_id(path), video_id(name), 1), names=(name,)))
            elif UNLABELED in videos[row].subsets:
                group = videos[row].group or video.group
                videos[row] = videos[row]._replace(labels=video.labels, subsets=video.subsets, group=group)
            elif set(video.labels) == set(videos[row].labels):
                continue
            else:
                raise UserError(
                    f"{index.relative(file)} is labeled {'|'.join(videos[row].labels)} in "
                    f"{sources.get(row, first_source)}, but {'|'.join(video.labels)} in {source}. Correct one of them."
                )
            sources[row] = source
    listing.notes.format = "list of clips"
    return replace(listing, videos=videos, has_negatives=True)


def recording_id(recording: Recording) -> str:
    """Return the id in the manifest: the name without its suffix, followed by ``@REGION`` for a region."""
    stem, suffix = split_suffix(recording.name)
    if suffix not in VIDEO_SUFFIXES:
        stem = recording.name
    return f"{stem}@{recording.region.name}" if recording.region else stem


def listed_video(recording: Recording, dataset: FitDataset) -> ListedVideo:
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
        region=recording.region and Crop(recording.region.name, recording.region.box),
    )


@dataclass
class RecordingListing(Listing):
    """A listing that also holds the observation and the labels of each of its videos, and their conflicts."""

    recordings: list[Recording] = field(default_factory=list)
    conflicts: list[Finding] = field(default_factory=list)


def read_events(dataset: FitDataset, source: LabelSource) -> RecordingListing:
    """List the recordings of a dataset."""
    recordings, findings = source.recordings(dataset, LabelNotes())
    videos = [listed_video(recording, dataset) for recording in recordings]
    classes = {BACKGROUND, *(label for video in videos for label in video.labels)}
    sources = all_sources(dataset)
    return RecordingListing(videos, sources, sorted(classes), recordings=recordings, conflicts=list(findings))


def write_recordings(folder: Path, recordings: Sequence[Recording]) -> str:
    """Store recordings for :func:`listed_recordings`, and return the digest of what was stored."""
    documents = [_JSON.dump_json([recording]).decode() for recording in recordings]
    table = pa.table({"id": list(map(recording_id, recordings)), "recording": documents})
    return tables.write_table(folder / EVENTS, table)


def listed_recordings(folder: Path, assign_groups: bool = True) -> dict[str, Recording]:
    """Read the usable recordings of a manifest by id, by default with the groups that the data checks assigned."""
    documents = {row["id"]: row["recording"] for row in tables.read_table(folder / EVENTS).to_pylist()}
    recordings = {}
    for row in tables.read_table(folder / MANIFEST, ["id", "status", "group"]).to_pylist():
        if row["status"] == ACCEPTED:
            id = row["id"]
            # Class names are Unicode-normalized for comparison, but paths must stay as they are on disk.
            (original,) = _JSON.validate_json(documents[id])
            (normalized,) = _JSON.validate_json(composed(documents[id]))
            group = (row["group"] or id) if assign_groups else normalized.group
            recordings[id] = replace(normalized, observation=original.observation, group=group)
    return recordings
