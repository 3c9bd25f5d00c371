"""Entry point of ``flowdistill``: set up the process, run a command, and turn errors into messages."""

import errno
import gc
import io
import os
import sys
import threading
from collections.abc import Sequence
from types import TracebackType
from typing import Any, NoReturn

from pipeline_lib.artifacts.progress import log_to_stderr
from pipeline_lib.cli.errors import report_errors
from pipeline_lib.utils.errors import NO_ROOM
from pipeline_lib.utils.platforms import interrupt_self, keep_freed_memory, prepare_console, require_posix

EXCLUDE_FROM_FINGERPRINT = True


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; return its exit status (2 for a user's mistake, 1 for a fault of the machine)."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    # Set before torch loads OpenMP, because threads that spin while they wait slow down other jobs on the same cores.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    keep_freed_memory()
    log_to_stderr()
    # Jobs run in minimal environments, which have neither Typer nor Rich.
    if words[:1] == ["job"]:
        return report_errors(_run_job, words[1:])
    from pipeline_lib.cli import app

    return report_errors(app.run, words)


def _run_job(words: list[str]) -> int:
    require_posix("The training workflow")
    from pipeline_lib.cli import stages

    return stages.run_job(words)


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


def script() -> NoReturn:
    """Run the ``flowdistill`` command and exit."""
    prepare_console()
    if not sys.stderr.isatty():
        # A job's log is usually on the same disk as its output, so the two fill up together.
        log = io.BufferedWriter(_LossyFile(2, "wb", closefd=False))
        sys.stderr = io.TextIOWrapper(log, sys.stderr.encoding, "backslashreplace", line_buffering=True)
    sys.excepthook = _print_uncaught
    sys.unraisablehook = _repeat_interrupt

    # Importing torch creates a million objects, which the default threshold scans many times.
    gc.set_threshold(50_000)
    status = main()
    # Python would search all of torch's objects for cycles before it ends, which costs every job most of a second.
    gc.freeze()
    sys.exit(status)


if __name__ == "__main__":
    script()
