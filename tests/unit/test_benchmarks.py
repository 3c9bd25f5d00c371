"""Check that every benchmark still starts, since no other test runs most of them."""

import subprocess
import sys
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"


# In a process of its own, because pytest puts the test helpers on the path, and a user's shell does not.
@pytest.mark.slow
@pytest.mark.parametrize("script", sorted(BENCHMARKS.glob("*.py")), ids=lambda script: script.stem)
def test_benchmark_finds_its_imports(script):
    process = subprocess.run([sys.executable, script, "--help"], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
