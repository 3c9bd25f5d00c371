"""Find the video that a path in a label file, a sheet or a regions file leads to.

The answer depends only on the path, the options and the files that exist now, and never on the history of a run.
"""

import os
import re
from collections.abc import Sequence
from itertools import product
from pathlib import Path, PureWindowsPath

from flowdistill.runs.dataset import FitDataset
from flowdistill.temporal.events import Row
from flowdistill.temporal.regions import Region, Regions
from pipeline_lib.datasets.matching import RAW_SUFFIXES, split_suffix, video_stem
from pipeline_lib.datasets.table_paths import TableIndex, path_parts, table_folders
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import shell_command
from pipeline_lib.utils.storage import is_remote

_UPLOAD_PREFIX = re.compile(r"^[0-9a-f]{8}-")


def shared_tail(first: str, second: str) -> int:
    """Count the last components that two paths have in common. The suffixes of videos are ignored."""
    count = 0
    for one, other in zip(*(reversed(path_parts(video_stem(name))) for name in (first, second)), strict=False):
        if one != other:
            break
        count += 1
    return count


def ends_alike(first: str, second: str) -> bool:
    """Return whether two paths agree, apart from their suffixes and from leading folders that one of them lacks."""
    return shared_tail(first, second) == min(len(path_parts(first)), len(path_parts(second)))


def unconfirmed_match(name: str, file: str) -> str:
    """Explain that a path does not exist, and propose a video that has the same name in a different folder."""
    folder = file.rpartition("/")[0]
    return (
        f"{name} does not exist, and {file} has the same name but is in a different folder. If that is the right "
        f"video, correct the path, or pass `--videos {shell_command([folder])}`."
    )


def pair_paths(first: Sequence[str], second: Sequence[str]) -> dict[int, int]:
    """Pair two lists of the paths of identical files, and map each index in ``first`` to one in ``second``.

    Equal paths are paired first, then those with a longer common end, and the others in their given order.
    """
    scores = {}
    for (index, one), (other_index, other) in product(enumerate(first), enumerate(second)):
        scores[index, other_index] = (one == other, shared_tail(one, other))

    pairs: dict[int, int] = {}
    for index, other_index in sorted(scores, key=scores.__getitem__, reverse=True):
        if index not in pairs and other_index not in pairs.values():
            pairs[index] = other_index
    return pairs


def label_folders(dataset: FitDataset) -> list[str]:
    """List the local folders in which the paths of a dataset are looked up before its folders of videos."""
    if not dataset.is_relocated:
        return table_folders(dataset)
    files = [file for file in [*dataset.annotations.values(), dataset.sheet] if file and not is_remote(file)]
    return list(dict.fromkeys(Path(file).parent.as_posix() for file in files))


class VideoIndex(TableIndex):
    """The videos of a run. A path that exists is never relocated, even if it leads out of the roots."""

    @classmethod
    def of(cls, dataset: FitDataset) -> "VideoIndex":
        """Index the videos of a dataset."""
        return cls(dataset.videos, dataset.is_relocated, label_folders(dataset))

    @property
    def new_folder(self) -> str:
        """The folder that was given with ``--videos``, or an empty string."""
        return self.roots[0] if self.is_relocated else ""

    def as_written(self, name: str) -> str | None:
        """Return the file at a path that would otherwise be relocated, if there is one."""
        for base in self.bases if self.is_relocated else ():
            path = Path(os.path.normpath(Path(base, name.replace("\\", "/"))))
            if path.is_file():
                return path.as_posix()
        return None

    def relocated(self, name: str) -> str | None:
        """Find a path in the first root by dropping its leading folders, unless it exists ``as_written``."""
        return None if self.as_written(name) else super().relocated(name)

    def find(self, name: str, labels: Sequence[str] = ()) -> str | None:
        """Find a video ``as_written``, or else as ``TableIndex.find`` does."""
        return self.as_written(name) or super().find(name, labels)

    def relocate_regions(self, regions: Regions) -> dict[str, list[Region]]:
        """Key the regions of ``relocated`` videos by the absolute paths of those videos."""
        return {(path and self.relocated(path)) or path: list(boxes) for path, boxes in regions.items()}


def find_file(row: Row, index: VideoIndex) -> tuple[str, bool]:
    """Find the video that a row refers to, and return its path and whether the row spelled that path exactly.

    A path from another computer is matched by as many of its last components as possible.

    Raises:
        UserError: If no video or several videos match, or if the folders in the path contradict those of the video.
    """
    file = index.find(row.path)
    if file and index.is_exact(row.path, file) and split_suffix(row.path)[1] == split_suffix(file)[1]:
        return file, True
    if file and index.relocated(row.path):
        return file, False
    parts = path_parts(row.path)
    is_foreign = row.is_foreign or PureWindowsPath(row.path).anchor or "\\" in row.path
    for first in range(len(parts) if is_foreign else min(1, len(parts))):
        # Roots may overlap.
        files = list(dict.fromkeys(index.ending_in(parts[first:])))
        # A camera's raw stream is often stored next to a copy in a container.
        files = [file for file in files if split_suffix(file)[1] not in RAW_SUFFIXES] or files
        if len(files) > 1:
            raise UserError(f"{row.path} matches both {' and '.join(files[:2])}. Add its folder to the path.")
        if files and not ends_alike(row.path, index.relative(files[0])):
            raise UserError(unconfirmed_match(row.path, files[0]))
        if files:
            return files[0], False
    if row.is_foreign and _UPLOAD_PREFIX.match(row.path):
        # Label Studio gives uploads a random prefix, which the originals lack.
        return find_file(row._replace(path=_UPLOAD_PREFIX.sub("", row.path)), index)[0], False
    if row.is_implied:
        raise UserError(
            f"the table has no column of video paths, and there is no video with its name, {Path(row.path).name}, in "
            f"{', '.join(index.roots)}. Name the column with --columns path=COLUMN."
        )
    raise UserError(f"there is no file {row.path} in {', '.join(index.roots)}.")
