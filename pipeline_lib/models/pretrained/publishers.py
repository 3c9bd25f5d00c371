"""Convert third-party pretrained checkpoints to this library's format."""

import importlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from pipeline_lib.artifacts.digest import file_digest
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.inflate import average_stem
from pipeline_lib.models.pretrained.convert import fit, rename, resolve_last
from pipeline_lib.models.pretrained.sources import Source
from pipeline_lib.models.registry import INCEPTION, resolve
from pipeline_lib.utils.errors import UserError


def classes(source: Source) -> list[str] | None:
    """Return the class names of a pretrained video model, or None if unknown."""
    weights_name = source.torchvision or source.classes_as
    if weights_name is None or source.two_dimensional:
        return None
    from torchvision.models import get_model_weights

    return [str(name) for name in next(iter(get_model_weights(weights_name))).meta["categories"]]


def check_digest(path: Path) -> None:
    """Verify a file against the SHA-256 prefix in a torchvision-style name (``s3d-d76dad2f.pth``), if it has one.

    Raises:
        UserError: If the file is missing or the hash does not match.
    """
    if not path.is_file():
        raise UserError(f"{path}: there is no such file")
    stem, _, hash_prefix = path.stem.rpartition("-")
    if not stem or len(hash_prefix) != 8 or set(hash_prefix) - set("0123456789abcdef"):
        return
    digest = file_digest(path)
    if not digest.startswith(hash_prefix):
        raise UserError(
            f"{path}: its SHA-256 starts with {digest[:8]}, its name says {hash_prefix}: it is truncated or altered; "
            "delete it and fetch it again"
        )


def convert(
    source: Source,
    tensors: Mapping[str, Tensor],
    *,
    model: str | None = None,
    options: Mapping[str, Any] | None = None,
    in_channels: int = 3,
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Convert a pretrained checkpoint to a state dict for one of this library's models.

    Image models are stored in 2D form, with kernels (out, in, 1, k, k) and no classifier.

    Args:
        source: Description of the checkpoint.
        tensors: Output of ``read_checkpoint``.
        model: Name of a model in the source's family. Defaults to ``source.model``.
        options: Overrides of the model's options.
        in_channels: 3 for RGB, or 2 to average the stem for flow. Must be 3 for image models, which are adapted when
            they are inflated.

    Returns:
        The state dict, and metadata with ``model`` (name, options), ``two_dimensional``, ``num_classes`` (None without
            a head) and ``in_channels``.

    Raises:
        UserError: If the model is incompatible with the source, or keys are missing, unexpected or have the wrong
            shape.
    """
    if source.two_dimensional and (model is not None or in_channels != 3):
        raise UserError(
            "these are weights of an image network; one file serves every video network of its family, for RGB and for "
            "flow, and is inflated where a training starts from it: leave out --model and --modality"
        )
    name = model or source.model
    module, defaults = resolve(name)
    if module != resolve(source.model)[0]:
        raise UserError(f"these weights do not fill {name}; by default they fill {source.model}")
    renamed, unknown = rename(tensors, source.name_map)
    overrides = {**(source.options or {}), **(options or {})}
    if module == INCEPTION and not source.two_dimensional and "stages.Conv2d_1a_7x7.spatial.conv.weight" in renamed:
        kernel = renamed["stages.Conv2d_1a_7x7.spatial.conv.weight"].shape[2]
        # The released TF-slim S3D-G checkpoints have 3- or 7-frame stems (first_temporal_kernel_size).
        if kernel > 1:
            overrides.setdefault("stem_kernel", kernel)
    if source.two_dimensional:
        renamed = {key: tensor for key, tensor in renamed.items() if not key.startswith("head.")}
    head = next((t for n, t in renamed.items() if n in ("head.conv.weight", "head.fc.weight")), None)
    try:
        network: VideoNetwork = importlib.import_module(module).build(
            1 if head is None else len(head), 3, **{**defaults, **overrides}
        )
    except TypeError as error:
        raise UserError(f"options of {name}: {error}") from error
    state = fit(resolve_last(renamed, network), network, unknown, needs_head=head is not None)
    mean, std = (torch.tensor(values) for values in source.normalization)
    # Our inputs are in [-1, 1]: ((x + 1) / 2 − mean) / std = x · 1/(2 std) + (1/2 − mean) / std.
    state["input_scale"], state["input_shift"] = 0.5 / std, (0.5 - mean) / std
    if in_channels != 3:
        stem = next(key for key, tensor in state.items() if tensor.dim() == 5)
        state = average_stem(state, in_channels, stem)
    metadata = {
        "model": {"name": name, "options": overrides},
        "two_dimensional": source.two_dimensional,
        "num_classes": None if head is None else len(head),
        "in_channels": in_channels,
    }
    return state, metadata
