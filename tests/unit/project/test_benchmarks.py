"""Check that every benchmark still starts, since no other test runs most of them."""

import subprocess
import sys
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).resolve().parents[3] / "benchmarks"


# Use a separate process, because pytest puts the test helpers on the path and a user's shell does not.
@pytest.mark.slow
@pytest.mark.parametrize("script", sorted(BENCHMARKS.glob("*.py")), ids=lambda script: script.stem)
def test_benchmark_finds_its_imports(script):
    process = subprocess.run([sys.executable, script, "--help"], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr


def test_comparison_takes_the_median_of_the_speedups_within_rounds(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    from compare import Figure, summarize

    rate, duration, added = Figure("rate", "clips/s", True), Figure("duration", "s", False), Figure("new", "s", False)
    first = [{rate: 10, duration: 3}, {rate: 8, duration: 2}, {rate: 4, duration: 8}]
    second = [{rate: 20, duration: 6, added: 1}, {rate: 9, duration: 4, added: 2}, {rate: 8, duration: 5, added: 6}]
    expected = [("rate", "clips/s", 8, 9, 2.0), ("duration", "s", 3, 5, 0.5), ("new", "s", None, 2, None)]
    assert summarize(first, second) == expected
