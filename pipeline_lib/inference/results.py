"""Write what a model has made of many videos as CSV, Parquet or JSON, one video at a time."""

import csv
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pydantic import BaseModel, ConfigDict

_COLUMN_TYPES = {
    "video": pa.string(),
    "second": pa.float64(),
    "rank": pa.int32(),
    "label": pa.string(),
    "probability": pa.float64(),
    "unfamiliar": pa.bool_(),
    "file": pa.string(),
    "problem": pa.string(),
    "features": pa.list_(pa.float32()),
}
_ROW_GROUP_BYTES = 32 << 20
_BYTES_PER_ROW = 1000


class RankedClass(BaseModel):
    """A class and its probability."""

    label: str
    probability: float


class Result(BaseModel):
    """What became of one video or one window of a stream. A command fills in only the fields that apply to it.

    Attributes:
        video: The name of the video, as the user gave it.
        second: The end of a stream's window.
        classes: The most probable classes first.
        unfamiliar: As in ``Prediction``.
        num_frames: As in ``Prediction``.
        num_clips: As in ``Prediction``.
        features: A float32 vector.
        file: The file that holds the features over time.
        problem: Why there is no result.
    """

    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    video: str
    second: float | None = None
    classes: list[RankedClass] | None = None
    unfamiliar: bool | None = None
    num_frames: int | None = None
    num_clips: int | None = None
    features: bytes | None = None
    file: str | None = None
    problem: str | None = None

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


def _write_csv(path: Path, results: Iterable[Result], columns: Sequence[str], num_features: int) -> None:
    scalars = [name for name in columns if name != "features"]
    # Line buffering lets others follow the rows of a stream.
    with open(path, "w", buffering=1, encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow([*scalars, *(f"feature_{number}" for number in range(num_features))])
        for result in results:
            for row in result.rows():
                features = [""] * num_features if row["features"] is None else row["features"]
                writer.writerow([*map(row.get, scalars), *features])


def _write_parquet(path: Path, results: Iterable[Result], columns: Sequence[str], num_features: int) -> None:
    schema = pa.schema({name: _COLUMN_TYPES[name] for name in columns})
    rows_per_group = _ROW_GROUP_BYTES // (_BYTES_PER_ROW + 4 * num_features)
    rows: list[dict[str, Any]] = []
    with pq.ParquetWriter(path, schema, use_dictionary=False) as writer:
        for result in results:
            rows += result.rows()
            if len(rows) >= rows_per_group:
                writer.write_table(pa.Table.from_pylist(rows, schema))
                rows.clear()
        writer.write_table(pa.Table.from_pylist(rows, schema))


def _write_json(path: Path, results: Iterable[Result], *_: object) -> None:
    with open(path, "w", buffering=1, encoding="utf-8") as file:
        file.write("[")
        for number, result in enumerate(results):
            file.write(",\n" if number else "\n")
            file.write(result.to_json())
        file.write("\n]\n")


WRITERS: dict[str, Callable[[Path, Iterable[Result], Sequence[str], int], None]] = {
    ".csv": _write_csv,
    ".parquet": _write_parquet,
    ".json": _write_json,
}
"""By suffix, a function of the path, the results, the names of the columns, and the length of a feature vector."""
