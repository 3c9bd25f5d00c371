"""Check that each Snakemake job gets its own GPU on a single machine."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from fake_gpus import pretend_gpus
from simulated_gpu import environment
from small_project import Project

pytestmark = pytest.mark.slow


@pytest.fixture
def machine(sources: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    """Return the small project on a machine where nvidia-smi lists two GPUs. torch sees none, and uses the CPU."""
    pretend_gpus(tmp_path, monkeypatch, "0, GPU-a", "1, GPU-b")
    project = sources.copy(tmp_path / "project")
    project.edit("pipeline_lib/utils/device.py", " or _was_given_gpus()", "")
    project.edit("pipeline_lib/orchestration/checks/preflight.py", "self._check_triton(flow_jobs)", "pass")
    return project


def test_unlock_works_without_the_cores_option(machine: Project) -> None:
    command = [sys.executable, "-m", "snakemake", "--unlock"]
    done = subprocess.run(command, cwd=machine.folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_each_job_gets_its_own_gpus(machine: Project) -> None:
    shards = [f"output/motion/synthetic/short64_native/tvl1_small/{shard:03d}.h5" for shard in range(2)]
    outcome = machine.succeed(*shards)
    assert outcome.jobs["extract_motion"] == 2 and "Provided resources: gpu_permille=" in outcome.text
    logs = [path.read_text() for path in (machine.output / "logs" / "motion").rglob("*.log")]
    assert len(logs) == 2 and all("of 0, 1\n" in text for text in logs)

    training = "output/experiments/teacher_demo/1-0/weights.safetensors"
    overlay = machine.folder / "small.yaml"
    small = overlay.read_text().replace(
        "    global_batch_size: 4\n", "    global_batch_size: 4\n    micro_batch_size: 2\n"
    )
    overlay.write_text("hardware: {gpus_per_training: 2, activation_checkpointing: always}\n" + small)
    plan = machine.plan(training, options=("--printshellcmds",)).text
    # The data loader workers are limited to the cores that Snakemake may use.
    assert "env PIPELINE_CORES=2 python -m pipeline_lib.utils.gpu 2 torchrun --standalone -m" in plan
    assert "gpu_permille=1000" in plan and "--activation-checkpointing always" in plan
    # By default a recipe with several micro-batches takes all free GPUs.
    overlay.write_text(small)
    plan = machine.plan(training, options=("--printshellcmds",)).text
    assert "pipeline_lib.utils.gpu 1-2 torchrun" in plan and "gpu_permille=1000" in plan
    overlay.write_text("hardware: {gpus_per_training: 3}\n" + small)
    refused = machine.run(training, options=("--dry-run",))
    assert refused.status != 0 and re.search(r"hardware\.gpus_per_training: 3\D+2 GPUs", refused.text)
    # A CPU job reserves no GPU.
    overlay.write_text("hardware: {device: cpu}\n" + small)
    assert "pipeline_lib.utils.gpu" not in machine.plan(training, options=("--printshellcmds",)).text


FLOW_SHARD = "output/motion/synthetic/short64_native/tvl1_small/000.h5"


@pytest.fixture
def simulated(sources: Project, tmp_path: Path):
    """Return a function that builds a flow shard with ``flowdistill run`` on a simulated GPU."""
    project = sources.copy(tmp_path / "project")

    def run(*options: str, **variables: str) -> tuple[str, Path]:
        command = [sys.executable, "-m", "flowdistill", "run", FLOW_SHARD, "--configfile", "small.yaml", *options]
        variables = os.environ | environment(values=False) | variables
        done = subprocess.run(command, cwd=project.folder, env=variables, capture_output=True, text=True, check=False)
        assert (done.returncode == 0) == (project.folder / FLOW_SHARD).exists(), done.stdout + done.stderr
        return done.stdout + done.stderr, project.folder

    return run


def test_a_gpu_that_is_too_old_is_reported_once_and_the_cpu_is_used(simulated) -> None:
    text, folder = simulated(SIMULATED_GPU_MAJOR="6")
    assert text.count("compute capability 6.0") == 1 and (folder / FLOW_SHARD).exists(), text


def test_a_missing_compiler_stops_the_run_before_its_first_job(simulated, tmp_path: Path) -> None:
    without_compiler = {"CC": "/missing/gcc", "TRITON_CACHE_DIR": str(tmp_path / "triton")}
    text, folder = simulated(**without_compiler)
    assert "C compiler" in text and "--device cpu" in text and not (folder / "output/frames").exists(), text
    text, _ = simulated("--device", "cpu", **without_compiler)
    assert (folder / FLOW_SHARD).exists(), text


def test_flow_extraction_starts_before_all_frames_are_extracted(
    machine: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    overlay = machine.folder / "small.yaml"
    overlay.write_text(overlay.read_text().replace("num_shards: 2", "num_shards: 4", 1))
    # With a single GPU, a GPU job needs both cores.
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    shards = [f"output/motion/synthetic/short64_native/tvl1_small/{shard:03d}.h5" for shard in range(4)]
    text = machine.succeed(*shards).text
    rules = re.findall(r"^(?:local)?rule (extract_\w+):$", text, re.MULTILINE)
    assert rules == ["extract_frames", "extract_motion"] * 4


def test_cores_that_a_gpu_job_cannot_use_are_left_to_other_jobs(machine: Project) -> None:
    command = [sys.executable, "-m", "snakemake", "--cores", "128", "--configfile", "small.yaml", "--dry-run"]
    training = "output/experiments/teacher_demo/1-0/weights.safetensors"
    command += ["--printshellcmds", "--", training]
    done = subprocess.run(command, cwd=machine.folder, capture_output=True, text=True, check=False)
    assert "env PIPELINE_CORES=17 python -m pipeline_lib.utils.gpu 1 python" in done.stdout, done.stdout + done.stderr
    assert "threads: 17" in done.stdout
    # Seven GPU or CPU jobs fit at once, so frame extraction does not have to wait for training to finish.
    assert done.stdout.count("threads: 18") >= 2 and "threads: 64" not in done.stdout


def test_cores_all_respects_the_cpu_quota_of_the_container(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    # Imitate a container with a quota of one core, on a machine where Snakemake counts at least two.
    (tmp_path / "cpu.max").write_text("100000 100000\n")
    project.edit("pipeline_lib/utils/cpu.py", 'Path("/sys/fs/cgroup")', f'Path("{tmp_path}")')
    command = [sys.executable, "-m", "snakemake", "--cores", "all", "--configfile", "small.yaml", "-np", "--"]
    summary = "output/manifests/synthetic/summary.json"
    done = subprocess.run([*command, summary], cwd=project.folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    # The job reserves all cores that Snakemake counts, and uses one.
    assert re.search(r"--threads 1\b", done.stdout)
    num_cores = len(os.sched_getaffinity(0))
    assert num_cores == 1 or f"threads: {num_cores}\n" in done.stdout
