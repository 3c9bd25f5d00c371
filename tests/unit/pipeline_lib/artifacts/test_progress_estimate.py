"""Test the ETA that a job reports."""

import pytest

from pipeline_lib.artifacts import progress


def test_the_estimate_leaves_out_the_time_to_load_a_model(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    statuses = []
    monkeypatch.setattr(progress.time, "monotonic", lambda: now)
    monkeypatch.setattr(progress, "publish", lambda **status: statuses.append(status))
    counter = progress.Progress("features", 100, "videos")
    for seconds in (60, 2, 2, 2):
        now += seconds
        counter.advance()
    assert statuses[-1]["seconds_left"] == pytest.approx(96 * 2)


def test_the_estimate_during_one_recording_covers_all_of_them(monkeypatch: pytest.MonkeyPatch) -> None:
    status = {}
    monkeypatch.setattr(progress, "publish", status.update)
    monkeypatch.setattr(progress.time, "monotonic", lambda: 0.0)
    with progress.Progress("features", 18, "videos"), progress.Progress("a.mp4", 100, "windows") as windows:
        monkeypatch.setattr(progress.time, "monotonic", lambda: 8.0)
        windows.advance(50)
        assert status["seconds_left"] == pytest.approx(18 * 16 - 8)
