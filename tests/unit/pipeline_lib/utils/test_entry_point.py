"""Test how the process of a job or a command ends."""

import subprocess
import sys

import pytest

COMMAND = """
import atexit, sys
from pipeline_lib.utils.entry_point import run_and_exit

def main():
    import triton
    atexit.register(print, "from an exit handler", file=sys.stderr)
    return 3

run_and_exit(main)
"""


def test_a_process_that_has_loaded_triton_prints_only_its_own_messages() -> None:
    pytest.importorskip("triton")
    process = subprocess.run([sys.executable, "-c", COMMAND], capture_output=True, text=True, check=False)
    assert (process.returncode, process.stderr) == (3, "from an exit handler\n")
