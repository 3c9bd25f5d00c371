"""Test the `sacct` wrapper. tests/integration/test_slurm.py covers the others, on SLURM without accounting."""

import os
import subprocess
from pathlib import Path

import pytest

from pipeline_lib.orchestration.runtime.slurm import prepare_slurm


def test_only_jobs_that_have_left_the_queue_count_as_canceled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outputs = {"sacct": "1|PREEMPTED\n12|PREEMPTED\n3|CANCELLED by 0\n4|COMPLETED", "squeue": "12", "srun": ""}
    for name, output in outputs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\necho '{output}'")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    prepare_slurm()
    states = subprocess.check_output(["sacct", "-X", "--format=JobIdRaw,State"], text=True).split()
    assert states == ["1|CANCELLED", "12|PREEMPTED", "3|CANCELLED", "4|COMPLETED"]
