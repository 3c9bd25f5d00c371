"""Map third-party checkpoint tensors onto a model's state dict."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from torch import Tensor

from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.pretrained.key_maps import NameMap
from pipeline_lib.utils.errors import UserError

# Keys that a checkpoint may omit: unused BatchNorm counters and the input normalization.
OPTIONAL = ("num_batches_tracked", "input_scale", "input_shift")


@dataclass
class Mismatch:
    """Keys that differ between a checkpoint and a model."""

    missing: list[str] = field(default_factory=list)
    unexpected: list[str] = field(default_factory=list)
    misshaped: list[str] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.missing or self.unexpected or self.misshaped)

    def message(self) -> str:
        """Format the keys one per line, grouped by type of mismatch."""
        lines: list[str] = []
        for title, keys in (
            ("missing (the network has them, the file does not)", self.missing),
            ("unexpected (the file has them, the network does not)", self.unexpected),
            ("of another shape", self.misshaped),
        ):
            if keys:
                lines += [f"{len(keys)} {title}:", *(f"  {key}" for key in keys)]
        return "\n".join(lines)


def rename(tensors: Mapping[str, Tensor], name_map: NameMap) -> tuple[dict[str, Tensor], list[str]]:
    """Rename checkpoint keys, returning the renamed tensors and the unrecognized keys.

    TensorFlow kernels, identified by the suffix ``/weights``, are transposed from (…, in, out) to (out, in, …).
    """
    renamed: dict[str, Tensor] = {}
    unknown: list[str] = []
    for name, tensor in tensors.items():
        try:
            new_name = name_map(name)
        except (KeyError, IndexError):
            unknown.append(name)
            continue
        if new_name is None:
            continue
        if name.endswith("/weights") and tensor.dim() in (4, 5):
            axes = range(tensor.dim())
            tensor = tensor.permute(tensor.dim() - 1, tensor.dim() - 2, *axes[:-2])
        renamed[new_name] = tensor.contiguous()
    return renamed, unknown


def resolve_last(renamed: Mapping[str, Tensor], network: VideoNetwork) -> dict[str, Tensor]:
    """Replace the ``LAST`` placeholder in keys with ``temporal`` for factorized convolutions, else ``spatial``."""
    model_state = network.state_dict()
    resolved: dict[str, Tensor] = {}
    for name, tensor in renamed.items():
        temporal = name.replace("LAST", "temporal")
        resolved[temporal if temporal in model_state else name.replace("LAST", "spatial")] = tensor
    return resolved


def fit(
    tensors: Mapping[str, Tensor], network: VideoNetwork, unknown: Iterable[str] = (), *, needs_head: bool = True
) -> dict[str, Tensor]:
    """Validate renamed tensors against a model and return a complete state dict.

    Args:
        tensors: Tensors with the model's keys. They are cast to the model's dtypes.
        network: Target model. Not modified.
        unknown: Unrecognized checkpoint keys, reported as unexpected.
        needs_head: If False, the head is neither checked nor returned.

    Raises:
        UserError: If keys are missing, unexpected or have the wrong shape. The message lists all of them.
    """
    model_state = network.state_dict()
    mismatch = Mismatch(unexpected=sorted(unknown))
    state: dict[str, Tensor] = {}
    for name, reference in model_state.items():
        if not needs_head and name.startswith("head."):
            continue
        if name in tensors:
            tensor = tensors[name]
            # Caffe2 and fully convolutional classifiers differ only by singleton dimensions.
            if tensor.numel() == reference.numel() and tensor.squeeze().shape == reference.squeeze().shape:
                tensor = tensor.reshape(reference.shape)
            if tensor.shape != reference.shape:
                mismatch.misshaped.append(f"{name}: {tuple(tensor.shape)} in the file, {tuple(reference.shape)} here")
            state[name] = tensor.to(reference.dtype)
        elif name.endswith(OPTIONAL):
            state[name] = reference
        else:
            mismatch.missing.append(name)
    mismatch.unexpected += sorted(
        set(tensors) - set(model_state) - {n for n in tensors if n.endswith("num_batches_tracked")}
    )
    if mismatch:
        raise UserError("the checkpoint does not fit the network.\n" + mismatch.message())
    return state
