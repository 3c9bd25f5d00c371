"""Test runs that share an output root: conflicts are refused, `gc` keeps files in use, and dead runs are ignored."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest
from ledger_entries import update
from tiny_lab import Lab

from flowdistill.__main__ import main
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.ledger import set_aside
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.flags import Flags
from pipeline_lib.orchestration.runtime.invocations import (
    InvocationRecord,
    active_invocations,
    registered,
    registered_command,
    workflow_record,
)
from pipeline_lib.utils.errors import UserError

Planner = Callable[..., InvocationRecord]


@pytest.fixture
def planned(repository: Path, tmp_path: Path) -> Planner:
    def record(experiment: str, *settings: str, forced: tuple[str, ...] = ()) -> InvocationRecord:
        plan = load_plan(repository, [], {"output": str(tmp_path)}, settings, [experiment])
        reruns = Reruns(plan, Flags(forced=frozenset(forced)))
        reruns.request([plan.replicate(experiment).weights])
        return workflow_record(reruns)

    return record


def test_only_conflicting_runs_are_refused(planned: Planner, tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    edited = planned("teacher_demo", "recipes.demo_flow.schedule.lr=0.123")
    cases = [
        (edited, rf"(?s)0\.123.*kill -INT {os.getpid()}"),
        (planned("d3d_demo"), "teacher_demo"),
        (planned("baseline_demo", "frame_formats.short64_native.jpeg_quality=50"), "jpeg_quality"),
        (planned("baseline_demo", forced=("extract_frames",)), "frames/synthetic"),
        (planned("baseline_demo", "recipes.demo_flow.schedule.lr=0.123"), None),
    ]
    with registered(layout, planned("teacher_demo")):
        for record, message in cases:
            with pytest.raises(UserError, match=message) if message else nullcontext(), registered(layout, record):
                assert len(active_invocations(layout)) == 2
    with registered(layout, edited):
        assert len(list(layout.active_invocations().glob("*.json"))) == 1


def test_a_run_is_active_while_its_process_job_or_heartbeat_is_alive(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    layout.active_invocations().mkdir(parents=True)
    path = layout.active_invocations() / "test.json"
    wait = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with subprocess.Popen([*wait, "job", f"run-{tmp_path}"], stdin=subprocess.PIPE) as job:
        with subprocess.Popen(wait, stdin=subprocess.PIPE) as snakemake:
            record = InvocationRecord(str(tmp_path), {}, {}, [], [], pid=snakemake.pid)
            path.write_text(json.dumps(record.to_json()))
            assert f"kill -INT {snakemake.pid}" in active_invocations(layout)[0].describe()
        assert f"kill {job.pid}" in active_invocations(layout)[0].describe()
    assert not active_invocations(layout)

    path.write_text(json.dumps(replace(record, host="another-login-node").to_json()))
    assert active_invocations(layout)
    os.utime(path, (0, 0))
    assert not active_invocations(layout)


def test_gc_keeps_what_an_active_run_uses(repository: Path, tmp_path: Path) -> None:
    lab = Lab(repository, tmp_path)
    plan = lab.plan()
    used, unused = (plan.layout.frames("mine", name, "000") for name in ("short64_native", "short48_native"))
    update(plan, used, unused)
    (tmp_path / "my.yaml").write_text(json.dumps(lab.changes()))
    command = ["gc", "--project", str(repository), "--configfile", str(tmp_path / "my.yaml"), "--yes"]

    reruns = Reruns(plan)
    reruns.request([plan.replicate("teacher_demo").weights])
    with registered(plan.layout, workflow_record(reruns)):
        assert main([*command, "--intermediates"]) == 0
    assert used.exists() and not unused.exists()


def test_a_command_may_read_what_an_active_run_has_finished(tmp_path: Path) -> None:
    plan = load_plan(None, changes={"output": str(tmp_path)}, requested=["d3d_demo"])
    layout = plan.layout
    teacher = plan.replicate("teacher_demo").weights
    scores = tmp_path / "elsewhere/scores.h5"
    reruns = Reruns(plan)
    reruns.request([plan.replicate("d3d_demo").weights])

    with registered(layout, workflow_record(reruns)):
        with pytest.raises(UserError, match="teacher_demo"), registered_command(layout, [teacher], scores):
            pass

        # This is the output that Snakemake creates when the job has succeeded.
        token = Path(reruns.token(reruns.jobs.name(teacher)))
        token.parent.mkdir(parents=True)
        token.touch()
        with registered_command(layout, [teacher], scores):
            assert len(active_invocations(layout)) == 2
        with pytest.raises(UserError, match="teacher_demo"), registered_command(layout, [], teacher):
            pass


def test_imported_weights_are_not_replaced_while_a_run_uses_them(
    planned: Planner, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    record = planned("baseline_demo", "experiments.baseline_demo.init_from=imported/mine")
    weights = Layout(tmp_path).imported("mine")
    weights.parent.mkdir()
    weights.touch()
    with registered(Layout(tmp_path), record):
        assert main(["weights", "import", "torchvision/s3d", "new.pth", "--output", str(weights)]) == 2
    assert f"kill -INT {os.getpid()}" in capsys.readouterr().err


SUBMISSION = json.dumps({"comment": "rule_manifest", "job_name": "job-name", "targets": []})


@pytest.mark.parametrize("has_ended", [False, True])
def test_jobs_of_a_crashed_run_count_as_alive_while_slurm_is_unreachable(has_ended, tmp_path, monkeypatch) -> None:
    layout = Layout(tmp_path)
    layout.active_invocations().mkdir(parents=True)
    record = InvocationRecord("crashed", {}, {}, [], [], started=0.0, has_ended=has_ended)
    (layout.active_invocations() / "crashed.json").write_text(json.dumps(record.to_json()))
    jobs_file = layout.active_invocations() / "crashed.slurm"
    jobs_file.write_text(SUBMISSION)
    monkeypatch.setenv("PATH", str(tmp_path))

    invocations = active_invocations(layout)
    assert len(invocations) == (0 if has_ended else 1)
    assert all(str(jobs_file) in run.describe() for run in invocations)

    jobs_file.unlink()
    assert not active_invocations(layout)


def test_a_run_that_was_confirmed_dead_stays_dead_when_slurm_is_unreachable(tmp_path, monkeypatch) -> None:
    layout = Layout(tmp_path)
    layout.active_invocations().mkdir(parents=True)
    record = InvocationRecord("crashed", {}, {}, [], [], started=0.0)
    (layout.active_invocations() / "crashed.json").write_text(json.dumps(record.to_json()))
    (layout.active_invocations() / "crashed.slurm").write_text(SUBMISSION)
    monkeypatch.setenv("PATH", str(tmp_path))

    squeue = tmp_path / "squeue"
    for answer, is_active in (("echo 17", True), ("exit 1", True), ("exit 0", False), ("exit 1", False)):
        squeue.write_text(f"#!/bin/sh\n{answer}\n")
        squeue.chmod(0o755)
        assert bool(active_invocations(layout)) == is_active


@pytest.mark.parametrize("link", ["frames", "frames/mine", "frames/mine/short64_native"])
def test_symlinks_to_another_output_folder_are_not_followed_when_deleting(
    link: str, repository: Path, tmp_path: Path
) -> None:
    lab = Lab(repository, tmp_path)
    owner, mine = tmp_path / "owner", tmp_path / "output"
    shard = Path("frames/mine/short64_native/000.h5")
    update(lab.plan({"frame_formats": {"short64_native": {"jpeg_quality": 50}}}), mine / shard)
    update(lab.plan(), mine / shard)
    (owner / link).parent.mkdir(parents=True)
    (mine / link).rename(owner / link)
    (mine / link).symlink_to(owner / link)
    files = set(owner.rglob("*"))
    (tmp_path / "my.yaml").write_text(json.dumps(lab.changes()))

    with pytest.raises(UserError, match="shared_store"):
        set_aside(mine / shard)
    command = ["gc", "--project", str(repository), "--configfile", str(tmp_path / "my.yaml"), "--yes"]
    assert main(command) == main([*command, "--intermediates"]) == 0
    assert set(owner.rglob("*")) == files
