"""Stop Snakemake, its jobs and their children on Ctrl-C or at the time limit."""

import logging
import signal
import threading
import time
from types import FrameType

import psutil

logger = logging.getLogger(__name__)

PATIENCE_SECONDS = 1.0
"""Grace period for jobs to exit, since a terminal sends Ctrl-C to them too."""
LIMIT_SECONDS = 20.0
"""Time for a training to finish its step and save. After that it is killed and resumes from its last checkpoint."""


def end_jobs_on_interrupt() -> None:
    """Forward SIGINT to this process's jobs.

    If only Snakemake receives SIGINT (``kill -INT``, a supervisor), it just waits for its jobs to finish.
    """
    earlier = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or earlier != signal.default_int_handler:
        return

    def handle(number: int, frame: FrameType | None) -> None:
        threading.Thread(target=_end_jobs, daemon=True).start()
        signal.default_int_handler(number, frame)

    signal.signal(signal.SIGINT, handle)


def interrupt_after(minutes: float) -> None:
    """Interrupt this process and its jobs after ``minutes``, like Ctrl-C. Call it from the main thread."""
    # A shell starts commands in its background with SIGINT ignored.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        end_jobs_on_interrupt()
    main = threading.get_ident()

    def interrupt() -> None:
        logger.info(f"Time limit reached (time_limit_minutes: {minutes:g}). Run the same command again to resume.")
        signal.pthread_kill(main, signal.SIGINT)

    timer = threading.Timer(60 * minutes, interrupt)
    timer.daemon = True
    timer.start()


def jobs_of_this_process() -> list[psutil.Process]:
    """Return the descendant processes that run this package's commands, and their descendants."""
    processes: dict[int, psutil.Process] = {}
    for child in psutil.Process().children(recursive=True):
        try:
            # A cluster's own commands (scancel) have to finish.
            if "pipeline_lib" in child.cmdline():
                processes |= {process.pid: process for process in (child, *child.children(recursive=True))}
        except psutil.Error:
            continue
    return list(processes.values())


def _end_jobs() -> None:
    start = time.monotonic()
    time.sleep(PATIENCE_SECONDS)
    signaled: set[int] = set()
    while True:
        is_late = time.monotonic() - start > LIMIT_SECONDS
        for process in jobs_of_this_process():
            try:
                if is_late:
                    process.kill()
                elif process.pid not in signaled:
                    signaled.add(process.pid)
                    process.terminate()
            except psutil.Error:
                continue
        time.sleep(0.2)
