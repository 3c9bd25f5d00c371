"""List the clips of a table for inference, which needs no labels."""

from functools import cache
from pathlib import Path
from typing import NamedTuple

from pipeline_lib.datasets.annotation_files import CsvRow
from pipeline_lib.datasets.label_checks import ignored_time_columns
from pipeline_lib.datasets.label_tables import LabelTable, parse_span
from pipeline_lib.datasets.schema import LabelNotes, ListedVideo
from pipeline_lib.datasets.table_paths import TableIndex
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path, is_remote

EXCLUDE_FROM_FINGERPRINT = True


class Segment(NamedTuple):
    """A part of a video file, with its start and end in seconds."""

    video: str
    start: float
    end: float


def read_clips(path: Path) -> list[str | Segment]:
    """Return the video or the segment in each row of a table. Paths and times are read as they are for training.

    Raises:
        UserError: If the table has no paths, a row is invalid, or times would be ignored.
    """
    notes = LabelNotes()
    table = LabelTable(path, {}, notes, ("path", "label", "start", "end"), needs_labels=False)
    if "path" not in table.columns:
        raise UserError(f"{path} has no column `path`. Add a header, or rename the column that lists the videos.")
    # In a table of predictions, a class may be called `start` or `stop`.
    times = [column for column in ignored_time_columns(notes) if not column.startswith("probability_")]
    if len(times) > 1 and "start" not in table.columns:
        raise UserError(
            f"{path}: the columns {', '.join(times)} would be ignored. Give the times in seconds, in columns called "
            "`start` and `end`. If the videos are already trimmed, remove these columns."
        )

    folder = path.parent.as_posix()
    index = cache(lambda: TableIndex([folder], bases=[folder]))

    @cache
    def locate(name: str) -> str:
        file = as_path(name) if is_remote(name) else path.parent / name
        if is_remote(file) or file.is_file():
            return file.as_posix()
        match = index().find(name)
        index().refuse_ambiguous([ListedVideo(name, (), (), (name,), path=match or "")])
        return match or file.as_posix()

    def parse_row(row: CsvRow) -> str | Segment:
        if not row["path"]:
            raise row.error("path is empty.")
        video = locate(row["path"])
        span = parse_span(row, table.units)
        return Segment(video, *span) if span else video

    return table.parse(parse_row)
