"""Find the source files and data files of a plug-in.

Cache keys have to be known before a job runs, so the files are found by static analysis:

- Source files are the plug-in's module and the modules that it imports from its own folder or package.
- Data files are the existing files that a string literal in the source names, such as ``"weights.json"``, except for
  files that the code writes. A module can replace this detection with a list of glob patterns called ``DATA_FILES``.
- A file that is named by an option of the model or objective is a data file too.
"""

import ast
import json
import os
import re
import sys
from collections.abc import Collection, Iterator, Mapping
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

_WRITE_FUNCTIONS = re.compile(r"write_text|write_bytes|touch|save\w*|to_csv|to_json|FileHandler|basicConfig")
_WRITE_MODES = re.compile(r"[wax][bt+]*")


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


def data_files(module: str, settings: Mapping[str, Any] | None = None) -> dict[str, Path]:
    """Find the data files of an imported plug-in.

    Args:
        module: The name of the plug-in's module.
        settings: Configuration values. Strings below the keys ``model`` and ``objective`` may name further files.

    Returns:
        The files by a label that does not depend on the plug-in's location, such as ``my_lab.py:weights.json``.

    Raises:
        UserError: If ``DATA_FILES`` is malformed, or if one of its patterns matches no file.
    """
    root = plugin_root(module).absolute()
    option_values = set(_option_values(settings))
    files = {}
    for source, tree in source_files(module).items():
        path = root / source
        declared = _declared_files(tree, path)
        names = _string_literals(tree) - _written_names(tree) if declared is None else set()
        for name, file in (_named_files(names | option_values, path) | (declared or {})).items():
            files[f"{source}:{name}"] = file
    return files


def frozen_path(path: Path, snapshot: str | Path) -> Path:
    """Return where an invocation's snapshot stores its copy of a plug-in's file.

    The snapshot mirrors absolute paths. Paths relative to ``__file__`` therefore keep working, and the files of two
    plug-ins never collide.
    """
    mirror = Path(snapshot, "plugins")
    path = Path(os.path.normpath(path.absolute()))
    return path if path.is_relative_to(mirror) else mirror.joinpath(*path.parts[1:])


@cache
def use_frozen_plugins(snapshot: str) -> None:
    """Make this process import plug-ins from a snapshot, and refuse to read data files that were edited since.

    A plug-in that opens a file by an absolute path, or relative to the working folder, bypasses the snapshot. Such a
    read cannot be redirected, so an audit hook (PEP 578) checks that the original still equals the copy.
    """
    index = json.loads(Path(snapshot, FROZEN_INDEX).read_bytes())
    sys.path[:0] = [str(frozen_path(Path(root), snapshot)) for root in index["roots"]]
    unchecked = set(index["data_files"])

    def check_open(event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or isinstance(arguments[0], int):
            return
        name = os.path.abspath(os.fsdecode(arguments[0]))  # noqa: PTH100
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

    if unchecked:
        sys.addaudithook(check_open)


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


def _option_values(value: Any, is_option: bool = False) -> Iterator[str]:
    if isinstance(value, Mapping):
        for key, child in value.items():
            yield from _option_values(child, is_option or key in ("model", "objective"))
    elif isinstance(value, list | tuple):
        for child in value:
            yield from _option_values(child, is_option)
    elif is_option and isinstance(value, str):
        yield value


def _string_literals(tree: ast.AST) -> set[str]:
    return {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def _assignments(tree: ast.Module) -> dict[str, ast.expr]:
    """Map each assignment target, such as ``LOG`` or ``self.log``, to the assigned expression."""
    values = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            values[ast.unparse(target)] = node.value
    return values


def _written_names(tree: ast.Module) -> set[str]:
    """Return the file names that a module writes to. Hashing a log file would make every finished job outdated."""
    assignments = _assignments(tree)
    names = set()
    for call in ast.walk(tree):
        if not isinstance(call, ast.Call):
            continue
        function = ast.unparse(call.func).rpartition(".")[2]
        opens_for_writing = function == "open" and any(map(_WRITE_MODES.fullmatch, _string_literals(call)))
        if not opens_for_writing and not _WRITE_FUNCTIONS.fullmatch(function):
            continue

        operands = [call.func.value] if isinstance(call.func, ast.Attribute) else []
        if not function.startswith("write_"):
            operands += [*call.args, *(keyword.value for keyword in call.keywords)]
        for operand in operands:
            value = assignments.get(ast.unparse(operand), operand)
            # In `save(load("a.pt"), "b.pt")`, the first argument is the data and not the destination.
            if not re.search(r"\b(load|read)\w*\(", ast.unparse(value)):
                names |= {name for name in _string_literals(value) if Path(name).suffix}
    return names


def _declared_files(tree: ast.Module, source: Path) -> dict[str, Path] | None:
    """Expand the patterns in a module's ``DATA_FILES``. Return None if the module does not define that name."""
    patterns = _assignments(tree).get("DATA_FILES")
    if patterns is None:
        return None
    if not isinstance(patterns, ast.List | ast.Tuple) or any(map(os.path.isabs, _string_literals(patterns))):
        raise UserError(f'{source}: DATA_FILES must be a list of paths relative to this file, such as ["data/*.json"].')

    files = {}
    for pattern in sorted(_string_literals(patterns)):
        matches = [*source.parent.glob(pattern), *source.parent.glob(f"{pattern}/**/*")]
        if not matches:
            raise UserError(f"{source}: no file matches {pattern!r}. Correct or remove that entry of DATA_FILES.")
        for path in sorted(filter(Path.is_file, matches)):
            if not {".git", "__pycache__"} & set(path.parts):
                files[path.relative_to(source.parent).as_posix()] = path
    return files


def _named_files(names: Collection[str], source: Path) -> dict[str, Path]:
    """Find the files that strings name, relative to a source file's folder, its parent or the working folder."""
    snapshot = os.environ.get(SNAPSHOT)

    def locate(path: Path) -> Path:
        return frozen_path(path, snapshot) if snapshot and source.is_relative_to(snapshot) else path

    # The literal part of f"{folder}/weights.json" starts with a slash.
    names = sorted({*names, *(name.lstrip("/") for name in names)})
    names = [name for name in names if name.strip("./\\") and name.isprintable() and not name.endswith(".py")]

    files: dict[str, Path] = {}
    for base in (source.parent, source.parent.parent, Path.cwd()):
        # Code often joins several strings, as in `folder / "assets" / "weights.json"`.
        prefixes = [Path()]
        for prefix in prefixes:
            for name in names:
                if prefix.parts and name.startswith(("/", "~", "..")):
                    continue
                # Unlike the methods of Path, these functions accept any string without raising an error.
                path = locate(base / prefix / os.path.expanduser(name))  # noqa: PTH111
                if os.path.isfile(path) and path.suffix:  # noqa: PTH113
                    files.setdefault((prefix / name).as_posix(), path)
                elif os.path.isdir(path):  # noqa: PTH112
                    prefixes.append(prefix / name)
    return files
