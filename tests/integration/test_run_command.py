"""Test the progress output of ``flowdistill run``, both in a clone and when installed from a wheel."""

import json
import os
import pty
import re
import signal
import site
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from small_project import Project, wait_for, workers

STUDENT = "output/experiments/d3d_demo/1-0/weights.safetensors"


def run(project: Project, *words: str) -> subprocess.CompletedProcess[str]:
    command = project.cli("run", *words, "--configfile", "small.yaml")
    return subprocess.run(command, cwd=project.folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


@pytest.mark.slow
def test_a_run_prints_a_line_per_job_and_ends_with_the_results(project: Project) -> None:
    (project.folder / "output/evaluations/rgb_flow_demo/1-0/two_clips/scores.h5").unlink()
    done = run(project, "demo")
    assert done.returncode == 0, done.stdout
    assert re.findall(r"^(done|unchanged|failed) +(\w+)/", done.stdout, re.MULTILINE) == [
        ("done", "evaluations"),
        ("unchanged", "report"),
    ]
    assert "[2/2 jobs]" in done.stdout
    assert "jobid" not in done.stdout and "\x1b" not in done.stdout
    assert "d3d_demo_transfer" in done.stdout and done.stdout.rstrip().endswith("output/report/demo.html")
    assert not list(project.folder.glob(".flowdistill/*-*"))


@pytest.mark.slow
def test_no_repeated_setting_is_dropped(project: Project) -> None:
    for words in (["--config", "set=nonsense=1", "--config", "set=output=other"], ["--set", "nonsense=1"]):
        done = run(project, "demo", "-n", *words, "--set", "hardware.num_threads=1")
        assert done.returncode == 2 and "nonsense" in done.stdout


@pytest.mark.slow
def test_a_failed_job_shows_its_error(project: Project) -> None:
    (project.folder / STUDENT).unlink()
    project.edit("small.yaml", "  d3d_demo: {", "  d3d_demo: {objective: {distill_weight: 1.0e+38}, ")
    done = run(project, STUDENT)
    assert done.returncode != 0 and re.search(r"^failed +experiments/d3d_demo/1-0", done.stdout, re.MULTILINE)
    assert "error: experiment d3d_demo" in done.stdout


@pytest.mark.slow
def test_a_terminal_shows_step_and_loss_and_an_interrupt_keeps_the_progress(project: Project) -> None:
    project.edit("small.yaml", "  d3d_demo: {", "  d3d_demo: {overrides: {steps: 5000}, ")
    terminal, child = pty.openpty()
    os.set_blocking(terminal, False)
    screen = bytearray()

    def shows_progress() -> object:
        with suppress(BlockingIOError):
            screen.extend(os.read(terminal, 1 << 16))
        return re.search(rb"\d+/5,000 steps, [\d:]+ left, loss \d", screen)

    with subprocess.Popen(
        [sys.executable, "-m", "flowdistill", "run", STUDENT, "--configfile", "small.yaml"],
        cwd=project.folder,
        stderr=child,
        env=os.environ | {"TERM": "xterm", "COLUMNS": "160"},
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as process:
        try:
            wait_for(shows_progress, 300)
        finally:
            process.send_signal(signal.SIGINT)
            wait_for(lambda: (shows_progress(), process.poll())[1] is not None)
    assert process.returncode == 130 and not workers(project, "train")
    assert list((project.folder / STUDENT).parent.glob("checkpoints/step_*.pt"))


def start_long_training(project: Project) -> subprocess.Popen[bytes]:
    """Start a run as a shell does with ``&``, and wait for a new checkpoint of its training."""
    checkpoints = (project.folder / STUDENT).parent / "checkpoints"
    earlier = set(checkpoints.glob("step_*.pt"))
    process = subprocess.Popen(
        [sys.executable, "-m", "flowdistill", "run", STUDENT, "--configfile", "small.yaml"],
        cwd=project.folder,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_IGN),
    )
    wait_for(lambda: process.poll() is not None or set(checkpoints.glob("step_*.pt")) - earlier, 300)
    assert process.poll() is None
    return process


@pytest.mark.slow
def test_a_second_run_is_refused_until_the_first_is_killed_and_then_resumes(project: Project) -> None:
    project.edit("small.yaml", "  d3d_demo: {", "  d3d_demo: {overrides: {steps: 5000}, ")
    with start_long_training(project) as first:
        refused = run(project, STUDENT)
        first.kill()
    assert refused.returncode == 2 and f"process {first.pid}" in refused.stdout
    wait_for(lambda: not workers(project, "train"), 60)

    with start_long_training(project) as second:
        second.terminate()
        assert second.wait(60) == 143
    assert project.resumed_step("d3d_demo") > 0 and not workers(project, "train")


@pytest.mark.slow
def test_the_wheel_runs_the_workflow_outside_the_clone(finished: Project, repository: Path, tmp_path: Path) -> None:
    environment, folder = tmp_path / "environment", tmp_path / "work"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", environment], check=True)
    # Expose this environment's dependencies but not its editable install. Nested .pth files are not processed.
    (packages,) = environment.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text("\n".join(site.getsitepackages()))
    clean = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    install = [
        environment / "bin/python",
        "-m",
        "pip",
        "install",
        "--quiet",
        "--no-deps",
        "--ignore-installed",
        repository,
    ]
    subprocess.run(install, check=True, env=clean, cwd=tmp_path)
    # Jobs run a snapshot of the code, in which this comment distinguishes the wheel from the clone.
    installed = packages / "pipeline_lib/__main__.py"
    installed.write_text(installed.read_text() + "# From the wheel.\n")
    folder.mkdir()
    subprocess.run(["cp", "-a", "small.yaml", "data", "output", folder], cwd=finished.folder, check=True)
    (folder / STUDENT).unlink()

    def flowdistill(*words: str) -> str:
        command = [environment / "bin/flowdistill", *words]
        done = subprocess.run(
            command, cwd=folder, env=clean, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        assert done.returncode == 0, done.stdout
        return done.stdout

    # The wheel reuses the results of the clone.
    text = flowdistill("run", "demo", "--configfile", "small.yaml")
    assert re.findall(r"^done +(experiments/\S+)", text, re.MULTILINE) == ["experiments/d3d_demo/1-0"]
    script = json.loads((folder / f"{STUDENT}.run.json").read_text())["command"][0]
    assert Path(script).read_text() == installed.read_text()
    assert "d3d_demo" in flowdistill("results", "demo", "--configfile", "small.yaml")
    assert "slurm" in flowdistill("run", "demo", "--configfile", "small.yaml", "--profile", "slurm", "--dry-run")


@pytest.mark.slow
def test_a_missing_subset_stops_the_run_after_the_manifest(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    project.edit("small.yaml", "    videos: [data]\n", "    videos: [data]\n    filter: {total: {validation: 0}}\n")
    outcome = run(project, "baseline_demo")
    assert outcome.returncode and re.search("error: .*validation", outcome.stdout), outcome.stdout
    assert not (project.output / "frames").exists()
