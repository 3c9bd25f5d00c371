"""Initialize a model from another run or a pretrained checkpoint."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from torch import nn

from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.inflate import inflate, is_video_only
from pipeline_lib.models.io import load_weights
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.names import as_words


def _normalized(name: str) -> str:
    return as_words(name).replace("_", " ")


def same_classes(first: Sequence[str], second: Sequence[str]) -> bool:
    """Return True if two class lists match in names and order, ignoring how words are separated."""
    return list(map(_normalized, first)) == list(map(_normalized, second))


def match_classes(classes: Sequence[str], model_classes: Sequence[str]) -> dict[str, int]:
    """Map each of ``classes`` that a model predicts to the index of its logit, ignoring case and punctuation."""

    def letters(name: str) -> str:
        return "".join(filter(str.isalnum, name.lower()))

    exact = {name: index for index, name in enumerate(model_classes)}
    similar = {letters(name): index for name, index in exact.items()}
    return {name: exact.get(name, similar[letters(name)]) for name in classes if letters(name) in similar}


def initialize(network: nn.Module, path: Path, classes: Sequence[str] = ()) -> list[str]:
    """Load initial weights from another run or a pretrained checkpoint, and return the keys that were not loaded.

    2D weights are inflated. The classifier keeps its random init if the checkpoint has none or names other ``classes``,
    even if their number matches. So do ``added_parts`` (e.g. a flow predictor) and layers that image models lack (e.g.
    gates).

    Args:
        network: The model to load into.
        path: A ``.safetensors`` file from a training or an import.
        classes: The model's class names in logit order. If empty, only the classifier's shape is compared.

    Raises:
        UserError: If the file is for another architecture.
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
        raise UserError(
            f"init_from: {path} is for a different model: {summarize_keys(incompatible)} differ. Its family and "
            "options (width, norm_scale, …) must be those of the source; only the number of classes may differ."
        )

    network.load_state_dict({name: tensor for name, tensor in tensors.items() if name not in mismatched}, strict=False)
    return sorted([*mismatched, *missing])


def summarize_keys(names: Sequence[str]) -> str:
    """List a few state dict keys, or count many by their second-level module, as in ``stages.res2 (16)``."""
    if len(names) <= 6:
        return ", ".join(names)
    counts = Counter(".".join(name.split(".")[:2]) for name in names)
    return ", ".join(f"{module} ({count})" for module, count in counts.items())
