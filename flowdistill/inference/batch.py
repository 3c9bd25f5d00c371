"""Apply a model to many videos, resumably.

Each result is appended to a journal in a hidden folder next to the output. An interrupted run can therefore be resumed
without losing finished videos, even if the list of videos has changed.

The results are written as CSV or Parquet, one video at a time.
"""

import csv
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pydantic import BaseModel, ConfigDict

from pipeline_lib.artifacts.journal import Journal
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.datasets.clip_lists import Segment
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import StorageError, as_path
from pipeline_lib.video.content import printable

Clip: TypeAlias = str | Segment
"""A whole video, or a part of one."""

COLUMN_TYPES = {
    "video": pa.string(),
    "start": pa.float64(),
    "end": pa.float64(),
    "second": pa.float64(),
    "time": pa.string(),
    "rank": pa.int32(),
    "label": pa.string(),
    "probability": pa.float64(),
    "unfamiliar": pa.bool_(),
    "file": pa.string(),
    "problem": pa.string(),
    "warning": pa.string(),
    "features": pa.list_(pa.float32()),
}
_ROW_GROUP_BYTES = 32 << 20
_BYTES_PER_ROW = 1000


class RankedClass(BaseModel):
    """A class and its probability."""

    label: str
    probability: float


class BatchRecord(BaseModel):
    """The result for one video or one window of a stream. Each command fills in only the fields that it needs.

    Attributes:
        video: The name of the video, as the user gave it.
        start: The start of a segment, in seconds.
        end: Its end.
        second: The end of a stream's window.
        time: The wall-clock time that corresponds to ``second``, in ISO 8601 format with the UTC offset.
        classes: The predicted classes, most probable first.
        unfamiliar: As in ``Prediction``.
        num_frames: As in ``Prediction``.
        num_clips: As in ``Prediction``.
        features: A float32 vector.
        file: The file that holds the features over time.
        problem: Why there is no result.
        warning: As in ``Prediction``.
    """

    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    video: str
    start: float | None = None
    end: float | None = None
    second: float | None = None
    time: str | None = None
    classes: list[RankedClass] | None = None
    unfamiliar: bool | None = None
    num_frames: int | None = None
    num_clips: int | None = None
    features: bytes | None = None
    file: str | None = None
    problem: str | None = None
    warning: str | None = None

    @property
    def name(self) -> str:
        """The video and its segment, for messages."""
        return self.video if self.start is None else f"{self.video} ({self.start:g} to {self.end:g} s)"

    def to_json(self) -> str:
        """Format the result as a JSON object on one line."""
        return json.dumps(self.model_dump(mode="json", exclude_none=True), ensure_ascii=False)

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield a table row for each class, or a single row if there are none."""
        row = self.model_dump(exclude={"classes"})
        if self.features is not None:
            row["features"] = np.frombuffer(self.features, np.float32)
        if not self.classes:
            yield row
        for rank, ranked in enumerate(self.classes or (), 1):
            yield row | {"rank": rank, "label": ranked.label, "probability": ranked.probability}


def _write_csv(path: Path, results: Iterable[BatchRecord], columns: Sequence[str], num_features: int) -> None:
    scalars = [name for name in columns if name != "features"]
    with open(path, "w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow([*scalars, *(f"feature_{number}" for number in range(num_features))])
        for result in results:
            for row in result.rows():
                features = [""] * num_features if row["features"] is None else row["features"]
                writer.writerow([*map(row.get, scalars), *features])


def _write_parquet(path: Path, results: Iterable[BatchRecord], columns: Sequence[str], num_features: int) -> None:
    schema = pa.schema({name: COLUMN_TYPES[name] for name in columns})
    rows_per_group = _ROW_GROUP_BYTES // (_BYTES_PER_ROW + 4 * num_features)
    rows: list[dict[str, Any]] = []
    with pq.ParquetWriter(path, schema, use_dictionary=False) as writer:
        for result in results:
            rows += result.rows()
            if len(rows) >= rows_per_group:
                writer.write_table(pa.Table.from_pylist(rows, schema))
                rows.clear()
        writer.write_table(pa.Table.from_pylist(rows, schema))


WRITERS: dict[str, Callable[[Path, Iterable[BatchRecord], Sequence[str], int], None]] = {
    ".csv": _write_csv,
    ".parquet": _write_parquet,
}
"""The writer for each file suffix. Its arguments are the path, the results, the column names and the feature size."""


def span_of(clip: Clip) -> tuple[float, float] | None:
    """Return the start and the end of a segment, or None for a whole video."""
    return (clip.start, clip.end) if isinstance(clip, Segment) else None


def video_of(clip: Clip) -> str:
    """Return the file that holds a clip."""
    return clip.video if isinstance(clip, Segment) else clip


def _from_json(value: Any) -> Clip:
    return value if isinstance(value, str) else Segment(*value)


class Worker(NamedTuple):
    """A loaded model. ``run`` processes one video, and ``digest`` is a hash of the model and its settings."""

    run: Callable[[Clip], BatchRecord]
    digest: str

    def try_video(self, video: Clip) -> BatchRecord:
        """Process a video. If it cannot be read, return a result whose ``problem`` gives the reason."""
        name = printable(video_of(video))
        try:
            result = self.run(video)
        except StorageError:
            raise
        except (UserError, OSError) as error:
            result = BatchRecord(video=name, problem=printable(str(error)).removeprefix(f"{name}: ").rstrip("."))

        if isinstance(video, Segment):
            result.start, result.end = video.start, video.end
        return result


class StoredResult(NamedTuple):
    """The location of a video's result. ``identity`` identifies the video file, or is None if processing failed."""

    blob: Path
    offset: int
    size: int
    identity: list[int] | None

    def read(self) -> BatchRecord:
        """Read the result."""
        with open(self.blob, "rb") as file:
            file.seek(self.offset)
            return BatchRecord.model_validate_json(file.read(self.size))


def _identity(video: Clip) -> list[int] | None:
    """Return a file's size and modification time, which identify its version."""
    try:
        status = as_path(video_of(video)).stat()
    except OSError:
        return None
    return [status.st_size, status.st_mtime_ns]


def _latest_results(journal: Journal) -> dict[Clip, StoredResult]:
    stored = {}
    for entry in journal.entries:
        video = _from_json(json.loads(entry.item["video"]))
        stored[video] = StoredResult(journal.blob, entry.offset, entry.num_bytes, entry.item["identity"])
    return stored


def run_batch(folder: Path, videos: Iterable[Clip], worker: Worker) -> dict[Clip, StoredResult]:
    """Process the videos without an up-to-date result, and return the latest result of each video.

    Args:
        folder: Where the journal is kept. Only one model may use it, and only with the same settings.
        videos: The videos or segments.
        worker: The model.
    """
    with artifact_lock(folder / "results"), Journal(folder / "results", folder.name) as journal:
        stored = _latest_results(journal)
        pending = []
        for video in videos:
            identity = stored[video].identity if video in stored else None
            if identity is None or identity != _identity(video):
                pending.append(video)

        with Progress("inference", len(pending), "segments" if any(map(span_of, pending)) else "videos") as progress:
            for video in pending:
                identity = _identity(video)
                result = worker.try_video(video)
                # JSON escaping preserves file names that are not valid UTF-8.
                item = {"video": json.dumps(video), "identity": None if result.problem else identity}
                journal.store(item, [result.model_dump_json().encode()])
                progress.advance()
        return _latest_results(journal)
