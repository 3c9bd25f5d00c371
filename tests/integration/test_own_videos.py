"""Test videos that are added after the first run."""

import json
from pathlib import Path

import pytest
from small_project import Project

pytestmark = pytest.mark.slow


def test_a_missing_video_is_found_once_it_is_added(sources: Project, tmp_path: Path) -> None:
    project, summary = sources.copy(tmp_path / "project"), "output/manifests/synthetic/summary.json"
    project.edit("small.yaml", "    videos: [data]\n", "    videos: [data]\n    max_reject_fraction: 1.0\n")
    video = min((project.folder / "data/train").rglob("*.mp4"))
    video.rename(tmp_path / video.name)
    project.succeed(summary)
    assert json.loads((project.folder / summary).read_text())["status"]["missing"] == 1
    assert not project.plan(summary).jobs
    (tmp_path / video.name).rename(video)
    assert project.succeed(summary).jobs == {"manifest": 1}
    assert not json.loads((project.folder / summary).read_text())["status"].get("missing")
