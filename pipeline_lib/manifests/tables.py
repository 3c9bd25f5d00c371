"""The two formats for a user's own videos: a CSV with path and label, or a folder per class."""

import os
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from pipeline_lib.configuration.data import Dataset
from pipeline_lib.configuration.messages import nearest
from pipeline_lib.errors import UserError
from pipeline_lib.manifests.annotation_files import (
    SUBSET_NAMES,
    all_sources,
    annotation_lists,
    class_list,
    number,
    sniff_rows,
)
from pipeline_lib.manifests.content import printable
from pipeline_lib.manifests.dividing import divide
from pipeline_lib.manifests.matching import VIDEO_ENDINGS, is_hidden, split_ending
from pipeline_lib.manifests.schema import UNLABELED, ListedVideo, Listing, subset_columns

LIST_NAMES = SUBSET_NAMES | dict.fromkeys(("test", "testing", "eval", "evaluation", "dev"), "validation")
LIST_NAMES |= {UNLABELED: UNLABELED, "": ""}
"""What a key, a column or a folder calls a list → how it is called here."""
_CLOCK = re.compile(r"(?:(\d{1,3}):)?(\d{1,3}):([0-5]?\d(?:\.\d+)?)", re.ASCII)
"""``1:02:03.5`` or ``62:03.5``."""


def group_of(id: str, pattern: str | None) -> str:
    """The source of a video by its id: what the groups of a pattern match in it; empty where it does not match.

    Args:
        id: of the video.
        pattern: ``group_pattern`` of the dataset.
    """
    found = re.search(pattern, id) if pattern is not None else None
    return "/".join(part for part in found.groups() if part) if found is not None else ""


def named_list(key: str, keys: Collection[str]) -> str:
    """The list that a key of ``annotations`` names; empty where the videos are divided here.

    Args:
        key: of a file.
        keys: of all files.

    Raises:
        UserError: other keys name lists, and this one does not: its videos would be divided, held-out ones too.
    """
    if len(keys) == 1 and key == "train":
        return ""
    if key.lower() not in LIST_NAMES and any(other.lower() in LIST_NAMES for other in keys):
        names = [name for name in LIST_NAMES if name]
        raise UserError(f"annotations.{key}: no list is called so. {nearest(key, names)}")
    return LIST_NAMES.get(key.lower(), "")


def _subset(text: str, path: Path, line: int, column: str) -> str:
    try:
        return LIST_NAMES[text.lower()]
    except KeyError:
        raise UserError(
            f"{path}:{line}: {column} is {text!r:.200}; it must be train, validation (or val, test), unlabeled or "
            "empty."
        ) from None


def _seconds(text: str, path: Path, line: int, column: str) -> float:
    """A time in a file, seconds: a number, or hours, minutes and seconds as players show them."""
    clock = _CLOCK.fullmatch(text)
    if clock is None:
        return number(text, path, line, column)
    return 3600 * int(clock[1] or 0) + 60 * int(clock[2]) + float(clock[3])


def _interval(row: dict[str, str], path: Path, line: int) -> tuple[float | None, float | None]:
    """Start and end of the video within its file, seconds; both None if the video is the whole file."""
    texts = {column: row[column] for column in ("start", "end") if row.get(column)}
    if not texts:
        return None, None
    if len(texts) == 1:
        raise UserError(f"{path}:{line}: {next(iter(texts))} is given alone; start and end belong together.")
    start, end = (_seconds(texts[column], path, line, column) for column in ("start", "end"))
    if not 0 <= start < end:
        raise UserError(f"{path}:{line}: the part from {start:g} to {end:g} s is empty or begins before 0.")
    return start, end


def read_table(dataset: Dataset) -> Listing:
    """Read CSVs with the columns ``path`` and ``label``.

    ``label`` may hold several labels with ``|`` between them. Optional columns: ``subset`` (or ``split``) for one
    split, ``subset_1`` … for several, ``group`` (videos of one source), ``start`` and ``end`` (seconds: the video is
    only this part of the file; another part is another video). Without a column of subsets a video belongs to the list
    that the key of its CSV names (``train``, ``validation`` or ``unlabeled``). Without both, a share of each class
    becomes validation. ``annotations.labels`` may name a file with one class a line; a label that is not in it is
    unknown.

    Raises:
        UserError: a column is missing or a value is not allowed.
    """
    videos: list[ListedVideo] = []
    undivided: list[ListedVideo] = []
    columns = subset_columns(dataset.num_splits)
    lists = annotation_lists(dataset)
    for key, path in lists.items():
        for line, row in sniff_rows(path, ("path", "label")):
            if not row["path"]:
                raise UserError(f"{path}:{line}: path is empty.")
            names = (row["path"],)
            labels = tuple(label.strip() for label in row["label"].split("|") if label.strip())
            start, end = _interval(row, path, line)
            subsets: tuple[str, ...] = ()
            if all(column in row for column in columns):
                subsets = tuple(_subset(row[column], path, line, column) for column in columns)
            elif dataset.num_splits == 1 and ("subset" in row or "split" in row):
                column = "subset" if "subset" in row else "split"
                subsets = (_subset(row[column], path, line, column),)
            elif named := named_list(key, lists):
                subsets = (named,) * dataset.num_splits
            elif given := [column for column in ("subset", "split", *columns) if column in row]:
                raise UserError(
                    f"{path}: the column {given[0]} does not give the lists of {dataset.num_splits} splits "
                    f"(num_splits). Name {columns[0]} … {columns[-1]}, set num_splits: 1, or take the column away: "
                    "then the videos are divided into folds."
                )
            id, trim = split_ending(row["path"])[0], start is not None
            group = row.get("group") or group_of(id, dataset.group_pattern)
            if trim:
                # Parts of one file look alike, and like the whole file, whose source is its id.
                group = group or id
                id = f"{id}_{start:.2f}_{end:.2f}"
            lists_of = subsets or ("",) * dataset.num_splits
            video = ListedVideo(id, labels, lists_of, names, start, end, group, trim=trim)
            (videos if subsets else undivided).append(video)
    videos += divide(undivided, dataset.validation_fraction)
    return Listing(videos, all_sources(dataset), class_list(dataset))


def class_folders(root: Path) -> Iterator[tuple[Path, str]]:
    """The class folders below a folder of videos, and the list that each belongs to (empty if none is named).

    Where it holds ``train`` and ``validation`` (or ``val``, ``test``) with class folders inside, those are the lists.
    """
    children = sorted(child for child in root.iterdir() if child.is_dir() and not is_hidden(child.name))
    lists = [
        child for child in children if child.name.lower() in LIST_NAMES and any(c.is_dir() for c in child.iterdir())
    ]
    for parent, subset in [(child, LIST_NAMES[child.name.lower()]) for child in lists] or [(root, "")]:
        for folder in sorted(child for child in parent.iterdir() if child.is_dir() and not is_hidden(child.name)):
            yield folder, subset


def read_folder(dataset: Dataset) -> Listing:
    """List ``class/video.ext`` below each video folder.

    Where a video folder holds ``train`` and ``validation`` (or ``val``, ``test``) with the class folders inside, those
    are the lists; otherwise a share of each class becomes validation. Other files are counted as skipped: videos in
    deeper folders or beside the class folders, and unknown endings.

    Raises:
        UserError: no class folder with a video is found.
    """
    videos: list[ListedVideo] = []
    undivided: list[ListedVideo] = []
    names: dict[str, str] = {}
    for root in map(Path, dataset.videos):
        for folder, subset in class_folders(root):
            for file in sorted(folder.iterdir()):
                if file.suffix.lower() not in VIDEO_ENDINGS or is_hidden(file.name):
                    continue
                name = str(file.relative_to(root))
                id = stem = split_ending(name)[0]
                lists_of = (subset,) * dataset.num_splits
                group = group_of(id, dataset.group_pattern)
                if names.setdefault(stem, name) != name:
                    # Two cameras number alike (IMG_0001.MOV, IMG_0001.mp4). One film twice stays in one list.
                    id, group = name, group or stem
                video = ListedVideo(id, (folder.name,), lists_of, (name,), group=group)
                (videos if subset else undivided).append(video)
    if not videos and not undivided:
        raise UserError(
            f"no class folder with a video lies in {', '.join(dataset.videos)}; looked for class/video with the "
            f"endings {' '.join(sorted(VIDEO_ENDINGS))}. docs/manifests.md shows the layout."
        )
    chosen = {name for video in (*videos, *undivided) for name in video.names}
    skipped = _skipped(dataset.videos, chosen)
    return Listing(videos + divide(undivided, dataset.validation_fraction), {}, skipped=skipped)


def _skipped(roots: Sequence[str], chosen: set[str]) -> dict[str, int]:
    """How many files below some folders are none of the chosen ones (names relative to their folder), and why."""
    counts: Counter[str] = Counter()
    for root in roots:
        for folder, folders, files in os.walk(root):
            folders[:] = [name for name in folders if not is_hidden(name)]
            for file in files:
                name = os.path.relpath(f"{folder}/{file}", root)
                if is_hidden(file) or name in chosen:
                    continue
                ending = printable(split_ending(file)[1])
                if ending in VIDEO_ENDINGS:
                    counts["not directly in a class folder"] += 1
                else:
                    counts[f"ending {ending}" if ending else "no ending"] += 1
    return dict(sorted(counts.items()))
