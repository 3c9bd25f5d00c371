"""Importers for your own data: class folders, CSV tables, folders of frames and plug-in formats."""

import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.registry import PLUGINS
from pipeline_lib.datasets.annotation_files import (
    CLASS_LIST,
    DOCUMENT,
    SUBSET_ALIASES,
    WHOLE_NUMBER,
    CsvRow,
    all_sources,
    annotation_paths,
    is_numbered_list,
    match_lines,
    subsets_in_name,
)
from pipeline_lib.datasets.class_map import ClassMap
from pipeline_lib.datasets.label_checks import refuse_ignored_times
from pipeline_lib.datasets.label_maps import class_list, name_by_folders, name_classes
from pipeline_lib.datasets.label_tables import (
    NO_CLASS,
    ROLES,
    LabelTable,
    parse_span,
    parse_subset,
    split_labels,
)
from pipeline_lib.datasets.matching import (
    KNOWN_SUFFIXES,
    UNKNOWN_FILES,
    VIDEO_SUFFIXES,
    FileIndex,
    is_hidden,
    split_suffix,
    user_files,
    video_id,
)
from pipeline_lib.datasets.reserved_labels import ANNOTATED, UNSCORED
from pipeline_lib.datasets.schema import TEST, UNLABELED, LabelNotes, ListedVideo, Listing, subset_columns
from pipeline_lib.datasets.split import group_of
from pipeline_lib.datasets.times import Unit
from pipeline_lib.utils.errors import UserError, nearest
from pipeline_lib.utils.platforms import forward_slashes
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.content import printable

# Charades lists a video's actions as `c092 11.90 21.20;c147 0.00 12.60`. Its classification task ignores the times.
_CHARADES_TIMES = re.compile(r"(?<=^c\d{3})(?: +\d+(?:\.\d+)?){2}$")
UNUSED_LISTS = (
    "These lists are not used, so the split may differ from theirs: {}. To use them, pass one list per subset as the "
    "labels, as in `train.txt val.txt`."
)


def in_all_splits(subset: str, dataset: DatasetConfig) -> tuple[str, ...]:
    """Repeat ``subset`` for every split. An empty subset gives (), which means that the split is automatic."""
    return (subset,) * dataset.num_splits if subset else ()


def subset_for_key(key: str, keys: Collection[str]) -> str:
    """Return the subset for ``key``, one of the ``keys`` of ``annotations``, or "" to split its videos automatically.

    If any key names a subset, an unrecognized key is an error, because splitting its videos automatically could leak
    held-out videos into the training set.
    """
    if len(keys) == 1 and key == "train":
        return ""
    if key.lower() not in SUBSET_ALIASES and any(other.lower() in SUBSET_ALIASES for other in keys):
        names = [name for name in SUBSET_ALIASES if name]
        raise UserError(f"annotations.{key}: unknown subset. {nearest(key, names)}")
    return SUBSET_ALIASES.get(key.lower(), "")


def read_table(dataset: DatasetConfig) -> Listing:
    """Read CSVs with the columns ``path`` and ``label`` (docs/labels.md). A video without a label is unlabeled.

    Optional columns are ``subset`` (or ``split``) for a single split, ``subset_1``, … for several, ``group`` (the
    source), and ``start`` and ``end`` (seconds; each segment of a file is a separate video). Without a subset column,
    the subset is the CSV's key in ``annotations`` (``train``, ``validation``, ``test`` or ``unlabeled``). Without
    either, a fraction of each class is held out. Labels outside a class list in ``annotations.labels`` are unknown.
    """
    videos: list[ListedVideo] = []
    notes = LabelNotes("list of clips")
    paths = annotation_paths(dataset)
    roles = (*ROLES, *subset_columns(dataset.num_splits))
    spellings: dict[str, str] = {}
    classes = ClassMap(dataset.classes)
    for key, path in paths.items():
        table = LabelTable(path, dataset.columns, notes, roles, classes)
        # A single column of 0s and 1s is ambiguous: it could hold two classes, or not be a label at all.
        if len(table.class_columns) == 1 and not classes:
            raise table.missing("label")
        rows = table.parse(partial(_table_video, dataset, str(path.parent), key, spellings, units=table.units))
        if "start" not in dataset.columns and not any(video.trim for video in rows):
            refuse_ignored_times(path, notes, has_repeated_paths=len({video.id for video in rows}) < len(rows))
        rows = _join_rows(rows, notes)
        if len(paths) > 1:
            _check_subset_column(rows, key, notes)
        videos += rows

    are_numbers = any(map(is_numbered_list, paths.values()))
    videos, class_names = name_classes(videos, dataset, are_numbers)
    if are_numbers and class_names is None:
        videos = name_by_folders(videos)
    classes.check((label for video in videos for label in video.labels), notes)
    videos = [_with_classes(video, classes, dataset, notes) for video in videos]
    if class_names is not None:
        class_names = list(dict.fromkeys(filter(None, map(classes.rename, class_names))))

    if any(video.trim and ANNOTATED in video.labels for video in videos):
        raise UserError(
            f"The label `{ANNOTATED}` marks the labeled part of a recording, and cannot be a class of clips. Remove "
            f"those rows, or drop them with `--classes '{ANNOTATED}=,*'`."
        )
    _warn_of_other_lists(dataset, notes)
    # The user has made the split, so nothing more is held out.
    if any("validation" in video.subsets for video in videos):
        videos = [video._replace(subsets=video.subsets or in_all_splits("train", dataset)) for video in videos]
    return Listing(videos, all_sources(dataset), class_names, notes=notes, has_negatives=True)


def _warn_of_other_lists(dataset: DatasetConfig, notes: LabelNotes) -> None:
    """Name the lists of a split that lie beside a dataset's tables or videos, but are not among its annotations."""
    used = {path.resolve() for path in all_sources(dataset).values()}
    folders = {path.parent for path in used} | {as_path(root).resolve() for root in dataset.videos}
    for folder in sorted(filter(lambda folder: folder.is_dir(), folders), key=str):
        for file in sorted(file for file in folder.iterdir() if _is_split_list(file)):
            if file.resolve() not in used:
                notes.warn(UNUSED_LISTS, printable(str(file)))


def _is_split_list(file: Path) -> bool:
    # `flowdistill evaluate` writes its predictions under this name, beside its report.
    if file.name == "evaluation.csv" and file.with_suffix(".html").is_file():
        return False
    return file.suffix.lower() in (".csv", ".tsv", ".txt") and not is_hidden(file.name) and bool(subsets_in_name(file))


def _check_subset_column(videos: Sequence[ListedVideo], key: str, notes: LabelNotes) -> None:
    """Warn about the rows of ``annotations[key]`` whose subset column names a different subset than the key."""
    expected = SUBSET_ALIASES.get(key.lower())
    for video in videos:
        if expected and len(video.subsets) == 1 and video.subsets[0] not in (expected, UNLABELED):
            message = "Some rows name a different subset than the key of their file in `annotations`, and keep it: {}."
            notes.warn(message, f"{video.names[0]} ({video.subsets[0]}, under {key})")


def _with_classes(video: ListedVideo, classes: ClassMap, dataset: DatasetConfig, notes: LabelNotes) -> ListedVideo:
    """Rename a clip's labels. The clip becomes unlabeled if no label remains or if a class was not scored."""
    labels = tuple(dict.fromkeys(filter(None, map(classes.rename, video.labels))))
    if any(label.startswith(UNSCORED) for label in labels):
        notes.warn("Clips in which a class was not scored (-1) count as unlabeled: {}.", video.names[0])
        labels = ()
    if labels == video.labels:
        return video
    return video._replace(labels=labels, subsets=video.subsets if labels else in_all_splits(UNLABELED, dataset))


def _join_rows(videos: Sequence[ListedVideo], notes: LabelNotes) -> list[ListedVideo]:
    """Merge the rows of each clip. Rows that differ in group or subset are kept, and later rejected as duplicates."""
    joined: dict[tuple[object, ...], ListedVideo] = {}
    for video in videos:
        key = (video.names, video.start, video.end, video.group, video.subsets)
        earlier = joined.setdefault(key, video)
        if earlier is video:
            continue
        if set(video.labels) == set(earlier.labels):
            notes.warn("Repeated rows count once: {}.", video.names[0])
        else:
            message = "The labels of clips with several rows were merged: {}. If they disagree, keep one row each."
            notes.warn(message, video.names[0])
            joined[key] = earlier._replace(labels=tuple(dict.fromkeys(earlier.labels + video.labels)))
    return list(joined.values())


def _row_subsets(dataset: DatasetConfig, key: str, row: CsvRow) -> tuple[str, ...]:
    columns = subset_columns(dataset.num_splits)
    if dataset.num_splits == 1 and columns[0] not in row:
        columns = ["subset"]
    # Users often fill in the subset only for held-out videos, so an empty cell is treated as no subset.
    if columns == ["subset"] and not row.get("subset"):
        row.pop("subset", None)
    if all(column in row for column in columns):
        return tuple(parse_subset(row[column], f"{row.origin}: {column}") for column in columns)
    subset = subset_for_key(key, [name for name, file in dataset.annotations.items() if file and name != CLASS_LIST])
    present = [column for column in ("subset", *columns) if column in row]
    if present and not subset:
        raise UserError(
            f"{row.file}: the column {present[0]} does not define {dataset.num_splits} splits (num_splits). Add the "
            f"columns {columns[0]} … {columns[-1]}, set num_splits: 1, or remove the column to split the videos into "
            "folds automatically."
        )
    return in_all_splits(subset, dataset)


def _table_video(
    dataset: DatasetConfig,
    folder: str,
    key: str,
    spellings: dict[str, str],
    row: CsvRow,
    units: Mapping[str, Unit],
) -> ListedVideo:
    """Parse a row of the CSV in ``annotations[key]``. ``spellings`` collects the first path that names each file."""
    if not row["path"]:
        raise row.error("path is empty.")
    file = os.path.normpath(os.path.join(folder, row["path"]))  # noqa: PTH118 (faster)
    row["path"] = spellings.setdefault(file, row["path"])
    listed = (_CHARADES_TIMES.sub("", label) for label in split_labels(row["label"]))
    labels = tuple(label for label in dict.fromkeys(listed) if label != NO_CLASS)
    subsets = _row_subsets(dataset, key, row) if row["label"] else in_all_splits(UNLABELED, dataset)
    id = video_id(row["path"])
    group = row.get("group") or group_of(id, dataset.group_pattern)
    span = parse_span(row, units)
    if span is None:
        return ListedVideo(id, labels, subsets, (row["path"],), group=group)
    # Keep all segments of a file in one group with the whole file, whose source is its ID.
    start, end = span
    segment_id = f"{id}_{start:.2f}_{end:.2f}"
    return ListedVideo(segment_id, labels, subsets, (row["path"],), start, end, group or id, trim=True)


def read_plugin(dataset: DatasetConfig) -> Listing:
    """List the videos that a ``register_dataset`` reader yields, and split those without a subset."""
    videos: list[ListedVideo] = []
    for video in PLUGINS["dataset"][dataset.format].function(dataset):
        subset = SUBSET_ALIASES.get(video.subset)
        if subset is None or isinstance(video.labels, str):
            raise UserError(
                f"the format `{dataset.format}` yielded {video}: labels must be a list, and subset must be train, "
                "validation, test, unlabeled or empty."
            )
        id = video.id or video_id(forward_slashes(video.path))
        labels = tuple(map(str, video.labels))
        group = video.group or group_of(id, dataset.group_pattern)
        videos.append(
            ListedVideo(id, labels, in_all_splits(subset, dataset), (forward_slashes(video.path),), group=group)
        )
    return Listing(videos, all_sources(dataset), class_list(dataset))


def subfolders(parent: Path) -> list[Path]:
    """List the folders in ``parent`` that are not hidden, sorted."""
    return sorted(child for child in parent.iterdir() if child.is_dir() and not is_hidden(child.name))


def class_folders(root: Path) -> Iterator[tuple[Path, str]]:
    """Yield each class directory under ``root`` with its subset, or with "" to split its videos automatically.

    The directories ``train``, ``validation`` (or ``val``) and ``test`` contain class directories. If there is no
    ``train``, class directories can also be directly in ``root``. Videos directly in ``unlabeled`` or ``test`` have no
    class.
    """
    subsets = {child: SUBSET_ALIASES.get(child.name.lower(), "") for child in subfolders(root)}
    nested = {subset for child, subset in subsets.items() if subset and subfolders(child)}
    for child, subset in subsets.items():
        if subset and subfolders(child):
            yield from ((folder, subset) for folder in subfolders(child))
        elif child.name.lower() in (UNLABELED, TEST):
            yield child, UNLABELED
        elif "train" not in nested:
            yield child, "train" if "validation" in nested else ""


def _is_video(path: Path) -> bool:
    return path.suffix.lower() in VIDEO_SUFFIXES and not is_hidden(path.name)


def class_videos(root: Path) -> Iterator[tuple[Path, tuple[str, ...], str]]:
    """Yield each video in a class directory under ``root``, with its labels and its subset."""
    for folder, subset in class_folders(root):
        labels = () if folder.parent == root and subset == UNLABELED else (folder.name,)
        for file in filter(_is_video, sorted(folder.iterdir())):
            yield file, labels, subset


def read_folder(dataset: DatasetConfig) -> Listing:
    """List the ``class/video.ext`` files under each video root.

    Subset directories (see :func:`class_folders`) define the subsets. Otherwise a fraction of each class is held out.
    Videos directly in a root are unlabeled, as are all of them if it has no class directory. Other files are
    skipped.
    """
    videos: list[ListedVideo] = []
    names: dict[str, str] = {}
    for root in map(as_path, dataset.videos):
        entries = list(class_videos(root))
        loose = filter(_is_video, sorted(root.iterdir())) if entries else map(as_path, FileIndex([str(root)]).files())
        entries += [(file, (), UNLABELED) for file in loose]
        for file, labels, subset in entries:
            name = file.relative_to(root).as_posix()
            id = stem = split_suffix(name)[0]
            group = group_of(id, dataset.group_pattern)
            if names.setdefault(stem, name) != name:
                # Same stem (IMG_0001.MOV, IMG_0001.mp4): group them in case they are the same video.
                id = name
                group = group or stem
            videos.append(ListedVideo(id, labels, in_all_splits(subset, dataset), (name,), group=group))

    if not videos:
        raise UserError(
            f"no video was found in {', '.join(dataset.videos)}; looked for class/video with the extensions "
            f"{' '.join(sorted(VIDEO_SUFFIXES))}. {DOCUMENT} shows the layout."
        )

    notes = LabelNotes("a folder per class" if any(video.labels for video in videos) else "no labels")
    _warn_of_other_files(dataset.videos, {video.names[0] for video in videos}, notes)
    return Listing(videos, {}, notes=notes)


def _warn_of_other_files(roots: Sequence[str], chosen: set[str], notes: LabelNotes) -> None:
    """Warn about the files under ``roots`` that are not ``chosen``, but may be videos or labels."""
    for root in roots:
        for name in user_files(root):
            if name in chosen:
                continue
            file = as_path(root) / name
            suffix = split_suffix(name)[1]
            if suffix in VIDEO_SUFFIXES:
                notes.warn("Videos that are not directly in a class folder are left out: {}.", printable(name))
            elif _is_split_list(file):
                notes.warn(UNUSED_LISTS, printable(str(file)))
            elif suffix in (".csv", ".tsv", ".json"):
                message = "Only the names of the folders are labels. To use a table such as {}, pass it instead."
                notes.warn(message, printable(str(file)))
            elif suffix not in KNOWN_SUFFIXES:
                notes.warn(UNKNOWN_FILES, printable(name))


# Directory (may contain spaces), frame count and labels.
_LINE = re.compile(rf"(?P<folder>\S.*?)\s+(?P<total>{WHOLE_NUMBER})(?P<labels>(?:\s+{WHOLE_NUMBER})+)\s*")


def read_rawframes(dataset: DatasetConfig) -> Listing:
    """Read MMAction2 annotation files or, if there are none, scan for ``class/video`` directories.

    Each line is ``folder total_frames label``, with one or more class numbers. ``annotations.labels`` may point to a
    label map that names them; otherwise the numbers are the class names. The keys ``train``, ``validation`` (or
    ``val``), ``test`` and ``unlabeled`` give the subset, and a lone ``train`` file is split automatically. Class
    directories may be nested in ``train`` and ``validation``.
    """
    paths = annotation_paths(dataset)
    if not paths and dataset.annotations.get(CLASS_LIST):
        raise UserError(
            "annotations.labels applies only to annotation files; class folders have their own names. Remove it."
        )
    if not paths:
        return Listing(_class_folders(dataset), {})
    videos: list[ListedVideo] = []
    for key, path in paths.items():
        subsets = in_all_splits(subset_for_key(key, paths), dataset)
        matches = match_lines(path, _LINE, "'folder total_frames label'")
        videos += [_listed(match, subsets) for _, match in matches]
    videos, classes = name_classes(videos, dataset, are_numbers=True)
    return Listing(videos, all_sources(dataset), classes)


def _listed(match: re.Match[str], subsets: tuple[str, ...]) -> ListedVideo:
    folder = match["folder"].rstrip("/").removeprefix("./")
    labels = tuple(str(int(number)) for number in match["labels"].split())
    return ListedVideo(folder, labels, subsets, (folder,), num_frames=int(match["total"]))


def _class_folders(dataset: DatasetConfig) -> list[ListedVideo]:
    """List the ``class/video`` directories under each video root."""
    videos: list[ListedVideo] = []
    for root in map(Path, dataset.videos):
        for folder, subset in class_folders(root):
            for video_dir in subfolders(folder):
                name = video_dir.relative_to(root).as_posix()
                videos.append(ListedVideo(name, (folder.name,), in_all_splits(subset, dataset), (name,)))
    if not videos:
        raise UserError(
            f"no class folder with frame folders was found in {', '.join(dataset.videos)}; looked for "
            f"class/video/img_00001.jpg. {DOCUMENT} shows the layout."
        )
    return videos
