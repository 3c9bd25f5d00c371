"""Find the video that a path in a user's table leads to, in the workflow and in ``fit`` alike."""

import itertools
import os
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path, PurePosixPath, PureWindowsPath
from statistics import mode

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.annotation_files import annotation_paths, composed, raise_bad_rows
from pipeline_lib.datasets.label_tables import KINETICS_NAME, LabelTable, split_labels
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES, FileIndex, class_spelling, split_suffix, video_stem
from pipeline_lib.datasets.schema import LabelNotes, ListedVideo, Listing
from pipeline_lib.utils.errors import first_few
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


def video_folders(tables: Sequence[Path], columns: Mapping[str, str]) -> list[str]:
    """Return the folders to search for the videos of tables in one folder: that, and any that their paths lead to."""
    base = tables[0].parent
    paths = [path for table in tables for path in LabelTable(table, columns, LabelNotes(), needs_labels=False).paths()]
    folders = sorted({as_path(os.path.normpath(base / path)).parent for path in paths})
    outside = [folder for folder in folders if not folder.is_relative_to(base) and folder.is_dir()]
    needs_own_folder = len(outside) < len(folders) or not outside or not all(map(os.path.isabs, paths))

    if len({folder.drive for folder in outside}) == 1:
        common = as_path(os.path.commonpath(outside))
        # Searching a whole disk would take too long.
        if len(common.parts) > 2:
            outside = [common]
    return list(map(str, [base, *outside] if needs_own_folder else outside))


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

    def strays(self, table: LabelTable) -> dict[str, str]:
        """Map each path of a table whose video is probably missing to the namesake that ``find`` would take for it.

        A table may omit the leading folders of its paths, or come from another machine. But then none of its paths may
        lead straight to a video, and all paths of a subset must be off in the same way.
        """
        rows = table.parse(lambda row: (row["path"], split_labels(row["label"]), row.get("subset", "")))
        classes = set(map(class_spelling, {label for _, labels, _ in rows for label in labels}))
        matches = defaultdict(list)
        has_direct_paths = {True: False, False: False}
        for name, labels, subset in rows:
            file = self.find(name, labels)
            # The name of a segment of Kinetics is unique, wherever its file lies.
            if file is None or is_remote(name) or KINETICS_NAME.fullmatch(name):
                continue
            # Absolute paths may come from several machines, so they are compared only within their folder.
            is_absolute = bool(PureWindowsPath(name).anchor)
            peers = str(PureWindowsPath(name).parent) if is_absolute else subset
            offset = self._offset(name, file, classes)
            if offset:
                matches[is_absolute, peers].append((name, file, offset))
            else:
                has_direct_paths[is_absolute] = True

        strays: dict[str, str] = {}
        for (is_absolute, _), displaced in matches.items():
            usual = "" if has_direct_paths[is_absolute] else mode(offset for _, _, offset in displaced)
            strays |= {name: file for name, file, offset in displaced if offset != usual}
        return strays

    def _offset(self, name: str, file: str, classes: Container[str] = ()) -> str:
        """Describe the folders and the suffix by which a path differs from its file, or return "" if it is exact.

        The folder of one of the ``classes`` is written as ``*``.
        """
        suffix = split_suffix(name)[1]
        has_suffix = self.folders or suffix not in VIDEO_SUFFIXES or suffix in file.rpartition("/")[2].lower()
        other_suffix = "" if has_suffix else split_suffix(file)[1]

        paths = (as_path(root) / forward_slashes(name) for root in (*self.bases, *self.roots))
        folders = {composed(os.path.normpath(path.parent)) for path in paths}
        parent = as_path(file).parent
        if composed(os.path.normpath(parent)) in folders:
            return other_suffix
        # A table and a root may spell the same folder differently.
        if self._on_disk(name) == parent.resolve() / file.rpartition("/")[2]:
            return ""

        num_stated = 1 if PureWindowsPath(name).anchor else len(path_parts(name))
        *parents, folder = ["", "", *file.split("/")][:-num_stated]
        return "/".join([*parents, "*" if class_spelling(folder) in classes else folder, other_suffix])

    def refuse_strays(self, table: LabelTable, files: Container[str] | None = None) -> None:
        """Raise ``UserError`` if a table has ``strays``. With ``files``, only namesakes among these count."""
        problems = []
        for name, file in self.strays(table).items():
            if files is None or file in files:
                problems.append(
                    f"{table.path}: there is no video {name} where the other paths lead. If it means {file}, correct "
                    "its path. Otherwise, restore the video or remove its rows."
                )
        raise_bad_rows(problems)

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
            if not others or video.path not in files or self.relocated(name) or not self._offset(name, video.path):
                continue
            classes = set(map(class_spelling, video.labels))
            if [file for file in files if class_spelling(Path(file).parent.name) in classes] != [video.path]:
                hint = "Add its folder to the path, or set `videos` to the folder that holds only one of them."
                problems.append(f"{name} matches both {video.path} and {others[0]}. {hint}")
        raise_bad_rows(problems)


def refuse_missing(videos: Sequence[ListedVideo], index: FileIndex, listing: Listing) -> None:
    """Raise ``UserError`` if a video has no file, unless it is from Kinetics, of which no copy is complete."""
    missing = [video.names[0] for video in videos if not video.path and not video.reason]
    source = first_few(listing.sources.values())
    raise_bad_rows([f"{source}: {missing_video(name, index)}" for name in missing if not KINETICS_NAME.fullmatch(name)])


def missing_video(name: str, index: FileIndex) -> str:
    """Explain that a path in a table leads to no video."""
    return (
        f"there is no video {name} in {', '.join(index.roots)}. Correct its path or remove its rows. If all videos are "
        "in another folder, pass --videos FOLDER."
    )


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
