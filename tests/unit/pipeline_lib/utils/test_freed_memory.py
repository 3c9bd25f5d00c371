"""Test that freed memory is reused instead of being mapped again page by page."""

import subprocess
import sys

import pytest

# Each round writes 128 MiB, which is 32,768 pages.
SCRIPT = """
import resource
from pipeline_lib.utils.platforms import keep_freed_memory
{first}
def write():
    return len([bytearray(b"1") * 2**24 for _ in range(8)])
write()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(4):
    write()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def page_faults(first: str) -> int:
    script = SCRIPT.format(first=first)
    return int(subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True).stdout)


@pytest.mark.slow
def test_freed_memory_is_not_mapped_again() -> None:
    assert page_faults("keep_freed_memory()") < 0.05 * page_faults("")
