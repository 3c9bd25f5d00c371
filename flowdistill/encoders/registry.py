"""Register encoders for ``flowdistill fit`` from outside the package (docs/plugins.md)."""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from flowdistill.runs.spec import EncoderOptions
from pipeline_lib.artifacts.fingerprint import PLUGIN_PREFIX
from pipeline_lib.artifacts.plugin_edits import RESTART, check_unedited
from pipeline_lib.config.registry import PLUGINS, Plugin
from pipeline_lib.plugins import Function, add_plugin, calling_module
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True

_IDENTITIES: dict[Any, str] = {}
"""The first ``identity`` of each registered class. It can describe weights that were read during the import."""


def register_encoder(name: str) -> Callable[[Function], Function]:
    """Register a subclass of :class:`flowdistill.FrozenEncoder`, for ``fit`` on clips and on recordings.

    Args:
        name: The encoder's name in configs, reports and model files. It must be a Python identifier.

    Raises:
        UserError: If the name is invalid or taken.

    Examples:
        >>> from flowdistill import FrozenEncoder, HeadOptions, View, register_encoder
        >>> @register_encoder("color")  # doctest: +SKIP
        ... class Color(FrozenEncoder):
        ...     views = [View("frames", num_frames=4, side=32)]
        ...     outputs = {"mean": HeadOptions()}
        ...     def forward(self, view):
        ...         return {"mean": view.float().mean(dim=(0, 1, 2))}
    """
    module = calling_module()

    def register(encoder: Function) -> Function:
        if not name.isidentifier() or name in ("id", "reason"):
            raise UserError(f"encoder `{name}`: the name must be a Python identifier other than `id` and `reason`.")
        add_plugin("encoder", name, EncoderOptions.builtin, Plugin(module, encoder))
        return encoder

    return register


def check_encoder_unedited(name: str) -> None:
    """Raise ``UserError`` if a registered encoder's files or ``identity`` have changed since it was loaded."""
    plugin = PLUGINS["encoder"][name]
    check_unedited(plugin.module.removeprefix(PLUGIN_PREFIX))

    encoder: Any = plugin.function
    identity = None
    # `identity` may fail without a run's options. A real bug is reported later, when it is called with them.
    with suppress(Exception):
        identity = json.dumps(encoder.identity(EncoderOptions()))
    if identity is not None and _IDENTITIES.setdefault(encoder, identity) != identity:
        raise UserError(
            f"The `identity` of the encoder `{name}` has changed since Python imported it. {RESTART}, or restart the "
            "command, to load the new version."
        )
