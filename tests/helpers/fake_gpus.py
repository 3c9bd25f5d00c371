"""Fake the GPU list of ``nvidia-smi``. torch still sees no GPU, so all computation runs on the CPU."""

import json
import os
from pathlib import Path

import pytest

from pipeline_lib.utils.gpu import GPU_STATUS, visible_gpus


def pretend_gpus(folder: Path, patch: pytest.MonkeyPatch, *names: str, **status: object) -> None:
    """Make ``nvidia-smi`` print these GPUs, each given as ``INDEX, UUID``, and give them this ``GpuStatus``.

    The process ID is appended to each UUID, because GPU reservations are shared by the whole machine.
    """
    program = folder / "bin" / "nvidia-smi"
    program.parent.mkdir(exist_ok=True)
    program.write_text("\n".join(["#!/bin/sh", *(f"echo {name}-{os.getpid()}" for name in names), ""]))
    program.chmod(0o755)
    patch.setenv("PATH", f"{program.parent}:{os.environ['PATH']}")
    patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    patch.setenv(GPU_STATUS, json.dumps({"uuids": list(visible_gpus().values()), "status": status}))
