"""Narrow versions of the catalog's networks, and matching input clips."""

from typing import Any

import torch

from pipeline_lib.config import model_registry as catalog
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.build import build_model

SMALL: dict[str, dict[str, Any]] = {
    catalog.INCEPTION: {"depth_multiplier": 0.0625, "min_depth": 4},
    catalog.RESNET: {"width": 8},
    catalog.SLOW: {"width": 8},
    catalog.PREDICTED_FLOW: {"depth_multiplier": 0.0625, "min_depth": 4},
    catalog.MVIT: {"depths": [1, 1, 2], "width": 8, "num_frames": 4, "side": 32},
    catalog.SWIN: {"depths": [2, 1], "width": 8, "num_heads": [1, 2], "window": [2, 4, 4]},
}


def built(name: str, num_classes: int = 5, in_channels: int = 3, **options: Any) -> VideoNetwork:
    return build_model(ModelConfig(name=name, options=options), num_classes, in_channels)


def weights_of(network: VideoNetwork) -> dict[str, torch.Tensor]:
    """Return the state dict of a network without its input normalization and BatchNorm counters."""
    left_out = ("input_scale", "input_shift", "num_batches_tracked")
    return {name: tensor for name, tensor in network.state_dict().items() if not name.endswith(left_out)}


def small(name: str, in_channels: int = 3, **options: Any) -> VideoNetwork:
    torch.manual_seed(0)
    return built(name, in_channels=in_channels, **{**SMALL[catalog.resolve(name)[0]], **options})


def noise(network: VideoNetwork, batch: int = 2, frames: int = 8, height: int = 48, width: int = 48) -> torch.Tensor:
    """Return a batch of random clips. The given length and size apply unless the network requires fixed ones."""
    takes = network.input
    if takes.num_frames:
        frames = takes.num_frames * (1 + takes.takes_pairs)
    return torch.randn(batch, takes.channels, frames, takes.side or height, takes.side or width)
