"""Read a folder of classes or a table as clips or recordings, and match them with their files (docs/labels.md)."""

import os
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from flowdistill.fitting.labels.event_table import missing_video, read_recordings
from flowdistill.fitting.labels.recording import Recording
from flowdistill.runs.options import FitOptions, read_options
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.errors import parsed
from pipeline_lib.datasets.annotation_files import all_sources, raise_bad_rows, read_listing
from pipeline_lib.datasets.class_map import ClassMap
from pipeline_lib.datasets.label_tables import LabelTable, refuse_project_file
from pipeline_lib.datasets.matching import FileIndex, apply_filter, files_below, split_suffix, video_id
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import TEST, LabelNotes, ListedVideo, Listing
from pipeline_lib.datasets.table_paths import TableIndex, file_index, table_folders
from pipeline_lib.manifest import steps
from pipeline_lib.utils.errors import TooFewLabels, UserError, first_few
from pipeline_lib.utils.storage import as_path, is_remote

DATASET_NAME = "videos"
"""The name of a run's dataset in the manifest and in messages."""
# The duration that a point event counts as when the window is chosen.
_POINT_SECONDS = 1.0


@dataclass(frozen=True)
class Labels:
    """The labels of a fit.

    Attributes:
        dataset: Where the labels and videos are, and the settings of the data checks.
        listing: What the folder or the table says, with notes on how it was read.
        index: The files in the folders of videos.
        videos: The clips or recordings, sorted by id. Each has its file, and the one subset that the user gave it.
        recordings: The recordings with their events. Empty for clips.
        window: The seconds of a recording that the model sees at once, or None for clips.
    """

    dataset: DatasetConfig
    listing: Listing
    index: FileIndex
    videos: list[ListedVideo]
    recordings: Sequence[Recording] = ()
    window: float | None = None

    @property
    def classes(self) -> list[str]:
        """The sorted class names. For recordings, they include ``BACKGROUND``."""
        return sorted({label for video in self.videos for label in video.labels})

    @property
    def has_held_out_set(self) -> bool:
        """Whether the user has given a validation or a test set."""
        return any(video.subsets[0] in ("validation", TEST) for video in self.videos)


def _dataset(options: FitOptions, **source: Any) -> DatasetConfig:
    """Describe a source of labels as a dataset of the workflow."""
    # `fit` assigns its own folds later, so every validation video comes from the user's split.
    values = {"validation_fraction": 0.0, "min_frames": 2, "num_shards": 1} | source | options.dataset
    dataset = parsed(DatasetConfig, values, "config.yaml: dataset")
    if dataset.filter.prefer_usable:
        raise UserError("config.yaml: dataset.filter.prefer_usable does not apply to `fit`. Remove the key.")
    return dataset


def _video_folders(table: Path, paths: Sequence[str]) -> list[str]:
    """Return the folders to search for the videos of a table: its own, and any others that its paths lead to."""
    folders = sorted({as_path(os.path.normpath(table.parent / path)).parent for path in paths})
    outside = [folder for folder in folders if not folder.is_relative_to(table.parent) and folder.is_dir()]
    needs_own_folder = len(outside) < len(folders) or not outside or not all(map(os.path.isabs, paths))

    if len({folder.drive for folder in outside}) == 1:
        common = as_path(os.path.commonpath(outside))
        # Searching a whole disk would take too long.
        if len(common.parts) > 2:
            outside = [common]
    return list(map(str, [table.parent, *outside] if needs_own_folder else outside))


def _matched_videos(listing: Listing, index: FileIndex, dataset: DatasetConfig) -> list[ListedVideo]:
    """Filter and sort the listed videos, and find their files. Raise ``UserError`` if any is missing."""
    videos = steps.clean_listing(DATASET_NAME, listing, num_splits=1)
    videos = sorted(apply_filter(videos, dataset.filter), key=lambda video: video.id)
    videos = steps.match_files(videos, index, dataset)

    source = first_few(listing.sources.values())
    missing = [video.names[0] for video in videos if not video.path and not video.reason]
    raise_bad_rows([f"{source}: {missing_video(path, index)}" for path in missing])
    return videos


def _read_clips(dataset: DatasetConfig, index: FileIndex) -> Labels:
    """Read clips with the importers of the workflow, so that they have the same labels as in ``distill``."""
    listing = read_listing(dataset)
    return Labels(dataset, listing, index, _matched_videos(listing, index, dataset))


def _default_window(recordings: Sequence[Recording]) -> float:
    """Choose a window of 0.5, 1 or 2 s, whichever suits the median duration of the events."""
    durations = [event.end - event.start for recording in recordings for event in recording.events]
    typical = statistics.median(seconds or _POINT_SECONDS for seconds in durations)
    return next((seconds for seconds in (0.5, 1.0) if typical < 1.5 * seconds), 2.0)


def _read_recordings(
    dataset: DatasetConfig, index: TableIndex, table: LabelTable, notes: LabelNotes, window: float | None
) -> Labels:
    """Read a table of events, and list each recording as one video with the classes of its events."""
    if dataset.max_seconds is not None:
        raise UserError("config.yaml: dataset.max_seconds could cut off the events of a recording. Remove the key.")
    raise_bad_rows([f"{table.path}: {missing_video(name, index)}" for name in index.strays(table.paths())])
    recordings = read_recordings(table, ClassMap(dataset.classes), index, notes)
    if not any(recording.events for recording in recordings):
        raise TooFewLabels(f"{table.path} has no events in its annotated time. Label a few events of each class.")

    listed = []
    for recording in recordings:
        labels = tuple(sorted({BACKGROUND, *(event.label for event in recording.events)}))
        id = video_id(recording.name)
        listed.append(ListedVideo(id, labels, (recording.subset,), (recording.file,), group=recording.group))
    listing = Listing(listed, all_sources(dataset), notes=notes)
    videos = _matched_videos(listing, index, dataset)
    return Labels(dataset, listing, index, videos, recordings, window or _default_window(recordings))


def _read_table(path: Path, options: FitOptions) -> Labels:
    notes = LabelNotes("events")
    table = LabelTable(path, options.columns, notes, classes=ClassMap(options.classes))
    if "path" not in table.columns:
        raise table.missing("path")
    if options.videos and not as_path(options.videos).is_dir():
        raise UserError(f"{options.videos} is not a folder. Name the videos with --videos, or pass --reset videos.")

    folders = [options.videos] if options.videos else _video_folders(path, table.paths())
    source = {"format": "table", "annotations": {"train": str(path)}, "videos": folders}
    source |= {"columns": options.columns, "classes": options.classes}
    dataset = _dataset(options, **source)

    index = TableIndex(dataset.videos, bases=table_folders(dataset))

    # A list of whole clips may have columns for times, and leave them empty.
    has_times = any(table.parse(lambda row: row.get("start") or row.get("end")))
    if options.kind == "clips" or (options.kind is None and not has_times):
        return _read_clips(dataset, index)
    # Corrupt frames are found while the features are extracted, which saves decoding every recording twice.
    return _read_recordings(_dataset(options, **source, probe="headers"), index, table, notes, options.window)


def _read_folder(folder: Path, options: FitOptions) -> Labels:
    stored = None if is_remote(folder) else read_options(Path(folder))
    # A run may have been written into its own folder of classes.
    if stored and as_path(stored.labels).resolve() != folder.resolve():
        raise UserError(
            f"{folder} is a run, not a folder of classes. To keep its model and fit another one, copy the run and "
            f"refit the copy, or pass its labels: {stored.labels}"
        )

    table_options = {"videos": options.videos, "columns": options.columns, "classes": options.classes}
    table_options["kind"] = options.kind if options.kind == "recordings" else None
    for name, value in table_options.items():
        if value:
            raise UserError(
                f"--{name} applies only to a table, but {folder} is a folder. Pass a table of labels instead, or leave "
                f"the option out. If the run has stored it, pass --reset {name}."
            )

    files = files_below(str(folder))
    # A run inside the folder has tables of its own.
    runs = tuple(file.removesuffix("config.yaml") for file in files if file.endswith("/config.yaml"))
    files = [file for file in files if not file.startswith(runs)]
    for file in files:
        refuse_project_file(file)

    dataset = _dataset(options, format="folder", videos=[str(folder)])
    labels = _read_clips(dataset, file_index(dataset))
    for file in files:
        if split_suffix(file)[1] in (".csv", ".tsv", ".json"):
            message = "Only the names of the folders are labels. To use a table such as {}, pass it instead."
            labels.listing.notes.warn(message, file)
    return labels


def read_labels(options: FitOptions) -> Labels:
    """Read the labels of a fit. A table describes recordings if it has times, unless ``options.kind`` says otherwise.

    Raises:
        UserError: If the labels are malformed or have too few classes, or if a video that they name is missing.
    """
    path = as_path(options.labels)
    if not path.exists():
        raise UserError(f"{path} does not exist. Name your labels with `flowdistill fit LABELS -o RUN`.")
    labels = _read_folder(path, options) if path.is_dir() else _read_table(path, options)

    if options.window and not labels.recordings:
        raise UserError("--window applies to recordings, but these videos are clips. Leave it out or --reset it.")
    if len(labels.classes) < 2:
        found = f"only one class ({labels.classes[0]})" if labels.classes else "no labels"
        advice = "Put the videos into one folder per class, or label at least two classes in a table (docs/labels.md)."
        raise TooFewLabels(" ".join([f"The videos in {path} have {found}.", advice, *labels.listing.notes.messages()]))
    return labels
