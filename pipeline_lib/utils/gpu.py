"""Allocate one machine's GPUs to jobs: ``python -m pipeline_lib.utils.gpu COUNT COMMAND …``.

Local jobs would otherwise all use the first GPU. This wrapper waits until ``COUNT`` GPUs are free, sets
``CUDA_VISIBLE_DEVICES`` and execs the command. Each GPU is locked by a named socket, which the kernel releases when the
command and all its children have exited. A range such as ``1-8`` takes one to eight GPUs, as many as are idle.
On a cluster the scheduler allocates GPUs instead.

GPUs are selected by UUID, because nvidia-smi numbers them by PCI bus while CUDA puts the fastest first.
"""

import errno
import json
import os
import random
import re
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from itertools import takewhile
from typing import NamedTuple, NoReturn

from pipeline_lib.utils.caches import python_environment
from pipeline_lib.utils.errors import UserError

# The hardware that a job runs on is not part of its cache key.
EXCLUDE_FROM_FINGERPRINT = True

CORES_PER_GPU = 17
"""The most cores that a GPU job can use: 16 data loader workers and the main process."""

GPU_WARNING = "FLOWDISTILL_GPU_WARNING"
"""The environment variable with a warning that the job logs, because only the job's warnings reach the terminal."""

HOLDS_GPUS = "FLOWDISTILL_HOLDS_GPUS"
"""The environment variable that tells a job that the workflow has reserved its GPUs."""

GPU_STATUS = "FLOWDISTILL_GPU_STATUS"
"""The environment variable in which subprocesses inherit the result of ``gpu_status``."""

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


class GpuMemory(NamedTuple):
    """A GPU's memory in MiB. Both values are 0 if the driver does not report them, as for a MIG instance."""

    used: int
    total: int

    @property
    def is_idle(self) -> bool:
        """Whether no other program seems to compute on the GPU."""
        return self.used < _IDLE_MIB

    @property
    def is_full(self) -> bool:
        """Whether so much memory is in use that a job would probably not fit."""
        return not self.is_idle and 2 * self.used > self.total


def _query_mib(column: str) -> dict[str, int]:
    rows = re.findall(r"^(\S+), (\d+) MiB$", _query_gpus(f"uuid,{column}"), re.MULTILINE)
    return {uuid: int(mib) for uuid, mib in rows}


def gpu_memory(gpus: Mapping[str, str]) -> dict[str, GpuMemory]:
    """Return the memory of each entry of ``visible_gpus``, starting with the GPU that has the least in use."""
    used = _query_mib("memory.used")
    total = _query_mib("memory.total")
    names = sorted(gpus, key=lambda name: used.get(gpus[name], 0))
    return {name: GpuMemory(used.get(gpus[name], 0), total.get(gpus[name], 0)) for name in names}


def visible_gpus() -> dict[str, str]:
    """Map the ``CUDA_VISIBLE_DEVICES`` name of each visible GPU to its UUID."""
    installed = dict(re.findall(r"^(\d+), (\S+)$", _query_gpus("index,uuid"), re.MULTILINE))
    variable = os.environ.get("CUDA_VISIBLE_DEVICES")
    if variable is None:
        return installed
    # Like CUDA, ignore everything from the first invalid name on. Examples are -1, and the NoDevFiles that SLURM sets
    # for a job without GPUs.
    gpus = {}
    for name in takewhile(re.compile(r"\d|GPU-|MIG-").match, variable.replace(",", " ").split()):
        # CUDA also accepts the start of a UUID.
        uuids = [uuid for index, uuid in installed.items() if name == index or uuid.startswith(name)]
        gpus[name] = uuids[0] if len(uuids) == 1 else name
    return gpus


def installed_driver() -> str:
    """Return the version of the NVIDIA driver, such as ``550.54.15``, or "" without one."""
    match = re.search(r"^\d+(\.\d+)+$", _query_gpus("driver_version"), re.MULTILINE)
    return match[0] if match else ""


class GpuStatus(NamedTuple):
    """What PyTorch reports about this machine's GPU.

    Attributes:
        problem: Why PyTorch cannot use it and what to do, or "" if it can or there is no GPU.
        name: Its model, or "" if that is unknown.
        bandwidth: Its memory bandwidth in GB/s, or 0 if that is unknown.
    """

    problem: str = ""
    name: str = ""
    bandwidth: float = 0.0


def gpu_status() -> GpuStatus:
    """Ask PyTorch about the visible GPUs, once for a command and all its subprocesses.

    This uses a subprocess, because a process that has initialized CUDA cannot fork workers that use it.
    """
    uuids = set(visible_gpus().values())
    if not uuids:
        return GpuStatus()

    known = json.loads(os.environ.get(GPU_STATUS, "{}"))
    # A cluster job inherits the variable from a machine with other GPUs.
    if not uuids.issubset(known.get("uuids", ())):
        command = [sys.executable, "-m", "pipeline_lib.utils.device"]
        probe = subprocess.run(command, env=python_environment(), capture_output=True, text=True, check=False)
        # If torch does not even load here, it still may in the jobs' conda environment, and they check their GPU too.
        status = {} if probe.returncode else json.loads(probe.stdout.splitlines()[-1])
        known = {"uuids": sorted(uuids), "status": status}
        os.environ[GPU_STATUS] = json.dumps(known)
    return GpuStatus(**known["status"])


def usable_gpus() -> dict[str, str]:
    """Return ``visible_gpus``, or none if PyTorch cannot use them."""
    return {} if gpu_status().problem else visible_gpus()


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
    """Wait for free GPUs, and lock the emptiest ones until this process and its children exit.

    GPUs are locked by UUID, because two cluster jobs on one machine may each call a different GPU 0. A GPU that another
    program has filled is taken only if waiting for our other jobs would not free enough GPUs either. In that case,
    ``GPU_WARNING`` is set.

    Args:
        count: Number of GPUs to wait for.
        gpus: The UUID of each GPU, as ``visible_gpus`` returns them.
        max_count: Lock up to this many if more are idle.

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
    had_no_choice = False
    while True:
        memory = gpu_memory(gpus)
        locks = {name: descriptor for name in memory if (descriptor := _lock(gpus[name])) is not None}
        candidates = [name for name in locks if not memory[name].is_full]
        num_held_by_others = len(gpus) - len(locks)
        has_no_choice = len(candidates) + num_held_by_others < count
        # Look twice, because the memory may be that of a job that has just ended.
        if has_no_choice and had_no_choice:
            candidates += [name for name in locks if memory[name].is_full]
        had_no_choice = has_no_choice

        num_idle = sum(memory[name].is_idle for name in candidates)
        # Take all or nothing, because two jobs that each hold a part of what they need would deadlock.
        chosen = candidates[: max(count, min(num_idle, max_count))] if len(candidates) >= count else []
        for name, descriptor in locks.items():
            if name in chosen:
                os.set_inheritable(descriptor, True)
            else:
                os.close(descriptor)
        if chosen:
            full = [f"{memory[name].used} MiB of GPU {name}" for name in chosen if memory[name].is_full]
            if full:
                os.environ[GPU_WARNING] = f"warning: other programs use {' and '.join(full)}, so memory may run out"
            return [name for name in gpus if name in chosen]

        if not has_logged and time.monotonic() - start > 10:
            has_logged = True
            print(f"waiting for {count} of the GPUs {', '.join(gpus)}, which are in use", file=sys.stderr, flush=True)
        # The delay varies, so that two waiting jobs do not keep trying the locks at the same moment.
        time.sleep(random.uniform(0.3, 0.7))


def main(words: list[str]) -> NoReturn:
    """Lock the number of GPUs given by the first argument, then exec the remaining arguments."""
    counts = re.fullmatch(r"([1-9]\d*)(?:-(\d+))?", words[0]) if len(words) >= 2 else None
    if counts is None:
        print("usage: python -m pipeline_lib.utils.gpu COUNT[-MAX] COMMAND [ARGUMENT …]", file=sys.stderr)
        sys.exit(2)
    count = int(counts[1])
    max_count = int(counts[2] or 0)
    visible = visible_gpus()
    try:
        held = hold(count, visible, max_count)
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(visible[name] for name in held)
    os.environ[HOLDS_GPUS] = "1"
    # torchrun's default for --nproc-per-node.
    os.environ["PET_NPROC_PER_NODE"] = str(len(held))
    print(f"GPU {', '.join(held)} of {', '.join(visible)}", file=sys.stderr, flush=True)
    os.execvp(words[1], words[1:])


if __name__ == "__main__":
    main(sys.argv[1:])
