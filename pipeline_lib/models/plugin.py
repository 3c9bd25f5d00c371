"""Adapt a plug-in's ``nn.Module`` to the ``VideoNetwork`` interface."""

from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor, nn

from pipeline_lib.config.errors import nearest, parsed
from pipeline_lib.config.objective_base import PluginOptions
from pipeline_lib.config.registry import PLUGINS
from pipeline_lib.models.base import LOGITS, ClipInput, HookedNetwork
from pipeline_lib.utils.errors import UserError


class PluginNetwork(HookedNetwork):
    """The module that was registered as ``name``, with its layers as endpoints."""

    def __init__(self, name: str, num_classes: int, in_channels: int, options: dict[str, Any]) -> None:
        plugin = PLUGINS["model"][name]
        config = parsed(plugin.options, options, "model.options")
        assert isinstance(config, PluginOptions)
        arguments = {key: value for key, value in config if key != "dropout" or config.takes_dropout}
        body = plugin.function(num_classes=num_classes, in_channels=in_channels, **arguments)
        submodules = dict(body.named_modules())
        for layer in filter(None, (*config.endpoints, config.head_name)):
            if layer not in submodules:
                raise UserError(f"the model `{name}` has no submodule `{layer}`. {nearest(layer, submodules)}")
        head = nn.Identity()
        if config.head_name is not None:
            head = submodules[config.head_name]
            parent, _, attribute = config.head_name.rpartition(".")
            setattr(submodules[parent], attribute, nn.Identity())
        layers = dict.fromkeys(config.endpoints, nn.Identity())
        super().__init__(body, head, layers, ClipInput(in_channels), num_classes)

    def compute(self, clip_BCTHW: Tensor, names: Collection[str]) -> dict[str, Tensor]:
        """Compute the named endpoints, and check that the module keeps its side of the interface."""
        features = super().compute(clip_BCTHW, names)
        for name in names:
            if getattr(features.get(name), "ndim", None) != (2 if name == LOGITS else 5):
                raise UserError(
                    f"`{name}` of {type(self.body).__name__} has the shape {getattr(features.get(name), 'shape', None)}"
                    ". Registered layers must run in order and output (B, C, T, H, W), and logits must be (B, classes)."
                )
        return features


def check_builds(name: str, options: dict[str, Any]) -> None:
    """Build a registered model on the meta device, and raise ``UserError`` if that fails."""
    try:
        with torch.device("meta"):
            PluginNetwork(name, 2, 3, options | {"dropout": 0.0})
    except UserError:
        raise
    except Exception as error:
        raise UserError(f"cannot build `{name}` on the meta device: {type(error).__name__}: {error}") from error
