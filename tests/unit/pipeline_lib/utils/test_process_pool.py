"""Test that a pool's workers end with it."""

import os

import psutil
import pytest

from pipeline_lib.utils import process_pool


def test_a_worker_that_cannot_exit_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    """This fails if ``ProcessPoolExecutor`` stops creating its workers through our context."""
    monkeypatch.setattr(process_pool, "_GRACE_SECONDS", 0.2)
    with process_pool.spawned_pool(1) as pool:
        worker = psutil.Process(pool.submit(os.getpid).result())
        worker.suspend()
    _, alive = psutil.wait_procs([worker], timeout=10)
    for process in alive:
        process.kill()
    assert not alive
