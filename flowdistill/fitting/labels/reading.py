"""Detect the format of a user's folder or label file, and read it as a dataset (docs/labels.md)."""

import os
import re
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, NamedTuple

from flowdistill.frames.durations import probe_duration
from flowdistill.labels import boris
from flowdistill.labels.formats import TABLE_SUFFIXES, read_rows
from flowdistill.labels.listing import listed_video
from flowdistill.labels.paths import VideoIndex, is_below, label_folders
from flowdistill.labels.source import LABEL_FILES, LabelSource
from flowdistill.fitting.labels.event_table import EXPORT_COLUMN, video_beside
from flowdistill.runs.dataset import FitDataset, Whereabouts
from flowdistill.runs.layout import RunLayout
from flowdistill.temporal.events import Recording, is_multi_label, is_partly_scored, overlaps
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.annotation_files import (
    SUBSET_ALIASES,
    csv_rows,
    is_numbered_list,
    read_header,
    read_listing,
)
from pipeline_lib.datasets.class_map import ClassMap
from pipeline_lib.datasets.custom import class_videos, subfolders
from pipeline_lib.datasets.label_checks import refuse_joined_labels
from pipeline_lib.datasets.label_tables import TIME_ROLES, LabelTable
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES, FileIndex, is_hidden
from pipeline_lib.datasets.schema import TEST, UNLABELED, LabelNotes, ListedVideo
from pipeline_lib.datasets.times import time_role
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path, is_remote

Kind = Literal["clips", "recordings"]
"""Whether each video has one label, or events with times."""
MIN_RECORDING_SECONDS = 30.0
"""Unlabeled videos of at least this median duration are treated as recordings."""
# These columns identify a run's own exports, selections, edits and regions, which the search for labels must skip.
_OWN_TABLES = ({EXPORT_COLUMN}, {"suggestion", "reason"}, {"action", "content", "reason"}, {"region", "left", "top"})
_NUM_PROBED = 5
# The duration that a point event counts as when the window is chosen.
_POINT_SECONDS = 1.0
_LABEL_SUFFIXES = (".csv", ".tsv", ".eaf", ".boris", ".json", ".xlsx")


class _LabelFile(NamedTuple):
    """How a label file is read on its own: as events or as clips, and with the videos of which folders."""

    path: Path
    has_events: bool
    roots: list[str]


@dataclass(frozen=True)
class _Options:
    """The arguments of ``scan_dataset``."""

    kind: Kind | None
    columns: Mapping[str, str]
    classes: Sequence[str]
    regions: Path | None
    sheet: Path | None
    videos: str | None
    codings: Path | None
    source: LabelSource
    more_labels: Sequence[Path]
    whereabouts: Whereabouts

    def open_table(self, path: Path, notes: LabelNotes | None = None) -> LabelTable:
        """Open a table with the user's columns and classes."""
        return LabelTable(path, self.columns, notes or LabelNotes(), classes=ClassMap(self.classes))


@dataclass(frozen=True)
class DatasetScan:
    """The result of detecting and reading a user's dataset.

    Attributes:
        videos: The clips or recordings, with the subsets that the user gave them.
        recordings: The recordings with their events. Empty for clips.
    """

    dataset: FitDataset
    videos: Sequence[ListedVideo]
    notes: LabelNotes
    recordings: Sequence[Recording] = ()

    @property
    def classes(self) -> list[str]:
        """The sorted class names."""
        return sorted({label for video in self.videos for label in video.labels})

    @property
    def multi_label_reason(self) -> str:
        """A phrase that explains why the dataset is multi-label, or an empty string if it is not."""
        trained = [recording for recording in self.recordings if recording.subset != TEST]
        if is_partly_scored(trained):
            return "because some classes were not scored everywhere"
        if is_multi_label(trained):
            for recording in trained:
                for first, second in overlaps(recording.events):
                    place = f"{second.start:g} s in {recording.title}"
                    return f"because {first.label} and {second.label} overlap at {place}"
        for video in self.videos:
            if not self.recordings and len(video.labels) != 1 and UNLABELED not in video.subsets:
                return f"because {video.names[0]} has {' and '.join(video.labels) or 'none of the classes'}"
        return ""


def _warn_of_unmoved_videos(scan: DatasetScan) -> None:
    """Say which videos are not taken from the folder of ``--videos``, because their paths exist as written."""
    index = VideoIndex([], is_relocated=True, bases=label_folders(scan.dataset))
    files = [recording.file for recording in scan.recordings]
    if not files:
        files = list(filter(None, (video.path or index.as_written(video.names[0]) for video in scan.videos)))
    for file in files:
        if not as_path(file).is_relative_to(scan.dataset.videos[0]):
            scan.notes.warn(
                "Some videos are not taken from the folder of --videos, because their paths exist: {}. To use copies "
                "of them instead, move the originals away.",
                file,
            )


def read_dataset(dataset: FitDataset, source: LabelSource = LABEL_FILES) -> DatasetScan:
    """Read the labels of a configured dataset, without splitting it."""
    # With the fraction set to 0, every validation video comes from the user's own split.
    unsplit = dataset.model_copy(update={"num_splits": 1, "validation_fraction": 0.0})
    if dataset.format == "events":
        notes = LabelNotes()
        recordings = source.recordings(dataset, notes).recordings
        videos = [listed_video(recording, unsplit) for recording in recordings]
        videos = [video._replace(subsets=video.subsets or ("train",)) for video in videos]
        scan = DatasetScan(dataset, videos, notes, recordings)
        if "label" in notes.columns.values():
            refuse_joined_labels(scan.classes)
    else:
        listing = read_listing(unsplit)
        scan = DatasetScan(dataset, listing.videos, listing.notes)
    if dataset.is_relocated:
        _warn_of_unmoved_videos(scan)
    return scan


def with_edits(scan: DatasetScan, manifest_folder: Path) -> DatasetScan:
    """Replace the clips' labels and subsets with the manifest's values, which include the edits from ``review``."""
    # The user's own split is stored after the cross-validation folds.
    subset = f"subset_{(scan.dataset.cross_validation or 0) + 1}"
    rows = {row["id"]: row for row in read_table(manifest_folder / MANIFEST, ["id", "labels", subset]).to_pylist()}
    videos = []
    for video in scan.videos:
        row = rows.get(video.id)
        videos.append(video._replace(labels=tuple(row["labels"]), subsets=(row[subset],)) if row else video)
    return replace(scan, videos=videos)


def _is_run(folder: Path) -> bool:
    # During its first fit, a run has a status but no config yet.
    return RunLayout(folder).config().exists() or RunLayout(folder).status().exists()


def label_files(folder: Path) -> Iterator[Path]:
    """Yield the files below ``folder`` that may hold labels. Output folders and linked folders are skipped."""
    for child in sorted(folder.iterdir()):
        suffix = child.suffix.lower()
        if is_hidden(child.name) or suffix in VIDEO_SUFFIXES:
            continue
        if suffix in _LABEL_SUFFIXES:
            yield child
        elif child.is_dir() and not os.path.islink(child) and not _is_run(child):  # noqa: PTH114
            yield from label_files(child)


def _open_if_labels(path: Path, options: _Options) -> LabelTable | None:
    """Open a table that was found by searching. Return None if it seems to contain something other than labels."""
    if path in options.more_labels or (options.sheet and path.absolute() == options.sheet.absolute()):
        return None
    notes = LabelNotes()
    try:
        table = options.open_table(path, notes)
    except UserError:
        return None
    if any(columns <= notes.columns.keys() for columns in _OWN_TABLES):
        return None

    ignored = {column for column, role in notes.columns.items() if column and not role} - table.empty_columns
    if "path" not in table.columns:
        ignored = {column for column in ignored if not time_role(column)}
    elif "duration" in table.columns and "start" not in table.columns:
        ignored.add(table.columns["duration"])
    is_chosen = any(name in ClassMap(options.classes) for name in table.class_columns)
    foreign = (
        ignored if table.class_columns and not is_chosen else ignored & {"probability", "prediction", "unfamiliar"}
    )
    return None if foreign else table


def _lists_videos(path: Path, folder: Path, index: FileIndex, options: _Options) -> bool:
    """Return whether a CSV annotates the videos in ``folder``, based on its first rows.

    A CSV inside the folder or named after it needs one matching path, and raises ``UserError`` if it is unusable.
    Any other CSV needs a majority.
    """
    table = _open_if_labels(path, options)
    if table is None or "path" not in table.columns:
        return False
    belongs = path.parent == folder or path.stem == folder.name
    try:
        names = table.paths()[:20]
    except UserError:
        # Otherwise the names of the folders would silently become the labels.
        if belongs:
            raise
        return False
    num_found = sum(bool(index.find(name)) for name in names)
    if belongs and names and not num_found:
        raise UserError(
            f"{path} lists videos that are not in {folder}, such as {names[0]}. Correct its paths, which are "
            "relative to this folder, or move the file elsewhere to use one folder per class."
        )
    return num_found > (0 if belongs else len(names) / 2)


def _subset_in_name(path: Path) -> str:
    """Return the subset that a list is named after, as in ``val.csv`` or ``kinetics400_val_list.txt``, or ""."""
    words = re.split(r"[\W_]+", path.stem.lower()) if is_numbered_list(path) else [path.stem.lower()]
    subsets = {SUBSET_ALIASES.get(word, "") for word in words} - {""}
    return subsets.pop() if len(subsets) == 1 else ""


def _find_lists(folder: Path, index: FileIndex, options: _Options) -> dict[str, Path]:
    """Find the CSVs in or next to ``folder`` that list its videos, keyed by subset.

    If ``folder`` has class folders, a CSV in the parent folder is used only if it is named after ``folder``. Other CSVs
    there may describe different folders that contain the same file names.
    """
    # The credentials for a prefix in object storage often do not cover its parent.
    for parent in [folder] if is_remote(folder) else [folder, folder.parent]:
        try:
            tables = sorted(path for path in parent.iterdir() if re.fullmatch(r"[^.].*\.[ct]sv", path.name))
            tables += filter(is_numbered_list, sorted(parent.glob("[!.]*.txt")))
        except OSError:
            continue
        if parent != folder and any(class_videos(folder)):
            tables = [table for table in tables if table.stem == folder.name]
        matches = [table for table in tables[:20] if _lists_videos(table, folder, index, options)]
        if len(matches) == 1:
            return {"train": matches[0]}
        if matches:
            by_subset = {_subset_in_name(table): table for table in matches}
            if "" in by_subset or len(by_subset) < len(matches):
                raise UserError(
                    f"{folder}: several CSVs list its videos ({', '.join(map(str, matches))}). Name them train.csv and "
                    "validation.csv, or pass the ones that you want instead of the folder."
                )
            return by_subset
    return {}


def _annotates_one_video(path: Path, index: FileIndex, options: _Options) -> bool:
    """Return whether a file is an ELAN file, a BORIS export, or a label table that is named after a video."""
    if path.suffix.lower() not in TABLE_SUFFIXES:
        return path.suffix.lower() == ".eaf"
    try:
        return boris.is_export(path) or bool(
            index.find(Path(video_beside(path)).name) and _open_if_labels(path, options)
        )
    except UserError:
        return False


def _roots(labels: Path, names: Sequence[str]) -> list[str]:
    """Return the folders to search for the videos of a label file, whose paths are relative to that file."""
    base = labels.parent
    roots = [] if names and all(map(os.path.isabs, names)) else [base]
    if names and not (base / names[0]).exists():
        # `predict` writes paths as they were given on the command line, and a refit may start in another folder.
        starts = [] if is_remote(base) else [*list(base.parents)[:2], Path.cwd()]
        base = next((start for start in starts if (start / names[0]).exists()), base)
    outside = []
    for folder in sorted({as_path(os.path.normpath(base / name)).parent for name in set(names)}):
        if folder.is_relative_to(labels.parent) or not folder.is_dir():
            roots = [labels.parent]
        else:
            outside.append(folder)
    is_on_one_drive = len({folder.drive for folder in outside}) == 1
    common = as_path(os.path.commonpath(outside)) if is_on_one_drive else Path()
    # Searching a whole disk would take too long.
    roots += [common] if len(common.parts) > 2 else outside
    return list(map(str, roots))


def _with_folders_of(recordings: Sequence[Recording], roots: Sequence[str]) -> list[str]:
    """Add the folders of recordings that are outside of ``roots``. A sheet can list videos that no label names."""
    roots = list(roots)
    for folder in sorted({as_path(recording.file).parent for recording in recordings}):
        if not any(folder.is_relative_to(root) for root in roots) and folder.is_dir():
            roots.append(folder.as_posix())
    return roots


def _with_files(dataset: FitDataset, further: Sequence[_LabelFile]) -> FitDataset:
    """Add further label files to a dataset. Each of them keeps its own folders of videos."""
    roots = {file.path.as_posix(): file.roots for file in further}
    if not roots:
        return dataset
    return dataset.model_copy(update={"more_labels": list(roots), "label_roots": {"": dataset.videos} | roots})


def _scan_files(
    files: Mapping[str, Path], roots: list[str], further: Sequence[_LabelFile], options: _Options, events: bool
) -> DatasetScan:
    """Read label files as clips or, if ``events`` is set, as recordings. For recordings, also choose the window."""
    annotations: dict[str, str | None] = {key: str(path) for key, path in files.items()}
    first = next(iter(annotations.values()), roots[0])
    dataset = FitDataset(
        format="events" if events else "table",
        annotations=annotations,
        whereabouts=options.whereabouts,
        videos=roots,
        is_relocated=options.videos is not None,
        columns=dict(options.columns),
        classes=list(options.classes),
        regions=str(options.regions) if events and options.regions else None,
        sheet=str(options.sheet) if events and options.sheet else None,
        codings=str(options.codings) if events and options.codings else None,
        window=1 if events else None,
    )
    dataset = _with_files(dataset, [file for file in further if file.path not in files.values()])
    scan = read_dataset(dataset, options.source)
    if not scan.videos:
        raise UserError(" ".join([f"{first} contains neither clips nor events.", *scan.notes.messages()]))
    if events:
        durations = [event.end - event.start for recording in scan.recordings for event in recording.events]
        typical = statistics.median([seconds or _POINT_SECONDS for seconds in durations] or [2])
        window = next((seconds for seconds in (0.5, 1.0) if typical < 1.5 * seconds), 2.0)
        roots = _with_folders_of(scan.recordings, dataset.videos)
        return replace(scan, dataset=dataset.model_copy(update={"window": window, "videos": roots}))
    return scan


def _has_events(path: Path, options: _Options) -> bool:
    """Return whether a file holds time-stamped labels, rather than a list of clips."""
    if path.suffix.lower() not in TABLE_SUFFIXES or boris.is_export(path):
        return True
    table = options.open_table(path)
    if "path" not in table.columns:
        return True
    # A list of clips may also give a `start_time` in their source videos, but it names each clip only once.
    roles = set(map(time_role, read_header(path))) - options.columns.keys()
    if options.kind != "clips" and not table.columns.keys() & set(TIME_ROLES) and roles & {"start", "time"}:
        timed = [name for name in map(str.lower, read_header(path)) if time_role(name) in ("start", "time")]
        moments = {(row[table.columns["path"]], row[timed[0]]) for row in csv_rows(path)}
        is_repeated = len(moments) > len(set(table.paths()))
        if options.kind == "recordings" or is_repeated:
            return True
    # A list of whole clips may have columns for times, and leave them empty.
    return options.kind != "clips" and any(table.parse(lambda row: any(map(row.get, TIME_ROLES))))


def _inspect(path: Path, options: _Options) -> _LabelFile:
    """Determine how a label file is read on its own."""
    has_events = _has_events(path, options)
    if has_events:
        rows = read_rows(path, options.columns, LabelNotes(), ClassMap(options.classes))
        # An export that joins a study identifies its videos by checksum. Its paths may lead into the sender's copy.
        is_added = path in options.more_labels
        names = [row.path for row in rows if not (is_added and row.export and row.export.checksum)]
        if any(row.is_event and not row.span for row in rows):
            # Label Studio can label whole videos too.
            has_events = options.kind != "clips" and any(row.span for row in rows)
    else:
        names = options.open_table(path).paths()
    return _LabelFile(path, has_events, [options.videos] if options.videos else _roots(path, names))


def _inspect_with_folder(path: Path, folder: Path, index: VideoIndex, options: _Options) -> _LabelFile:
    """Inspect a file that is read together with a folder. In a subfolder without videos, it describes that folder."""
    file = _inspect(path, options)
    is_inside = all(is_below(root, [str(folder)]) for root in file.roots)
    if is_inside and not any(is_below(video, file.roots) for video in [*index.files(), *index.relocation.moved]):
        return file._replace(roots=index.roots)
    return file


def _any_events(files: Sequence[_LabelFile], options: _Options) -> bool:
    """Return whether label files describe recordings, and raise ``UserError`` if others among them label clips."""
    timed = [file.path for file in files if file.has_events]
    for path in [file.path for file in files if timed and not file.has_events]:
        if path.suffix.lower() not in TABLE_SUFFIXES or any(
            options.open_table(path).parse(lambda row: row.get("label"))
        ):
            raise UserError(
                f"{timed[0]} holds events with times, but {path} labels whole clips. Fit them in separate runs, or "
                "pass `--kind clips` if both are tables of clips."
            )
    return bool(timed)


def _scan_file(path: Path, options: _Options) -> DatasetScan:
    files = [_inspect(file, options) for file in [path, *options.more_labels]]
    return _scan_files({"train": path}, files[0].roots, files[1:], options, _any_events(files, options))


def typical_seconds(files: Sequence[str]) -> float:
    """Return the median duration of a few evenly spaced videos, or 0 if none of them can be read."""
    durations = [probe_duration(file).seconds for file in files[:: max(1, len(files) // _NUM_PROBED)]]
    return statistics.median(list(filter(None, durations)) or [0.0])


def _scan_folder(folder: Path, options: _Options) -> DatasetScan:
    roots = [options.videos or str(folder)]
    index = VideoIndex(roots, is_relocated=options.videos is not None, moved=options.whereabouts.paths)
    if not index.num_files:
        raise UserError(f"{roots[0]} contains no videos. Supported suffixes: {' '.join(sorted(VIDEO_SUFFIXES))}.")
    further = [_inspect_with_folder(path, folder, index, options) for path in options.more_labels]
    tables = _find_lists(folder, index, options)
    if tables:
        has_events = any(_has_events(table, options) for table in tables.values())
        lists = [_LabelFile(table, has_events, roots) for table in tables.values()]
        return _scan_files(tables, roots, further, options, _any_events([*lists, *further], options))

    others = [path for path in label_files(folder) if path not in options.more_labels]
    if options.kind != "clips":
        projects = filter(boris.is_hand_coded_project, others)
        further = [*(_inspect_with_folder(path, folder, index, options) for path in projects), *further]
    files = {path.relative_to(folder).as_posix(): path for path in others if _annotates_one_video(path, index, options)}
    if _any_events([*(_LabelFile(path, True, roots) for path in files.values()), *further], options):
        return _scan_files(files, roots, further, options, events=True)
    if options.columns or options.classes:
        raise UserError(
            f"{'--columns' if options.columns else '--classes'}: no table in {folder} has these columns. Pass the "
            "label file instead of the folder."
        )

    folder = as_path(roots[0])
    # Archives often unpack into an extra folder, next to a README.
    children = subfolders(folder)
    if len(children) == 1 and not any(class_videos(folder)) and any(class_videos(children[0])):
        roots = [str(children[0])]
    dataset = FitDataset(format="folder", videos=roots, whereabouts=options.whereabouts)
    if further and options.kind != "recordings":
        dataset = _with_files(dataset, further).model_copy(update={"is_relocated": options.videos is not None})
    scan = read_dataset(dataset)

    are_recordings = options.kind == "recordings"
    # A single subfolder, such as videos/, is not a class.
    if options.kind is None and len(scan.classes) < 2:
        are_recordings = bool(options.regions) or typical_seconds(index.files()) >= MIN_RECORDING_SECONDS
    return _scan_files({}, roots, further, options, events=True) if are_recordings else scan


def scan_dataset(
    path: Path,
    kind: Kind | None = None,
    columns: Mapping[str, str] | None = None,
    classes: Sequence[str] = (),
    regions: Path | None = None,
    sheet: Path | None = None,
    videos: str | None = None,
    codings: Path | None = None,
    source: LabelSource = LABEL_FILES,
    more_labels: Sequence[Path] = (),
    whereabouts: Whereabouts | None = None,
) -> DatasetScan:
    """Infer the configuration of a dataset, and read its labels. Videos without labels are in the subset ``unlabeled``.

    Args:
        path: A label file, or a folder of videos. The folder may contain class folders, label files, or neither.
        kind: Whether to treat the videos as clips or recordings. By default, they are recordings if their labels have
            times, or if they have no labels and typically last at least ``MIN_RECORDING_SECONDS``.
        columns: The user's column names by role, such as ``{"start": "tmin"}``.
        classes: The labels, columns or tiers that are classes, as for ``ClassMap``.
        regions: A CSV of regions.
        sheet: The study sheet (docs/sheet.md), which need not exist yet.
        videos: The folder that the paths in a label file are relative to. Defaults to the folder of that file.
        codings: The folder with the labels from ``review``. Those of recordings count like those in a label file.
        source: Reads recordings. The default can only read clips.
        more_labels: The absolute paths of further label files, such as those of other coders.
        whereabouts: The videos that are no longer where the labels say.

    Raises:
        UserError: If the labels cannot be read, or could be read in more than one way.
    """
    # Links are not resolved, because the paths in a CSV may go through them.
    path = as_path(os.path.normpath(as_path(path).absolute()))
    for file in [path, *more_labels]:
        if not file.exists():
            raise UserError(f"{file}: there is no such folder or file.")
    for file in more_labels:
        if not file.is_file():
            raise UserError(f"{file} is not a label file. Only the first argument can be a folder.")
    for file in [path, *more_labels] if more_labels else ():
        if file.is_file() and _subset_in_name(file) in ("validation", TEST):
            raise UserError(
                f"{file} is named after a subset, but label files that are passed together are pooled. To keep your "
                "split, pass their folder instead, or rename the file and give it a column `subset`."
            )

    has_sheet = sheet is not None and sheet.is_file()
    if has_sheet and kind == "clips":
        raise UserError(f"The sheet {sheet} describes recordings, so it cannot be combined with --kind clips.")

    options = _Options(
        "recordings" if has_sheet else kind,
        columns or {},
        classes,
        regions,
        sheet,
        videos,
        codings,
        source,
        more_labels,
        whereabouts or Whereabouts(),
    )
    if path.is_dir():
        scan = _scan_folder(path, options)
    elif path.suffix.lower() in VIDEO_SUFFIXES:
        raise UserError(f"{path} is a single video. Pass a folder of videos or a label file (docs/labels.md).")
    else:
        scan = _scan_file(path, options)

    if kind == "clips" and scan.recordings:
        raise UserError(f"--kind clips: {path} holds events. Clips need a CSV with path,label,start,end.")
    if (options.kind == "recordings" or regions) and not scan.recordings:
        option = "--region" if regions else "--sheet" if has_sheet else "--kind recordings"
        raise UserError(f"{option}: {path} is read as clips. Give labels with times, or a folder without labels.")
    return scan
