"""Test that a later process reuses the probe of a video, but only while the video is unchanged."""

from pathlib import Path

import pytest
from known_models import clock_frames, record

from flowdistill.events import durations
from pipeline_lib.video import probe_pool


def test_a_stored_probe_is_reused_until_the_video_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(durations, "private_folder", lambda: tmp_path)
    video = tmp_path / "a.mkv"

    def seconds_in_new_process() -> float | None:
        durations._probe_cache.cache_clear()
        return durations.probe_durations([str(video)])[str(video)].seconds

    record(video, clock_frames(20))
    assert seconds_in_new_process() == 2
    [stored] = tmp_path.glob("probes/*")
    with monkeypatch.context() as patch:
        patch.setattr(probe_pool, "probe_each", None)
        assert seconds_in_new_process() == 2

    stored.write_text("damaged")
    assert seconds_in_new_process() == 2
    record(video, clock_frames(30))
    assert seconds_in_new_process() == 3
