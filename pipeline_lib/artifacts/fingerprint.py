"""The fingerprint of the code that a stage runs.

Snakemake's own triggers do not see an edit to a module behind ``python -m``. Each rule therefore carries the
hash of the syntax trees, docstrings stripped, of its stage's modules and of everything that these import inside
``pipeline_lib``: an edit to the code reruns the stage, an edit to a comment or a docstring reruns nothing.

A module that reads files of the package (a page, a style sheet) names those beside it in a constant
``DATA_FILES = ("page.html.j2", ...)``: their bytes count as its code.
"""

import ast
import hashlib
import json
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.sealing import is_sealed, sealed
from pipeline_lib.caches import private_folder

PACKAGE = "pipeline_lib"
SHAPES_NO_ARTIFACT = True

PACKAGE_FOLDER = Path(__file__).resolve().parent.parent

# A module with this mark (or a package with it in ``__init__``) is left out of every closure, with all that only it
# imports, because it changes no artifact: it talks to people or checks configurations. The values of a configuration
# reach a stage as parameters, which rerun it.
MARK = "SHAPES_NO_ARTIFACT"


def module_file(module: str) -> Path | None:
    """The source file of a module of the package; None if ``module`` is not one."""
    if module != PACKAGE and not module.startswith(PACKAGE + "."):
        return None
    base = PACKAGE_FOLDER.joinpath(*module.split(".")[1:])
    for candidate in (base.with_suffix(".py"), base / "__init__.py"):
        if candidate.is_file():
            return candidate
    return None


def _marks(tree: ast.Module) -> bool:
    names = [target for node in tree.body if isinstance(node, ast.Assign) for target in node.targets]
    return any(isinstance(name, ast.Name) and name.id == MARK for name in names)


def strip_docstrings(tree: ast.Module) -> ast.Module:
    """Remove the docstrings of a module, its classes and its functions, in place."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            body = node.body
            first = body[0] if body else None
            if (
                isinstance(first, ast.Expr)
                and isinstance(first.value, ast.Constant)
                and isinstance(first.value.value, str)
            ):
                node.body = body[1:] or [ast.Pass()]
    return tree


class _Parsed(NamedTuple):
    """A file's syntax tree as a hash, the package's modules that it imports, whether it is marked, its data files."""

    hash: str
    imported: frozenset[str]
    marked: bool
    data_files: tuple[Path, ...]


def _facts(path: Path, source: bytes) -> dict[str, Any]:
    """What a source says, as plain data: the fields of ``_Parsed``, with all names that may be modules."""
    tree = ast.parse(source, filename=str(path))
    imported: set[str] = set()
    data_files: list[str] = []
    for statement in tree.body:
        if isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]) == "DATA_FILES":
            data_files = list(ast.literal_eval(statement.value))
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level == 0 and node.module:
            imported.add(node.module)
            imported.update(f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level > 0:
            raise ValueError(
                f"{path}:{node.lineno}: relative import; write the full name, or the fingerprint misses it"
            )
    marked = _marks(tree)
    text = ast.dump(strip_docstrings(tree), include_attributes=False)
    inside = sorted(name for name in imported if name.split(".")[0] == PACKAGE)
    return {
        "hash": hashlib.sha256(text.encode()).hexdigest(),
        "imported": inside,
        "marked": marked,
        "data_files": data_files,
    }


@cache
def _kept_facts() -> tuple[Path | None, bytes]:
    """Where facts are kept, and what they depend on beside the source: this module and the interpreter."""
    folder = private_folder()
    return folder and folder / "sources", Path(__file__).read_bytes() + sys.version.encode()


@cache
def _parsed(path: Path, _mtime_ns: int, _size: int) -> _Parsed:
    source = path.read_bytes()
    folder, reader = _kept_facts()
    kept = None if folder is None else folder / hashlib.sha256(reader + source).hexdigest()
    facts = None
    # Snakemake and every stage ask for some hundred sources when they start, which takes seconds of parsing.
    if kept is not None:
        with suppress(OSError, ValueError):
            found = json.loads(kept.read_bytes())
            facts = found if is_sealed(found) else None
    if facts is None:
        facts = _facts(path, source)
        if kept is not None:
            with suppress(OSError):
                kept.parent.mkdir(exist_ok=True)
                unfinished = kept.with_suffix(f".{os.getpid()}")
                unfinished.write_text(json.dumps(sealed(facts)), encoding="utf-8")
                unfinished.replace(kept)
    known = frozenset(name for name in facts["imported"] if module_file(name) is not None)
    return _Parsed(facts["hash"], known, facts["marked"], tuple(path.parent / name for name in facts["data_files"]))


def _closure(modules: Iterable[str]) -> dict[str, _Parsed]:
    """What the sources of a closure say, by module in alphabetical order."""

    # Each file is looked at once, because Snakemake asks for dozens of closures when it starts.
    @cache
    def parse(module: str) -> _Parsed | None:
        path = module_file(module)
        return None if path is None else _parsed(path, (status := path.stat()).st_mtime_ns, status.st_size)

    @cache
    def shapes_artifacts(module: str) -> bool:
        parsed, package = parse(module), module.rpartition(".")[0]
        return not (parsed is not None and parsed.marked) and (not package or shapes_artifacts(package))

    found: dict[str, _Parsed] = {}
    waiting = list(modules)
    while waiting:
        module = waiting.pop()
        if module in found or not shapes_artifacts(module):
            continue
        parsed = parse(module)
        if parsed is None:
            raise ValueError(f"{module} is not a module of {PACKAGE}")
        found[module] = parsed
        waiting.extend(parsed.imported)
    return dict(sorted(found.items()))


def closure(modules: Iterable[str]) -> list[str]:
    """The modules and everything that they import inside the package, sorted.

    Args:
        modules: full names (``pipeline_lib.flow.motion_stage``).

    Raises:
        ValueError: a name is not a module of the package, or a file uses a relative import.
    """
    return list(_closure(modules))


def code_fingerprint(modules: Iterable[str]) -> str:
    """SHA-256 (64 hexadecimal digits) over the syntax trees of the closure of ``modules``, and their data files."""
    lines = []
    for module, parsed in _closure(modules).items():
        lines.append(f"{module} {parsed.hash}")
        lines += [f"{module} {file.name} {hashlib.sha256(file.read_bytes()).hexdigest()}" for file in parsed.data_files]
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()
