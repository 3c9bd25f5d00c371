"""Test the progress that jobs report, and compare the time left with schedules that are worked out by hand."""

import itertools
import logging
import subprocess
import time
from dataclasses import replace
from pathlib import Path

import pytest

from pipeline_lib.artifacts.job_status import (
    STATUS_FOLDER,
    JobStatus,
    collected_warnings,
    publish,
    read_status,
    start_job,
    time_left,
    write_status,
)
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.orchestration.runtime.monitor import Monitor, publish_plan

RULES = {f"shard{index}": "embed" for index in range(6)} | {"model": "fuse"}


def running(name: str, elapsed: float, left: float | None, silence: float = 0.0) -> JobStatus:
    now = time.time()
    return JobStatus(name, host="node7", started=now - elapsed, updated=now - silence, seconds_left=left)


def ended(name: str, seconds: float, outcome: str = "done") -> JobStatus:
    return JobStatus(name, outcome=outcome, seconds=seconds)


@pytest.mark.parametrize(
    ("statuses", "num_parallel", "seconds", "unmeasured"),
    [
        # 40 + 20 + 3 × 60 seconds on two workers.
        (lambda: [ended("shard0", 60), running("shard1", 20, 40), running("shard2", 40, 20)], 2, 120, ["fuse"]),
        # A job that only found its result up to date says nothing about the others.
        (lambda: [ended("shard0", 60), ended("shard1", 1, "unchanged")], 1, 240, ["fuse"]),
        # The last job does not get faster with more workers, and its estimate is 10 s old.
        (lambda: [*(ended(f"shard{index}", 60) for index in range(6)), running("model", 50, 30, 10)], 8, 20, []),
        (lambda: [running("shard0", 3, None)], 2, None, ["embed", "fuse"]),
    ],
)
def test_time_left(statuses, num_parallel, seconds, unmeasured) -> None:
    estimate = time_left(RULES, {status.job: status for status in statuses()}, num_parallel)
    assert estimate == (pytest.approx(seconds, abs=2), unmeasured)


@pytest.fixture
def lines() -> list[str]:
    return []


@pytest.fixture
def monitor(tmp_path: Path, lines: list[str], monkeypatch: pytest.MonkeyPatch) -> Monitor:
    monkeypatch.setenv(STATUS_FOLDER, str(tmp_path))
    publish_plan(RULES)
    return Monitor(tmp_path, lines.append)


def test_the_monitor_and_the_ledger_see_the_same_job(monitor: Monitor, lines: list[str], tmp_path: Path) -> None:
    ledger_file = tmp_path / "ledger.status"
    start_job(JobStatus("shard0"), ledger_file)
    with collected_warnings("shard0"), Progress("embed", 8, "videos") as progress:
        logging.getLogger("pipeline_lib").warning("a video is dark")
        progress.advance(3, "loss 0.5")
    assert monitor.update() == [] and monitor.running == [read_status(ledger_file)]
    assert (monitor.running[0].count, monitor.running[0].note) == (3, "loss 0.5")

    publish(outcome="done", seconds=4.0)
    assert monitor.update() == [read_status(ledger_file)] and monitor.update() == []
    assert (monitor.num_finished, monitor.num_jobs) == (1, 7)
    assert lines == ["warning: shard0: a video is dark"]


def test_another_rank_reports_its_warnings_but_is_not_a_job(monitor: Monitor, lines: list[str]) -> None:
    with collected_warnings("model"):
        logging.getLogger("pipeline_lib").warning("falling back to eager mode")
        assert monitor.update() == [] and not monitor.running
    assert monitor.update() == [] and monitor.num_finished == 0
    assert lines == ["warning: model: falling back to eager mode"]


@pytest.mark.parametrize(("is_interrupted", "outcome"), [(False, "failed"), (True, "stopped")])
def test_a_killed_job_does_not_stay_running(
    monitor: Monitor, tmp_path: Path, is_interrupted: bool, outcome: str
) -> None:
    monitor.is_interrupted = is_interrupted
    with subprocess.Popen(["true"]) as process:
        pass
    write_status(tmp_path / "local.json", JobStatus("shard0", pid=process.pid))
    write_status(tmp_path / "remote.json", replace(running("shard1", 100, 5), pid=process.pid))
    assert [(status.job, status.outcome) for status in monitor.update()] == [("shard0", outcome)]
    assert [status.job for status in monitor.running] == ["shard1"]

    # Only its retry shows that the job on the other machine has died.
    write_status(tmp_path / "a_retry.json", ended("shard1", 10))
    for _ in range(2):
        monitor.update()
        assert not monitor.running and monitor.num_finished == 1


def test_each_wait_in_the_queue_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hours = itertools.count()
    monkeypatch.setattr(time, "monotonic", lambda: 3600 * next(hours))
    lines: list[str] = []
    monitor = Monitor(tmp_path, lines.append)
    monitor.rules = {"teacher": "train_teacher", "student": "distill"}

    for statuses in [{}, {}, {}, {"teacher": running("teacher", 5, 5)}, {}, {}]:
        monitor.statuses = statuses
        monitor.log_progress()
    assert ["waiting" in line for line in lines] == [True, False, True]


def test_progress_is_printed_soon_and_stays_short_for_a_week(
    lines: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    monitor = Monitor(tmp_path, lines.append)
    for index in range(20):
        write_status(tmp_path / f"{index}.json", running(f"shard{index}", 5, 5))
    monitor.update()

    while now < 7 * 86400:
        now += 10
        monitor.log_progress()
        assert now != 60 or len(lines) >= 2
    assert 1000 < len(lines) < 1200 and len(lines[0].splitlines()) < 10
