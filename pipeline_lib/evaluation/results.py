"""Reading and writing of ``metrics.json``: evaluation metrics, sample counts and the manifest's digest."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.sealing import corruption_named, read_sealed_json, write_sealed_json

MAP = "tsne/"
"""Prefix of the ``features.parquet`` columns with t-SNE coordinates. The layer name follows."""
NUM_NEIGHBORS = 20
"""Number of neighbors (k) in k-NN classification."""


def write_metrics(path: Path, record: Mapping[str, Any]) -> None:
    """Write ``metrics.json`` atomically."""
    write_sealed_json(path, record)


def read_metrics(path: Path, figure: str | None = None) -> dict[str, Any]:
    """Read ``metrics.json`` or ``retrieval.json``, requiring the metric ``figure`` if it is given.

    Raises:
        UserError: If the file is missing.
        CorruptFileError: If the file is corrupt or lacks the metric.
    """
    hint = "run the target evaluate first"
    content = read_sealed_json(path, hint)
    with corruption_named(path, hint):
        if figure is not None:
            content["metrics"][figure]
        dict(content["metrics"])
    return content
