"""Build models from their config, load them, and move them to a device."""

import importlib
from pathlib import Path
from typing import TypeVar

import torch
from torch import nn

from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.model_options import PluginOptions
from pipeline_lib.config.model_registry import resolve
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.registry import CHANNELS, streams
from pipeline_lib.models.base import PluginNetwork, TwoStreams, VideoNetwork
from pipeline_lib.models.io import load_weights
from pipeline_lib.utils.errors import UserError

Module = TypeVar("Module", bound=nn.Module)


def to_device(module: Module, device: torch.device) -> Module:
    """Move a model to a device and convert its 3D kernels to ``channels_last_3d``, matching the input clips."""
    module.to(device)
    for parameter in module.parameters():
        if parameter.dim() == 5:
            parameter.data = parameter.data.to(memory_format=torch.channels_last_3d)
    return module


def autocast_dtype(device: torch.device, precision: str) -> torch.dtype:
    """Return the dtype in which a device computes the ``precision`` float32, bfloat16 or float16.

    CPUs always use float32. Pre-Ampere NVIDIA GPUs use float16 in place of bfloat16, which they can only emulate.
    """
    if device.type != "cuda" or precision == "float32":
        return torch.float32
    if precision == "bfloat16" and torch.cuda.is_bf16_supported(including_emulation=False):
        return torch.bfloat16
    return torch.float16


def autocast(device: torch.device, precision: str) -> torch.autocast:
    """Return the autocast context for a recipe's ``precision`` on a device."""
    dtype = autocast_dtype(device, precision)
    return torch.autocast(device.type, dtype=dtype, enabled=dtype != torch.float32)


def build_network(model: ModelConfig, num_classes: int, modality: str, dropout: float = 0.0) -> VideoNetwork:
    """Build a model for a modality, randomly initialized from torch's global RNG.

    Args:
        model: The registered name and its options.
        num_classes: Number of logits.
        modality: ``rgb``, ``flow``, or ``rgb+flow`` for a ``TwoStreams`` model.
        dropout: Dropout probability, unless the model's options set it.
    """
    networks = [build_model(model, num_classes, CHANNELS[stream], dropout) for stream in streams(modality)]
    return networks[0] if len(networks) == 1 else TwoStreams(*networks)


def build_model(model: ModelConfig, num_classes: int, in_channels: int, dropout: float = 0.0) -> VideoNetwork:
    """Build a single-stream model, randomly initialized from torch's global RNG.

    Args:
        model: The registered name and its options.
        num_classes: Number of logits.
        in_channels: 3 for RGB, 2 for flow.
        dropout: Dropout probability, unless the model's options set it.
    """
    module, _ = resolve(model.name)
    config = model.parsed_options
    if config.dropout is None:
        config = config.model_copy(update={"dropout": dropout})
    if isinstance(config, PluginOptions):
        return PluginNetwork(model.name, config, num_classes, in_channels)
    network: VideoNetwork = importlib.import_module(module).build(config, num_classes, in_channels)
    return network


def build_on_meta_device(model: ModelConfig) -> VideoNetwork:
    """Build a two-class RGB model without allocating its weights, to check its options."""
    with torch.device("meta"):
        return build_model(model, num_classes=2, in_channels=3)


def load_network(path: Path) -> tuple[VideoNetwork, InferenceConfig]:
    """Load a frozen model in eval mode, and its config, from a weights file."""
    tensors, metadata = load_weights(path)
    config = InferenceConfig.from_metadata(metadata, path)
    if not config.num_classes:
        raise UserError(
            f"{path} has no video classifier, so it cannot predict. Fine-tune it by naming it as the `init_from` of an "
            "experiment (docs/models.md)."
        )
    network = build_network(config.model, config.num_classes, config.modality)
    if not config.has_classifier:
        network.remove_classifier()
    if config.head_settings is not None:
        importlib.import_module(str(config.head_settings.aux_head)).complete(network, config)
    try:
        network.load_state_dict(tensors)
    except RuntimeError as error:
        raise UserError(f"{path} does not fit the network that its metadata describes: {error}") from error
    network.eval().requires_grad_(False)
    return network, config
