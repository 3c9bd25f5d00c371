"""Run the small project with the cluster profile, scaled down to one small node."""

import os
import re
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Any

import pytest
import yaml
from desktop import wait_until
from small_project import Outcome, Project, Run

# These resources replace the profile's, which the test node cannot provide.
SMALLER = {"max_gres": "gpu:1", "threads_per_gpu": 1, "mem_mb": 4000, "runtime": 10}


def site_profile(project: Project, retries: int = 3, source: str = "slurm", **training: Any) -> None:
    """Write ``profiles/site``, a copy of one of the project's profiles with fewer cores, GPUs and minutes.

    Args:
        project: The project whose profile is copied.
        retries: The number of retries of every job.
        source: The name of the profile to copy.
        **training: Resources to set on the training rules.
    """
    path = project.folder / "profiles" / source / "config.yaml"
    profile = yaml.safe_load(path.read_text(encoding="utf-8"))
    # With a 3 s delay the executor polls again 13 s later, when a small job has finished. With 8 s it would wait 18 s
    # more.
    profile |= {"latency-wait": 5, "slurm-init-seconds-before-status-checks": 3, "slurm-keep-successful-logs": True}
    profile["retries"] = retries
    profile["default-resources"] |= {key: SMALLER[key] for key in ("mem_mb", "runtime")}
    profile["set-threads"] = dict.fromkeys([*profile["set-threads"], *profile["set-resources"]], 1)
    for rule, resources in profile["set-resources"].items():
        changed = {key: SMALLER.get(key, value) for key, value in resources.items()}
        profile["set-resources"][rule] = changed | (training if "launcher" in changed else {})
    # The GPUs of the test nodes are declared but do not exist.
    config = project.folder / "config.yaml"
    config.write_text(config.read_text().replace("device: auto", "device: cpu"))
    folder = project.folder / "profiles/site"
    folder.mkdir(exist_ok=True)
    (folder / "config.yaml").write_text(yaml.safe_dump(profile), encoding="utf-8")


def start(
    project: Project, *targets: str, options: tuple[str, ...] = (), output: IO[str] | int = subprocess.PIPE
) -> Run:
    """Start Snakemake on the login node."""
    command = [sys.executable, "-m", "snakemake", "--profile", "profiles/site", "--configfile", "small.yaml"]
    return Run(
        [*command, *options, "--", *targets],
        cwd=project.folder,
        stdout=output,
        stderr=subprocess.STDOUT,
        text=True,
    )


def finish(run: Run, seconds: float = 900) -> Outcome:
    """Wait for Snakemake to exit. On a timeout, terminate it together with its jobs."""
    try:
        text, _ = run.communicate(timeout=seconds)
    except BaseException:
        # This includes an interrupted test session, which Snakemake would otherwise outlive.
        run.terminate()
        raise
    return Outcome(run.returncode, text)


def succeed(project: Project, *targets: str, options: tuple[str, ...] = ()) -> Outcome:
    """Run Snakemake, and assert that it succeeds."""
    outcome = finish(start(project, *targets, options=options))
    assert outcome.status == 0, outcome.text[-6000:]
    return outcome


def job_ids(text: str) -> list[str]:
    """Return the IDs of the SLURM jobs that a run submitted, in order."""
    return re.findall(r"SLURM jobid '?(\d+)", text)


def queue(*columns: str) -> list[list[str]]:
    """Return the given ``squeue`` columns for all running and pending jobs."""
    form = "|".join(columns)
    command = ["squeue", "--noheader", "--states=pending,running", f"--format={form}"]
    text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return [line.split("|") for line in text.splitlines()]


@contextmanager
def partition(minutes: int) -> Iterator[str]:
    """Create a partition with a time limit, and yield its name."""
    if os.getuid() != 0:
        pytest.skip("creating a partition needs root")
    name = f"short_{secrets.token_hex(2)}"
    subprocess.run(["scontrol", "create", f"PartitionName={name}", "Nodes=ALL", f"MaxTime={minutes}"], check=True)
    try:
        yield name
    finally:
        subprocess.run(["scancel", f"--partition={name}"], check=False)
        # SLURM keeps a partition until its jobs have ended.
        command = ["scontrol", "delete", f"PartitionName={name}"]
        wait_until(lambda: subprocess.run(command, capture_output=True, check=False).returncode == 0, 120)


def nodes_of(job: str) -> int:
    """Return the number of nodes of a running or finished job."""
    command = ["squeue", "--noheader", "--states=all", f"--jobs={job}", "--format=%D"]
    return int(subprocess.run(command, check=True, capture_output=True, text=True).stdout)


def answers() -> bool:
    """Return whether SLURM is available and has a usable node."""
    try:
        command = ["sinfo", "--noheader", "--format=%T"]
        states = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True).stdout.split()
    except (OSError, subprocess.SubprocessError):
        return False
    return any(state.rstrip("*~#$@") in ("idle", "mixed", "allocated") for state in states)
