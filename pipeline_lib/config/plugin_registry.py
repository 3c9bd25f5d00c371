"""The plug-ins that this process has imported. ``pipeline_lib.plugins`` adds to them."""

from collections.abc import Callable
from typing import Any, NamedTuple

from pipeline_lib.config.base import Section

SHAPES_NO_ARTIFACT = True


class Plugin(NamedTuple):
    """A registered function. ``module`` stands for its code in ``code_identity``; the last two describe objectives."""

    module: str
    function: Callable[..., Any]
    options: type[Section] = Section
    modalities: tuple[str, ...] = ()
    needs_teacher: bool = False


PLUGINS: dict[str, dict[str, Plugin]] = {"model": {}, "objective": {}, "distance": {}, "dataset": {}}
SOURCES: dict[str, str] = {}
"""The file or module that was loaded to import each ``Plugin.module``."""


def plugin_modules(kind: str, name: str) -> list[str]:
    """Return the module that registered ``name``, or nothing if it is built in."""
    return [PLUGINS[kind][name].module] if name in PLUGINS[kind] else []


def plugin_sources(*modules: str) -> tuple[str, ...]:
    """Return what another process has to load to get the plug-ins among ``modules``."""
    return tuple(dict.fromkeys(SOURCES[module] for module in modules if module in SOURCES))
