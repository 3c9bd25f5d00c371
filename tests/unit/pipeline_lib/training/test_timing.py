"""Test the timing of training phases with fake CUDA events, since timing must never synchronize the device."""

import subprocess
import sys
from typing import Any

import pytest
import torch

from pipeline_lib.training.metrics_log import PhaseTimes


class Event:
    """A CUDA event on a device that lags three events behind the host and takes 2 ms per phase."""

    recorded: list["Event"] = []

    def __init__(self, **_options: Any) -> None:
        self.place = -1

    def record(self) -> None:
        self.place = len(self.recorded)
        self.recorded.append(self)

    def query(self) -> bool:
        return self.place < len(self.recorded) - 3

    def synchronize(self) -> None:
        """Return immediately."""

    def elapsed_time(self, end: "Event") -> float:
        return 2.0 * (end.place - self.place)


def test_events_are_read_during_training_and_none_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "Event", Event)
    times = PhaseTimes(torch.device("cuda"))
    for _ in range(500):
        for name in ("forward", "backward"):
            with times.phase(name):
                pass
        assert len(times._pending) <= 2
    summary = times.summary()
    assert summary["forward"] == summary["backward"] == pytest.approx(1.0) and not times._pending


MEASURE_A_WORKER = r"""
import subprocess, sys, time
from pipeline_lib.training.metrics_log import cpu_seconds

before = cpu_seconds()
work = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True); input()"
with subprocess.Popen([sys.executable, "-c", work], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
    worker.stdout.readline()
    time.sleep(0.5)
    running = cpu_seconds() - before
    worker.communicate(b"\n")
print(running, cpu_seconds() - before)
"""


@pytest.mark.slow
def test_cpu_time_includes_workers_and_excludes_waiting() -> None:
    # In this process, the threads and child processes of earlier tests would count too.
    output = subprocess.check_output([sys.executable, "-c", MEASURE_A_WORKER])
    running, finished = map(float, output.split())
    assert 0.25 < running <= finished + 0.02 < 0.75
