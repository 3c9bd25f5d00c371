"""Build, initialize and load models from a training spec."""

import importlib
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import torch
from torch import nn

from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.objective_base import ModelConfig
from pipeline_lib.config.registry import PLUGINS, streams
from pipeline_lib.data.loading.batches import CHANNELS, as_words
from pipeline_lib.models.base import PluginNetwork, TwoStreams, VideoNetwork
from pipeline_lib.models.inflate import inflate, is_video_only
from pipeline_lib.models.io import load_weights
from pipeline_lib.models.registry import resolve
from pipeline_lib.utils.errors import UserError

Module = TypeVar("Module", bound=nn.Module)


def place(module: Module, device: torch.device) -> Module:
    """Move a model to a device and convert its 3D kernels to ``channels_last_3d``, matching the input clips."""
    module.to(device)
    for parameter in module.parameters():
        if parameter.dim() == 5:
            parameter.data = parameter.data.to(memory_format=torch.channels_last_3d)
    return module


def autocast(device: torch.device, precision: str) -> torch.autocast:
    """Return an autocast context for ``precision``, falling back to float32 without native bfloat16 support.

    The fallback applies to CPUs and pre-Ampere NVIDIA GPUs, where cuDNN has no bfloat16 convolutions and torch's native
    ones are many times slower.
    """
    supports_bf16 = device.type == "cuda" and torch.cuda.is_bf16_supported(including_emulation=False)
    return torch.autocast(device.type, dtype=torch.bfloat16, enabled=supports_bf16 and precision == "bfloat16")


def build_network(model: ModelConfig, num_classes: int, modality: str, dropout: float = 0.0) -> VideoNetwork:
    """Build a model, randomly initialized from torch's global RNG. ``rgb+flow`` gives a ``TwoStreams`` model."""
    networks = [build_model(model, num_classes, CHANNELS[stream], dropout) for stream in streams(modality)]
    return networks[0] if len(networks) == 1 else TwoStreams(*networks)


def build_model(model: ModelConfig, num_classes: int, in_channels: int, dropout: float = 0.0) -> VideoNetwork:
    """Build one randomly initialized network. ``dropout`` applies unless the model's options set it."""
    module, options = resolve(model.name)
    options |= model.options
    if options.get("dropout") is None:
        options["dropout"] = dropout
    if model.name in PLUGINS["model"]:
        return PluginNetwork(model.name, num_classes, in_channels, options)
    network: VideoNetwork = importlib.import_module(module).build(num_classes, in_channels, **options)
    return network


def same_classes(first: Sequence[str], second: Sequence[str]) -> bool:
    """Return True if two class lists match in names and order, ignoring how words are separated."""
    names = [[as_words(name).replace("_", " ") for name in classes] for classes in (first, second)]
    return names[0] == names[1]


def initialize(network: nn.Module, path: Path, classes: Sequence[str] = ()) -> list[str]:
    """Load initial weights from another run or a pretrained checkpoint, and return the keys that were not loaded.

    2D weights are inflated. The classifier keeps its random init if the checkpoint has none or names other ``classes``,
    even if their number matches. So do ``added_parts`` (e.g. a flow predictor) and layers that image models lack (e.g.
    gates).
    """
    tensors, metadata = load_weights(path)
    # The source run's task head does not transfer.
    tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith("aux_head.")}
    config = InferenceConfig.from_metadata(metadata, path) if "config" in metadata else None
    is_image = config is not None and config.two_dimensional
    if is_image:
        assert isinstance(network, VideoNetwork)
        tensors = inflate(tensors, network)
    model_state = network.state_dict()
    source_classes = config and config.classes
    if classes and source_classes and not same_classes(source_classes, classes):
        tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith("head.")}
    mismatched = [
        name for name, tensor in tensors.items() if name in model_state and model_state[name].shape != tensor.shape
    ]
    missing = sorted(set(model_state) - set(tensors))
    # A model that extends another one can be initialized from the smaller model's weights.
    optional_prefixes = ("head.", *getattr(network, "added_parts", ()))

    def may_differ(name: str) -> bool:
        return name in model_state and (name.startswith(optional_prefixes) or (is_image and is_video_only(name)))

    incompatible = sorted(name for name in {*(set(model_state) ^ set(tensors)), *mismatched} if not may_differ(name))
    if incompatible:
        preview = ", ".join(incompatible[:4]) + (f" and {len(incompatible) - 4} more" if len(incompatible) > 4 else "")
        hint = "Model and options must be those of the source; only the number of classes may differ."
        if is_image:
            hint = "It must be an image network of this network's family, with its widths."
            if all(name.endswith(".norm.weight") for name in incompatible):
                norm_scale = "true" if incompatible[0] in tensors else "false"
                hint = f"Only the scale of the normalizations differs: set the option norm_scale to {norm_scale}."
        raise UserError(f"init_from: {path} is for a different model: {preview} differ. {hint}")
    network.load_state_dict({name: tensor for name, tensor in tensors.items() if name not in mismatched}, strict=False)
    return sorted([*mismatched, *missing])


def grouped(names: Sequence[str], most: int = 6) -> str:
    """Summarize state dict keys for logging.

    More than ``most`` keys are grouped by the longest module prefixes that give at most ``most`` groups, with counts.
    """
    if len(names) <= most:
        return ", ".join(names)
    split = [name.split(".") for name in names]
    for depth in range(max(map(len, split)) - 1, 0, -1):
        parts = Counter(".".join(parts[:depth]) for parts in split)
        if len(parts) <= most or depth == 1:
            break
    return ", ".join(f"{part} ({count})" for part, count in parts.items())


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
    if (head := config.head_settings) is not None:
        importlib.import_module(str(head.aux_head)).complete(network, config)
    load_state(network, tensors, path)
    network.eval().requires_grad_(False)
    return network, config


def load_state(network: nn.Module, tensors: Mapping[str, torch.Tensor], path: Path) -> None:
    """Load a state dict strictly, raising ``UserError`` if keys or shapes differ."""
    try:
        network.load_state_dict(dict(tensors), strict=True)
    except RuntimeError as error:
        raise UserError(f"{path} does not fit the network that its metadata describes: {error}") from error
