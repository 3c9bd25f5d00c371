"""Test the checks of what jobs request from a cluster, and the explanations of why they wait."""

import os
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from pipeline_lib.orchestration.checks.cluster import check_requests
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.flags import read_flags, with_profile_settings
from pipeline_lib.orchestration.runtime.slurm import QueueEntry
from pipeline_lib.orchestration.runtime.slurm_commands import Submission
from pipeline_lib.orchestration.runtime.slurm_queue import waiting_jobs
from pipeline_lib.utils.errors import UserError

PROFILE = {
    "executor": "slurm",
    "retries": 2,
    "default-resources": {"runtime": 60, "mem_mb": "1000 * attempt", "slurm_account": "123"},
    "set-threads": {"manifest": 16},
    "set-resources": {"train_baseline": {"max_gres": "gpu:1", "threads_per_gpu": 8, "runtime": 720}},
}
LARGE_NODE = "all*|infinite|64|512000|gpu:a100:4(S:0-1),gpu:4090:2(S:0)"


@pytest.fixture
def check(repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[str]]:
    """Return a function that checks the jobs of a training, and returns the warnings."""
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(PROFILE))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    def warnings(options: str = "", nodes: str = LARGE_NODE, device: str = "auto", merges: bool = True) -> list[str]:
        (tmp_path / "sinfo").write_text(f"#!/bin/sh\necho '{nodes}'")
        (tmp_path / "sinfo").chmod(0o755)
        words = ["--profile", str(tmp_path), *shlex.split(options)]
        flags = read_flags(["snakemake", *(with_profile_settings(words) if merges else words)])
        changes = {"output": str(tmp_path / "output"), "hardware": {"device": device}}
        plan = load_plan(repository, changes=changes, requested=["baseline_demo"])
        reruns = Reruns(plan, flags)
        reruns.request([plan.replicate("baseline_demo").weights])

        messages: list[str] = []
        check_requests(reruns, messages.append)
        return messages

    return warnings


@pytest.mark.parametrize("option", ["--cores all", "--cores 15", "-c4", "--cores=1", "--cores"])
def test_too_few_cores_are_refused_unless_the_limit_is_deliberate(option, check, monkeypatch):
    monkeypatch.setattr("pipeline_lib.orchestration.runtime.flags.visible_cores", lambda: 4)
    with pytest.raises(UserError, match="--cores"):
        check(option)
    assert not check(f"{option} --max-threads 1")
    assert not check("--cores 16")


@pytest.mark.parametrize(
    ("option", "lost"),
    [
        ("--default-resources slurm_partition=all", "runtime"),
        ("--default-res mem=1G runtime=5", "lose slurm_account"),
        ("--default-resources", "runtime"),
        ("--set-resources train_baseline:runtime=5", "train_baseline:max_gres"),
        ("--set-threads extract_frames=2", "manifest"),
    ],
)
def test_an_option_may_not_discard_settings_of_the_profile(option, lost, check):
    with pytest.raises(UserError, match=lost):
        check(option, merges=False)
    assert not check(option)


@pytest.mark.parametrize("resource", ["gpu=1", "gres=gpu:1", "gpu_model=a100"])
def test_no_gpu_may_be_reserved_for_the_cpu(resource, check):
    option = f"--set-resources train_baseline:{resource}"
    with pytest.raises(UserError, match="train_baseline"):
        check(option, device="cpu")
    assert not check(option)
    assert not check(device="cpu", nodes="all*|infinite|64|512000|(null)")


@pytest.mark.parametrize(
    ("nodes", "option", "expected"),
    [
        ("all*|12:00:00|16|3000|gpu:1", "", []),
        ("all*|1-00:00:00|16|3000|gpu:1", "--set-resources train_baseline:runtime=1441", ["`runtime`"]),
        ("all*|11:59:00|15|3000|gpu:1", "", ["`set-threads`", "`runtime`"]),
        ("all*|infinite|16|2999|gpu:1", "", ["Attempt 3"]),
        ("cpu*|infinite|16|3000|(null)\ngpu|infinite|16|3000|gpu:1", "", ["`max_gres`"]),
        ("cpu*|30:00|1|1|(null)\ngpu|infinite|16|3000|gpu:1", "--default-resources slurm_partition=cpu,gpu", []),
        # Only the node without a GPU has enough cores for the training.
        ("all*|infinite|16|3000|(null)\nall*|infinite|7|3000|gpu:1", "", ["train_baseline: A job requests 8 cores"]),
        (LARGE_NODE, "--default-resources slurm_partition=typo", ["typo"]),
        ("", "", []),
    ],
)
def test_a_request_beyond_its_partition_is_announced(nodes, option, expected, check):
    warnings = check(option, nodes)
    assert len(warnings) == len(expected)
    assert all(text in warning for text, warning in zip(expected, warnings, strict=True))


def remedy(reason: str, other_job: str = "PENDING") -> str:
    submission = Submission("comment", "name", ["distill:seed=0"], job_id="17")
    (job,) = waiting_jobs([submission], {"17": QueueEntry("PENDING", reason), "3": QueueEntry(other_job, "None")})
    assert "17" in job.describe() and reason in job.describe()
    return job.warning()


@pytest.mark.parametrize(
    "reason",
    [
        *["Priority", "Resources", "BeginTime", "Dependency", "QOSMaxJobsPerUserLimit", "AssocMaxJobsLimit"],
        *["QOSGrpGRES", "AssocGrpCPURunMinutesLimit", "ReqNodeNotAvail, Reserved for maintenance"],
    ],
)
def test_an_ordinary_wait_causes_no_warning(reason):
    assert not remedy(reason)


@pytest.mark.parametrize(
    ("reasons", "advice"),
    [
        ("PartitionTimeLimit QOSMaxWallDurationPerJobLimit AssocMaxWallDurationPerJobLimit", "`runtime`"),
        ("PartitionNodeLimit PartitionConfig QOSMaxGRESPerJob AssocMaxMemPerNode QOSMinGRES", "rule distill"),
        ("InvalidAccount QOSNotAllowed AssocGrpBillingMinutes AssocGrpCPUMinutesLimit", "`slurm_account`"),
        ("PartitionDown PartitionInactive", "`slurm_partition`"),
        ("JobHeldUser JobHoldMaxRequeue", "`scontrol release 17`"),
    ],
)
def test_a_wait_without_end_comes_with_its_remedy(reasons, advice):
    for reason in reasons.split():
        assert advice in remedy(reason, "RUNNING")


def test_a_limit_per_user_is_final_only_if_no_other_job_uses_it_up():
    assert remedy("QOSMaxGRESPerUser") and not remedy("QOSMaxGRESPerUser", "RUNNING")


def test_a_retry_replaces_the_earlier_attempt():
    refused = Submission("first", "name", ["distill:seed=0"], error="Invalid account", is_refused=True)
    accepted = Submission("second", "name", ["distill:seed=0"], job_id="17")
    assert waiting_jobs([refused], None)[0].is_refused
    assert not waiting_jobs([refused, accepted], {"17": QueueEntry("RUNNING", "None")})
