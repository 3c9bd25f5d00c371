"""`flowdistill status` for jobs that die on a cluster, and for the jobs that fetch videos and weights."""

import json
import os
import signal
import subprocess
import sys
import time
from dataclasses import asdict
from pathlib import Path

import pytest
from loopback_server import Resource, loopback_server

from pipeline_lib.artifacts.job_status import JobStatus
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runner import run_job
from pipeline_lib.orchestration.runtime.invocations import registered, workflow_record
from pipeline_lib.orchestration.status import JobState, invocation_paths, target_paths, workflow_status
from pipeline_lib.utils.gpu import GPU_WARNING


def job_states(plan: Plan, target: str) -> dict[str, JobState]:
    reruns = Reruns(plan)
    stages = workflow_status(reruns, target_paths(reruns, target)).stages
    return {job.name: job for stage in stages for job in stage.jobs}


def test_slurm_is_asked_about_a_job_that_has_reported_no_outcome(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = load_plan(repository, changes={"output": str(tmp_path)}, requested=["teacher_demo"])
    reruns = Reruns(plan)
    path = plan.layout.synthetic("synthetic")
    name = reruns.jobs.name(path)
    token = Path(reruns.request([path])[0])
    token.parent.mkdir(parents=True)
    squeue = tmp_path / "squeue"
    monkeypatch.setenv("PATH", str(tmp_path))

    cases = [
        ("echo 17 RUNNING", 1000, "running"),
        ("echo 17 OUT_OF_MEMORY; echo 18 RUNNING", 0, "failed"),
        ("echo 17 PENDING", 0, "queued"),
        ("exit 0", 1000, "failed"),
        # The job may be on another cluster, and an error says nothing about it.
        ("exit 0", 0, "running"),
        ("exit 1", 1000, "running"),
    ]
    with registered(plan.layout, workflow_record(reruns)):
        for answer, silence, state in cases:
            squeue.write_text(f"#!/bin/sh\n{answer}\n")
            squeue.chmod(0o755)
            status = JobStatus(name, token.name, "job.log", "node7", 1, "17", 0.0, time.time() - silence)
            plan.layout.job_status(name).write_text(json.dumps(asdict(status)))
            assert job_states(plan, str(path))[name].state == state, answer


def download_plan(repository: Path, urls: Path) -> Plan:
    """Return a plan whose download ``mine`` fetches a list of URLs into the list's folder."""
    destination = urls.with_name("videos")
    download = {"kind": "files", "urls": str(urls), "destination": str(destination), "min_free_gigabytes": 0}
    changes = {"output": str(urls.with_name("output")), "downloads": {"mine": download}}
    return load_plan(repository, changes=changes, requested=["demo"])


def test_an_interrupted_download_is_pending(repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    urls = tmp_path / "urls.txt"
    plan = download_plan(repository, urls)
    command = [sys.executable, "-m", "pipeline_lib", *Reruns(plan).download_arguments("mine")]

    with loopback_server({"/a.mp4": Resource(b"video", statuses=[429], forever=True, retry_after="30")}) as server:
        urls.write_text(f"{server.url}/a.mp4\n")
        with subprocess.Popen(command, cwd=repository) as job:
            while not server.requests["/a.mp4"] and job.poll() is None:
                time.sleep(0.02)
            job.send_signal(signal.SIGINT)
    assert job_states(plan, "download")["downloads/mine/summary.json"].state == "pending"


def test_a_download_has_failed_until_all_of_its_items_are_there(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    # The job would replace the signal handlers of the tests.
    monkeypatch.setattr("signal.signal", lambda *_: None)
    urls = tmp_path / "urls.txt"
    plan = download_plan(repository, urls)
    reruns = Reruns(plan)
    _, *words = reruns.download_arguments("mine")

    def state() -> str:
        return job_states(plan, "download")["downloads/mine/summary.json"].state

    assert state() == "pending"
    reruns.request_downloads()
    record = workflow_record(reruns)
    with registered(plan.layout, record):
        assert state() == "queued" and invocation_paths(Reruns(plan), record) == plan.downloads()

    # The list of URLs does not exist yet, which is an error and not an interruption.
    assert run_job(words) == 2 and state() == "failed"

    with loopback_server({"/a.mp4": Resource(b"video")}) as server:
        urls.write_text(f"{server.url}/a.mp4\n{server.url}/b.mp4\n")
        for _ in range(2):
            assert run_job(words) != 0 and state() == "failed"
            server.resources["/b.mp4"] = Resource(b"video")
        assert run_job([*words, "--retry-failed"]) == 0 and state() == "done"
    os.utime(urls, (time.time() + 10,) * 2)
    assert state() == "stale"


def test_a_failed_import_of_weights_is_shown_with_its_error_and_warnings(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(GPU_WARNING, "warning: the GPU is full")
    settings = ["experiments.baseline_demo.init_from=imported/mine"]
    plan = load_plan(repository, [], {"output": str(tmp_path)}, settings, ["baseline_demo"])
    target = str(plan.replicate("baseline_demo").weights)
    name = "imported/mine.safetensors"
    assert job_states(plan, target)[name].state == "pending"

    log = tmp_path / "import.log"
    log.write_text("starting\nerror: two problems:\n  - first\n  - second\n")
    _, *words = Reruns(plan).import_arguments("mine", tmp_path / name, str(log))
    assert run_job(words) != 0
    job = job_states(plan, target)[name]
    assert job.state == "failed" and "second" in job.detail and "starting" not in job.detail
    assert job.warnings == ["the GPU is full"]
