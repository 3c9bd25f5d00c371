"""Imitate a restart of Python for the plug-ins that a test has loaded."""

import shutil
import sys
from pathlib import Path

from pipeline_lib.artifacts.fingerprint import PLUGIN_PREFIX
from pipeline_lib.config.model_registry import NETWORKS
from pipeline_lib.config.registry import FORMATS, PLUGINS, SOURCES


def forget_plugins(folder: Path) -> None:
    """Remove the modules below ``folder`` from this process, together with everything that they have registered."""
    prefix = str(folder.resolve())
    files = {name: str(getattr(module, "__dict__", {}).get("__file__")) for name, module in list(sys.modules.items())}
    names = [name for name, file in files.items() if file.startswith(prefix)]
    for name in names:
        del sys.modules[name]
        SOURCES.pop(PLUGIN_PREFIX + name, None)
        # Tests edit a file within the second in which they wrote it, which Python's bytecode cache would miss.
        shutil.rmtree(Path(files[name]).with_name("__pycache__"), ignore_errors=True)
    sys.path[:] = [entry for entry in sys.path if not entry.startswith(prefix)]

    for kind, plugins in PLUGINS.items():
        for name, plugin in list(plugins.items()):
            if plugin.module.removeprefix(PLUGIN_PREFIX) in names:
                del plugins[name]
                {"model": NETWORKS, "dataset": FORMATS}.get(kind, {}).pop(name, None)
