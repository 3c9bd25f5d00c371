"""Capture a training pass in a CUDA graph, check it against eager mode, and replay it.

Python launches kernels too slowly for a fast GPU, so passes are replayed from a CUDA graph. It holds one micro-batch,
teacher included. Seeding, gradient accumulation and the all-reduce stay outside of it, so each rank can fall back to
eager mode on its own.
"""

import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

from pipeline_lib.objectives.base import Outputs

CHECKED_STEPS = 3
"""Number of steps in which a new graph is compared with eager mode. Their inputs, weights and seeds differ."""
TOLERANCE = 0.05
"""Relative L2 error allowed. Atomic sums reorder bfloat16 roundings, whereas a stale input gives an error near 1."""


class GraphError(Exception):
    """A pass cannot be captured, or its graph differs from eager mode."""


class _Result(NamedTuple):
    losses: Outputs
    gradients: dict[nn.Parameter, Tensor]


class _CapturedGraph(NamedTuple):
    graph: torch.cuda.CUDAGraph
    inputs: Outputs
    result: _Result
    checked_steps: set[int]

    def replay(self, batch: Outputs) -> _Result:
        for name, tensor in self.inputs.items():
            tensor.copy_(batch[name])
        self.graph.replay()
        return self.result


@contextmanager
def trial_pass(module: nn.Module) -> Iterator[None]:
    """Restore a module's gradients and BatchNorm statistics afterwards."""
    gradients = [(weight, weight.grad) for weight in module.parameters()]
    buffers = [(buffer, buffer.clone()) for buffer in module.buffers()]
    try:
        yield
    finally:
        for weight, gradient in gradients:
            weight.grad = gradient
        with torch.no_grad():
            for buffer, saved in buffers:
                buffer.copy_(saved)


class GraphedPass:
    """A training pass of a module on the current GPU, with one CUDA graph per batch shape.

    ``forward`` maps a batch to its named losses. It must run the same operators for all batches of one shape, and keep
    no state outside the module's buffers.
    """

    def __init__(self, module: nn.Module, forward: Callable[[Outputs], Outputs]) -> None:
        self._module = module
        self._forward = forward
        self._weights = [weight for weight in module.parameters() if weight.requires_grad]
        self._graphs: dict[frozenset, _CapturedGraph] = {}
        # The graphs can share memory, because each result is used before the next replay.
        self._pool = torch.cuda.graph_pool_handle()
        self._stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]

    def __call__(self, batch: Outputs, scale: float, seed: int, step: int) -> Outputs:
        """Add ``scale`` times the gradients of ``total`` to ``.grad``. Return the losses, valid until the next call.

        Args:
            batch: Model inputs on the GPU.
            scale: The micro-batch's fraction of the global batch.
            seed: Seed of torch's RNG for this pass.
            step: The optimizer step. A new graph is checked once in each of its first ``CHECKED_STEPS`` steps.

        Raises:
            GraphError: If the caller has to run this pass eagerly. Gradients and buffers are then unchanged.
        """
        shapes = frozenset((name, tensor.shape) for name, tensor in batch.items())
        try:
            if shapes not in self._graphs:
                self._graphs[shapes] = self._capture(batch, seed)
            graph = self._graphs[shapes]
            if len(graph.checked_steps) < CHECKED_STEPS and step not in graph.checked_steps:
                self._compare(graph, batch, seed)
                graph.checked_steps.add(step)
        except RuntimeError as error:
            # Ending a failed capture raises a second error, which hides the cause.
            raise GraphError(str(error.__context__ or error).partition("\n")[0]) from error

        torch.manual_seed(seed)
        losses, gradients = graph.replay(batch)

        with_grad = [weight for weight in gradients if weight.grad is not None]
        without_grad = [weight for weight in gradients if weight.grad is None]
        if with_grad:
            sums = [cast(Tensor, weight.grad) for weight in with_grad]
            torch._foreach_add_(sums, [gradients[weight] for weight in with_grad], alpha=scale)
        if without_grad:
            scaled_gradients = torch._foreach_mul([gradients[weight] for weight in without_grad], scale)
            for weight, gradient in zip(without_grad, scaled_gradients, strict=True):
                weight.grad = gradient
        return losses

    def _run(self, batch: Outputs) -> _Result:
        """Run the pass eagerly. Unlike ``autograd.grad``, ``backward`` gives the strides that fused optimizers need."""
        for weight in self._weights:
            weight.grad = None
        losses = self._forward(batch)
        torch.autograd.backward(losses["total"])
        gradients = {weight: weight.grad for weight in self._weights if weight.grad is not None}
        return _Result({name: loss.detach() for name, loss in losses.items()}, gradients)

    def _capture(self, batch: Outputs, seed: int) -> _CapturedGraph:
        graph = torch.cuda.CUDAGraph()
        inputs = {name: tensor.clone() for name, tensor in batch.items()}
        with trial_pass(self._module):
            torch.manual_seed(seed)
            self._stream.wait_stream(torch.cuda.current_stream())
            try:
                with torch.cuda.stream(self._stream):
                    # Warm up, because cuDNN's search for kernels and torch.compile cannot be captured.
                    self._run(inputs)
                    # The capture itself cannot be checked, because PyTorch synchronizes to set up its RNG state.
                    with _no_host_sync():
                        self._run(inputs)
                    # The warm-up's gradients would keep the allocator from releasing the large blocks that they are in.
                    self._module.zero_grad()
                    # `thread_local` lets the loader's and NCCL's threads keep calling CUDA.
                    with torch.cuda.graph(graph, self._pool, self._stream, "thread_local"):
                        return _CapturedGraph(graph, inputs, self._run(inputs), set())
            finally:
                torch.cuda.current_stream().wait_stream(self._stream)

    def _compare(self, graph: _CapturedGraph, batch: Outputs, seed: int) -> None:
        results = []
        for run in (self._run, graph.replay):
            with trial_pass(self._module):
                torch.manual_seed(seed)
                losses, gradients = run(batch)
                buffers = [buffer for buffer in self._module.buffers() if buffer.is_floating_point()]
                groups = {"loss": [losses["total"]], "gradients": gradients.values(), "buffers": buffers}
                results.append({name: _flat(tensors) for name, tensors in groups.items() if tensors})

        eager, replayed = results
        for name, expected in eager.items():
            error, norm = torch.stack([torch.dist(replayed[name], expected), expected.norm()]).tolist()
            if error > TOLERANCE * norm:
                raise GraphError(f"the graph differs from eager mode in its {name}: by {error:.3g} of {norm:.3g}")


def _flat(tensors: Iterable[Tensor]) -> Tensor:
    # A step with a non-finite loss is the trainer's to report.
    return torch.cat([tensor.flatten() for tensor in tensors]).float().nan_to_num_(0.0, 0.0, 0.0)


@contextmanager
def _no_host_sync() -> Iterator[None]:
    """Raise on a synchronization, which would leave a capture in a broken state."""
    with warnings.catch_warnings(action="ignore"):  # torch calls the mode a prototype.
        mode = torch.cuda.get_sync_debug_mode()
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(mode)
