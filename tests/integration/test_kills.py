"""Check that a killed stage resumes, reuses its finished work, and produces byte-identical output."""

import json
import os
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from small_project import Project, program, wait_for, workers

pytestmark = pytest.mark.slow

TEACHER = "output/experiments/teacher_demo/1-0/weights.safetensors"
FRAMES = "output/frames/synthetic/short64_native/000.h5"
MOTION = "output/motion/synthetic/short64_native/tvl1_small/000.h5"
COMMANDS = {FRAMES: "extract-frames", MOTION: "extract-motion", TEACHER: "train"}
LOGS = {
    FRAMES: "frames/synthetic/short64_native/000",
    MOTION: "motion/synthetic/short64_native/tvl1_small/000",
    TEACHER: "train/teacher_demo/1-0",
}


def journal_lines(project: Project, shard: str) -> int:
    path = project.folder / Path(shard).parent / f".{Path(shard).name}.part" / "journal"
    try:
        return path.read_bytes().count(b"\n")
    except FileNotFoundError:
        return 0


def begun(project: Project, artifact: str) -> bool:
    """Return whether the stage that produces an artifact has saved partial progress."""
    if artifact == TEACHER:
        return bool(list((project.folder / TEACHER).parent.glob("checkpoints/step_*.pt")))
    return journal_lines(project, artifact) >= 1


def drop(project: Project, artifact: str) -> bytes:
    """Delete a finished artifact, and return its content."""
    path = project.folder / artifact
    content = path.read_bytes()
    path.unlink()
    if artifact == TEACHER:
        for leftover in ("checkpoints", "tensorboard"):
            shutil.rmtree(path.parent / leftover, ignore_errors=True)
        for leftover in ("metrics.jsonl", "specification.json"):
            (path.parent / leftover).unlink()
    return content


def did_less(project: Project, artifact: str) -> bool:
    """Return whether the second run resumed from the progress of the first."""
    if artifact == TEACHER:
        return 0 < project.resumed_step("teacher_demo") < 10
    sidecar = json.loads((project.folder / f"{artifact}.run.json").read_text())
    return int(sidecar["figures"]["videos_resumed"]) > 0


@pytest.mark.parametrize("artifact", [FRAMES, MOTION, TEACHER])
def test_a_killed_stage_resumes(project: Project, artifact: str) -> None:
    original = drop(project, artifact)
    with project.start(artifact) as snakemake:
        wait_for(lambda: begun(project, artifact))
        for worker in workers(project, COMMANDS[artifact]):
            worker.kill()
        snakemake.communicate(timeout=120)
    assert snakemake.returncode != 0, "the kill came too late"
    assert not (project.folder / artifact).exists()
    project.succeed(artifact)
    assert did_less(project, artifact)
    assert (project.folder / artifact).read_bytes() == original


def kill_snakemake(project: Project, artifact: str) -> list[psutil.Process]:
    """Kill Snakemake in the middle of a job, and return that job's processes, suspended."""
    with project.start(artifact) as snakemake:
        wait_for(lambda: begun(project, artifact))
        # Suspend the job, so that the orphan is guaranteed to be alive when the second run starts.
        orphans = workers(project, COMMANDS[artifact])
        for orphan in orphans:
            orphan.suspend()
        assert orphans and not (project.folder / artifact).exists(), "the kill came too late"
        program(snakemake.pid).kill()
        snakemake.communicate()
    return orphans


def test_a_finished_orphan_job_is_not_repeated(project: Project) -> None:
    original = drop(project, TEACHER)
    orphans = kill_snakemake(project, TEACHER)
    for orphan in orphans:
        orphan.resume()
    wait_for(lambda: not workers(project, "train"))
    assert not project.succeed("demo").jobs
    assert (project.folder / TEACHER).read_bytes() == original


@pytest.mark.parametrize("artifact", [FRAMES, MOTION, TEACHER])
def test_an_orphan_job_of_a_killed_snakemake_does_not_corrupt_the_output(project: Project, artifact: str) -> None:
    original = drop(project, artifact)
    orphans = kill_snakemake(project, artifact)
    with project.start(artifact) as second:
        wait_for(lambda: "waiting for process" in project.log(LOGS[artifact]))
        assert not (project.folder / artifact).exists()
        for orphan in orphans:
            with suppress(psutil.NoSuchProcess):
                orphan.resume()
        text, _ = second.communicate(timeout=300)
    assert second.returncode == 0, text[-3000:]
    assert (project.folder / artifact).read_bytes() == original
    psutil.wait_procs(orphans, timeout=60)
    assert (project.folder / artifact).read_bytes() == original
    if artifact == FRAMES:
        assert not project.succeed(artifact).jobs


def test_interrupting_only_snakemake_also_stops_its_training_job(project: Project) -> None:
    longer = "  demo_flow:\n    <<: *recipe\n    steps: 5000\n    save_every: 2\n"
    project.edit("small.yaml", "  demo_flow: *recipe\n", longer)
    drop(project, TEACHER)
    with project.start(TEACHER, cold=True) as snakemake:
        wait_for(lambda: begun(project, TEACHER))
        os.kill(snakemake.pid, signal.SIGINT)
        snakemake.communicate(timeout=30)
    assert snakemake.returncode != 0 and not workers(project, "train")
    # The training job was asked to stop, and saved a checkpoint for the next run.
    assert "stopped after step" in project.log(LOGS[TEACHER])


@pytest.mark.parametrize("script", ['exec "$@"', '"$@" & wait $!'], ids=["foreground", "background"])
def test_a_run_stops_at_its_time_limit(project: Project, script: str) -> None:
    """The limit also applies in a background job of a shell, which ignores SIGINT."""
    assert not project.succeed(TEACHER, options=("--config", "time_limit_minutes=5")).jobs
    project.edit("small.yaml", "  demo_flow: *recipe\n", "  demo_flow:\n    <<: *recipe\n    steps: 5000\n")
    command = project.command(TEACHER)
    command[3:3] = ["--config", "time_limit_minutes=0.1"]
    done = subprocess.run(
        ["bash", "-c", script, "bash", *command], cwd=project.folder, capture_output=True, text=True, timeout=120
    )
    assert done.returncode != 0 and "minutes: 0.1" in done.stderr, done.stderr
    assert "rule train_teacher" in done.stderr and not workers(project, "train")


def test_an_out_of_memory_kill_is_explained(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    with project.start("output/manifests/synthetic_transfer/summary.json", cold=True) as snakemake:
        wait_for(lambda: workers(project, "generate"))
        # Imitate the kernel's OOM killer.
        for worker in workers(project, "generate"):
            worker.kill()
        text, _ = snakemake.communicate(timeout=120)
    assert snakemake.returncode != 0 and "too little memory" in text, text


def test_a_job_that_is_killed_after_ctrl_c_is_not_blamed_on_memory(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    with project.start("output/manifests/synthetic_transfer/summary.json", cold=True) as snakemake:
        wait_for(lambda: workers(project, "generate"))
        # A suspended job cannot react to SIGTERM, so it is killed when the grace period ends.
        for worker in workers(project, "generate"):
            worker.suspend()
        snakemake.send_signal(signal.SIGINT)
        text, _ = snakemake.communicate(timeout=120)
    assert "SIGKILL" in text and "too little memory" not in text, text
