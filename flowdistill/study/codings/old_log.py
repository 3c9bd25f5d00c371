"""Convert the ``edits.csv`` of an earlier version, in which the page appended every edit to a log, into records.

The log is replayed once, on top of the current label files, and is then left as it is.
"""

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from flowdistill.study.codings.base import Codings
from flowdistill.study.codings.clips import ClipCodings
from flowdistill.study.codings.edits import CLIP_ACTIONS, RECORDING_ACTIONS, STUDY_ACTIONS, Edit, VideoKey
from flowdistill.study.codings.file_format import CodedVideo, CodingRecord, RecordKey
from flowdistill.study.codings.marks import ROUNDING_SECONDS, Marks
from flowdistill.study.codings.recordings import RecordingCodings, trial_parts
from flowdistill.study.codings.store import CodingStore
from flowdistill.temporal.events import Recording, Span, VideoFile, subtract_spans
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.regions import Region
from pipeline_lib.artifacts.checksums import digest, file_digest
from pipeline_lib.datasets.annotation_files import parse_rows
from pipeline_lib.datasets.schema import UNLABELED, ListedVideo
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

_Steps = list[list[tuple[int | None, Edit]]]


class LoggedEdit(Edit):
    """A row of the log. The times of a recording count from the beginning of the file with the digest ``content``."""

    action: Any
    id: int = 0
    time: str = ""
    path: str = ""
    content: str = ""
    region: str = ""
    author: str = ""

    @property
    def key(self) -> VideoKey:
        """The clip or recording that the row applies to."""
        if self.action in CLIP_ACTIONS:
            return VideoKey(self.content, self.start, self.end)
        return VideoKey(self.content, region=self.region)


def _parse_row(row: Mapping[str, str], origin: str) -> LoggedEdit:
    edit = LoggedEdit.parse(row, origin)
    is_about_video = edit.action in (*CLIP_ACTIONS, *RECORDING_ACTIONS) and edit.content
    if not is_about_video and edit.action not in (*STUDY_ACTIONS, "undo", "redo"):
        raise UserError(f"{origin}: the action is unknown, or `content` is empty.")
    return edit.model_copy(update={"path": edit.path.removeprefix("'") or edit.content})


def _read_steps(path: Path) -> list[list[LoggedEdit]]:
    """Read the steps that were not undone.

    The logs of two copies of a run may have been concatenated, so that ids repeat. An undo therefore refers to the
    latest step with its id and its author.
    """
    steps: list[list[LoggedEdit]] = []
    latest: dict[tuple[int, str], int] = {}
    undone = set()
    previous = None
    for row in parse_rows(path, ("id", "action", "content"), lambda row: _parse_row(row, row.origin)):
        name = (row.id, row.author)
        if row.action == "undo":
            undone.add(latest.get(name))
        elif row.action == "redo":
            undone.discard(latest.get(name))
        elif name == previous:
            steps[-1].append(row)
        else:
            latest[name] = len(steps)
            steps.append([row])
        previous = None if row.action in ("undo", "redo") else name
    return [step for number, step in enumerate(steps) if number not in undone]


def _with_current_classes(steps: list[list[LoggedEdit]], classes: Iterable[str]) -> list[list[LoggedEdit]]:
    """Apply the renames with which the user followed a rename in the label file to the edits before them."""
    rows = [row for step in steps for row in step]
    created = {*classes, *(row.label for row in rows if row.action == "define")}
    names = {}
    for row in rows:
        if row.action == "rename" and row.label not in created and row.name in classes:
            names[row.label] = row.name
        elif row.action == "rename":
            created.add(row.name)

    def renamed(row: LoggedEdit) -> LoggedEdit:
        if names.keys().isdisjoint(row.labels):
            return row
        return row.model_copy(update={"label": "|".join(names.get(label, label) for label in row.labels)})

    return [list(map(renamed, step)) for step in steps]


def needs_conversion(log: Path, folder: Path) -> bool:
    """Return whether a run has a log that has not been converted. Warn if the log has changed since its conversion."""
    if not log.is_file() or not log.stat().st_size:
        return False
    converted = CodingStore(folder).settings.converted_log
    if converted and converted != file_digest(log):
        logger.warning(
            f"{log} has changed since it was converted, and is no longer read. To add the work in another copy of "
            "the run, use `flowdistill merge`."
        )
    return not converted


def _convert(
    log: Path, codings: Codings, aliases: Mapping[str, str], replay: Callable[[list[list[LoggedEdit]]], None]
) -> None:
    """Call ``replay`` with the steps of the log in one transaction, and give the records the log's authors."""
    store = codings.store
    with store.transaction("") as transaction:
        # Another process may have been faster.
        if store.settings.converted_log:
            return
        if store.records:
            raise UserError(
                f"{log} is the edit log of an earlier version, but the run already has labels in {store.folder}. Move "
                "the log into a copy of the run without that folder, and combine the two with `flowdistill merge`."
            )
        steps = _read_steps(log)
        for step in steps:
            step[:] = [row.model_copy(update={"content": aliases.get(row.content, row.content)}) for row in step]
        replay(steps)
        # Any other class came from a label file, which may have renamed it since.
        created = {row.name or row.label for step in steps for row in step if row.action in ("define", "rename")}
        defined = tuple(name for name in store.settings.defined if name in created or not codings.file_classes)
        store.put(store.settings.model_copy(update={"defined": defined, "converted_log": file_digest(log)}))

        rows_by_video = defaultdict(list)
        for row in (row for step in steps for row in step):
            rows_by_video[VideoKey("") if row.action in STUDY_ACTIONS else row.key].append(row)
        converted = {}
        for key, record in store.records.items():
            rows = [row for row in rows_by_video[key.video] if row.coder.casefold() == key.coder]
            rows = rows or rows_by_video[key.video]
            # Copies of a log that begin with the same row have a common history, and equal copies are one version.
            versions = [digest([row.model_dump() for row in part])[:12] for part in (rows[:1], rows)]
            history = {
                "authors": tuple(dict.fromkeys(row.author for row in rows if row.author)),
                "created": rows[0].time if rows else "",
                "edited": rows[-1].time if rows else "",
                "versions": dict.fromkeys(versions, 1),
            }
            converted[key] = record.model_copy(update=history)
        store.replace(converted)
        transaction.notes.append({"action": "convert", "file": log.name})
    logger.info(f"The edits in {log} are now stored in {store.folder}. The log is kept, but is no longer read.")


def _convert_clips(log: Path, codings: ClipCodings, aliases: Mapping[str, str]) -> None:
    """Convert the log of a run on clips. ``aliases`` maps the digests in the log to those of the clips."""

    def replay(steps: list[list[LoggedEdit]]) -> None:
        videos = list(codings.listed)
        files = list(codings.files)
        targets = {key.video: target for target, key in enumerate(codings.keys)}
        edits: _Steps = []
        for step in _with_current_classes(steps, codings.file_classes):
            edits.append([])
            for row in step:
                if row.action in CLIP_ACTIONS and row.key not in targets:
                    # The clip is missing now, but may come back.
                    targets[row.key] = len(videos)
                    videos.append(ListedVideo(row.path, (), (UNLABELED,), (row.path,), start=row.start, end=row.end))
                    files.append(CodedVideo(name=row.path, content=row.content))
                if row.action not in RECORDING_ACTIONS:
                    edits[-1].append((targets.get(row.key), row))
        ClipCodings(codings.store, videos, files).apply(edits)

    _convert(log, codings, aliases, replay)


def _with_uncovered_time(recordings: Sequence[Recording], rows: Iterable[LoggedEdit]) -> list[Recording]:
    """Add a recording for each stretch of a logged video that no trial covers, so that its edits are stored too."""
    covered = defaultdict(list)
    files = {}
    for part in (part for recording in recordings for part in trial_parts(recording)):
        covered[part.key].append(part.span)
        files[part.key.content] = part.file

    extended = list(recordings)
    for key, name in {row.key: row.path for row in rows if row.action in RECORDING_ACTIONS}.items():
        file = files.get(key.content) or VideoFile(name.removesuffix(f" ({key.region})"), key.content, math.inf)
        region = Region(key.region, 0, 0, 0, 0) if key.region else None
        for start, end in subtract_spans([Span(0.0, file.seconds)], covered[key]):
            if end - start >= ROUNDING_SECONDS:
                observation = Observation((file.name,), region, start)
                extended.append(Recording(observation, "", UNLABELED, end, videos=(file,)))
    return extended


def _on_trial_clocks(steps: list[list[LoggedEdit]], codings: RecordingCodings) -> _Steps:
    """Assign each row to the trials that it touches."""
    parts = defaultdict(list)
    for target, trial in enumerate(codings.parts):
        for part in trial:
            parts[part.key].append((target, part))

    edits: _Steps = []
    for step in steps:
        edits.append([])
        for row in step:
            if row.action in STUDY_ACTIONS:
                edits[-1].append((None, row))
            for target, part in parts[row.key] if row.action in RECORDING_ACTIONS else ():
                start = max(row.span.start, part.span.start)
                end = min(row.span.end, part.span.end, part.file.seconds)
                if end - start >= ROUNDING_SECONDS or row.span.start == start == end == row.span.end < part.span.end:
                    coder = row.coder or codings.listed[target].coder
                    times = {"start": round(part.offset + start, 6), "end": round(part.offset + end, 6)}
                    edits[-1].append((target, row.model_copy(update={"coder": coder, **times})))
    return edits


def _mismatched(edits: _Steps, codings: RecordingCodings) -> set[RecordKey]:
    """Find the codings whose label file has changed since they were edited.

    The page deletes only time that is part of a bout, and an added bout always includes the bouts that it overlaps.
    """
    marks: dict[tuple[int, str], Marks] = {}
    for position, recording in enumerate(codings.listed):
        marks |= {(position, coder): Marks.of(coding) for coder, coding in recording.codings.items()}
    mismatched: set[RecordKey] = set()
    for target, edit in (entry for step in edits for entry in step):
        if target is None and edit.action == "rename":
            marks = {key: value.rename({edit.label: edit.name}) for key, value in marks.items()}
        if target is None or edit.action not in ("add", "delete"):
            continue
        current = marks.get((target, edit.coder))
        if current is None:
            continue

        start, end = edit.span
        inner = Span(start + ROUNDING_SECONDS, end - ROUNDING_SECONDS)
        bouts = current["bout", edit.label]
        if edit.action == "delete":
            matches = any(bout.start <= inner.start and inner.end <= bout.end for bout in bouts)
        else:
            overlapped = [bout for bout in bouts if bout.start < inner.end and inner.start < bout.end]
            matches = all(max(start - bout.start, bout.end - end) < ROUNDING_SECONDS for bout in overlapped)
        if not matches:
            mismatched.update(RecordKey(part.key, edit.coder.casefold()) for part in codings.parts[target])
        current.apply([edit], ())
    return mismatched


def _convert_recordings(log: Path, listed: RecordingCodings, aliases: Mapping[str, str]) -> None:
    """Convert the log of a run on recordings. ``aliases`` maps the digests in the log to those of the files."""
    store = listed.store

    def replay(steps: list[list[LoggedEdit]]) -> None:
        steps = _with_current_classes(steps, listed.file_classes)
        codings = RecordingCodings(store, _with_uncovered_time(listed.listed, (row for step in steps for row in step)))
        edits = _on_trial_clocks(steps, codings)
        codings.apply(edits)

        # It is unknown what such a record was copied from, so the user is asked unless both versions agree.
        for record in map(store.records.get, _mismatched(edits, codings)):
            if isinstance(record, CodingRecord):
                store.put(record.model_copy(update={"copied": ()}))

    _convert(log, listed, aliases, replay)


def convert_log(log: Path, codings: Codings, aliases: Mapping[str, str]) -> None:
    """Convert a log that ``needs_conversion``. ``aliases`` maps the digests in the log to those of the videos."""
    if isinstance(codings, ClipCodings):
        _convert_clips(log, codings, aliases)
    else:
        assert isinstance(codings, RecordingCodings)
        _convert_recordings(log, codings, aliases)
