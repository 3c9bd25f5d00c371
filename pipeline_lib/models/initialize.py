"""Initialize a model from another run or a pretrained checkpoint."""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from torch import Tensor, nn

from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.registry import CHANNELS
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.inflate import convert_stem, inflate, is_video_only
from pipeline_lib.models.io import load_weights
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.names import as_words

_MAX_LISTED_TENSORS = 20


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

    2D weights are inflated, and the first convolution is converted if the weights are for another modality. The
    classifier keeps its random init if the checkpoint has none or names other ``classes``, even if their number
    matches. So do ``added_parts`` (e.g. a flow predictor) and layers that image models lack (e.g. gates).

    Args:
        network: The model to load into.
        path: A ``.safetensors`` file from a training or an import.
        classes: The model's class names in logit order. If empty, only the classifier's shape is compared.

    Raises:
        UserError: If the file is for another architecture.
    """
    tensors, metadata = load_weights(path)
    config = InferenceConfig.from_metadata(metadata, path) if "config" in metadata else None
    try:
        tensors = transferable_tensors(tensors, config, network, classes)
    except UserError as error:
        raise UserError(f"init_from: {path} is for a different model. {error}") from None

    network.load_state_dict(tensors, strict=False)
    return sorted(set(network.state_dict()) - set(tensors))


def transferable_tensors(
    tensors: Mapping[str, Tensor], config: InferenceConfig | None, network: nn.Module, classes: Sequence[str] = ()
) -> dict[str, Tensor]:
    """Return the tensors that ``initialize`` loads into a model, in the model's shapes.

    Raises:
        UserError: With a list of the tensors that do not fit.
    """
    # The source run's task head does not transfer.
    tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith("aux_head.")}
    # A model that extends another one can be initialized from the smaller model's weights.
    added_parts = getattr(network, "added_parts", ())
    is_image = config is not None and config.two_dimensional
    if is_image:
        assert isinstance(network, VideoNetwork)
        tensors = inflate(tensors, network)
    elif _has_other_stem(config, network):
        added_parts = ("stages.stem.", "input_scale", "input_shift")
        tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith(added_parts)}
    elif isinstance(network, VideoNetwork) and "input_scale" not in added_parts:
        tensors = convert_stem(tensors, network)

    source_classes = config and config.classes
    if classes and source_classes and not same_classes(source_classes, classes):
        tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith("head.")}

    model_state = network.state_dict()

    def is_required(name: str) -> bool:
        return not name.startswith(("head.", *added_parts)) and not (is_image and is_video_only(name))

    shared = [name for name in tensors if name in model_state]
    mismatched = {name for name in shared if tensors[name].shape != model_state[name].shape}
    problem = describe_mismatch(
        missing=[name for name in model_state if name not in tensors and is_required(name)],
        unexpected=[name for name in tensors if name not in model_state],
        misshaped={name: (tensors[name], model_state[name]) for name in sorted(mismatched) if is_required(name)},
    )
    if problem:
        raise UserError(
            "The model's family and options (width, norm_scale, …) must be those of the checkpoint; only the number of "
            f"classes may differ.\n{problem}"
        )
    return {name: tensors[name] for name in shared if name not in mismatched}


def _has_other_stem(config: InferenceConfig | None, network: nn.Module) -> bool:
    """Return whether the weights and the model are a network of frame pairs and its counterpart for flow."""
    if config is None or not isinstance(network, VideoNetwork) or not config.model.parsed_options.takes_pairs:
        return False
    return CHANNELS.get(config.modality) != network.input.channels


def describe_mismatch(
    missing: Sequence[str], unexpected: Sequence[str], misshaped: Mapping[str, tuple[Tensor, Tensor]]
) -> str:
    """List the tensors in which a checkpoint and a model differ, one per line. Return "" if there are none.

    Args:
        missing: The keys that only the model has.
        unexpected: The keys that only the checkpoint has.
        misshaped: The checkpoint's and the model's tensor, for each key whose shapes differ.
    """
    shapes = []
    for name, (tensor, reference) in misshaped.items():
        shapes.append(f"{name}: {tuple(tensor.shape)} in the file, {tuple(reference.shape)} here")

    lines = []
    for title, keys in (
        ("missing (the network has them, the file does not)", missing),
        ("unexpected (the file has them, the network does not)", unexpected),
        ("of another shape", shapes),
    ):
        if keys:
            lines.append(f"{len(keys)} {title}:")
            lines += [f"  {key}" for key in keys[:_MAX_LISTED_TENSORS]]
        if len(keys) > _MAX_LISTED_TENSORS:
            lines.append(f"  and {len(keys) - _MAX_LISTED_TENSORS} more")
    return "\n".join(lines)


def summarize_keys(names: Sequence[str]) -> str:
    """List a few state dict keys, or count many by their second-level module, as in ``stages.res2 (16)``."""
    if len(names) <= 6:
        return ", ".join(names)
    counts = Counter(".".join(name.split(".")[:2]) for name in names)
    return ", ".join(f"{module} ({count})" for module, count in counts.items())
