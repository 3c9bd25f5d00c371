"""Find the source files and data files of a plug-in.

Cache keys have to be known before a job runs, so both are read from the syntax tree:

- Source files are the plug-in's module and the modules that it imports from its own folder or package.
- Data files are the matches of the glob patterns that a source file lists in ``DATA_FILES``.
"""

import ast
import glob
import json
import os
import sys
from contextlib import suppress
from functools import cache, lru_cache
from importlib.util import resolve_name
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.utils.caches import PACKAGE_NAMES, SNAPSHOT
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import change_time_ns

EXCLUDE_FROM_FINGERPRINT = True

FROZEN_INDEX = "plugins.json"
"""The file in a snapshot that lists the original ``roots`` and ``data_files`` of the invocation's plug-ins."""


def plugin_root(module: str) -> Path:
    """Return the entry of ``sys.path`` from which a plug-in was imported."""
    file = Path(str(sys.modules[module].__file__))
    return file.parents[module.count(".") + (file.stem == "__init__")]


def is_installed(root: Path) -> bool:
    """Return whether an entry of ``sys.path`` holds installed packages."""
    return root.name in ("site-packages", "dist-packages")


def source_files(module: str) -> dict[str, ast.Module]:
    """Parse an imported plug-in and its local imports. Return the syntax trees by path below ``plugin_root``."""
    package = module.partition(".")[0]
    root = plugin_root(module)
    trees: dict[str, ast.Module] = {}
    queue = [module]
    for name in queue:
        parts = name.split(".")
        candidates = (Path(*parts, "__init__.py"), Path(*parts[:-1], f"{parts[-1]}.py"))
        path = next((path for path in candidates if (root / path).is_file()), None)
        is_library = parts[0] in PACKAGE_NAMES or (is_installed(root) and parts[0] != package)
        if path is None or path.as_posix() in trees or is_library:
            continue

        tree = trees[path.as_posix()] = ast.parse((root / path).read_bytes(), filename=str(root / path))
        # Importing a module also runs the `__init__.py` of each package above it.
        if name != module:
            queue += [".".join(parts[:depth]) for depth in range(1, len(parts))]
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                queue += [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom) and node.level < len(path.parts):
                origin = resolve_name("." * node.level + (node.module or ""), ".".join(path.parent.parts))
                queue += [origin, *(f"{origin}.{alias.name}" for alias in node.names)]
    return trees


def module_name(source: str) -> str:
    """Convert a key of ``source_files`` to the name under which the file is imported."""
    return source.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def data_files(module: str) -> dict[str, Path]:
    """Find the data files that an imported plug-in and its local imports declare.

    Returns:
        The files by a label that does not depend on the plug-in's location, such as ``my_lab.py:weights.json``.

    Raises:
        UserError: If ``DATA_FILES`` is malformed, or if one of its patterns matches no file.
    """
    root = plugin_root(module).absolute()
    files = {}
    for source, tree in source_files(module).items():
        for pattern in _declared_patterns(tree, root / source):
            for name, path in _matching_files(pattern, root / source).items():
                files[f"{source}:{name}"] = path
    return files


def normalized(path: str | Path) -> Path:
    """Make a path absolute without following links, because a snapshot stores a file by the name it is opened with."""
    return Path(os.path.normpath(Path(path).absolute()))


def frozen_path(path: Path, snapshot: str | Path) -> Path:
    """Return where an invocation's snapshot stores its copy of a plug-in's file.

    The snapshot mirrors absolute paths. Paths relative to ``__file__`` therefore keep working, and the files of two
    plug-ins never collide.
    """
    mirror = Path(snapshot, "plugins")
    path = normalized(path)
    return path if path.is_relative_to(mirror) else mirror.joinpath(*path.parts[1:])


@cache
def use_frozen_plugins(snapshot: str) -> None:
    """Make this process import plug-ins from a snapshot, and refuse to read files that the snapshot does not cover.

    A plug-in that opens a file by an absolute path, or relative to the working folder, bypasses the snapshot. Such a
    read cannot be redirected, so an audit hook (PEP 578) checks that the original still equals the copy. The hook also
    explains why a file that the plug-in has not declared is missing from the snapshot.
    """
    index = json.loads(Path(snapshot, FROZEN_INDEX).read_bytes())
    sys.path[:0] = [str(frozen_path(Path(root), snapshot)) for root in index["roots"]]
    unchecked = set(index["data_files"])
    mirror = os.path.join(snapshot, "plugins", "")  # noqa: PTH118

    def check_open(event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or isinstance(arguments[0], int):
            return
        name = os.path.abspath(os.fsdecode(arguments[0]))  # noqa: PTH100
        if name.startswith(mirror) and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
            _check_declared(Path(name), Path(os.sep, name.removeprefix(mirror)))
        if name not in unchecked:
            return
        copy = frozen_path(Path(name), snapshot)
        # Hashing opens the file too, which calls this hook again.
        unchecked.discard(name)
        try:
            is_edited = data_digest(Path(name)) != data_digest(copy)
        finally:
            unchecked.add(name)
        if is_edited:
            raise UserError(
                f"{name} has changed since this run started. Start the run again to use the new file, or restore it "
                f"from {copy} to resume. Edits do not affect a run if the plug-in opens the file relative to __file__."
            )

    if index["roots"]:
        sys.addaudithook(check_open)


def _check_declared(copy: Path, original: Path) -> None:
    if copy.suffix != ".pyc" and not copy.exists() and original.is_file():
        raise UserError(f"A plug-in reads {original} without declaring it. List it in `DATA_FILES` (docs/plugins.md).")


def data_digest(path: Path) -> str:
    """Return the SHA-256 of a data file. A large file is read again only after it has been modified."""
    status = path.stat()
    # Two quick edits of a small file can get the same time stamp.
    if status.st_size < 2**20:
        return file_digest(path)
    return _cached_digest(path, (status.st_size, status.st_mtime_ns, change_time_ns(path, status)))


@lru_cache(maxsize=256)
def _cached_digest(path: Path, _status: tuple[int, ...]) -> str:
    return file_digest(path)


def _declared_patterns(tree: ast.Module, source: Path) -> list[str]:
    """Return the value of a module's ``DATA_FILES``, without running the module."""
    targets = [node for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]
    targets = [node for node in targets if node.id == "DATA_FILES"]
    if not targets:
        return []

    for statement in tree.body:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and targets == _targets(statement) and statement.value:
            with suppress(ValueError, TypeError):
                patterns = ast.literal_eval(statement.value)
                if isinstance(patterns, list | tuple) and all(isinstance(pattern, str) for pattern in patterns):
                    return sorted(patterns)
    raise UserError(
        f"{source}: DATA_FILES must be assigned once, at the top level, as a list of plain strings such as "
        '["data/*.json"].'
    )


def _targets(statement: ast.Assign | ast.AnnAssign) -> list[ast.expr]:
    return statement.targets if isinstance(statement, ast.Assign) else [statement.target]


def _matching_files(pattern: str, source: Path) -> dict[str, Path]:
    """Expand an entry of ``DATA_FILES``, which is absolute or relative to ``source``. A folder stands for its files."""
    path = Path(pattern).expanduser()
    folder = Path(path.anchor) if path.is_absolute() else source.parent
    snapshot = os.environ.get(SNAPSHOT)
    if path.is_absolute() and snapshot and source.is_relative_to(snapshot):
        folder = frozen_path(folder, snapshot)

    files = {}
    for match in glob.glob(str(path.relative_to(path.anchor)), root_dir=folder, recursive=True, include_hidden=True):  # noqa: PTH207
        for file in (folder / match, *(folder / match).rglob("*")):
            name = Path(path.anchor) / file.relative_to(folder)
            if file.is_file() and not {".git", "__pycache__"} & set(name.parts):
                files[name.as_posix()] = file
    if not files:
        raise UserError(f"{source}: no file matches {pattern!r}. Correct or remove that entry of DATA_FILES.")
    return dict(sorted(files.items()))
