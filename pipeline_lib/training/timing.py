"""Time the phases of a training step without synchronizing the device."""

import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil
import torch

PHASES = ("data", "forward", "backward", "graph", "optimizer", "communication", "checkpoint", "validation")


def cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants, such as data loader workers, finished ones included."""
    total = 0.0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.Error):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


class PhaseTimes:
    """Cumulative seconds per training phase.

    On a GPU, the phases of a step are timed with CUDA events that are read once they complete, so timing never blocks.
    ``data``, and all phases on CPU, use wall-clock time. ``graph`` is both passes, replayed from a CUDA graph.
    """

    def __init__(self, device: torch.device) -> None:
        self.seconds = dict.fromkeys(PHASES, 0.0)
        self._events = device.type == "cuda"
        self._pending: deque[tuple[str, torch.cuda.Event, torch.cuda.Event]] = deque()

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Add the time spent in the context to phase ``name``."""
        if self._events and name not in ("data", "checkpoint", "validation"):
            begin, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
            begin.record()
            yield
            end.record()
            self._pending.append((name, begin, end))
            # Drain completed events, since a long run would accumulate millions.
            while self._pending and self._pending[0][2].query():  # type: ignore[no-untyped-call]
                self._read_first()
            return
        start = time.perf_counter()
        yield
        self.seconds[name] += time.perf_counter() - start

    def summary(self) -> dict[str, float]:
        """Return the seconds per phase so far, rounded to milliseconds."""
        if self._pending:
            self._pending[-1][2].synchronize()
        while self._pending:
            self._read_first()
        return {name: round(value, 3) for name, value in self.seconds.items()}

    def _read_first(self) -> None:
        name, begin, end = self._pending.popleft()
        self.seconds[name] += begin.elapsed_time(end) / 1000.0
