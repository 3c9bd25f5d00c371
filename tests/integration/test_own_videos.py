"""From twelve clips in two folders to a distilled network and a prediction: three commands, nothing written by hand."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
import warm
from small_project import Project, copy_sources

pytestmark = pytest.mark.slow


@pytest.mark.media
def test_three_commands_lead_from_a_folder_to_a_prediction(repository: Path, media: Path, tmp_path: Path) -> None:
    project = copy_sources(repository, tmp_path / "project")
    for label in ("carret", "up"):
        (tmp_path / "gestures" / label).mkdir(parents=True)
        for path in sorted((media / "egogestar" / "videos" / label).glob("*.mp4"))[:6]:
            shutil.copyfile(path, tmp_path / "gestures" / label / path.name)
    library = [warm.python(), "-m", "pipeline_lib"]

    def run(*command: str) -> str:
        done = subprocess.run(command, cwd=project.folder, capture_output=True, text=True, timeout=600, check=False)
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
        return done.stdout

    told = run(*library, "init", str(tmp_path / "gestures"), "--output", "my.yaml")
    # What it tells people to do next is what is done next, in small.
    (command,) = (line.split() for line in told.splitlines() if line.strip().startswith("flowdistill run "))
    run(*library, *command[1:], "--config", "debug_scale=0.000001")
    report = (project.output / "report" / "gestures.html").read_text()
    assert all(name in report for name in ("teacher_", "baseline_", "d3d_", "two_stream_"))
    metrics = json.loads(next(project.output.glob("evaluations/d3d_gestures/1-0/*/metrics.json")).read_text())
    assert metrics["num_videos"] == 4
    assert len(list(project.output.glob("frames/gestures/*/*.h5"))) == 2

    video = str(next((tmp_path / "gestures" / "up").iterdir()))
    found = json.loads(run(*library, "predict", video, "--experiment", "d3d_gestures", "--json"))
    assert "up" in json.dumps(found)


def test_a_missing_video_that_arrives_is_found(sources: Project, tmp_path: Path) -> None:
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
