"""Add the work that was done in another copy of a run (``flowdistill merge``).

The other copy is only read. If there is a conflict that the user has not decided, nothing is changed.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path, PureWindowsPath
from typing import Literal, NamedTuple, TypeVar

from flowdistill.fitting.run_state import open_run
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import LastFit, parse_options, path_resolver, refuse_edit_log
from flowdistill.study.cells import Cell, CellHistory, cell_keys, describe_regions, regions_key
from flowdistill.study.changed_videos import has_same_length
from flowdistill.study.codings.base import Codings, assign_styles
from flowdistill.study.codings.edits import Edit, rename_labels
from flowdistill.study.codings.file_format import CodedVideo, CodingRecord, Settings, VideoRecord
from flowdistill.study.codings.reconcile import common_versions, describe_versions, reconcile, with_both_histories
from flowdistill.study.codings.store import CodingStore
from flowdistill.study.relink import Link, corrected_regions
from flowdistill.study.review.session import Session
from flowdistill.study.sheet import Sheet, column_role, read_sheet, write_sheet
from flowdistill.temporal.regions import Region, Regions, names_video, read_regions, regions_for, write_regions
from pipeline_lib.datasets.matching import video_stem
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import is_remote

Side = Literal["ours", "theirs"]
Video = TypeVar("Video")


@dataclass
class MergeReport:
    """What a merge has found.

    Attributes:
        choices: The side to keep in each conflict, by its number, which counts from 1.
        changes: A description of each change to this copy.
        conflicts: A description of each conflict.
        warnings: The files of the other copy that could not be merged.
        is_saved: Whether the changes were made, which requires a choice for every conflict.
    """

    choices: Mapping[int, Side] = field(default_factory=dict)
    changes: list[str] = field(default_factory=list)
    conflicts: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    is_saved: bool = False

    def takes_theirs(self, description: str) -> bool:
        """Record a conflict, and return whether the user has chosen the other copy's version."""
        self.conflicts.append(description)
        return self.choices.get(len(self.conflicts)) == "theirs"


def _align_classes(codings: Codings, other: CodingStore, report: MergeReport) -> dict[str, str]:
    """Repeat the other copy's renames in this copy, and return this copy's renames that the other one lacks."""
    ours, theirs = codings.store.settings, other.settings
    their_classes = {*theirs.styles, *(label for record in other.video_records for label in record.used_classes)}
    # If both copies have made a rename, a class that has the former name now is a new one.
    our_renames, their_renames = ours.former_names.items(), theirs.former_names.items()
    only_ours, only_theirs = set(codings.classes) - their_classes, their_classes - set(codings.classes)
    for_theirs = {old: new for old, new in sorted(our_renames - their_renames) if old in only_theirs}
    for_ours = {old: new for old, new in sorted(their_renames - our_renames) if old in only_ours}
    if ours.descends_from(theirs):
        for_ours = {}
    elif theirs.descends_from(ours):
        for_theirs = {}

    for one, another in [(ours, theirs), (theirs, ours)]:
        for old, new in one.former_names.items():
            if new and old in their_classes and old in codings.classes and old not in another.former_names:
                raise UserError(
                    f"One copy has renamed the class {old} to {new}, and now has a different class called {old}. Make "
                    "the same changes to the classes of the other copy in `flowdistill review`, and merge again."
                )
    for old in sorted(ours.former_names.keys() & theirs.former_names.keys()):
        names = {ours.former_names[old], theirs.former_names[old]}
        if len(names) > 1 and names.isdisjoint([*for_ours, *for_theirs]) and old not in codings.classes:
            raise UserError(f"The class {old} was renamed differently in the two copies. Give it one name in both.")
    for old, new in (for_ours | for_theirs).items():
        if not new or new in for_ours or new in for_theirs:
            raise UserError(
                f"The class {old} was {'renamed' if new else 'deleted'} in one copy, but the other copy still uses it. "
                "Give both copies the same classes in `flowdistill review`, and merge again."
            )

    for old, new in for_ours.items():
        codings.apply([[(None, Edit(action="rename", label=old, name=new))]])
        report.changes.append(f"The class {old} is now called {new}, as in the other copy.")
    return for_theirs


def _merge_settings(codings: Codings, theirs: Settings, names: Mapping[str, str], report: MergeReport) -> None:
    ours = codings.store.settings
    styles = dict(codings.styles)
    new_classes = [label for label in rename_labels(theirs.defined, names) if label not in styles]
    for label in new_classes:
        style = theirs.styles.get(label)
        if style and all(style.color != one.color and style.key != one.key for one in styles.values()):
            styles[label] = style
        report.changes.append(f"The class {label} was added. It is unknown in the time that was coded without it.")

    coder = ours.training_coder
    if theirs.training_coder not in (None, coder) and not ours.descends_from(theirs):
        description = f"the coder to train on: this copy has {coder}; the other copy has {theirs.training_coder}"
        if coder is None or theirs.descends_from(ours) or report.takes_theirs(description):
            coder = theirs.training_coder
            report.changes.append(f"The labels of {coder} are now preferred for training and results.")

    versions = {name: max(count, ours.versions.get(name, 0)) for name, count in theirs.versions.items()}
    changes = {
        "styles": assign_styles([*styles, *new_classes], styles),
        "defined": (*ours.defined, *new_classes),
        "former_names": theirs.former_names | ours.former_names,
        "training_coder": coder,
        "copies": tuple(dict.fromkeys([*ours.copies, *theirs.copies])),
        "versions": ours.versions | versions,
    }
    if not ours.descends_from(theirs):
        codings.store.put(ours.model_copy(update=changes))


def _with_copies(videos: dict[str, Video], copies: Collection[tuple[str, str]]) -> dict[str, Video]:
    """Add the digest of every known copy to a mapping from digests to videos. Either run may have been relinked."""
    num_videos = 0
    while num_videos < len(videos):
        num_videos = len(videos)
        for pair in copies:
            for known, other in (pair, pair[::-1]):
                if known in videos:
                    videos.setdefault(other, videos[known])
    return videos


def _common_base(
    codings: Codings, other: CodingStore, ours: VideoRecord, theirs: VideoRecord, videos: Mapping[str, CodedVideo]
) -> CodingRecord | None:
    """Find a coding as it was before the copies diverged. Its video and its classes may have changed since."""
    versions = common_versions(ours, theirs)
    if versions in ({}, ours.versions, theirs.versions):
        return None
    contents = [content for content, video in videos.items() if video.content == ours.video.content]
    former_names = codings.store.settings.former_names
    names = {old: new for old, new in former_names.items() if old not in codings.classes}
    for store, content in product((codings.store, other), contents):
        base = store.base(ours.key._replace(video=ours.key.video._replace(content=content)), versions)
        if base:
            return base.renamed(names).attached_to(theirs.video)
    return None


def _merge_records(codings: Codings, other: CodingStore, names: Mapping[str, str], report: MergeReport) -> None:
    store = codings.store
    videos = _with_copies(codings.video_files, store.settings.copies)
    merged = {}
    for theirs in sorted(other.video_records, key=lambda record: record.title):
        coded_seconds = theirs.video.seconds
        theirs = theirs.renamed(names).attached_to(videos.get(theirs.video.content, theirs.video))
        ours = store.records.get(theirs.key)
        assert not isinstance(ours, Settings)

        record: VideoRecord | None = theirs
        if ours:
            record = reconcile(ours, theirs, _common_base(codings, other, ours, theirs, videos))
            if not ours.descends_from(theirs):
                store.keep_base(theirs)
        is_other_length = not has_same_length(coded_seconds, theirs.video.seconds)
        if record is None or (is_other_length and record.has_labels and not (ours and ours.descends_from(theirs))):
            ours = ours or theirs.emptied()
            difference = describe_versions(ours, theirs) or "the bouts agree, but not their sources or unknown classes"
            if is_other_length:
                difference += f"; the video lasts {theirs.video.seconds:.2f} s here, but {coded_seconds:.2f} s there"
            takes_theirs = report.takes_theirs(f"{theirs.title}: {difference}")
            store.archive([ours if takes_theirs else theirs])
            # A decision is a change of its own, so that it prevails when it is merged back.
            store.put(with_both_histories(theirs if takes_theirs else ours, ours, theirs))
            report.changes.append(f"{theirs.title} has the version of {'the other' if takes_theirs else 'this'} copy.")
        elif record != ours:
            merged[record.key] = record
            if not record.has_same_content(ours or record.emptied()):
                report.changes.append(f"{theirs.title} was {'updated' if ours else 'added'}.")
    store.replace(merged)


def _links(run: Path, other: Path, copies: Collection[tuple[str, str]]) -> list[Link]:
    """Pair the videos of the other copy with the files of this one, whose names and frame sizes may differ."""
    our_path, their_path = path_resolver(run), path_resolver(other)
    ours = {video.content: (our_path(path), video) for path, video in LastFit.read(run).files.items()}
    ours = _with_copies(ours, copies)
    theirs = LastFit.read(other).files
    return [Link(their_path(path), one, *ours[one.content]) for path, one in theirs.items() if one.content in ours]


def _by_unique_stem(files: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Map the stem of the first path in each pair to the second path, unless several pairs have that stem."""
    stems = [(Path(name).stem, file) for name, file in files]
    counts = Counter(stem for stem, _ in stems)
    return {stem: file for stem, file in stems if counts[stem] == 1 and not is_remote(file)}


def _named_files(cell: str, stems: Mapping[str, str], folder: Path) -> str:
    """Spell the videos in a cell of a sheet as this copy's files, relative to ``folder``."""
    names = []
    for name in map(str.strip, cell.split("|")):
        file = stems.get(video_stem(PureWindowsPath(name).name))
        names.append(relative_path(file, folder) if file else name)
    return "|".join(names)


def _row_positions(sheet: Sheet, stems: Mapping[str, str], folder: Path) -> dict[tuple[str, str, int], int]:
    """Key the position of each row by its files and region. The trials of one video are numbered in order."""
    positions = {}
    counts: Counter[tuple[str, str]] = Counter()
    for position, row in enumerate(sheet.rows):
        cells = {column_role(column): cell for column, cell in row.items()}
        place = (_named_files(cells["file"], stems, folder), cells.get("region", ""))
        counts[place] += 1
        positions[*place, counts[place]] = position
    return positions


def _merge_cell(ours: Cell, theirs: Cell, name: str, report: MergeReport) -> Cell:
    """Keep the newer version of a cell. If both copies have changed it, the user has to choose."""
    if ours.value == theirs.value or ours.is_newer_than(theirs):
        return ours.with_changes_of(theirs)
    if theirs.is_newer_than(ours):
        return theirs
    difference = f"this copy has {ours.value or 'nothing'}; the other copy has {theirs.value or 'nothing'}"
    chosen = theirs if report.takes_theirs(f"the {name}: {difference}") else ours
    # A decision is a change of its own, so that it prevails in every later merge, in either direction.
    return ours.with_changes_of(theirs).changed_to(chosen.value)


class _Histories(NamedTuple):
    """The histories of the cells in both copies. A merge updates ``ours``."""

    ours: CellHistory
    theirs: CellHistory


def _merge_sheets(
    ours: Sheet,
    theirs: Sheet,
    histories: _Histories,
    files: Collection[str],
    links: Iterable[Link],
    report: MergeReport,
) -> Sheet:
    """Add the other sheet's rows, columns and newer cells. ``files`` are the videos of this study."""
    # The other copy may keep the same videos in a different folder, or under different names.
    stems = _by_unique_stem((file, file) for file in files)
    their_stems = _by_unique_stem((link.old_path, link.path) for link in links) | stems
    columns = {column_role(column) or column.lower(): column for column in ours.columns}
    spellings = {name: columns.setdefault(column_role(name) or name.lower(), name) for name in theirs.columns}
    empty = dict.fromkeys(columns.values(), "")
    merged = Sheet(ours.path, list(empty), [empty | row for row in ours.rows])

    positions = _row_positions(merged, stems, ours.path.parent)
    their_positions = _row_positions(theirs, their_stems, ours.path.parent)
    names = {place: " ".join(filter(None, place[:2])) for place in their_positions}
    for place, their_position in their_positions.items():
        if place not in positions:
            positions[place] = len(merged.rows)
            cells = {spellings[column]: cell for column, cell in theirs.rows[their_position].items()}
            merged.rows.append(empty | cells | {columns["file"]: place[0]})
            report.changes.append(f"The sheet has a new row for {names[place]}.")

    keys, their_keys = list(cell_keys(merged)), list(cell_keys(theirs))
    for place, their_position in their_positions.items():
        row = merged.rows[positions[place]]
        for their_column, their_value in theirs.rows[their_position].items():
            if column_role(their_column) in ("file", "region"):
                continue
            column = spellings[their_column]
            key = keys[positions[place]][column]
            our_cell = histories.ours.current(key, row[column])
            their_cell = histories.theirs.current(their_keys[their_position][their_column], their_value)

            name = f"{column} of {names[place]} in the sheet"
            cell = histories.ours.cells[key] = _merge_cell(our_cell, their_cell, name, report)
            if cell.value != our_cell.value:
                row[column] = cell.value
                report.changes.append(f"The {name} is now {cell.value or 'empty'}.")
    return merged


def _merge_regions(
    ours: Regions, theirs: Regions, histories: _Histories, files: Collection[str], report: MergeReport
) -> dict[str, Sequence[Region]]:
    merged = dict(ours)
    for path, regions in theirs.items():
        name = f"regions of {path or 'all videos'}"
        their_cell = histories.theirs.current(regions_key(path), describe_regions(regions))
        own = ours.get(path, [])
        named = [file for file in files if path and names_video(path, file)]
        if len(named) == 1:
            # This copy may spell the path differently, or give the video the regions of all videos.
            own = regions_for(ours, named[0])
            path = max((key for key in ours if key and names_video(key, named[0])), key=len, default=path)
        our_cell = histories.ours.current(regions_key(path), describe_regions(own))

        cell = histories.ours.cells[regions_key(path)] = _merge_cell(our_cell, their_cell, name, report)
        if cell.value != our_cell.value:
            merged[path] = regions
            report.changes.append(f"The {name} are now {cell.value}.")
    return merged


def _merge_study_files(session: Session, other: Path, copies: Collection[tuple[str, str]], report: MergeReport) -> None:
    """Merge the regions and the sheets. If ``report.is_saved``, write either both files or neither."""
    dataset = open_run(session.run, session.extension).dataset
    options = parse_options(other) if RunLayout(other).config().is_file() else None
    if not dataset.regions or not dataset.sheet:
        return
    writers: dict[Path, Callable[[], None]] = {}
    histories = _Histories(CellHistory(session.store.folder), CellHistory(RunLayout(other).codings()))
    files = {file for observation in session.recordings.observations for file in observation.files}
    links = _links(session.run, other, [*session.store.settings.copies, *copies])

    for theirs_at, ours_at in [(options.sheet, dataset.sheet), (options.regions, dataset.regions)] if options else ():
        if theirs_at and (not Path(theirs_at).is_file() or Path(theirs_at).resolve() == Path(ours_at).resolve()):
            report.warnings.append(
                f"The other copy keeps {Path(theirs_at).name} outside its folder, and did not come with its own "
                "version. If that file was edited there, get the whole project folder, and merge the run inside it."
            )

    path = Path(dataset.regions)
    their_path = Path(options.regions) if options and options.regions else RunLayout(other).regions()
    ours, theirs = (read_regions(file) if file.is_file() else {} for file in (path, their_path))
    their_files = list(map(path_resolver(other), LastFit.read(other).files))
    theirs = corrected_regions(theirs, their_files, links, dataset.videos[0])
    is_shared = their_path.resolve() == path.resolve()
    regions = ours if is_shared else _merge_regions(ours, theirs, histories, files, report)
    if regions != ours:
        writers[path] = lambda: write_regions(path, regions)

    num_changes = len(report.changes)
    their_sheet = read_sheet(Path(options.sheet) if options and options.sheet else RunLayout(other).sheet())
    sheet = _merge_sheets(read_sheet(Path(dataset.sheet)), their_sheet, histories, files, links, report)
    if len(report.changes) > num_changes:
        writers[sheet.path] = lambda: write_sheet(sheet)

    if not report.is_saved:
        return
    try:
        if writers:
            session.replace_sources(writers)
    except UserError as error:
        names = " and ".join(path.name for path in writers)
        raise UserError(
            f"Nothing was merged, because {names} cannot be combined with the other copy. If the copies contradict "
            f"each other, correct one of them, and merge again.\n{error}"
        ) from None
    histories.ours.save()


def merge_copy(
    session: Session, other: Path, choose: Callable[[int], Mapping[int, Side]] = lambda _: {}
) -> MergeReport:
    """Add the codings, classes, regions and sheet of another copy of a run. Merging twice changes nothing.

    Args:
        session: The run that receives the work.
        other: The folder of the other copy. It needs neither videos nor a cache.
        choose: Takes the number of conflicts, and returns the user's ``MergeReport.choices``.

    Raises:
        UserError: If the other folder holds no work, or if the copies disagree about the classes.
    """
    layout = RunLayout(other.absolute())
    refuse_edit_log(layout.run)
    if not layout.config().exists() and not layout.codings().exists():
        raise UserError(f"{other} is not a copy of a run. Give the folder that contains `codings`.")
    theirs = CodingStore(layout.codings())
    kinds = {"recordings" if isinstance(record, CodingRecord) else "clips" for record in theirs.video_records}
    if kinds and session.labels.kind not in kinds:
        raise UserError(f"{other} is not a copy of this run, because it has labels of {kinds.pop()}.")

    def run_pass(report: MergeReport) -> MergeReport:
        _merge_study_files(session, layout.run, theirs.settings.copies, report)
        with session.store.transaction(session.author, dry_run=not report.is_saved) as step:
            codings = session.labels.codings
            names = _align_classes(codings, theirs, report)
            _merge_settings(codings, theirs.settings, names, report)
            _merge_records(codings, theirs, names, report)
            step.notes += [{"action": "merge", "change": change} for change in report.changes]
        return report

    report = run_pass(MergeReport())
    choices = choose(len(report.conflicts))
    return run_pass(MergeReport(choices, is_saved=True)) if len(choices) == len(report.conflicts) else report
