"""Fit a training into GPU memory, with activation checkpointing if necessary.

Activation checkpointing (Chen et al. 2016, "Training Deep Nets with Sublinear Memory Cost") takes about a third more
time and saves most of the memory, so recipes with large BatchNorm batches, such as MoDist's, fit on fewer GPUs. Results
are unchanged: the RNG state is replayed and BatchNorm statistics are updated only once.

Whether checkpointing is needed is decided by a dry run, because cuDNN's workspace size depends on the GPU and version.
"""

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, cast

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.root import Hardware
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.models import batch_norm
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.build import autocast
from pipeline_lib.objectives.base import TrainModule
from pipeline_lib.training.inputs import (
    BatchPlan,
    MicroBatches,
)
from pipeline_lib.training.trainer import Losses, Runtime
from pipeline_lib.utils.errors import gpu_is_full, gpu_may_be_full

# GPU memory headroom for fragmentation and for batches with more boxes than the dry run.
_SPARE_FRACTION = 0.05
# Per trainable parameter: the gradient, DDP's bucket, up to two optimizer moments, and the EMA.
_STATE_COPIES = 5


def needs_checkpointing(
    hardware: Hardware, module: TrainModule, losses: Losses, batches: MicroBatches, runtime: Runtime
) -> bool:
    """Return whether activation checkpointing is forced or, with ``auto``, needed by any rank to fit in memory.

    We do not shrink the micro-batch instead, because that changes the BatchNorm statistics and so the weights.
    """
    if hardware.activation_checkpointing != "auto":
        return hardware.activation_checkpointing == "always"
    if hardware.compile:
        return False
    device = runtime.device
    ranks = runtime.ranks

    def total_loss() -> torch.Tensor:
        clips = to_model_input(batches.largest(ranks.rank), device)
        module.train()
        # They are not synchronized yet, and a process may have a single clip, which has no deviation to divide by.
        for norm in batch_norm.batch_norms(module):
            norm.eval()
        with autocast(device, runtime.precision):
            return losses(module, clips)["total"]

    is_too_large = ranks.any(not fits_in_memory(module, total_loss, device))
    if is_too_large:
        ranks.log(
            f"the activations of {batches.plan.micro_batch} clips do not fit in GPU memory: enabling activation "
            "checkpointing (same weights, about a third slower)"
        )
    return is_too_large


def fits_in_memory(module: nn.Module, total_loss: Callable[[], torch.Tensor], device: torch.device) -> bool:
    """Return True if a forward and backward pass fits in device memory without activation checkpointing.

    Args:
        module: The model, without SyncBatchNorm: a rank that runs out of memory would deadlock the others.
        total_loss: Computes the scalar loss of the largest micro-batch.
        device: The model's device. A CPU always gives True, because running out of RAM raises no error.
    """
    if device.type == "cpu":
        return True
    _, total_bytes = torch.cuda.mem_get_info(device)
    does_fit = fits(module, total_loss, int(_SPARE_FRACTION * total_bytes), device)

    # A lazy import or an error during the pass can leave its stack frames in a reference cycle. They hold gigabytes of
    # GPU memory, which would otherwise stay allocated until the garbage collector happens to run.
    gc.collect()
    # The headroom must not count as the training's peak memory.
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats(device)
    return does_fit


def fits(module: nn.Module, total_loss: Callable[[], torch.Tensor], spare_bytes: int, device: torch.device) -> bool:
    """Return True if a forward and backward pass leaves memory for gradients, optimizer state and EMA.

    Args:
        module: The model. Afterwards, its gradients are cleared and its buffers are restored.
        total_loss: Computes the scalar loss of one micro-batch.
        spare_bytes: Further memory that must stay free.
        device: The model's device.
    """
    state_bytes = _STATE_COPIES * sum(weight.nbytes for weight in module.parameters() if weight.requires_grad)
    buffers = [(buffer, buffer.clone()) for buffer in module.buffers()]
    try:
        _reserved = torch.empty(state_bytes + spare_bytes, dtype=torch.uint8, device=device)
        torch.autograd.backward(total_loss())
    except RuntimeError as error:
        if not gpu_may_be_full(error):
            raise
        return False
    finally:
        module.zero_grad()
        for buffer, saved in buffers:
            buffer.detach().copy_(saved)
    return True


def memory_message(spec: TrainingSpec, plan: BatchPlan, error: RuntimeError) -> str:
    """Return advice for a step that has, or may have, run out of memory."""
    remedies = ["Stop other processes on this GPU; the same command then resumes from the last checkpoint"]
    if spec.hardware.compile:
        remedies.append("set hardware.compile: false, which allows activation checkpointing")
    elif spec.hardware.activation_checkpointing == "never":
        remedies.append("set hardware.activation_checkpointing: auto (the same weights, about a third slower)")
    if plan.synchronized:
        remedies.append("use more GPUs (hardware.gpus_per_training, or the cluster profile)")
    remedies.append(
        "set a smaller recipe.micro_batch_size, which restarts the training and changes the BatchNorm statistics"
    )

    cause = "the GPU is" if gpu_is_full(error) else f"{error}. The GPU may be"
    return (
        f"experiment {spec.experiment}: {cause} out of memory with {plan.micro_batch} clips per forward "
        f"pass. {'; or '.join(remedies)}."
    )


def apply_activation_checkpointing(module: nn.Module) -> None:
    """Enable activation checkpointing in every ``VideoNetwork`` of a module. The state dict keeps its keys."""
    for network in module.modules():
        if not isinstance(network, VideoNetwork):
            continue
        backbone = network.enable_library_checkpointing()
        if backbone is not None:
            _update_bn_only_in_forward(backbone)
            continue
        for block in network.blocks():
            # An in-place activation overwrites the input from which it would be recomputed.
            if not getattr(block, "inplace", False):
                vars(block)["forward"] = partial(_checkpointed_forward, block)


def _checkpointed_forward(block: nn.Module, *inputs: Any, **options: Any) -> Any:
    # The method is looked up now, because a BatchNorm layer changes its class when it is synchronized.
    forward = partial(type(block).forward, block, **options)
    if not torch.is_grad_enabled():
        return forward(*inputs)

    return checkpoint(forward, *inputs, use_reentrant=False, context_fn=lambda: (nullcontext(), _no_bn_update(block)))


@contextmanager
def _no_bn_update(block: nn.Module) -> Iterator[None]:
    """Keep BatchNorm running statistics from being updated again during recomputation."""
    norms = [norm for norm in batch_norm.batch_norms(block) if norm.track_running_stats]
    saved = [(norm.momentum, cast(torch.Tensor, norm.num_batches_tracked).clone()) for norm in norms]
    try:
        for norm in norms:
            norm.momentum = 0.0
        yield
    finally:
        for norm, (momentum, num_batches) in zip(norms, saved, strict=True):
            norm.momentum = momentum
            cast(torch.Tensor, norm.num_batches_tracked).copy_(num_batches)


class _ForwardPass:
    """Track whether a backbone is running. If one of its layers runs at another time, it is being recomputed."""

    is_running = False

    def begin(self, *_: object) -> None:
        self.is_running = True

    def end(self, *_: object) -> None:
        self.is_running = False

    def normalize(self, norm: nn.Module, features: torch.Tensor) -> Any:
        with nullcontext() if self.is_running else _no_bn_update(norm):
            return type(norm).forward(norm, features)


def _update_bn_only_in_forward(backbone: nn.Module) -> None:
    """Keep the checkpointing of timm and transformers from updating the BatchNorm statistics twice per pass."""
    forward_pass = _ForwardPass()
    backbone.register_forward_pre_hook(forward_pass.begin)
    backbone.register_forward_hook(forward_pass.end)
    for norm in batch_norm.batch_norms(backbone):
        vars(norm)["forward"] = partial(forward_pass.normalize, norm)
