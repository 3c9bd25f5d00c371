"""Store timelines in a Parquet table, as a run does with its held-out predictions."""

import itertools
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pydantic import TypeAdapter

from flowdistill.temporal.events import Span
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.timeline import Timeline
from pipeline_lib.artifacts.tables import read_table

_ARRAYS = ["probabilities", "unfamiliar"]
_OBSERVATION_JSON = TypeAdapter(Observation)


def timelines_table(timelines: Iterable[Timeline]) -> pa.Table:
    """Convert timelines to an Arrow table with one row per timeline and one column per attribute.

    Both arrays are stored as flat lists of float32, which ``write_table`` hashes as raw bytes instead of as text.
    """
    rows = []
    for timeline in timelines:
        observation = timeline.observation and _OBSERVATION_JSON.dump_json(timeline.observation).decode()
        arrays = {name: np.ravel(getattr(timeline, name)).astype(np.float32) for name in _ARRAYS}
        rows.append(vars(timeline) | arrays | {"observation": observation})
    return pa.Table.from_pylist(rows)


def read_timelines(path: Path) -> list[Timeline]:
    """Read timelines from a Parquet file that contains the output of ``timelines_table``."""
    table = read_table(path, hint="run `flowdistill fit` to create it")
    timelines = []
    for index, row in enumerate(table.drop_columns(_ARRAYS).to_pylist()):
        probabilities, unfamiliar = (pc.list_flatten(table[name].slice(index, 1), recursive=True) for name in _ARRAYS)
        row["classes"] = tuple(row["classes"])
        row["probabilities"] = np.array(probabilities, np.float32).reshape(-1, len(row["classes"]))
        row["unfamiliar"] = np.array(unfamiliar, bool)
        row["missing"] = tuple(itertools.starmap(Span, row.get("missing", ())))
        row["colors"] = tuple(row.get("colors", ()))
        row["point_classes"] = tuple(row.get("point_classes", ()))
        if row.get("observation"):
            row["observation"] = _OBSERVATION_JSON.validate_json(row["observation"])
        timelines.append(Timeline(**row))
    return timelines
