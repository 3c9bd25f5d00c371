"""Format labels as a CSV that ``fit`` reads, also on another computer."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from flowdistill.labels.timed_tables import CODING_COLUMNS, EXPORT_COLUMN
from flowdistill.runs.options import KnownVideo
from flowdistill.study.codings.edits import to_csv
from flowdistill.study.codings.file_format import ClipRecord, CodedVideo
from flowdistill.study.codings.marks import Marks
from flowdistill.study.codings.store import CodingStore
from flowdistill.temporal.events import VideoFile
from pipeline_lib.datasets.label_tables import NO_CLASS

EXCLUDE_FROM_FINGERPRINT = True


def describe_video(video: KnownVideo | CodedVideo | VideoFile) -> str:
    """Format the length, size and rate of a video."""
    length = f"{video.seconds:.2f} s" if video.seconds else "unknown length"
    size = "x".join(map(str, video.size)) if video.size else "unknown size"
    rate = f"{video.fps:.4g} fps" if video.fps else "unknown rate"
    return f"{length}, {size}, {rate}"


def coding_cells(
    video: CodedVideo | VideoFile, box: Sequence[int] | None, classes: Iterable[str] = (), is_blind: bool = False
) -> dict[str, str]:
    """Fill in the ``CODING_COLUMNS`` of a row."""
    return {
        "checksum": video.content,
        "coded_video": describe_video(video),
        "box": " ".join(map(str, box or ())),
        "scored_classes": "|".join(classes),
        "blind": "yes" if is_blind else "no",
    }


def format_table(rows: Sequence[Mapping[str, Any]], other_columns: Sequence[str]) -> bytes:
    """Format rows of videos as a CSV. Whole clips get no times, because ``fit`` would take those for events."""
    times = ["start", "end"] if any(row.get("end") or "checksum" in row for row in rows) else []
    region = ["region"] if any(row.get("region") for row in rows) else []
    return to_csv(["path", *region, "label", *times, *other_columns], rows)


def format_export(rows: Sequence[Mapping[str, Any]], run_name: str) -> bytes:
    """Format the labels of a run."""
    names = [column for column in ("subject", "coder") if any(row.get(column) for row in rows)]
    details = CODING_COLUMNS if any("checksum" in row for row in rows) else ()
    marked = [{**row, EXPORT_COLUMN: run_name} for row in rows]
    return format_table(marked, ["group", "subset", *names, *details, EXPORT_COLUMN])


def stored_rows(store: CodingStore, coder: str | None) -> Iterator[dict[str, Any]]:
    """Yield the labels from ``review``, of one coder or of all. This needs no video, label file or sheet."""
    for record in sorted(store.video_records, key=lambda record: record.created):
        if not record.has_labels or (coder and coder.casefold() != record.key.coder):
            continue
        if isinstance(record, ClipRecord):
            label = "" if record.labels is None else "|".join(record.labels) or NO_CLASS
            yield {"path": record.video.name, "label": label, "start": record.start, "end": record.end}
            continue
        row = {"path": record.video.name, "region": record.region, "coder": record.coder}
        row |= coding_cells(record.video, record.box, record.classes, record.is_blind)
        for label, start, end, _ in Marks(record.marks).coding(record.classes).rows():
            yield row | {"label": label, "start": start, "end": end}
