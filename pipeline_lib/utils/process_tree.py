"""Stop a child process together with the processes that it has started."""

import subprocess
from contextlib import suppress
from typing import Any

import psutil

EXCLUDE_FROM_FINGERPRINT = True

GRACE_SECONDS = 10.0


def stop_process_tree(process: "subprocess.Popen[Any]") -> None:
    """Stop a child process and all of its descendants, and wait until the child has exited.

    On POSIX the child receives SIGTERM and has ``GRACE_SECONDS`` to clean up. Windows has no such signal, so the child
    is killed at once. That loses no finished work, because results are written atomically and locks end with a process.
    """
    if process.poll() is not None:
        return
    descendants = []
    with suppress(psutil.NoSuchProcess):
        descendants = psutil.Process(process.pid).children(recursive=True)

    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(GRACE_SECONDS)
    process.kill()
    for descendant in descendants:
        with suppress(psutil.Error):
            descendant.kill()
    process.wait()
