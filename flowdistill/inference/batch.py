"""Apply a model to many videos in resumable shards, in this process or as Snakemake jobs.

Each shard appends its results to a journal in a hidden folder next to the output. A new run reads all journals and
divides the remaining videos into new shards. An interrupted run can therefore be resumed without losing finished
videos, even if the list of videos has changed.

The results are written as CSV or Parquet, one video at a time.
"""

import csv
import json
import math
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pydantic import BaseModel, ConfigDict

from flowdistill.workflow.terminal import find_profile, run_workflow
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.journal import Journal
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.datasets.clip_lists import Segment
from pipeline_lib.orchestration.estimate import Limits
from pipeline_lib.orchestration.load_config import library_project
from pipeline_lib.orchestration.runtime.flags import read_flags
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

MAX_SHARDS = 200
MIN_SHARD_VIDEOS = 25
"""The minimum number of videos per shard, which amortizes the few seconds that a job takes to start."""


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
    """Return a file's size and modification time, which identify its version on every node of a cluster."""
    try:
        status = as_path(video_of(video)).stat()
    except OSError:
        return None
    return [status.st_size, status.st_mtime_ns]


class Batch:
    """Manages the shards in ``folder``, all of which are processed with the same model and settings."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def _list(self, shard: str) -> Path:
        return self.folder / f"{shard}.videos.json"

    def shards(self) -> list[str]:
        """Return the names of the shards of all runs so far, the oldest first."""
        return sorted(path.name.partition(".")[0] for path in self.folder.glob("*.videos.json"))

    def stored(self) -> dict[Clip, StoredResult]:
        """Find the latest result of each video, after waiting for any jobs that have outlived an earlier run."""
        stored = {}
        for shard in self.shards():
            with artifact_lock(self.folder / shard), Journal(self.folder / shard, self.folder.name) as journal:
                for entry in journal.entries:
                    video = _from_json(json.loads(entry.item["video"]))
                    stored[video] = StoredResult(journal.blob, entry.offset, entry.num_bytes, entry.item["identity"])
        return stored

    def add_shards(self, videos: Iterable[Clip]) -> list[str]:
        """Assign the videos without an up-to-date result to new shards, and return the shard names."""
        stored = self.stored()
        pending = []
        for video in videos:
            identity = stored[video].identity if video in stored else None
            if identity is None or identity != _identity(video):
                pending.append(video)
        size = max(MIN_SHARD_VIDEOS, math.ceil(len(pending) / MAX_SHARDS))
        shards = []
        for number, start in enumerate(range(0, len(pending), size), len(self.shards())):
            shards.append(f"{number:06d}")
            write_bytes(self._list(shards[-1]), json.dumps(pending[start : start + size]).encode())
        return shards

    def videos(self, shard: str) -> list[Clip]:
        """Return the videos of a shard."""
        return list(map(_from_json, json.loads(self._list(shard).read_bytes())))

    def run(self, shards: Sequence[str], worker: Worker) -> None:
        """Process shards in the current process, resuming each shard where an earlier attempt stopped."""
        clips = [clip for shard in shards for clip in self.videos(shard)]
        with Progress("inference", len(clips), "segments" if any(map(span_of, clips)) else "videos") as progress:
            for shard in shards:
                with artifact_lock(self.folder / shard), Journal(self.folder / shard, self.folder.name) as journal:
                    progress.advance(journal.resumed)
                    for video in self.videos(shard)[journal.resumed :]:
                        identity = _identity(video)
                        result = worker.try_video(video)
                        # JSON escaping preserves file names that are not valid UTF-8.
                        item = {"video": json.dumps(video), "identity": None if result.problem else identity}
                        journal.store(item, [result.model_dump_json().encode()])
                        progress.advance()

    def submit(self, shards: Sequence[str], profile: Path, device: str) -> None:
        """Process each shard in a Snakemake job, with the profile's executor and the resources for this device."""
        # The working folder may be somebody else's run, so neither the rules nor a default profile come from there.
        project = library_project()
        profile = find_profile(project, profile).absolute()
        options = ["--profile", str(profile), "--workflow-profile", "none", "--directory", str(self.folder.absolute())]
        options += ["--config", f"device={device}"]
        if Limits.of_profile(profile).jobs is None and not read_flags(["snakemake", *options]).submits_jobs:
            options += ["--cores", "all"]

        targets = [f"{shard}.done" for shard in shards]
        status = run_workflow(project, targets, options, "rules/batch.smk", name=str(self.folder))
        if status == 128 + signal.SIGINT:
            raise KeyboardInterrupt
        if status:
            raise UserError("Some videos were not processed. Run the same command again to resume.")
