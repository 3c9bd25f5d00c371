"""Add the work that was done in another copy of a run (``flowdistill merge``).

Whole records are merged: one coder's coding of one observation, one row of the sheet, or the regions of one video. They
are matched by the footage that they describe, never by the names of files or regions. The other copy is only read. If
there is a conflict that the user has not decided, nothing is changed.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Literal

from flowdistill.labels.paths import ends_alike
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import FitOptions, parse_options, refuse_edit_log
from flowdistill.study.changed_videos import has_same_length
from flowdistill.study.codings.base import Codings, assign_styles
from flowdistill.study.codings.edits import Edit, rename_labels
from flowdistill.study.codings.file_format import CodingRecord, Settings, VideoRecord
from flowdistill.study.codings.reconcile import describe_versions, pair_records, reconcile, with_both_histories
from flowdistill.study.codings.store import CodingStore, archive_file
from flowdistill.study.counterparts import Counterpart, Counterparts
from flowdistill.study.review.session import Session
from flowdistill.study.row_versions import (
    RowVersions,
    Version,
    by_meaning,
    describe_boxes,
    describe_row,
    regions_key,
    row_keys,
)
from flowdistill.study.sheet import RowPlace, Sheet, format_sheet, locate_rows, read_sheet, write_sheet
from flowdistill.study.thumbnails import ThumbnailStore
from flowdistill.temporal.regions import (
    ALL_VIDEOS,
    Region,
    format_regions,
    names_video,
    pair_regions,
    read_regions,
    write_regions,
)
from pipeline_lib.datasets.table_paths import path_parts
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import is_remote

Side = Literal["ours", "theirs"]
_ADD_VIDEOS = "Copy those videos into your folder of videos, under names that are not in use, and merge again."


@dataclass
class MergeReport:
    """What a merge has found.

    Attributes:
        choices: The side to keep in each conflict, by its number, which counts from 1.
        changes: A description of each change to this copy.
        conflicts: A description of each conflict.
        warnings: The work in the other copy that could not be merged, or that was matched despite its names.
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
    ours = codings.store.settings
    theirs = other.settings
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


def _merge_record(
    store: CodingStore, ours: VideoRecord | None, theirs: VideoRecord, coded_seconds: float | None, report: MergeReport
) -> VideoRecord | None:
    """Merge one record, which was coded on a video of ``coded_seconds``. Return it if it still has to be stored."""
    own = ours or theirs.emptied()
    choices = []

    def takes_theirs(difference: str) -> bool:
        choices.append(report.takes_theirs(f"{theirs.title}: {difference}"))
        return choices[-1]

    is_new_work = theirs.has_labels and not own.descends_from(theirs)
    if is_new_work and not has_same_length(coded_seconds, theirs.video.seconds):
        lengths = f"the video lasts {theirs.video.seconds:.2f} s here, but {coded_seconds:.2f} s there"
        chosen = theirs if takes_theirs(f"{describe_versions(own, theirs)}; {lengths}") else own
        record = with_both_histories(chosen, own, theirs)
    else:
        record = reconcile(ours, theirs, takes_theirs) if ours else theirs

    if choices:
        store.archive(own if choice else theirs for choice in set(choices))
        # A decision is a change of its own, so that it prevails when it is merged back.
        store.put(record)
        report.changes.append(f"{theirs.title} has the version that you chose.")
        return None
    if not record.has_same_content(own):
        report.changes.append(f"{theirs.title} was {'updated' if ours else 'added'}.")
    return record if record != ours else None


def _merge_records(
    store: CodingStore, other: CodingStore, counterparts: Counterparts, names: Mapping[str, str], report: MergeReport
) -> None:
    """Attach the other copy's records to this copy's files, and merge each with its counterpart."""
    records = []
    coded_seconds = {}
    left_out = []
    for theirs in sorted(other.video_records, key=lambda record: record.title):
        record = theirs.renamed(names)
        file = counterparts.of_record(theirs)
        if file:
            record = record.attached_to(file.video)
            if isinstance(record, CodingRecord):
                record = record.model_copy(update={"twin": file.twin})
        elif counterparts.would_be_mistaken(theirs):
            left_out += [theirs.title] if theirs.has_labels else []
            continue
        records.append(record)
        coded_seconds[record.video.content, record.key.twin] = theirs.video.seconds

    merged = {}
    for ours, theirs in pair_records(store.video_records, records):
        changed = _merge_record(store, ours, theirs, coded_seconds[theirs.video.content, theirs.key.twin], report)
        if changed:
            merged[changed.key] = changed
    store.replace(merged)
    if left_out:
        report.warnings.append(
            f"Some labels were not merged, because this copy lacks their video or has different images under its name: "
            f"{first_few(left_out)}. {_ADD_VIDEOS}"
        )


def _newer_version(ours: Version, theirs: Version, conflict: str, report: MergeReport) -> tuple[bool, Version]:
    """Decide between two different versions, and return whether theirs wins, and the winner with both histories."""
    if ours.is_newer_than(theirs):
        return False, ours
    if theirs.is_newer_than(ours):
        return True, theirs
    takes_theirs = report.takes_theirs(conflict)
    # A decision is a change of its own, so that it prevails in every later merge, in either direction.
    return takes_theirs, ours.with_changes_of(theirs).changed_to(theirs.value if takes_theirs else ours.value)


def _difference(ours: str, theirs: str) -> str:
    return f"this copy has {ours or 'nothing'}; the other copy has {theirs or 'nothing'}"


def _with_our_names(theirs: Sequence[Region], ours: Sequence[Region]) -> list[Region]:
    """Give each of their regions the name that its box has in this copy, to which our sheet and label files refer."""
    pairs = pair_regions(theirs, ours)
    names = {index: ours[our_index].name for index, our_index in pairs.items()}
    for index, region in enumerate(theirs):
        name = region.name
        while index not in names and name in names.values():
            name += "+"
        names.setdefault(index, name)
    return [region._replace(name=names[index]) for index, region in enumerate(theirs)]


class _StudyFiles:
    """Merges the regions and the sheet of another copy into those of a run, in memory until ``save`` is called.

    Args:
        session: The run that receives the work.
        other: The layout of the other copy.
        options: The options of the other copy, if it came with them.
        counterparts: The file in this copy for each video of the other.
        report: Receives the changes and the conflicts.
    """

    def __init__(
        self,
        session: Session,
        other: RunLayout,
        options: FitOptions | None,
        counterparts: Counterparts,
        report: MergeReport,
    ) -> None:
        self._session = session
        self._index = session.video_index()
        self._counterparts = counterparts
        self._report = report
        self._versions = RowVersions(session.store.folder)
        self._their_versions = RowVersions(other.codings())
        self._their_folder = options.videos if options and options.videos else ""
        self._writers: dict[Path, Callable[[], None]] = {}
        self._discarded: list[tuple[str, bytes]] = []

        self._sheet_path = Path(session.dataset.sheet or "")
        self._regions_path = Path(session.dataset.regions or "")
        self._their_sheet_path = Path(options.sheet) if options and options.sheet else other.sheet()
        self._their_regions_path = Path(options.regions) if options and options.regions else other.regions()
        self._regions = read_regions(self._regions_path) if self._regions_path.is_file() else {}
        self._their_regions = read_regions(self._their_regions_path) if self._their_regions_path.is_file() else {}

        pairs = [(self._their_sheet_path, self._sheet_path), (self._their_regions_path, self._regions_path)]
        for theirs, ours in pairs:
            if theirs.parent != other.run and (not theirs.is_file() or theirs.resolve() == ours.resolve()):
                report.warnings.append(
                    f"The other copy keeps {theirs.name} outside its folder, and did not come with its own version. "
                    "If that file was edited there, get the whole project folder, and merge the run inside it."
                )

    def _our_key(self, file: str) -> str | None:
        """Return the path under which this copy lists regions of their own for a file, if it does."""
        keys = [key for key in self._regions if key and names_video(self._index.relocated(key) or key, file)]
        return max(keys, key=len, default=None)

    def _our_regions(self, file: str) -> list[Region]:
        return self._regions.get(self._our_key(file) or ALL_VIDEOS, [])

    def _their_key(self, their_path: str) -> str:
        """Return the path under which the other copy lists the regions of one of its videos."""
        keys = [key for key in self._their_regions if key and names_video(key, their_path)]
        if not keys and self._their_folder:
            keys = [
                key
                for key in self._their_regions
                if key and ends_alike(key, relative_path(their_path, self._their_folder))
            ]
        return max(keys, key=len, default=ALL_VIDEOS)

    def _scaled_regions(self, their_path: str, file: Counterpart) -> list[Region]:
        """Return the regions of a video of the other copy, in the pixels of this copy's file."""
        size = self._counterparts.their_videos[their_path].size
        regions = self._their_regions.get(self._their_key(their_path), [])
        return [region.scaled(size, file.video.size) for region in regions]

    def _merge_boxes(self, key: str, ours: list[Region], their_key: str, theirs: list[Region]) -> None:
        """Merge the regions of one video, or of all videos. ``theirs`` have been scaled to this copy's files."""
        name = f"regions of {key or 'all videos'}"
        our_version = self._versions.current(regions_key(key), describe_boxes(ours))
        their_value = describe_boxes(self._their_regions[their_key])
        their_version = self._their_versions.current(regions_key(their_key), their_value)
        renamed = _with_our_names(theirs, ours)
        if renamed != theirs:
            pairs = [f"{old.name} is {new.name}" for old, new in zip(theirs, renamed, strict=True) if old != new]
            self._report.warnings.append(
                f"The other copy has different names for the {name}: its {', and its '.join(pairs)} here. Its codings "
                "and rows were matched by their boxes."
            )
        if describe_boxes(theirs) == our_version.value:
            self._versions.versions[regions_key(key)] = our_version.with_changes_of(their_version)
            return

        num_conflicts = len(self._report.conflicts)
        conflict = f"the {name}: {_difference(our_version.value, describe_boxes(theirs))}"
        takes_theirs, version = _newer_version(our_version, their_version, conflict, self._report)
        if len(self._report.conflicts) > num_conflicts:
            self._discarded.append((self._regions_path.name, format_regions({key: ours if takes_theirs else theirs})))
        if takes_theirs:
            version = version._replace(value=describe_boxes(theirs))
            self._regions[key] = renamed
            self._writers[self._regions_path] = partial(write_regions, self._regions_path, self._regions)
            self._report.changes.append(f"The {name} are now {version.value}.")
        self._versions.versions[regions_key(key)] = version

    def merge_regions(self) -> None:
        """Merge the regions of all videos, and then those of each video that has its own or has been resized."""
        if not self._their_regions or self._their_regions_path.resolve() == self._regions_path.resolve():
            return
        files = {path: self._counterparts.of_path(path) for path in sorted(self._counterparts.their_videos)}
        scaled = {path: self._scaled_regions(path, file) for path, file in files.items() if file}
        shared = self._their_regions.get(ALL_VIDEOS)
        is_resized = any(regions != shared for path, regions in scaled.items() if not self._their_key(path))
        if shared and not is_resized:
            self._merge_boxes(ALL_VIDEOS, self._regions.get(ALL_VIDEOS, []), ALL_VIDEOS, shared)

        for path, file in files.items():
            if file and scaled[path] and (is_resized or self._their_key(path)):
                key = self._our_key(file.path) or "/".join(path_parts(file.video.name))
                self._merge_boxes(key, self._our_regions(file.path), self._their_key(path), scaled[path])

    def _translate(self, place: RowPlace | None) -> RowPlace | None:
        """Express the footage of a row of the other copy in this copy's files and regions, if it has them."""
        files = list(map(self._counterparts.of_path, place.files)) if place else []
        paths = tuple(file.path for file in files if file)
        if place is None or files[0] is None or len(paths) < len(files):
            return None
        if not place.region:
            return place._replace(files=paths)

        theirs = self._scaled_regions(place.files[0], files[0])
        ours = self._our_regions(paths[0])
        names = {theirs[index].name: ours[our_index].name for index, our_index in pair_regions(theirs, ours).items()}
        return place._replace(files=paths, region=names[place.region]) if place.region in names else None

    def _merge_row(self, sheet: Sheet, position: int, their_row: dict[str, str], their_key: str, name: str) -> None:
        """Merge a row of this copy's ``sheet`` with the row for the same footage, in this copy's columns and paths."""
        row = sheet.rows[position]
        key = list(row_keys(sheet))[position]
        ours = self._versions.current(key, describe_row(row))
        theirs = self._their_versions.current(their_key, describe_row(their_row))
        if ours.value == theirs.value:
            self._versions.versions[key] = ours.with_changes_of(theirs)
            return

        num_conflicts = len(self._report.conflicts)
        conflict = f"the row of {name} in the sheet: {_difference(ours.value, theirs.value)}"
        takes_theirs, version = _newer_version(ours, theirs, conflict, self._report)
        if len(self._report.conflicts) > num_conflicts:
            discarded = replace(sheet, rows=[row if takes_theirs else their_row])
            self._discarded.append((sheet.path.name, format_sheet(discarded)))
        if takes_theirs:
            sheet.rows[position] = their_row
            self._report.changes.append(
                f"The row of {name} in the sheet now has {version.value or 'only empty cells'}."
            )
        # The key of a trial contains its start, which may have changed.
        self._versions.versions[list(row_keys(sheet))[position]] = version

    def merge_sheet(self) -> None:
        """Add the other sheet's new rows and columns, and merge the rows that describe the same trial."""
        if self._their_sheet_path.resolve() == self._sheet_path.resolve():
            return
        ours, theirs = read_sheet(self._sheet_path), read_sheet(self._their_sheet_path)
        columns = by_meaning({column: column for column in ours.columns})
        for meaning, column in by_meaning({column: column for column in theirs.columns}).items():
            columns.setdefault(meaning, column)
        empty = dict.fromkeys(columns.values(), "")
        sheet = Sheet(ours.path, list(empty), [empty | row for row in ours.rows])

        files = {file for observation in self._session.recordings.observations for file in observation.files}
        unpaired = dict(enumerate(locate_rows(ours, sorted(files), self._index.new_folder)))
        their_places = locate_rows(theirs, list(self._counterparts.their_videos), self._their_folder)
        num_changes = len(self._report.changes)
        left_out = []
        for their_row, their_key, their_place in zip(theirs.rows, row_keys(theirs), their_places, strict=True):
            cells = by_meaning(their_row)
            place = self._translate(their_place)
            if place is None:
                left_out += [f"{cells['file']} {cells.get('region', '')}".strip()] if describe_row(their_row) else []
                continue

            position = next((index for index, own in unpaired.items() if own and own.overlaps(place)), None)
            if position is None:
                cells["file"] = "|".join(
                    file if is_remote(file) else relative_path(file, ours.path.parent) for file in place.files
                )
            else:
                cells["file"] = sheet.rows[position][columns["file"]]
                del unpaired[position]
            if place.region:
                cells["region"] = place.region
            row = empty | {columns[meaning]: cell for meaning, cell in cells.items()}

            name = f"{cells['file']} {place.region}".strip()
            if position is None:
                sheet.rows.append(row)
                self._versions.versions[list(row_keys(sheet))[-1]] = self._their_versions.current(
                    their_key, describe_row(row)
                )
                self._report.changes.append(f"The sheet has a new row for {name}.")
            else:
                self._merge_row(sheet, position, row, their_key, name)

        if len(self._report.changes) > num_changes:
            self._writers[sheet.path] = partial(write_sheet, sheet)
        if left_out:
            self._report.warnings.append(
                f"Some rows of the other sheet were not merged, because this copy lacks their video or region: "
                f"{first_few(left_out)}. {_ADD_VIDEOS}"
            )

    def save(self) -> None:
        """Write both files or neither, and keep the versions that the user has decided against in the history."""
        for name, content in self._discarded:
            archive_file(self._session.store.folder, name, content)
        try:
            if self._writers:
                self._session.replace_sources(self._writers)
        except UserError as error:
            names = " and ".join(path.name for path in self._writers)
            raise UserError(
                f"Nothing was merged, because {names} cannot be combined with the other copy. If the copies contradict "
                f"each other, correct one of them, and merge again.\n{error}"
            ) from None
        self._versions.save()


def merge_copy(
    session: Session, other: Path, choose: Callable[[int], Mapping[int, Side]] = lambda _: {}
) -> MergeReport:
    """Add the codings, classes, regions and sheet of another copy of a run. Merging twice changes nothing.

    Args:
        session: The run that receives the work.
        other: The folder of the other copy. It needs neither videos nor a cache.
        choose: Takes the number of conflicts, and returns the user's ``MergeReport.choices``. Nothing is merged
            unless they name exactly those conflicts.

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

    session.refresh()
    options = parse_options(layout.run) if layout.config().is_file() else None
    counterparts = Counterparts(session, layout.run, options, theirs)

    def run_pass(report: MergeReport) -> MergeReport:
        if session.labels.kind == "recordings":
            files = _StudyFiles(session, layout, options, counterparts, report)
            files.merge_regions()
            files.merge_sheet()
            if report.is_saved:
                files.save()
        with session.store.transaction(session.author, dry_run=not report.is_saved) as step:
            codings = session.labels.codings
            names = _align_classes(codings, theirs, report)
            _merge_settings(codings, theirs.settings, names, report)
            _merge_records(session.store, theirs, counterparts, names, report)
            step.notes += [{"action": "merge", "change": change} for change in report.changes]
        return report

    report = run_pass(MergeReport())
    if report.conflicts:
        # The choice of regions decides which rows of the sheets describe the same footage, and so can add conflicts.
        report = run_pass(MergeReport(choose(len(report.conflicts))))
    choices = choose(len(report.conflicts))
    if sorted(choices) != list(range(1, len(report.conflicts) + 1)):
        return report

    report = run_pass(MergeReport(choices, is_saved=True))
    # A coding whose video is not here yet may later be relinked to a copy of it.
    our_thumbnails, their_thumbnails = ThumbnailStore(session.store.folder), ThumbnailStore(layout.codings())
    for content in {record.video.content for record in session.codings.unused_records()}:
        our_thumbnails.put(content, their_thumbnails.get(content))
    return report
