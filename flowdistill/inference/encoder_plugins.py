"""Load the plug-ins of ``fit``, and tell other processes where to find them."""

from collections.abc import Iterable
from pathlib import Path

from flowdistill.encoders.registry import check_encoder_unedited
from pipeline_lib.artifacts.fingerprint import PLUGIN_PREFIX
from pipeline_lib.artifacts.plugin_edits import without_bytecode
from pipeline_lib.artifacts.plugin_reads import recording_reads
from pipeline_lib.config.registry import PLUGINS, SOURCES, plugin_modules
from pipeline_lib.plugins import load_plugins, modules_of

EXCLUDE_FROM_FINGERPRINT = True


def load_encoder_plugins(sources: Iterable[str | Path]) -> list[str]:
    """Load plug-ins, and return the names of the encoders that they register.

    Args:
        sources: Paths of ``.py`` files, or names of importable modules.

    Raises:
        UserError: If a plug-in is missing, fails to import, or has been edited since this process imported it.
    """
    load_plugins()
    modules = set()
    for source in map(str, sources):
        location = str(Path(source).expanduser().resolve()) if source.endswith(".py") else source
        # A new bytecode file would count as code that the user has not approved (see `runs.trust`).
        with without_bytecode(), recording_reads():
            load_plugins([location], installed=False)
        modules |= modules_of(location)

    encoders = [name for name, plugin in PLUGINS["encoder"].items() if plugin.module in modules]
    for name in encoders:
        check_encoder_unedited(name)
    return encoders


def encoder_sources(encoders: Iterable[str]) -> list[str]:
    """Return the plug-in files or module names that another process must load in order to use ``encoders``."""
    modules = [module for name in encoders for module in plugin_modules("encoder", name)]
    # A module that the user has imported has no entry in `SOURCES`.
    return list(dict.fromkeys(SOURCES.get(module, module.removeprefix(PLUGIN_PREFIX)) for module in modules))
