"""Networks by specification: built, initialized, loaded for evaluation."""

import importlib
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import torch
from torch import nn

from pipeline_lib.clips.batches import CHANNELS
from pipeline_lib.clips.class_names import as_words
from pipeline_lib.configuration.inference import InferenceConfig
from pipeline_lib.configuration.objective_settings import Model
from pipeline_lib.configuration.tasks import streams
from pipeline_lib.errors import UserError
from pipeline_lib.models.catalog import resolve
from pipeline_lib.models.inflation import inflate, is_new
from pipeline_lib.models.network import VideoNetwork
from pipeline_lib.models.two_streams import TwoStreams
from pipeline_lib.training.weights import load_weights

Module = TypeVar("Module", bound=nn.Module)


def place(module: Module, device: torch.device) -> Module:
    """Move a network to a device, with the kernels of its 3D convolutions channels last, as clips are."""
    module.to(device)
    for parameter in module.parameters():
        if parameter.dim() == 5:
            parameter.data = parameter.data.to(memory_format=torch.channels_last_3d)
    return module


def autocast(device: torch.device, precision: str) -> torch.autocast:
    """What a network computes in on a device: a recipe's ``precision``, where the device has it.

    The CPU computes in float32, and so do NVIDIA's GPUs before Ampere: cuDNN has no convolutions in bfloat16 for them,
    and torch's own take many times as long.
    """
    has_it = device.type == "cuda" and torch.cuda.is_bf16_supported(including_emulation=False)
    return torch.autocast(device.type, dtype=torch.bfloat16, enabled=has_it and precision == "bfloat16")


def build_network(model: Model, num_classes: int, modality: str, dropout: float = 0.0) -> VideoNetwork:
    """A network with random weights, drawn from torch's global generator.

    Args:
        model: name in the catalog, and options of the family's builder.
        num_classes: size of the logits.
        modality: ``rgb`` (3 channels), ``flow`` (2 channels), or ``rgb+flow``: a network on each (``TwoStreams``).
        dropout: probability before the classifier.

    Raises:
        UserError: the name or an option is unknown.
    """
    networks = [build_model(model, num_classes, CHANNELS[seen], dropout) for seen in streams(modality)]
    return networks[0] if len(networks) == 1 else TwoStreams(*networks)


def build_pathway(model: Model, in_channels: int) -> VideoNetwork:
    """A motion pathway with random weights, drawn from torch's global generator; the caller replaces its classifier.

    Raises:
        UserError: the name or an option is unknown.
    """
    return build_model(model, 1, in_channels, 0.0)


def build_model(model: Model, num_classes: int, in_channels: int, dropout: float = 0.0) -> VideoNetwork:
    """Build one randomly initialized network. ``dropout`` applies unless the model's options set it."""
    module, options = resolve(model.name)
    options |= model.options
    if options.get("dropout") is None:
        options["dropout"] = dropout
    network: VideoNetwork = importlib.import_module(module).build(num_classes, in_channels, **options)
    return network


def same_classes(first: Sequence[str], second: Sequence[str]) -> bool:
    """Whether the logits of two networks mean the same: equal names in one order, however their words are parted."""
    names = [[as_words(name).replace("_", " ") for name in classes] for classes in (first, second)]
    return names[0] == names[1]


def initialize(network: nn.Module, path: Path, classes: Sequence[str] = ()) -> list[str]:
    """Copy weights from another run or from an imported file, whose image network is inflated (``inflate``).

    A classifier that the source lacks, or has for other classes, stays random. Parts that only this network has stay
    random too: ``added_parts``, such as a flow predictor before a stream, and what image networks lack, such as gates.

    Args:
        network: changed in place.
        path: the weights.
        classes: of the network, in the order of its logits. As many others are no reason to keep a classifier.

    Returns:
        Names of the tensors that stayed random.

    Raises:
        UserError: the weights are of another network.
    """
    tensors, metadata = load_weights(path)
    # What another training added to its network belongs to that training alone.
    tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith("ending.")}
    config = InferenceConfig.from_metadata(metadata, path) if "config" in metadata else None
    is_image = config is not None and config.two_dimensional
    if is_image:
        assert isinstance(network, VideoNetwork)
        tensors = inflate(tensors, network)
    own = network.state_dict()
    known = config and config.classes
    if classes and known and not same_classes(known, classes):
        tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith("head.")}
    differing = [name for name, tensor in tensors.items() if name in own and own[name].shape != tensor.shape]
    absent = sorted(set(own) - set(tensors))
    # A network that adds parts to another one starts from that one's weights.
    own_parts = ("head.", *getattr(network, "added_parts", ()))

    def may_differ(name: str) -> bool:
        return name in own and (name.startswith(own_parts) or (is_image and is_new(name)))

    wrong = sorted(name for name in {*(set(own) ^ set(tensors)), *differing} if not may_differ(name))
    if wrong:
        shown = ", ".join(wrong[:4]) + (f" and {len(wrong) - 4} more" if len(wrong) > 4 else "")
        remedy = "Model and options must be those of the source; only the number of classes may differ."
        if is_image:
            remedy = "It must be an image network of this network's family, with its widths."
            if all(name.endswith(".norm.weight") for name in wrong):
                fits = "true" if wrong[0] in tensors else "false"
                remedy = f"Only the scale of the normalizations differs: set the option norm_scale to {fits}."
        raise UserError(f"start: {path} holds another network: {shown} differ. {remedy}")
    network.load_state_dict({name: tensor for name, tensor in tensors.items() if name not in differing}, strict=False)
    return sorted([*differing, *absent])


def grouped(names: Sequence[str], most: int = 6) -> str:
    """Names of tensors for a line of a log; if they are many, the parts of the network that hold them.

    The parts are as small as possible without being more than ``most``; each has the number of its tensors.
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
    """Load a frozen model in eval mode, and its config, from a weights file.

    Raises:
        UserError: If the file is missing, corrupt or incompatible, or can only initialize a training.
    """
    tensors, metadata = load_weights(path)
    config = InferenceConfig.from_metadata(metadata, path)
    if not config.num_classes:
        raise UserError(
            f"{path} has no video classifier, so it cannot predict. Fine-tune it by naming it as the `start` of an "
            "experiment (docs/models.md)."
        )
    network = build_network(config.model, config.num_classes, config.modality)
    if not config.has_classifier:
        network.end_in_features()
    if (head := config.head_settings) is not None:
        importlib.import_module(str(head.ending)).complete(network, config)
    load_state(network, tensors, path)
    network.eval().requires_grad_(False)
    return network, config


def load_state(network: nn.Module, tensors: Mapping[str, torch.Tensor], path: Path) -> None:
    """Fill a network with a file's tensors.

    Raises:
        UserError: names or shapes differ.
    """
    try:
        network.load_state_dict(dict(tensors), strict=True)
    except RuntimeError as error:
        raise UserError(f"{path} does not fit the network that its metadata describes: {error}") from error
