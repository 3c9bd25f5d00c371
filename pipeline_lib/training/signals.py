"""Graceful shutdown on Ctrl-C and on the signals that a cluster scheduler sends before its time limit."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

EXIT_INTERRUPTED = 75
"""Exit code after a requested stop (EX_TEMPFAIL in sysexits.h), which tells a scheduler to retry the job."""

STOPPING = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1)


class StopRequest:
    """Holder for the number of the received stop signal, or 0 if there was none."""

    def __init__(self) -> None:
        self.signal = 0

    def note(self, number: int, _frame: FrameType | None) -> None:
        """Record the signal and let the current step finish."""
        self.signal = number


@contextmanager
def stop_requests() -> Iterator[StopRequest]:
    """Catch SIGTERM, SIGINT and SIGUSR1 within the context, then restore the previous handlers."""
    request = StopRequest()
    if threading.current_thread() is not threading.main_thread():
        yield request
        return
    previous_handlers = {signum: signal.signal(signum, request.note) for signum in STOPPING}
    try:
        yield request
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
