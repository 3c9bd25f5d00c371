"""The modules of a task by its name, and what it does with files of predictions without a network."""

import importlib
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.records import Record, require_record
from pipeline_lib.artifacts.sealing import DamageError, damage_named
from pipeline_lib.configuration.experiments import Averaged
from pipeline_lib.configuration.tasks import TASKS
from pipeline_lib.errors import UserError


def task_module(task: str) -> str:
    """The module of a task that predicts."""
    return f"pipeline_lib.tasks.{task}.task"


def metrics_module(task: str) -> str:
    """The module that judges a task's predictions."""
    return f"pipeline_lib.tasks.{task}.metrics"


def combination_module(task: str) -> str:
    """The module that combines a task's predictions."""
    return f"pipeline_lib.tasks.{task}.combination"


def judged_manifest(record: Record) -> str:
    """Digest of the manifest whose videos a file of predictions judges; empty when unknown."""
    named = {**record.get("inputs", {}), **record.get("beside", {})}
    return next((str(value) for name, value in named.items() if name.startswith("manifests/")), "")


def task_of(predictions: Path) -> str:
    """The task whose predictions a file holds.

    Raises:
        UserError: it is not a file of predictions.
    """
    with damage_named(predictions, "the rules evaluate_run and ensemble make it"):
        task = (require_record(predictions).get("parameters") or {}).get("task")
    if task not in TASKS:
        raise DamageError(predictions, "it is not a file of predictions")
    return str(task)


class Wanted(NamedTuple):
    """What of some predictions is written as text: ``top`` classes of each video or box.

    ``actions`` is AVA's label map, for its official script.
    """

    top: int
    actions: Path | None = None


def write_text(predictions: Path, output: Path, form: str, wanted: Wanted) -> int:
    """Write a file of predictions as text, in one of the ``FORMS`` of its task; returns for how many videos.

    Raises:
        UserError: the task has no such form, or the form needs something that is not given.
    """
    task = task_of(predictions)
    module = f"pipeline_lib.tasks.{task}.predictions"
    forms: Mapping[str, Callable[[Path, Path, Wanted], int]] = {}
    if find_spec(module) is not None:
        forms = importlib.import_module(module).FORMS
    if form not in forms:
        known = f"are written as {' or '.join(forms)}" if forms else "have no form as text"
        raise UserError(f"--form {form}: predictions of the task `{task}` {known}.")
    return forms[form](predictions, output, wanted)


def check_predictions(predictions: Path) -> None:
    """Read a file of predictions as a whole, some at a time.

    Raises:
        UserError: it is missing.
        DamageError: it is not as it was written.
    """
    importlib.import_module(f"pipeline_lib.tasks.{task_of(predictions)}.scores").check(predictions)


def figures_of(task: str, predictions: Path) -> dict[str, Any]:
    """The content of ``metrics.json`` for a file of predictions: ``metrics`` (name → number), counts, and the rest.

    Raises:
        UserError: the file cannot be read, or holds nothing to judge.
    """
    figures: Callable[[Path], dict[str, Any]] = importlib.import_module(metrics_module(task)).figures
    return figures(predictions)


def combine(task: str, members: Mapping[str, Path], output: Path, record: Record, average: Averaged) -> None:
    """Write the predictions of an ensemble from its members' files.

    Raises:
        UserError: the members have other classes, or no sample in common.
    """
    importlib.import_module(combination_module(task)).combine(members, output, record, average)
