"""Resolve ``hardware.device`` and the number of data loader workers for this machine."""

import json
import logging
import os
import re
from typing import Literal

import torch

from pipeline_lib.utils.cpu import cores
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import CORES_PER_GPU, HOLDS_GPUS, GpuStatus, installed_driver, visible_gpus

logger = logging.getLogger(__name__)


# The errors that torch raises on a machine without a GPU. A broken driver can cause them too.
_WITHOUT_GPU = (
    "Found no NVIDIA driver",
    "No CUDA GPUs are available",
    "CUDA driver initialization failed, you might not have a CUDA gpu",
    "Torch not compiled with CUDA",
)
# Minimum drivers: docs.nvidia.com/deploy/cuda-compatibility/minor-version-compatibility.html, Table 1.
_DRIVER_ADVICE = (
    "The build for CUDA 13 needs driver 580, and the one for CUDA 12.6 needs driver 525. Restart the machine if its "
    "driver was just updated"
)


def _unusable() -> str:
    """Explain why torch cannot use this machine's GPUs; return "" if it can or there are none."""
    if torch.cuda.is_available():
        problems = [_missing_kernels(index) for index in range(torch.cuda.device_count())]
        problem = next(filter(None, problems), "")
        if problem and not all(problems):
            problem += ". To use only the other GPUs, list them in CUDA_VISIBLE_DEVICES"
        return problem

    try:
        torch.cuda.init()  # type: ignore[no-untyped-call]
    except (RuntimeError, AssertionError) as error:
        message = str(error)
        if not message.startswith(_WITHOUT_GPU) or visible_gpus():
            # The driver's own error comes last: "… cudaGetDeviceCount(). … Error 803: …".
            start = message.find("Error ")
            return _explain(message[start:] if start > 0 else message.partition(". ")[0], _DRIVER_ADVICE)
    return ""


def _missing_kernels(index: int) -> str:
    """Explain that torch was not built for a GPU, or return "". torch only warns, and fails at the first kernel."""
    major, minor = torch.cuda.get_device_capability(index)
    capability = 10 * major + minor
    architectures = " ".join(torch.cuda.get_arch_list())
    binaries = [int(number) for number in re.findall(r"sm_(\d+)", architectures)]
    ptx = [int(number) for number in re.findall(r"compute_(\d+)", architectures)]

    # A binary runs on later GPUs of the same major version, and the driver compiles PTX for any later GPU.
    has_binary = any(10 * major <= number <= capability for number in binaries)
    has_ptx = any(number <= capability for number in ptx)
    if has_binary or has_ptx or not binaries:
        return ""
    reason = f"it was not built for {torch.cuda.get_device_name(index)}, compute capability {major}.{minor}"
    if capability < min(binaries):
        return _explain(reason, "Install the build for CUDA 12.6, which supports older GPUs")
    return _explain(reason, "Install a build for a newer version of CUDA")


def _explain(reason: str, advice: str) -> str:
    """Format why torch cannot use the GPU, with the installed driver and torch build."""
    build = f"CUDA {torch.version.cuda}" if torch.version.cuda else "the CPU only"
    return (
        f"torch cannot use the GPU here ({reason}). NVIDIA driver: {installed_driver() or 'not found'}; torch "
        f"{torch.__version__} is built for {build}. {advice} (docs/cluster-reference.md)"
    )


def _was_given_gpus() -> bool:
    """Return whether SLURM or the workflow has reserved GPUs for this process."""
    is_scheduled = "SLURM_JOB_ID" in os.environ or HOLDS_GPUS in os.environ
    return bool(is_scheduled and os.environ.get("CUDA_VISIBLE_DEVICES") and visible_gpus())


def choose_device(name: str, *, without_gpu: Literal["refuse", "warn"] = "refuse") -> torch.device:
    """Resolve ``auto``, ``cpu`` or ``cuda`` to a device. ``auto`` picks a GPU if torch can use one.

    Args:
        name: The configured device.
        without_gpu: What to do if torch cannot use a GPU that was asked for or assigned to this process: ``refuse``
            with a ``UserError``, or ``warn`` and fall back to the CPU.
    """
    if name not in ("auto", "cpu", "cuda"):
        raise UserError(
            f"Unknown device {name!r}. Use 'auto', 'cpu' or 'cuda', and set CUDA_VISIBLE_DEVICES to select a GPU."
        )
    if name == "cpu":
        return torch.device("cpu")
    unusable = _unusable()
    if torch.cuda.is_available() and not unusable:
        return torch.device("cuda")

    if without_gpu == "refuse" and (name == "cuda" or _was_given_gpus()):
        request = "The device `cuda` was requested" if name == "cuda" else "This job was given a GPU"
        problem = unusable or _explain("no GPU is visible", _DRIVER_ADVICE)
        remedy = "use the device `cpu` instead" if name == "cuda" else "request no GPU, or set CUDA_VISIBLE_DEVICES=-1"
        raise UserError(f"{request}, but {problem}. To run on the CPU, {remedy}.")
    if unusable and without_gpu == "refuse" and int(os.environ.get("WORLD_SIZE", "1")) > 1:
        # The ranks on other nodes may use their GPUs, and would wait for this one until the timeout.
        raise UserError(f"{unusable}. To run all ranks on the CPU, use the device `cpu`.")
    if name == "cuda" or unusable:
        problem = unusable or "hardware.device: cuda, but no CUDA device here"
        logger.warning(f"warning: {problem}: running on the CPU")
    return torch.device("cpu")


def loader_workers(asked: int | None, device: torch.device, num_processes: int = 1) -> int:
    """Choose the number of DataLoader workers: by default 0 on a CPU, and most cores with a GPU.

    On a CPU, decoding takes a few percent of a step, and a worker on the same cores would cost more than it saves.

    Args:
        asked: The user's choice, or None for the default.
        device: Where the model runs.
        num_processes: Number of local ranks, which share the job's cores.
    """
    if device.type == "cpu":
        return asked or 0
    return max(1, min(CORES_PER_GPU, cores() // num_processes) - 1) if asked is None else asked


def _probe() -> GpuStatus:
    """Compute the answer of ``gpu_status``. This allocates no GPU memory, so it also works while the GPU is busy."""
    problem = _unusable()
    if problem:
        return GpuStatus(problem)
    gpu = torch.cuda.get_device_properties(0)
    # The clock is in kHz and the bus width in bits, and there are two transfers per cycle.
    return GpuStatus(name=gpu.name, bandwidth=2 * gpu.memory_clock_rate * gpu.memory_bus_width / 8 / 1e6)


if __name__ == "__main__":
    print(json.dumps(_probe()._asdict()))
