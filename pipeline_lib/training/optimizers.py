"""Optimizers, learning rate schedules, weight averaging (EMA), and skipping of non-finite steps."""

import math

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from pipeline_lib.config.training import OptimizerConfig, Recipe, Schedule
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.utils.errors import UserError


def scaled(schedule: Schedule, global_batch_size: int) -> Schedule:
    """Scale the learning rates by ``global_batch_size / base_batch_size``, if ``base_batch_size`` is set.

    This is the linear scaling rule (Goyal et al. 2017, section 2.1). VMZ applies it per GPU (``base_lr · num_gpus``;
    facebookresearch/VMZ, c2/tools/train_net.py).
    """
    if schedule.base_batch_size is None:
        return schedule
    names = ("lr", "warmup_start_lr")
    lrs = {name: getattr(schedule, name) * global_batch_size / schedule.base_batch_size for name in names}
    return schedule.model_copy(update={**lrs, "base_batch_size": None})


def describe_lr(schedule: Schedule, global_batch_size: int) -> str:
    """Describe the peak learning rate and its scaling in one line for the log."""
    if schedule.base_batch_size is None:
        return f"learning rate {schedule.lr:g}"
    peak_lr = scaled(schedule, global_batch_size).lr
    return (
        f"learning rate {schedule.lr:g} per {schedule.base_batch_size} clips × {global_batch_size} clips = {peak_lr:g}"
    )


def learning_rate(schedule: Schedule, step: int, num_steps: int) -> float:
    """Return the learning rate of a step.

    The step schedule multiplies by ``gamma`` at each milestone and resets to ``lr`` at each restart (as for I3D's flow
    stream: google-deepmind/kinetics-i3d, README.md, "Provided checkpoints"). The cosine schedule is SGDR (Loshchilov &
    Hutter 2017) without restarts. Warmup is linear from ``warmup_start_lr`` to the schedule's value at the end of
    warmup (Goyal et al. 2017, section 2.2; PySlowFast's ``get_lr_at_epoch``).

    Args:
        schedule: The schedule, already ``scaled`` to the global batch size.
        step: In [0, ``num_steps``).
        num_steps: Length of the training, including warmup.
    """
    if step >= schedule.warmup_steps:
        return _base_lr_at(schedule, step, num_steps)
    # If a short run ends during warmup, ramp towards the initial lr: the cosine is undefined past num_steps.
    end_lr = _base_lr_at(schedule, schedule.warmup_steps if schedule.warmup_steps < num_steps else 0, num_steps)
    start_lr = schedule.warmup_start_lr
    return start_lr + (end_lr - start_lr) * (step + 1) / schedule.warmup_steps


def _base_lr_at(schedule: Schedule, step: int, num_steps: int) -> float:
    """Return the learning rate without warmup."""
    if schedule.name == "cosine":
        return 0.5 * schedule.lr * (1.0 + math.cos(math.pi * step / num_steps))
    last_restart = max((restart for restart in schedule.restarts if restart <= step), default=0)
    num_decays = sum(last_restart < milestone <= step for milestone in schedule.milestones)
    return schedule.lr * schedule.gamma**num_decays


class DivergedError(UserError):
    """Raised when the loss, the gradient or the weights of a training are not finite."""


def divergence_advice(recipe: Recipe) -> str:
    """Name the settings that may keep a training from diverging, except those that are in use."""
    if recipe.optimizer.max_grad_norm is None:
        return "Lower recipe.schedule.lr or set recipe.optimizer.max_grad_norm"
    return "Lower recipe.schedule.lr"


class SkippedSteps:
    """Rollback for up to ``allowed`` steps with a non-finite loss or gradient.

    Those are detected before the optimizer step, when only buffers (BatchNorm statistics) have changed.
    The buffers are therefore backed up before every step, also if a step ``may_overflow`` in float16 and be repeated.
    """

    def __init__(self, module: nn.Module, allowed: int, may_overflow: bool = False) -> None:
        self.allowed = allowed
        self.count = 0
        self._buffers = list(module.buffers()) if allowed or may_overflow else []
        self._copies = [buffer.clone() for buffer in self._buffers]

    def remember(self) -> None:
        """Back up the buffers before a step."""
        if self._buffers:
            torch._foreach_copy_(self._copies, self._buffers)

    def undo(self) -> bool:
        """Count a skipped step and restore the buffers. Return False if the limit is exceeded."""
        self.count += 1
        if self.count > self.allowed:
            return False
        self.restore()
        return True

    def restore(self) -> None:
        """Reset the buffers to their values before the step."""
        if self._buffers:
            torch._foreach_copy_(self._buffers, self._copies)


def parameter_groups(network: nn.Module, settings: OptimizerConfig) -> list[dict[str, object]]:
    """Group the trainable parameters by their weight decay and their ``lr_scale``, which ``set_lr`` applies.

    Raises:
        UserError: If ``head_lr_scale`` is set, but the model has no trainable head.
    """
    params = [parameter for parameter in network.parameters() if parameter.requires_grad]
    if settings.head_lr_scale == 1:
        return _weight_decay_groups(network, params, settings)

    in_heads = _head_parameters(network)
    head_params = [parameter for parameter in params if parameter in in_heads]
    backbone_params = [parameter for parameter in params if parameter not in in_heads]
    if not head_params:
        raise UserError(
            "recipe.optimizer.head_lr_scale: this training has no classifier or task head to apply it to. Set it to 1, "
            "or register a plug-in model with `head`."
        )

    groups = _weight_decay_groups(network, backbone_params, settings)
    for group in _weight_decay_groups(network, head_params, settings):
        groups.append(group | {"lr_scale": settings.head_lr_scale})
    return groups


def _head_parameters(network: nn.Module) -> set[nn.Parameter]:
    """Return the parameters of the classifier and the task head of every ``VideoNetwork`` in a module."""
    params: set[nn.Parameter] = set()
    for module in network.modules():
        if isinstance(module, VideoNetwork):
            for name, child in module.named_children():
                if name in ("head", "aux_head"):
                    params.update(child.parameters())
    return params


def _weight_decay_groups(
    network: nn.Module, params: list[nn.Parameter], settings: OptimizerConfig
) -> list[dict[str, object]]:
    """Group some of a model's parameters, separating norm layers and biases if they have their own weight decay."""
    if settings.weight_decay_norm is None or settings.weight_decay_norm == settings.weight_decay:
        return [{"params": params, "weight_decay": settings.weight_decay}]
    norm_and_bias: set[object] = set()
    for module in network.modules():
        if isinstance(module, _BatchNorm | nn.LayerNorm | nn.GroupNorm):
            norm_and_bias.update(module.parameters(recurse=False))
        elif isinstance(getattr(module, "bias", None), nn.Parameter):
            norm_and_bias.add(module.bias)
    return [
        {"params": [p for p in params if p not in norm_and_bias], "weight_decay": settings.weight_decay},
        {"params": [p for p in params if p in norm_and_bias], "weight_decay": settings.weight_decay_norm},
    ]


def set_lr(optimizer: torch.optim.Optimizer, lr: float) -> None:
    """Set the learning rate of each parameter group to ``lr`` times its ``lr_scale``, as timm's schedulers do."""
    for group in optimizer.param_groups:
        group["lr"] = lr * group.get("lr_scale", 1.0)


def build_optimizer(network: nn.Module, settings: OptimizerConfig, lr: float) -> torch.optim.Optimizer:
    """Build a fused SGD or AdamW optimizer.

    Args:
        network: The model. Frozen parameters are left out.
        settings: The recipe's optimizer. For AdamW, ``momentum`` is β₁.
        lr: The initial learning rate. Change it with ``set_lr``.
    """
    groups = parameter_groups(network, settings)
    optimizer: torch.optim.Optimizer
    if settings.name == "adamw":
        optimizer = torch.optim.AdamW(groups, betas=(settings.momentum, settings.beta2), fused=True)
    else:
        optimizer = torch.optim.SGD(groups, momentum=settings.momentum, nesterov=settings.nesterov, fused=True)
    set_lr(optimizer, lr)
    return optimizer


def averaged(module: nn.Module, decay: float) -> AveragedModel:
    """Create an EMA copy of a module, starting from its current weights, with ``decay`` in (0, 1).

    Buffers are copied instead of averaged, because BatchNorm statistics are already running averages.
    """
    ema_fn = get_ema_multi_avg_fn(decay)  # type: ignore[no-untyped-call]
    average = AveragedModel(module, multi_avg_fn=ema_fn).requires_grad_(False)
    # Otherwise AveragedModel's first update would overwrite the initial weights instead of averaging.
    average.n_averaged.fill_(1)
    return average
