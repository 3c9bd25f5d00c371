"""What a stage says of itself, and where it is quiet."""

import sys
import threading

import pytest

from pipeline_lib.artifacts.progress import Progress, quiet, tell


def test_a_quiet_stage_silences_no_other_thread(capsys: pytest.CaptureFixture[str]) -> None:
    stderr = sys.stderr
    with quiet():
        with Progress("hidden", 2, "videos") as progress:
            progress.advance()
        tell("hidden too")
        other = threading.Thread(target=tell, args=("shown",))
        other.start()
        other.join()
        assert sys.stderr is stderr
    tell("and again")
    assert capsys.readouterr().err == "shown\nand again\n"
