"""Run the cluster profile on a real SLURM: all stages, two-task training, and jobs that are stopped early."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
import slurm_project as slurm
import torch
import yaml
from desktop import wait_until
from documents import REPOSITORY, blocks
from loopback_server import Resource, loopback_server
from safetensors.torch import load_file
from small_fit import write_video
from small_project import Project, Run, wait_for
from small_tree import make_run, training_spec
from surroundings import require

from flowdistill.workflow.doctor import Doctor
from pipeline_lib.artifacts.job_status import read_job_status
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.runtime.invocations import active_invocations
from pipeline_lib.training.checkpoints import Checkpoints
from pipeline_lib.utils.errors import UserError

pytestmark = [
    pytest.mark.slow,
    pytest.mark.slurm,
    pytest.mark.skipif(not slurm.answers(), reason="no SLURM answers here; tests/slurm/start.sh starts one"),
]

WEIGHTS = "output/experiments/baseline_demo/1-0/weights.safetensors"
METRICS = "output/evaluations/baseline_demo/1-0/two_clips/metrics.json"
TWO_TASKS = {"tasks": 2, "mpi": "srun", "tasks_per_gpu": 0}
LONG = 240
"""Enough steps for training to still be running when a test disturbs it."""


def num_nodes() -> int:
    """Return the number of nodes for a two-task training job: two if the cluster has that many."""
    return min(2, len(slurm_nodes()))


@pytest.fixture(scope="module")
def trained(sources: Project, tmp_path_factory: pytest.TempPathFactory) -> tuple[Project, str]:
    """Train the RGB network with two tasks on two nodes, and return the project and Snakemake's output."""
    project = sources.copy(tmp_path_factory.mktemp("slurm") / "project")
    # Fix the BatchNorm groups and disable dropout, so that a single process computes the same result.
    project.edit(
        "small.yaml",
        "    global_batch_size: 4\n",
        "    global_batch_size: 4\n    micro_batch_size: 2\n    dropout: 0.0\n",
    )
    slurm.site_profile(project, nodes=num_nodes(), **TWO_TASKS)
    # As with a large dataset, more shards are ready than the job limit allows in the queue.
    project.edit("small.yaml", "    num_shards: 2\n", "    num_shards: 3\n")
    project.edit("profiles/site/config.yaml", "jobs: 100\n", "jobs: 2\n")
    return project, slurm.succeed(project, WEIGHTS).text


@pytest.fixture
def longer(trained: tuple[Project, str], tmp_path: Path) -> Iterator[Project]:
    """Yield a copy of the project whose single-process training runs long enough to be disturbed."""
    require("pkill")
    project = trained[0].copy(tmp_path / "project")
    project.edit("small.yaml", "    steps: 10\n", f"    steps: {LONG}\n")
    slurm.site_profile(project)
    yield project
    for job, name in slurm.queue("%i", "%Z"):
        if name == str(project.folder):
            subprocess.run(["scancel", job], check=False)
    # Without cgroups, SLURM misses some processes of a job on a node that it has marked as down.
    subprocess.run(["pkill", "-9", "-f", str(project.folder)], check=False)


@pytest.fixture
def undisturbed(longer: Project, tmp_path: Path) -> Callable[[], bytes]:
    """Return a function that runs the same training locally, and returns its weights."""

    def weights() -> bytes:
        project = longer.copy(tmp_path / "undisturbed")
        project.succeed(WEIGHTS)
        return (project.folder / WEIGHTS).read_bytes()

    return weights


def steps_done(project: Project) -> int:
    """Return the last step in the metrics log of the running training job."""
    metrics = project.folder / "output/experiments/baseline_demo/1-0/checkpoints/metrics.jsonl"
    matches = re.findall(r'"step": (\d+)', metrics.read_text(encoding="utf-8")) if metrics.exists() else []
    return int(matches[-1]) if matches else 0


def training_job(project: Project) -> str:
    """Return the ID of the SLURM job that is training."""
    jobs = [job for job, folder, state in slurm.queue("%i", "%Z", "%T") if folder == str(project.folder)]
    assert len(jobs) == 1, jobs
    return jobs[0]


def resumed(project: Project) -> bool:
    """Return whether the latest training attempt resumed from a checkpoint."""
    return project.resumed_step("baseline_demo") > 0


def test_stages_and_two_task_training_run_through_slurm(trained: tuple[Project, str], tmp_path: Path) -> None:
    project, text = trained
    log = project.log("train", "baseline_demo", "1-0")
    assert re.search(r"2 clips\D+2 processes\D+1 accumulated", log)
    assert slurm.nodes_of(slurm.job_ids(text)[-1]) == num_nodes()
    # Changing the number of tasks does not trigger retraining.
    slurm.site_profile(project)
    assert not slurm.succeed(project, WEIGHTS).jobs
    # After a switch to the single-GPU profile, only the evaluation is submitted.
    slurm.site_profile(project, source="small")
    outcome = slurm.succeed(project, METRICS)
    assert outcome.jobs == {"evaluate_run": 1}
    assert len(set(slurm.job_ids(outcome.text))) == 1
    # A single local process gets the same weights from the same shards.
    alone = project.copy(tmp_path / "alone")
    (alone.folder / WEIGHTS).unlink()
    assert alone.succeed(WEIGHTS).jobs["train_baseline"] == 1
    log = alone.log("train", "baseline_demo", "1-0")
    assert re.search(r"2 clips\D+1 process\D+2 accumulated", log)
    one, two = load_file(alone.folder / WEIGHTS), load_file(project.folder / WEIGHTS)
    assert one.keys() == two.keys()
    for name, tensor in one.items():
        assert torch.allclose(two[name].float(), tensor.float(), rtol=1e-2, atol=1e-3), name


def test_a_group_bundles_the_shards_of_a_rule_into_one_job(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    slurm.site_profile(project)
    options = ("--groups", "extract_frames=frames", "--group-components", "frames=2")
    text = slurm.succeed(project, "d3d_demo/frames", options=options).text
    # The other job is the manifest.
    assert len(set(slurm.job_ids(text))) == 2, text
    assert len(list(project.output.glob("frames/*/*/*.h5"))) == 2
    dry_run = slurm.succeed(project, "d3d_demo/flow", options=("--dry-run",))
    assert dry_run.jobs == {"extract_motion": 2, "d3d_demo/flow": 1}
    assert "Warning" not in dry_run.text


def test_downloads_run_on_the_login_node(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    slurm.site_profile(project)
    with loopback_server({"/video.mp4": Resource(b"content")}) as server:
        (project.folder / "urls.txt").write_text(f"{server.url}/video.mp4\n")
        fetched = {"kind": "files", "urls": "urls.txt", "destination": "fetched", "min_free_gigabytes": 0}
        overlay = project.folder / "small.yaml"
        overlay.write_text(overlay.read_text() + yaml.safe_dump({"downloads": {"mirror": fetched}}))
        outcome = slurm.succeed(project, "download")
    assert (project.folder / "fetched/video.mp4").read_bytes() == b"content"
    assert outcome.jobs["fetch_videos"] == 1 and not slurm.job_ids(outcome.text)


def test_the_time_limit_signal_leaves_a_checkpoint_with_torchrun_on_one_node(
    longer: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    longer.edit("small.yaml", f"    steps: {LONG}\n", "    steps: 100000\n")
    # Only the signal can cause a checkpoint.
    longer.edit("small.yaml", "    save_every: 2\n", "    save_every: 100000\n")
    monkeypatch.setenv("PROCESSES_PER_TASK", "2")
    slurm.site_profile(longer, retries=0, runtime=30, slurm_extra="'--signal=USR1@900'")
    with slurm.start(longer, WEIGHTS) as run:
        wait_for(lambda: "/100000 steps" in longer.log("train", "baseline_demo", "1-0") or run.poll() is not None, 600)
        # The limit is now less than 900 seconds away, so SLURM itself sends the warning.
        subprocess.run(["scontrol", "update", f"jobid={training_job(longer)}", "timelimit=15"], check=True)
        outcome = slurm.finish(run)
    log = longer.log("train", "baseline_demo", "1-0")
    stopped = re.search(r"stopped after step (\d+)", log)
    assert outcome.status != 0 and "2 processes" in log and stopped, log
    checkpoints = Checkpoints(longer.output / "experiments/baseline_demo/1-0/checkpoints", "", 1)
    assert checkpoints.path(int(stopped[1])).is_file()


@pytest.mark.soak
def test_a_canceled_training_job_resumes_on_retry(longer: Project, undisturbed: Callable[[], bytes]) -> None:
    with slurm.start(longer, WEIGHTS) as run:
        wait_for(lambda: steps_done(longer) >= 20 or run.poll() is not None, 300)
        job, reached = training_job(longer), steps_done(longer)
        subprocess.run(["scancel", job], check=True)
        outcome = slurm.finish(run)
    assert outcome.status == 0, outcome.text[-6000:]
    assert 20 <= reached < LONG
    assert len(set(slurm.job_ids(outcome.text))) >= 2, outcome.text[-3000:]
    assert resumed(longer)
    assert (longer.folder / WEIGHTS).read_bytes() == undisturbed()


@pytest.mark.soak
def test_training_saves_a_checkpoint_when_warned_of_the_time_limit(
    longer: Project, undisturbed: Callable[[], bytes]
) -> None:
    longer.edit("small.yaml", f"    steps: {LONG}\n", "    steps: 2000\n")
    # SLURM counts in minutes and may warn a minute early, so with a two-minute limit the warning comes in the second
    # minute. The number of jobs that training needs depends on the machine.
    slurm.site_profile(longer, retries=20, runtime=2, slurm_extra="'--signal=USR1@45'")
    outcome = slurm.finish(slurm.start(longer, WEIGHTS), 1800)
    assert outcome.status == 0, outcome.text[-6000:]
    assert len(set(slurm.job_ids(outcome.text))) >= 2
    assert resumed(longer)
    assert (longer.folder / WEIGHTS).read_bytes() == undisturbed()


@pytest.mark.soak
def test_training_survives_a_node_outage(longer: Project, undisturbed: Callable[[], bytes]) -> None:
    with slurm.start(longer, WEIGHTS) as run:
        wait_for(lambda: steps_done(longer) >= 20 or run.poll() is not None, 300)
        assert steps_done(longer) < LONG
        ((node,),) = [row[1:] for row in slurm.queue("%Z", "%N") if row[0] == str(longer.folder)]
        subprocess.run(["scontrol", "update", f"nodename={node}", "state=down", "reason=test"], check=True)
        time.sleep(5)
        # This command fails if the node has already come back by itself (ReturnToService=2).
        subprocess.run(["scontrol", "update", f"nodename={node}", "state=resume"], check=False, capture_output=True)
        wait_for(slurm.answers, 60)
        outcome = slurm.finish(run, 1800)
    assert outcome.status == 0, outcome.text[-6000:]
    assert (longer.folder / WEIGHTS).read_bytes() == undisturbed()


@pytest.mark.soak
def test_the_whole_demo_runs_through_the_profile(sources: Project, finished: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    slurm.site_profile(project)
    slurm.succeed(project, "demo")
    for name in ("teacher_demo", "d3d_demo", "d3d_demo_transfer"):
        weights = f"output/experiments/{name}/1-0/weights.safetensors"
        assert (project.folder / weights).read_bytes() == (finished.folder / weights).read_bytes()
    assert (project.output / "report/demo.html").exists()


def slurm_nodes() -> list[list[str]]:
    """Return the name and state of every node."""
    command = ["sinfo", "--noheader", "--Node", "--format=%N|%T"]
    text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return [line.split("|") for line in text.splitlines()]


@pytest.mark.timeout(4000)
def test_demo_d3d_shows_its_progress_summary_and_results_and_survives_an_edit(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    for _ in range(2):
        project.edit("small.yaml", "num_shards: 2", "num_shards: 1")
    project.edit("small.yaml", "  teacher_demo: {", f"  teacher_demo: {{overrides: {{steps: {LONG}}}, ")
    slurm.site_profile(project, launcher="python")
    teacher, student = (f"output/experiments/{name}_demo/1-0/weights.safetensors" for name in ("teacher", "d3d"))

    def summary() -> dict[str, str]:
        lines = slurm.succeed(project, "demo_d3d", options=("--summary",)).text.splitlines()
        rows = [line.split("\t") for line in lines if line.startswith("output/")]
        return {row[0]: row[4].partition(":")[0] for row in rows}

    def teacher_has_started() -> bool:
        time.sleep(0.5)
        status = read_job_status(Layout(project.output), teacher.removeprefix("output/"))
        return status is not None and status.count > 0

    before = summary()
    assert teacher in before and set(before.values()) == {"missing"}

    log = tmp_path / "run.log"
    with log.open("w") as output, slurm.start(project, "demo_d3d", output=output) as run:
        wait_for(lambda: teacher_has_started() or run.poll() is not None, 1500)
        # Pause the training, so that it is still running when the summary and the next progress report are printed.
        job = read_job_status(Layout(project.output), teacher.removeprefix("output/"))
        os.kill(job.pid, signal.SIGSTOP)
        try:
            during = summary()
            wait_for(lambda: time.sleep(0.5) or re.search(rf"running .*teacher_demo.*/{LONG} steps", log.read_text()))
        finally:
            os.kill(job.pid, signal.SIGCONT)
        assert run.wait(2400) == 0, log.read_text()[-6000:]
    assert (during["output/manifests/synthetic/summary.json"], during[teacher]) == ("ok", "running")
    assert during[student] == "queued"
    results = log.read_text().partition("Complete log")[2]
    assert "d3d_demo_transfer" in results and results.rstrip().endswith("output/report/demo_d3d.html")
    assert summary() == dict.fromkeys(before, "ok")

    project.edit("pipeline_lib/training/trainer.py", "\n\n@dataclass", "\nUNUSED = 1\n\n\n@dataclass")
    assert summary()[teacher] == "stale"
    for options in (("--touch",), ()):
        outcome = slurm.succeed(project, "demo_d3d", options=options)
        assert not outcome.jobs and not slurm.job_ids(outcome.text)
    assert outcome.text.rstrip().endswith("output/report/demo_d3d.html")


def test_a_retry_resumes_whatever_happens_to_the_clone(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    project.edit("small.yaml", "    steps: 10\n", "    steps: 100000\n")
    slurm.site_profile(project, retries=1, launcher="python")
    project.succeed("baseline_demo/frames")
    checkpoints = (project.folder / WEIGHTS).with_name("checkpoints")
    removed = ("pipeline_lib", "rules", "workflow")

    with slurm.start(project, WEIGHTS) as run:
        wait_for(lambda: time.sleep(0.2) or any(checkpoints.glob("step_*.pt")) or run.poll() is not None, 400)
        assert run.poll() is None, slurm.finish(run).text
        project.edit("small.yaml", "lr: 0.01", "lr: 0.02")
        for name in removed:
            (project.folder / name).rename(tmp_path / name)
            (project.folder / name).mkdir()
        (project.folder / "pipeline_lib/__init__.py").write_text("half an edit")
        subprocess.run(["scancel", "--signal=USR1", training_job(project)], check=True)

        wait_for(lambda: time.sleep(0.2) or resumed(project) or run.poll() is not None, 400)
        assert resumed(project), slurm.finish(run).text
        subprocess.run(["scancel", "--signal=USR1", training_job(project)], check=True)
        slurm.finish(run)

    first, _ = sorted(project.output.glob("logs/train/baseline_demo/1-0/*.log.*"))
    assert f"stopped after step {project.resumed_step('baseline_demo')};" in first.read_text()

    # A new run picks up the edit, and reports which checkpoint that invalidates.
    for name in removed:
        shutil.rmtree(project.folder / name)
        (tmp_path / name).rename(project.folder / name)
    assert re.search(r"step_\d+\.pt.*0\.01 → 0\.02", project.plan(WEIGHTS).text)
    project.edit("small.yaml", "lr: 0.02", "lr: 0.01")
    assert "checkpoints/step_" not in project.plan(WEIGHTS).text


def test_doctor_checks_collectives_on_the_nodes_of_the_profile(
    sources: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = sources.copy(tmp_path / "project")
    slurm.site_profile(project, max_nodes=2)
    monkeypatch.chdir(project.folder)
    monkeypatch.setenv("PROCESSES_PER_TASK", "1")
    assert "2 node" in Doctor(load_plan(project.folder), 0, Path("profiles/site")).collectives()


def test_doctor_fails_instead_of_waiting_for_a_job_that_cannot_start(
    sources: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = sources.copy(tmp_path / "project")
    monkeypatch.chdir(project.folder)
    with slurm.partition(minutes=5) as name:
        slurm.site_profile(project, slurm_partition=name)
        with pytest.raises(UserError, match="PartitionTimeLimit"):
            Doctor(load_plan(project.folder), 0, Path("profiles/site")).collectives()
        assert [name] not in slurm.queue("%P")


def install_faults(folder: Path, monkeypatch: pytest.MonkeyPatch, **scripts: str) -> None:
    """Run a shell script before each of these commands. It can call `real`, and fail with `timeout`."""
    folder.mkdir()
    for name, script in scripts.items():
        (folder / name).write_text(
            f'#!/bin/bash\nreal() {{ {shutil.which(name)} "$@"; }}\n'
            "timeout() { echo 'error: Socket timed out on send/recv operation' >&2; exit 1; }\n"
            f'echo >> "$0.calls"; calls=$(wc -l < "$0.calls")\n{script}\nreal "$@"\n'
        )
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(folder), prepend=os.pathsep)


def test_a_busy_controller_costs_no_retry_and_no_job_is_submitted_twice(
    sources: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = sources.copy(tmp_path / "project")
    slurm.site_profile(project, retries=0)
    install_faults(
        tmp_path / "faults",
        monkeypatch,
        sinfo="((calls > 3)) || timeout",
        # The second request reaches the controller, but its answer is lost.
        sbatch='((calls == 2)) && real "$@" >/dev/null; ((calls > 2)) || timeout',
        # The executor's first query fails, and then SLURM forgets the job as soon as it has completed.
        squeue="""if [[ "$1" == *'%i|%T' ]]; then
            echo >> "$0.queries"; (($(wc -l < "$0.queries") > 1)) || timeout; real "$@" | grep -v COMPLETED; exit 0
        fi""",
    )
    assert len(slurm.job_ids(slurm.succeed(project, "baseline_demo/manifest").text)) == 1
    assert (tmp_path / "faults/sbatch.calls").read_text().count("\n") == 2


def test_a_full_queue_is_reported_and_an_interrupt_ends_the_wait(
    sources: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = sources.copy(tmp_path / "project")
    slurm.site_profile(project)
    install_faults(tmp_path / "faults", monkeypatch, sbatch="echo QOSMaxSubmitJobPerUserLimit >&2; exit 1")
    options = ("baseline_demo", "--configfile", "small.yaml")

    log = tmp_path / "run.log"
    command = [sys.executable, "-m", "flowdistill", "run", *options, "--profile", "profiles/site"]
    with log.open("w") as output, Run(command, cwd=project.folder, stdout=output, stderr=output, text=True) as run:
        wait_until(lambda: "QOSMaxSubmitJobPerUserLimit" in log.read_text() or run.poll() is not None, 300)
        status = subprocess.check_output(project.cli("status", *options), cwd=project.folder, text=True)
        assert re.search("manifests/.*queued.*QOSMaxSubmitJobPerUserLimit", status), log.read_text()
        run.send_signal(signal.SIGINT)
        assert run.wait(120) == 128 + signal.SIGINT


@contextmanager
def second_cluster(monkeypatch: pytest.MonkeyPatch, edit: Callable[[str], str]) -> Iterator[None]:
    """Start a second SLURM with one node and an edited slurm.conf, which is found through ``SLURM_CONF``."""
    standard = Path("/etc/slurm/slurm.conf")
    if os.getuid() != 0 or not standard.is_file() or "tests/slurm/start.sh" not in standard.read_text():
        pytest.skip("needs root and the configuration of tests/slurm/start.sh")

    # The paths of SLURM's sockets must be short.
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as folder:
        shutil.copytree(standard.parent, folder, dirs_exist_ok=True)
        text = re.sub("=(/var/spool/pipeline_slurm|/var/log/slurm|/run)/", f"={folder}/", standard.read_text())
        text = re.sub(r"NodeName=(?!pipeline1 ).*\n", "", text).replace("Port=17001", "Port=17101")
        Path(folder, "slurm.conf").write_text(edit(text + "SlurmctldPort=17100\n"))
        monkeypatch.setenv("SLURM_CONF", f"{folder}/slurm.conf")
        daemons = [subprocess.Popen(words) for words in (["slurmctld", "-Dc"], ["slurmd", "-DN", "pipeline1"])]
        try:
            wait_for(lambda: time.sleep(1) or slurm.answers())
            yield
        finally:
            subprocess.run(["scancel", "--partition=main"], check=False)
            time.sleep(2)
            # After SIGTERM, a node that still has to report a job would wait forever for its controller.
            for daemon in daemons:
                daemon.kill()
                daemon.wait()


@pytest.fixture
def preempting_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Start a SLURM that cancels the jobs that `owner` preempts."""
    settings = "PreemptType=preempt/partition_prio\nPreemptMode=CANCEL\nPartitionName=owner Nodes=ALL PriorityTier=10\n"
    with second_cluster(monkeypatch, lambda text: text + settings):
        yield


@pytest.mark.media
@pytest.mark.timeout(3000)
def test_distill_reaches_its_report_with_the_shipped_profile(
    media: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for label in ("one", "two"):
        (tmp_path / "clips" / label).mkdir(parents=True)
        for path in sorted((media / "grid_lips/videos" / label).iterdir())[:10]:
            shutil.copy(path, tmp_path / "clips" / label)
    command = [sys.executable, "-m", "flowdistill", "distill", "clips", "-o", "run", "--profile", "slurm"]
    command += ["--device", "cpu", "--set", "trial=true"]

    # The node claims enough cores and memory for the unchanged profile.
    with second_cluster(monkeypatch, lambda text: re.sub(r"CPUs=\d+ RealMemory=\d+", "CPUs=32 RealMemory=96000", text)):
        run = Run(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        outcome = slurm.finish(run, 2900)
        jobs = subprocess.check_output(["squeue", "--noheader", "--states=completed", "--format=%k %b"], text=True)
    assert outcome.status == 0, outcome.text[-6000:]
    assert list(tmp_path.glob("run/*/report/distill_mine.html"))
    students = [job for job in jobs.splitlines() if job.startswith("rule_distill_")]
    assert students and not any("gpu" in job for job in students)


def test_a_training_spreads_over_the_nodes_that_the_profile_allows(
    trained: tuple[Project, str], tmp_path: Path
) -> None:
    project = trained[0].copy(tmp_path / "project")
    (project.folder / WEIGHTS).unlink()
    slurm.site_profile(project, retries=0, max_nodes=num_nodes())
    # The job requests the declared GPUs, and then falls back to the CPU.
    project.edit("config.yaml", "device: cpu", "device: auto")
    project.edit("profiles/slurm/torchrun.sh", 'exec torchrun "$@"', 'CUDA_VISIBLE_DEVICES=-1 exec torchrun "$@"')
    (job,) = set(slurm.job_ids(slurm.succeed(project, WEIGHTS).text))
    assert slurm.nodes_of(job) == num_nodes()
    assert "gpu:1" in subprocess.check_output(["scontrol", "show", "job", job], text=True)
    torch.testing.assert_close(load_file(project.folder / WEIGHTS), load_file(trained[0].folder / WEIGHTS))


PLUGIN = """
import time
from contextlib import contextmanager
from pathlib import Path
from flowdistill import register_objective

DATA_FILES = ["weight.txt"]

@register_objective("weighted")
def weighted(batch, student):
    weight = float(Path(__file__).with_name("weight.txt").read_text())
    print(f"weight={weight}", flush=True)
    time.sleep(1)
    return weight * student(batch)["logits"].square().mean()
"""


@pytest.mark.usefixtures("preempting_cluster")
@pytest.mark.timeout(1800)
def test_training_survives_preemption_an_edit_a_second_run_and_gc(
    sources: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = sources.copy(tmp_path / "project")
    (project.folder / "lab.py").write_text(PLUGIN)
    (project.folder / "weight.txt").write_text("1")
    project.edit("small.yaml", "targets:", "plugins: [lab.py]\nhardware: {local_disk: $SLURM_TMPDIR}\ntargets:")
    project.edit("small.yaml", "features: []", "features: [], objective: {name: weighted}, overrides: {steps: 9999}")
    (tmp_path / "disk").mkdir()
    monkeypatch.setenv("SLURM_TMPDIR", str(tmp_path / "disk"))
    slurm.site_profile(project, retries=1)
    project.succeed("baseline_demo/frames")

    def log() -> str:
        return project.log("train", "baseline_demo", "1-0")

    with slurm.start(project, WEIGHTS) as first:
        wait_for(lambda: time.sleep(0.5) or log().count("weight=") > 3 or first.poll() is not None, 600)
        assert first.poll() is None, slurm.finish(first).text
        assert str(tmp_path / "disk") in log()

        (project.folder / "weight.txt").write_text("2")
        second = slurm.finish(slurm.start(project, WEIGHTS))
        assert second.status != 0 and not slurm.job_ids(second.text), second.text
        assert "weight.txt" in second.text and f"kill -INT {first.pid}" in second.text
        gc = project.cli("gc", "--intermediates", "--yes", "--configfile", "small.yaml")
        subprocess.run(gc, cwd=project.folder, check=True)

        subprocess.run(["sbatch", "-p", "owner", "--exclusive", "-o", "/dev/null", "--wrap", "true"], check=True)
        wait_for(lambda: time.sleep(0.5) or (resumed(project) and "weight=" in log()) or first.poll() is not None, 600)
        assert resumed(project) and "weight=1.0" in log() and "weight=2.0" not in log()
        first.kill()

    # The job outlives Snakemake, and counts as an active run until it is canceled as the message says.
    (orphaned,) = active_invocations(Layout(project.output))
    (remedy,) = re.findall("`(scancel .*)`", orphaned.describe())
    subprocess.run(remedy.split(), check=True)
    wait_for(lambda: time.sleep(0.5) or not active_invocations(Layout(project.output)))


def test_an_array_of_flow_commands_computes_each_video_once_and_survives_a_killed_task(tmp_path: Path) -> None:
    num_videos = 6
    num_frames = 200
    for seed in range(num_videos):
        frames = np.random.default_rng(seed).integers(0, 256, (num_frames, 48, 64, 3), np.uint8)
        write_video(tmp_path / f"videos/{seed}.mp4", frames)
    command = f"{shlex.quote(sys.executable)} -m flowdistill flow videos -o rawframes --method dis --cores 1"
    submit = ["sbatch", "--parsable", "--array=1-3", "--mem=1G", "--output=%a.log", "--wrap", command]
    job = subprocess.run(submit, cwd=tmp_path, check=True, capture_output=True, text=True).stdout.strip()

    try:
        wait_until(lambda: any(tmp_path.glob("rawframes/.*.part/*/*/flow_x_00010.jpg")), 600)
        subprocess.run(["scancel", "--full", "--signal=KILL", f"{job}_1"], check=True)
        wait_until(lambda: all(folder != str(tmp_path) for _, folder in slurm.queue("%i", "%Z")), 600)
    finally:
        subprocess.run(["scancel", job], check=False)

    logs = [(tmp_path / f"{task}.log").read_text() for task in (2, 3)]
    counts = [re.search(r"(\d+) videos? written, (\d+) up to date, 0 failed", log) for log in logs]
    assert [int(match[1]) + int(match[2]) for match in counts] == [num_videos] * 2, logs
    assert 0 < sum(int(match[1]) for match in counts) <= num_videos
    assert len(list(tmp_path.glob("rawframes/[!.]*/flow_*.jpg"))) == num_videos * 2 * (num_frames - 1)
    assert not list(tmp_path.glob("rawframes/.*.part"))


def test_the_documented_array_of_predict_commands_equals_a_single_run(tmp_path: Path, monkeypatch) -> None:
    make_run(Layout(tmp_path / "output"), training_spec("d3d_demo"))
    for seed in range(12):
        frames = np.random.default_rng(seed).integers(0, 256, (12, 48, 64, 3), np.uint8)
        write_video(tmp_path / f"videos/{seed}.mp4", frames)
    monkeypatch.chdir(tmp_path)
    (block,) = [block for block in blocks(REPOSITORY / "docs/using.md") if block.text.startswith("sbatch")]
    subprocess.run(block.text.replace("sbatch", "sbatch --wait --mem=2G"), shell=True, check=True, timeout=600)

    subprocess.run(["flowdistill", "predict", "d3d_demo", "videos", "-o", "labels.csv"], check=True)
    tables = [path.read_text().splitlines() for path in tmp_path.glob("labels-*-of-8.csv")]
    header, *rows = Path("labels.csv").read_text().splitlines()
    assert [table[0] for table in tables] == [header] * 8
    assert sorted(row for table in tables for row in table[1:]) == sorted(rows)
