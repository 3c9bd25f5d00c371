"""Test the GPU benchmark script with a fake Python interpreter: what it runs, saves and prints."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

# This fake prints the GPU name on request and imitates the benchmarks: raft fails, and flow_stage prints no JSON.
_PYTHON = """#!/usr/bin/env bash
case "$1 $2" in
    "- ") echo some_gpu ;;
    "-m json.tool") exec python3 "$@" ;;
    */raft.py*) echo '{"half": ' ; exit 3 ;;
    */flow_stage.py*) echo "no figure" ;;
    */loader.py*) echo "{\\"path\\": \\"$PYTHONPATH\\"}" ;;
    *) echo "a remark"; echo "{\\"name\\": \\"$*\\"}" ;;
esac
"""


def test_one_failing_benchmark_does_not_stop_the_others(repository: Path, tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text(_PYTHON)
    python.chmod(0o755)
    results = tmp_path / "results"
    environment = os.environ | {"PYTHON": str(python), "RESULTS": str(results)}
    script = repository / "benchmarks" / "gpu.sh"
    outcome = subprocess.run([script], env=environment, capture_output=True, text=True)
    assert outcome.returncode == 1
    assert "failed: raft raft_eager flow_stage" in outcome.stderr
    kept = {"tvl1", "training_step_eager", "training_step", "training_step_64x224", "loader"}
    assert {path.name for path in results.iterdir()} == {f"{name}_some_gpu.json" for name in kept}
    large = json.loads((results / "training_step_64x224_some_gpu.json").read_text())
    assert large == {"name": "benchmarks/training_step.py --sizes 64x224 --loss-steps 0"}
    # The project must be importable even if it is not installed.
    loader = json.loads((results / "loader_some_gpu.json").read_text())
    assert loader["path"].split(os.pathsep)[0] == str(repository)
    outcome = subprocess.run([script, "loader"], env=environment, capture_output=True, text=True)
    assert outcome.returncode == 0 and outcome.stderr == "== loader\n"
    outcome = subprocess.run([script, "lodaer"], env=environment, capture_output=True, text=True)
    assert outcome.returncode == 1 and "failed: lodaer" in outcome.stderr


def test_the_timeouts_add_up_to_half_an_hour(repository: Path) -> None:
    text = (repository / "benchmarks" / "gpu.sh").read_text()
    seconds = [int(number) for number in re.findall(r"^measure \w+ (\d+) ", text, re.MULTILINE)]
    assert len(seconds) == text.count("\nmeasure ") > 0 and sum(seconds) <= 1800


@pytest.mark.slow
@pytest.mark.media
def test_raft_is_benchmarked_against_torchvision(repository: Path, media: Path, weights: Path) -> None:
    command = [sys.executable, repository / "benchmarks" / "raft.py", "--clip", media / "clips" / "abseiling.mp4"]
    command += ["--weights", weights / "raft-small.pth", "--pairs", "1", "--iterations", "1", "--short-side", "128"]
    outcome = subprocess.run(command, capture_output=True, text=True, check=True)
    assert json.loads(outcome.stdout)["conditions"]["mean_endpoint_error_to_plain_float32"] < 1e-3
