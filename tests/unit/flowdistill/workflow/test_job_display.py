"""Test the progress bars of ``flowdistill run``."""

import io
import re
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from flowdistill.workflow.terminal import JobDisplay, run_workflow
from pipeline_lib.artifacts.job_status import JobStatus, write_status

SNAKEFILE = """
rule student:
    script: "job.py"
"""
JOB_THAT_DIES = """
import os, signal, socket, time
from pathlib import Path

from pipeline_lib.artifacts.job_status import STATUS_FOLDER, JobStatus, write_status
from pipeline_lib.orchestration.runtime.interrupts import WATCHER

status = JobStatus("student", host=socket.gethostname(), pid=os.getpid())
write_status(Path(os.environ[STATUS_FOLDER]) / "job.json", status)
if {is_interrupted}:
    os.kill(int(os.environ[WATCHER]), signal.SIGINT)
    time.sleep(3)
os._exit(1)
"""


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


@pytest.mark.slow
@pytest.mark.parametrize(("is_interrupted", "outcome"), [(False, "failed"), (True, "stopped")])
def test_a_job_that_dies_has_failed_unless_the_user_has_interrupted_it(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    is_interrupted: bool,
    outcome: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("Snakefile").write_text(SNAKEFILE)
    Path("job.py").write_text(JOB_THAT_DIES.format(is_interrupted=is_interrupted))

    assert run_workflow(tmp_path, ["student"], []) == (130 if is_interrupted else 1)
    assert re.findall(r"^(failed|stopped) +student", capsys.readouterr().err, re.MULTILINE) == [outcome]
