"""Choose a manifest's videos: match the annotated ones to files on disk, and apply the dataset's filter."""

import hashlib
import math
import os
import stat
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import closing, suppress
from itertools import takewhile
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.config.data import Filter
from pipeline_lib.datasets.annotation_files import composed, read_lines
from pipeline_lib.datasets.schema import ListedVideo
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import forward_slashes, normalize_path, relative_path
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.content import hash_file

RAW_SUFFIXES = frozenset([".h264", ".264", ".h265", ".265", ".hevc", ".mjpeg", ".mjpg", ".m2v"])
"""Video streams without a container."""
VIDEO_SUFFIXES = RAW_SUFFIXES.union(
    [".mp4", ".mkv", ".webm", ".avi", ".mov", ".m4v", ".mpg", ".mpeg", ".flv", ".wmv", ".3gp", ".ts", ".mts", ".m2ts"],
    [".asf", ".mxf", ".ogv", ".vob", ".dv", ".y4m", ".nut", ".3g2", ".f4v", ".qt", ".m2t", ".dav"],
)
# Videos, and what commonly lies beside them and is not worth a warning.
KNOWN_SUFFIXES = VIDEO_SUFFIXES.union(
    [".csv", ".tsv", ".txt", ".md", ".json", ".jsonl", ".yaml", ".yml", ".xml", ".html", ".pdf", ".xlsx", ".docx"],
    [".srt", ".log", ".py", ".sh", ".ini", ".db", ".jpg", ".jpeg", ".png", ".wav", ".mp3"],
    [".npy", ".npz", ".h5", ".pickle", ".parquet", ".safetensors"],
)
UNKNOWN_FILES = "Files with an unknown suffix are skipped: {}. If they are videos, convert them to .mp4 or .mkv."
YOUTUBE_ID_LENGTH = 11
_SYSTEM_FOLDERS = frozenset(["lost+found", "System Volume Information", "$RECYCLE.BIN", "$Recycle.Bin"])
_MAX_FILES_READ = 2000
_MAX_BYTES_READ = 256 << 20

_Entry = os.DirEntry[str] | Path


def is_hidden(name: str) -> bool:
    """Return whether to skip a name: dotfiles, the lock files of Office, and the system folders of a disk."""
    return name.startswith((".", "~$")) or name in _SYSTEM_FOLDERS


def split_suffix(name: str) -> tuple[str, str]:
    """Split a file name into its stem and lowercase suffix, like ``os.path.splitext`` but faster."""
    stem, dot, suffix = name.rpartition(".")
    return (stem, dot + suffix.lower()) if stem and "/" not in suffix else (name, "")


def _prefix(folder: str) -> str:
    """Return what the paths below a folder start with. The root of a drive, such as ``E:/``, already ends in ``/``."""
    return folder if folder.endswith("/") else f"{folder}/"


def video_stem(name: str) -> str:
    """Remove all video suffixes from a name. Downloaders that merge streams leave two, as in ``ID.mp4.mkv``."""
    stem, suffix = split_suffix(name)
    return video_stem(stem) if suffix in VIDEO_SUFFIXES else name


def video_id(path: str) -> str:
    """Remove a path's video suffix. The path of a folder of frames has none, even if it contains a dot."""
    stem, suffix = split_suffix(path)
    return stem if suffix in VIDEO_SUFFIXES else path


def _is_folder(entry: _Entry) -> bool:
    """Return ``entry.is_dir()``, or False for a symlink loop."""
    try:
        return entry.is_dir()
    except OSError:
        return False


def _is_no_frame(entry: _Entry) -> bool:
    stem, suffix = split_suffix(entry.name)
    return suffix not in (".jpg", ".jpeg", ".png") or not stem[-1].isdecimal()


def _walk(
    root: str, folders: bool, skip_frames: bool = False, any_suffix: bool = False
) -> Iterator[tuple[str, _Entry]]:
    """Yield the path and the directory entry of the videos, or of the ``folders``, below ``root`` in sorted order.

    Links to folders are followed unless they form a cycle. ``skip_frames`` leaves a subfolder at its first numbered
    image, so that millions of frames are not listed. An unreadable folder is an error, as its videos would seem lost.
    With ``any_suffix``, other files are yielded too.
    """
    stack = [root]
    while stack:
        folder = stack.pop()
        try:
            entries: Any = as_path(folder).iterdir() if is_remote(folder) else os.scandir(folder)
            with closing(entries):
                scanned = takewhile(_is_no_frame, entries) if skip_frames and folder != root else entries
                children = {entry.name: entry for entry in scanned if not is_hidden(entry.name)}
        except OSError as error:
            raise UserError(f"{folder} cannot be searched: {error.strerror}.") from error

        subfolders = []
        prefix = _prefix(folder)
        for name in sorted(children):
            entry = children[name]
            path = prefix + name
            if not _is_folder(entry):
                if any_suffix or (not folders and split_suffix(name)[1] in VIDEO_SUFFIXES):
                    yield path, entry
            elif not entry.is_symlink() or not Path(folder).resolve().is_relative_to(Path(path).resolve()):
                subfolders.append(path)
                if folders:
                    yield path, entry
        stack.extend(reversed(subfolders))


def files_below(root: str) -> list[str]:
    """List the files of any kind below ``root`` that are not hidden."""
    return [path for path, _ in _walk(as_path(root).as_posix(), folders=False, any_suffix=True)]


def folders_below(root: str) -> Iterator[str]:
    """Yield the folders below ``root`` that are not hidden, without listing the frames in them."""
    return (path for path, _ in _walk(as_path(root).as_posix(), folders=True, skip_frames=True))


def user_files(root: str) -> list[str]:
    """List the relative paths of the files below ``root``, except for those in the output folders of ``fit``."""
    names = [file.removeprefix(_prefix(as_path(root).as_posix())) for file in files_below(root)]
    runs = tuple(name.removesuffix("config.yaml") for name in names if name.endswith("/config.yaml"))
    return [name for name in names if not name.startswith(runs)]


def video_sizes(roots: Sequence[str]) -> Iterator[int]:
    """Yield the size in bytes of each video below the given folders, except for broken links."""
    for root in roots:
        for _, entry in _walk(root, folders=False):
            with suppress(OSError):
                yield entry.stat().st_size


def videos_fingerprint(roots: Sequence[str], folders: bool = False, timeout: float = math.inf) -> str:
    """Fingerprint the videos in the given folders, quickly enough to run whenever the workflow is planned.

    Up to 2,000 local files count by their content (above 256 MiB in total, by size, head and tail). Larger datasets,
    object storage and folders of frames count by size and modification time; a false alarm there only builds the
    manifest again. Where the folders are does not count.

    Raises:
        TimeoutError: If listing the files takes more than ``timeout`` seconds.
    """
    deadline = time.monotonic() + timeout
    identities = []
    sizes = {}
    for position, root in enumerate(roots):
        prefix = _prefix(root)
        for path, entry in _walk(root, folders, skip_frames=folders):
            name = f"{position}/{path.removeprefix(prefix)}"
            if time.monotonic() > deadline:
                raise TimeoutError(f"Listing {root} takes more than {timeout:g} s.")
            try:
                status = entry.stat()
            except OSError:
                identities.append((path, name, "unreadable"))
                continue
            identities.append((path, name, f"{status.st_size} {status.st_mtime_ns // 10**9} {status.st_mode}"))
            if len(identities) <= _MAX_FILES_READ and stat.S_ISREG(status.st_mode) and not is_remote(root):
                sizes[path] = status.st_size

    whole = sum(sizes.values()) <= _MAX_BYTES_READ
    hasher = hashlib.sha256()
    for path, name, identity in identities:
        if len(identities) <= _MAX_FILES_READ and path in sizes:
            try:
                identity = hash_file(Path(path), whole)
            except OSError:
                identity = "unreadable"
        hasher.update(os.fsencode(f"{name} {identity}\n"))
    return hasher.hexdigest()


def class_spelling(label: str) -> str:
    """Normalize a class name for comparison with directory names."""
    return "".join(c for c in composed(label).lower().replace(" ", "_") if c not in "()'\"")


class FileIndex:
    """An index of video files by path and by name.

    Args:
        roots: The directories to search. If a name occurs in several of them, the first one wins.
        folders: Index directories of frames instead of files.
    """

    def __init__(self, roots: Sequence[str], folders: bool = False) -> None:
        self.roots = [as_path(root).as_posix() for root in roots]
        self.folders = folders
        self._paths: dict[str, str] = {}
        self._by_stem: dict[str, list[str]] = defaultdict(list)
        self._objects: dict[str, Path] = {}
        self.num_files = 0
        for root in self.roots:
            for path, entry in _walk(root, folders):
                if isinstance(entry, Path):
                    self._objects[path] = entry
                self.num_files += 1
                # Annotations and file systems may use different Unicode normal forms. An exact match wins.
                self._paths[path] = path
                self._paths.setdefault(composed(path), path)
                name = composed(path.rsplit("/", 1)[1])
                self._by_stem[name if folders else split_suffix(name)[0]].append(path)

        # Files with several suffixes come last, so that `ID.mp4` is preferred to `ID.mp4.mkv`.
        for stem in [] if folders else [stem for stem in self._by_stem if "." in stem]:
            if video_stem(stem) != stem:
                self._by_stem[video_stem(stem)] += self._by_stem[stem]

    def file(self, path: str) -> Path:
        """Return a video's ``Path``. In object storage it has its status from the listing, which saves a request."""
        return self._objects.get(path) or as_path(path)

    def relative(self, path: str) -> str:
        """Return an indexed path relative to the first root, so that it stays valid when the project is moved."""
        is_local = not is_remote(path) and not is_remote(self.roots[0])
        if is_local and not path.startswith(_prefix(self.roots[0])):
            return relative_path(path, self.roots[0])
        return path.removeprefix(_prefix(self.roots[0]))

    def about(self) -> str:
        """Describe the index for error messages: its size and an example path."""
        noun = "folder" if self.folders else "video"
        if not self.num_files:
            return "no folder lies there" if self.folders else "no video lies there; for frames, set `frame_folders`"
        return f"{self.num_files:,} {noun}(s) found, e.g. {next(iter(self._paths))}"

    def find(self, name: str, labels: Sequence[str] = ()) -> str | None:
        """Find a video by relative path or bare name, with or without suffix. Return None if there is no match.

        A relative path must match the end of a file's path, and an exact match under a root wins. Among files with the
        same name, prefer one in a directory named after one of ``labels``, then one with the given suffix, then root
        order.
        """
        if is_remote(name):
            return self._paths.get(str(as_path(name)))

        name = forward_slashes(name)
        normalized = normalize_path(name)
        is_absolute = os.path.isabs(name)  # noqa: PTH117 (faster)
        for prefix in map(_prefix, self.roots):
            # Indexed paths keep any `..` or `.` in the root, so try both forms.
            paths = [normalized] if is_absolute else [prefix + normalized, normalize_path(prefix + name)]
            for path in paths:
                exact = self._paths.get(path) or self._paths.get(composed(path))
                if exact is not None:
                    return exact
        if name in self._paths:
            return name

        name = composed(name)
        stem, suffix = split_suffix(name)
        if self.folders or suffix not in VIDEO_SUFFIXES:
            stem = name
        folder, _, bare = stem.rpartition("/")
        candidates = self._by_stem.get(bare) or self._by_stem.get(video_stem(bare), [])
        if folder:
            tail = "/" + folder.strip("/").removeprefix("./")
            candidates = [path for path in candidates if composed(path.rsplit("/", 1)[0]).endswith(tail)]

        if len(candidates) > 1:
            candidates = sorted(candidates, key=lambda path: split_suffix(path)[1] != suffix)
            class_names = {class_spelling(label) for label in labels}
            for path in candidates:
                if class_spelling(path.rsplit("/", 2)[-2]) in class_names:
                    return path
        return candidates[0] if candidates else None

    def ending_in(self, parts: Sequence[str]) -> list[str]:
        """List the files whose paths end in these components. The suffix of the last one may be left out."""
        tail = composed("/".join(["", *parts]))
        if self.folders:
            paths = self._by_stem.get(video_stem(composed(parts[-1])), [])
            return [path for path in paths if composed(path).endswith(video_stem(tail))]

        stem, suffix = split_suffix(composed(parts[-1]))
        if suffix in VIDEO_SUFFIXES:
            return [path for path in self._by_stem.get(stem, []) if composed(path).endswith(tail)]
        paths = self._by_stem.get(composed(parts[-1]), [])
        return [path for path in paths if split_suffix(composed(path))[0].endswith(tail)]

    def files(self) -> list[str]:
        """List all paths."""
        return list(dict.fromkeys(self._paths.values()))

    def by_youtube_id(self) -> dict[str, list[str]]:
        """Group the paths by the first 11 characters of their names."""
        paths_by_id = defaultdict(list)
        for stem, paths in self._by_stem.items():
            # A file with several suffixes is indexed twice.
            if self.folders or video_stem(stem) == stem:
                paths_by_id[stem[:YOUTUBE_ID_LENGTH]].extend(paths)
        return paths_by_id


def match(videos: Sequence[ListedVideo], files: FileIndex, replacements: FileIndex | None = None) -> list[str]:
    """Find the file of each annotated video.

    Args:
        videos: The videos, whose ``names`` are tried in order.
        files: The dataset's video files.
        replacements: Files that take precedence. They match a video's first name or its ID. They also match its file
            name alone, or the first 11 characters of its ID (a YouTube ID), if no other video shares that.

    Returns:
        One path per video, or "" if it is not found.
    """
    prefix_counts = Counter(video.id[:YOUTUBE_ID_LENGTH] for video in videos)
    replacements_by_id = replacements.by_youtube_id() if replacements else {}
    first_names = {video.names[0] for video in videos} if replacements else ()
    name_counts = Counter(video_stem(name.rpartition("/")[2]) for name in first_names)
    paths = []
    for video in videos:
        path = None
        if replacements:
            path = replacements.find(video.names[0], video.labels) or replacements.find(video.id, video.labels)
            file_name = video_stem(video.names[0].rpartition("/")[2])
            if not path and name_counts[file_name] == 1:
                path = replacements.find(file_name, video.labels)
        prefix = video.id[:YOUTUBE_ID_LENGTH]
        if not path and prefix_counts[prefix] == 1 == len(replacements_by_id.get(prefix, ())):
            path = replacements_by_id[prefix][0]
        for name in video.names:
            path = path or files.find(name, video.labels)
        paths.append(path or "")
    return paths


def _lines(path: str) -> set[str]:
    return {line for line in read_lines(Path(path)) if not line.startswith("#")}


def _filter_ids(path: str) -> set[str]:
    """Read the file of ``filter.ids``, whose lines are IDs or the paths of videos."""
    return {video_stem(Path(line).name) if line.endswith((".mp4", ".mkv", ".webm")) else line for line in _lines(path)}


def unlisted_ids(videos: Sequence[ListedVideo], settings: Filter) -> list[str]:
    """Return the sorted entries of ``filter.ids`` that are neither the ID nor the YouTube ID of one of ``videos``."""
    if settings.ids is None:
        return []
    known = {id for video in videos for id in (video.id, video.id[:YOUTUBE_ID_LENGTH])}
    return sorted(_filter_ids(settings.ids) - known)


def _draw(
    videos: Sequence[ListedVideo],
    counts: dict[Any, int],
    rank: Callable[[ListedVideo], Any],
    part: Callable[[ListedVideo], object],
) -> list[ListedVideo]:
    """Keep the ``counts[subset]`` videos with the smallest ``rank`` in each ``(subset, part)`` bucket."""
    buckets: dict[tuple[str, object], list[ListedVideo]] = defaultdict(list)
    for video in videos:
        buckets[video.subsets[0], part(video)].append(video)
    kept: set[str] = set()
    for (subset, _), members in buckets.items():
        kept.update(video.id for video in sorted(members, key=rank)[: counts.get(subset)])
    return [video for video in videos if video.id in kept]


def _draw_from_each_split(
    videos: Sequence[ListedVideo], counts: dict[Any, int], rank: Callable[[ListedVideo], Any]
) -> list[ListedVideo]:
    """Keep every video that is among the ``counts[subset]`` with the smallest ``rank`` in a subset of any split."""
    buckets: dict[tuple[int, str], list[str]] = defaultdict(list)
    for video in sorted(videos, key=rank):
        for split, subset in enumerate(video.subsets):
            if subset:
                buckets[split, subset].append(video.id)

    kept: set[str] = set()
    for (_, subset), ids in buckets.items():
        kept.update(ids[: counts.get(subset)])
    return [video for video in videos if video.id in kept]


def apply_filter(
    videos: Sequence[ListedVideo], settings: Filter, unusable: Set[str] = frozenset()
) -> list[ListedVideo]:
    """Return the videos that pass a filter, in their original order.

    Sampling is from the annotations, not the files on disk, so the result does not depend on which files are missing.

    Args:
        videos: The annotated videos.
        settings: The filter. A YouTube ID in its ``ids`` matches all segments of that video.
        unusable: IDs that are sampled last if ``prefer_usable`` is set.

    Raises:
        UserError: If the filter asks for classes that the dataset lacks, or leaves no video.
    """

    def rank(video: ListedVideo) -> tuple[bool, bytes]:
        is_last = settings.prefer_usable and video.id in unusable
        return is_last, hashlib.sha256(f"{settings.seed}:{video.id}".encode()).digest()

    kept = list(videos)
    if settings.ids is not None:
        ids = _filter_ids(settings.ids)
        # An exact video ID matches only that video, even if it has the length of a YouTube ID.
        youtube_ids = {id for id in ids if len(id) == YOUTUBE_ID_LENGTH} - {video.id for video in kept}
        kept = [video for video in kept if video.id in ids or video.id[:YOUTUBE_ID_LENGTH] in youtube_ids]

    if settings.classes is not None:
        names = _lines(settings.classes)
        unknown = names - {label for video in videos for label in video.labels}
        if unknown:
            raise UserError(
                f"{settings.classes}: no video of the dataset has the label(s) {', '.join(sorted(unknown)[:5])}; "
                "one class name a line, spelled as in the annotations."
            )
        kept = [video for video in kept if names.intersection(video.labels)]

    if settings.largest_classes is not None:
        sizes = Counter(label for video in kept if video.subsets[0] == "train" for label in set(video.labels))
        names = set(sorted(sizes, key=lambda label: (-sizes[label], label))[: settings.largest_classes])
        kept = [video for video in kept if names.intersection(video.labels)]

    if settings.per_class:
        kept = _draw(kept, settings.per_class, rank, lambda video: video.labels)
    if settings.total and settings.each_split:
        kept = _draw_from_each_split(kept, settings.total, rank)
    elif settings.total:
        kept = _draw(kept, settings.total, rank, lambda _: None)
    if videos and not kept:
        raise UserError(f"the filter leaves no video: {settings}.")
    return kept


def filter_identity(settings: Filter) -> dict[str, Any]:
    """Serialize the filter for the manifest's digest, replacing file paths with their digests."""
    identity = settings.model_dump()
    for key in ("ids", "classes"):
        if identity[key] is not None:
            identity[key] = file_digest(Path(identity[key]))
    return identity
