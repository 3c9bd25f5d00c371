"""Find out how a folder or a file of labels describes a dataset (docs/labels.md)."""

import itertools
import logging
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pandas as pd

from pipeline_lib.artifacts.layout import WINDOWS
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import SUBSET_NAMES, read_listing, sniff_rows
from pipeline_lib.data.labels.recordings import Row, has_overlaps, read_rows
from pipeline_lib.data.manifest.matching import VIDEO_SUFFIXES, FileIndex, is_hidden
from pipeline_lib.data.manifest.schema import ListedVideo
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

LISTS = SUBSET_NAMES | {"test": "test", "testing": "test"}


@dataclass(frozen=True)
class DatasetScan:
    """A user's dataset: its inferred configuration, and its videos with the subsets that the user gave them."""

    dataset: DatasetConfig
    videos: tuple[ListedVideo, ...]
    multi_label: bool = False
    num_windows: int = 0
    """For recordings with events, the number of training windows."""

    @property
    def classes(self) -> list[str]:
        """The sorted class names."""
        return sorted({label for video in self.videos for label in video.labels})

    @property
    def training_videos(self) -> list[ListedVideo]:
        """The videos in the folds. Beside a test set, these include the validation videos."""
        subsets = ("train", "validation") if self.count("test") else ("train",)
        return [video for video in self.videos if video.subsets[0] in subsets]

    def count(self, subset: str) -> int:
        """Count the videos in a subset."""
        return sum(video.subsets[0] == subset for video in self.videos)


def _is_list(path: Path) -> bool:
    """Return whether a file's header has the columns ``path`` and ``label``, in any encoding."""
    try:
        with open(path, "rb") as file:
            header = file.readline(1000)
    except OSError:
        return False
    # Strip UTF-16's zero bytes and any byte order mark.
    columns = re.split(rb"[,;\t]", header.replace(b"\0", b"").lower())
    return {b"path", b"label"} <= {column.strip(b'\xef\xbb\xbf\xff\xfe "\r\n') for column in columns}


def _names_videos(path: Path, folder: Path) -> bool:
    """Return whether the CSV ``path`` annotates the videos in ``folder``, based on its first rows.

    A CSV inside the directory or named after it needs one matching path, and raises ``UserError`` if it is unusable.
    Any other CSV needs a majority.
    """
    if not _is_list(path):
        return False
    belongs = path.parent == folder or path.stem == folder.name
    try:
        rows = [row["path"] for _, row in itertools.islice(sniff_rows(path, ("path", "label")), 20)]
    except UserError:
        # Otherwise we would silently fall back to directory names as labels.
        if belongs:
            raise
        return False
    files = FileIndex([str(folder)])
    missing = [row for row in rows if not files.find(row)]
    if belongs and rows and len(missing) == len(rows):
        raise UserError(
            f"{path} lists videos that are not in {folder}, such as {missing[0]}. Correct its paths, which are "
            "relative to this folder, or move the file elsewhere to use one folder per class."
        )
    return (1 if belongs else 2) * len(missing) < len(rows)


def _has_classes(folder: Path) -> bool:
    """Return whether ``folder`` has class directories with videos."""
    try:
        return bool(read_listing(DatasetConfig(format="folder", videos=[str(folder)])).videos)
    except UserError:
        return False


def _lists_of(folder: Path) -> dict[str, str]:
    """Find the annotation CSVs in or next to ``folder``, keyed by subset. Raise ``UserError`` if ambiguous.

    If the directory has class directories, a sibling CSV must be named after it. Other siblings may describe different
    directories with the same file names.
    """
    for directory in (folder, folder.parent):
        candidates = sorted(path for path in directory.glob("*.csv") if path.is_file() and not is_hidden(path.name))
        if directory != folder and _has_classes(folder):
            candidates = [path for path in candidates if path.stem == folder.name]
        matches = [path for path in candidates[:20] if _names_videos(path, folder)]
        if len(matches) == 1:
            return {"train": str(matches[0])}
        if matches:
            by_subset = {LISTS[path.stem.lower()]: str(path) for path in matches if path.stem.lower() in LISTS}
            if len(by_subset) < len(matches):
                names = ", ".join(str(path) for path in matches)
                raise UserError(
                    f"{folder}: several CSVs list its videos ({names}). Name them train.csv and validation.csv, or "
                    "give one of them in place of the folder."
                )
            return by_subset
    return {}


def _dataset_in(folder: Path) -> DatasetConfig:
    """Infer the dataset configuration of ``folder``."""
    if lists := _lists_of(folder):
        return DatasetConfig(format="table", annotations=dict(lists), videos=[str(folder)])
    subdirs = sorted(child for child in folder.iterdir() if child.is_dir() and not is_hidden(child.name))
    # Archives often unpack into an extra directory level, next to a README.
    for root in (folder, *(subdirs if len(subdirs) == 1 else [])):
        if _has_classes(root):
            return DatasetConfig(format="folder", videos=[str(root)])
    files = [path for path in folder.rglob("*") if path.suffix.lower() in VIDEO_SUFFIXES]
    if files:
        table = next(iter(sorted(folder.glob("*.csv"))), None)
        hint = f" {table.name} does not list them; give it in place of the folder to see why." if table else ""
        raise UserError(
            f"{folder}: it has {len(files)} videos, but no class folders. Put each video in a folder named after its "
            f"class (walk/one.mp4), or add a CSV with the columns path,label.{hint}"
        )
    raise UserError(
        f"{folder}: there is no video in it. Looked for files that end in {' '.join(sorted(VIDEO_SUFFIXES))}, in a "
        "folder per class, and for a CSV with the columns path,label."
    )


def _roots(table: Path, names: Sequence[str]) -> list[str]:
    """Return the folders that hold the videos of a CSV, whose relative paths start at its own folder."""
    folders = {Path(os.path.normpath(table.parent / name)).parent for name in names}
    if outside := [folder for folder in folders if not folder.is_relative_to(table.parent) and folder.is_dir()]:
        common = os.path.commonpath(outside)
        # Searching a whole disk would take too long.
        others = [common] if len(Path(common).parts) > 2 else sorted(map(str, outside))
        return [str(table.parent)] * (not all(map(os.path.isabs, names)) or len(outside) < len(folders)) + others
    return [str(table.parent)]


def _scan_events(path: Path, rows: Sequence[Row]) -> DatasetScan:
    """List the chunks of recordings with time-stamped labels. The window is the median duration of an event."""
    if not (durations := [row.event.end - row.event.start for row in rows if row.event]):
        raise UserError(f"{path} has no events with a start and an end.")
    roots, window = _roots(path, [row.path for row in rows]), round(float(np.clip(np.median(durations), 0.5, 4)), 1)
    by_label = pd.Series(durations).groupby([row.event.label for row in rows if row.event]).median()
    if brief := ", ".join(by_label.index[by_label < window / 8]):
        logger.warning(f"Events of {brief} are brief for a window of {window} s, and may be missed. Lower `window`.")
    dataset = DatasetConfig(format="events", annotations={"events": str(path)}, videos=roots, window=window)
    listing = read_listing(dataset.model_copy(update={"validation_fraction": 0.0}))
    return DatasetScan(dataset, tuple(listing.videos), has_overlaps(rows), len(listing.tables[WINDOWS]))


def scan_dataset(path: Path, clips: bool = False) -> DatasetScan:
    """List the labeled videos of a CSV (path,label[,group][,subset]), or of a folder with a CSV or class folders.

    A table with times holds the events of recordings, unless ``clips`` makes each row a trimmed video.
    """
    if not path.exists():
        raise UserError(f"{path}: there is no such folder or file.")
    if path.suffix.lower() in VIDEO_SUFFIXES and path.is_file():
        raise UserError(f"{path} is one video. Give a folder with a subfolder per class, or a CSV of paths and labels.")
    # Do not resolve symlinks, because the CSV's paths may go through them.
    path = Path(os.path.normpath(path.absolute()))
    if path.is_dir():
        dataset = _dataset_in(path)
    elif not clips and (rows := read_rows(path)) is not None:
        return _scan_events(path, rows)
    else:
        names = [row["path"] for _, row in sniff_rows(path, ("path", "label"))]
        dataset = DatasetConfig(format="table", annotations={"train": str(path)}, videos=_roots(path, names))
    # With the fraction set to 0, every validation video comes from the user's own split.
    scan = DatasetScan(dataset, tuple(read_listing(dataset.model_copy(update={"validation_fraction": 0.0})).videos))
    if len(scan.classes) < 2:
        classes = f"one class ({scan.classes[0]})" if scan.classes else "no class"
        raise UserError(f"{path}: its {len(scan.videos)} videos have {classes}. Classification needs at least two.")
    if any(video.trim for video in scan.videos) != clips:
        if clips:
            raise UserError(f"--clips applies to a CSV with the columns start and end, which {path} does not have.")
        table = next(iter(dataset.annotations.values()))
        raise UserError(f"{table} has times. Give it in place of the folder, or pass --clips if its rows are clips.")
    return replace(scan, multi_label=any(len(video.labels) > 1 for video in scan.videos))
