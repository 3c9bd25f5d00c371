"""Read a folder of classes or a table as clips, and match them with their files (docs/labels.md)."""

from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from flowdistill.encoders.store import clip_footage
from flowdistill.runs.options import FitOptions, read_options
from flowdistill.runs.spec import EncoderOptions, FitSpec, Footage
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.errors import parsed
from pipeline_lib.datasets.annotation_files import as_annotations, read_listing
from pipeline_lib.datasets.class_map import ClassMap
from pipeline_lib.datasets.label_tables import LabelTable
from pipeline_lib.datasets.matching import FileIndex, apply_filter
from pipeline_lib.datasets.schema import TEST, UNLABELED, LabelNotes, ListedVideo, Listing
from pipeline_lib.datasets.table_paths import file_index, refuse_missing, video_folders
from pipeline_lib.manifest import steps
from pipeline_lib.utils.errors import TooFewLabels, UserError
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.content import read_shard_list

DATASET_NAME = "videos"
"""The name of a run's dataset in the manifest and in messages."""


@dataclass(frozen=True)
class Labels:
    """The labeled clips of a fit. A subclass can describe and check labels of another kind.

    Attributes:
        dataset: Where the labels and videos are, and the settings of the data checks.
        listing: What the folder or the table says, with notes on how it was read.
        index: The files in the folders of videos.
        videos: The videos, sorted by id. Each has its file, and the one subset that the user gave it.
    """

    noun: ClassVar[str] = "clip"
    """What messages call one of the videos."""
    short_side: ClassVar[int] = 360
    """The default size to which frames are scaled down, in pixels."""
    single_group_doubt: ClassVar[str] = ""
    """Replaces the warning about the split if all training videos form one group."""

    dataset: DatasetConfig
    listing: Listing
    index: FileIndex
    videos: list[ListedVideo]

    @property
    def classes(self) -> list[str]:
        """The sorted class names."""
        return sorted({label for video in self.videos for label in video.labels})

    @property
    def encoder_options(self) -> EncoderOptions:
        """The default settings of the encoders."""
        return EncoderOptions(backbone="xclip")

    @property
    def has_held_out_set(self) -> bool:
        """Whether the user has given a validation or a test set."""
        return any(video.subsets[0] in ("validation", TEST) for video in self.videos)

    def footage(self, spec: FitSpec) -> dict[str, Footage]:
        """Identify each usable video in the manifest of ``spec`` by its content."""
        return {entry["id"]: clip_footage(entry) for entry in read_shard_list(spec.video_list)}

    def class_sizes(self) -> list[str]:
        """Describe how much data each class has."""
        counts = Counter(label for video in self.videos for label in video.labels)
        return [f"{label} ({counts[label]})" for label in self.classes]

    def details(self) -> dict[str, str]:
        """Return further lines for the summary of the labels, by their title."""
        for video in self.videos:
            if len(video.labels) != 1 and UNLABELED not in video.subsets:
                classes = " and ".join(video.labels) or "none of the classes"
                return {"Multi-label": f"because {video.names[0]} has {classes}"}
        return {}


def _dataset(options: FitOptions, **source: Any) -> DatasetConfig:
    """Describe a source of labels as a dataset of the workflow."""
    # `fit` assigns its own folds later, so every validation video comes from the user's split.
    values = {"validation_fraction": 0.0, "min_frames": 2, "num_shards": 1} | source | options.dataset
    dataset = parsed(DatasetConfig, values, "config.yaml: dataset")
    if dataset.filter.prefer_usable:
        raise UserError("config.yaml: dataset.filter.prefer_usable does not apply to `fit`. Remove the key.")
    return dataset


def matched_videos(listing: Listing, index: FileIndex, dataset: DatasetConfig) -> list[ListedVideo]:
    """Filter and sort the listed videos, and find their files. Raise ``UserError`` if any is missing."""
    videos = steps.clean_listing(DATASET_NAME, listing, dataset)
    videos = sorted(apply_filter(videos, dataset.filter), key=lambda video: video.id)
    videos = steps.match_files(videos, index, dataset)
    refuse_missing(videos, index, listing)
    return videos


def open_table(options: FitOptions, notes: LabelNotes) -> LabelTable:
    """Open the first table of a fit, and find its columns."""
    return LabelTable(as_path(options.labels), options.columns, notes, classes=ClassMap(options.classes))


def table_dataset(options: FitOptions, **defaults: Any) -> DatasetConfig:
    """Describe the tables of a fit as a dataset with further ``defaults``."""
    if options.videos and not as_path(options.videos).is_dir():
        raise UserError(f"{options.videos} is not a folder. Name the videos with --videos, or pass --reset videos.")

    tables = list(map(as_path, options.all_labels))
    source: dict[str, Any] = {"format": "table", "annotations": as_annotations(tables)}
    source["videos"] = [options.videos] if options.videos else video_folders(tables, options.columns)
    return _dataset(options, columns=options.columns, classes=options.classes, **source, **defaults)


def _folder_dataset(folder: Path, options: FitOptions) -> DatasetConfig:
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
    return _dataset(options, format="folder", videos=[str(folder)])


def lists_events(options: FitOptions) -> bool:
    """Return whether the labels are a table of events. Unless ``options.kind`` says, that is a table with times."""
    if options.kind == "clips" or not as_path(options.labels).exists() or as_path(options.labels).is_dir():
        return False
    if options.kind == "recordings":
        return True
    # A list of whole clips may have columns for times, and leave them empty.
    table = open_table(options, LabelNotes("table"))
    return any(table.parse(lambda row: row.get("start") or row.get("end")))


def read_labels(options: FitOptions, min_classes: int = 2) -> Labels:
    """Read the labels of a fit as clips.

    Raises:
        UserError: If the labels are malformed, have fewer than ``min_classes``, or name a missing video.
    """
    for path in map(as_path, options.all_labels):
        if not path.exists():
            raise UserError(f"{path} does not exist. Pass the path of your labels. To refit a run on them, add -o RUN.")
    path = as_path(options.labels)
    dataset = _folder_dataset(path, options) if path.is_dir() and not options.more_labels else table_dataset(options)

    # These are the importers of the workflow, so the clips have the same labels as in `distill`.
    listing = read_listing(dataset)
    index = file_index(dataset)
    labels = Labels(dataset, listing, index, matched_videos(listing, index, dataset))

    if options.window:
        raise UserError("--window applies to recordings, but these videos are clips. Leave it out or --reset it.")
    if len(labels.classes) < min_classes:
        found = f"only one class ({labels.classes[0]})" if labels.classes else "no labels"
        advice = "Put the videos into one folder per class, or label at least two classes in a table (docs/labels.md)."
        raise TooFewLabels(" ".join([f"The videos in {path} have {found}.", advice, *labels.listing.notes.messages()]))
    return labels
