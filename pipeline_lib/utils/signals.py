"""Defer signals, so that a process can stop at a point of its own choosing."""

import signal
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager


@contextmanager
def catch_signals(numbers: Iterable[int]) -> Iterator[list[int]]:
    """Defer signals: inside the block, append them to the yielded list instead of running their handlers.

    Python handles signals only in the main thread, so in any other thread the list stays empty.
    """
    received: list[int] = []
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            for number in numbers:
                previous = signal.signal(number, lambda number, _: received.append(number))
                stack.callback(signal.signal, number, previous)
        yield received
