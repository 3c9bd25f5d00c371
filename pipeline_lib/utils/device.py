"""The device that ``hardware.device`` means on this machine."""

import logging
import re
from typing import Literal

import torch

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import CORES_PER_GPU, cores, visible_gpus

logger = logging.getLogger(__name__)

# Each record says on which device its artifact was computed.
SHAPES_NO_ARTIFACT = True


# What torch says on a machine without a GPU, and some of it also on others.
_WITHOUT_GPU = (
    "Found no NVIDIA driver",
    "No CUDA GPUs are available",
    "CUDA driver initialization failed, you might not have a CUDA gpu",
    "Torch not compiled with CUDA",
)


def _unusable() -> str:
    """Why torch cannot use the GPU that is here, and what helps; empty if it can, or if there is none."""
    reason = ""
    if torch.cuda.is_available():
        # Here torch itself only warns, and fails at the first kernel.
        compiled = [int(number) for number in re.findall(r"sm_(\d+)", " ".join(torch.cuda.get_arch_list()))]
        major, minor = torch.cuda.get_device_capability()
        if 10 * major + minor < min(compiled, default=0):
            reason = f"it was not built for {torch.cuda.get_device_name()}, compute capability {major}.{minor}"
    else:
        try:
            torch.cuda.init()  # type: ignore[no-untyped-call]
        except (RuntimeError, AssertionError) as error:
            told = str(error)
            if not told.startswith(_WITHOUT_GPU) or visible_gpus():
                # The driver's own error stands at the end: "… cudaGetDeviceCount(). … Error 803: …".
                at = told.find("Error ")
                reason = told[at:] if at > 0 else told.partition(". ")[0]
    if not reason:
        return ""
    return (
        f"torch cannot use the GPU here ({reason}). Restart the machine if its driver was just updated; else install "
        "a newer driver, or the torch that fits driver and GPU (docs/cluster.md, Software environments)"
    )


def choose_device(name: str, *, without_gpu: Literal["refuse", "warn"] = "refuse") -> torch.device:
    """The device of ``auto``, ``cpu`` or ``cuda``; ``auto`` is a GPU if there is one that torch can use.

    Args:
        name: as configured.
        without_gpu: what to do if ``cuda`` is configured and there is no such GPU: ``refuse``, or ``warn`` and take
            the CPU.

    Raises:
        UserError: ``cuda`` is configured, there is no such GPU, and that is refused; or it is another name.
    """
    if name not in ("auto", "cpu", "cuda"):
        raise UserError(
            f"there is no device {name!r}: give 'auto', 'cpu' or 'cuda'. CUDA_VISIBLE_DEVICES says which GPU that is."
        )
    if name == "cpu":
        return torch.device("cpu")
    unusable = _unusable()
    if torch.cuda.is_available() and not unusable:
        return torch.device("cuda")
    if name == "cuda" and without_gpu == "refuse":
        raise UserError(f"hardware.device: cuda, but {unusable or 'torch sees no GPU here'}; use auto or cpu")
    if name == "cuda" or unusable:
        told = unusable or "hardware.device: cuda, but no CUDA device here"
        logger.warning(f"warning: {told}: the CPU computes")
    return torch.device("cpu")


def loader_workers(asked: int | None, device: torch.device, num_processes: int = 1) -> int:
    """Number of decoding processes: as asked, else none on the CPU and most of this job's cores beside a GPU.

    On the CPU a job uses only the threads that its rule reserved. Decoding is a few per cent of a step there, and
    another process on the same cores would cost more time than it saves.

    Args:
        asked: a number, or None to choose.
        device: where the network computes.
        num_processes: processes of this job on this machine, which share its cores.
    """
    if device.type == "cpu":
        return asked or 0
    return max(1, min(CORES_PER_GPU, cores() // num_processes) - 1) if asked is None else asked
