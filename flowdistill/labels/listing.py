"""List a run's clips or recordings, and store the recordings together with their labels."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import pyarrow as pa
from pydantic import TypeAdapter

from flowdistill.labels.formats import read_rows
from flowdistill.labels.paths import OWN_FOLDER_HINT, VideoIndex, find_file, identical_namesakes, source_indexes
from flowdistill.labels.source import LabelSource
from flowdistill.runs.dataset import FitDataset
from flowdistill.runs.layout import EVENTS
from flowdistill.temporal.events import Recording
from pipeline_lib.artifacts import tables
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.datasets.annotation_files import CsvRow, all_sources, composed
from pipeline_lib.datasets.custom import in_all_splits, read_folder, read_table
from pipeline_lib.datasets.label_tables import NO_CLASS
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES, split_suffix, video_id
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import ACCEPTED, UNLABELED, Crop, Finding, LabelNotes, ListedVideo, Listing
from pipeline_lib.datasets.table_paths import is_from_elsewhere
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.paths import absolute_path
from pipeline_lib.utils.storage import as_path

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


def locate_videos(videos: Sequence[ListedVideo], index: VideoIndex, dataset: FitDataset) -> list[ListedVideo]:
    """Set the ``path`` of each listed video that has a file. The clips of several sources already have theirs."""
    # The data checks are slow to import, and opening a run seldom needs them.
    from pipeline_lib.manifest.steps import match_files

    return list(videos) if dataset.more_labels and not dataset.window else match_files(videos, index, dataset)


def _renamed(clip: ListedVideo, name: str) -> ListedVideo:
    """Spell the path of a clip differently, also in its id and in the default group of a segment."""
    old_id, new_id = video_id(clip.names[0]), video_id(name)
    group = new_id if clip.trim and clip.group == old_id else clip.group
    return clip._replace(id=clip.id.replace(old_id, new_id, 1), names=(name,), group=group)


def _combine_clip(first: ListedVideo, second: ListedVideo, first_source: str, second_source: str) -> ListedVideo:
    """Combine what two sources say about a clip, and raise ``UserError`` if they disagree."""

    def statements(clip: ListedVideo) -> dict[str, str]:
        stated = {"group": "" if clip.group == video_id(clip.names[0]) else clip.group}
        if UNLABELED not in clip.subsets:
            stated |= {"label": "|".join(sorted(clip.labels)) or NO_CLASS, "subset": "|".join(clip.subsets)}
        return {role: value for role, value in stated.items() if value}

    earlier, later = statements(first), statements(second)
    for role, value in earlier.items():
        if later.get(role, value) != value:
            raise UserError(
                f"The {role} of {first.names[0]} is {value} in {first_source}, but {later[role]} in {second_source}. "
                "Correct one of them."
            )
    labeled = second if "label" not in earlier or "subset" in later else first
    return first._replace(labels=labeled.labels, subsets=labeled.subsets, group=later.get("group", first.group))


def _combine_sources(dataset: FitDataset) -> Listing:
    """Match the clips of each source with their files as if it were the only one, and list each clip once."""
    indexes = source_indexes(dataset)
    sources = dataset.sources()
    listings = {key: read_clips(source) for key, source in sources.items()}
    notes = replace(listings[""].notes, format="list of clips", warnings={})

    combined: list[ListedVideo] = []
    origins: list[str] = []
    names: dict[str, str] = {}
    for key, source in sources.items():
        for message, examples in listings[key].notes.warnings.items():
            notes.warn(message, *examples)
        clips = locate_videos(listings[key].videos, indexes[key], source)
        files = {clip.path for clip in clips if clip.path}
        if clips and not files:
            raise UserError(f"No clip of {source.source_name} is in {', '.join(source.videos)}. {OWN_FOLDER_HINT}")

        originals = identical_namesakes(files, {clip.path for clip in combined if clip.path})
        rows = {(clip.path or clip.id, clip.start, clip.end): row for row, clip in enumerate(combined)}
        for clip in clips:
            file = originals.get(clip.path, clip.path)
            place = file or absolute_path(as_path(source.videos[0]) / clip.names[0])
            # The same path in tables of different folders means different clips, which need different ids.
            keeps_name = not key or (indexes[key] is indexes[""] and not is_from_elsewhere(clip.names[0]))
            name = clip.names[0] if keeps_name else indexes[""].relative(place)
            clip = _renamed(clip, names.setdefault(place, name))._replace(path=file)
            row = rows.get((clip.path or clip.id, clip.start, clip.end))
            if row is None:
                combined.append(clip)
                origins.append(source.source_name)
                continue
            merged = _combine_clip(combined[row], clip, origins[row], source.source_name)
            if merged != combined[row]:
                combined[row], origins[row] = merged, source.source_name
    return replace(listings[""], videos=combined, notes=notes, has_negatives=True)


def read_clips(dataset: FitDataset) -> Listing:
    """List the clips in class folders, CSV files or exports of Label Studio.

    Raises:
        UserError: If two sources give a clip different labels, groups or subsets.
    """
    if dataset.more_labels:
        return _combine_sources(dataset)
    if dataset.format == "folder":
        return read_folder(dataset)
    return read_table(dataset, {".json": partial(_label_studio_rows, dataset)})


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
