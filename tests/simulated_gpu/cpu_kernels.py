"""Give the simulated GPU values, by running every operator twice.

torch's CUDA code checks the arguments and allocates the outputs, and the CPU's kernel then fills them. While a CUDA
graph is captured, the CPU's kernels are recorded with their addresses instead, and a replay runs them.
"""

import ctypes
import threading
from contextlib import nullcontext
from functools import partial

import torch
from torch.fx.node import map_aggregate
from torch.utils._python_dispatch import TorchDispatchMode
from triton.runtime.interpreter import InterpretedFunction

aten = torch.ops.aten
driver = ctypes.CDLL("libcuda.so.1")
captured_kernels = []
CPU, HALF = torch.device("cpu"), (torch.bfloat16, torch.float16)


def on_host(value):
    """Return a CPU tensor at the address of a CUDA tensor. Like a kernel's argument, it does not own the memory."""
    if isinstance(value, torch.Tensor) and value.is_cuda:
        storage = value.untyped_storage()
        memory = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
        return torch.empty(0, dtype=value.dtype).set_(memory, value.storage_offset(), value.shape, value.stride())
    return CPU if isinstance(value, torch.device) and value.type == "cuda" else value


def leaves(nested):
    values = []
    map_aggregate(nested, values.append)
    return values


def launch(kernel):
    captured_kernels.append(kernel) if torch.cuda.is_current_stream_capturing() else kernel()


# The kernels of SyncBatchNorm, after Ioffe & Szegedy (2015), section 3. They move the channels last to broadcast.


def batch_norm_stats(x, eps):
    variance, mean = torch.var_mean(x.movedim(1, -1).flatten(0, -2), 0, correction=0)
    return mean, (variance + eps).rsqrt()


def batch_norm_gather_stats(_, means, invstds, running_mean, running_var, momentum, eps, counts):
    total = counts.sum()
    mean = counts @ means / total
    variance = counts @ (invstds**-2 - eps + (means - mean) ** 2) / total
    if running_mean is not None:
        running_mean.lerp_(mean, momentum)
        running_var.lerp_(variance * total / (total - 1), momentum)
    return mean, (variance + eps).rsqrt()


def batch_norm_elemt(x, weight, bias, mean, invstd, _):
    scale = invstd if weight is None else invstd * weight
    return ((x.movedim(1, -1) - mean) * scale + (0 if bias is None else bias)).movedim(-1, 1)


def batch_norm_backward_reduce(dy, x, mean, invstd, *_):
    dy, x = (tensor.movedim(1, -1).flatten(0, -2) for tensor in (dy, x))
    sum_dy_xmu = (dy * (x - mean)).sum(0)
    return dy.sum(0), sum_dy_xmu, sum_dy_xmu * invstd, dy.sum(0)


def batch_norm_backward_elemt(dy, x, mean, invstd, weight, sum_dy, sum_dy_xmu, counts):
    scale = invstd if weight is None else invstd * weight
    through_moments = (sum_dy + (x.movedim(1, -1) - mean) * invstd**2 * sum_dy_xmu) / counts.sum()
    return ((dy.movedim(1, -1) - through_moments) * scale).movedim(-1, 1)


CUDA_ONLY = {
    "batch_norm_stats": batch_norm_stats,
    "batch_norm_gather_stats_with_counts": batch_norm_gather_stats,
    "batch_norm_elemt": batch_norm_elemt,
    "batch_norm_backward_reduce": batch_norm_backward_reduce,
    "batch_norm_backward_elemt": batch_norm_backward_elemt,
    "cudnn_grid_sampler": lambda x, grid: aten.grid_sampler_2d(x, grid, 0, 0, True),
    "cudnn_batch_norm": aten.native_batch_norm,
    "cudnn_batch_norm_backward": lambda x, g, *a: aten.native_batch_norm_backward(g, x, *a[:5], 1, a[5], [1] * 3),
}
WITHOUT_KERNEL = ("empty", "new_empty", "record_stream", "is_pinned", "_pin_memory", "set_", "resize_", "_local_scalar")
# The CUDA code of these reads the size of its output back from a kernel.
READS_BACK = {"nonzero", "masked_select", "_unique2", "unique_consecutive", "bincount", "nms", "equal"}


def run_on_cpu(op, args, kwargs, outputs):
    if not op._schema.is_mutable:
        # Like CUDA's kernels, compute in float32 and round the result.
        args = map_aggregate(args, lambda x: x.float() if torch.is_tensor(x) and x.dtype in HALF else x)
    results = CUDA_ONLY.get(op._opname, op)(*args, **kwargs)
    for output, result in zip(leaves(() if op._schema.is_mutable else outputs), leaves(results), strict=False):
        if torch.is_tensor(output) and torch.is_tensor(result) and output.numel() * result.numel():
            output.copy_(result)


class CpuKernels(TorchDispatchMode):
    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        kwargs, name = kwargs or {}, op._opname
        devices = [getattr(leaf, "device", leaf) for leaf in leaves((args, kwargs))]
        gpu = next((device for device in devices if isinstance(device, torch.device) and device.type == "cuda"), None)
        if gpu is None or op.namespace not in ("aten", "torchvision") or name.startswith(WITHOUT_KERNEL):
            return op(*args, **kwargs)
        if torch._C._dispatch_has_kernel_for_dispatch_key(op.name(), "CompositeImplicitAutograd"):  # in inference mode
            with self:
                return op._op_dk(torch._C.DispatchKey.CompositeImplicitAutograd, *args, **kwargs)
        if op.is_view or torch.Tag.inplace_view in op.tags or name == "_unsafe_view":
            return op(*args, **kwargs)
        indices = leaves(args[1]) if name in ("index", "index_put", "index_put_", "_index_put_impl_") else ()
        if name in READS_BACK or any(index is not None and index.dtype == torch.bool for index in indices):
            if not args[0].is_cuda:
                return op(*args, **kwargs)  # raises torch's own error
            torch.cuda.current_stream().synchronize()
            results = op(*map_aggregate(args, on_host), **kwargs)
            results = map_aggregate(results, lambda x: x.to(gpu, non_blocking=True) if torch.is_tensor(x) else x)
            return args[0] if op._schema.is_mutable else results
        # CUDA's code may copy from temporaries, which no kernel has filled.
        driver.mute_copies(True)
        try:
            outputs = op(*args, **kwargs)
        finally:
            driver.mute_copies(False)
        kwargs = {key: value for key, value in kwargs.items() if key not in ("pin_memory", "non_blocking")}
        launch(partial(run_on_cpu, op, *map_aggregate((args, kwargs, outputs), on_host)))
        return outputs


class Graph(torch.cuda.CUDAGraph):
    def capture_end(self):
        self.kernels, captured_kernels[:] = captured_kernels[:], []
        super().capture_end()

    def replay(self):
        super().replay()
        with torch._C._DisableTorchDispatch(), torch.no_grad():
            for kernel in self.kernels:
                kernel()


def run_thread(thread, run=threading.Thread.run):
    """Compute values in the thread of ``DistContext.without_timeout`` too, because a dispatch mode is thread-local."""
    works_for_rank = torch.distributed.is_initialized() and thread.name.startswith("ThreadPoolExecutor")
    with CpuKernels() if works_for_rank else nullcontext():
        run(thread)


def install():
    """Compute values for the rest of the process, in this thread and in autograd's."""
    ctypes.c_int.in_dll(driver, "has_values").value = 1
    torch.cuda.CUDAGraph = Graph
    for backend in ("flash", "mem_efficient", "cudnn"):  # Only the plain attention has CPU kernels.
        getattr(torch.backends.cuda, f"enable_{backend}_sdp")(False)
    run = InterpretedFunction.run
    InterpretedFunction.run = lambda *args, **kwargs: launch(partial(run, *map(on_host, args), **kwargs))
    threading.Thread.run = run_thread
    CpuKernels().__enter__()
