"""Test that a killed evaluation command resumes and writes identical bytes."""

import json
import signal
import time
from pathlib import Path

import pytest
from real_processes import run_command, start
from small_tree import make_run, make_tree, training_spec

from flowdistill.__main__ import main
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import EvaluationSpec


def command(layout: Layout, output: Path) -> list[str]:
    spec = EvaluationSpec(
        training=training_spec("baseline"), protocol_name="p", protocol=EvalConfig(num_clips=8, num_crops=3)
    )
    words = ["job", "evaluate", "--spec", spec.model_dump_json(), "--root", str(layout.root)]
    return [*words, "--output", str(output), "--num-workers", "0"]


def journal_lines(output: Path) -> int:
    path = output / ".scores.h5.part" / "journal"
    return path.read_bytes().count(b"\n") if path.is_file() else 0


@pytest.mark.slow
def test_a_killed_evaluation_command_resumes(tmp_path: Path) -> None:
    layout = make_tree(tmp_path / "output", num_videos=60)
    make_run(layout, training_spec("baseline"))
    whole, killed = tmp_path / "whole", tmp_path / "killed"
    process = start(run_command, command(layout, killed), tmp_path / "killed.log")
    deadline = time.monotonic() + 300
    while journal_lines(killed) < 2 and process.is_alive() and time.monotonic() < deadline:
        time.sleep(0.002)
    process.kill()
    process.join()
    assert process.exitcode == -signal.SIGKILL, "the evaluation was over before the kill"
    finished = journal_lines(killed)
    assert 2 <= finished < 30
    assert not (killed / "scores.h5").exists()

    for output in (killed, whole):
        assert main(command(layout, output)) == 0
    assert (killed / "scores.h5").read_bytes() == (whole / "scores.h5").read_bytes()
    assert (killed / "metrics.json").read_bytes() == (whole / "metrics.json").read_bytes()
    stats = json.loads((killed / "scores.h5.run.json").read_text())["figures"]
    assert stats == {"videos": 30, "resumed_videos": finished}
    assert not (killed / ".scores.h5.part").exists()
