"""Test everyday use in a lab: monitoring a run, sharing frames and flow, and the accuracy of printed results."""

import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from loopback_server import Resource, loopback_server
from small_project import Project, wait_for, workers

from flowdistill.workflow.verify import verify

pytestmark = pytest.mark.slow

TEACHER = "experiments/teacher_demo/1-0"
STUDENT = "experiments/d3d_demo/1-0"
FRAMES = "frames/synthetic/short64_native"
FLOW = "motion/synthetic/short64_native/tvl1_small"


def cli(project: Project, *words: str) -> str:
    done = subprocess.run(project.cli(*words), cwd=project.folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def stages(project: Project, *words: str) -> dict[str, dict[str, Any]]:
    return {stage["name"]: stage for stage in json.loads(cli(project, "status", *words, "--json"))["stages"]}


def states(project: Project, target: str = "demo") -> dict[str, str]:
    return {name: stage["state"] for name, stage in stages(project, target, "--configfile", "small.yaml").items()}


def test_status_follows_a_job_from_stale_to_running_to_failed(project: Project, tmp_path: Path) -> None:
    assert set(states(project).values()) == {"done"}
    project.edit("small.yaml", "  teacher_demo: {", "  teacher_demo: {overrides: {steps: 50000}, ")
    before = stages(project, "demo", "--configfile", "small.yaml")
    assert [before[name]["state"] for name in (FLOW, TEACHER, STUDENT)] == ["done", "stale", "stale"]
    assert "10 → 50000" in before[TEACHER]["jobs"][0]["detail"]

    with open(tmp_path / "log", "w") as log, project.start(f"output/{STUDENT}/weights.safetensors", output=log) as run:
        status_file = project.output / ".jobs" / TEACHER / "weights.safetensors/status.json"
        wait_for(lambda: json.loads(status_file.read_bytes()).get("seconds_left"), 300)
        # Without arguments, the command finds the run's target and configuration.
        during = stages(project)
        assert [during[name]["state"] for name in (FLOW, TEACHER, STUDENT)] == ["done", "running", "queued"]
        assert during[TEACHER]["jobs"][0]["seconds_left"] > 60 and "report/demo.html" not in during
        os.kill(workers(project, "train")[0].pid, signal.SIGKILL)
        assert run.wait(120) != 0

    (job,) = stages(project)[TEACHER]["jobs"]
    assert job["state"] == "failed" and Path(job["log"]).is_file()
    assert job["debug_command"] in cli(project, "status")


def test_the_debug_command_reproduces_a_failure(project: Project, tmp_path: Path) -> None:
    project.edit("small.yaml", "  d3d_demo: {", "  d3d_demo: {objective: {distill_weight: 1.0e+38}, ")
    assert project.run(f"output/{STUDENT}/weights.safetensors").status != 0
    (job,) = stages(project)[STUDENT]["jobs"]
    again = subprocess.run(job["debug_command"], shell=True, cwd=tmp_path, capture_output=True, text=True)
    assert again.returncode != 0 and job["detail"].startswith("error: ") and job["detail"] in again.stderr


def test_results_describe_what_was_evaluated_and_say_if_it_is_stale(project: Project) -> None:
    results = ("results", "demo", "--configfile", "small.yaml")
    assert "stale" not in cli(project, *results).lower()
    project.edit("small.yaml", "  teacher_demo: {", "  teacher_demo: {overrides: {steps: 9}, ")
    project.succeed(f"output/{TEACHER}/weights.safetensors")

    for _ in range(2):
        text = cli(project, *results)
        assert "stale" in text and f"{STUDENT}: " in text
        assert "teacher_demo (optical flow, 10 steps" in text and "9 steps" not in text
        # The second pass checks the same after the student's original teacher has been deleted.
        shutil.rmtree(project.output / TEACHER / ".versions", ignore_errors=True)


@pytest.mark.parametrize(("subset", "is_counted"), [("validation", True), ("train", False)])
def test_videos_are_counted_only_from_a_matching_manifest(project: Project, subset: str, is_counted: bool) -> None:
    path = project.folder / f"data/{subset}.csv"
    path.write_text("".join(path.read_text().splitlines(keepends=True)[:-1]))
    project.succeed("output/manifests/synthetic/summary.json")
    text = cli(project, "results", "teacher_demo", "--configfile", "small.yaml")
    assert "stale" in text and re.findall(r"(\d+) labeled videos", text) == (["16"] if is_counted else [])


def test_a_labmate_links_the_shards_of_a_store_and_never_changes_it(finished: Project, project: Project) -> None:
    def contents() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in finished.output.rglob("*")}

    before = contents()
    shutil.rmtree(project.output)
    (project.folder / "data").rename(project.folder / "elsewhere")
    config = project.folder / "small.yaml"
    config.write_text(
        f"shared_store: {finished.output}\n" + re.sub(r"\bdata(?=[/\]])", "elsewhere", config.read_text())
    )

    weights = f"output/{TEACHER}/weights.safetensors"
    assert project.succeed(weights).jobs == {"manifest": 1, "restore": 4, "train_teacher": 1}
    shards = [*project.output.glob(f"{FRAMES}/*.h5"), *project.output.glob(f"{FLOW}/*.h5")]
    assert len(shards) == 4 and all(shard.resolve().is_relative_to(finished.output) for shard in shards)
    assert set(states(project, weights).values()) == {"done"}

    project.edit("small.yaml", "jpeg_quality: 90", "jpeg_quality: 80")
    outcome = project.succeed("demo/frames")
    assert re.search(r"^warning: frames/synthetic/.*90 → 80", outcome.text, re.MULTILINE)
    assert not any(shard.is_symlink() for shard in project.output.glob(f"{FRAMES}/*.h5"))
    cli(project, "gc", "--intermediates", "--yes", "--configfile", "small.yaml")
    assert contents() == before


def test_results_outlive_the_shards_of_a_store(project: Project, tmp_path: Path) -> None:
    shard = project.output / FRAMES / "000.h5"
    shard.unlink()
    shard.symlink_to(tmp_path / "deleted.h5")
    assert "stale" not in cli(project, "results", "demo", "--configfile", "small.yaml").lower()
    assert verify(shard.parent, 1).paths("missing") == [shard]


def test_the_status_of_the_latest_run_follows_an_edit_that_removes_jobs(project: Project) -> None:
    project.edit("small.yaml", "seeds: [0]}", "seeds: [3]}")
    current = stages(project, "--configfile", "small.yaml")
    assert current["experiments/d3d_demo/1-3"]["state"] == "pending" and STUDENT not in current


def test_warnings_of_jobs_and_of_the_manifest_reach_the_terminal(project: Project) -> None:
    video = next((project.folder / "data").rglob("*.mp4"))
    shutil.copy(video, video.with_name("unlisted.mp4"))
    overrides = "overrides: {schedule: {warmup_steps: 10, milestones: []}}"
    project.edit("small.yaml", "  teacher_demo: {", f"  teacher_demo: {{{overrides}, ")

    text = project.succeed(f"output/{TEACHER}/weights.safetensors").text
    assert re.search(r"^warning: synthetic: .*unlisted\.mp4", text, re.MULTILINE).start() < text.index("rule train_")
    assert re.search(f"^warning: {TEACHER}.*warm-up", text, re.MULTILINE)
    assert "warm-up" in cli(project, "status")


def test_a_partly_failed_download_is_reported_every_time(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with loopback_server({"/a.mp4": Resource(b"video")}) as server:
        (project.folder / "urls.txt").write_text("".join(f"{server.url}/{name}.mp4\n" for name in "abc"))
        with open(project.folder / "small.yaml", "a") as config:
            config.write("downloads:\n  mine: {kind: files, urls: urls.txt, destination: data/more}\n")
        for _ in range(2):
            outcome = project.run("download")
            assert outcome.status != 0 and re.search("2 of 3.*--retry-failed", outcome.text)
    assert [stage["state"] for stage in stages(project).values()] == ["failed"]
    assert states(project)["downloads/mine"] == "failed"
    assert re.search("^warning: .*2 of 3.*--retry-failed", project.plan("demo").text, re.MULTILINE)


def test_an_interrupted_job_is_not_reported_as_failed(project: Project, tmp_path: Path) -> None:
    shutil.rmtree(project.output / FLOW)
    with open(tmp_path / "log", "w") as log, project.start("demo/flow", output=log, cold=True) as run:
        status_file = project.output / ".jobs" / FLOW / "000.h5/status.json"
        wait_for(lambda: not json.loads(status_file.read_bytes())["outcome"], 300)
        run.send_signal(signal.SIGINT)
        assert run.wait(120) != 0
    flow = stages(project)[FLOW]
    assert flow["state"] == "pending" and "interrupted" in flow["jobs"][0]["detail"]


def test_multi_label_experiments_are_distilled_ensembled_and_reported(project: Project) -> None:
    for name in ("train", "validation"):
        path = project.folder / f"data/{name}.csv"
        table = pd.read_csv(path)
        table.loc[::2, "label"] += "|even"
        table.to_csv(path, index=False)
    changes = {
        "experiments": {
            "teacher_demo": {"objective": {"name": "classification", "multi_label": True}},
            "baseline_demo": {"objective": {"name": "classification", "multi_label": True}, "seeds": [0]},
            "d3d_demo": {"objective": {"multi_label": True, "endpoint": "logits", "distill_weight": 1}, "features": []},
        },
        "targets": {"demo": {"experiments": ["baseline_demo", "d3d_demo", "rgb_flow_demo"]}},
    }
    (project.folder / "multi.yaml").write_text(json.dumps(changes))

    text = cli(project, "run", "demo", "--configfile", "small.yaml", "multi.yaml")
    assert re.search(r"^experiment .* mAP", text, re.MULTILINE) and "d3d_demo − baseline_demo" in text
    assert "! Some videos have several labels" not in text
    assert "Macro F1" in (project.output / "report/demo.html").read_text(encoding="utf-8")
