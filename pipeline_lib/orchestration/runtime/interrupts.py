"""Stop Snakemake's jobs on Ctrl-C, at a time limit, or when ``flowdistill run`` is killed."""

import logging
import os
import signal
import threading
import time
from contextlib import suppress
from types import FrameType

import psutil

from pipeline_lib.utils.caches import PACKAGE_NAMES

logger = logging.getLogger(__name__)

WATCHER = "FLOWDISTILL_WATCHER"
"""The environment variable with the id of the process that has started Snakemake and shows its progress."""
PATIENCE_SECONDS = 1.0
"""Grace period for jobs to exit, since a terminal sends Ctrl-C to them too."""
LIMIT_SECONDS = 20.0
"""Time allowed for a training job to finish its step and save a checkpoint before it is killed."""
INTERRUPTED = threading.Event()
"""Set once this process has been interrupted."""


def end_jobs_on_interrupt() -> None:
    """Forward SIGINT to this process's jobs.

    If only Snakemake receives SIGINT (``kill -INT``, a supervisor), it just waits for its jobs to finish.
    """
    handler = signal.getsignal(signal.SIGINT)
    # A shell starts background commands with SIGINT ignored, but `kill -INT` has to stop them too.
    has_custom_handler = handler not in (signal.default_int_handler, signal.SIG_IGN)
    if threading.current_thread() is not threading.main_thread() or has_custom_handler:
        return

    def handle(number: int, frame: FrameType | None) -> None:
        INTERRUPTED.set()
        threading.Thread(target=_end_jobs, daemon=True).start()
        signal.default_int_handler(number, frame)

    signal.signal(signal.SIGINT, handle)


def interrupt_after(minutes: float) -> None:
    """Interrupt this process and its jobs after ``minutes``, like Ctrl-C. Call it from the main thread."""
    end_jobs_on_interrupt()
    main = threading.get_ident()

    def interrupt() -> None:
        logger.info(f"Time limit reached (time_limit_minutes: {minutes:g}). Run the same command again to resume.")
        signal.pthread_kill(main, signal.SIGINT)

    timer = threading.Timer(60 * minutes, interrupt)
    timer.daemon = True
    timer.start()


def interrupt_with_watcher() -> None:
    """Stop this process and its jobs if the parent ``flowdistill`` command dies. Call this from the main thread."""
    watcher = os.environ.get(WATCHER)
    if not watcher:
        return
    # Jobs inherit the variable, and the ID means nothing on another machine.
    os.environ[WATCHER] = ""
    main = threading.get_ident()

    def watch() -> None:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(int(watcher))
            while process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                time.sleep(0.2)
        signal.pthread_kill(main, signal.SIGINT)

    threading.Thread(target=watch, daemon=True).start()


def _job_processes() -> list[psutil.Process]:
    """Return the descendant processes that run this project's commands, and their descendants."""
    processes = []
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            # Scheduler commands such as scancel must be allowed to finish, but a wrapper could wait for hours.
            words = child.cmdline()
            is_wrapper = any(word.endswith("slurm_commands.py") for word in words)
            if is_wrapper or set(PACKAGE_NAMES) & set(words):
                processes += [child, *child.children(recursive=True)]
    return processes


def _end_jobs() -> None:
    deadline = time.monotonic() + LIMIT_SECONDS
    time.sleep(PATIENCE_SECONDS)
    signaled: set[int] = set()
    while True:
        for process in _job_processes():
            with suppress(psutil.Error):
                if time.monotonic() > deadline:
                    process.kill()
                elif process.pid not in signaled:
                    signaled.add(process.pid)
                    process.terminate()
        time.sleep(0.2)
