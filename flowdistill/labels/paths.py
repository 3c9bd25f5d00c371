"""Find the video that a path in a label file, a sheet or a regions file leads to.

The answer depends only on the path, the options and the files that exist now, and never on the history of a run.
"""

import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath, PureWindowsPath

from flowdistill.runs.dataset import FitDataset
from flowdistill.temporal.regions import Region, Regions
from pipeline_lib.datasets.annotation_files import composed
from pipeline_lib.datasets.matching import FileIndex, video_stem
from pipeline_lib.utils.platforms import shell_command
from pipeline_lib.utils.storage import as_path, is_remote


def path_parts(name: str) -> list[str]:
    """Split a path from any platform into its components, without its drive and without ``..``."""
    path = PureWindowsPath(composed(name))
    return [part for part in path.parts if part not in (path.anchor, "..")]


def path_tails(name: str) -> Iterator[str]:
    """Yield a path without none, one, two and so on of its leading folders."""
    parts = path_parts(name)
    return ("/".join(parts[first:]) for first in range(len(parts)))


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


def is_from_elsewhere(name: str) -> bool:
    """Return whether a path is absolute and leads nowhere, as after a project has been copied to another computer."""
    return not is_remote(name) and bool(PureWindowsPath(name).anchor) and not Path(name).exists()


def unconfirmed_match(name: str, file: str) -> str:
    """Explain that a path does not exist, and propose a video that has the same name in a different folder."""
    folder = file.rpartition("/")[0]
    return (
        f"{name} does not exist, and {file} has the same name but is in a different folder. If that is the right "
        f"video, correct the path, or pass `--videos {shell_command([folder])}`."
    )


def number_twins(contents: Mapping[str, str]) -> dict[str, str]:
    """Append ``#2``, ``#3`` and so on to the digests of identical files, so that each can have labels of its own."""
    numbered = {}
    counts: Counter[str] = Counter()
    for file, content in sorted(contents.items()):
        counts[content] += 1
        numbered[file] = f"{content}#{counts[content]}" if counts[content] > 1 else content
    return numbered


class VideoIndex(FileIndex):
    """An index in which a path may lack its leading folders, if the user has said where the videos are now.

    Args:
        roots: The folders to search.
        is_relocated: Whether the first root was given with ``--videos``. The path ``videos/day1/a.mp4`` then leads to
            ``videos/day1/a.mp4``, ``day1/a.mp4`` or ``a.mp4`` in that folder, whichever exists first.
    """

    def __init__(self, roots: Sequence[str], is_relocated: bool = False) -> None:
        super().__init__(roots)
        self.is_relocated = is_relocated

    @classmethod
    def of(cls, dataset: FitDataset) -> "VideoIndex":
        """Index the videos of a dataset."""
        return cls(dataset.videos, dataset.is_relocated)

    @property
    def new_folder(self) -> str:
        """The folder that was given with ``--videos``, or an empty string."""
        return self.roots[0] if self.is_relocated else ""

    def is_exact(self, name: str, file: str) -> bool:
        """Return whether a path leads to a file from one of the roots, possibly without its suffix."""
        spellings = {os.path.normpath(spelling) for spelling in _spellings(file)}
        return any(os.path.normpath(as_path(root) / name) in spellings for root in self.roots)

    def relocated(self, name: str) -> str | None:
        """Find a path in the first root by dropping its leading folders, if those may have been moved."""
        if not self.roots or name in self._paths or not (self.is_relocated or is_from_elsewhere(name)):
            return None
        for tail in path_tails(name):
            path = f"{self.roots[0].removesuffix('/')}/{tail}"
            files = [file for file in self.ending_in([PurePosixPath(tail).name]) if path in _spellings(file)]
            if len(files) == 1:
                return files[0]
        return None

    def find(self, name: str, labels: Sequence[str] = ()) -> str | None:
        """Find a video as ``FileIndex.find`` does, unless it is ``relocated``."""
        return self.relocated(name) or super().find(name, labels)

    def relocate_regions(self, regions: Regions) -> dict[str, list[Region]]:
        """Key the regions of ``relocated`` videos by the absolute paths of those videos."""
        return {(path and self.relocated(path)) or path: list(boxes) for path, boxes in regions.items()}


def _spellings(file: str) -> tuple[str, ...]:
    folder, _, name = file.rpartition("/")
    return file, composed(file), video_stem(file), f"{folder}/{composed(name)}"
