"""Optimizer construction and exponential moving average (EMA) of the weights."""

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from pipeline_lib.config.training import OptimizerConfig


def parameter_groups(network: nn.Module, settings: OptimizerConfig) -> list[dict[str, object]]:
    """Group the trainable parameters, separating norm layers and biases if they have their own weight decay."""
    params = [parameter for parameter in network.parameters() if parameter.requires_grad]
    if settings.weight_decay_norm is None or settings.weight_decay_norm == settings.weight_decay:
        return [{"params": params, "weight_decay": settings.weight_decay}]
    norm_and_bias: set[int] = set()
    for module in network.modules():
        if isinstance(module, _BatchNorm | nn.LayerNorm | nn.GroupNorm):
            norm_and_bias.update(id(parameter) for parameter in module.parameters(recurse=False))
        elif isinstance(bias := getattr(module, "bias", None), nn.Parameter):
            norm_and_bias.add(id(bias))
    return [
        {"params": [p for p in params if id(p) not in norm_and_bias], "weight_decay": settings.weight_decay},
        {"params": [p for p in params if id(p) in norm_and_bias], "weight_decay": settings.weight_decay_norm},
    ]


def build_optimizer(network: nn.Module, settings: OptimizerConfig, lr: float) -> torch.optim.Optimizer:
    """Build the recipe's fused SGD or AdamW optimizer with initial learning rate ``lr``."""
    groups = parameter_groups(network, settings)
    if settings.name == "adamw":
        return torch.optim.AdamW(groups, lr=lr, betas=(settings.momentum, settings.beta2), fused=True)
    return torch.optim.SGD(groups, lr=lr, momentum=settings.momentum, nesterov=settings.nesterov, fused=True)


def averaged(module: nn.Module, decay: float) -> AveragedModel:
    """Create an EMA copy of a module, starting from its current weights, with ``decay`` in (0, 1).

    Buffers are copied instead of averaged, because BatchNorm statistics are already running averages.
    """
    ema_fn = get_ema_multi_avg_fn(decay)  # type: ignore[no-untyped-call]
    average = AveragedModel(module, multi_avg_fn=ema_fn).requires_grad_(False)
    # Otherwise AveragedModel's first update would overwrite the initial weights instead of averaging.
    average.n_averaged.fill_(1)
    return average
