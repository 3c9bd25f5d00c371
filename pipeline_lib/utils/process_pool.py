"""Run tasks in a process pool whose workers and their children never outlive the caller."""

import os
import signal
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from multiprocessing.context import SpawnContext, SpawnProcess
from multiprocessing.queues import SimpleQueue
from typing import Any, TypeVar

import psutil

from pipeline_lib.utils.cpu import isolated_workers
from pipeline_lib.utils.platforms import keep_freed_memory, kill_children_on_exit

# This is the limit of ProcessPoolExecutor on Windows.
_MAX_WORKERS = 61
_POLL_SECONDS = 0.5
_GRACE_SECONDS = 5.0

Task = TypeVar("Task")
Result = TypeVar("Result")


def _start_worker(lifeline: Connection) -> None:
    """Exit as soon as the parent closes its end of the pipe, which also happens if the parent is killed."""

    def exit_with_parent() -> None:
        try:
            with suppress(OSError):
                lifeline.poll(None)
            _kill_descendants(os.getpid())
        finally:
            os._exit(1)

    # The terminal sends Ctrl-C to every process, but only the parent should report it.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    kill_children_on_exit()
    threading.Thread(target=exit_with_parent, daemon=True).start()
    keep_freed_memory()


class _TrackingContext(SpawnContext):
    """A context that remembers what a pool creates, because ``ProcessPoolExecutor`` cannot kill its workers."""

    def __init__(self) -> None:
        self.workers: list[SpawnProcess] = []
        self.result_queues: list[SimpleQueue] = []

    def Process(self, *args: Any, **kwargs: Any) -> SpawnProcess:  # type: ignore[override]  # noqa: N802
        self.workers.append(SpawnProcess(*args, **kwargs))
        return self.workers[-1]

    def SimpleQueue(self) -> SimpleQueue:  # noqa: N802
        self.result_queues.append(super().SimpleQueue())
        return self.result_queues[-1]


def _kill_descendants(pid: int) -> None:
    """Kill the processes that a worker has started. A stalled decoder would not notice that its pipe is closed."""
    with suppress(psutil.Error):
        for child in psutil.Process(pid).children(recursive=True):
            with suppress(psutil.Error):
                child.kill()


def _shut_down(pool: ProcessPoolExecutor, context: _TrackingContext) -> None:
    """Shut a pool down, and kill the workers that have not exited after ``_GRACE_SECONDS``.

    A worker cannot exit by itself while it is starting, suspended, or in native code that holds the GIL.
    """
    shutdown = threading.Thread(target=pool.shutdown, daemon=True)
    shutdown.start()
    try:
        shutdown.join(_GRACE_SECONDS)
    finally:
        # A second Ctrl-C only shortens the wait.
        running = [worker for worker in context.workers if worker.is_alive()]
        for worker in running:
            assert worker.pid is not None
            _kill_descendants(worker.pid)
            worker.kill()

    shutdown.join(_POLL_SECONDS)
    if shutdown.is_alive():
        # If a worker has died while sending a result, the pool waits for the rest until our end of the pipe is closed.
        for queue in context.result_queues:
            queue.close()
        shutdown.join(_GRACE_SECONDS)


@contextmanager
def spawned_pool(num_workers: int) -> Iterator[ProcessPoolExecutor]:
    """Yield a pool of spawned processes, which are stopped immediately if the block raises or the caller is killed.

    Collect all results inside the block, because leaving it gives the workers only a few seconds to exit.
    """
    context = _TrackingContext()
    lifeline, parent_end = context.Pipe(duplex=False)
    # Creating the pool starts a helper process of multiprocessing.
    with isolated_workers():
        pool = ProcessPoolExecutor(num_workers, context, _start_worker, (lifeline,))

    with lifeline, parent_end:
        try:
            yield pool
        except BaseException:
            parent_end.close()
            raise
        finally:
            _shut_down(pool, context)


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
