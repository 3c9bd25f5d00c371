"""Test that a later process reuses the probe of a video, but only while the video is unchanged."""

from pathlib import Path

import pytest
from study_files import write_recording

from flowdistill.frames import durations


def test_a_stored_probe_is_reused_until_the_video_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(durations, "private_folder", lambda: tmp_path)
    monkeypatch.setattr(durations, "_MIN_STORED_BYTES", 0)
    video = tmp_path / "a.mp4"

    def seconds_in_new_process() -> float | None:
        monkeypatch.setattr(durations, "_PROBES", {})
        return durations.probe_duration(str(video)).seconds

    write_recording(video, 0, seconds=2)
    assert seconds_in_new_process() == 2
    [stored] = tmp_path.glob("probes/*")
    stored.write_text(stored.read_text().replace('"seconds": 2.0', '"seconds": 5.0'))
    assert seconds_in_new_process() == 5

    stored.write_text("damaged")
    assert seconds_in_new_process() == 2
    write_recording(video, 0, seconds=3)
    assert seconds_in_new_process() == 3
