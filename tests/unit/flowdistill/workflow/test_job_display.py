"""Test the progress bars of ``flowdistill run``."""

import io
import re
import socket
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from flowdistill.workflow.terminal import JobDisplay
from pipeline_lib.artifacts.job_status import JobStatus, write_status


def test_a_job_has_a_bar_with_its_step_and_loss_until_it_ends(tmp_path: Path) -> None:
    screen = io.StringIO()
    display = JobDisplay(tmp_path, Console(file=screen, force_terminal=True, width=160))
    status = JobStatus("student", count=12, total=5000, unit="steps", seconds_left=100.0, note="loss 2.5")
    write_status(tmp_path / "job.json", status)
    with display.bars:
        display.update()
        display.bars.refresh()
        assert re.search(r"student.*12/5,000 steps, [\d:]+ left, loss 2.5", screen.getvalue())

        write_status(tmp_path / "job.json", replace(status, outcome="done"))
        display.update()
    assert not any(task.visible for task in display.bars.tasks) and re.search("done +student", screen.getvalue())


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_job_that_dies_has_failed_unless_the_user_has_interrupted_it(tmp_path: Path, is_interrupted: bool) -> None:
    job = subprocess.Popen(["true"])
    job.wait()
    write_status(tmp_path / "job.json", JobStatus("student", host=socket.gethostname(), pid=job.pid))

    display = JobDisplay(tmp_path, Console(file=io.StringIO()))
    display.monitor.is_interrupted = is_interrupted
    display.update()
    assert not display.monitor.running
    assert display.num_failed == (not is_interrupted)
