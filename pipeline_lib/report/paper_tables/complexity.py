"""Parameter counts and MACs of the models."""

from typing import Any, Literal, NamedTuple

import torch
from torch.utils.flop_counter import FlopCounterMode

from pipeline_lib.config import model_registry
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.base import LOGITS
from pipeline_lib.models.build import build_model

Counting = Literal["all", "weights"]


class Count(NamedTuple):
    """A model's number of parameters, and the GMACs of its convolutions, linear layers and attention for one clip."""

    parameters: int
    gmacs: float


def usual_input(name: str) -> tuple[int, int]:
    """Return the number of frames and the side of a model's clips: those that it requires, or else its family's."""
    entry = model_registry.NETWORKS[name]
    options = entry.options_model.model_validate(entry.options)
    input_sizes = {
        model_registry.INCEPTION: (64, 224),
        model_registry.RESNET: (16, 112),
        model_registry.MOTION_NET: (16, 48),
        model_registry.MOTION_ENCODER: (32, 96),
    }
    num_frames, side = input_sizes.get(entry.module, (16 if "motion" in name else 8, 224))
    if options.clip_frames:
        num_frames = options.clip_frames * (1 + options.takes_pairs)
    return num_frames, options.clip_side or side


def count(
    name: str,
    num_frames: int,
    side: int,
    *,
    num_classes: int = 400,
    in_channels: int = 3,
    counting: Counting = "all",
    options: dict[str, Any] | None = None,
    endpoint: str = LOGITS,
) -> Count:
    """Count a model's parameters and MACs per clip with torch's FLOP counter on the meta device.

    Args:
        name: A registered model.
        num_frames: The clip length.
        side: The height and width of the input, in pixels.
        num_classes: The width of the classifier.
        in_channels: 3 for RGB, or 2 for flow.
        counting: ``"weights"`` excludes biases and normalization parameters, as the papers do.
        options: Overrides of the registered options.
        endpoint: The last layer whose MACs count.
    """
    with torch.device("meta"), torch.no_grad():
        network = build_model(ModelConfig(name=name, options=options or {}), num_classes, in_channels)
        clip = torch.empty(1, in_channels, num_frames, side, side)
        with FlopCounterMode(display=False) as counter:
            network.eval().forward_features(clip, [endpoint])

    min_ndim = 2 if counting == "weights" else 0
    parameters = sum(p.numel() for p in network.parameters() if p.dim() >= min_ndim)
    # FlopCounterMode counts one MAC as two FLOPs.
    return Count(parameters, counter.get_total_flops() / 2e9)


def describe(name: str) -> dict[str, Any]:
    """Count a model's parameters and MACs at its ``usual_input``, and return them as a dict."""
    num_frames, side = usual_input(name)
    counts = count(name, num_frames, side)
    return {
        "name": name,
        "input": f"3×{num_frames}×{side}×{side}",
        "parameters": counts.parameters,
        "gmacs": round(counts.gmacs, 3),
    }
