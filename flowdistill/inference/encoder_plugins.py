"""Load the plug-ins of ``fit``, and import them again when they have been edited while Python is running.

Features are cached under the hashes of a plug-in's files on disk. That is only correct if the code in memory comes from
those same files, which Python does not guarantee in a notebook.
"""

import sys
from collections.abc import Iterable
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from flowdistill.encoders.base import encoder_class
from flowdistill.runs.spec import EncoderOptions
from pipeline_lib.artifacts.fingerprint import PLUGIN_PREFIX, plugin_hashes
from pipeline_lib.artifacts.plugin_files import is_installed, plugin_root, source_files
from pipeline_lib.config.model_registry import NETWORKS
from pipeline_lib.config.registry import FORMATS, PLUGINS, SOURCES
from pipeline_lib.plugins import load_plugins
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True


class _Loaded(NamedTuple):
    """A snapshot of a plug-in at the time it was imported.

    Attributes:
        module: The plug-in's main module.
        files: The source files of that module and of its local imports, by module name.
        hashes: The hashes of its source files and data files.
        identities: The ``identity`` of each of its encoders, which covers weights that are read during the import.
    """

    module: ModuleType
    files: dict[str, Path]
    hashes: dict[str, str]
    identities: dict[str, Any]


_LOADED: dict[str, _Loaded] = {}
"""The plug-ins that define encoders or models, by the file or module name from which they were loaded."""
_ADDED_FOLDERS: set[str] = set()
"""The folders that were added to ``sys.path`` in order to import plug-ins."""


def _module_name(source: str) -> str:
    return Path(source).stem if source.endswith(".py") else source


def _registering_modules() -> dict[str, str]:
    return {name: plugin.module.removeprefix(PLUGIN_PREFIX) for name, plugin in PLUGINS["encoder"].items()}


def _inspect(module: str) -> _Loaded:
    """Take a snapshot of an imported plug-in from the files that are currently on disk."""
    files = {}
    for file in source_files(module):
        files[file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")] = plugin_root(module) / file

    identities: dict[str, Any] = {name: None for name, owner in _registering_modules().items() if owner in files}
    for name in identities:
        # `identity` may fail without a run's options. A real bug is reported later, when it is called with them.
        with suppress(Exception):
            identities[name] = repr(encoder_class(name).identity(EncoderOptions()))
    return _Loaded(sys.modules[module], files, plugin_hashes(module), identities)


def _forget(loaded: _Loaded) -> None:
    """Remove a plug-in's modules and registrations, so that the next import executes its files again."""
    for module, file in loaded.files.items():
        sys.modules.pop(module, None)
        SOURCES.pop(PLUGIN_PREFIX + module, None)
        # Python trusts bytecode if the source has the same size and was modified in the same second.
        with suppress(OSError):
            Path(cache_from_source(str(file))).unlink()

    registries: dict[str, dict[str, Any]] = {"model": NETWORKS, "dataset": FORMATS}
    for kind, plugins in PLUGINS.items():
        for name, plugin in list(plugins.items()):
            if plugin.module.removeprefix(PLUGIN_PREFIX) in loaded.files:
                del plugins[name]
                registries.get(kind, {}).pop(name, None)


def _is_current(source: str) -> bool:
    try:
        return _inspect(_module_name(source)) == _LOADED[source]
    except (KeyError, SyntaxError, UserError):
        return False


def _import(source: str) -> _Loaded:
    """Import a plug-in without caching its bytecode, which could hide a quick edit from the next process."""
    search_path = set(sys.path)
    writes_no_bytecode = sys.dont_write_bytecode
    sys.dont_write_bytecode = True
    try:
        load_plugins([source], installed=False)
    finally:
        sys.dont_write_bytecode = writes_no_bytecode
        _ADDED_FOLDERS.update(set(sys.path) - search_path)
    return _inspect(_module_name(source))


def _load(source: str) -> None:
    """Import a plug-in that is not tracked yet. The user may have imported an earlier version of its modules."""
    already_imported = set(sys.modules)
    loaded = _import(source)
    # A model can be the backbone, so its code determines features too.
    has_models = any(model.module.removeprefix(PLUGIN_PREFIX) in loaded.files for model in PLUGINS["model"].values())
    if not loaded.identities and not has_models:
        return

    tracked = {module for other in _LOADED.values() for module in other.files}
    is_editable = not is_installed(plugin_root(_module_name(source)))
    if is_editable and not already_imported.isdisjoint(loaded.files.keys() - tracked):
        _forget(loaded)
        loaded = _import(source)
    _LOADED[source] = loaded


def load_encoder_plugins(sources: Iterable[str | Path]) -> list[str]:
    """Load plug-ins, and make sure that every registered encoder runs the code that is on disk now.

    Args:
        sources: Paths of ``.py`` files, or names of importable modules. Unless this is empty, other plug-in files from
            earlier calls are unloaded, because a moved, copied or renamed plug-in registers the same names.

    Returns:
        The names of the encoders that these sources register.

    Raises:
        UserError: If a plug-in is missing or fails to import.
    """
    wanted = [str(Path(name).expanduser().resolve()) if name.endswith(".py") else name for name in map(str, sources)]
    load_plugins()

    outdated = []
    for source, loaded in list(_LOADED.items()):
        file = Path(str(loaded.module.__file__))
        is_replaced = wanted and source not in wanted and source.endswith(".py")
        if is_replaced or not file.is_file():
            _forget(_LOADED.pop(source))
            if str(file.parent) in _ADDED_FOLDERS.intersection(sys.path):
                sys.path.remove(str(file.parent))
        elif not _is_current(source):
            _forget(_LOADED.pop(source))
            outdated.append(source)

    for source in (*wanted, *outdated):
        if source not in _LOADED:
            _load(source)
    # The remaining encoders come from installed packages, or from modules that the user has imported.
    for name, module in _registering_modules().items():
        if module != "__main__" and module in sys.modules and _source_of(name) is None:
            _load(module)
    return [name for source in wanted if source in _LOADED for name in _LOADED[source].identities]


def _source_of(encoder: str) -> str | None:
    return next((source for source, loaded in _LOADED.items() if encoder in loaded.identities), None)


def encoder_sources(encoders: Iterable[str]) -> list[str]:
    """Return the plug-in files or module names that another process must load in order to use ``encoders``."""
    return list(dict.fromkeys(filter(None, map(_source_of, encoders))))
