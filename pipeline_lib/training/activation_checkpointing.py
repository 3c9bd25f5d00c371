"""Activation checkpointing (Chen et al. 2016, "Training Deep Nets with Sublinear Memory Cost").

Recomputing activations in the backward pass takes about a third more time and saves most of the memory, so recipes with
large BatchNorm batches, such as MoDist's, fit on fewer GPUs. Results are unchanged: the RNG state is replayed and
BatchNorm statistics are updated only once.

Whether checkpointing is needed is decided by a dry run, because cuDNN's workspace size depends on the GPU and version.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, cast

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.training.batch_norm import batch_norms
from pipeline_lib.utils.errors import gpu_is_full

# GPU memory headroom for fragmentation and for batches with more boxes than the dry run.
_SPARE_FRACTION = 0.05
# Per trainable parameter: the gradient, up to two optimizer moments, and the EMA.
_STATE_COPIES = 4


@contextmanager
def _no_bn_update(block: nn.Module) -> Iterator[None]:
    """Keep BatchNorm running statistics from being updated again during recomputation."""
    norms = batch_norms(block)
    saved = [(norm.momentum, cast(torch.Tensor, norm.num_batches_tracked).clone()) for norm in norms]
    try:
        for norm in norms:
            norm.momentum = 0.0
        yield
    finally:
        for norm, (momentum, num_batches) in zip(norms, saved, strict=True):
            norm.momentum = momentum
            cast(torch.Tensor, norm.num_batches_tracked).copy_(num_batches)


def _run(block: nn.Module, forward: Callable[..., Any], *inputs: Any) -> Any:
    if not torch.is_grad_enabled():
        return forward(*inputs)

    def contexts() -> tuple[AbstractContextManager[None], AbstractContextManager[None]]:
        return nullcontext(), _no_bn_update(block)

    return checkpoint(forward, *inputs, use_reentrant=False, context_fn=contexts)


def apply_activation_checkpointing(module: nn.Module) -> None:
    """Enable activation checkpointing on every block of every ``VideoNetwork`` in a module. Keeps state dict keys."""
    for network in module.modules():
        if isinstance(network, VideoNetwork):
            for block in network.blocks():
                block.__dict__["forward"] = partial(_run, block, block.forward)


def fits_in_memory(module: nn.Module, total_loss: Callable[[], torch.Tensor], device: torch.device) -> bool:
    """Return True if a forward and backward pass fits in device memory without activation checkpointing.

    Args:
        module: Model in train mode. Its weights and buffers are preserved. It must not use SyncBatchNorm, because a
            rank that runs out of memory would deadlock the others.
        total_loss: Computes the loss of the largest micro-batch.
        device: Device to test. CPU always returns True, because running out of RAM kills the process instead of raising
            an error.
    """
    if device.type == "cpu":
        return True
    _, total_bytes = torch.cuda.mem_get_info(device)
    does_fit = fits(module, total_loss, int(_SPARE_FRACTION * total_bytes), device)
    # The headroom must not count as the training's peak memory.
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats(device)
    return does_fit


def fits(module: nn.Module, total_loss: Callable[[], torch.Tensor], spare_bytes: int, device: torch.device) -> bool:
    """Return True if a forward and backward pass leaves memory for the training state plus ``spare_bytes``."""
    saved_buffers = [(buffer, buffer.clone()) for buffer in module.buffers()]
    weights = [parameter for parameter in module.parameters() if parameter.requires_grad]
    state_bytes = _STATE_COPIES * sum(weight.numel() * weight.element_size() for weight in weights)
    reserved = None
    try:
        reserved = torch.empty(state_bytes + spare_bytes, dtype=torch.uint8, device=device)
        torch.autograd.backward(total_loss())
    except RuntimeError as error:
        if not gpu_is_full(error):
            raise
        return False
    finally:
        del reserved
        for weight in weights:
            weight.grad = None
        with torch.no_grad():
            for buffer, saved in saved_buffers:
                buffer.copy_(saved)
    return True
