"""Run an exported model using nothing but its folder."""

import csv
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np

WITHOUT_PROJECT = """
import os, runpy, sys
sys.argv.pop(0)
sys.path.insert(0, os.path.dirname(sys.argv[0]))
try:
    runpy.run_path(sys.argv[0], run_name="__main__")
finally:
    assert not {"torch", "pipeline_lib", "flowdistill"} & set(sys.modules)
"""


def run_script(folder: Path, *arguments: object, python: Path | str = sys.executable, status: int = 0) -> list[dict]:
    """Run the ``predict.py`` of an export, and return the rows that it prints."""
    command = [python, "-I", "-c", WITHOUT_PROJECT, folder / "predict.py", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == status and "Traceback" not in done.stderr, done.stderr
    return list(csv.DictReader(done.stdout.splitlines()))


def script_probabilities(folder: Path, videos: Iterable[Path | str], classes: Sequence[str]) -> np.ndarray:
    """Return the probabilities (videos, classes) that the ``predict.py`` of an export prints."""
    names = list(map(str, videos))
    rows = run_script(folder, *names, "--top", len(classes))
    printed = {(row["video"], row["label"]): float(row["probability"]) for row in rows}
    return np.array([[printed[name, label] for label in classes] for name in names])
