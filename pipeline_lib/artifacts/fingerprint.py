"""Identify the code that a stage runs, so that a local edit reruns the stage and an upstream refactoring does not.

Each package's ``stages.lock`` holds a version for each of its stages and the hash of each source as it was shipped. A
stage's code identity is its version plus the hashes of the source files that differ from the lock.
``make lock`` refreshes the hashes.

Scoped versions apply to a subset of a stage's jobs, so a fix to one objective or option keeps all other results:

- ``pipeline_lib.objectives.distillation``: the jobs with this entry module;
- ``train:class_weights``: the training jobs that enable this option;
- ``train:optimizer.name=adamw``: the training jobs that set this option to this value, which is not its default.

A stage's sources are its ``run`` function and entry modules, everything they import from the two packages, and the
files that a module lists in ``DATA_FILES``.
Hashes cover syntax trees without docstrings, and do not depend on the Python version.
"""

import argparse
import ast
import hashlib
import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.atomic import write_json
from pipeline_lib.artifacts.checksums import digest, file_digest, read_checked_json, with_checksum
from pipeline_lib.artifacts.plugin_files import data_digest, data_files, source_files
from pipeline_lib.utils.caches import PACKAGE, PACKAGE_NAMES, private_folder
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True

LOCK = "stages.lock"

# A module (or a package, in ``__init__``) that sets this name to True is left out of the sources of every stage.
# No frames, tensors or tables may pass through such a module.
MARK = "EXCLUDE_FROM_FINGERPRINT"

# Marks an entry module that belongs to a plug-in instead of this package.
PLUGIN_PREFIX = "plugin/"

_STAGES = "pipeline_lib.stages"

# Every stage imports the config modules, so each of their top-level definitions counts as a source of its own
# (``module:name``). Otherwise an edit to an objective's config would extract all frames again. In a stage's module, the
# same separates ``run`` from the planning. Flow extraction uses ``video.content`` only to read a list of videos.
_SPLIT_PREFIXES = ("pipeline_lib.config.", f"{_STAGES}.", "pipeline_lib.video.content")
_HASH_LENGTH = 16


def module_file(module: str) -> Path | None:
    """Return the source file of a module of this project, or None for any other name."""
    parts = module.split(".")
    if parts[0] not in PACKAGE_NAMES:
        return None
    base = PACKAGE.parent.joinpath(*parts)
    candidates = (base.with_suffix(".py"), base / "__init__.py")
    return next((path for path in candidates if path.is_file()), None)


def _is_inert(node: Any) -> bool:
    """Return whether a node is ``pass`` or a docstring."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return isinstance(node.value.value, str)
    return isinstance(node, ast.Pass)


def _canonical(node: Any) -> Any:
    """Convert a syntax tree to plain data. ``ast.dump`` would not do: new Python versions add empty fields to it."""
    if isinstance(node, list):
        return [_canonical(child) for child in node if not _is_inert(child)]
    if isinstance(node, ast.JoinedStr):
        # Python 3.12 ends format specifications with an empty string.
        return ["JoinedStr", _canonical([part for part in node.values if getattr(part, "value", None) != ""])]
    if not isinstance(node, ast.AST):
        return ascii(node)
    fields = {name: _canonical(value) for name, value in ast.iter_fields(node) if value is not None}
    return [type(node).__name__, {name: value for name, value in fields.items() if value != []}]


def _imports(tree: ast.AST, path: Path) -> Iterator[tuple[str, str]]:
    """Yield each name that is imported from this project, with its origin as ``module`` or ``module:name``."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.level:
            raise ValueError(f"{path}:{node.lineno}: relative imports are not tracked; write the full module name")
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}:" if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                origin = prefix + alias.name
                if origin.startswith(PACKAGE_NAMES):
                    yield alias.asname or alias.name, origin


def _defined_name(statement: ast.stmt) -> str:
    target = statement.targets[0] if isinstance(statement, ast.Assign) else getattr(statement, "target", statement)
    return str(getattr(target, "id", getattr(target, "name", "")))


def _analyze(module: str, path: Path, source: bytes) -> dict[str, Any]:
    """Split a module into sources, each with its hash and what it uses. The name "" stands for the rest of the file."""
    try:
        tree = ast.parse(source, filename=str(path))
    except SyntaxError as error:
        raise UserError(f"{path}:{error.lineno}: {error.msg}") from error
    imports = list(_imports(tree, path))
    statements = {_defined_name(statement): statement for statement in tree.body}
    sources = {"": [digest(_canonical(tree)), sorted({origin for _, origin in imports})]}
    if module.startswith(_SPLIT_PREFIXES):
        origins = [*imports, *((name, f"{module}:{name}") for name in statements if name)]
        body = [statement for statement in tree.body if not isinstance(statement, ast.Import | ast.ImportFrom)]
        for name in {"", *statements}:
            nodes = [statement for statement in body if _defined_name(statement) == name]
            names = {child.id for node in nodes for child in ast.walk(node) if isinstance(child, ast.Name)}
            used = sorted({origin for alias, origin in origins if alias.partition(".")[0] in names})
            sources[name] = [digest([_canonical(nodes), used]), used]

    files = statements.get("DATA_FILES")
    data_files = list(ast.literal_eval(files.value)) if isinstance(files, ast.Assign) else []

    # Anything but a literal True keeps the module in the key, because a needless rerun is safer than a stale result.
    mark = getattr(statements.get(MARK), "value", None)
    is_excluded = isinstance(mark, ast.Constant) and mark.value is True
    return {"sources": sources, "imports": dict(imports), "excluded": is_excluded, "data_files": data_files}


@cache
def _analysis(module: str, path: Path, source: bytes) -> dict[str, Any]:
    """Cache ``_analyze`` on disk: Snakemake and every job need hundreds of modules, which take seconds to parse."""
    folder = private_folder()
    if folder is None:
        return _analyze(module, path, source)
    cached = folder / "sources" / hashlib.sha256(Path(__file__).read_bytes() + module.encode() + source).hexdigest()
    with suppress(OSError, UserError):
        return read_checked_json(cached)
    analysis = _analyze(module, path, source)
    with suppress(OSError):
        cached.parent.mkdir(exist_ok=True)
        temporary = cached.with_suffix(f".{os.getpid()}")
        temporary.write_text(json.dumps(with_checksum(analysis)), encoding="utf-8")
        temporary.replace(cached)
    return analysis


def source_hashes(modules: Iterable[str]) -> dict[str, str]:
    """Return the hash of every source that ``modules`` depend on, by name."""

    @cache
    def analyze(module: str) -> dict[str, Any] | None:
        path = module_file(module)
        if path is None:
            raise ValueError(f"{module} is not a module of this project")
        analysis = _analysis(module, path, path.read_bytes())
        package = module.rpartition(".")[0]
        return None if analysis["excluded"] or (package and analyze(package) is None) else analysis

    hashes: dict[str, str] = {}
    # A new release does not change the results of a stage that records the version.
    visited = {f"{PACKAGE.name}:__version__"}
    queue = list(modules)
    while queue:
        origin = queue.pop()
        if origin in visited:
            continue
        visited.add(origin)
        module, _, name = origin.partition(":")
        analysis = analyze(module)
        if analysis is None:
            continue

        sources = analysis["sources"]
        if name and name not in sources:
            if module_file(f"{module}.{name}"):
                queue.append(f"{module}.{name}")
            else:
                queue.append(analysis["imports"].get(name, module) if len(sources) > 1 else module)
            continue

        for key in {"", name} if name else sources:
            hashes[f"{module}:{key}" if key else module] = sources[key][0]
            queue += sources[key][1]
        for file in analysis["data_files"]:
            hashes[f"{module}:{file}"] = file_digest(PACKAGE.parent.joinpath(*module.split(".")).parent / file)
    return {name: hashes[name][:_HASH_LENGTH] for name in sorted(hashes)}


def plugin_hashes(module: str) -> dict[str, str]:
    """Hash the source files and the declared data files of an imported plug-in."""
    hashes = {name: digest(_canonical(tree)) for name, tree in source_files(module).items()}
    hashes |= {name: data_digest(path) for name, path in data_files(module).items()}
    return {name: value[:_HASH_LENGTH] for name, value in hashes.items()}


def job_hashes(stage: str, modules: Sequence[str]) -> dict[str, str]:
    """Hash all sources of a job: its stage's ``run``, its entry modules and plug-ins, and everything that they use."""
    entries = [module for module in modules if not module.startswith(PLUGIN_PREFIX)]
    if module_file(f"{_STAGES}.{stage}"):
        entries.append(f"{_STAGES}.{stage}:run")
    hashes = source_hashes(entries)
    for module in modules:
        if module.startswith(PLUGIN_PREFIX):
            hashes |= plugin_hashes(module.removeprefix(PLUGIN_PREFIX))
    return hashes


def _lock_files() -> list[Path]:
    """List the lock of each package. The workflow also runs without the application."""
    paths = (PACKAGE.with_name(name) / LOCK for name in PACKAGE_NAMES)
    return [path for path in paths if path.is_file()]


def read_lock() -> dict[str, dict[str, Any]]:
    """Merge the packages' locks: ``versions`` by stage, module or option, and the hashes of the shipped ``sources``."""
    merged: dict[str, dict[str, Any]] = {"sources": {}, "versions": {}}
    for path in _lock_files():
        for section, entries in json.loads(path.read_bytes()).items():
            merged[section] |= entries
    return merged


def _set_options(parameters: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield ``.section.key=value`` for each option, and ``.section.key`` for those that are turned on."""
    for key, value in parameters.items():
        option = f"{prefix}.{key}"
        if value:
            yield option
        if isinstance(value, Mapping):
            yield from _set_options(value, option)
        else:
            yield f"{option}={value if isinstance(value, str) else json.dumps(value)}"


def code_identity(stage: str, modules: Iterable[str], parameters: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Identify the code of a job, for its key.

    Args:
        stage: The stage's name in ``stages.lock``.
        modules: The job's entry modules. Plug-ins are not in the lock, so their files always count as edits.
        parameters: The job's settings, some of which may have a version of their own.

    Returns:
        ``version``, the sum of the versions of the stage, the modules and the options that are set, and ``edits``, the
        hashes of the sources that differ from the lock.
    """
    lock = read_lock()
    modules = tuple(modules)
    edits = {name: value for name, value in job_hashes(stage, modules).items() if lock["sources"].get(name) != value}

    version = 0
    for name, number in lock["versions"].items():
        scope, _, option = name.partition(":")
        if scope != stage and scope not in modules:
            continue
        if not option or any(key.endswith(f".{option}") for key in _set_options(parameters or {})):
            version += number
    return {"version": version, "edits": edits}


def package_hashes(package: Path) -> dict[str, str]:
    """Return the hashes that the lock in the folder ``package`` should hold for the package as it is now."""
    paths = (path.relative_to(package.parent).with_suffix("") for path in package.rglob("*.py"))
    hashes = source_hashes(".".join(path.parts).removesuffix(".__init__") for path in paths)
    return {name: value for name, value in hashes.items() if name.startswith(package.name)}


def main() -> None:
    """Refresh the hashes in the locks, or check them."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if the lock is out of date")
    options = parser.parse_args()

    for path in _lock_files():
        lock = json.loads(path.read_bytes())
        hashes = package_hashes(path.parent)
        if not options.check:
            write_json(path, lock | {"sources": hashes})
        elif hashes != lock["sources"]:
            edited = sorted({name for name, _ in hashes.items() ^ lock["sources"].items()})
            sys.exit(f"{path} is out of date: a maintainer has to run `make lock`. Edited: {', '.join(edited)}")


if __name__ == "__main__":
    main()
