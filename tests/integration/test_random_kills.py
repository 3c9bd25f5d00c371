"""Kill training repeatedly at random moments, under Snakemake with retries."""

import os
import random
import re
import shutil
import signal
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from killed_stages import difference, download_commands, kill_stages, made, stage_commands
from small_project import Project, wait_for, workers
from test_kills import TEACHER, drop

pytestmark = pytest.mark.slow

CHECKPOINT_STEPS = 4


def checkpoint_step(project: Project) -> int:
    """Return the step of the last checkpoint, or 0 if there is none."""
    files = (project.folder / TEACHER).parent.glob("checkpoints/step_*.pt")
    return max((int(file.stem.removeprefix("step_")) for file in files), default=0)


def command_lines(project: Project) -> list[list[str]]:
    """Return the command lines of all processes whose working directory is the project's folder."""
    lines = []
    for process in psutil.process_iter():
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied, psutil.ZombieProcess):
            if process.cwd() == str(project.folder):
                lines.append(process.cmdline())
    return lines


def stages(project: Project) -> list[str]:
    """Return the names of the stage commands that are running in a project."""
    lines = [line for line in command_lines(project) if "--spec" in line and "pipeline_lib" in line]
    # pipeline_lib job ROOT TOKEN JOB COMMAND …
    return [line[line.index("pipeline_lib") + 5] for line in lines]


def trainings(project: Project) -> list[psutil.Process]:
    return [worker for worker in workers(project, "train") if worker.status() != psutil.STATUS_ZOMBIE]


def kill_after(project: Project, step: int, num_steps: int, pause: float, number: signal.Signals) -> int:
    """Kill training ``pause`` seconds after it saves a checkpoint of ``step`` or later. Return the step reached."""
    wait_for(lambda: checkpoint_step(project) >= step)
    time.sleep(pause)
    (training,) = trainings(project)
    # Suspend the process during the checks, so that the kill is guaranteed to hit an unfinished training run.
    training.suspend()
    reached = checkpoint_step(project)
    assert step <= reached < num_steps
    assert not (project.folder / TEACHER).exists(), "the kill came too late"
    training.send_signal(number)
    training.resume() if number != signal.SIGKILL else None
    psutil.wait_procs([training], timeout=60)
    assert not training.is_running()
    assert not (project.folder / TEACHER).exists()
    return reached


@pytest.mark.parametrize(("num_kills", "num_steps"), [(2, 120), pytest.param(20, 240, marks=pytest.mark.soak)])
def test_random_kills_give_bit_identical_weights(
    project: Project, tmp_path: Path, num_kills: int, num_steps: int
) -> None:
    longer = f"  demo_flow:\n    <<: *recipe\n    steps: {num_steps}\n    save_every: {CHECKPOINT_STEPS}\n"
    project.edit("small.yaml", "  demo_flow: *recipe\n", longer)
    drop(project, TEACHER)
    whole = project.copy(tmp_path / "whole")
    whole.succeed(TEACHER)
    assert whole.resumed_step("teacher_demo") == 0

    moments = random.Random(num_kills)
    part = (num_steps - 2 * CHECKPOINT_STEPS) // num_kills
    log_path = tmp_path / "snakemake.txt"
    options = ("--retries", str(num_kills))
    with open(log_path, "w") as output, project.start(TEACHER, options=options, output=output) as snakemake:
        for kill in range(num_kills):
            number = (signal.SIGKILL, signal.SIGTERM)[kill % 2]
            earliest = kill * part + CHECKPOINT_STEPS
            step = moments.randint(earliest, max(earliest, (kill + 1) * part - CHECKPOINT_STEPS))
            reached = kill_after(project, step, num_steps, moments.uniform(0, 0.1), number)
            # The retry resumes from the last checkpoint of the killed attempt.
            wait_for(lambda: len(trainings(project)) == 1 and project.resumed_step("teacher_demo"))
            resumed = project.resumed_step("teacher_demo")
            assert 0 < reached <= resumed < num_steps, (reached, resumed)
        snakemake.wait(timeout=300)
    text = log_path.read_text()
    assert snakemake.returncode == 0, text[-3000:]
    assert len(re.findall(r"Trying to restart job", text)) == num_kills
    for name in ("weights.safetensors", "metrics.jsonl"):
        killed_file, whole_file = ((each.folder / TEACHER).with_name(name) for each in (project, whole))
        assert killed_file.read_bytes() == whole_file.read_bytes(), name


@pytest.mark.soak
@pytest.mark.timeout(4 * 3600)
def test_two_hundred_kills_across_all_stages_give_identical_artifacts(project: Project) -> None:
    """Disturb every stage of the demo, the downloads and a two-process training run in turn, in six different ways."""
    with download_commands(project) as downloads:
        commands = downloads + stage_commands(project)
        names = {command.name for command in commands}
        assert names >= {"generate", "manifest", "extract-frames", "extract-motion", "train", "evaluate", "report"}
        tally = kill_stages(project, commands, 200, seed=0)
    print(tally.kills, tally.ways, tally.ends)
    assert tally.count >= 200 and not tally.faults, "\n".join(tally.faults)


@pytest.mark.soak
@pytest.mark.timeout(2 * 3600)
def test_twenty_interrupts_of_snakemake_stop_all_jobs_and_give_identical_artifacts(
    sources: Project, finished: Project, tmp_path: Path
) -> None:
    """Run the whole demo from scratch, resuming after each interrupt."""
    project = sources.copy(tmp_path / "project")
    moments, interrupted = random.Random(0), Counter[str]()
    while interrupted.total() < 20:
        with (
            open(tmp_path / "snakemake.txt", "w") as output,
            project.start("demo", output=output, cold=True) as snakemake,
        ):
            while not stages(project) and snakemake.poll() is None:
                time.sleep(0.5)
            time.sleep(moments.uniform(0, 10))
            running = stages(project)
            if snakemake.poll() is None and running:
                interrupted.update(running[:1])
                os.kill(snakemake.pid, signal.SIGINT)
                assert snakemake.wait(timeout=30) != 0, "Snakemake ignored the interrupt"
                assert not command_lines(project)
                print(interrupted, flush=True)
            else:
                snakemake.wait(timeout=600)
        if snakemake.returncode == 0:
            assert not difference(made(project.output), made(finished.output))
            shutil.rmtree(project.output)
    project.succeed("demo", seconds=3000)
    assert not difference(made(project.output), made(finished.output))
