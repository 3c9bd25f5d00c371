"""Allocate one machine's GPUs to jobs: ``python -m pipeline_lib.utils.gpu COUNT COMMAND …``.

Local jobs would otherwise all use the first GPU. This wrapper waits until ``COUNT`` GPUs are free, sets
``CUDA_VISIBLE_DEVICES`` and execs the command. Each GPU is locked by a named socket, which the kernel releases when the
command and all its children have exited. A range such as ``1-8`` takes one to eight GPUs, as many as are idle.
On a cluster the scheduler allocates GPUs instead.
"""

import ctypes
import errno
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from importlib.metadata import PackageNotFoundError, version
from itertools import takewhile
from typing import NoReturn

from pipeline_lib.utils.errors import UserError

# The hardware that a job runs on is not part of its cache key.
EXCLUDE_FROM_FINGERPRINT = True

CORES_PER_GPU = 17
"""The most cores that a GPU job can use: 16 data loader workers and the main process."""

# A GPU with more memory in use is considered busy. A desktop environment alone stays below this limit.
_IDLE_MIB = 2048


def _query_gpus(columns: str) -> str:
    """Return nvidia-smi's CSV rows, or "" without a driver. Importing torch would take seconds."""
    try:
        command = ["nvidia-smi", f"--query-gpu={columns}", "--format=csv,noheader"]
        # The exit status is ignored, because it is 14 for a working GPU whose infoROM is damaged.
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout
    except (OSError, subprocess.SubprocessError):
        return ""


def idle_gpus(gpus: Mapping[str, str]) -> dict[str, str]:
    """Return the entries of ``visible_gpus`` whose memory is nearly empty."""
    used_mib = dict(re.findall(r"^(\S+), (\d+) MiB$", _query_gpus("uuid,memory.used"), re.MULTILINE))
    return {name: uuid for name, uuid in gpus.items() if int(used_mib.get(uuid, 0)) < _IDLE_MIB}


def visible_gpus() -> dict[str, str]:
    """Map the ``CUDA_VISIBLE_DEVICES`` name of each visible GPU to its UUID."""
    installed = dict(re.findall(r"^(\d+), (\S+)$", _query_gpus("index,uuid"), re.MULTILINE))
    variable = os.environ.get("CUDA_VISIBLE_DEVICES")
    if variable is None:
        return installed
    # Like CUDA, ignore everything from the first invalid name on. Examples are -1, and the NoDevFiles that SLURM sets
    # for a job without GPUs.
    names = variable.replace(",", " ").split()
    return {name: installed.get(name, name) for name in takewhile(re.compile(r"\d|GPU-|MIG-").match, names)}


def installed_driver() -> str:
    """Return the version of the NVIDIA driver, such as ``550.54.15``, or "" without one."""
    match = re.search(r"^\d+(\.\d+)+$", _query_gpus("driver_version"), re.MULTILINE)
    return match[0] if match else ""


def outdated_driver() -> str | None:
    """Return a warning if the NVIDIA driver is known to be too old for this torch build, else None.

    Unlike ``choose_device`` it does not import torch, so the workflow can warn before any job starts.
    """
    try:
        # A build such as 2.12.1+cu126 may have replaced the default one, whose CUDA runtime then stays installed.
        build = re.search(r"\+cu(\d\d)", version("torch"))
        needed = int(build[1] if build else version("nvidia-cuda-runtime").partition(".")[0])
        driver = ctypes.CDLL("libcuda.so.1")
    except (PackageNotFoundError, OSError):
        return None
    driver_version = ctypes.c_int()
    driver.cuDriverGetVersion(ctypes.byref(driver_version))
    major, minor = divmod(driver_version.value // 10, 100)
    if major >= needed:
        return None
    return (
        f"torch sees no GPU here: it is built for CUDA {needed}, but the driver supports at most {major}.{minor}. "
        f"Update the driver, or install torch for CUDA {major}"
    )


def _lock(uuid: str) -> int | None:
    """Try to lock a GPU; return the socket that holds it, or None if another job has it."""
    lock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        # The leading null byte makes this an abstract socket, whose name is unique across all users of the machine.
        # A lock file would not work, because each user or job may have a different temporary folder.
        lock.bind(f"\0pipeline_lib-gpu-{uuid}")
    except OSError as error:
        lock.close()
        if error.errno != errno.EADDRINUSE:
            raise
        return None
    return lock.detach()


def hold(count: int, gpus: Mapping[str, str], max_count: int = 0) -> list[str]:
    """Wait for free GPUs, and lock them until this process and its children exit.

    GPUs are locked by UUID, because two cluster jobs on one machine may each call a different GPU 0.

    Args:
        count: Number of GPUs to wait for.
        gpus: The UUID of each GPU, as ``visible_gpus`` returns them.
        max_count: Lock up to this many if more are free.

    Returns:
        The keys of the locked GPUs in ``gpus``.
    """
    if count > len(gpus):
        raise UserError(
            f"a job needs {count} GPUs, but {len(gpus)} can be used here ({', '.join(gpus) or 'none'}): "
            "lower hardware.gpus_per_training"
        )

    start = time.monotonic()
    has_logged = False
    while True:
        locks: dict[str, int] = {}
        for gpu, uuid in gpus.items():
            if len(locks) == max(count, max_count):
                break
            descriptor = _lock(uuid)
            if descriptor is not None:
                locks[gpu] = descriptor

        if len(locks) >= count:
            for descriptor in locks.values():
                os.set_inheritable(descriptor, True)
            return list(locks)
        # Release everything, because two jobs that each hold a part of what they need would deadlock.
        for descriptor in locks.values():
            os.close(descriptor)

        if not has_logged and time.monotonic() - start > 10:
            has_logged = True
            print(f"waiting for {count} of the GPUs {', '.join(gpus)}, which are in use", file=sys.stderr, flush=True)
        time.sleep(0.5)


def main(words: list[str]) -> NoReturn:
    """Lock the number of GPUs given by the first argument, then exec the remaining arguments."""
    counts = re.fullmatch(r"([1-9]\d*)(?:-(\d+))?", words[0]) if len(words) >= 2 else None
    if counts is None:
        print("usage: python -m pipeline_lib.utils.gpu COUNT[-MAX] COMMAND [ARGUMENT …]", file=sys.stderr)
        sys.exit(2)
    count = int(counts[1])
    max_count = int(counts[2] or 0)
    visible = visible_gpus()
    idle = idle_gpus(visible) if max_count else {}
    try:
        held = hold(count, idle, max_count=max_count) if len(idle) >= count else hold(count, visible)
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(held)
    # torchrun's default for --nproc-per-node.
    os.environ["PET_NPROC_PER_NODE"] = str(len(held))
    print(f"GPU {', '.join(held)} of {', '.join(visible)}", file=sys.stderr, flush=True)
    os.execvp(words[1], words[1:])


if __name__ == "__main__":
    main(sys.argv[1:])
