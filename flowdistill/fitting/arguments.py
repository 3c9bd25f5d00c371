"""Merge the arguments of ``fit`` with the options that its run has stored."""

import hashlib
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pandas as pd

from flowdistill.encoders.backbones import pin_backbone
from flowdistill.fitting.run_folder import RunFolder
from flowdistill.runs.layout import DATAFRAME_PREFIX, FUSION, is_run
from flowdistill.runs.model_names import is_published
from flowdistill.runs.options import FitOptions
from flowdistill.runs.spec import BACKBONE_ALIASES
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.utils.errors import UserError, nearest
from pipeline_lib.utils.paths import absolute_path, canonical_path
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import as_path, is_remote

EXCLUDE_FROM_FINGERPRINT = True


def _dataframe_csv(labels: pd.DataFrame, path_column: str, start: Path) -> tuple[bytes, str | None]:
    """Convert a DataFrame to a table of labels, with times in seconds and lists of classes as ``a|b``.

    Returns:
        The CSV, and the folder that its paths are relative to. If the videos share no folder, the paths are absolute.
    """
    if labels.empty or path_column not in labels or labels[path_column].isna().any():
        raise UserError(
            f"Each row of the DataFrame needs a video in the column `{path_column}`. If that column has a different "
            "name, pass columns={'path': NAME}."
        )

    def to_cell(cell: Any) -> Any:
        if isinstance(cell, timedelta):
            return cell.total_seconds()
        return "|".join(sorted(map(str, cell))) if pd.api.types.is_list_like(cell) else cell

    paths = [absolute_path(path, start) for path in labels[path_column]]
    folder = None
    # commonpath raises ValueError for paths on different drives.
    with suppress(ValueError):
        common = Path(os.path.commonpath([Path(path).parent for path in paths]))
        # The folder is searched for videos, which would take too long for a whole disk.
        if len(common.parts) > 2 and not any(map(is_remote, paths)):
            folder = common.as_posix()
            paths = [relative_path(path, common) for path in paths]

    # A missing label turns an integer column into floats, which would rename the class 1 to 1.0.
    table = labels.map(to_cell).convert_dtypes().assign(**{path_column: paths})
    return table.to_csv(index=False, lineterminator="\n").encode(), folder


def _pin(backbone: str) -> str:
    """Resolve a backbone to a fixed revision on the Hub, or to an absolute path. No weights are downloaded."""
    if backbone in BACKBONE_ALIASES and not Path(backbone, "config.json").is_file():
        return backbone
    if is_published(backbone):
        return backbone
    try:
        return pin_backbone(backbone)
    except UserError as error:
        raise UserError(f"--backbone: {error} Alternatively, `--backbone none` needs no download.") from None


def _save_dataframe(run: Path, labels: pd.DataFrame, values: Mapping[str, Any], start: Path) -> dict[str, Any]:
    """Write a DataFrame into a run as a table, and return the options ``labels`` and ``videos`` that lead to it."""
    path_column = values.get("columns", {}).get("path", "path")
    table, video_folder = _dataframe_csv(labels, path_column, start)
    # Each DataFrame gets its own file, so that a fit which fails does not replace the previous labels.
    path = run / f"{DATAFRAME_PREFIX}{hashlib.sha256(table).hexdigest()[:8]}.csv"
    write_bytes(path, table)
    return {"labels": path.as_posix(), "more_labels": [], "videos": video_folder}


def _is_dataframe(labels: str) -> bool:
    return Path(labels).name.startswith(DATAFRAME_PREFIX)


def _stored_name(option: str) -> str:
    """Return the field of ``FitOptions`` that ``--reset`` names."""
    names = FitOptions.model_fields.keys() - {"labels", "more_labels"}
    # The command line spells repeatable options in the singular.
    name = f"{option}s" if f"{option}s" in names else option
    if name not in names:
        raise UserError(f"--reset: `{name}` is not an option that a run stores. {nearest(name, names)}")
    return name


def _check_same_labels(run: Path, stored: str, given: str) -> None:
    """Guard a model against a mistaken ``--output``. Labels that have merely been moved need no confirmation."""
    if _is_dataframe(stored) and _is_dataframe(given):
        return
    if (run / FUSION).is_file() and as_path(stored).exists() and as_path(stored).resolve() != as_path(given).resolve():
        raise UserError(
            f"{run} takes its labels from {stored}. Choose a different --output, or pass --overwrite to replace its "
            "model with one for the new labels. Its other options are kept."
        )


def split_arguments(
    labels: str | Path | pd.DataFrame, output: str | Path | None
) -> tuple[Path, str | Path | pd.DataFrame | None]:
    """Return the run and the labels that the first two arguments of ``fit`` name. A refit has no new labels.

    Raises:
        UserError: If the arguments name no run.
    """
    folder = None if output is None else Path(output).expanduser()
    if not isinstance(labels, pd.DataFrame) and not is_remote(labels):
        path = Path(labels).expanduser()
        if is_run(path) and (folder is None or folder.resolve() == path.resolve()):
            return folder or path, None
    if folder is None:
        raise UserError("Name a folder for the results with --output, or give the folder of a run to refit it.")
    return folder, labels


def merge_options(
    run: RunFolder,
    labels: str | Path | pd.DataFrame | None,
    given: Mapping[str, Any],
    reset: Sequence[str],
    overwrite: bool,
) -> FitOptions:
    """Return the options of one call of ``fit``, with absolute paths. The stored options do not change yet.

    Args:
        run: The output folder.
        labels: The new labels, or None to keep the stored ones.
        given: The other options of this call. None means that the stored value is used.
        reset: The names of stored options to forget.
        overwrite: Whether a run that has a model may switch to different labels.

    Raises:
        UserError: If an option is invalid.
    """
    stored = run.options
    given = {name: value for name, value in given.items() if value is not None}
    values = stored.model_dump() if stored else {}
    for option in reset:
        values.pop(_stored_name(option), None)
    values |= given
    if "backbone" in given:
        values["backbone"] = _pin(given["backbone"])

    if isinstance(labels, pd.DataFrame):
        values |= _save_dataframe(run.scratch or run.path, labels, values, Path(given.get("videos", "")))
    elif labels is not None:
        values["labels"] = canonical_path(labels)
        values["more_labels"] = given.get("more_labels", [])
        if as_path(values["labels"]).is_dir() or (stored and _is_dataframe(stored.labels)):
            # The stored folder of videos belongs to the previous labels.
            values["videos"] = given.get("videos")

    options = FitOptions.parse(values).map_paths(canonical_path)
    if stored and not overwrite:
        _check_same_labels(run.path, stored.labels, options.labels)
    return options
