"""Importers for your own data: class folders, CSV tables, folders of frames and plug-in formats."""

import os
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from pathlib import Path

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.errors import nearest
from pipeline_lib.config.registry import PLUGINS
from pipeline_lib.data.datasets.annotation_files import (
    DOCUMENT,
    SUBSET_NAMES,
    WHOLE_NUMBER,
    all_sources,
    annotation_paths,
    class_list,
    match_lines,
    number,
    parse_rows,
)
from pipeline_lib.data.manifest.content import printable
from pipeline_lib.data.manifest.matching import VIDEO_SUFFIXES, is_hidden, split_suffix
from pipeline_lib.data.manifest.schema import TEST, UNLABELED, ListedVideo, Listing, subset_columns
from pipeline_lib.data.manifest.split import group_of
from pipeline_lib.utils.errors import UserError

SUBSET_ALIASES = SUBSET_NAMES | dict.fromkeys(("eval", "evaluation", "dev"), "validation")
SUBSET_ALIASES |= {TEST: TEST, "testing": TEST, UNLABELED: UNLABELED, "": ""}
"""Maps the subset names accepted in keys, columns and directories to their canonical names."""
_CLOCK = re.compile(r"(?:(\d{1,3}):)?(\d{1,3}):([0-5]?\d(?:\.\d+)?)", re.ASCII)
"""Matches ``1:02:03.5`` or ``62:03.5``."""


def in_all_splits(subset: str, dataset: DatasetConfig) -> tuple[str, ...]:
    """Return the ``subsets`` of a video with this subset in every split. Without one, it is split automatically."""
    return (subset,) * dataset.num_splits if subset else ()


def subset_for_key(key: str, keys: Collection[str]) -> str:
    """Return the subset for ``key``, one of the ``keys`` of ``annotations``, or "" to split its videos automatically.

    Beside keys that name subsets, any other is an error: splitting it could put held-out videos into training.
    """
    if len(keys) == 1 and key == "train":
        return ""
    if key.lower() not in SUBSET_ALIASES and any(other.lower() in SUBSET_ALIASES for other in keys):
        names = [name for name in SUBSET_ALIASES if name]
        raise UserError(f"annotations.{key}: unknown subset. {nearest(key, names)}")
    return SUBSET_ALIASES.get(key.lower(), "")


def parse_subset(text: str, path: Path, line: int, column: str) -> str:
    """Return the canonical name of a subset in a CSV."""
    if text.lower() not in SUBSET_ALIASES:
        valid = "train, validation (or val), test, unlabeled or empty"
        raise UserError(f"{path}:{line}: {column} is {text!r:.200}; it must be {valid}.")
    return SUBSET_ALIASES[text.lower()]


def _seconds(text: str, path: Path, line: int, column: str) -> float:
    """Parse a time in seconds, given as a number or as ``[hours:]minutes:seconds``."""
    clock = _CLOCK.fullmatch(text)
    if clock is not None:
        return 3600 * int(clock[1] or 0) + 60 * int(clock[2]) + float(clock[3])
    try:
        return number(text, path, line, column)
    except UserError as error:
        raise UserError(f"{error} Write a time as 83.5, 1:23.5 or 0:01:23.5.") from None


def parse_interval(row: dict[str, str], path: Path, line: int) -> tuple[float | None, float | None]:
    """Return the segment's start and end in seconds, or ``(None, None)`` for the whole file."""
    texts = {column: row[column] for column in ("start", "end") if row.get(column)}
    if not texts:
        return None, None
    if len(texts) == 1:
        raise UserError(f"{path}:{line}: {next(iter(texts))} is given alone; start and end belong together.")
    start, end = (_seconds(texts[column], path, line, column) for column in ("start", "end"))
    if not 0 <= start < end:
        raise UserError(f"{path}:{line}: the part from {start:g} to {end:g} s is empty or begins before 0.")
    return start, end


def read_table(dataset: DatasetConfig) -> Listing:
    """Read CSVs with the columns ``path`` and ``label`` (``|``-separated for multiple labels).

    Optional columns are ``subset`` (or ``split``) for a single split, ``subset_1``, … for several, ``group`` (the
    source), and ``start`` and ``end`` (seconds; each segment of a file is a separate video). Without a subset column,
    the subset is the CSV's key in ``annotations`` (``train``, ``validation``, ``test`` or ``unlabeled``). Without
    either, a fraction of each class is held out. Labels outside a class list in ``annotations.labels`` are unknown.
    """
    videos: list[ListedVideo] = []
    paths = annotation_paths(dataset)
    for key, path in paths.items():
        videos += parse_rows(path, ("path", "label"), partial(_table_video, dataset, paths, key))
    return Listing(videos, all_sources(dataset), class_list(dataset))


def _table_video(
    dataset: DatasetConfig, paths: dict[str, Path], key: str, row: dict[str, str], line: int
) -> ListedVideo:
    """Parse a row of the CSV in ``paths[key]``."""
    path = paths[key]
    if not row["path"]:
        raise UserError(f"{path}:{line}: path is empty.")
    labels = tuple(label.strip() for label in row["label"].split("|") if label.strip())
    start, end = parse_interval(row, path, line)
    columns = subset_columns(dataset.num_splits)
    subsets: tuple[str, ...] = ()
    if all(column in row for column in columns):
        subsets = tuple(parse_subset(row[column], path, line, column) for column in columns)
    elif dataset.num_splits == 1 and ("subset" in row or "split" in row):
        column = "subset" if "subset" in row else "split"
        subsets = (parse_subset(row[column], path, line, column),)
    elif key_subset := subset_for_key(key, paths):
        subsets = (key_subset,) * dataset.num_splits
    elif present := [column for column in ("subset", "split", *columns) if column in row]:
        raise UserError(
            f"{path}: the column {present[0]} does not define {dataset.num_splits} splits (num_splits). Add the "
            f"columns {columns[0]} … {columns[-1]}, set num_splits: 1, or remove the column to split the videos into "
            "folds automatically."
        )
    id, trim = split_suffix(row["path"])[0], start is not None
    group = row.get("group") or group_of(id, dataset.group_pattern)
    if trim:
        # Keep all segments of a file in one group with the whole file, whose source is its ID.
        group = group or id
        id = f"{id}_{start:.2f}_{end:.2f}"
    return ListedVideo(id, labels, subsets, (row["path"],), start, end, group, trim=trim)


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
        id, labels = video.id or split_suffix(str(video.path))[0], tuple(map(str, video.labels))
        group = video.group or group_of(id, dataset.group_pattern)
        videos.append(ListedVideo(id, labels, in_all_splits(subset, dataset), (str(video.path),), group=group))
    return Listing(videos, all_sources(dataset), class_list(dataset))


def _subfolders(parent: Path) -> list[Path]:
    return sorted(child for child in parent.iterdir() if child.is_dir() and not is_hidden(child.name))


def class_folders(root: Path) -> Iterator[tuple[Path, str]]:
    """Yield each class directory under ``root`` with its subset, or with "" to split its videos automatically.

    The directories ``train``, ``validation`` (or ``val``) and ``test`` contain class directories. Without ``train``,
    these may also lie in ``root``. Videos directly in ``unlabeled`` or ``test`` have no class.
    """
    subsets = {child: SUBSET_ALIASES.get(child.name.lower(), "") for child in _subfolders(root)}
    nested = {subset for child, subset in subsets.items() if subset and _subfolders(child)}
    for child, subset in subsets.items():
        if subset and _subfolders(child):
            yield from ((folder, subset) for folder in _subfolders(child))
        elif child.name.lower() in (UNLABELED, TEST):
            yield child, UNLABELED
        elif "train" not in nested:
            yield child, "train" if "validation" in nested else ""


def read_folder(dataset: DatasetConfig) -> Listing:
    """List the ``class/video.ext`` files under each video root.

    Subset directories (see :func:`class_folders`) define the subsets. Otherwise a fraction of each class is held out.
    Files at other depths or with unknown suffixes are counted as skipped.
    """
    videos: list[ListedVideo] = []
    names: dict[str, str] = {}
    for root in map(Path, dataset.videos):
        for folder, subset in class_folders(root):
            for file in sorted(folder.iterdir()):
                if file.suffix.lower() not in VIDEO_SUFFIXES or is_hidden(file.name):
                    continue
                name = str(file.relative_to(root))
                id = stem = split_suffix(name)[0]
                group = group_of(id, dataset.group_pattern)
                if names.setdefault(stem, name) != name:
                    # Same stem (IMG_0001.MOV, IMG_0001.mp4): group them in case they are the same video.
                    id, group = name, group or stem
                labels = () if folder.parent == root and subset == UNLABELED else (folder.name,)
                videos.append(ListedVideo(id, labels, in_all_splits(subset, dataset), (name,), group=group))
    if not any(video.labels for video in videos):
        raise UserError(
            f"no class folder with videos was found in {', '.join(dataset.videos)}; looked for class/video with the "
            f"extensions {' '.join(sorted(VIDEO_SUFFIXES))}. docs/manifests.md shows the layout."
        )
    return Listing(videos, {}, skipped=_skipped(dataset.videos, {video.names[0] for video in videos}))


def _skipped(roots: Sequence[str], chosen: set[str]) -> dict[str, int]:
    """Count the files under ``roots`` whose relative paths are not in ``chosen``, by reason."""
    counts: Counter[str] = Counter()
    for root in roots:
        for folder, folders, files in os.walk(root):
            folders[:] = [name for name in folders if not is_hidden(name)]
            for file in files:
                name = os.path.relpath(f"{folder}/{file}", root)
                if is_hidden(file) or name in chosen:
                    continue
                suffix = printable(split_suffix(file)[1])
                if suffix in VIDEO_SUFFIXES:
                    counts["not directly in a class folder"] += 1
                else:
                    counts[f"suffix {suffix}" if suffix else "no suffix"] += 1
    return dict(sorted(counts.items()))


# Directory (may contain spaces), frame count and labels.
_LINE = re.compile(rf"(?P<folder>\S.*?)\s+(?P<total>{WHOLE_NUMBER})(?P<labels>(?:\s+{WHOLE_NUMBER})+)\s*")


def read_rawframes(dataset: DatasetConfig) -> Listing:
    """Read MMAction2 annotation files or, if there are none, scan for ``class/video`` directories.

    Each line is ``folder total_frames label``, with one or more 0-based labels. ``annotations.labels`` may point to a
    class list in index order; otherwise the indices are the class names. The keys ``train``, ``validation`` (or
    ``val``), ``test`` and ``unlabeled`` give the subset, and a lone ``train`` file is split automatically. Class
    directories may be nested in ``train`` and ``validation``.
    """
    paths = annotation_paths(dataset)
    classes = class_list(dataset)
    if not paths and classes is not None:
        raise UserError(
            "annotations.labels applies only to annotation files; class folders have their own names. Remove it."
        )
    if not paths:
        return Listing(_class_folders(dataset), {})
    videos: list[ListedVideo] = []
    for key, path in paths.items():
        subsets = in_all_splits(subset_for_key(key, paths), dataset)
        matches = match_lines(path, _LINE, "'folder total_frames label'")
        videos += [_listed(match, classes, subsets) for _, match in matches]
    return Listing(videos, all_sources(dataset), classes)


def _listed(match: re.Match[str], classes: list[str] | None, subsets: tuple[str, ...]) -> ListedVideo:
    folder = match["folder"].rstrip("/").removeprefix("./")
    numbers = [int(number) for number in match["labels"].split()]
    if classes is None:
        labels, reason = tuple(map(str, numbers)), ""
    else:
        labels = tuple(classes[number] for number in numbers if number < len(classes))
        out_of_range = [number for number in numbers if number >= len(classes)]
        reason = f"unknown label: {out_of_range[0]}, the list of classes has {len(classes)}" if out_of_range else ""
    return ListedVideo(folder, labels, subsets, (folder,), reason=reason, num_frames=int(match["total"]))


def _class_folders(dataset: DatasetConfig) -> list[ListedVideo]:
    """List the ``class/video`` directories under each video root."""
    videos: list[ListedVideo] = []
    for root in map(Path, dataset.videos):
        for folder, subset in class_folders(root):
            for video_dir in _subfolders(folder):
                name = str(video_dir.relative_to(root))
                videos.append(ListedVideo(name, (folder.name,), in_all_splits(subset, dataset), (name,)))
    if not videos:
        raise UserError(
            f"no class folder with frame folders was found in {', '.join(dataset.videos)}; looked for "
            f"class/video/img_00001.jpg. {DOCUMENT} shows the layout."
        )
    return videos
