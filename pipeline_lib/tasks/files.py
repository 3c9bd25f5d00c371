"""Operations on predictions files and ``metrics.json`` that need no model."""

import importlib
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.records import Record, require_record
from pipeline_lib.artifacts.sealing import CorruptFileError, corruption_named, read_sealed_json, write_sealed_json
from pipeline_lib.config.experiments import Averaged
from pipeline_lib.config.registry import TASKS, task_package
from pipeline_lib.utils.errors import UserError

MAP = "tsne/"
"""Prefix of the ``features.parquet`` columns with t-SNE coordinates. The layer name follows."""
NUM_NEIGHBORS = 20
"""Number of neighbors (k) in k-NN classification."""


def write_metrics(path: Path, record: Mapping[str, Any]) -> None:
    """Write ``metrics.json`` atomically."""
    write_sealed_json(path, record)


def read_metrics(path: Path, figure: str | None = None) -> dict[str, Any]:
    """Read ``metrics.json`` or ``retrieval.json``, requiring the metric ``figure`` if it is given."""
    hint = "run the target evaluate first"
    content = read_sealed_json(path, hint)
    with corruption_named(path, hint):
        if figure is not None:
            content["metrics"][figure]
        dict(content["metrics"])
    return content


def manifest_hash(record: Record) -> str:
    """Return the digest of the manifest that the predictions were made on, or "" if unknown."""
    inputs = {**record.get("inputs", {}), **record.get("beside", {})}
    return next((str(value) for name, value in inputs.items() if name.startswith("manifests/")), "")


def task_of(predictions: Path) -> str:
    """Return the task of a predictions file. Raise ``UserError`` for any other file."""
    with corruption_named(predictions, "the rules evaluate_run and ensemble make it"):
        task = (require_record(predictions).get("parameters") or {}).get("task")
    if task not in TASKS:
        raise CorruptFileError(predictions, "it is not a file of predictions")
    return str(task)


class ExportOptions(NamedTuple):
    """Export options: the ``top`` classes per video or box, and AVA's label map ``actions`` for its format."""

    top: int
    actions: Path | None = None


def write_text(predictions: Path, output: Path, form: str, wanted: ExportOptions) -> int:
    """Export predictions in one of their task's ``EXPORT_FORMATS`` and return the number of videos written."""
    task = task_of(predictions)
    module = f"{task_package(task)}.predictions"
    exporters: Mapping[str, Callable[[Path, Path, ExportOptions], int]] = {}
    if find_spec(module) is not None:
        exporters = importlib.import_module(module).EXPORT_FORMATS
    if form not in exporters:
        supported = f"are written as {' or '.join(exporters)}" if exporters else "have no form as text"
        raise UserError(f"--format {form}: predictions of the task `{task}` {supported}.")
    return exporters[form](predictions, output, wanted)


def check_predictions(predictions: Path) -> None:
    """Verify all checksums of a predictions file. Raise ``UserError`` if missing, ``CorruptFileError`` if corrupt."""
    importlib.import_module(f"{task_package(task_of(predictions))}.scores").check(predictions)


def metrics_of(task: str, predictions: Path) -> dict[str, Any]:
    """Compute the contents of ``metrics.json``: ``metrics`` (name → value), counts and task-specific details."""
    compute_metrics: Callable[[Path], dict[str, Any]] = importlib.import_module(f"{task_package(task)}.metrics").figures
    return compute_metrics(predictions)


def combine(task: str, members: Mapping[str, Path], output: Path, record: Record, average: Averaged) -> None:
    """Write an ensemble's predictions from its members' files."""
    importlib.import_module(f"{task_package(task)}.predictions").combine(members, output, record, average)
