"""Refuse a plug-in that has been edited since this process imported it.

Results are cached under the hashes of a plug-in's files on disk. That is only correct if the code in memory comes from
those same files, which Python does not guarantee in a notebook or a server.
"""

import struct
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import cache_from_source
from pathlib import Path
from types import ModuleType
from weakref import WeakKeyDictionary

from pipeline_lib.artifacts.fingerprint import plugin_hashes
from pipeline_lib.artifacts.plugin_files import module_name, plugin_root
from pipeline_lib.utils.caches import can_be_written
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True

RESTART = "Restart Python (in a notebook, the kernel)"

_Hashes = dict[str, str]
"""The hashes of one source file and of the data files that it declares."""

_PLUGINS: WeakKeyDictionary[ModuleType, dict[str, _Hashes]] = WeakKeyDictionary()
"""The source files of each plug-in at the time of its import."""
_MODULES: WeakKeyDictionary[ModuleType, _Hashes] = WeakKeyDictionary()
"""The first hashes of each local module. Python imports a module only once, even if several plug-ins share it."""
_CACHED_MODULES: list[set[str]] = []
"""The modules that were imported with bytecode before each active ``without_bytecode`` context."""


@contextmanager
def without_bytecode() -> Iterator[None]:
    """Import plug-ins without adding bytecode files to their folder."""
    was_disabled = sys.dont_write_bytecode
    _CACHED_MODULES.append(set() if was_disabled else set(sys.modules))
    sys.dont_write_bytecode = True
    try:
        yield
    finally:
        sys.dont_write_bytecode = was_disabled
        _CACHED_MODULES.pop()


def record_import(name: str) -> None:
    """Remember the files of the plug-in module ``name``, which is being imported. Later calls have no effect."""
    plugin = sys.modules.get(name)
    if plugin is None or plugin in _PLUGINS or not getattr(plugin, "__file__", None):
        return

    sources = _hashes_by_source(name)
    for source, hashes in sources.items():
        module = sys.modules.get(module_name(source))
        if module is not None:
            is_cached = module_name(source) in _CACHED_MODULES[-1] if _CACHED_MODULES else not sys.dont_write_bytecode
            is_outdated = is_cached and _has_outdated_bytecode(plugin_root(name) / source)
            sources[source] = _MODULES.setdefault(module, {} if is_outdated else hashes)
    _PLUGINS[plugin] = sources


def check_unedited(name: str) -> None:
    """Raise ``UserError`` if the code or data files of the plug-in module ``name`` differ from the imported ones."""
    plugin = sys.modules.get(name)
    if plugin is None or plugin not in _PLUGINS or _PLUGINS[plugin] == _hashes_by_source(name):
        return

    # The next process would trust the old bytecode if an edit kept the size and the second of the modification time.
    for source in _PLUGINS[plugin]:
        with suppress(OSError):
            Path(cache_from_source(str(plugin_root(name) / source))).unlink()
    raise UserError(
        f"The plug-in {plugin.__file__}, or a file that it uses, has been edited or moved since Python imported it. "
        f"{RESTART}, or restart the command, to load the new version."
    )


def _hashes_by_source(name: str) -> dict[str, _Hashes]:
    """Group a plug-in's hashes by source file. Return nothing if the files on disk cannot be hashed."""
    sources: dict[str, _Hashes] = defaultdict(dict)
    with suppress(OSError, SyntaxError, UserError):
        for label, value in plugin_hashes(name).items():
            sources[label.partition(":")[0]][label] = value
    return dict(sources)


def _has_outdated_bytecode(source: Path) -> bool:
    """Return whether a module was edited after its import, which may have happened long before the plug-in's.

    The only trace of that import is the header of the bytecode file, with the source's time and size (PEP 552).
    """
    bytecode = Path(cache_from_source(str(source)))
    if not can_be_written(bytecode.parent):
        return False
    try:
        flags, seconds, size = struct.unpack_from("<4xIII", bytecode.read_bytes())
    except (OSError, struct.error):
        return False
    status = source.stat()
    return flags == 0 and (seconds, size) != (int(status.st_mtime) % 2**32, status.st_size)
