"""Keep labels with the content that was labeled (docs/runs.md).

A moved or renamed video is found by its checksum. If other content has taken its place, only the user can say whether
the labels still apply. Names serve to propose a replacement, and never decide on one.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from flowdistill.fitting.extension import Decisions
from flowdistill.frames.durations import probe_duration
from flowdistill.labels.paths import VideoIndex, checksums, pair_paths, shared_tail
from flowdistill.labels.timed_tables import EXPORT_COLUMN, video_beside
from flowdistill.runs.dataset import Whereabouts
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import FitOptions, KnownVideo, LastFit, path_resolver, read_options
from flowdistill.study.codings.export import describe_video
from flowdistill.study.codings.file_format import CodedVideo, CodingRecord, VideoRecord
from flowdistill.study.codings.store import CodingStore
from flowdistill.temporal.events import VideoFile
from flowdistill.temporal.regions import Region, names_video, pair_regions, read_regions, regions_for
from pipeline_lib.datasets.annotation_files import csv_rows
from pipeline_lib.datasets.matching import FileIndex
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.paths import absolute_path, stored_path
from pipeline_lib.utils.platforms import relative_path, user_name
from pipeline_lib.utils.storage import as_path, is_remote

EXCLUDE_FROM_FINGERPRINT = True

_REMEDIES = """\
Restore these videos, pass `--videos FOLDER` if they are in another folder, or add one of these options to `fit`:
  --accept-replacement NAME      The new file shows the same recording at the same times, or you have corrected your
                                 label file for it. Write NAME=FILE to choose the new file yourself.
  --archive-labels NAME          Move its labels from `review` to codings/history. If a label file has labels for it,
                                 delete those yourself.
Both options can be repeated, and `all` stands for every video in this list."""


class Change(NamedTuple):
    """A video that is no longer what it was.

    Attributes:
        path: Where the video was.
        old: The video as it was.
        new_path: The file at that path, or else a proposed replacement. It is empty if there is neither.
        original: The file of the study that has the old content, if there is one.
        needs_decision: Whether labels or regions are at stake.
        coded_video: The description of the old video, if the run knows it only from an export.
    """

    path: str
    old: KnownVideo
    new_path: str
    original: str
    needs_decision: bool
    coded_video: str = ""

    def describe(self) -> str:
        """Show the old and the new length, size and rate."""
        lines = [f"  {_shown(self.path)}", f"    was: {self.coded_video or describe_video(self.old)}"]
        if self.new_path == self.path:
            lines.append(f"    now: {describe_video(_probe(self.new_path))}")
        elif self.new_path:
            lines.append(
                f"    now: {describe_video(_probe(self.new_path))}, if {_shown(self.new_path)} has replaced it"
            )
        else:
            lines.append("    now: missing")
        if self.original:
            lines.append(
                f"    The original is now {_shown(self.original)}, and keeps its labels from `review` as long as it "
                "is part of the study. Check which of the two your label file and sheet should name."
            )
        return "\n".join(lines)


def _shown(path: str) -> str:
    return path if is_remote(path) else relative_path(path, Path.cwd())


def _probe(path: str) -> KnownVideo:
    probe = probe_duration(path)
    return KnownVideo(
        content=probe.sampled_digest or probe.content_digest,
        seconds=round(probe.start_offset + probe.seconds, 6) if probe.usable and probe.seconds else None,
        size=(probe.width, probe.height) if probe.width and probe.height else None,
        fps=probe.fps,
    )


def _propose(path: str, files: Iterable[str]) -> str:
    """Return the file whose name is closest to that of a video, as ``rat1_small.avi`` is to ``rat1.mp4``, or ""."""
    whole_name = re.compile(rf"(?<![^\W_]){re.escape(Path(path).stem)}(?![^\W_])")
    by_rank = defaultdict(list)
    for file in files:
        folder, _, name = file.rpartition("/")
        if whole_name.search(name):
            by_rank[shared_tail(path.rpartition("/")[0], folder), -len(Path(name).stem)].append(file)
    closest = by_rank[max(by_rank)] if by_rank else []
    return closest[0] if len(closest) == 1 else ""


def _named(name: str, paths: Collection[str], description: str) -> str:
    """Return the only one of ``paths`` that a name on the command line stands for."""
    if absolute_path(name) in paths:
        return absolute_path(name)
    matches = [path for path in paths if names_video(name, path)]
    if len(matches) > 1:
        raise UserError(f"{name} could mean {first_few(list(map(_shown, matches)))}. Add its folder.")
    if not matches:
        raise UserError(f"{name} is not {description}.")
    return matches[0]


def _with_new_box(record: CodingRecord, old: KnownVideo, regions: Sequence[Region]) -> CodingRecord:
    """Give a coding the box that its region has in a video of another size."""
    # The region may have been renamed since it was coded.
    pairs = pair_regions([record.area], old.regions)
    name = old.regions[pairs[0]].name if pairs else record.region
    for region in regions:
        if region.name == name:
            return record.model_copy(update={"region": name, "box": region.box})
    raise UserError(f"--region: give the new box of the region {name}, which was coded in {record.video.name}.")


def _check_decisions(accepted: Sequence[Change], archived: Sequence[Change]) -> None:
    """Raise ``UserError`` unless each accepted video has a replacement of its own, and is not archived too."""
    replaced: dict[str, str] = {}
    for change in accepted:
        if any(change.path == other.path for other in archived):
            raise UserError(f"{_shown(change.path)} was passed to both --accept-replacement and --archive-labels.")
        if not change.new_path:
            raise UserError(f"Name the new file, as in `--accept-replacement {_shown(change.path)}=FILE`.")
        if replaced.setdefault(change.new_path, change.path) != change.path:
            raise UserError(
                f"{_shown(change.new_path)} cannot replace both {_shown(replaced[change.new_path])} and "
                f"{_shown(change.path)}. Choose the file for each with `--accept-replacement NAME=FILE`."
            )


class VideoHistory:
    """Compares the videos that a run has seen with the files that exist now. All paths are absolute.

    Args:
        run: The folder of the run.
        options: Its current options.
        store: Its records.
    """

    def __init__(self, run: Path, options: FitOptions, store: CodingStore) -> None:
        self._run = run
        self._options = options
        self._store = store
        self._last = LastFit.read(run)
        source = as_path(options.videos or options.labels)
        self._root = source.parent if source.is_file() else source
        resolve = path_resolver(run)
        self._label_files = list(map(resolve, self._last.label_files))
        self._known = {resolve(path): video for path, video in self._last.files.items()}
        self._moved = {resolve(old): resolve(new) for old, new in self._last.moved.items()}
        self._coded = {record.video.content: record.video for record in store.video_records if record.has_labels}
        self._nearby: dict[str, str] | None = None

    def _nearby_files(self) -> dict[str, str]:
        """Return the checksum of each video in the local folders of the run's labels and videos."""
        if self._nearby is None:
            files = filter(None, [*self._known, self._options.sheet, *self._options.more_labels])
            folders = {self._root, *(as_path(file).parent for file in files)}
            roots = [folder for folder in folders if not is_remote(folder) and folders.isdisjoint(folder.parents)]
            self._nearby = checksums(FileIndex(sorted(str(root) for root in roots if root.is_dir())).files())
        return self._nearby

    def _only_coded(self) -> list[tuple[str, KnownVideo]]:
        """List the videos that were coded in ``review``, but that the last fit has not seen."""
        videos = []
        for content in sorted(self._coded.keys() - {video.content for video in self._known.values()}):
            coded = self._coded[content]
            videos.append((absolute_path(self._root / coded.name), KnownVideo(**coded.model_dump(exclude={"name"}))))
        return videos

    def _reused_paths(self) -> list[tuple[str, KnownVideo]]:
        """List the former paths at which there is a file again. A label file may still mean the moved video by them."""
        moves = self._moved.items()
        return [(old, self._known[new]) for old, new in moves if new in self._known and as_path(old).exists()]

    def moves(self) -> dict[str, str]:
        """Map each path that no longer exists to the file that has its content, or that was accepted in its place."""
        missing = defaultdict(list)
        for path, video in [*self._known.items(), *self._only_coded()]:
            if not is_remote(path) and not Path(path).exists():
                missing[video.content].append(path)

        copies = defaultdict(list)
        for file, content in self._nearby_files().items() if missing else ():
            known = self._known.get(file)
            # A duplicate that has labels of its own is a separate recording.
            if not (known and known.is_coded and known.content == content):
                copies[content].append(file)

        moves = {}
        for content, paths in missing.items():
            for index, copy_index in pair_paths(paths, copies[content]).items():
                moves[paths[index]] = copies[content][copy_index]
        earlier = {old: moves.get(new, new) for old, new in self._moved.items() if not as_path(old).exists()}
        return earlier | moves

    def whereabouts(self, as_labeled: bool) -> Whereabouts:
        """Locate the videos. With ``as_labeled``, also describe the recordings that are missing or were replaced."""
        moves = self.moves()
        absent = {}
        videos = [*self._known.items(), *self._reused_paths(), *self._only_coded()]
        for path, old in videos if as_labeled and self._last.window else ():
            if is_remote(path) or path in moves or not old.seconds:
                continue
            content = checksums([path]).get(path)
            is_labeled = old.is_coded or old.content in self._coded
            if content is None or (content != old.content and is_labeled):
                absent[path] = VideoFile(_shown(path), old.content, old.seconds, old.size, old.fps)
        coded = [path for path, video in absent.items() if video.content in self._coded]
        return Whereabouts(moved=moves, absent=absent, coded=coded, replaced=self._store.settings.copies)

    def _likely_videos(self) -> dict[str, KnownVideo]:
        """List the files that may be part of a study whose labels cannot be read, without backups elsewhere."""
        videos = {path: video for path, video in self._known.items() if is_remote(path)}
        contents = {video.content for video in self._known.values()}
        folders = {as_path(path).parent for path in [*self._known, *self.moves().values()]}
        for path, content in self._nearby_files().items():
            if content not in contents or Path(path).parent in folders:
                videos[path] = KnownVideo(content=content, is_coded=True)
        return videos

    def _exported_videos(self) -> dict[str, tuple[str, str]]:
        """Return the path and description of each video that an export has labels for, by its current checksum."""
        videos = {}
        for file in map(as_path, [self._options.labels, *self._options.more_labels]):
            with suppress(UserError):
                for row in csv_rows(file) if file.suffix == ".csv" and file.is_file() else ():
                    if row.get(EXPORT_COLUMN) and row.get("checksum") and row.get("label"):
                        videos[row["checksum"]] = (row.get("path", ""), row.get("coded_video", ""))
        for old, new in self._store.settings.copies:
            if old in videos:
                videos[new] = videos.pop(old)
        return videos

    def changes(self, videos: Mapping[str, KnownVideo] | None) -> list[Change]:
        """List the videos that are missing or have other content.

        Args:
            videos: The videos of the study, or None if its labels cannot be read, possibly because of these changes.
        """
        is_readable = videos is not None
        if not self._known and not self._coded:
            return []
        if videos is None:
            videos = self._likely_videos()
        paths = {video.content: path for path, video in videos.items()}
        labeled = {*self._coded, *(video.content for video in self._known.values() if video.is_coded)}
        candidates = [path for path, video in videos.items() if video.content not in labeled]
        stranded = [(path, video) for path, video in self._only_coded() if video.content not in paths]
        # An export whose video is not here cannot be read, whereas a table that is named after one is just skipped.
        exported = {} if is_readable else self._exported_videos()
        tables = {Path(video_beside(Path(file))).name for file in self._label_files if Path(file).is_file()}

        changes = []
        for path, old in [*self._known.items(), *self._reused_paths(), *stranded]:
            is_intact = videos[path].content == old.content if path in videos else old.content in paths
            if is_intact or not (self._last.window or old.content in labeled):
                continue

            new_path = path if path in videos else _propose(path, candidates)
            is_missing = not as_path(path).exists()
            if old.content in self._coded:
                # A damaged file at this path is not among the videos of the study.
                if not is_missing and checksums([path]).get(path) != old.content:
                    new_path = path
                needs_decision = is_missing or bool(new_path)
            elif old.content in exported:
                needs_decision = True
            elif is_missing and self._last.window and Path(path).stem in tables:
                new_path = new_path or _propose(path, self._nearby_files().keys() - self._known.keys())
                needs_decision = True
            elif new_path:
                new = videos[new_path]
                has_stale_regions = bool(old.regions) and old.regions == new.regions and old.size != new.size
                needs_decision = (
                    (old.is_coded and new.is_coded) or has_stale_regions or (is_missing and not is_readable)
                )
            else:
                needs_decision = False
            changes.append(Change(path, old, new_path, paths.get(old.content, ""), needs_decision))

        for content in sorted(exported.keys() - paths.keys() - {change.old.content for change in changes}):
            foreign_path, description = exported[content]
            namesake = _propose(foreign_path, videos)
            if namesake:
                old = KnownVideo(content=content, is_coded=True)
                changes.append(Change(namesake, old, namesake, "", needs_decision=True, coded_video=description))
        return changes

    def check(self, videos: Mapping[str, KnownVideo] | None) -> None:
        """Raise ``UserError`` if any of the ``changes`` needs a decision."""
        descriptions = [change.describe() for change in self.changes(videos) if change.needs_decision]
        if descriptions:
            raise UserError("\n".join(["Some videos are not the files that were labeled:", *descriptions, _REMEDIES]))

    def _select(self, names: Sequence[str], changes: Sequence[Change]) -> list[Change]:
        """Return the changes that an option names, other than by ``all``."""
        paths = {change.path for change in changes}
        selected = []
        for name in names:
            if name == "all":
                continue
            file = ""
            if not any(names_video(name, path) for path in paths):
                name, _, file = name.partition("=")
            path = _named(name, paths, "awaiting a decision. If an earlier command has made one, leave the option out")
            if file and not as_path(file).is_file():
                file = _named(file, self._nearby_files(), "a video in the folders of this run")
            for change in changes:
                if change.path == path:
                    selected.append(change._replace(new_path=absolute_path(file)) if file else change)
        return selected

    def decide(self, videos: Mapping[str, KnownVideo] | None, decisions: Decisions) -> list[str]:
        """Store the user's decisions about the ``changes``, and describe them. After an error, nothing has changed."""
        changes = self.changes(videos)
        accepted = self._select(decisions.accept, changes)
        archived = self._select(decisions.archive, changes)
        named = {change.path for change in [*accepted, *archived]}
        others = [change for change in changes if change.needs_decision and change.path not in named]
        if "all" in decisions.accept:
            accepted += [change for change in others if change.new_path]
        if "all" in decisions.archive:
            archived += others

        _check_decisions(accepted, archived)
        if accepted and decisions.has_regions:
            changed = {path for change in [*changes, *accepted] for path in (change.path, change.new_path)}
            self._check_regions_are_kept(self._known.keys() - changed)

        records = {(change.path, change.old.content): self._records(change) for change in [*archived, *accepted]}
        self._moved |= self.moves()
        with self._store.transaction(user_name() or "") as step:
            for old_records in records.values():
                self._store.archive(old_records)
                self._store.replace({record.key: None for record in old_records})

            messages = []
            for change in archived:
                if records[change.path, change.old.content]:
                    messages.append(f"The labels of {_shown(change.path)} from `review` are now in codings/history.")
                # If a label file still has labels for the new file, the next check must stop again.
                if videos and change.new_path in videos and not videos[change.new_path].is_coded:
                    self._known.pop(change.path, None)
                    self._moved.pop(change.path, None)
            for change in accepted:
                self._accept(change, records[change.path, change.old.content], decisions.has_regions)
                messages.append(self._describe_accepted(change, records[change.path, change.old.content]))
            step.notes += [{"action": "replace", "change": message} for message in messages]

        files = {stored_path(path, self._run): video for path, video in self._known.items()}
        moved = {stored_path(old, self._run): stored_path(new, self._run) for old, new in self._moved.items()}
        self._last.model_copy(update={"files": files, "moved": moved}).write(self._run)
        return messages or ["There was no replacement to accept, and there were no labels from `review` to archive."]

    def _describe_accepted(self, change: Change, records: Sequence[VideoRecord]) -> str:
        """Say which labels a replacement has taken over."""
        old_name, new_name = _shown(change.path), _shown(change.new_path)
        if change.original and not records:
            return (
                f"Your own label files and sheet now mean the new {new_name} where they name {old_name}. Labels from "
                f"`review` stay with the original, {_shown(change.original)}."
            )
        message = f"The labels of the earlier {old_name} now apply to {new_name}."
        lost_seconds = round((change.old.seconds or 0) - (self._known[change.new_path].seconds or 0), 1)
        if records and self._last.window and lost_seconds > 0:
            message += f" It is {lost_seconds:g} s shorter, and any labels beyond its end are only in codings/history."
        return message

    def _records(self, change: Change) -> list[VideoRecord]:
        """Return the records that have lost their video. Identical files are told apart by their names."""
        twins = [path for path, video in self._known.items() if video.content == change.old.content]
        if change.original and change.original not in twins:
            return []
        records = [record for record in self._store.video_records if record.video.content == change.old.content]
        if len(twins) < 2:
            return records
        names = {record.key.twin: record.video.name for record in sorted(records, key=lambda record: record.edited)}
        pairs = pair_paths([absolute_path(self._root / name) for name in names.values()], twins)
        numbers = [list(names)[index] for index, twin in pairs.items() if twins[twin] == change.path]
        return [record for record in records if record.key.twin in numbers]

    def _regions(self, file: str, options: FitOptions) -> list[Region]:
        path = Path(options.regions or RunLayout(self._run).regions())
        regions = read_regions(path) if path.is_file() else {}
        return regions_for(VideoIndex([], moved=self._moved).relocate_regions(regions), file)

    def _check_regions_are_kept(self, unchanged: Iterable[str]) -> None:
        """Raise ``UserError`` if the boxes for a resized video would displace those of a video that has not changed."""
        stored = read_options(self._run) or self._options
        for file in sorted(unchanged):
            before = self._regions(file, stored)
            if len(pair_regions(before, self._regions(file, self._options))) < len(before):
                raise UserError(
                    f"--region would also change the regions of {_shown(file)}, which has not been replaced. Pass a "
                    "CSV file with the regions of each video instead (docs/labels.md)."
                )

    def _accept(self, change: Change, records: Sequence[VideoRecord], has_new_regions: bool) -> None:
        """Attach the records and the path of a video to its replacement, within a transaction of the store."""
        path, old, new_path, *_ = change
        new = _probe(new_path).model_copy(update={"is_coded": old.is_coded})
        if not new.seconds or not new.size:
            raise UserError(f"{_shown(new_path)} cannot be read as a video, so it cannot take over any labels.")
        self._known.pop(path, None)
        self._known[new_path] = new
        moved = {former: new_path if file == path else file for former, file in self._moved.items()} | {path: new_path}
        self._moved = {former: file for former, file in moved.items() if former != new_path}

        is_resized = old.size not in (None, new.size)
        regions = self._regions(new_path, self._options) if is_resized else []
        if regions and not has_new_regions:
            raise UserError(
                f"The frame size has changed, so the regions have to be given again:\n{change.describe()}\nRepeat this "
                "command with `--region NAME=LEFT,TOP,WIDTH,HEIGHT` for each region, under the same names. If your "
                "videos now differ in size, pass a CSV file with the regions of each (docs/labels.md)."
            )
        for region in regions:
            region.check_inside(*new.size, _shown(new_path))

        name = new_path.removeprefix(f"{self._root.as_posix()}/")
        video = CodedVideo(name=name, content=new.content, seconds=new.seconds, size=new.size, fps=new.fps)
        for record in records:
            record = record.attached_to(video)
            if is_resized and isinstance(record, CodingRecord) and record.box and record.has_labels:
                record = _with_new_box(record, old, regions)
            is_taken = any(other.key == record.key and other.has_labels for other in self._store.video_records)
            if not is_taken:
                self._store.replace({record.key: record})
            elif record.has_labels:
                raise UserError(
                    f"{record.title} has been coded too. To keep that coding, pass `--archive-labels {_shown(path)}`."
                )
        if not change.original:
            settings = self._store.settings
            self._store.put(settings.model_copy(update={"copies": (*settings.copies, (old.content, new.content))}))
