"""Activation checkpointing: the backward pass computes a block's activations again, so that none of them are kept.

The weights after a step are the same: random numbers are drawn again, and statistics are counted once. It costs about
a third more time and saves most of the memory, so that a recipe whose batch normalization sees many clips, such as
MoDist's, fits on fewer GPUs (Chen et al. 2016, "Training Deep Nets with Sublinear Memory Cost").

Whether a GPU has room for a pass without it is tried and not computed: what cuDNN wants beside the activations depends
on card and version.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, cast

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from pipeline_lib.errors import gpu_is_full
from pipeline_lib.models.network import VideoNetwork
from pipeline_lib.training.batch_norm import batch_norms

# Of a GPU's memory: clips with more boxes than those of the trial need more, and so does memory in pieces.
_SPARE_FRACTION = 0.05
# A trained value's gradient, what an optimizer keeps of it (two moments at most), and its moving average.
_COPIES_OF_WEIGHTS = 4


@contextmanager
def _counted_already(block: nn.Module) -> Iterator[None]:
    """Leave the running statistics as they are: the first pass has counted the batch."""
    norms = batch_norms(block)
    before = [(norm.momentum, cast(torch.Tensor, norm.num_batches_tracked).clone()) for norm in norms]
    try:
        for norm in norms:
            norm.momentum = 0.0
        yield
    finally:
        for norm, (momentum, num_batches) in zip(norms, before, strict=True):
            norm.momentum = momentum
            cast(torch.Tensor, norm.num_batches_tracked).copy_(num_batches)


def _run(block: nn.Module, forward: Callable[..., Any], *inputs: Any) -> Any:
    if not torch.is_grad_enabled():
        return forward(*inputs)

    def contexts() -> tuple[AbstractContextManager[None], AbstractContextManager[None]]:
        return nullcontext(), _counted_already(block)

    return checkpoint(forward, *inputs, use_reentrant=False, context_fn=contexts)


def checkpoint_activations(module: nn.Module) -> None:
    """Let every block of every video network in a module compute its activations again in the backward pass.

    Args:
        module: what is trained; its tensors and their names stay.
    """
    for network in module.modules():
        if isinstance(network, VideoNetwork):
            for block in network.blocks():
                block.__dict__["forward"] = partial(_run, block, block.forward)


def has_room(module: nn.Module, total_loss: Callable[[], torch.Tensor], device: torch.device) -> bool:
    """Whether a device has room for a forward and a backward pass that keep all activations.

    Args:
        module: what is trained, in train mode; its weights and statistics stay as they are. Batch normalizations must
            not be synchronized, because a process that finds no room would leave the others waiting.
        total_loss: computes the loss of a step's largest pass.
        device: where it runs. Only a GPU is tried: a CPU's process that wants too much memory is ended, and not told.
    """
    if device.type == "cpu":
        return True
    _, whole = torch.cuda.mem_get_info(device)
    return fits(module, total_loss, int(_SPARE_FRACTION * whole), device)


def fits(module: nn.Module, total_loss: Callable[[], torch.Tensor], spare_bytes: int, device: torch.device) -> bool:
    """``has_room``, with the bytes that shall stay free beside what a step needs."""
    statistics = [(buffer, buffer.clone()) for buffer in module.buffers()]
    weights = [parameter for parameter in module.parameters() if parameter.requires_grad]
    beside = _COPIES_OF_WEIGHTS * sum(weight.numel() * weight.element_size() for weight in weights)
    reserved = None
    try:
        reserved = torch.empty(beside + spare_bytes, dtype=torch.uint8, device=device)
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
            for buffer, before in statistics:
                buffer.copy_(before)
    return True
