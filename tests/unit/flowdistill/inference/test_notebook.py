"""Run the whole notebook on an output root like the one that the demo produces."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest
from small_tree import make_run, training_spec

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.synthetic.stage import generate

NOTEBOOK = "docs/notebooks/first_look.ipynb"
# Assertions on the notebook's variables, which run after its last cell.
MADE = """
assert abs(prediction.probabilities.sum() - 1) < 1e-6 and len(prediction.classes) == 3
assert frames.shape[0] == 12 and frames.shape[3] == 3 and frames.dtype == np.uint8
assert flow.shape == (2, *frames.shape[1:3]) and flow.dtype == np.float32 and np.abs(flow).max() > 0.1
assert [cam.experiment for cam in cams] == ["d3d_demo", "baseline_demo"]
assert all(cam.maps.shape == cam.frames.shape[:-1] for cam in cams) and len(plt.get_fignums()) == 2
for number in plt.get_fignums():
    plt.figure(number).savefig(f"{number}.png")
"""


@pytest.mark.slow
def test_the_notebook_runs_and_is_stored_without_outputs(repository: Path, tmp_path: Path) -> None:
    book = nbformat.read(repository / NOTEBOOK, as_version=4)
    nbformat.validate(book)
    code = [cell for cell in book.cells if cell.cell_type == "code"]
    assert len(code) >= 5 and not any(cell.outputs or cell.execution_count for cell in code)
    (tmp_path / "docs/notebooks").mkdir(parents=True)
    (tmp_path / "Snakefile").touch()
    layout = Layout(tmp_path / "output")
    media = layout.root / "media/synthetic"
    generate("synthetic", SyntheticConfig(num_train=8, num_validation=8, num_frames=12, short_side=64), media, 1)
    for name in ("d3d_demo", "baseline_demo"):
        make_run(layout, training_spec(name))
    shutil.copyfile(repository / NOTEBOOK, tmp_path / NOTEBOOK)
    cells = "\n\n".join(cell.source for cell in nbformat.read(tmp_path / NOTEBOOK, as_version=4).cells if cell in code)
    environment = {**os.environ, "PYTHONPATH": str(repository), "MPLBACKEND": "Agg"}
    outcome = subprocess.run(
        [sys.executable, "-c", cells + MADE], cwd=tmp_path / "docs/notebooks", env=environment, capture_output=True,
        text=True, check=False,
    )  # fmt: skip
    assert outcome.returncode == 0, outcome.stderr
    assert "12 frames of " in outcome.stdout
