"""Predictions files (``scores.h5``) and ``metrics.json``: what all tasks share, without any need for a model."""

import importlib
import io
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import h5py
import numpy as np

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.checksums import (
    CorruptFileError,
    canonical_json,
    corruption_named,
    digest,
    read_checked_json,
    with_checksum,
    without_checksum,
)
from pipeline_lib.artifacts.journal import Journal, new_hdf5, open_hdf5, stored_size
from pipeline_lib.artifacts.provenance import Record, require_record
from pipeline_lib.config.registry import TASKS, task_package
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json

TSNE_PREFIX = "tsne/"
"""Prefix of the ``features.parquet`` columns with t-SNE coordinates. The layer name follows."""
NUM_NEIGHBORS = 20
"""Number of neighbors (k) in k-NN classification."""
_HINT = "the rules evaluate_run and ensemble make it"


def npy_bytes(arrays: Iterable[np.ndarray]) -> bytes:
    """Serialize arrays one after the other in NumPy's ``.npy`` format."""
    buffer = io.BytesIO()
    for array in arrays:
        np.save(buffer, np.ascontiguousarray(array), allow_pickle=False)
    return buffer.getvalue()


class PartialPredictions(Journal):
    """The arrays of each finished video, from which an interrupted job resumes."""

    def __init__(self, final: Path, origin: str) -> None:
        # The key includes the format of the entries, so that a job starts again if its part has another format.
        super().__init__(final, digest([origin, "npy"]))

    def add(self, id: str, *arrays: np.ndarray) -> None:
        """Store one video's arrays. Once this returns, they survive a killed process."""
        self.store({"id": id, "rows": len(arrays[0]), "arrays": len(arrays)}, [npy_bytes(arrays)])

    def counts(self, ids: Iterable[str]) -> np.ndarray:
        """Return the length of each video's first array, or 0 if it was not stored, int64 (N,)."""
        lengths = {entry.item["id"]: entry.item["rows"] for entry in self.entries}
        return np.array([lengths.get(id, 0) for id in ids], np.int64)

    def read(self, ids: Iterable[str]) -> Iterator[list[np.ndarray]]:
        """Yield each video's arrays, or an empty list if it was not stored."""
        entries = {entry.item["id"]: entry for entry in self.entries}
        for id in ids:
            if id in entries:
                buffer = io.BytesIO(self.read_bytes(entries[id]))
                yield [np.load(buffer) for _ in range(entries[id].item["arrays"])]
            else:
                yield []


@contextmanager
def new_predictions(
    path: Path, tables: Mapping[str, np.ndarray], record: Record, num_bytes: int
) -> Iterator[h5py.File]:
    """Create a predictions file atomically, after checking that the disk has space for it.

    Args:
        path: The HDF5 file.
        tables: Arrays to write at once, by dataset name.
        record: The provenance, which only counts toward the size. The caller writes it with ``write_record``.
        num_bytes: Size of the other data that the caller will add.
    """
    with atomic_path(path) as temporary, new_hdf5(temporary, stored_size(tables.values(), record) + num_bytes) as file:
        file.update(tables)
        yield file


def write_record(file: h5py.File, record: Record, counts: Mapping[str, int], **digests: str) -> None:
    """Complete a predictions file with its provenance: a dataset, because HDF5 limits an attribute to 64 kB.

    Args:
        file: The file from ``new_predictions``.
        record: The stage's provenance.
        counts: Sizes to record, such as the number of videos.
        **digests: Digests of the data, such as ``content``.
    """
    file["provenance"] = canonical_json(with_checksum({**record, **digests, "counts": counts}))


class PredictionsFile:
    """Base class of each task's reader. Every file has ``videos/id`` and ``provenance``."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with self.open() as file:
            self.record: Record = without_checksum(parse_json(file["provenance"][()]), path, "its record")
            self.ids: tuple[str, ...] = tuple(file["videos/id"].asstr()[:])

    def open(self) -> AbstractContextManager[h5py.File]:
        """Open the file, and convert read errors to a ``UserError`` that names it."""
        return open_hdf5(self.path, _HINT)

    def rows(self, ids: Iterable[str]) -> list[int]:
        """Return the row of each of these videos."""
        row_of_id = {id: row for row, id in enumerate(self.ids)}
        return [row_of_id[id] for id in ids]

    def summary(self, metrics: Mapping[str, float]) -> dict[str, Any]:
        """Return the entries of ``metrics.json`` that all tasks have. The ``metrics`` are rounded to 6 decimals."""
        return {
            "manifest": manifest_hash(self.record),
            "num_videos": len(self.ids),
            "metrics": {name: round(float(value), 6) for name, value in metrics.items()},
            "provenance": self.record,
        }


def common_ids(replicates: Sequence[PredictionsFile], names: Iterable[str]) -> list[str]:
    """Return the sorted ids of the videos in all replicates, since a stage may reject a video for only some of them.

    Raise a ``UserError`` about ``names`` if there are none, or if the manifests differ.
    """
    subject = " and ".join(dict.fromkeys(names))
    manifests = dict.fromkeys(manifest_hash(replicate.record)[:12] or "unknown" for replicate in replicates)
    if len(manifests) > 1:
        raise UserError(
            f"{subject} were evaluated on different manifests ({' and '.join(manifests)}). "
            "If they are of one dataset, evaluate them again: snakemake does so when all are targets."
        )
    common = set.intersection(*(set(replicate.ids) for replicate in replicates))
    if not common:
        raise UserError(f"{subject} have no video in common.")
    return sorted(common)


def overflow_error(what: str) -> UserError:
    """Return the error for model outputs that are NaN or infinite."""
    return UserError(
        f"{what} are not finite numbers: the network's activations overflow. Train it with a lower "
        "recipe.schedule.lr, or evaluate other weights."
    )


def read_metrics(path: Path) -> dict[str, Any]:
    """Read and verify ``metrics.json`` or ``retrieval.json``."""
    return read_checked_json(path, "run the target evaluate first")


def manifest_hash(record: Record) -> str:
    """Return the digest of the manifest that the predictions were made on, or "" if unknown."""
    inputs = {**record.get("inputs", {}), **record.get("beside", {})}
    return next((str(value) for name, value in inputs.items() if name.startswith("manifests/")), "")


def task_of(predictions: Path) -> str:
    """Return the task of a predictions file. Raise ``UserError`` for any other file."""
    with corruption_named(predictions, _HINT):
        task = (require_record(predictions).get("parameters") or {}).get("task")
    if task not in TASKS:
        raise CorruptFileError(predictions, "it is not a file of predictions")
    return str(task)


class ExportOptions(NamedTuple):
    """Export options: the ``top`` classes per video or box, and AVA's label map ``actions`` for its format."""

    top: int
    actions: Path | None = None


def task_module(task: str, name: str) -> ModuleType:
    """Import a task's ``task``, ``scores``, ``metrics`` or ``predictions`` module."""
    return importlib.import_module(f"{task_package(task)}.{name}")


def export_predictions(predictions: Path, output: Path, file_format: str, options: ExportOptions) -> None:
    """Convert a predictions file to text.

    Args:
        predictions: A ``scores.h5``.
        output: The file to write, atomically.
        file_format: A key of the task's ``EXPORT_FORMATS``, such as ``csv``.
        options: The number of classes per prediction, and AVA's label map.

    Raises:
        UserError: If the task has no such format.
    """
    task = task_of(predictions)
    has_exporters = find_spec(f"{task_package(task)}.predictions") is not None
    exporters = task_module(task, "predictions").EXPORT_FORMATS if has_exporters else {}
    if file_format not in exporters:
        supported = f"are written as {' or '.join(exporters)}" if exporters else "cannot be exported"
        raise UserError(f"--format {file_format}: predictions of the task `{task}` {supported}.")
    with atomic_path(output) as temporary, open(temporary, "w", encoding="utf-8", newline="") as file:
        exporters[file_format](predictions, file, options)


def check_predictions(predictions: Path) -> None:
    """Verify all checksums of a predictions file. Raise ``UserError`` if missing, ``CorruptFileError`` if corrupt."""
    task_module(task_of(predictions), "scores").check(predictions)
