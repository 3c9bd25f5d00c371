"""Match the paths in labels, sheets and regions with videos that have been moved or renamed since."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import PurePosixPath, PureWindowsPath

from pipeline_lib.datasets.annotation_files import composed


def _parts(name: str) -> tuple[str, ...]:
    path = PureWindowsPath(composed(name))
    return tuple(part for part in path.parts if part not in (path.anchor, ".."))


def _overlap(first: Sequence[str], second: Sequence[str]) -> int:
    """Return the length of the shorter path if the longer path ends with it, and 0 otherwise."""
    length = min(len(first), len(second))
    return length if first[-length:] == second[-length:] else 0


class MovedVideos:
    """Finds videos by a path whose leading folders may no longer exist.

    Args:
        root: The folder that holds the videos now.
        files: The paths of all videos below that folder.
        renamed: The path below ``root`` for each former path that does not lead to the right video on its own.

    Examples:
        >>> moved = MovedVideos("/disk", ["/disk/day1/a.mp4", "/disk/7.mp4"], {"day1/b.mp4": "7.mp4"})
        >>> moved.find("videos/day1/a.mp4"), moved.find("videos/day1/b.mp4"), moved.find("videos/day2/a.mp4")
        (['/disk/day1/a.mp4'], ['/disk/7.mp4'], [])
    """

    def __init__(self, root: str, files: Iterable[str], renamed: Mapping[str, str]) -> None:
        by_name = {file.removeprefix(root).lstrip("/"): file for file in files}
        self._current_paths = set(by_name.values())
        new_names = set(renamed.values())
        self._files = {_parts(name): file for name, file in by_name.items() if name not in new_names}
        self._files |= {_parts(former): by_name[name] for former, name in renamed.items() if name in by_name}

        self._listed = list(self._files)
        # The user may also have corrected a path, so the new name of a renamed video works too.
        self._files = {_parts(name): file for name, file in by_name.items()} | self._files

        self._by_filename = defaultdict(list)
        for parts in self._files:
            self._by_filename[parts[-1]].append(parts)
            self._by_filename[PurePosixPath(parts[-1]).stem].append(parts)

    def _best(self, overlaps: Mapping[tuple[str, ...], int]) -> dict[str, str]:
        longest = max([1, *overlaps.values()])
        return {"/".join(parts): self._files[parts] for parts, length in overlaps.items() if length == longest}

    def find(self, name: str) -> list[str]:
        """Return the videos that share the longest end with a path, which may omit the suffix."""
        if name in self._current_paths:
            return [name]
        *folders, filename = _parts(name) or [""]
        candidates = self._by_filename.get(filename, [])
        exact = [parts for parts in candidates if list(parts[:-1]) == folders]
        overlaps = {parts: _overlap(parts, (*folders, parts[-1])) for parts in exact or candidates}
        return list(self._best(overlaps).values())

    def expand(self, pattern: str) -> dict[str, str]:
        """Return the videos in a folder, or the videos that match a wildcard, keyed by their former path."""
        *folders, last = _parts(pattern) or [""]
        overlaps = {}
        for parts in self._listed:
            if fnmatchcase(parts[-1], last):
                overlaps[parts] = _overlap(parts, (*folders, parts[-1]))
            else:
                overlaps[parts] = _overlap(parts[:-1], (*folders, last))
        return self._best(overlaps)
