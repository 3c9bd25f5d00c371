"""Set up a process that runs a job of the workflow or a command."""

import atexit
import errno
import gc
import io
import os
import sys
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any, NoReturn

from pipeline_lib.utils.errors import NO_ROOM
from pipeline_lib.utils.platforms import interrupt_self, keep_freed_memory, prepare_console


def prepare_libraries() -> None:
    """Configure OpenMP, Triton and the memory allocator. Call this before torch is imported."""
    # Threads that spin while they wait slow down other jobs on the same cores.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    # This is the default of Triton 3.9, which warns in every job unless it is set.
    os.environ.setdefault("TRITON_DEFAULT_FP_FUSION", "1")
    keep_freed_memory()


def _print_uncaught(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Print a traceback, except for Ctrl-C."""
    if issubclass(kind, KeyboardInterrupt):
        print("interrupted", file=sys.stderr)
    else:
        sys.__excepthook__(kind, error, trace)


def _repeat_interrupt(unraisable: "sys.UnraisableHookArgs") -> None:
    """Send Ctrl-C again if it arrived in a destructor or a fork handler, where Python ignores exceptions."""
    if issubclass(unraisable.exc_type, KeyboardInterrupt):
        threading.Timer(0.1, interrupt_self).start()
    else:
        sys.__unraisablehook__(unraisable)


class _LossyFile(io.FileIO):
    """A log file that drops lines while its disk is full, so that logging never fails a job."""

    def write(self, data: Any, /) -> int:
        """Write the data, or drop it if the disk is full."""
        try:
            return super().write(data) or 0
        except OSError as error:
            if error.errno not in (*NO_ROOM, errno.EFBIG):
                raise
            return len(data)


def _hide_leak_reports() -> None:
    """Close the standard error if Triton is loaded, which lists the objects that ``gc.freeze`` has kept as leaks."""
    if "triton" in sys.modules:
        sys.stderr.flush()
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)


def run_and_exit(main: Callable[[], int]) -> NoReturn:
    """Run ``main`` as the only task of this process, and exit with the status that it returns."""
    prepare_console()
    # Figures only go to files. A notebook passes on its own backend, which this environment may not have.
    os.environ["MPLBACKEND"] = "agg"
    if not sys.stderr.isatty():
        # A job's log is usually on the same disk as its output, so the two fill up together.
        log = io.BufferedWriter(_LossyFile(2, "wb", closefd=False))
        sys.stderr = io.TextIOWrapper(log, sys.stderr.encoding, "backslashreplace", line_buffering=True)
    sys.excepthook = _print_uncaught
    sys.unraisablehook = _repeat_interrupt
    # Exit handlers run in reverse order, so this one follows all that `main` registers.
    atexit.register(_hide_leak_reports)

    # Importing torch creates a million objects, which the default threshold scans many times.
    gc.set_threshold(50_000)
    status = main()
    # Python would search all of torch's objects for cycles before it ends, which costs every job most of a second.
    gc.freeze()
    sys.exit(status)
