"""Test the checks of what jobs request from a cluster, and the explanations of why they wait."""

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


@pytest.fixture
def check(repository: Path, tmp_path: Path) -> Callable[..., None]:
    """Return a function that checks the jobs of a training."""
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(PROFILE))

    def check_training(options: str = "", device: str = "auto", merges: bool = True) -> None:
        words = ["--profile", str(tmp_path), *shlex.split(options)]
        flags = read_flags(["snakemake", *(with_profile_settings(words) if merges else words)])
        changes = {"output": str(tmp_path / "output"), "hardware": {"device": device}}
        plan = load_plan(repository, changes=changes, requested=["baseline_demo"])
        reruns = Reruns(plan, flags)
        reruns.request([plan.replicate("baseline_demo").weights])
        check_requests(reruns)

    return check_training


@pytest.mark.parametrize("option", ["--cores all", "--cores 15", "-c4", "--cores=1", "--cores"])
def test_too_few_cores_are_refused_unless_the_limit_is_deliberate(option, check, monkeypatch):
    monkeypatch.setattr("pipeline_lib.orchestration.runtime.flags.visible_cores", lambda: 4)
    with pytest.raises(UserError, match="--cores"):
        check(option)
    check(f"{option} --max-threads 1")
    check("--cores 16")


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
    check(option)


@pytest.mark.parametrize("resource", ["gpu=1", "gres=gpu:1", "gpu_model=a100"])
def test_no_gpu_may_be_reserved_for_the_cpu(resource, check):
    option = f"--set-resources train_baseline:{resource}"
    with pytest.raises(UserError, match="train_baseline"):
        check(option, device="cpu")
    check(option)
    check(device="cpu")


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
