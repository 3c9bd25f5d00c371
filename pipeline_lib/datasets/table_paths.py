"""Find the video that a path in a user's table leads to, in the workflow and in ``fit`` alike."""

import itertools
import os
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path, PurePosixPath, PureWindowsPath

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.annotation_files import annotation_paths, composed, raise_bad_rows
from pipeline_lib.datasets.matching import FileIndex, class_spelling, video_stem
from pipeline_lib.datasets.schema import ListedVideo
from pipeline_lib.utils.platforms import forward_slashes, normalize_path
from pipeline_lib.utils.storage import as_path, is_remote


def path_parts(name: str) -> list[str]:
    """Split a path from any platform into its components, without its drive and without ``..``."""
    path = PureWindowsPath(composed(name))
    return [part for part in path.parts if part not in (path.anchor, "..")]


def _path_tails(name: str) -> Iterator[str]:
    """Yield a path without none, one, two and so on of its leading folders."""
    parts = path_parts(name)
    return ("/".join(parts[first:]) for first in range(len(parts)))


def _is_from_elsewhere(name: str) -> bool:
    """Return whether a path is absolute and leads nowhere, as after a project has been copied to another computer."""
    return not is_remote(name) and bool(PureWindowsPath(name).anchor) and not Path(name).exists()


def table_folders(dataset: DatasetConfig) -> list[str]:
    """List the local folders that hold a dataset's tables of clips."""
    paths = annotation_paths(dataset).values() if dataset.format == "table" else ()
    return list(dict.fromkeys(path.parent.as_posix() for path in paths if not is_remote(path)))


class TableIndex(FileIndex):
    """An index in which a path is relative to its table, or lacks its leading folders if the videos have moved.

    Args:
        roots: The folders to search.
        bases: The folders of the tables. A path that leads from one of them to an indexed file means that file.
        folders: Index folders of frames instead of files.
    """

    def __init__(self, roots: Sequence[str], bases: Sequence[str] = (), folders: bool = False) -> None:
        super().__init__(roots, folders)
        self.bases = bases

    def is_exact(self, name: str, file: str) -> bool:
        """Return whether a path leads to a file from a table or a root, possibly without its suffix."""
        spellings = {os.path.normpath(spelling) for spelling in _spellings(file)}
        # A folder of frames lacks the suffix of its video.
        names = (name, video_stem(name)) if self.folders else (name,)
        paths = (as_path(root) / name for root in (*self.bases, *self.roots) for name in names)
        return any(os.path.normpath(path) in spellings for path in paths)

    def relocated(self, name: str) -> str | None:
        """Find a path beside its table or in the first root by dropping its leading folders, if those have moved."""
        if not self.roots or name in self._paths or not _is_from_elsewhere(name):
            return None
        for folder, tail in itertools.product([*self.bases, self.roots[0]], _path_tails(name)):
            path = f"{folder.removesuffix('/')}/{tail}"
            # Roots may overlap.
            files = {file for file in self.ending_in([PurePosixPath(tail).name]) if path in _spellings(file)}
            if len(files) == 1:
                return files.pop()
        return None

    def find(self, name: str, labels: Sequence[str] = ()) -> str | None:
        """Find a video as ``FileIndex.find`` does, unless it is ``relocated`` or its path leads to it from a table."""
        files = (self._paths.get(normalize_path(f"{base}/{name}")) for base in self.bases)
        file = self.relocated(name) or next(filter(None, files), None) or super().find(name, labels)
        if file is not None:
            return file

        # A table and a root may spell the same folder differently, for example through a symbolic link.
        path = self._on_disk(name)
        if path is None or path.parent not in self._indexed_folders:
            return None
        return self._paths.get(f"{self._indexed_folders[path.parent]}/{path.name}")

    def strays(self, names: Sequence[str]) -> list[str]:
        """Return the relative paths that ``find`` would match in another folder, although others lead to their videos.

        A table may omit the leading folders of all its paths. If only some paths need that search, their videos are
        probably missing, and the files that it finds merely have the same names.
        """
        is_in_place = {}
        for name in dict.fromkeys(names):
            file = self.find(name)
            if file is None or is_remote(name) or PureWindowsPath(name).anchor:
                continue
            paths = (as_path(root) / forward_slashes(name) for root in (*self.bases, *self.roots))
            folders = {composed(os.path.normpath(path.parent)) for path in paths}
            folder = composed(os.path.normpath(as_path(file).parent))
            is_in_place[name] = folder in folders or self._on_disk(name) is not None

        if not any(is_in_place.values()):
            return []
        return [name for name in is_in_place if not is_in_place[name]]

    def refuse_strays(self, videos: Sequence[ListedVideo]) -> None:
        """Raise ``UserError`` if videos have been matched with ``strays`` that are not in the folder of their class."""
        files = {}
        for video in videos:
            is_in_class_folder = class_spelling(Path(video.path).parent.name) in map(class_spelling, video.labels)
            if video.path and not is_in_class_folder:
                files[video.names[0]] = video.path

        problems = []
        for name in self.strays(list(files)):
            problems.append(
                f"there is no video {name} where the other paths of its table lead. If it means {files[name]}, add "
                "that folder to its path. Otherwise, restore the video or remove its rows."
            )
        raise_bad_rows(problems)

    def outside_roots(self, names: Sequence[str]) -> list[Path]:
        """Return the absolute paths of the videos that exist where their table says, but below none of the roots."""
        roots = [Path(root).resolve() for root in self.roots]
        paths = filter(None, map(self._on_disk, names))
        return [path for path in paths if not any(map(path.is_relative_to, roots))]

    def _on_disk(self, name: str) -> Path | None:
        """Return the existing path that a name leads to from a table, with its folder resolved."""
        for base in self.bases:
            path = Path(base, name)
            if os.path.exists(path):  # noqa: PTH110 (Path.exists raises for a folder that cannot be searched)
                return path.parent.resolve() / path.name
        return None

    @cached_property
    def _indexed_folders(self) -> dict[Path, str]:
        """Map each resolved folder to its spelling in the index."""
        folders = sorted({file.rpartition("/")[0] for file in self.files()})
        return {Path(folder).resolve(): folder for folder in folders}

    def refuse_ambiguous(self, videos: Sequence[ListedVideo]) -> None:
        """Raise ``UserError`` if a path is only the end of several files' paths, and the class does not decide."""
        problems = []
        for video in videos:
            if not video.path:
                continue
            name = video.names[0]
            files = self.ending_in(path_parts(name))
            others = [file for file in files if file != video.path]
            # A replacement is in another index.
            if not others or video.path not in files or self.relocated(name) or self.is_exact(name, video.path):
                continue
            classes = set(map(class_spelling, video.labels))
            if [file for file in files if class_spelling(Path(file).parent.name) in classes] != [video.path]:
                hint = "Add its folder to the path, or set `videos` to the folder that holds only one of them."
                problems.append(f"{name} matches both {video.path} and {others[0]}. {hint}")
        raise_bad_rows(problems)


def file_index(dataset: DatasetConfig) -> FileIndex:
    """Index the videos of a dataset, so that the names in its annotations can be matched with them."""
    folders = dataset.format_entry.folders_of_frames
    # Trees of frames often lie next to trees of flow images with the same names, so ambiguous paths are refused.
    if dataset.format == "table" or folders:
        return TableIndex(dataset.videos, bases=table_folders(dataset), folders=folders)
    return FileIndex(dataset.videos)


def _spellings(file: str) -> tuple[str, ...]:
    folder, _, name = file.rpartition("/")
    return file, composed(file), video_stem(file), f"{folder}/{composed(name)}"
