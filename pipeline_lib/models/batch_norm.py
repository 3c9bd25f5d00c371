"""BatchNorm utilities: freezing, momentum, PreciseBN and cross-rank synchronization.

Layers are converted by changing their class, as ``torch.nn.utils.parametrize`` does, so they keep their tensors, state
dict keys and, in timm's models, their fused activation. timm's ``freeze_batch_norm_2d`` would drop a key and skip 3D
layers, and its ``convert_sync_batchnorm`` would unfreeze frozen layers and cannot be undone for PreciseBN.
"""

from collections.abc import Callable, Iterable
from copy import deepcopy
from functools import cache
from typing import Any, Self, TypeVar

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from pipeline_lib.utils.errors import UserError

Batch = TypeVar("Batch")

MAX_INITIAL_WEIGHT = 1e-3
"""Weight that the initial running statistics may keep after a training. Their variance of 1 can be far too large."""


class _FrozenStats(nn.Module):
    """Mixin for a BatchNorm layer that always uses its running statistics. Its affine parameters remain trainable."""

    def train(self, mode: bool = True) -> Self:  # noqa: ARG002
        """Stay in eval mode."""
        return super().train(False)

    def __reduce__(self) -> tuple[Any, ...]:
        # The combined class is created at run time, so pickle can only name the layer's original class.
        _, norm_class = type(self).__bases__
        return _empty_frozen_norm, (norm_class,), self.__getstate__()  # type: ignore[no-untyped-call]


@cache
def _frozen_class(norm_class: type[nn.Module]) -> Any:
    return type(f"FrozenStats_{norm_class.__name__}", (_FrozenStats, norm_class), {})


def _empty_frozen_norm(norm_class: type[nn.Module]) -> Any:
    return object.__new__(_frozen_class(norm_class))  # type: ignore[arg-type]


def freeze_bn_stats(network: nn.Module) -> None:
    """Freeze the running statistics of all BatchNorm layers."""
    for norm in batch_norms(network):
        norm.__class__ = _frozen_class(type(norm))  # type: ignore[arg-type]
        norm.eval()


def freeze(network: nn.Module) -> int:
    """Freeze the running statistics and affine parameters of all BatchNorm layers, and return their number."""
    norms = batch_norms(network)
    for norm in norms:
        norm.requires_grad_(False)
    freeze_bn_stats(network)
    return len(norms)


def batch_norms(network: nn.Module) -> list[_BatchNorm]:
    """Return all BatchNorm layers whose statistics are not frozen."""
    return [layer for layer in network.modules() if isinstance(layer, _BatchNorm) and not has_frozen_stats(layer)]


def has_frozen_stats(layer: nn.Module) -> bool:
    """Return whether a layer is a BatchNorm whose running statistics have been frozen."""
    return isinstance(layer, _FrozenStats)


def set_momentum(network: nn.Module, momentum: float) -> None:
    """Set the momentum of all unfrozen BatchNorm layers."""
    for module in batch_norms(network):
        module.momentum = momentum


def adapt_momentum(network: nn.Module, num_steps: int) -> float | None:
    """Raise the momentum of the BatchNorm layers whose running statistics would not converge in ``num_steps``.

    Otherwise the model's output in eval mode hardly depends on its input. Gradients are not affected.

    Returns:
        The new momentum, or None if no layer needs it.
    """
    momentum: float = 1 - MAX_INITIAL_WEIGHT ** (1 / num_steps)
    slow_norms = [norm for norm in batch_norms(network) if norm.momentum and norm.momentum < momentum]
    for norm in slow_norms:
        norm.momentum = momentum
    return momentum if slow_norms else None


@torch.no_grad()
def reestimate(network: nn.Module, forward: Callable[[Batch], None], batches: Iterable[Batch]) -> None:
    """Recompute the running statistics as a plain average over training batches (PreciseBN).

    See Wu & Johnson, "Rethinking 'Batch' in BatchNorm" (2021), section 3.2. Only the layers that ``forward`` runs are
    affected. This runs on a single rank, so call ``separate`` first if BatchNorm is synchronized.

    Args:
        network: The model, whose BatchNorm buffers are updated in place.
        forward: Runs the model on one batch.
        batches: Training batches of the size that BatchNorm saw in training.
    """
    norms = batch_norms(network)
    momenta = [module.momentum for module in norms]
    saved_states = [deepcopy(module.state_dict()) for module in norms]
    was_training = network.training

    network.train()
    for module in norms:
        # Reset first: NaNs left by a non-finite step would survive the cumulative average.
        module.reset_running_stats()
        module.momentum = None
    for batch in batches:
        forward(batch)

    for module, momentum, state in zip(norms, momenta, saved_states, strict=True):
        module.momentum = momentum
        # Layers after a detector's endpoint never run, so restore their statistics.
        if not module.num_batches_tracked:
            module.load_state_dict(state)
    network.train(was_training)


def synchronize(network: nn.Module) -> int:
    """Convert all unfrozen BatchNorm layers to PyTorch's or timm's SyncBatchNorm, and return their number.

    Raises:
        UserError: If a layer has a ``forward`` of its own, which the conversion would lose.
    """
    norms = batch_norms(network)
    for norm in norms:
        sync_class = _sync_class(norm)
        vars(norm).setdefault("process_group", None)
        vars(norm)["unsynchronized_class"] = type(norm)
        norm.__class__ = sync_class
    return len(norms)


def _sync_class(norm: _BatchNorm) -> Any:
    if type(norm).forward in (_BatchNorm.forward, nn.SyncBatchNorm.forward):
        return nn.SyncBatchNorm
    # Imported here, because timm takes seconds to load.
    from timm.layers.norm_act import BatchNormAct2d, SyncBatchNormAct

    if type(norm).forward is BatchNormAct2d.forward:
        return SyncBatchNormAct
    raise UserError(
        f"recipe.sync_bn: {type(norm).__name__} has a forward method of its own and cannot be synchronized. Use "
        "torch's or timm's BatchNorm layers, or set sync_bn: false."
    )


def separate(network: nn.Module) -> None:
    """Revert ``synchronize`` so that the model can run on a single rank."""
    for norm in batch_norms(network):
        norm.__class__ = vars(norm).pop("unsynchronized_class", type(norm))
