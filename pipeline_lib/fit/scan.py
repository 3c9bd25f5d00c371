"""Find the labeled videos in a folder or CSV, and measure a sample of them."""

import hashlib
import itertools
import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import SUBSET_NAMES, read_listing, sniff_rows
from pipeline_lib.data.manifest.counts import reason_code
from pipeline_lib.data.manifest.matching import VIDEO_SUFFIXES, FileIndex, is_hidden, match
from pipeline_lib.data.manifest.probe_pool import TIMED_OUT, probe_each
from pipeline_lib.data.manifest.schema import ListedVideo
from pipeline_lib.utils.errors import UserError

SAMPLE = 32
"""Maximum number of videos to measure."""
DECODED_SECONDS = 30.0
"""Longer videos are measured from their headers instead of being decoded."""
TIMEOUT_SECONDS = 20.0
LISTS = SUBSET_NAMES | {"test": "test", "testing": "test"}


@dataclass(frozen=True)
class DatasetScan:
    """A user's dataset: its inferred configuration, and its videos with the subsets that the user gave them."""

    dataset: DatasetConfig
    videos: tuple[ListedVideo, ...]

    @property
    def classes(self) -> list[str]:
        """The sorted class names."""
        return sorted({label for video in self.videos for label in video.labels})

    @property
    def num_train(self) -> int:
        """Number of videos in the folds. Beside a test set, these include the validation videos."""
        return self.count("train") + (self.count("validation") if self.count("test") else 0)

    def count(self, subset: str) -> int:
        """Count the videos in a subset."""
        return sum(video.subsets[0] == subset for video in self.videos)


@dataclass(frozen=True)
class VideoStats:
    """Statistics of a sample of videos.

    Attributes:
        aspects: Width / height of each video.
        rates: Frame rate of each video in fps.
        short_files: The files among them that are quick to decode.
        is_flat: Whether most of them use only a few gray levels.
    """

    aspects: np.ndarray
    rates: np.ndarray
    short_files: list[Path]
    is_flat: bool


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


def _roots(table: Path) -> list[str]:
    """Return the folders that hold the videos of a CSV, whose relative paths start at its own folder."""
    names = [row["path"] for _, row in sniff_rows(table, ("path", "label"))]
    folders = {Path(os.path.normpath(table.parent / name)).parent for name in names}
    if outside := [folder for folder in folders if not folder.is_relative_to(table.parent) and folder.is_dir()]:
        common = os.path.commonpath(outside)
        # Searching a whole disk would take too long.
        others = [common] if len(Path(common).parts) > 2 else sorted(map(str, outside))
        return [str(table.parent)] * (not all(map(os.path.isabs, names)) or len(outside) < len(folders)) + others
    return [str(table.parent)]


def look(path: Path) -> DatasetScan:
    """List the labeled videos of a CSV (path,label[,group][,subset]), or of a folder with a CSV or class folders.

    Raises:
        UserError: If there are no videos, fewer than two classes, or videos with several labels.
    """
    if not path.exists():
        raise UserError(f"{path}: there is no such folder or file.")
    if path.suffix.lower() in VIDEO_SUFFIXES and path.is_file():
        raise UserError(f"{path} is one video. Give a folder with a subfolder per class, or a CSV of paths and labels.")
    # Do not resolve symlinks, because the CSV's paths may go through them.
    path = Path(os.path.normpath(path.absolute()))
    if path.is_dir():
        dataset = _dataset_in(path)
    else:
        dataset = DatasetConfig(format="table", annotations={"train": str(path)}, videos=_roots(path))
    # With the fraction set to 0, every validation video comes from the user's own split.
    scan = DatasetScan(dataset, tuple(read_listing(dataset.model_copy(update={"validation_fraction": 0.0})).videos))
    if len(scan.classes) < 2:
        classes = f"one class ({scan.classes[0]})" if scan.classes else "no class"
        raise UserError(f"{path}: its {len(scan.videos)} videos have {classes}. Classification needs at least two.")
    if several := [video.id for video in scan.videos if len(video.labels) > 1]:
        raise UserError(f"{path}: {several[0]} has several labels, but `fit` predicts one class per video.")
    return scan


def _sample(videos: Sequence[ListedVideo]) -> list[ListedVideo]:
    """Select up to ``SAMPLE`` videos deterministically, independent of their order."""
    ranked = sorted(videos, key=lambda video: hashlib.sha256(video.id.encode("utf-8", "backslashreplace")).digest())
    return ranked[:SAMPLE]


def measure(scan: DatasetScan, num_workers: int) -> VideoStats:
    """Measure the shape and frame rate of a sample of the videos. Long files are measured from their headers.

    Raises:
        UserError: If no sampled video is usable.
    """
    sample = _sample(scan.videos)
    paths = match(sample, FileIndex(scan.dataset.videos))
    probes = dict(probe_each(sorted(set(paths) - {""}), num_workers, False, TIMEOUT_SECONDS))
    short = sorted(path for path, probe in probes.items() if probe.usable and (probe.seconds or 0.0) <= DECODED_SECONDS)
    # Only timestamps tell the true frame rate. A video that is too slow to decode keeps its header's.
    decoded = probe_each(short, num_workers, True, TIMEOUT_SECONDS, longest=TIMEOUT_SECONDS)
    probes |= {path: probe for path, probe in decoded if not probe.problem.startswith(TIMED_OUT)}
    usable = {path: probe for path, probe in sorted(probes.items()) if probe.fps and not probe.problem}
    if not usable:
        problems = Counter((reason_code(probes[path].problem) or "no rate") if path else "missing" for path in paths)
        reasons = ", ".join(f"{count} × {reason}" for reason, count in problems.most_common())
        raise UserError(
            f"{', '.join(scan.dataset.videos)}: none of the {len(sample)} videos that were tried can be used "
            f"({reasons}). docs/manifests.md explains the reasons."
        )
    aspects = [(probe.width or 1) / (probe.height or 1) for probe in usable.values()]
    rates = [probe.fps for probe in usable.values()]
    is_flat = 2 * sum(probe.is_flat for probe in usable.values()) > len(usable)
    files = [Path(path) for path in short if path in usable]
    return VideoStats(np.array(aspects), np.array(rates, float), files, is_flat)
