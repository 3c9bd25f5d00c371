"""A simulated GPU, on which torch's real CUDA code runs: allocator, autocast, graphs, NCCL and Triton's compiler.

``driver.c`` replaces NVIDIA's libraries, and ``cpu_kernels.py`` computes the values. This finds tensors on the wrong
device, host synchronizations, illegal captures, mismatched collectives and memory use (without cuDNN's workspaces). It
says nothing about the speed or rounding of real kernels, or about races between streams.
"""

import ctypes
import gc
import hashlib
import importlib
import multiprocessing
import os
import re
import subprocess
import tempfile
from concurrent.futures import FIRST_EXCEPTION, ProcessPoolExecutor, wait
from contextlib import suppress
from functools import cache
from importlib.metadata import distribution, version
from pathlib import Path
from unittest.mock import patch

import pytest
from surroundings import require

from pipeline_lib.utils.caches import private_folder

HERE = Path(__file__).parent
COUNTERS = ("launches", "syncs", "captures", "replays", "collectives", "devices_used")


@cache
def build() -> Path:
    """Compile ``driver.c`` once, with a stub that returns success for every other function that is called.

    The current test is skipped if this machine cannot build it.
    """
    site = Path(distribution("torch").locate_file(""))
    if not (site / "torch/lib/libc10_cuda.so").exists():
        pytest.skip("needs PyTorch's CUDA build to simulate a GPU; `make install` provides it on Linux")
    require("gcc", "nm")
    if subprocess.run(["gcc", "-E", "-include", "stdlib.h", "-xc", os.devnull], capture_output=True).returncode:
        pytest.skip("needs the headers of the C library; install them with `apt install libc6-dev`")

    key = hashlib.sha256((HERE / "driver.c").read_bytes() + Path(__file__).read_bytes()).hexdigest()[:16]
    folder = private_folder() / f"simulated-gpu-{version('torch')}-{key}"
    if not folder.exists():
        libraries = [*site.glob("torch/lib/lib*.so"), *site.glob("torchvision/_C*.so")]
        symbols = subprocess.check_output(["nm", "-Du", *libraries])
        symbols += (site / "triton/backends/nvidia/driver.c").read_bytes() + b" cuInit nvmlInit "
        symbols += b" ".join(re.findall(rb"nvml[A-Z]\w+", (site / "torch/lib/libc10_cuda.so").read_bytes()))
        names = set(re.findall(r"\b(?:cu|cuda|__cuda|cublas|cudnn|nccl|nvml)[A-Z]\w+", symbols.decode()))
        # The real libraries can report their versions and error messages.
        names = [name for name in names if not re.search(r"Get(Cudart)?Version$|cudnnGetProperty|Error", name)]
        stubs = "".join(f"__attribute__((weak)) int {name}(void) {{ return 0; }}\n" for name in names)
        includes = [f"-I{site}/nvidia/cu13/include", f"-I{site}/triton/backends/nvidia/include"]
        library = Path(tempfile.mkdtemp(dir=folder.parent), "libcuda.so.1")
        options = ["-shared", "-fPIC", "-Wl,-soname,libcuda.so.1,-Bsymbolic", "-o", library]
        subprocess.run(["gcc", *options, *includes, HERE / "driver.c", "-xc", "-"], input=stubs.encode(), check=True)
        library.with_name("libnvidia-ml.so.1").symlink_to(library.name)
        with suppress(OSError):  # Another process was faster.
            library.parent.rename(folder)
    return folder


def environment(num_gpus: int = 1, values: bool = True) -> dict[str, str]:
    """Return the variables with which a command and all its subprocesses see simulated GPUs of 80 GiB."""
    folder, paths = build(), [*[HERE] * values, HERE.parent, HERE.parent / "helpers", HERE.parents[1]]
    return {
        "LD_PRELOAD": str(folder / "libcuda.so.1"),
        **dict.fromkeys(("LD_LIBRARY_PATH", "TRITON_LIBCUDA_PATH"), str(folder)),
        "TRITON_CACHE_DIR": str(folder.with_name("simulated-gpu-triton")),
        "TRITON_INTERPRET": str(int(values)),  # Compiled kernels are launched, but compute nothing.
        "PYTHONPATH": os.pathsep.join(map(str, paths)),
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(num_gpus))),
        "SIMULATED_GPU_MIB": str(80 * 1024),
        "PYTORCH_NVML_BASED_CUDA_CHECK": "1",  # Otherwise checking for a GPU would prevent forking.
        **dict.fromkeys(("OMP_NUM_THREADS", "PYTHONFAULTHANDLER"), "1"),
    }


def counters() -> dict[str, int]:
    """Return what this process has asked of the driver so far. ``devices_used`` is a bit mask."""
    values = (ctypes.c_long * len(COUNTERS)).in_dll(ctypes.CDLL("libcuda.so.1"), "counters")
    return dict(zip(COUNTERS, values, strict=True))


def on_gpus(function, *args, world_size: int = 1, values: bool = True, **variables: str) -> list:
    """Call a module-level function in one new process per GPU, as torchrun would, and return the results by rank.

    Without ``values`` all results read as zero, and a step of any size takes a fraction of a second. DDP needs values.
    """
    return server().submit(_fork_ranks, function, args, world_size, values, variables).result()


@cache
def server() -> ProcessPoolExecutor:
    """Start the process from which all ranks are forked, so that torch is imported only once."""
    pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
    with patch.dict(os.environ, environment(values=False), TRITON_INTERPRET="1"):
        pool.submit(gc.set_threshold, 50_000).result()
        pool.submit(exec, "import torch._dynamo, torch.utils.tensorboard").result()
        # Otherwise the garbage collector of each rank would visit, and thereby copy, all objects of these imports.
        pool.submit(gc.freeze).result()
    return pool


def _fork_ranks(function, args, world_size, values, variables) -> list:
    from real_processes import free_port

    variables = {"CUDA_VISIBLE_DEVICES": ",".join(map(str, range(world_size))), **variables}
    variables |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(world_size))
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GLOO_SOCKET_IFNAME": "lo"}
    with ProcessPoolExecutor(world_size, multiprocessing.get_context("fork")) as pool:
        ranks = [pool.submit(_run_rank, function, args, rank, values, variables) for rank in range(world_size)]
        done, waiting = wait(ranks, timeout=600, return_when=FIRST_EXCEPTION)
        for process in multiprocessing.active_children() if waiting else ():
            process.kill()
        return [rank.result() for rank in sorted(ranks, key=lambda rank: rank not in done)]


def _run_rank(function, args, rank, values, variables):
    os.environ |= variables | dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank))
    if values:
        importlib.import_module("simulated_gpu.cpu_kernels").install()
    return function(*args)
