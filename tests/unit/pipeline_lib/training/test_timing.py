"""Test the timing of training phases with fake CUDA events, since timing must never synchronize the device."""

import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from pipeline_lib.config.training import Recipe
from pipeline_lib.tracking.runs import RunLogger
from pipeline_lib.training import metrics_log
from pipeline_lib.training.metrics_log import MetricsLog, PhaseTimes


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


@pytest.mark.parametrize(
    ("device", "waits", "num_warnings"),
    [("cuda", [40, 50, 60, 40], 1), ("cuda", [90, 1, 1, 1], 0), ("cuda", [10] * 20, 0), ("cpu", [40, 50, 60, 40], 0)],
)
def test_the_wait_for_data_is_logged_and_a_starved_gpu_is_reported_once(
    tmp_path, monkeypatch, caplog, device, waits, num_warnings
) -> None:
    clock = SimpleNamespace(seconds=0.0)
    monkeypatch.setattr(metrics_log, "time", SimpleNamespace(monotonic=lambda: clock.seconds))
    monkeypatch.setattr(metrics_log, "peak_gigabytes", lambda _: 0.0)
    recipe = Recipe(
        source="", optimizer={}, schedule={"lr": 0.1}, steps=99, global_batch_size=1, sampling={}, log_every=1
    )
    run = RunLogger({"teacher": None}, tmp_path / "tensorboard")
    shares = []
    monkeypatch.setattr(run, "log", lambda _, values: shares.append(values["speed/data_wait"]))

    log = MetricsLog(recipe, "test", torch.device(device), tmp_path / "metrics.jsonl", run)
    with log.open(0):
        for step in range(1, len(waits) + 1):
            clock.seconds += 100
            log.step_done(step, 0.1, data_seconds=sum(waits[:step]))

    assert shares == pytest.approx([wait / 100 for wait in waits])
    assert caplog.text.count("threads_per_gpu") == num_warnings
    assert b"wait" not in log.content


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
