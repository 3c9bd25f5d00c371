"""Store timelines in a Parquet table, as a run does with its held-out predictions."""

import itertools
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import pyarrow as pa
from pydantic import TypeAdapter

from flowdistill.study.events import Span
from flowdistill.study.observation import Observation
from flowdistill.study.timeline import Timeline
from pipeline_lib.artifacts.tables import read_table

_OBSERVATION_JSON = TypeAdapter(Observation)


def timelines_table(timelines: Iterable[Timeline]) -> pa.Table:
    """Convert timelines to an Arrow table with one row per timeline and one column per attribute."""
    rows = []
    for timeline in timelines:
        observation = timeline.observation and _OBSERVATION_JSON.dump_json(timeline.observation).decode()
        rows.append(vars(timeline) | {"probabilities": list(timeline.probabilities), "observation": observation})
    return pa.Table.from_pylist(rows)


def read_timelines(path: Path) -> list[Timeline]:
    """Read timelines from a Parquet file that contains the output of ``timelines_table``."""
    timelines = []
    for row in read_table(path, hint="run `flowdistill fit` to create it").to_pylist():
        row["classes"] = tuple(row["classes"])
        row["probabilities"] = np.array(row["probabilities"], np.float32)
        row["unfamiliar"] = np.array(row["unfamiliar"])
        row["missing"] = tuple(itertools.starmap(Span, row.get("missing", ())))
        row["colors"] = tuple(row.get("colors", ()))
        row["point_classes"] = tuple(row.get("point_classes", ()))
        if row.get("observation"):
            row["observation"] = _OBSERVATION_JSON.validate_json(row["observation"])
        timelines.append(Timeline(**row))
    return timelines
