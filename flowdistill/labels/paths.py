"""Find the video that a path in a label file, a sheet or a regions file leads to.

A path that exists always means that file. Otherwise, it follows a video that the run has seen there before.
"""

import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, product
from pathlib import Path, PureWindowsPath
from typing import NamedTuple

from flowdistill.runs.dataset import FitDataset
from flowdistill.temporal.events import Row
from flowdistill.temporal.regions import Region, Regions, names_video, regions_for
from pipeline_lib.datasets.matching import RAW_SUFFIXES, split_suffix, video_stem
from pipeline_lib.datasets.table_paths import TableIndex, is_from_elsewhere, path_parts, table_folders
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import shell_command
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.content import hash_file

OWN_FOLDER_HINT = (
    "Each label file is matched with the videos in its own folder. Move it next to its videos, or pass `--videos "
    "FOLDER` with a folder that holds the videos of all label files."
)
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


def is_below(file: str, folders: Iterable[str]) -> bool:
    """Return whether a path lies in any of the folders, at any depth."""
    return any(map(as_path(file).is_relative_to, folders))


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


def checksums(files: Iterable[str]) -> dict[str, str]:
    """Return the checksum by which labels refer to each file. Files that cannot be read are left out."""
    contents = {}
    for file in files:
        with suppress(OSError):
            contents[file] = hash_file(as_path(file), whole=False)
    return contents


def identical_namesakes(files: Collection[str], in_use: Collection[str]) -> dict[str, str]:
    """Map the videos of a label file to those in use with the same name and content, as in two copies of a project.

    Videos that the label file itself tells apart stay separate.
    """
    namesakes = defaultdict(list)
    for other in sorted(set(in_use).difference(files)):
        namesakes[as_path(other).stem].append(other)
    added = [file for file in sorted(set(files).difference(in_use)) if as_path(file).stem in namesakes]
    contents = checksums({*added, *(other for file in added for other in namesakes[as_path(file).stem])})

    originals = {}
    for file in filter(contents.get, added):
        candidates = namesakes[as_path(file).stem]
        twins = [other for other in candidates if contents.get(other) == contents[file]]
        if twins:
            originals[file] = max(twins, key=partial(shared_tail, file))
            candidates.remove(originals[file])
    return originals


class Relocation(NamedTuple):
    """Where to look for a path that does not exist.

    Attributes:
        folder: The folder that was given with ``--videos``, or an empty string.
        moved: The current file for each former path.
    """

    folder: str = ""
    moved: Mapping[str, str] = {}

    @classmethod
    def of(cls, dataset: FitDataset) -> "Relocation":
        """Describe where the videos of a dataset have gone."""
        return cls(dataset.videos[0] if dataset.is_relocated else "", dataset.whereabouts.paths)


IN_PLACE = Relocation()


def label_folders(dataset: FitDataset) -> list[str]:
    """List the local folders in which the paths of a dataset are looked up before its folders of videos."""
    if not dataset.is_relocated:
        return table_folders(dataset)
    files = [file for file in [*dataset.annotations.values(), dataset.sheet] if file and not is_remote(file)]
    return list(dict.fromkeys(Path(file).parent.as_posix() for file in files))


class VideoIndex(TableIndex):
    """The videos of a run. A path that exists is never relocated, even if it leads out of the roots.

    Attributes:
        other_folders: Where the run's other label files have their videos. A video that has been moved away from
            there is followed only if a path names its former place exactly.
    """

    def __init__(
        self, roots: Sequence[str], is_relocated: bool = False, bases: Sequence[str] = (), moved: Mapping[str, str] = {}
    ) -> None:
        super().__init__(roots, is_relocated, bases)
        self.relocation = Relocation(self.roots[0] if is_relocated and roots else "", moved)
        self.other_folders: Collection[str] = ()
        self._former_paths = defaultdict(list)
        self._destinations = set(moved.values())
        for path in moved:
            self._former_paths[video_stem(path_parts(path)[-1])].append(path)

    @classmethod
    def of(cls, dataset: FitDataset) -> "VideoIndex":
        """Index the videos of a dataset."""
        return cls(dataset.videos, dataset.is_relocated, label_folders(dataset), dataset.whereabouts.paths)

    def moved_file(self, name: str) -> str | None:
        """Return the current file of the video that a path used to lead to, unless that path leads to a file now."""
        parts = path_parts(name) if self._former_paths else []
        if not parts or any((as_path(folder) / name).is_file() for folder in self.bases or self.roots):
            return None

        def rank(path: str) -> tuple[bool, int]:
            return self.is_exact(name.replace("\\", "/"), path), shared_tail(name, path)

        formers = [path for path in self._former_paths.get(video_stem(parts[-1]), ()) if self._may_mean(name, path)]
        if not formers:
            return None
        # The video that has moved may only be a namesake, which another label file means.
        unmoved = [file for file in self.ending_in(parts[-1:]) if file not in self._destinations]
        best = max(map(rank, [*formers, *unmoved]))
        files = {self.relocation.moved[path] for path in formers if rank(path) == best}
        return files.pop() if len(files) == 1 else None

    def _may_mean(self, name: str, former: str) -> bool:
        """Return whether a path could have been matched with a video while that was at its former path."""
        if is_below(former, self.other_folders) and not is_below(former, [*self.bases, *self.roots]):
            return self.is_exact(name, former)
        file_name = path_parts(name)[-1]
        if file_name not in (video_stem(file_name), path_parts(former)[-1]):
            return False
        may_have_other_folders = bool(self.roots) and (self.is_relocated or is_from_elsewhere(name))
        return ends_alike(name, former) or (may_have_other_folders and ends_alike(name, self.relative(former)))

    def as_written(self, name: str) -> str | None:
        """Return the file at a path that would otherwise be relocated, if there is one."""
        for base in self.bases if self.is_relocated else ():
            path = Path(os.path.normpath(Path(base, name.replace("\\", "/"))))
            if path.is_file():
                return path.as_posix()
        return None

    def relocated(self, name: str) -> str | None:
        """Follow a moved video, or drop the leading folders of a path, unless it exists ``as_written``."""
        return None if self.as_written(name) else self.moved_file(name) or super().relocated(name)

    def find(self, name: str, labels: Sequence[str] = ()) -> str | None:
        """Find a video ``as_written``, or else as ``TableIndex.find`` does."""
        return self.as_written(name) or super().find(name, labels)

    def region_path(self, file: str) -> str:
        """Name a video in a file of regions: relative to its root, and with more folders if that fits a namesake."""
        roots = [root for root in self.roots if file.startswith(f"{root}/")]
        if not roots:
            return file

        folders = roots[0].split("/")
        path = file.removeprefix(f"{roots[0]}/")
        others = set(self.files()) - {file}
        while folders and any(names_video(path, other) for other in others):
            path = f"{folders.pop()}/{path}"
        return path

    def relocate_regions(self, regions: Regions) -> dict[str, list[Region]]:
        """Add the regions of the videos that have moved, keyed by the absolute paths of those videos."""
        relocated = {}
        for path, boxes in regions.items():
            file = path and not self.moved_file(path) and self.relocated(path)
            relocated[file or path] = list(boxes)
        for former, file in self.relocation.moved.items():
            old_keys = {path for path in regions if names_video(path, former)}
            new_keys = {path for path in regions if names_video(path, file)}
            if new_keys < old_keys:
                relocated[file] = regions_for(regions, former)
        return relocated


def source_indexes(dataset: FitDataset) -> dict[str, VideoIndex]:
    """Index the videos that each of a dataset's ``sources`` finds on its own."""
    sources = dataset.sources()
    folders = {name: (*label_folders(source), *source.videos) for name, source in sources.items()}
    # Label files in the same folder share an index, so that the folder is searched only once.
    indexes: dict[tuple[str, ...], VideoIndex] = {}
    for name, own_folders in folders.items():
        if own_folders not in indexes:
            indexes[own_folders] = VideoIndex.of(sources[name])
            indexes[own_folders].other_folders = set(chain(*folders.values())).difference(own_folders)
    return {name: indexes[own_folders] for name, own_folders in folders.items()}


def find_file(row: Row, index: VideoIndex) -> tuple[str, bool]:
    """Find the video that a row refers to, and return its path and whether the row spelled that path exactly.

    A path from another computer is matched by as many of its last components as possible.

    Raises:
        UserError: If no video or several videos match, or if the folders in the path contradict those of the video.
    """
    file = row.path if row.is_located else index.moved_file(row.path)
    if file:
        return file, True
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
    hint = f" {OWN_FOLDER_HINT}" if index.other_folders and not index.is_relocated else ""
    raise UserError(f"there is no file {row.path} in {', '.join(index.roots)}.{hint}")
