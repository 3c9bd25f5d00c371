"""Read configuration files whose paths start at their own folder, so that a project can be moved or copied.

Such a file says ``relative_paths: true``. In any other file, a relative path starts at the working folder.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.config.experiments import is_checkpoint_file
from pipeline_lib.config.merge import read_yaml
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.paths import AmbiguousMoveError, base_folder, resolver

EXCLUDE_FROM_FINGERPRINT = True

RELATIVE_PATHS = "relative_paths"

_PATH_KEYS = {"output", "shared_store", "videos", "replacements", "annotations", "filter", "destination", "path"}
"""Every string below these keys is a path."""


def _is_path(key: str, value: str, start: Path) -> bool:
    match key:
        case "plugins":
            return value.endswith(".py")
        case "init_from":
            return is_checkpoint_file(value)
        case "weights" | "backbone":
            return value.startswith((".", "/", "~")) or (start / value).exists()
    return key in _PATH_KEYS


def _path_entries(node: Any, start: Path, parent_key: str = "") -> Iterator[tuple[Any, Any]]:
    """Yield the container and the index of each path in nested configuration values."""
    for index, value in list(node.items() if isinstance(node, dict) else enumerate(node)):
        key = parent_key if isinstance(node, list) or parent_key in ("annotations", "filter") else index
        if isinstance(value, dict | list):
            yield from _path_entries(value, start, key)
        elif isinstance(value, str) and value and _is_path(key, value, start):
            yield node, index


def convert_paths(values: dict[str, Any], convert: Callable[[str], str], start: Path = Path()) -> None:
    """Apply ``convert`` to each path in configuration values, in place.

    Args:
        values: Unvalidated configuration values.
        convert: Maps a path to its replacement.
        start: Where relative paths start. A model's name is a path only if it exists there, or is spelled like one.
    """
    for container, index in _path_entries(values, start):
        container[index] = convert(container[index])


def _location_record(file: Path) -> Path:
    return file.with_name(f".{file.name}.location")


def former_folder(file: Path) -> Path | None:
    """Return the folder in which a configuration file was last saved, or None if that has not been recorded."""
    record = _location_record(file)
    if not record.is_file():
        return None
    folder = Path(record.read_text("utf-8", "surrogateescape"))
    # A path from another operating system would be taken as relative to the working folder.
    return folder if folder.is_absolute() else None


def remember_location(file: Path) -> None:
    """Record where a configuration file is, so that its paths still work if only its own folder is moved."""
    folder = file.parent.resolve()
    if former_folder(file) != folder:
        write_bytes(_location_record(file), str(folder).encode("utf-8", "surrogateescape"))


def path_resolver(file: Path, stored: Iterable[str]) -> Callable[[str], str]:
    """Return a function that makes paths absolute which were stored relative to the folder of a configuration file.

    Args:
        file: The configuration file, which may have been moved with its project or only with its own folder.
        stored: The paths in the file, which show which of the two has happened.

    Raises:
        UserError: If the file has been moved so that a path could mean either of two files.
    """
    folder = file.parent.resolve()
    former = former_folder(file)
    try:
        base = base_folder(folder, former, stored)
    except AmbiguousMoveError as error:
        raise UserError(f"{error} Replace the relative paths in {file} by the absolute ones that you mean.") from None
    return resolver(folder, former, base)


def absolute_paths(file: Path) -> dict[str, str]:
    """Map each path in a file with ``relative_paths: true`` to its absolute form. For other files, return nothing.

    Raises:
        UserError: If the file is unreadable, or has been moved so that a path could mean either of two files.
    """
    values = read_yaml(file)
    if values.get(RELATIVE_PATHS) is not True:
        return {}

    stored = [container[index] for container, index in _path_entries(values, file.parent.resolve())]
    resolve = path_resolver(file, stored)
    return {path: resolve(path) for path in stored}


def with_absolute_paths(values: Mapping[str, Any], files: Iterable[Path]) -> dict[str, Any]:
    """Return a copy of values that were read or merged from ``files``, with their ``absolute_paths``."""
    resolved = deepcopy(dict(values))
    # The last file takes precedence in a merge.
    for file in reversed(list(files)):
        paths = absolute_paths(file)
        for container, index in _path_entries(resolved, file.parent):
            container[index] = paths.get(container[index], container[index])
    return resolved


def read_config(file: Path) -> dict[str, Any]:
    """Read the unvalidated values of a configuration file, with its ``absolute_paths``."""
    return with_absolute_paths(read_yaml(file), [file])
