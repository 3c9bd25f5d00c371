"""Count the CPU cores that a process may use, and choose how worker processes start."""

import math
import multiprocessing
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.context import BaseContext
from pathlib import Path
from types import ModuleType

from pipeline_lib.utils.platforms import CAN_FORK, IGNORE_WORKING_FOLDER

# The hardware that a job runs on is not part of its cache key.
EXCLUDE_FROM_FINGERPRINT = True

CONTROL_GROUP = Path("/sys/fs/cgroup")
_MAIN_MODULE_LOCK = threading.RLock()


def cores() -> int:
    """Return the number of cores that the workflow reserved for this job, or all cores outside of the workflow.

    A container's CPU quota (``docker run --cpus 2``) is respected.
    """
    reserved = int(os.environ.get("PIPELINE_CORES", 0))
    if reserved:
        return reserved
    return min(visible_cores(), _container_quota() or visible_cores())


def visible_cores() -> int:
    """Return the number of cores that this process can be scheduled on, as ``snakemake --cores all`` counts them."""
    # Python exposes the affinity mask only on Linux.
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def worker_context(preload: Sequence[str] = ()) -> BaseContext:
    """Return a ``multiprocessing`` context whose workers inherit no threads or locks.

    On Linux they are forked from a server that has imported the modules in ``preload``. Elsewhere they are spawned,
    because macOS's system libraries crash after a fork.
    """
    if not CAN_FORK:
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    if preload:
        context.set_forkserver_preload(list(preload))
    return context


@contextmanager
def isolated_workers() -> Iterator[None]:
    """Keep the workers that start inside this block from importing the user's script or searching the working folder.

    By default, ``multiprocessing`` runs the main module again in each worker, which breaks any script that lacks an
    ``if __name__ == "__main__"`` guard. The workers cannot receive functions or classes that the script defines.
    A worker also starts with the working folder on ``sys.path``, where a file could replace a standard module.
    """
    with _MAIN_MODULE_LOCK:
        main_module = sys.modules["__main__"]
        sys.modules["__main__"] = ModuleType("__main__")
        added = {name: value for name, value in IGNORE_WORKING_FOLDER.items() if name not in os.environ}
        os.environ.update(added)
        try:
            yield
        finally:
            sys.modules["__main__"] = main_module
            for name in added:
                del os.environ[name]


def _container_quota() -> int | None:
    """Return the container's CPU quota in cores, rounded up; None if it is unlimited."""
    # cgroup v2 stores the quota and the period in one file, and cgroup v1 in two.
    for names in (("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us")):
        try:
            quota, period = " ".join((CONTROL_GROUP / name).read_text() for name in names).split()
        except (OSError, ValueError):
            continue
        # An unlimited quota is written as `max` in v2 and as -1 in v1.
        return math.ceil(int(quota) / int(period)) if quota.isdecimal() else None
    return None
