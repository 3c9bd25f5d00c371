"""Initialize a video model by inflating 2D image weights, as in I3D (S3D-G, section 4.3).

Image weights must use the keys of the matching 2D model in this library (``i2d`` for Inception v1, ``resnet_18`` …
``resnet_50`` for ResNets), with kernels of shape (out, in, 1, k, k).
"""

import re
from collections.abc import Mapping

import torch
from torch import Tensor, nn

from pipeline_lib.models.base import VideoNetwork


def is_video_only(name: str) -> bool:
    """Return True for keys of gates and non-local blocks, which have no counterpart in image models."""
    return ".gate." in name or ".NonLocal" in name


def inflate(image: Mapping[str, Tensor], network: VideoNetwork) -> dict[str, Tensor]:
    """Inflate a 2D state dict to fit a video model.

    - A k×k kernel is repeated t times along time and divided by t, so a static clip reproduces the image features
      (except near the clip boundaries).
    - Temporal convolutions are set to the identity (TF-slim's center initialization) and their BatchNorm is left
      unchanged. If a (2+1)D pair differs in width from the 2D layer, as many filters as fit are copied. Because of the
      ReLU in between, the result only approximates the 2D model.
    - If frames are stacked as channels (R(2+1)D, section 3.1), the filter is repeated for each frame and divided by the
      number of frames.
    - For a flow model, the first convolution is converted with ``convert_stem``.

    The result has the video model's keys, without the head and the keys matched by ``is_video_only``. Tensors that do
    not fit keep their key or shape, so that loading reports them.
    """
    model_state = network.state_dict()
    image = _rename_resnet_keys(
        model_state, {name: tensor for name, tensor in image.items() if not name.startswith("head.")}
    )
    image = convert_stem(image, network)
    inflated = dict(image)
    for name, reference in model_state.items():
        if ".temporal.conv.weight" in name:
            inflated[name] = nn.init.dirac_(torch.empty_like(reference))
        elif ".temporal." in name:
            inflated.setdefault(name, reference)
        elif name in image:
            layer = name.partition(".spatial.")[0]
            is_factorized = f"{layer}.temporal.conv.weight" in model_state
            inflated[name] = _inflate_tensor(image[name], reference, is_factorized)
    return inflated


def _rename_resnet_keys(model_state: Mapping[str, Tensor], image: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Translate 2D ResNet keys from the ``slow_resnet`` layout to the target model's."""
    if not any(name.startswith("stages.conv2_x.") for name in model_state):
        return dict(image)
    submodules = {"a": "conv1.spatial", "b": "conv2.spatial", "c": "conv3.spatial", "shortcut": "shortcut"}

    def rename_block(match: re.Match[str]) -> str:
        return f"stages.conv{match[1]}_x.{match[2]}.{submodules[match[3]]}."

    renamed = {}
    for name, tensor in image.items():
        name = re.sub(r"^stages\.conv1\.(conv|norm)\.", r"stages.conv1.spatial.\1.", name)
        renamed[re.sub(r"^stages\.res(\d)\.(\d+)\.(a|b|c|shortcut)\.", rename_block, name)] = tensor
    return renamed


def _inflate_tensor(tensor: Tensor, reference: Tensor, is_factorized: bool) -> Tensor:
    if tensor.dim() != reference.dim() or tensor.dim() == 0:
        return tensor
    if tensor.dim() == 5 and tensor.shape[2] == 1:
        tensor = tensor.expand(-1, -1, reference.shape[2], -1, -1) / reference.shape[2]
        folds, remainder = divmod(reference.shape[1], tensor.shape[1])
        if folds > 1 and not remainder and len(tensor) == len(reference):
            # Stacked frames are channel-major: channel 0 of all frames, then channel 1, and so on.
            tensor = tensor.repeat_interleave(folds, 1) / folds
    if is_factorized and tensor.shape[1:] == reference.shape[1:]:
        num_filters = min(len(tensor), len(reference))
        widened = reference.clone()
        widened[:num_filters] = tensor[:num_filters]
        return widened
    return tensor


def convert_stem(state: Mapping[str, Tensor], network: VideoNetwork) -> dict[str, Tensor]:
    """Adapt weights to a model of another modality, by averaging the first kernel over its input channels.

    This is TSN's cross-modality pretraining (Wang et al. 2016, section 3.2). S3D-G (Table 4) initializes flow models
    from ImageNet but does not say how.

    Args:
        state: A state dict with the keys of ``network``.
        network: The model that will load the result. It is not changed.

    Returns:
        A new state dict. If the modality differs, its input normalization is the identity.
    """
    source_channels = len(state["input_scale"]) if "input_scale" in state else 3
    in_channels = network.input.channels
    stem = next((name for name, tensor in network.state_dict().items() if tensor.dim() in (4, 5)), "")
    if source_channels == in_channels or stem not in state or state[stem].shape[1] % source_channels:
        return dict(state)

    # If frames are stacked as channels, each frame keeps its own filter.
    kernel = torch.unflatten(state[stem], 1, (source_channels, -1)).mean(1)
    return {
        **state,
        stem: torch.cat([kernel] * in_channels, dim=1),
        "input_scale": torch.ones(in_channels),
        "input_shift": torch.zeros(in_channels),
    }
