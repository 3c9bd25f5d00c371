"""List the clips of a table for inference, which needs no labels."""

from pathlib import Path
from typing import NamedTuple

from pipeline_lib.datasets.annotation_files import CsvRow
from pipeline_lib.datasets.label_checks import refuse_ignored_times
from pipeline_lib.datasets.label_tables import LabelTable, parse_span, split_labels
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES
from pipeline_lib.datasets.schema import LabelNotes, ListedVideo
from pipeline_lib.datasets.table_paths import TableIndex, video_folders
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path, is_remote

EXCLUDE_FROM_FINGERPRINT = True


class Segment(NamedTuple):
    """A part of a video file, with its start and end in seconds."""

    video: str
    start: float
    end: float


def is_table(path: Path) -> bool:
    """Return whether a file is a table or a list with class numbers, rather than a video or a list of bare paths."""
    suffix = path.suffix.lower()
    if suffix in VIDEO_SUFFIXES or not path.is_file():
        return False
    try:
        LabelTable(path, {}, LabelNotes(), needs_labels=False)
    except UserError:
        return suffix in (".csv", ".tsv")
    return True


def _locate(table: LabelTable) -> dict[str, str]:
    """Return the file of each path in a table. A missing video keeps the path that the table gives it."""
    labels = dict(table.parse(lambda row: (row["path"], split_labels(row["label"]))))
    paths = {name: as_path(name) if is_remote(name) else table.path.parent / name for name in labels}
    files = {name: path.as_posix() for name, path in paths.items()}
    unresolved = [name for name, path in paths.items() if not is_remote(path) and not path.is_file()]
    if not unresolved:
        return files

    # Searching the folders is slow, and most tables do not need it.
    index = TableIndex(video_folders([table.path], {}), bases=[table.path.parent.as_posix()])
    strays = index.strays(table)
    videos = []
    for name in unresolved:
        file = None if name in strays else index.find(name, labels[name])
        if file is not None:
            files[name] = file
            videos.append(ListedVideo(name, tuple(labels[name]), (), (name,), path=file))
    index.refuse_ambiguous(videos)
    return files


def read_clips(path: Path) -> list[str | Segment]:
    """Return the video or the segment in each row of a table. Paths and times are read as they are for training.

    Raises:
        UserError: If the table has no paths, a row is invalid, or times would be ignored.
    """
    notes = LabelNotes()
    table = LabelTable(path, {}, notes, needs_labels=False)

    def parse_row(row: CsvRow) -> tuple[str, tuple[float, float] | None]:
        if not row["path"]:
            raise row.error("path is empty.")
        return row["path"], parse_span(row, table.units)

    rows = table.parse(parse_row)
    if not any(span for _, span in rows):
        refuse_ignored_times(path, notes, has_repeated_paths=len(set(rows)) < len(rows))
    files = _locate(table)
    return [Segment(files[name], *span) if span else files[name] for name, span in rows]
