"""BatchNorm utilities: freezing, momentum, PreciseBN and cross-rank synchronization."""

from collections.abc import Callable, Iterable
from typing import Any, Self, TypeVar

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

Batch = TypeVar("Batch")


class _FrozenStatsBN(_BatchNorm):
    """BatchNorm that always uses its running statistics. The affine parameters remain trainable."""

    def train(self, mode: bool = True) -> Self:  # noqa: ARG002
        """Stay in eval mode."""
        return super().train(False)


class FrozenStatsBN2d(_FrozenStatsBN, nn.BatchNorm2d):
    """BatchNorm2d with frozen running statistics."""


class FrozenStatsBN3d(_FrozenStatsBN, nn.BatchNorm3d):
    """BatchNorm3d with frozen running statistics."""


def freeze_bn_stats(network: nn.Module) -> None:
    """Freeze the running statistics of all BatchNorm layers."""
    _replace(network, nn.BatchNorm2d, FrozenStatsBN2d)
    _replace(network, nn.BatchNorm3d, FrozenStatsBN3d)


def freeze(network: nn.Module) -> None:
    """Freeze the running statistics and affine parameters of all BatchNorm layers."""
    for module in batch_norms(network):
        module.requires_grad_(False)
    freeze_bn_stats(network)


def batch_norms(network: nn.Module) -> list[_BatchNorm]:
    """Return all BatchNorm layers whose statistics are not frozen."""
    norms = [module for module in network.modules() if isinstance(module, _BatchNorm)]
    return [module for module in norms if not isinstance(module, _FrozenStatsBN)]


def set_momentum(network: nn.Module, momentum: float) -> None:
    """Set the momentum of all unfrozen BatchNorm layers.

    With S3D-G's 0.001 (TF-slim decay 0.999) the running statistics take thousands of steps to converge, so short
    recipes override it.
    """
    for module in batch_norms(network):
        module.momentum = momentum


@torch.no_grad()
def reestimate(network: nn.Module, forward: Callable[[Batch], None], batches: Iterable[Batch]) -> None:
    """Recompute the running statistics as a plain average over training batches (PreciseBN).

    See Wu & Johnson, "Rethinking 'Batch' in BatchNorm" (2021), section 3.2. Only the layers that ``forward`` runs are
    affected. This runs on a single rank, so call ``separate`` first if BatchNorm is synchronized.
    """
    norms = batch_norms(network)
    momenta = [module.momentum for module in norms]
    saved_states = [{name: tensor.clone() for name, tensor in module.state_dict().items()} for module in norms]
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


class _AllReduce(torch.autograd.Function):
    """Differentiable sum over all ranks. Its gradient is the same sum."""

    @staticmethod
    def forward(_ctx: Any, values: torch.Tensor) -> torch.Tensor:
        total = values.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(total)
        return total

    backward = forward  # type: ignore[assignment]


_sum_over_ranks: Callable[[torch.Tensor], torch.Tensor] = _AllReduce.apply


class CpuSyncBatchNorm3d(nn.BatchNorm3d):
    """SyncBatchNorm for CPU tensors, which ``nn.SyncBatchNorm`` does not support.

    Uses differentiable all-reduce on gloo, and computes the variance in two passes to match single-process BatchNorm.
    """

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Normalize an input of shape (B, C, T, H, W)."""
        if not self.training:
            return super().forward(input)
        values = input.float()
        shape = (1, -1, 1, 1, 1)
        # Ranks can have different batch sizes, so weight their means.
        local_count = values.numel() // values.shape[1]
        count = torch.tensor(local_count)
        dist.all_reduce(count)
        fraction = local_count / int(count)
        mean = _sum_over_ranks(values.mean(dim=(0, 2, 3, 4)) * fraction)
        centered = values - mean.view(shape)
        variance = _sum_over_ranks(centered.square().mean(dim=(0, 2, 3, 4)) * fraction)
        if self.track_running_stats:
            self._update(mean.detach(), variance.detach(), int(count))
        normalized = centered * torch.rsqrt(variance + self.eps).view(shape)
        if self.affine:
            normalized = normalized * self.weight.view(shape) + self.bias.view(shape)
        result: torch.Tensor = normalized.to(input.dtype)
        return result

    @torch.no_grad()
    def _update(self, mean: torch.Tensor, variance: torch.Tensor, count: int) -> None:
        assert self.running_mean is not None and self.running_var is not None and self.num_batches_tracked is not None
        self.num_batches_tracked.add_(1)
        momentum = 1.0 / float(self.num_batches_tracked) if self.momentum is None else self.momentum
        self.running_mean.lerp_(mean, momentum)
        self.running_var.lerp_(variance * (count / max(count - 1, 1)), momentum)


def synchronize(network: nn.Module, device: torch.device) -> None:
    """Convert all ``BatchNorm3d`` layers in place to ``SyncBatchNorm`` (CUDA) or ``CpuSyncBatchNorm3d`` (CPU)."""
    _replace(network, nn.BatchNorm3d, nn.SyncBatchNorm if device.type == "cuda" else CpuSyncBatchNorm3d)


def separate(network: nn.Module) -> None:
    """Revert ``synchronize`` so that the model can run on a single rank."""
    for norm_type in (nn.SyncBatchNorm, CpuSyncBatchNorm3d):
        _replace(network, norm_type, nn.BatchNorm3d)


def _replace(network: nn.Module, old: type[_BatchNorm], new: type[_BatchNorm]) -> None:
    for parent in list(network.modules()):
        for name, child in list(parent.named_children()):
            if type(child) is old:
                replacement = new(
                    child.num_features, child.eps, child.momentum, child.affine, child.track_running_stats
                )
                # Share the tensors instead of copying them, because an optimizer may already reference them.
                replacement.__dict__["_parameters"] = child._parameters
                replacement.__dict__["_buffers"] = child._buffers
                # A fixed scale is a non-persistent buffer and must stay out of the state dict.
                replacement._non_persistent_buffers_set = child._non_persistent_buffers_set
                replacement.train(child.training)
                setattr(parent, name, replacement)
