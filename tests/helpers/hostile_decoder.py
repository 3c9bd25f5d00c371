"""A decoder that hangs, aborts or exits on certain files. It has its own module so that it imports quickly."""

import os
import signal
import time
from pathlib import Path

from pipeline_lib.video.probe import Probe


def hostile_probe(path: Path, decode: bool) -> Probe:
    """Replace ``probe_file`` with a function whose behavior is selected by the file name."""
    if "stall" in path.name and not path.exists():
        path.touch()
        time.sleep(60)
    if "pause" in path.name and not path.exists():
        path.touch()
        signal.raise_signal(signal.SIGALRM)
    if "hang" in path.name:
        time.sleep(60)
    if "long" in path.name:
        if not decode:
            return Probe(num_frames=25) if "frames" in path.name else Probe(seconds=1.0)
        time.sleep(6)
    if "crash" in path.name:
        os.abort()
    if "exit" in path.name:
        os._exit(3)
    return Probe(num_frames=len(path.name))
