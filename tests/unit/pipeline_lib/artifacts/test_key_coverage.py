"""Test the rule for cache keys: code through which frames, tensors or tables pass is in the key of its job."""

import ast
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from ledger_entries import update
from tiny_lab import Lab

from pipeline_lib.artifacts.fingerprint import MARK, job_hashes
from pipeline_lib.artifacts.ledger import RUNNING
from pipeline_lib.orchestration import runner
from pipeline_lib.utils.caches import PACKAGE

ARRAY_LIBRARIES = {"av", "cv2", "h5py", "numba", "numpy", "pandas", "PIL", "pyarrow", "safetensors", "scipy"}
ARRAY_LIBRARIES |= {"simplejpeg", "sklearn", "timm", "torch", "torchvision", "transformers"}
DATA = (np.ndarray, torch.Tensor, torch.nn.Module, pd.DataFrame, pa.Table)


def test_no_excluded_module_imports_an_array_library() -> None:
    marked = [path for path in PACKAGE.rglob("*.py") if f"\n{MARK} = " in path.read_text(encoding="utf-8")]
    excluded = [file for path in marked for file in (path.parent.rglob("*.py") if path.stem == "__init__" else [path])]
    assert excluded
    for path in excluded:
        nodes = list(ast.walk(ast.parse(path.read_bytes())))
        modules = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
        modules += [node.module for node in nodes if isinstance(node, ast.ImportFrom)]
        libraries = {module.partition(".")[0] for module in modules if module != "torch.utils.tensorboard"}
        assert not libraries & ARRAY_LIBRARIES, path


def is_data(value: Any) -> bool:
    if type(value) in (dict, list, tuple):
        return any(isinstance(item, DATA) for item in (value.values() if isinstance(value, dict) else value))
    return issubclass(type(value), DATA)


@contextmanager
def functions_with_data() -> Iterator[set[tuple[str, str]]]:
    """Collect the module and the top-level name of each function of the library that holds or returns data."""
    functions = set()

    def profile(frame: FrameType, event: str, value: Any) -> None:
        if event != "return" or frame.f_code.co_name == "<module>":
            return
        module = frame.f_globals.get("__name__") or ""
        if module.startswith(PACKAGE.name) and any(map(is_data, [value, *frame.f_locals.values()])):
            functions.add((module, frame.f_code.co_qualname.partition(".")[0]))

    threading.setprofile(profile)
    sys.setprofile(profile)
    try:
        yield functions
    finally:
        sys.setprofile(None)
        threading.setprofile(None)


@pytest.mark.slow
def test_every_function_that_handles_data_is_in_the_key_of_its_job(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_stage = runner._run_stage
    traced = set()
    missing = set()

    def trace_stage(words: list[str]) -> int:
        job = RUNNING.get().job
        with functions_with_data() as functions:
            status = run_stage(words)
        sources = job_hashes(job.stage, job.modules)
        for module, name in functions:
            traced.add((job.stage, module))
            is_split = any(re.fullmatch(rf"{module}:\w+", source) for source in sources)
            # The functions that pydantic and dataclasses generate have no source.
            if (f"{module}:{name}" if is_split else module) not in sources and not name.startswith("__"):
                missing.add((job.stage, module, name))
        return status

    monkeypatch.setattr(runner, "_run_stage", trace_stage)
    student = {
        "extends": "teacher_demo",
        "stage": "distill",
        "modality": "rgb",
        "teacher": "teacher_demo",
        "objective": {"name": "distillation"},
        "retrieval": "two_clips",
    }
    pair = {"description": "A test", "stage": "ensemble", "members": ["student", "teacher_demo"]}
    plan = Lab(repository, tmp_path).plan(
        {"experiments": {"student": student, "pair": pair | {"protocols": ["two_clips"]}}}
    )
    strength = plan.layout.strength("mine", "short64_native", "mine", "000")
    update(plan, *plan.results("student"), *plan.results("pair"), strength)

    assert not missing
    assert ("train", "pipeline_lib.loading.transport") in traced
    assert len({stage for stage, _ in traced}) == 8
