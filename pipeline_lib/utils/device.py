"""Resolve ``hardware.device`` and the number of data loader workers for this machine."""

import logging
import os
import re
from typing import Literal

import torch

from pipeline_lib.utils.cpu import cores
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import CORES_PER_GPU, installed_driver, visible_gpus

logger = logging.getLogger(__name__)


# The errors that torch raises on a machine without a GPU. A broken driver can cause them too.
_WITHOUT_GPU = (
    "Found no NVIDIA driver",
    "No CUDA GPUs are available",
    "CUDA driver initialization failed, you might not have a CUDA gpu",
    "Torch not compiled with CUDA",
)


def _unusable() -> str:
    """Explain why torch cannot use this machine's GPU; return "" if it can or there is none."""
    reason = ""
    if torch.cuda.is_available():
        # For a GPU that is too old, torch only warns at this point and then fails at the first kernel.
        compiled = [int(number) for number in re.findall(r"sm_(\d+)", " ".join(torch.cuda.get_arch_list()))]
        major, minor = torch.cuda.get_device_capability()
        if 10 * major + minor < min(compiled, default=0):
            reason = f"it was not built for {torch.cuda.get_device_name()}, compute capability {major}.{minor}"
    else:
        try:
            torch.cuda.init()  # type: ignore[no-untyped-call]
        except (RuntimeError, AssertionError) as error:
            message = str(error)
            if not message.startswith(_WITHOUT_GPU) or visible_gpus():
                # The driver's own error comes last: "… cudaGetDeviceCount(). … Error 803: …".
                start = message.find("Error ")
                reason = message[start:] if start > 0 else message.partition(". ")[0]
    return _with_requirements(reason) if reason else ""


def _with_requirements(reason: str) -> str:
    """Extend an error message with the installed driver and torch build, and with the driver that each build needs."""
    build = f"CUDA {torch.version.cuda}" if torch.version.cuda else "the CPU only"
    # Minimum drivers: docs.nvidia.com/deploy/cuda-compatibility/minor-version-compatibility.html, Table 1.
    return (
        f"torch cannot use the GPU here ({reason}). NVIDIA driver: {installed_driver() or 'not found'}; torch "
        f"{torch.__version__} is built for {build}. The build for CUDA 13 needs driver 580, and the one for CUDA 12.6 "
        "needs driver 525 (docs/cluster-reference.md). Restart the machine if its driver was just updated"
    )


def _was_given_gpus() -> bool:
    """Return whether SLURM, the workflow or the user has assigned GPUs to this process."""
    # Outside of a cluster, a user who installed the CPU build of torch evidently wants to run on the CPU.
    if torch.version.cuda is None and "SLURM_JOB_ID" not in os.environ:
        return False
    return bool(os.environ.get("CUDA_VISIBLE_DEVICES") and visible_gpus())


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
        request = "hardware.device: cuda" if name == "cuda" else "This job was given a GPU"
        problem = unusable or _with_requirements("no GPU is visible")
        raise UserError(f"{request}, but {problem}. To run on the CPU, set hardware.device: cpu (or --device cpu).")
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
