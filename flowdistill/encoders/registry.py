"""Register encoders for ``flowdistill fit`` from outside the package (docs/plugins.md)."""

from collections.abc import Callable

from flowdistill.runs.spec import BUILTIN_ENCODERS
from pipeline_lib.config.registry import Plugin
from pipeline_lib.plugins import Function, add_plugin, calling_module
from pipeline_lib.utils.errors import UserError

EXCLUDE_FROM_FINGERPRINT = True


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
        add_plugin("encoder", name, BUILTIN_ENCODERS, Plugin(module, encoder))
        return encoder

    return register
