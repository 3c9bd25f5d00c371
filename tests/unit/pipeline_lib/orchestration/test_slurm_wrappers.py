"""Test the wrappers with faults and with accounting, which the SLURM of tests/integration/test_slurm.py lacks."""

import math
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from pipeline_lib.orchestration.runtime.slurm import prepare_slurm
from pipeline_lib.orchestration.runtime.slurm_commands import (
    SUBMISSIONS_FILE,
    Submission,
    patience_seconds,
    read_submissions,
)

SBATCH = ["sbatch", "--parsable", "--job-name", "run", "--comment", "rule_a"]
COMMAND = "python -m snakemake --target-jobs 'a:shard=1' 'a:shard=2' --force"
SACCT = ["sacct", "-X", "--format=JobIdRaw,State", "--name", "run"]
SQUEUE = ["squeue", "--format=%i|%T", "--name", "run"]
FAILED = "sbatch: error: Batch job submission failed:"
POLICY = f"{FAILED} Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)"
TIMEOUT = f"echo '{FAILED} Socket timed out on send/recv operation' >&2; exit 1"


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that puts shell scripts behind the wrappers, in place of SLURM's commands."""

    def write(**scripts: str) -> None:
        for name, script in scripts.items():
            (tmp_path / name).write_text(f"#!/bin/bash\n{script}")
            (tmp_path / name).chmod(0o755)

    write(srun="", squeue="")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{Path(sys.executable).parent}", prepend=os.pathsep)
    monkeypatch.setenv(SUBMISSIONS_FILE, "submissions")
    prepare_slurm()
    return write


def output(*command: str, script: str = "") -> list[str]:
    return subprocess.check_output(command, input=script, text=True, timeout=60).split()


@pytest.mark.parametrize(
    ("error", "seconds"),
    [
        (f"{FAILED} Unable to contact slurm controller (connect failure)", math.inf),
        (f"{FAILED} Resource temporarily unavailable", math.inf),
        (f"{FAILED} Zero Bytes were transmitted or received", math.inf),
        (f"sbatch: error: QOSMaxSubmitJobPerUserLimit\n{POLICY}", math.inf),
        (f"sbatch: error: AssocMaxSubmitJobLimit\n{POLICY}", math.inf),
        (f"sbatch: error: QOSMaxWallDurationPerJobLimit\n{POLICY}", 0),
        (f"{FAILED} Requested node configuration is not available", 0),
        (f"{FAILED} Invalid account or account/partition combination specified", 0),
        ("sbatch: unrecognized option '--typo'", 0),
        (POLICY, 600),
        ("The scheduler is being upgraded.", 600),
    ],
)
def test_only_errors_that_may_pass_are_waited_for(error: str, seconds: float) -> None:
    assert patience_seconds(error) == seconds


def test_a_script_is_submitted_again_after_a_timeout(install) -> None:
    install(sbatch=f"cat >> scripts; [ -e tried ] || {{ touch tried; {TIMEOUT}; }}; echo 17")
    assert output(*SBATCH, "/dev/stdin", script=COMMAND) == ["17"]
    assert Path("scripts").read_text() == 2 * COMMAND
    (submission,) = read_submissions(Path("submissions"))
    assert (submission.job_id, submission.error, submission.targets) == ("17", "", ["a:shard=1", "a:shard=2"])


def test_a_refusal_is_passed_on_and_recorded(install) -> None:
    install(sbatch=f"echo '{FAILED} Invalid qos specification' >&2; exit 1")
    result = subprocess.run([*SBATCH, f"--wrap={COMMAND}"], capture_output=True, text=True, timeout=60, check=False)
    (submission,) = read_submissions(Path("submissions"))
    assert result.returncode == 1 and submission.is_refused
    assert "Invalid qos" in result.stderr and "Invalid qos" in submission.error


def test_a_wrapper_stops_waiting_when_snakemake_is_gone(install) -> None:
    install(sbatch=TIMEOUT)
    with subprocess.Popen([*SBATCH, f"--wrap={COMMAND}"], stdout=subprocess.PIPE) as wrapper:
        wrapper.stdout.close()
        assert wrapper.wait(30) != 0


@pytest.mark.parametrize(("option", "signal"), [("--nice", "--signal=USR1@120"), ("--signal=USR1@9",) * 2])
def test_every_job_gets_one_checkpoint_signal(install, option: str, signal: str) -> None:
    install(sbatch='echo "$@"')
    assert [word for word in output(*SBATCH, option) if word.startswith("--signal")] == [signal]


def test_only_jobs_that_have_left_the_queue_count_as_canceled(install) -> None:
    install(
        sacct="echo '1|PREEMPTED\n12|PREEMPTED\n3|CANCELLED by 0\n4|COMPLETED'", squeue="echo '1|PREEMPTED\n12|PENDING'"
    )
    assert output(*SACCT) == ["1|CANCELLED", "12|PENDING", "3|CANCELLED", "4|COMPLETED"]


@pytest.mark.parametrize("query", [SACCT, SQUEUE])
def test_a_job_has_ended_if_slurm_has_forgotten_it_but_not_if_slurm_does_not_answer(install, query) -> None:
    for job_id in ("1", "2", "3", "4;other_cluster"):
        Submission(job_id, "run", [], job_id).record()
    install(sacct=TIMEOUT, squeue=TIMEOUT)
    assert output(*query) == []
    install(squeue="echo '1|RUNNING\n3_[1-5]|PENDING'")
    assert output(*query) == ["1|RUNNING", "3_[1-5]|PENDING", "2|COMPLETED"]
