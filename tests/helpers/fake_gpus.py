"""A machine with GPUs, as far as the driver's program says; torch sees none, so that the CPU computes."""

import os
from pathlib import Path

import pytest


def pretend_gpus(folder: Path, patch: pytest.MonkeyPatch, *names: str) -> None:
    """Let ``nvidia-smi`` print these GPUs, ``INDEX, UUID``.

    The number of this process is added to each UUID, because the whole machine shares the GPUs.
    """
    program = folder / "bin" / "nvidia-smi"
    program.parent.mkdir(exist_ok=True)
    program.write_text("\n".join(["#!/bin/sh", *(f"echo {name}-{os.getpid()}" for name in names), ""]))
    program.chmod(0o755)
    patch.setenv("PATH", f"{program.parent}:{os.environ['PATH']}")
    patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
