"""Attach a run to videos that were moved, renamed, remuxed or compressed (``flowdistill relink``).

Relinking corrects the paths in the user's files and the digests in the run's codings. It stores no mapping, so every
path still means what it says afterward. ``plan_relink`` only proposes the changes, and ``apply_relink`` makes them.
"""

import re
import secrets
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from flowdistill.fitting.known_videos import find_labels
from flowdistill.fitting.run_state import editable_files, infer_dataset, locked, rebuild_state
from flowdistill.frames.durations import probe_durations
from flowdistill.labels.paths import ends_alike, number_twins, shared_tail
from flowdistill.labels.scan import label_files
from flowdistill.runs import trust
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
from flowdistill.study.changed_videos import has_same_length
from flowdistill.study.codings.file_format import CodedVideo, RecordKey, Settings, VideoRecord
from flowdistill.study.codings.reconcile import reconcile
from flowdistill.study.codings.store import HISTORY, CodingStore
from flowdistill.study.extension import StudyExtension
from flowdistill.study.label_files.rewrite import rewrite_paths, stated_paths
from flowdistill.temporal.regions import Region, format_regions, names_video, read_regions, regions_for
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.datasets.matching import FileIndex, video_stem
from pipeline_lib.datasets.table_paths import path_parts
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.content import hash_file

EXCLUDE_FROM_FINGERPRINT = True


class Link(NamedTuple):
    """A video of the run and the file that takes its place.

    Attributes:
        old_path: Where the video was. It is only a relative name if a coding is all that the run knows of it.
        old: The video as it was.
        path: The new file.
        new: The video in that file.
    """

    old_path: str
    old: KnownVideo
    path: str
    new: KnownVideo


@dataclass
class RelinkPlan:
    """The changes that relinking would make.

    Attributes:
        options: The new options of the run.
        has_recordings: Whether the videos are recordings rather than clips.
        drops_folder: Whether the run stops using ``--videos``, so that every path has to be spelled out.
        links: The videos whose path or content changes.
        files: The new content of each label file, sheet and regions file that changes.
        discarded: The contents of the videos whose codings are moved to the history.
        missing: The videos for which no file was found.
        problems: What the user has to decide before the plan can be applied.
    """

    options: FitOptions
    has_recordings: bool
    drops_folder: bool = False
    links: list[Link] = field(default_factory=list)
    files: dict[Path, bytes] = field(default_factory=dict)
    discarded: dict[str, str] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def describe(self) -> str:
        """List every change, with paths relative to the working directory."""
        lines = []
        for old_path, old, path, new in self.links:
            how = "identical"
            if old.content.partition("#")[0] != new.content.partition("#")[0]:
                before = "not recorded" if old.seconds is None else f"{old.seconds:.2f} s"
                how = f"a different file of {new.seconds:.2f} s; before: {before}"
            lines.append(f"{_shown(old_path)} -> {_shown(path)} ({how})")
        lines += [f"{name}: the labels from `review` are moved to codings/history" for name in self.discarded.values()]
        lines += [f"{_shown(path)}: updated; the previous version is kept in codings/history" for path in self.files]
        if self.missing:
            lines.append(f"Not found, and left as they are: {first_few(map(_shown, self.missing))}")
        return "\n".join(lines)


def _shown(path: str | Path) -> str:
    return relative_path(path, Path.cwd()) if Path(path).is_absolute() else str(path)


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
            videos[name] = KnownVideo(content=coded.content, seconds=coded.seconds)
    return videos


def _contents(files: Iterable[str]) -> dict[str, str]:
    return {file: hash_file(as_path(file), whole=False) for file in files}


def _similar_names(name: str, files: Iterable[str]) -> list[str]:
    """Return the files of the same name, or else those whose name only adds an ending such as ``_small``."""
    files = list(files)
    ending = re.compile(rf"{re.escape(video_stem(PurePosixPath(name).name))}[\W_]+[^\W\d_].*")
    return _closest(name, files) or [file for file in files if ending.fullmatch(PurePosixPath(file).stem)]


def _find_files(
    known: Mapping[str, KnownVideo], contents: Mapping[str, str], chosen: Mapping[str, str], plan: RelinkPlan
) -> dict[str, str]:
    """Propose a file for each known video: the user's choice, an identical file, or else one of a similar name."""
    by_content = defaultdict(list)
    for file, content in contents.items():
        by_content[content].append(file)
    copies = {path: by_content[video.content.partition("#")[0]] for path, video in known.items()}
    # A file that only the last fit knows can still be the compressed copy of a coded video.
    identified = {file for path, files in copies.items() for file in files if Path(path).is_absolute()}

    files = dict(chosen)
    taken = set(chosen.values())
    for path in sorted(known.keys() - chosen.keys(), key=lambda path: (not _closest(path, copies[path]), path)):
        if copies[path]:
            unused = [file for file in copies[path] if file not in taken] or copies[path]
            files[path] = (_closest(path, unused) or unused)[0]
            taken.add(files[path])
            continue
        is_only_coded = not Path(path).is_absolute() and not is_remote(path)
        candidates = _similar_names(path, (file for file in contents if is_only_coded or file not in identified))
        if len(candidates) == 1:
            files[path] = candidates[0]
        elif candidates:
            plan.problems.append(
                f"{_shown(path)} could be {' or '.join(map(_shown, candidates))}. Choose with --match."
            )
        else:
            plan.missing.append(path)

    stems = {Path(file).stem for file in contents}
    for path, file in files.items():
        is_renamed = path not in chosen and Path(path).is_absolute() and file in copies[path] and file != path
        namesakes = _closest(path, contents) if is_renamed and Path(path).stem in stems else []
        if namesakes and namesakes[0] not in copies[path] and shared_tail(path, namesakes[0]) > shared_tail(path, file):
            plan.problems.append(
                f"{_shown(path)} is now called {_shown(file)}, and {_shown(namesakes[0])} is a different video. Say "
                "which of them your label file means by the old path, with --match OLD=NEW."
            )
    counts = Counter(file for path, file in files.items() if Path(path).is_absolute() and file not in copies[path])
    plan.problems += [
        f"Several videos could be {_shown(file)}. Choose with --match." for file in counts if counts[file] > 1
    ]
    return files


def _make_links(
    known: Mapping[str, KnownVideo],
    files: Mapping[str, str],
    contents: Mapping[str, str],
    accepted: Sequence[str],
    plan: RelinkPlan,
) -> None:
    """Compare each video with its new file, and add those that differ in path or content to the plan."""
    changed = [file for path, file in files.items() if contents[file] != known[path].content.partition("#")[0]]
    probes = probe_durations(changed)
    used = {file: contents[file] for file in files.values()}
    digests = number_twins(used) if plan.has_recordings else used
    for path, old in known.items():
        file = files.get(path)
        if file is None:
            continue
        if contents[file] == old.content.partition("#")[0]:
            if Path(path).is_absolute() and (plan.drops_folder or (file, digests[file]) != (path, old.content)):
                plan.links.append(Link(path, old, file, old.model_copy(update={"content": digests[file]})))
            continue

        probe = probes[file]
        if not probe.usable or not probe.seconds:
            plan.problems.append(f"{_shown(file)} cannot be used ({probe.problem or 'no duration'}).")
            continue
        seconds = round(probe.start_offset + probe.seconds, 6)
        size = (probe.width or 0, probe.height or 0)
        new = old.model_copy(update={"content": digests[file], "seconds": seconds, "size": old.size and size})
        plan.links.append(Link(path, old, file, new))
        if path not in accepted and not has_same_length(old.seconds, seconds, probe.fps):
            name = PurePosixPath(path).name
            plan.problems.append(
                f"{_shown(path)} lasted {old.seconds:.2f} s, but {_shown(file)} lasts {seconds:.2f} s. Restore the "
                f"original video. If the times of its labels are still right, pass `--accept-length {name}`. If it is "
                f"a different recording, pass `--discard {name}`."
            )


def _path_corrector(
    known: Sequence[str], stated: Collection[str], plan: RelinkPlan, base: str | Path, joins_files: bool
) -> Callable[[str], str]:
    """Return a function that replaces a path as a file states it by the path of the new video, relative to ``base``.

    A folder or a pattern stands for consecutive files. If their names have changed, it is replaced by all of them in a
    sheet (``joins_files``), and by the first of them in a label file. ``stated`` are all paths in that file.
    """
    moves = {link.old_path: link.path for link in plan.links if plan.drops_folder or link.path != link.old_path}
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


def corrected_regions(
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
    for old_path, old, file, new in links:
        boxes = regions_for(before, old_path)
        if old.size and new.size and old.size != new.size:
            x, y = (after / size for after, size in zip(new.size, old.size, strict=True))
            boxes = [
                Region(name, int(left * x), int(top * y), int(width * x), int(height * y))
                for name, left, top, width, height in boxes
            ]
        if boxes != regions_for(literal, file):
            followed["/".join(path_parts(_relative(file, folder)))] = boxes
            regions = {
                key: value for key, value in regions.items() if not key or not names_video(targets[key], old_path)
            }
    return regions | followed


def _correct_files(run: Path, known: Sequence[str], folder: str, plan: RelinkPlan) -> None:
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
        regions = corrected_regions(before, known, plan.links, folder)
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
    content = video.content.partition("#")[0]
    if path in contents:
        return contents[path] != content
    return not Path(path).is_absolute() or content not in contents.values()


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
        UserError: If the folder does not exist, or if an argument names no video.
    """
    options = read_options(run)
    if options is None:
        raise UserError(f"{run} is not an output folder of `fit`.")
    known = _known(run, CodingStore(RunLayout(run).codings()))
    if not known:
        raise UserError(
            f"{run} has no record of its videos yet. Run `flowdistill fit {run}` first, with `--videos FOLDER` if they "
            "have been moved."
        )
    has_recordings = LastFit.read(run).window is not None

    if folder is None:
        labels = as_path(options.labels)
        roots = [options.videos or (labels if labels.is_dir() else labels.parent).as_posix()]
        folders = {as_path(path).parent for path in known if Path(path).is_absolute()}
        roots += sorted(one.as_posix() for one in folders if one.is_dir() and not one.is_relative_to(roots[0]))
        plan = RelinkPlan(options, has_recordings)
    else:
        roots = [absolute_path(folder)]
        plan = RelinkPlan(_new_options(run, options, roots[0]), has_recordings)
        plan.drops_folder = options.videos is not None and plan.options.videos is None
    contents = _contents(FileIndex([root for root in roots if as_path(root).is_dir()]).files())

    # A file that is still in its place remains the video of its path, even if there is a backup of the original.
    owners = {video.content: path for path, video in known.items() if Path(path).is_absolute()}
    in_place = {path: path for path in known if path in contents and owners.get(contents[path], path) == path}
    chosen = {_named(old, known, "--match"): _named(new, contents, "--match") for old, new in (matches or {}).items()}
    accepted = [path for name in accept_length for path in _all_named(name, known, "--accept-length")]
    for name in discard:
        paths = [path for path in _all_named(name, known, "--discard") if _is_replaced(path, known[path], contents)]
        if not paths:
            raise UserError(f"--discard: {name} is still the same file, so its labels are kept.")
        plan.discarded |= {known[path].content: _shown(path) for path in paths}
    wanted = {path: video for path, video in known.items() if video.content not in plan.discarded}

    given = {path: file for path, file in (in_place | chosen).items() if path in wanted}
    _make_links(wanted, _find_files(wanted, contents, given, plan), contents, accepted, plan)
    _correct_files(run, [path for path in known if Path(path).is_absolute() or is_remote(path)], roots[0], plan)
    return plan


def _move_codings(store: CodingStore, plan: RelinkPlan, folder: str) -> None:
    """Attach the records to their new files, within a transaction of the store."""
    # A coding stays with the frames that it describes if those are still part of the study.
    remaining = {link.new.content.partition("#")[0] for link in plan.links}
    links = {}
    for planned in plan.links:
        old, new = (video.content.partition("#")[0] for video in (planned.old, planned.new))
        if old == new or old not in remaining:
            links[planned.old.content] = planned
    copies = [(content, link.new.content) for content, link in links.items() if content != link.new.content]
    if copies:
        store.put(store.settings.model_copy(update={"copies": (*store.settings.copies, *copies)}))

    changes: dict[RecordKey, VideoRecord | None] = {}
    for record in store.video_records:
        link = links.get(record.video.content)
        if record.video.content in plan.discarded:
            store.archive([record])
            changes[record.key] = None
        elif link:
            video = CodedVideo(name=_relative(link.path, folder), content=link.new.content, seconds=link.new.seconds)
            moved: VideoRecord | None = record.attached_to(video)
            assert moved is not None
            if not has_same_length(record.video.seconds, video.seconds):
                # The marks beyond the new end are cut off.
                store.archive([record])
            key = moved.key
            # A record under that key stays there unless it is moved itself.
            other = changes.get(key) or (None if key.video.content in links else store.records.get(key))
            if other is not None and not isinstance(other, Settings):
                moved = reconcile(other.attached_to(moved.video), moved)
            if moved is None:
                raise UserError(
                    f"{record.title} was coded differently in the old and in the new file. To keep only the labels of "
                    f"the new one, pass `--discard {PurePosixPath(record.video.name).name}`."
                )
            changes.setdefault(record.key, None)
            changes[key] = moved
    store.replace(changes)


def apply_relink(run: Path, plan: RelinkPlan, author: str = "") -> None:
    """Make the changes of a plan. If the labels cannot be read with the new paths, all files are restored.

    Raises:
        UserError: If the plan has problems, or if the run may not change one of the files.
    """
    if plan.problems:
        raise UserError("\n".join(plan.problems))
    for path in plan.files:
        trust.check_editable(run, path)

    layout = RunLayout(run)
    store = CodingStore(layout.codings())
    originals = {path: path.read_bytes() for path in plan.files}
    prefix = f"{datetime.now():%Y%m%d}-{secrets.token_hex(3)}"

    with locked(run):
        try:
            for number, (path, content) in enumerate(plan.files.items(), 1):
                write_bytes(layout.codings() / HISTORY / f"{prefix}-{number}-{path.name}", originals[path])
                write_bytes(path, content)
            dataset = infer_dataset(run, plan.options, StudyExtension())
            with store.transaction(author) as step:
                _move_codings(store, plan, dataset.videos[0])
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
        label_paths = [stored_path(path, run) for path in dataset.annotations.values() if path]
        last.model_copy(update={"files": files, "label_files": label_paths}).write(run)
        # The cached description of the run still names the old files.
        rebuild_state(run, plan.options, StudyExtension()).write()
