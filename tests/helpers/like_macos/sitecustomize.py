"""Disable the features that macOS lacks, in every Python process that has this folder on its ``PYTHONPATH``."""

import errno
import fcntl
import multiprocessing
import os
import resource
import sys

del os.sched_getaffinity, os.sched_setaffinity, os.posix_fallocate, os.posix_fadvise, os.fdatasync
del resource.prlimit, errno.EREMOTEIO, fcntl.F_SETPIPE_SZ
# macOS has fork, but its system libraries crash in the child.
del os.fork
multiprocessing.set_start_method("spawn")
sys.modules["triton"] = None


def hide_proc(event: str, arguments: tuple) -> None:
    """Hide ``/proc`` from this package. Other libraries, such as psutil, have their own code for macOS."""
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc"):
        frame = sys._getframe(1)
        while frame.f_globals["__name__"].startswith("pathlib"):
            frame = frame.f_back
        if frame.f_globals["__name__"].startswith(("pipeline_lib", "flowdistill")):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


sys.addaudithook(hide_proc)
