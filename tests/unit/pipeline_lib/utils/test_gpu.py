"""Test GPU allocation on one machine: each job gets its own GPUs, and a killed job releases them."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from fake_gpus import pretend_gpus

from pipeline_lib.utils import cpu, gpu
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate a machine with three GPUs by faking the output of nvidia-smi."""
    pretend_gpus(tmp_path, monkeypatch, "0, GPU-a", "1, GPU-b", "2, GPU-c")
    return tmp_path


def uuids(letters: str) -> list[str]:
    return [f"GPU-{letter}-{os.getpid()}" for letter in letters]


def use_memory(machine: Path, used_gib: list[int]) -> None:
    """Make other programs use the given amount of each GPU's 40 GiB."""
    with (machine / "bin" / "nvidia-smi").open("a") as program:
        for uuid, used in zip(uuids("abc"), used_gib, strict=True):
            program.write(
                f'case "$1" in *used) echo {uuid}, {used << 10} MiB;; *total) echo {uuid}, 40960 MiB;; esac\n'
            )


def start(count: int | str, command: str) -> subprocess.Popen[str]:
    words = [sys.executable, "-m", "pipeline_lib.utils.gpu", str(count), "sh", "-c", command]
    return subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_gpus_are_listed_by_the_driver_or_by_the_user(machine: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert gpu.visible_gpus() == {str(index): f"GPU-{name}-{os.getpid()}" for index, name in enumerate("abc")}
    for named, visible in (
        ("2,1", ["2", "1"]),
        ("", []),
        ("GPU-8932f937,-1,2", ["GPU-8932f937"]),
        ("-1", []),
        ("NoDevFiles", []),
    ):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", named)
        assert list(gpu.visible_gpus()) == visible
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-b,0")
    assert list(gpu.visible_gpus().values()) == uuids("ba")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    monkeypatch.setenv("PATH", str(machine))
    assert gpu.visible_gpus() == {}


@pytest.mark.parametrize(
    ("last", "status", "count"),
    [
        ("WARNING: infoROM is corrupted at gpu 0000:00:1E.0", 14, 3),
        ("WARNING: infoROM is corrupted at gpu 0000:00:1E.0", 0, 3),
        ("Failed to initialize NVML: Driver/library version mismatch", 18, 0),
    ],
)
def test_a_driver_warning_does_not_hide_gpus(machine: Path, last: str, status: int, count: int) -> None:
    program = machine / "bin" / "nvidia-smi"
    listed = program.read_text() if count else "#!/bin/sh\n"
    program.write_text(f"{listed}echo '{last}'\nexit {status}\n")
    assert len(gpu.visible_gpus()) == count


def test_no_two_jobs_hold_the_same_gpu_at_once(machine: Path) -> None:
    stamp = 'printf "%s %s\\n" "$CUDA_VISIBLE_DEVICES" "$(date +%s%N)"'
    jobs = [start(count, f"{stamp}; sleep 0.3; {stamp}") for count in (1, 2, 1, 3, 1, 2, 1)]
    spans: dict[str, list[tuple[int, int]]] = {}
    for job, count in zip(jobs, (1, 2, 1, 3, 1, 2, 1), strict=True):
        text, errors = job.communicate(timeout=60)
        assert job.returncode == 0, errors
        (names, begin), (_, end) = (line.split() for line in text.splitlines())
        assert len(names.split(",")) == count
        for name in names.split(","):
            spans.setdefault(name, []).append((int(begin), int(end)))
    assert spans.keys() == set(uuids("abc")) and sum(map(len, spans.values())) == 11
    for taken in spans.values():
        ordered = sorted(taken)
        assert all(first[1] <= second[0] for first, second in zip(ordered, ordered[1:], strict=False))


@pytest.mark.slow
def test_a_gpu_is_held_until_the_last_child_of_a_killed_job_has_ended(machine: Path) -> None:
    job = start(3, "sleep 2 & echo begun; wait")
    assert job.stdout is not None and job.stdout.readline() == "begun\n"
    job.send_signal(signal.SIGKILL)
    job.wait()
    began = time.monotonic()
    waited = start(1, "exit 7")
    waited.communicate(timeout=60)
    assert waited.returncode == 7 and time.monotonic() - began > 1


def test_cluster_jobs_with_the_same_gpu_index_can_hold_different_gpus(
    machine: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = start(3, "echo begun; exec sleep 60")
    assert first.stdout is not None and first.stdout.readline() == "begun\n"
    pretend_gpus(machine, monkeypatch, "0, GPU-d")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    try:
        text, _ = start(1, "echo $CUDA_VISIBLE_DEVICES").communicate(timeout=20)
    finally:
        first.kill()
        first.communicate()
    assert text.split() == uuids("d")


@pytest.mark.slow
def test_jobs_with_different_temp_folders_share_gpu_locks(machine: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with start(3, "echo begun; exec sleep 60") as first:
        assert first.stdout is not None and first.stdout.readline() == "begun\n"
        monkeypatch.setenv("TMPDIR", str(machine))
        with pytest.raises(subprocess.TimeoutExpired), start(1, "true") as second:
            try:
                second.communicate(timeout=3)
            finally:
                second.kill()
                first.kill()


def test_requesting_more_gpus_than_exist_is_refused(machine: Path) -> None:
    with pytest.raises(UserError, match=r"4 GPUs.*0, 1, 2.*hardware\.gpus_per"):
        gpu.hold(4, gpu.visible_gpus())


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"cpu.max": "150000 100000\n"}, 2),
        ({"cpu.max": "max 100000\n"}, 64),
        ({"cpu/cpu.cfs_quota_us": "200000\n", "cpu/cpu.cfs_period_us": "100000\n"}, 2),
        ({"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 64),
        ({}, 64),
    ],
)
def test_the_core_count_respects_a_containers_cpu_quota(
    files: dict[str, str], expected: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(content)
    monkeypatch.setattr(cpu, "CONTROL_GROUP", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    assert cpu.cores() == expected
    monkeypatch.setenv("PIPELINE_CORES", "5")
    assert cpu.cores() == 5


@pytest.mark.parametrize(
    ("told", "capability", "reason"),
    [
        ("The NVIDIA driver on your system is too old (found version 12040). Please …", None, "(found version 12040)"),
        ("Unexpected error from cudaGetDeviceCount(). … Error 803: system has …", None, "(Error 803: system has …)"),
        # The machine's GPU is still visible.
        ("Torch not compiled with CUDA enabled", None, "not compiled with CUDA"),
        ("", (6, 1), "GeForce GTX 1080, compute capability 6.1"),
        ("", (13, 0), "newer version of CUDA"),
    ],
    ids=["old driver", "driver updated", "built for the CPU", "old GPU", "new GPU"],
)
def test_an_unusable_gpu_is_ignored_with_a_warning(
    machine: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    told: str,
    capability: tuple[int, int] | None,
    reason: str,
) -> None:
    """With most faults torch sees no GPU. It does see an outdated GPU, but fails at the first kernel."""
    monkeypatch.setattr(torch.cuda, "init", Mock(side_effect=RuntimeError(told)))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: capability is not None)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_75", "sm_120"])
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "GeForce GTX 1080")
    assert choose_device("auto").type == "cpu"
    stderr = capsys.readouterr().err
    assert reason in stderr and "driver" in stderr and "CPU" in stderr
    with pytest.raises(UserError, match="cuda"):
        choose_device("cuda")
    assert choose_device("cpu").type == "cpu" and not capsys.readouterr().err


def test_a_machine_without_a_gpu_gets_no_warning(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(torch.cuda, "init", Mock(side_effect=RuntimeError("No CUDA GPUs are available")))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert choose_device("auto").type == "cpu" and not capsys.readouterr().err


@pytest.mark.parametrize(
    ("count", "used_gib", "taken"),
    [
        ("1", [39, 0, 1], "b"),
        ("1", [10, 30, 5], "c"),
        ("1", [39, 25, 30], "b"),
        ("2", [39, 30, 0], "bc"),
        ("1-8", [1, 0, 0], "abc"),
        ("1-2", [1, 0, 0], "bc"),
        ("1-8", [0, 5, 0], "ac"),
        ("1-8", [30, 30, 30], "a"),
    ],
)
def test_a_job_gets_the_emptiest_gpus_by_uuid(machine: Path, count: str, used_gib: list[int], taken: str) -> None:
    use_memory(machine, used_gib)
    text, _ = start(count, "echo $CUDA_VISIBLE_DEVICES $PET_NPROC_PER_NODE $FLOWDISTILL_GPU_WARNING").communicate()
    assert text.split()[:2] == [",".join(uuids(taken)), str(len(taken))]
    assert ("warning" in text) == any(used_gib["abc".index(letter)] > 20 for letter in taken)


@pytest.mark.slow
def test_a_job_waits_for_another_job_instead_of_taking_a_full_gpu(machine: Path) -> None:
    use_memory(machine, [39, 0, 39])
    with start(1, "echo begun; exec sleep 2") as first:
        assert first.stdout is not None and first.stdout.readline() == "begun\n"
        text, _ = start(1, "echo $CUDA_VISIBLE_DEVICES").communicate(timeout=60)
    assert text.split() == uuids("b")
