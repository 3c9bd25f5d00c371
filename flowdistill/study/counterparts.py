"""Find the file in this copy of a run that shows each video of another copy. Names never decide."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from flowdistill.frames.durations import probe_durations
from flowdistill.labels.paths import ends_alike, pair_paths
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import FitOptions, KnownVideo, LastFit, absolute_path, path_resolver
from flowdistill.study.changed_videos import describe_file, has_same_length
from flowdistill.study.codings.file_format import CodedVideo, CodingRecord, VideoRecord
from flowdistill.study.codings.recordings import number_twins
from flowdistill.study.codings.store import CodingStore
from flowdistill.study.review.recordings_view import Recordings
from flowdistill.study.review.session import Session
from flowdistill.study.thumbnails import ThumbnailStore, find_copy
from pipeline_lib.datasets.matching import video_stem
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.content import hash_file, printable

EXCLUDE_FROM_FINGERPRINT = True


class Counterpart(NamedTuple):
    """A file of this copy, with the ``video`` and the ``twin`` by which its records refer to it."""

    path: str
    video: CodedVideo
    twin: int = 1


def _known_copies(content: str, copies: Collection[tuple[str, str]]) -> set[str]:
    """Return the digests that a chain of confirmed copies connects with ``content``, including itself."""
    contents: set[str] = set()
    connected = {content}
    while connected != contents:
        contents = connected
        connected = contents.union(*(pair for pair in copies if not contents.isdisjoint(pair)))
    return contents


def _their_videos(other: Path, options: FitOptions | None, records: Iterable[VideoRecord]) -> dict[str, KnownVideo]:
    """Describe the videos of the other copy by their absolute paths, at which they need not exist."""
    resolve = path_resolver(other)
    videos = {resolve(path): video for path, video in LastFit.read(other).files.items()}

    # A video may have been added and coded since the last fit.
    root = as_path(options.videos or options.labels) if options else other
    root = root.parent if root.suffix and not root.is_dir() else root
    contents = {video.content for video in videos.values()}
    for record in records:
        coded = record.video
        if coded.content not in contents or record.key.twin > 1:
            video = KnownVideo(content=coded.content, seconds=coded.seconds, size=coded.size)
            is_known = any(
                one.content == coded.content and ends_alike(coded.name, path) for path, one in videos.items()
            )
            if not is_known:
                videos.setdefault(absolute_path(coded.name, root), video)
    return videos


class Counterparts:
    """Pairs the videos of another copy with this copy's files, by their content or else by their images.

    Args:
        session: The run that receives the work.
        other: The folder of the other copy.
        options: The options of the other copy, if it came with them.
        store: The records of the other copy.

    Attributes:
        their_videos: The videos of the other copy, by their absolute paths.
    """

    def __init__(self, session: Session, other: Path, options: FitOptions | None, store: CodingStore) -> None:
        self._session = session
        self._index = session.video_index()
        self._copies = [*session.store.settings.copies, *store.settings.copies]
        self._thumbnails = ThumbnailStore(RunLayout(other).codings())
        self._study_files = self._list_study_files()
        self._files_by_content = defaultdict(list)
        for file in self._study_files:
            self._files_by_content[file.video.content].append(file)
        self._names = {video_stem(file.video.name) for file in self._study_files}

        self.their_videos = _their_videos(other, options, store.video_records)
        self._paths_by_content = defaultdict(list)
        for path, video in sorted(self.their_videos.items()):
            self._paths_by_content[video.content].append(path)
        twins = number_twins(((path, video.content) for path, video in self.their_videos.items()), store.video_records)
        self._their_paths = {(self.their_videos[path].content, twin): path for path, twin in twins.items()}
        self._found: dict[str, list[Counterpart]] = {}

    def _list_study_files(self) -> list[Counterpart]:
        labels = self._session.labels
        if not isinstance(labels, Recordings):
            files = labels.codings.video_files.values()
            return [
                Counterpart(absolute_path(file.name, as_path(self._session.dataset.videos[0])), file) for file in files
            ]

        counterparts = {}
        for recording in labels.codings.listed:
            for path, file in zip(recording.observation.files, recording.videos, strict=True):
                counterparts[path] = Counterpart(path, CodedVideo(**file._asdict()), labels.codings.twins[file.name])
        return sorted(counterparts.values(), key=lambda counterpart: counterpart.path)

    @cached_property
    def _other_files(self) -> dict[str, str]:
        """The contents of the files in the folders of videos that are not part of the study yet, by their paths."""
        paths = set(self._index.files()).difference(file.path for file in self._study_files)
        return {path: hash_file(as_path(path), whole=False) for path in sorted(paths)}

    def _new_files(self, contents: Collection[str], twins: Iterable[int]) -> list[Counterpart]:
        """Describe the files with these contents that are not part of the study, and number them after ``twins``."""
        paths = [path for path, content in self._other_files.items() if content in contents]
        files = []
        for twin, (path, probe) in enumerate(probe_durations(paths).items(), max(twins, default=0) + 1):
            if probe.usable and probe.seconds:
                known = describe_file(self._other_files[path], probe)
                name = printable(self._index.relative(path))
                video = CodedVideo(name=name, content=known.content, seconds=known.seconds, size=known.size)
                files.append(Counterpart(path, video, twin))
        return files

    def _identical_files(self, contents: Collection[str], num_wanted: int) -> list[Counterpart]:
        files = [file for content in sorted(contents) for file in self._files_by_content.get(content, [])]
        if len(files) < num_wanted:
            files += self._new_files(contents, (file.twin for file in files))
        return files

    def _files_showing(self, content: str) -> list[Counterpart]:
        """List this copy's files that are identical to a video, or else a confirmed copy of it."""
        if content not in self._found:
            paths = self._paths_by_content[content]
            files = self._identical_files(_known_copies(content, self._copies), max(len(paths), 1))
            if not files and paths:
                copy = self._find_by_images(paths[0])
                files = self._identical_files({copy}, len(paths)) if copy else []
            self._found[content] = files
        return self._found[content]

    def _find_by_images(self, their_path: str) -> str | None:
        """Return the content of a file of the same length that shows the same images as a video of the other copy."""
        video = self.their_videos[their_path]
        thumbnails = self._thumbnails.find(video.content, their_path)
        if thumbnails is None:
            return None
        contents = {file.path: file.video.content for file in self._study_files} | self._other_files
        # A file that the other copy has as well is not a copy of a second video there.
        paths = [path for path, content in contents.items() if not self._paths_by_content.get(content)]
        candidates = []
        for path, probe in probe_durations([path for path in paths if as_path(path).exists()]).items():
            seconds = describe_file(contents[path], probe).seconds
            if seconds and has_same_length(video.seconds, seconds, probe.fps):
                candidates.append(path)
        copy = find_copy(thumbnails, their_path, candidates)
        return contents[copy] if copy else None

    def of_path(self, their_path: str) -> Counterpart | None:
        """Return this copy's file for a path of the other copy. Identical files are paired one to one."""
        if their_path not in self.their_videos:
            if not as_path(their_path).is_file():
                return None
            # The other copy has added this video since its last fit.
            content = hash_file(as_path(their_path), whole=False)
            self.their_videos[their_path] = describe_file(content, probe_durations([their_path])[their_path])
            self._paths_by_content[content].append(their_path)
            self._found.pop(content, None)

        content = self.their_videos[their_path].content
        paths = self._paths_by_content[content]
        files = self._files_showing(content)
        index = pair_paths(paths, [file.path for file in files]).get(paths.index(their_path))
        return None if index is None else files[index]

    def of_record(self, record: VideoRecord) -> Counterpart | None:
        """Return this copy's file for the video of a record of the other copy."""
        path = self._their_paths.get((record.video.content, record.key.twin))
        if isinstance(record, CodingRecord) and path:
            return self.of_path(path)
        # Identical clips share their record.
        return next(iter(self._files_showing(record.video.content)), None) if record.key.twin == 1 else None

    def would_be_mistaken(self, record: VideoRecord) -> bool:
        """Return whether a record without a counterpart has the content or the name of a different file here."""
        return bool(self._files_showing(record.video.content)) or video_stem(record.video.name) in self._names
