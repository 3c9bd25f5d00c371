"""Attach a run to videos that were moved, renamed, remuxed or compressed (``flowdistill relink``).

A file takes the place of a video only if it is identical, or if it shows the same images (see ``thumbnails``).

Relinking corrects the paths in the user's files and the digests in the run's codings. It stores no mapping, so every
path still means what it says afterward. ``plan_relink`` only proposes the changes, and ``apply_relink`` makes them.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path, PurePosixPath
from typing import NamedTuple, NoReturn

from flowdistill.fitting.known_videos import find_labels
from flowdistill.fitting.run_state import editable_files, infer_dataset, locked, rebuild_state
from flowdistill.frames.durations import probe_durations
from flowdistill.labels.paths import ends_alike, pair_paths, shared_tail
from flowdistill.labels.scan import label_files
from flowdistill.runs import trust
from flowdistill.runs.dataset import FitDataset
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import (
    FitOptions,
    KnownVideo,
    LastFit,
    absolute_path,
    path_resolver,
    read_options,
    stored_path,
    write_options,
)
from flowdistill.study.changed_videos import describe_file, has_same_length
from flowdistill.study.codings.file_format import CodedVideo, CodingRecord, RecordKey, VideoRecord
from flowdistill.study.codings.reconcile import pair_records, reconcile
from flowdistill.study.codings.store import CodingStore, archive_file
from flowdistill.study.extension import StudyExtension
from flowdistill.study.label_files.rewrite import rewrite_paths, stated_paths
from flowdistill.study.thumbnails import Likeness, ThumbnailStore, compare_video, find_copy
from flowdistill.temporal.regions import Region, format_regions, names_video, read_regions, regions_for
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.datasets.matching import FileIndex, video_stem
from pipeline_lib.datasets.table_paths import path_parts
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.platforms import relative_path, shell_command
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.content import hash_file

EXCLUDE_FROM_FINGERPRINT = True


_LIKENESS = {
    "same": "a different file with the same images",
    "different": "a file with different images",
    "unknown": "a different file, whose images cannot be compared",
}


class Link(NamedTuple):
    """A video of the run and the file that takes its place.

    Attributes:
        old_path: Where the video was. It is only a relative name if a coding is all that the run knows of it.
        old: The video as it was.
        path: The new file.
        new: The video in that file.
        likeness: The outcome of comparing their images, if their contents differ.
        is_copy: Whether the codings of the old video apply to the new file, as its images or the user have confirmed.
    """

    old_path: str
    old: KnownVideo
    path: str
    new: KnownVideo
    likeness: Likeness = "same"
    is_copy: bool = True


@dataclass
class RelinkPlan:
    """The changes that relinking would make.

    Attributes:
        options: The new options of the run.
        folder: The folder that was searched.
        drops_folder: Whether the run stops using ``--videos``, so that every path has to be spelled out.
        links: The videos whose path or content changes.
        files: The new content of each label file, sheet and regions file that changes.
        discarded: The contents of the videos whose codings are moved to the history.
        missing: The videos for which no file was found, each with a note about a file of a similar name, if any.
        problems: What the user has to decide before other videos can be relinked.
    """

    options: FitOptions
    folder: str
    drops_folder: bool = False
    links: list[Link] = field(default_factory=list)
    files: dict[Path, bytes] = field(default_factory=dict)
    discarded: dict[str, str] = field(default_factory=dict)
    missing: dict[str, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def describe(self) -> str:
        """List every change, with paths relative to the working directory."""
        lines = []
        for old_path, old, path, new, likeness, _ in self.links:
            how = "identical" if old.content == new.content else _LIKENESS[likeness]
            if not has_same_length(old.seconds, new.seconds):
                how += f"; {new.seconds:.2f} s instead of {old.seconds:.2f} s"
            lines.append(f"{_shown(old_path)} -> {_shown(path)} ({how})")
        lines += [f"{name}: the labels from `review` are moved to codings/history" for name in self.discarded.values()]
        lines += [f"{_shown(path)}: updated; the previous version is kept in codings/history" for path in self.files]
        if self.missing:
            outcome = "left as they are"
            if as_path(self.options.labels).is_dir():
                outcome = "left out with their labels until you copy them there, unless a table lists their paths"
            lines.append(f"Not found in {_shown(self.folder)}, and {outcome}:")
            lines += [f"  {_shown(path)}{note}" for path, note in self.missing.items()]
        return "\n".join(lines)


def _shown(path: str | Path) -> str:
    return relative_path(path, Path.cwd()) if Path(path).is_absolute() else str(path)


def _is_placed(path: str) -> bool:
    """Return whether a key of ``_known`` is the path of a video of the last fit, and not just a name in a coding."""
    return Path(path).is_absolute() or is_remote(path)


def _option(name: str, *paths: str) -> str:
    """Spell an option that names a video, or a video and its new file."""
    return shell_command([f"--{name}", "=".join(map(_shown, paths))])


def _relative(path: str, folder: str | Path) -> str:
    if is_remote(path):
        return path.removeprefix(f"{folder}/")
    return relative_path(path, folder)


def _closest(name: str, paths: Iterable[str]) -> list[str]:
    """Return the paths that share the longest end with ``name``. Among those, an equal suffix is preferred."""
    scores = {path: (shared_tail(name, path), Path(name).suffix == Path(path).suffix) for path in paths}
    best = max(scores.values(), default=(0, False))
    return [path for path, score in scores.items() if score == best] if best[0] else []


def _named(name: str, paths: Iterable[str], option: str) -> str:
    """Return the only path that an option names, by the path itself or by its end."""
    paths = list(paths)
    matches = [path for path in paths if path == absolute_path(name)]
    matches = matches or _closest(name, (path for path in paths if ends_alike(name, path)))
    if len(matches) != 1:
        problem = f"could mean {first_few(matches)}" if matches else "is not one of the videos"
        raise UserError(f"{option}: {name} {problem}.")
    return matches[0]


def _all_named(name: str, known: Mapping[str, KnownVideo], option: str) -> list[str]:
    """Return the video that an option names, together with any coding that knows an earlier file of that path."""
    placed = [path for path in known if Path(path).is_absolute() and ends_alike(name, path)]
    coded = [path for path in known if not Path(path).is_absolute() and ends_alike(name, path)]
    return [_named(name, placed, option), *coded] if placed or not coded else coded


def _known(run: Path, store: CodingStore) -> dict[str, KnownVideo]:
    """Describe the videos of the last fit by their absolute paths, and other coded videos by their names."""
    resolve = path_resolver(run)
    videos = {resolve(path): video for path, video in LastFit.read(run).files.items()}
    contents = {video.content for video in videos.values()}
    for record in store.video_records:
        coded = record.video
        if record.has_labels and coded.content not in contents:
            contents.add(coded.content)
            # Two codings may name one path, if its file was replaced between them.
            name = coded.name if coded.name not in videos else f"{coded.content[-6:]}/{coded.name}"
            videos[name] = KnownVideo(content=coded.content, seconds=coded.seconds, size=coded.size)
    return videos


def _contents(files: Iterable[str]) -> dict[str, str]:
    return {file: hash_file(as_path(file), whole=False) for file in files}


class _Search:
    """Finds the new file of each video, and enters the outcome in a plan.

    Args:
        plan: Receives the links, the missing videos and the problems.
        known: The videos to find, by their old paths.
        contents: The digests of the files that were found in the folder, by their paths.
        store: The records of the run.
        accepted: The videos whose length may have changed.
    """

    def __init__(
        self,
        plan: RelinkPlan,
        known: Mapping[str, KnownVideo],
        contents: Mapping[str, str],
        store: CodingStore,
        accepted: Collection[str],
    ) -> None:
        self._plan = plan
        self._known = known
        self._contents = contents
        self._accepted = accepted
        self._thumbnails = ThumbnailStore(store.folder)
        self._coded = {record.video.content for record in store.video_records if record.has_labels}
        self._known_contents = {video.content for video in known.values()}
        self._taken: set[str] = set()

    def run(self, in_place: Collection[str], chosen: Mapping[str, str]) -> None:
        """Link each video to the user's choice, the file at its path, an identical file, or else a confirmed copy."""
        self._taken = {*in_place, *chosen.values()}
        for path in sorted({*in_place, *chosen}):
            self._link(path, chosen.get(path, path), is_chosen=path in chosen)

        remaining = self._link_identical([path for path in self._known if path not in in_place and path not in chosen])
        # A video of the last fit comes before a coding of one of its earlier files, which may share its new file.
        for path in sorted(remaining, key=lambda path: (not _is_placed(path), path)):
            self._link_copy(path)

    def _compare(self, path: str, file: str) -> Likeness:
        return compare_video(self._thumbnails.find(self._known[path].content, path), file)

    def _link(self, path: str, file: str, is_chosen: bool = False, likeness: Likeness | None = None) -> None:
        """Add a link to the plan if it changes anything, or else the problem that prevents it."""
        old = self._known[path]
        content = self._contents[file]
        if content == old.content:
            if _is_placed(path) and (file != path or self._plan.drops_folder):
                self._plan.links.append(Link(path, old, file, old))
            return

        probe = probe_durations([file])[file]
        if not probe.usable or not probe.seconds:
            self._plan.problems.append(f"{_shown(file)} cannot be used ({probe.problem or 'no duration'}).")
            return
        new = describe_file(content, probe).model_copy(update={"is_coded": old.is_coded})
        likeness = likeness or self._compare(path, file)
        is_copy = likeness == "same" or (likeness == "unknown" and is_chosen and content not in self._known_contents)
        link = Link(path, old, file, new if old.size else new.model_copy(update={"size": None}), likeness, is_copy)
        problem = self._image_problem(link, is_chosen)
        if not problem and path not in self._accepted and not has_same_length(old.seconds, new.seconds, probe.fps):
            problem = (
                f"{_shown(path)} lasted {old.seconds:.2f} s, but {_shown(file)} lasts {new.seconds:.2f} s. Restore the "
                f"original video. If the times of its labels are still right, pass `{_option('accept-length', path)}`. "
                f"If it is a different recording, pass `{_option('discard', path)}`."
            )
        if problem:
            self._plan.problems.append(problem)
        else:
            self._plan.links.append(link)

    def _image_problem(self, link: Link, is_chosen: bool) -> str:
        """Explain why the images of a file do not allow a link, or return an empty string if they do."""
        path = link.old_path
        file = link.path
        if link.is_copy:
            return ""
        # The labels in the user's files belong to a path, and the codings stay with their own images.
        is_swap = is_chosen and link.new.content in self._known_contents
        if is_swap or (file == path and link.old.content not in self._coded):
            return ""

        discard = _option("discard", path)
        if link.likeness == "unknown":
            return (
                f"The images of {_shown(file)} cannot be compared with those that were coded. If it is a copy of that "
                f"video, pass `{_option('match', path, file)}`. If it is a different recording, pass `{discard}`."
            )
        return (
            f"{_shown(file)} does not show the images of the earlier {_shown(path)}, so its labels do not apply. "
            f"Restore that video, or an uncropped copy that starts at the same time. To set the labels aside, pass "
            f"`{discard}`."
        )

    def _link_identical(self, paths: Sequence[str]) -> list[str]:
        """Link the videos of which the folder has an identical file, and return the others."""
        files_by_content = defaultdict(list)
        for file, content in sorted(self._contents.items()):
            if file not in self._taken:
                files_by_content[content].append(file)
        paths_by_content = defaultdict(list)
        for path in sorted(paths):
            paths_by_content[self._known[path].content].append(path)

        found: dict[str, str] = {}
        for content, twins in paths_by_content.items():
            files = files_by_content[content]
            found |= {twins[index]: files[file_index] for index, file_index in pair_paths(twins, files).items()}
        self._taken.update(file for path, file in found.items() if _is_placed(path))

        # If another video has taken a video's name, the user may or may not have corrected the label file already.
        moved = {file: path for path, file in found.items() if _is_placed(path)}
        by_stem = defaultdict(list)
        for file in moved:
            by_stem[Path(file).stem].append(file)

        for path, file in found.items():
            namesakes = []
            for other in by_stem[Path(path).stem] if file in moved else ():
                is_closer = shared_tail(path, other) > max(shared_tail(path, file), shared_tail(moved[other], other))
                if is_closer and self._contents[other] != self._contents[file]:
                    namesakes.append(other)
            if namesakes:
                self._plan.problems.append(
                    f"{_shown(path)} is now called {_shown(file)}, and {_shown(namesakes[0])} is a different video. "
                    "Say which of them your label file means by the old path, with --match OLD=NEW."
                )
            else:
                self._link(path, file)
        return [path for path in paths if path not in found]

    def _link_copy(self, path: str) -> None:
        """Link a video to a file that shows its images, or else note that it is missing."""
        old = self._known[path]
        files = list(self._contents)
        if _is_placed(path):
            files = [
                file for file in files if file not in self._taken and self._contents[file] not in self._known_contents
            ]
        namesakes = _closest(path, files)

        thumbnails = self._thumbnails.find(old.content, path)
        candidates = []
        for file, probe in probe_durations(files if thumbnails else []).items():
            seconds = describe_file(self._contents[file], probe).seconds
            if seconds and (
                file in namesakes or path in self._accepted or has_same_length(old.seconds, seconds, probe.fps)
            ):
                candidates.append(file)
        copy = find_copy(thumbnails, path, candidates)
        if copy:
            self._taken.add(copy)
            self._link(path, copy, likeness="same")
            return

        note = " (it is still at this path)" if _is_placed(path) and as_path(path).exists() else ""
        if namesakes and compare_video(thumbnails, namesakes[0]) == "different":
            note += f": {_shown(namesakes[0])} has the same name, but different images"
        elif namesakes:
            note += (
                f": {_shown(namesakes[0])} has the same name, but their images cannot be compared. If it is a copy, "
                f"pass `{_option('match', path, namesakes[0])}`"
            )
        self._plan.missing[path] = note


def _path_corrector(
    known: Sequence[str], stated: Collection[str], plan: RelinkPlan, base: str | Path, joins_files: bool
) -> Callable[[str], str]:
    """Return a function that replaces a path as a file states it by the path of the new video, relative to ``base``.

    A folder or a pattern stands for consecutive files. If their names have changed, it is replaced by all of them in a
    sheet (``joins_files``), and by the first of them in a label file. ``stated`` are all paths in that file.
    """
    moves = {path: path for path in known} if plan.drops_folder else {}
    moves |= {link.old_path: link.path for link in plan.links if link.path != link.old_path}
    by_stem = defaultdict(list)
    for path in known:
        by_stem[video_stem(PurePosixPath(path).name)].append(path)

    def is_namesake(written: str, video: str) -> bool:
        """Return whether a path names another video, such as day2/cam.mp4 if the run knows only day1/cam.mp4."""
        if ends_alike(written, video):
            return False
        if not plan.drops_folder and Path(absolute_path(written, Path(base))).is_file():
            return True
        closer = (other for other in stated if shared_tail(other, video) > shared_tail(written, video))
        return any(not ends_alike(other, written) for other in closer)

    def corrected(written: str) -> str:
        *folders, name = path_parts(written) or [""]
        candidates = by_stem.get(video_stem(name), [])
        exact = [path for path in candidates if path == absolute_path(written, Path(base))]
        matches = exact or _closest(written, candidates)
        if len(matches) == 1:
            is_moved = matches[0] in moves and (exact or not is_namesake(written, matches[0]))
            return _relative(moves[matches[0]], base) if is_moved else written

        in_pattern = [path for path in known if fnmatchcase(PurePosixPath(path).name, name)]
        parents = {PurePosixPath(path).parent.as_posix() for path in in_pattern or known}
        named = _closest("/".join(folders) if in_pattern else written, parents) or (list(parents) if in_pattern else [])
        members = [path for path in in_pattern or known if [PurePosixPath(path).parent.as_posix()] == named]
        if matches or moves.keys().isdisjoint(members):
            return written
        files = [_relative(moves.get(path, path), base) for path in members]
        return "|".join(files) if joins_files else files[0]

    corrections: dict[str, str] = {}
    return lambda written: corrections.get(written) or corrections.setdefault(written, corrected(written))


def _corrected_regions(
    regions: dict[str, list[Region]], known: Sequence[str], links: Sequence[Link], folder: str
) -> dict[str, list[Region]]:
    """Let regions follow their videos, and scale them if the size of the frames has changed.

    Args:
        regions: The regions of the old videos.
        known: The absolute paths of the old videos.
        links: The new file of each video.
        folder: The folder that new paths are relative to.
    """
    # With --videos, a path may have led to its video without its leading folders.
    targets = {}
    for key in regions:
        is_literal = not key or any(names_video(key, video) for video in known)
        matches = [] if is_literal else _closest(key, known)
        is_free = len(matches) == 1 and not any(other and names_video(other, matches[0]) for other in regions)
        targets[key] = matches[0] if is_free else key
    before = {targets[key]: boxes for key, boxes in regions.items()}
    literal = dict(regions)

    followed = {}
    for old_path, old, file, new, *_ in links:
        boxes = [region.scaled(old.size, new.size) for region in regions_for(before, old_path)]
        if boxes != regions_for(literal, file):
            followed["/".join(path_parts(_relative(file, folder)))] = boxes
            regions = {
                key: value for key, value in regions.items() if not key or not names_video(targets[key], old_path)
            }
    return regions | followed


def _correct_files(run: Path, known: Sequence[str], plan: RelinkPlan) -> None:
    """Add the new contents of the label files, the sheet and the regions to the plan."""
    options = plan.options
    labels = as_path(options.labels)
    base = options.videos or (labels if labels.is_dir() else labels.parent)
    bases = dict.fromkeys(label_files(labels) if labels.is_dir() else [labels], base)
    if labels.is_dir():
        names = {PurePosixPath(path).name for path in LastFit.read(run).label_files}
        bases = {path: base for path in bases if path.name in names}
        bases |= dict.fromkeys(map(Path, map(path_resolver(run), LastFit.read(run).label_files)), base)

    study_files = {name: Path(path) for name, path in editable_files(run, options, has_recordings=True).items()}
    bases[study_files["sheet"]] = study_files["sheet"].parent
    for path, start in bases.items():
        if not path.is_file():
            continue
        stated = stated_paths(path, options.columns)
        is_elan = path.suffix.lower() == ".eaf"
        correct = _path_corrector(known, stated, plan, path.parent if is_elan else start, path == study_files["sheet"])
        content = rewrite_paths(path, correct, options.columns)
        if content != rewrite_paths(path, str, options.columns):
            plan.files[path] = content

    if study_files["regions"].is_file():
        before = read_regions(study_files["regions"])
        regions = _corrected_regions(before, known, plan.links, plan.folder)
        if regions != before:
            plan.files[study_files["regions"]] = format_regions(regions)


def _new_options(run: Path, options: FitOptions, folder: str) -> FitOptions:
    """Point the options at a new folder of videos. They name it only if no label file can say where its videos are."""
    labels = as_path(find_labels(run, options.model_copy(update={"videos": folder})))
    if labels.is_dir() and labels.as_posix() != folder:
        return options.model_copy(update={"labels": labels.as_posix(), "videos": folder})
    is_dataframe = labels.parent == run and labels.name.startswith(".")
    return options.model_copy(update={"labels": labels.as_posix(), "videos": folder if is_dataframe else None})


def _is_replaced(path: str, video: KnownVideo, contents: Mapping[str, str]) -> bool:
    """Return whether a video has left the study. A backup does not count if another file has taken its path."""
    if path in contents:
        return contents[path] != video.content
    return not Path(path).is_absolute() or video.content not in contents.values()


def _refuse_namesakes(plan: RelinkPlan, videos: Iterable[str], files: Iterable[str]) -> None:
    """Raise ``UserError`` if a video was not relinked, but its name would lead a label file to one of the ``files``."""
    linked_videos = {link.old_path for link in plan.links}
    other_files = set(files).difference(link.path for link in plan.links)
    for path in sorted(set(videos) - linked_videos):
        namesakes = _closest(path, other_files)
        if namesakes:
            message = (
                f"Nothing was relinked, because {_shown(min(namesakes))} would get the labels of {_shown(path)} by its "
                f"name alone. Copy the right video to {_shown(plan.folder)}, and move the other file out of it."
            )
            raise UserError("\n".join(filter(None, [message, *plan.problems, plan.describe()])))


def plan_relink(
    run: Path,
    folder: str | Path | None = None,
    matches: Mapping[str, str] | None = None,
    accept_length: Sequence[str] = (),
    discard: Sequence[str] = (),
) -> RelinkPlan:
    """Search for the videos of a run, and work out what has to change. Nothing is changed yet.

    Args:
        run: The absolute path of the run.
        folder: The folder to search. By default, the videos are expected where they were.
        matches: The new file for each video that the user has matched by hand.
        accept_length: The videos whose labels are still right although their length has changed.
        discard: The videos whose codings are no longer wanted.

    Raises:
        UserError: If the folder does not exist, if an argument names no video, or if a label file would lead to a
            file that only has the name of its video.
    """
    options = read_options(run)
    if options is None:
        raise UserError(f"{run} is not an output folder of `fit`.")
    store = CodingStore(RunLayout(run).codings())
    known = _known(run, store)
    if not known:
        raise UserError(
            f"{run} has no record of its videos yet. Run `flowdistill fit {run}` first, with `--videos FOLDER` if they "
            "have been moved."
        )

    if folder is None:
        labels = as_path(options.labels)
        roots = [options.videos or (labels if labels.is_dir() else labels.parent).as_posix()]
        folders = {as_path(path).parent for path in known if Path(path).is_absolute()}
        roots += sorted(one.as_posix() for one in folders if one.is_dir() and not one.is_relative_to(roots[0]))
        plan = RelinkPlan(options, roots[0])
    else:
        roots = [absolute_path(folder)]
        plan = RelinkPlan(_new_options(run, options, roots[0]), roots[0])
        plan.drops_folder = options.videos is not None and plan.options.videos is None
    contents = _contents(FileIndex([root for root in roots if as_path(root).is_dir()]).files())

    # A file that is still in its place remains the video of its path, even if there is a backup of the original.
    placed = {video.content for path, video in known.items() if _is_placed(path)}
    in_place = []
    for path, video in known.items():
        if path in contents and (contents[path] == video.content or contents[path] not in placed):
            in_place.append(path)
    chosen = {_named(old, known, "--match"): _named(new, contents, "--match") for old, new in (matches or {}).items()}
    accepted = [path for name in accept_length for path in _all_named(name, known, "--accept-length")]
    for name in discard:
        paths = [path for path in _all_named(name, known, "--discard") if _is_replaced(path, known[path], contents)]
        if not paths:
            raise UserError(f"--discard: {name} is still the same file, so its labels are kept.")
        plan.discarded |= {known[path].content: _shown(path) for path in paths}
    wanted = {path: video for path, video in known.items() if video.content not in plan.discarded}

    search = _Search(plan, wanted, contents, store, accepted)
    search.run(
        [path for path in in_place if path in wanted], {old: new for old, new in chosen.items() if old in wanted}
    )
    reads_new_folder = plan.options.labels != options.labels or plan.options.videos not in (None, options.videos)
    if reads_new_folder and LastFit.read(run).label_files:
        _refuse_namesakes(plan, [path for path in wanted if _is_placed(path) and path not in in_place], contents)
    _correct_files(run, list(filter(_is_placed, known)), plan)
    return plan


def _link_of(record: VideoRecord, links: Sequence[Link], known: Mapping[str, KnownVideo]) -> Link | None:
    """Choose among the links of a record's content. If identical files were coded separately, its name says which."""
    twins = [path for path, video in known.items() if video.content == record.video.content] if links else []
    named = _closest(record.video.name, twins) if isinstance(record, CodingRecord) else []
    # The name a.mp4 is also the end of backup/a.mp4.
    return next((link for link in links if not named or link.old_path == min(named, key=len)), None)


def _move_codings(store: CodingStore, plan: RelinkPlan, known: Mapping[str, KnownVideo], folder: str) -> None:
    """Attach the records to their new files, within a transaction of the store."""
    # A coding stays with the frames that it describes if those are still part of the study.
    remaining = {link.new.content for link in plan.links}
    links = defaultdict(list)
    copies = []
    for planned in plan.links:
        old = planned.old.content
        new = planned.new.content
        if old == new or (planned.is_copy and old not in remaining):
            links[old].append(planned)
            copies += [(old, new)] if old != new else []
    if copies:
        store.put(store.settings.model_copy(update={"copies": (*store.settings.copies, *copies)}))

    changes: dict[RecordKey, VideoRecord | None] = {}
    attached: dict[str, dict[RecordKey, VideoRecord]] = defaultdict(dict)
    moved = []
    for record in store.video_records:
        link = _link_of(record, links.get(record.video.content, []), known)
        if record.video.content in plan.discarded:
            store.archive([record])
            changes[record.key] = None
        elif link:
            target = link.new
            video = CodedVideo(
                name=_relative(link.path, folder), content=target.content, seconds=target.seconds, size=target.size
            )
            if not has_same_length(record.video.seconds, video.seconds):
                # The marks beyond the new end are cut off.
                store.archive([record])
            changes[record.key] = None
            moved.append(record.attached_to(video))
        else:
            attached[record.video.content][record.key] = record

    def refuse(record: VideoRecord, difference: str) -> NoReturn:
        raise UserError(
            f"{record.title} was coded differently in the old and in the new file ({difference}). To keep only the "
            f"labels of the new one, pass `{_option('discard', PurePosixPath(record.video.name).name)}`."
        )

    for candidate in moved:
        # The new file may have been coded as well, or may take the place of two earlier files.
        others = attached[candidate.video.content]
        [(other, record)] = pair_records(others.values(), [candidate])
        if other:
            record = reconcile(other.attached_to(record.video), record, partial(refuse, record))
        others[record.key] = changes[record.key] = record
    store.replace(changes)


def _read_dataset(run: Path, plan: RelinkPlan) -> FitDataset | None:
    """Read the labels with the new paths. That may fail only while some videos are still missing."""
    try:
        return infer_dataset(run, plan.options, StudyExtension())
    except UserError:
        if not plan.missing and not plan.problems:
            raise
        return None


def apply_relink(run: Path, plan: RelinkPlan, author: str = "") -> None:
    """Make the changes of a plan. The videos that are missing or have a problem are left as they are.

    Raises:
        UserError: If the run may not change one of the files, or if the labels cannot be read although all videos
            were found. All files are then restored.
    """
    for path in plan.files:
        trust.check_editable(run, path)

    store = CodingStore(RunLayout(run).codings())
    known = _known(run, store)
    originals = {path: path.read_bytes() for path in plan.files}

    with locked(run):
        try:
            for path, content in plan.files.items():
                archive_file(store.folder, path.name, originals[path])
                write_bytes(path, content)
            dataset = _read_dataset(run, plan)
            with store.transaction(author) as step:
                _move_codings(store, plan, known, dataset.videos[0] if dataset else plan.folder)
                step.notes += [{"action": "relink", "change": line} for line in plan.describe().splitlines()]
        except BaseException as error:
            for path, content in originals.items():
                write_bytes(path, content)
            if isinstance(error, UserError):
                raise UserError(f"Nothing was relinked. {error}") from None
            raise

        write_options(run, plan.options)
        last = LastFit.read(run)
        resolve = path_resolver(run)
        links = {link.old_path: link for link in plan.links}
        files = {}
        for name, video in last.files.items():
            link = links.get(resolve(name))
            if video.content not in plan.discarded:
                files[stored_path(link.path, run) if link else name] = link.new if link else video
        last = last.model_copy(update={"files": files})
        if dataset:
            label_paths = [stored_path(path, run) for path in dataset.annotations.values() if path]
            last = last.model_copy(update={"label_files": label_paths})
        last.write(run)

        thumbnails = ThumbnailStore(store.folder)
        for link in plan.links:
            if thumbnails.get(link.old.content):
                thumbnails.remember(link.new.content, link.path)
        if dataset:
            # The cached description of the run still names the old files.
            rebuild_state(run, plan.options, StudyExtension()).write()
