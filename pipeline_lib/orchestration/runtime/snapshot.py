"""Freeze the code and configuration of an invocation, so that later edits do not affect its jobs and retries.

Each invocation gets a folder in ``Layout.snapshots()`` with its configuration (``config.json``), its plug-ins
(``plugins/``) and the name of its copy of the library (``code.txt``). Invocations with identical code share that copy,
including Python's and Numba's caches. Jobs find the invocation's folder through the environment variable that
``SNAPSHOT`` names.
"""

import json
import os
import secrets
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

from pipeline_lib.artifacts.checksums import digest, file_digest
from pipeline_lib.artifacts.fingerprint import PLUGIN_PREFIX
from pipeline_lib.artifacts.plugin_files import (
    FROZEN_INDEX,
    data_files,
    frozen_path,
    is_installed,
    plugin_root,
    source_files,
)
from pipeline_lib.artifacts.provenance import COMMIT_FILE, project_commit
from pipeline_lib.config.merge import Sources, SweepPoint
from pipeline_lib.config.registry import SOURCES
from pipeline_lib.orchestration.load_config import CONFIGURATION_FILE, validate
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.utils.caches import PACKAGE, PACKAGE_NAMES
from pipeline_lib.utils.errors import UserError

_PROJECT_PARTS = ("config.yaml", "rules", "workflow", "profiles", "envs")


def take_snapshot(plan: Plan, project: Path, invocation_id: str) -> Path:
    """Copy everything that an invocation's jobs would read from the clone, and return the invocation's snapshot folder.

    Args:
        plan: The invocation's plan, whose plug-ins are loaded.
        project: The folder of the Snakefile.
        invocation_id: A unique name for the invocation.
    """
    folder = plan.layout.snapshots().absolute() / f"run-{invocation_id}"
    folder.mkdir(parents=True)
    code = _copy_code(project, folder.parent)
    (folder / "code.txt").write_text(code.name, encoding="utf-8")
    _copy_plugins(folder)

    stored = {"values": plan.sources.values, "sweep_points": plan.sources.sweep_points, "base": str(plan.base)}
    # Cluster jobs must not choose these again, from annotations and shards that may have changed in the meantime.
    stored["num_shards"] = {name: dataset.shards for name, dataset in plan.configuration.datasets.items()}
    stored["shared_formats"] = plan.shared_formats
    (folder / "config.json").write_text(json.dumps(stored, default=str), encoding="utf-8")
    return folder


def code_folder(folder: Path) -> Path:
    """Return the copy of the project that belongs to an invocation's snapshot folder."""
    return folder.with_name((folder / "code.txt").read_text(encoding="utf-8"))


def load_snapshot_plan(folder: Path) -> Plan:
    """Rebuild the plan that ``take_snapshot`` has stored in ``folder``."""
    stored = json.loads((folder / "config.json").read_bytes())
    sweep_points = {name: SweepPoint(*point) for name, point in stored["sweep_points"].items()}
    sources = Sources(stored["values"], sweep_points=sweep_points)
    configuration = validate(sources, Path(stored["base"]))
    datasets = {
        name: dataset.model_copy(update={"num_shards": stored["num_shards"][name]})
        for name, dataset in configuration.datasets.items()
    }
    configuration = configuration.model_copy(update={"datasets": datasets})
    return Plan(configuration, sources, code_folder(folder) / CONFIGURATION_FILE, stored["shared_formats"])


def _code_files(project: Path) -> Iterator[tuple[str, Path]]:
    """Yield each file of the library and the workflow as a pair of its name in the snapshot and its path."""
    parts = [*map(PACKAGE.with_name, PACKAGE_NAMES), *(project / name for name in _PROJECT_PARTS)]
    for part in parts:
        for path in (part, *part.rglob("*")):
            # Skip editor swap files and partially written caches, which may disappear during the copy.
            is_cache = path.parent.name == "__pycache__"
            is_temporary = path.name.startswith(".") or (is_cache and path.suffix not in (".pyc", ".nbi", ".nbc"))
            if path.is_file() and not is_temporary:
                yield str(path.relative_to(part.parent)), path


def _copy_code(project: Path, snapshots: Path) -> Path:
    """Copy the code to a folder named after its hash, or reuse an existing copy. Return the folder."""
    files = dict(_code_files(project))
    hashes = {name: file_digest(path) for name, path in files.items() if path.parent.name != "__pycache__"}
    folder = snapshots / f"code-{digest([hashes, project_commit()])[:16]}"
    if folder.is_dir() and all(_has_digest(folder / name, value) for name, value in hashes.items()):
        return folder
    # A power cut, or a scratch file system that purges old files, can leave an earlier copy incomplete.
    shutil.rmtree(folder, ignore_errors=True)

    temporary = snapshots / f".{folder.name}-{secrets.token_hex(4)}"
    for name, path in files.items():
        (temporary / name).parent.mkdir(parents=True, exist_ok=True)
        # The caches stay valid only if the sources keep their modification times.
        shutil.copy2(path, temporary / name)
    (temporary / COMMIT_FILE).write_text(project_commit() or "", encoding="utf-8")

    try:
        temporary.rename(folder)
    except OSError:
        # A concurrent invocation with the same code may have created the folder first.
        shutil.rmtree(temporary)
        if not folder.is_dir():
            raise
    return folder


def _has_digest(path: Path, expected: str) -> bool:
    return path.is_file() and file_digest(path) == expected


def local_plugins() -> list[str]:
    """List the modules of the loaded plug-ins, except for installed packages, which belong to the environment."""
    modules = {name.removeprefix(PLUGIN_PREFIX) for name in SOURCES}
    modules |= {Path(source).stem if source.endswith(".py") else source for source in SOURCES.values()}
    # Importing a module also runs the `__init__.py` of each package above it.
    modules |= {module.rsplit(".", depth)[0] for module in modules for depth in range(1, module.count(".") + 1)}
    modules = {module for module in modules if getattr(sys.modules.get(module), "__file__", None)}
    return sorted(module for module in modules if not is_installed(plugin_root(module)))


def _copy_plugins(folder: Path) -> None:
    """Copy the source and data files of the local plug-ins into an invocation's snapshot."""
    roots = set()
    sources: dict[str, Path] = {}
    data: set[Path] = set()
    for module in local_plugins():
        root = plugin_root(module).absolute()
        roots.add(str(root))
        data.update(data_files(module).values())
        for name in source_files(module):
            if not sources.setdefault(name, root / name).samefile(root / name):
                raise UserError(
                    f"plugins: {sources[name]} and {root / name} have the same module name, so Python would import "
                    "only one of them. Rename one of the two files."
                )

    for path in (*sources.values(), *data):
        copy = frozen_path(path, folder)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)
    index = {"roots": sorted(roots), "data_files": sorted(map(os.path.normpath, data))}
    (folder / FROZEN_INDEX).write_text(json.dumps(index), encoding="utf-8")
