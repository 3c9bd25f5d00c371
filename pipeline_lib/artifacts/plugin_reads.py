"""Refuse a plug-in that reads a file without declaring it, because an edit to that file would go unnoticed.

Reads are observed with an audit hook (PEP 578). It does not see the files that compiled code opens by itself.
"""

import glob
import json
import os
import re
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from importlib.util import source_from_cache
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.plugin_files import data_files, normalized, plugin_root, source_files
from pipeline_lib.utils.caches import PACKAGE, PACKAGE_NAMES

EXCLUDE_FROM_FINGERPRINT = True

# These packages open the files that their caller names. Other libraries also have files of their own, such as caches.
_FILE_READERS = sys.stdlib_module_names | {"numpy", "pandas", "scipy", "torch.serialization", "PIL"}
_LIBRARY_FOLDERS = (Path(sys.prefix), Path(sys.base_prefix), *map(PACKAGE.with_name, PACKAGE_NAMES))
_HIDDEN_OR_INSTALLED = re.compile(r"(^|/)\.\w|-info/|-packages/")


class _Read(NamedTuple):
    """A file that was opened, and the source files on the call stack: innermost first, without ``_FILE_READERS``."""

    path: Path
    callers: tuple[str, ...]


_READS: set[_Read] = set()
_RECORDINGS: list[set[_Read]] = []


@contextmanager
def recording_reads() -> Iterator[None]:
    """Record the files that are read or imported within the context, for ``undeclared_reads``."""
    _install_hook()
    environment = set(map(normalized, sys.path))
    reads: set[_Read] = set()
    _RECORDINGS.append(reads)
    try:
        yield
    finally:
        _RECORDINGS.pop()
        # A module belongs to the environment, unless it was found in a folder that a plug-in has added to the path.
        import_folders = set(map(normalized, sys.path))
        for read in reads:
            folder = next((folder for folder in read.path.parents if folder in import_folders), None)
            if read.path.suffix != ".py" or (folder and folder not in environment):
                _READS.add(read)


def undeclared_reads(modules: Iterable[str]) -> Iterator[str]:
    """Yield an error message for each of these plug-in modules that has read a file that it does not declare."""
    modules = list(modules)
    code = {(plugin_root(module) / name).resolve() for module in modules for name in source_files(module)}
    for module in modules:
        declared = set(data_files(module).values())
        known = code | {path.resolve() for path in declared}
        undeclared = {path for path in _files_read_by(module) if path.resolve() not in known}
        if not undeclared:
            continue

        source = normalized(str(sys.modules[module].__file__))
        project = normalized(plugin_root(module)).parent
        patterns = []
        for path in sorted(map(normalized, undeclared | declared)):
            name = Path(os.path.relpath(path, source.parent)) if path.is_relative_to(project) else path
            patterns.append(glob.escape(name.as_posix()))
        yield (
            f"{source} reads {min(undeclared)} without declaring it, so an edit to that file would go unnoticed. "
            f"Set `DATA_FILES = {json.dumps(patterns, ensure_ascii=False)}` in the plug-in (docs/plugins.md)."
        )


@cache
def _install_hook() -> None:
    # An audit hook cannot be removed, so one hook serves all recordings.
    sys.addaudithook(_record)


def _record(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open" or not _RECORDINGS or isinstance(arguments[0], int) or arguments[2] & (os.O_WRONLY | os.O_RDWR):
        return
    path = normalized(os.fsdecode(arguments[0]))
    if any(map(path.is_relative_to, _LIBRARY_FOLDERS)):
        return
    with suppress(ValueError):
        path = Path(source_from_cache(str(path)))

    callers = []
    for frame, _ in traceback.walk_stack(sys._getframe().f_back):
        module = str(frame.f_globals.get("__name__"))
        if module not in _FILE_READERS and module.partition(".")[0] not in _FILE_READERS:
            callers.append(frame.f_code.co_filename)
    _RECORDINGS[-1].add(_Read(path, tuple(callers)))


def _files_read_by(module: str) -> Iterator[Path]:
    """Yield the files that a plug-in has opened itself, and the files in its folder that a library opened for it."""
    root = plugin_root(module).absolute()
    sources = {str(root / name) for name in source_files(module)}
    root = normalized(root)

    for path, callers in _READS:
        if sources.isdisjoint(callers) or not path.is_file():
            continue
        # Hidden folders and package metadata belong to the libraries that the plug-in imports.
        shared = next((folder for folder in (root, *root.parents) if path.is_relative_to(folder)), path.anchor)
        if _HIDDEN_OR_INSTALLED.search(path.relative_to(shared).as_posix()):
            continue
        if shared == root or (path.suffix and callers[0] in sources):
            yield path
