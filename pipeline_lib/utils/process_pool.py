"""Run tasks in a process pool whose workers and their children never outlive the caller."""

import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from typing import TypeVar

import psutil

from pipeline_lib.utils.cpu import isolated_workers
from pipeline_lib.utils.platforms import keep_freed_memory, kill_children_on_exit

# This is the limit of ProcessPoolExecutor on Windows.
_MAX_WORKERS = 61
_POLL_SECONDS = 0.5

Task = TypeVar("Task")
Result = TypeVar("Result")


def _start_worker(lifeline: Connection) -> None:
    """Exit as soon as the parent closes its end of the pipe, which also happens if the parent is killed."""

    def exit_with_parent() -> None:
        try:
            with suppress(OSError):
                lifeline.poll(None)
            # A decoder that is stalled would not notice that its pipe has been closed.
            for child in psutil.Process().children(recursive=True):
                with suppress(psutil.Error):
                    child.kill()
        finally:
            os._exit(1)

    # The terminal sends Ctrl-C to every process, but only the parent should report it.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    kill_children_on_exit()
    threading.Thread(target=exit_with_parent, daemon=True).start()
    keep_freed_memory()


@contextmanager
def spawned_pool(num_workers: int) -> Iterator[ProcessPoolExecutor]:
    """Yield a pool of spawned processes, which are stopped immediately if the block raises or the caller is killed."""
    context = multiprocessing.get_context("spawn")
    lifeline, parent_end = context.Pipe(duplex=False)
    # Creating the pool starts a helper process of multiprocessing.
    with isolated_workers():
        pool = ProcessPoolExecutor(num_workers, context, _start_worker, (lifeline,))

    with lifeline, pool, parent_end:
        yield pool
        pool.shutdown()


def map_unordered(
    function: Callable[[Task], Result], tasks: Sequence[Task], num_workers: int, on_wait: Callable[[], None]
) -> Generator[tuple[Task, Result], None, None]:
    """Apply a function to tasks in spawned processes, and yield each task with its result as soon as it finishes.

    The workers do not import the caller's main module, so this also works in notebooks and in scripts without an
    ``if __name__ == "__main__"`` guard. An error, Ctrl-C or closing the generator stops all workers immediately.

    Args:
        function: A picklable function.
        tasks: Its arguments, which are started in this order.
        num_workers: The number of processes.
        on_wait: Called about twice per second, for example to update a progress bar.

    Raises:
        BrokenExecutor: If a worker process dies.
    """
    num_workers = min(num_workers, _MAX_WORKERS)
    waiting = list(reversed(tasks))
    running: dict[Future[Result], Task] = {}

    with spawned_pool(num_workers) as pool:
        while waiting or running:
            while waiting and len(running) < num_workers:
                task = waiting.pop()
                with isolated_workers():
                    running[pool.submit(function, task)] = task
            for future in wait(running, _POLL_SECONDS, FIRST_COMPLETED).done:
                yield running.pop(future), future.result()
            on_wait()
