"""Run an exported model using nothing but its folder."""

import csv
import json
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

HARNESS = """
import sys
for path in sys.argv[1:]:
    labels, probabilities, unfamiliar = classify(path)
    print(json.dumps({"labels": labels, "probabilities": probabilities.tolist(), "unfamiliar": unfamiliar}))
assert not {"torch", "pipeline_lib", "flowdistill"} & set(sys.modules)
"""


def follow_card(folder: Path, videos: Iterable[Path | str]) -> list[dict]:
    """Classify videos with the ONNX script of the model card of a ``fit``."""
    script = re.findall(r"```python\n(.*?)```", (folder / "README.md").read_text(), re.DOTALL)[-1]
    script = script.replace('print(classify("video.mp4"))', HARNESS)
    paths = [Path(video).absolute() for video in videos]
    output = subprocess.check_output([sys.executable, "-c", script, *paths], cwd=folder)
    return [json.loads(line) for line in output.splitlines()]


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
